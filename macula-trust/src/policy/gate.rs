//! The access check that every layer runs before acting for a peer or for the local node.
//!
//! ```text
//!   certificate (revoked? missing? other realm?) ──► policy ──► application's gate
//! ```
//!
//! Denials are counted and logged. The gate also encrypts ("seals") directory records with their realm's key.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use macula_proto::spelling::readable;
use macula_proto::{Access, Action, Events, Forbidden, Gate, Key, Name, NodeId, Object, Realm};
use macula_transport::Claims;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use super::admin::Authorizer;
use super::cover::PLUS;
use super::denial_log::DenialLog;
use super::reserved::{is_foreign_object, is_foreign_procedure};
use super::{AdminLevel, AdminRefusal, AdminRequest, Consent, Decision, Policy, Principal, Request, Right};
use crate::realm_keys::RealmSealer;
use crate::{NodeStatus, StatusSource};

/// The rights that cover the objects of a realm's Raft group: elections, locks and logs.
const GROUP_RIGHTS: [Right; 3] = [Right::Elect, Right::Lock, Right::Log];

/// Suffix of a denial's message that marks the policy as its cause.
const BY_POLICY: &str = " allows it)";

/// Like [`BY_POLICY`], for a request that a deny rule matches.
const BY_DENY_RULE: &str = " denies it)";

/// Rights to shared state and retained values.
const STATE_RIGHTS: [Right; 3] = [Right::State, Right::Subscribe, Right::Publish];

/// A [`Gate`] that checks a node's certificate, then the policy, then the application's own gate.
pub struct NodeGate {
    statuses: Arc<dyn StatusSource>,
    /// The active policy. Without one, the policy stage allows everything.
    policy: ArcSwapOption<Policy>,
    /// Incremented whenever the policy is replaced.
    generation: AtomicU64,
    consent: Mutex<Option<Consent>>,
    /// The embedding application's gate.
    application: Arc<dyn Gate>,
    /// The procedures that every member of a realm may call and register, regardless of the policy.
    exempt_procedures: [Option<&'static str>; 3],
    pub(crate) sealer: RealmSealer,
    denials: DenialLog,
    /// Number of denied requests from other nodes, by the stage that denied them.
    decided: Family<DenialLabel, Counter>,
}

macula_proto::opaque_debug!(NodeGate);

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DenialLabel {
    by: &'static str,
}

/// The stage that denied a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeniedBy {
    /// The node's certificate was revoked.
    Revocation,
    /// The mesh is closed and the node has no certificate.
    Authority,
    /// The node's certificate does not include the realm.
    Realm,
    /// There is no policy, and the node's certificate does not make it an operator.
    Role,
    Policy,
    Program,
}

/// A request, classified for the policy check.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Query<'a> {
    Name(Right, &'a str),
    /// Storing a directory record, whose key does not reveal its realm. Not subject to the policy.
    Announce,
    /// Entering the realm, or an action open to all of its members. Not subject to the policy.
    Enter,
    /// Using any election, lock or log. The specific object is checked separately.
    Coordinate,
    /// Voting, or changing the set of voters.
    Govern,
    /// Replicating shared state.
    Keep,
    /// Changing a shared object that belongs to the operators or to another node.
    ChangeReserved,
    /// Subscribing durably to a pattern that the allow rules cover, whatever the deny rules say.
    DurableWithExceptions(&'a str),
    /// Subscribing to a pattern with a user's rights.
    SubscribeAs {
        user: &'a str,
        pattern: &'a str,
    },
    /// Publishing to any topic of a pattern.
    PublishWithin(&'a str),
    /// An administrative request.
    Admin(AdminRequest),
    /// An unknown action, which every policy denies.
    Other,
}

/// The roles in a node's certificate.
#[derive(Default)]
struct Roles(Option<Arc<Claims>>);

impl NodeGate {
    /// Creates a gate without a policy, in front of the application's own gate.
    pub fn new(statuses: Arc<dyn StatusSource>, application: Arc<dyn Gate>, events: Events) -> Self {
        Self {
            statuses,
            policy: ArcSwapOption::empty(),
            generation: AtomicU64::new(0),
            consent: Mutex::default(),
            application,
            exempt_procedures: [None; 3],
            sealer: RealmSealer::default(),
            denials: DenialLog::of(events),
            decided: Family::default(),
        }
    }

    /// Exempts a procedure from the policy, so that every member of a realm may call and register it.
    #[must_use]
    pub const fn exempt_procedure(mut self, name: &'static str) -> Self {
        self.exempt_procedures[0] = Some(name);
        self
    }

    /// Like [`exempt_procedure`](Self::exempt_procedure), for two procedures.
    #[must_use]
    pub const fn exempt_procedures(mut self, first: &'static str, second: &'static str) -> Self {
        self.exempt_procedures = [Some(first), Some(second), None];
        self
    }

    /// Adds a third procedure to the [exempt ones](Self::exempt_procedures).
    #[must_use]
    pub const fn also_exempt(mut self, name: &'static str) -> Self {
        self.exempt_procedures[2] = Some(name);
        self
    }

    /// Registers the metrics of denied requests.
    pub fn register(&self, registry: &mut Registry) {
        self.denials.register(registry);
        registry.register(
            "refusals_decided",
            "Requests of other nodes that were denied, by stage: revocation, authority, realm, role, policy or program",
            self.decided.clone(),
        );
    }

    pub(super) fn policy(&self) -> Option<Arc<Policy>> {
        self.policy.load_full()
    }

    /// Sets a fixed policy, for a gate that only answers questions about it.
    #[must_use]
    pub fn with_policy(self, policy: Arc<Policy>) -> Self {
        self.enforce(Some(policy));
        self
    }

    /// Replaces or removes the policy.
    pub(super) fn enforce(&self, policy: Option<Arc<Policy>>) {
        self.policy.store(policy);
        // Increment the generation after storing the policy, so that a stale decision is always cached under
        // the old generation.
        self.generation.fetch_add(1, SeqCst);
    }

    /// Returns a counter that grows whenever the policy is replaced, for invalidating cached answers.
    pub fn policy_generation(&self) -> u64 {
        self.generation.load(SeqCst)
    }

    /// Sets the requests about this node to which it consents. Without a value, it consents to reading in a closed mesh,
    /// and to everything in an open one.
    pub fn set_consent(&self, consent: Option<Consent>) {
        *self.consent.lock() = consent;
    }

    /// Decides an administrative request of `node`, without consulting the application's gate.
    ///
    /// # Errors
    /// Returns the reason for a refusal.
    pub fn authorize(&self, node: NodeId, realm: &Realm, request: AdminRequest) -> Result<(), AdminRefusal> {
        self.authorizer(self.policy.load().as_deref()).authorize(node, Some(realm), request)
    }

    /// Decides whether `node` may connect to `service`, which is named `SITE.SERVICE`. A rule for that right decides, or
    /// else the node must be an operator.
    ///
    /// # Errors
    /// Returns the reason for a refusal.
    pub fn authorize_service(&self, node: NodeId, realm: &Realm, service: &str) -> Result<(), AdminRefusal> {
        let as_operator = self.authorize(node, realm, AdminRequest::UseService);
        let decision = self.explain(&Principal::Node(node), realm, Request::To(Right::Connect, service));
        match as_operator {
            Ok(()) | Err(AdminRefusal::NoRight(_)) if !decision.rules.is_empty() => {
                decision.is_allowed.then_some(()).ok_or(AdminRefusal::Denied)
            }
            _ => as_operator,
        }
    }

    /// Returns an authorizer that goes by `policy` instead of the active one.
    pub(super) fn authorizer<'a>(&'a self, policy: Option<&'a Policy>) -> Authorizer<'a> {
        Authorizer { statuses: &*self.statuses, policy, consent: *self.consent.lock() }
    }

    /// Returns whether `principal` has `right` to a name, or to every name that a pattern matches.
    pub fn allows(&self, principal: &Principal, realm: &Realm, right: Right, names: &str) -> bool {
        let Ok(roles) = self.roles_of(principal, realm) else { return false };
        let policy = self.policy.load();
        policy.as_ref().is_none_or(|policy| policy.allows(principal, roles.as_slice(), realm, right, names))
            && self.application_allows(principal, realm, right, names)
    }

    /// Returns patterns within `names` that together match all the names to which `principal` has `right`. Each of
    /// them matches at least one such name, but may also match denied ones.
    pub fn allowed_parts(
        &self,
        principal: &Principal,
        realm: &Realm,
        right: Right,
        names: &str,
    ) -> Vec<String> {
        let Ok(roles) = self.roles_of(principal, realm) else { return Vec::new() };
        if !self.application_allows(principal, realm, right, names) {
            return Vec::new();
        }
        let Some(policy) = self.policy() else { return vec![names.to_owned()] };
        let parts = policy.rule_set(principal, roles.as_slice(), realm, right).parts(names);
        // Subscriptions have no `+`.
        parts.into_iter().flatten().map(|part| part.replace(PLUS, "*")).collect()
    }

    /// Returns whether `principal` has `right` to all those names of a pattern to which `other` has it.
    pub fn allows_as_much_as(
        &self,
        principal: &Principal,
        other: &Principal,
        realm: &Realm,
        right: Right,
        names: &str,
    ) -> bool {
        let Ok(roles) = self.roles_of(principal, realm) else { return false };
        let Ok(other_roles) = self.roles_of(other, realm) else { return false };
        let is_included = self.policy().is_none_or(|policy| {
            let own = policy.rule_set(principal, roles.as_slice(), realm, right);
            let others = policy.rule_set(other, other_roles.as_slice(), realm, right);
            own.includes(&others, names)
        });
        is_included && self.application_allows(principal, realm, right, names)
    }

    /// Checks a request, and reports the rule or stage that decided it.
    pub fn explain(&self, principal: &Principal, realm: &Realm, request: Request<'_>) -> Decision {
        let roles = match self.roles_of(principal, realm) {
            Ok(roles) => roles,
            Err(denied_by) => return Decision::without_rule(false, denied_by.reason()),
        };
        let decision = match self.policy() {
            Some(policy) => policy.explain(principal, roles.as_slice(), realm, request),
            None => Decision::without_rule(true, "there is no policy, so everything is allowed"),
        };
        match request {
            Request::To(right, names)
                if decision.is_allowed && !self.application_allows(principal, realm, right, names) =>
            {
                Decision::without_rule(false, DeniedBy::Program.reason())
            }
            _ => decision,
        }
    }

    /// Consults the application's gate, which only decides about nodes.
    fn application_allows(&self, principal: &Principal, realm: &Realm, right: Right, names: &str) -> bool {
        let &Principal::Node(peer) = principal else { return true };
        let check = |action| self.application.check(Access { peer, realm, action }).is_ok();
        let name = names.parse::<Name>();
        let object = match (right, &name) {
            (Right::Subscribe, _) => return check(Action::Subscribe(names)),
            (Right::Durable, _) => return check(Action::SubscribeDurably(names)),
            // Except for subscriptions, the application's gate takes only exact names, so skip it for
            // patterns.
            (_, Err(_)) | (Right::Connect, _) => return true,
            (Right::Publish, Ok(name)) => return check(Action::Publish(name)),
            (Right::Call, Ok(name)) => return check(Action::Call(name)),
            (Right::Register, Ok(name)) => return check(Action::Register(name)),
            (Right::State, Ok(name)) => return check(Action::Share(name)),
            (Right::Elect, _) => Object::Election(names),
            (Right::Lock, _) => Object::Lock(names),
            (Right::Log, _) => Object::Log(names),
        };
        check(Action::Coordinate) && self.application.check_object(peer, realm, object).is_ok()
    }

    /// Like [`roles`](Self::roles), for any principal.
    fn roles_of(&self, principal: &Principal, realm: &Realm) -> Result<Roles, DeniedBy> {
        match principal {
            Principal::Node(id) => self.roles(id, Some(realm)),
            Principal::User(_) | Principal::Role(_) | Principal::Client { .. } => Ok(Roles::default()),
        }
    }

    /// Returns the roles in a node's certificate, or an error if the node may not be in `realm`.
    fn roles(&self, id: &NodeId, realm: Option<&Realm>) -> Result<Roles, DeniedBy> {
        match self.statuses.status(id) {
            NodeStatus::Open => Ok(Roles::default()),
            NodeStatus::Member(claims) if realm.is_none_or(|realm| claims.is_in(realm)) => {
                Ok(Roles(Some(claims)))
            }
            NodeStatus::Member(_) => Err(DeniedBy::Realm),
            NodeStatus::Revoked => Err(DeniedBy::Revocation),
            NodeStatus::Unknown => Err(DeniedBy::Authority),
        }
    }

    /// Checks the certificate and the policy, but not the application's gate.
    fn evaluate(&self, peer: NodeId, realm: &Realm, query: Query<'_>) -> Result<(), DeniedBy> {
        let roles = self.roles(&peer, (query != Query::Announce).then_some(realm))?;
        if let Query::Admin(request) = query {
            return self.authorize(peer, realm, request).map_err(|refusal| match refusal {
                AdminRefusal::NoRight(_) => DeniedBy::Policy,
                _ => DeniedBy::Role,
            });
        }
        let policy = self.policy.load();
        let Some(policy) = &*policy else { return Ok(()) };
        let principal = Principal::Node(peer);
        let roles = roles.as_slice();
        let is_allowed = match query {
            Query::Name(Right::Register, name) if is_foreign_procedure(name, peer) => false,
            Query::Name(right, name) => policy.allows(&principal, roles, realm, right, name),
            Query::Announce | Query::Enter => true,
            // Voters also send these requests for their own use, so allow any node that may replicate the
            // group.
            Query::Coordinate => {
                policy.allows_some(&principal, roles, realm, &GROUP_RIGHTS)
                    || policy.may_replicate(&principal, roles, realm, Right::Log, &GROUP_RIGHTS)
            }
            Query::Govern => policy.may_replicate(&principal, roles, realm, Right::Log, &GROUP_RIGHTS),
            Query::Keep => policy.may_replicate(&principal, roles, realm, Right::State, &STATE_RIGHTS),
            // Replicas pass on the changes of other nodes.
            Query::ChangeReserved => {
                policy.may_replicate(&principal, roles, realm, Right::State, &STATE_RIGHTS)
                    || self.authorize(peer, realm, AdminRequest::AtLevel(AdminLevel::Operator)).is_ok()
            }
            Query::DurableWithExceptions(pattern) => [Right::Subscribe, Right::Durable]
                .into_iter()
                .all(|right| policy.rule_set(&principal, roles, realm, right).missing(pattern).is_none()),
            Query::SubscribeAs { user, pattern } => {
                policy.allows(&Principal::User(user.into()), &[], realm, Right::Subscribe, pattern)
            }
            Query::PublishWithin(pattern) => {
                let parts = policy.rule_set(&principal, roles, realm, Right::Publish).parts(pattern);
                parts.is_none_or(|parts| !parts.is_empty())
            }
            Query::Admin(_) | Query::Other => false,
        };
        if is_allowed { Ok(()) } else { Err(DeniedBy::Policy) }
    }

    /// Like [`evaluate`](Self::evaluate), but describes a denial in its error.
    fn decide(
        &self,
        peer: NodeId,
        realm: &Realm,
        query: Query<'_>,
        action: &dyn Display,
    ) -> Result<(), Forbidden> {
        self.evaluate(peer, realm, query).map_err(|denied_by| {
            let action = match denied_by {
                DeniedBy::Policy => match self.denying_section(peer, realm, query) {
                    Some(section) => format!("{action} (a rule in {section}{BY_DENY_RULE}"),
                    None => format!("{action} (no rule{}{BY_POLICY}", self.sections(peer)),
                },
                denied_by => format!("{action} ({})", denied_by.reason()),
            };
            Forbidden { peer, realm: realm.clone(), action }
        })
    }

    /// Returns the header of a section whose deny rule matches a node's request.
    fn denying_section(&self, peer: NodeId, realm: &Realm, query: Query<'_>) -> Option<String> {
        let Query::Name(right, names) = query else { return None };
        let roles = self.roles(&peer, None).unwrap_or_default();
        let principal = Principal::Node(peer);
        let policy = self.policy()?;
        let rules = policy.rule_set(&principal, roles.as_slice(), realm, right);
        rules.denying(names).map(|deny| deny.grant.section.clone())
    }

    /// Formats the policy sections that apply to a node, for use in a denial.
    fn sections(&self, peer: NodeId) -> String {
        let roles = self.roles(&peer, None).unwrap_or_default();
        let sections = self.policy().map(|policy| policy.sections(&Principal::Node(peer), roles.as_slice()));
        let sections = sections.unwrap_or_default().join(", ");
        if sections.is_empty() { sections } else { format!(" in {sections}") }
    }
}

/// The error for a denied request has the reason appended to its `action` text.
impl Gate for NodeGate {
    fn check(&self, access: Access<'_>) -> Result<(), Forbidden> {
        self.decide(
            access.peer,
            access.realm,
            Query::of(access.action, &self.exempt_procedures),
            &access.action,
        )?;
        self.application.check(access)
    }

    fn check_object(&self, peer: NodeId, realm: &Realm, object: Object<'_>) -> Result<(), Forbidden> {
        self.decide(peer, realm, Query::of_object(object), &object)?;
        self.application.check_object(peer, realm, object)
    }

    fn check_further(&self, access: Access<'_>) -> Result<(), Forbidden> {
        // The members of a tree find each other by their records. Acting on one needs a right, and thus the certificate.
        if matches!(access.action, Action::Announce(_)) && self.statuses.may_be_hidden(&access.peer) {
            return self.application.check_further(access);
        }
        self.decide(
            access.peer,
            access.realm,
            Query::of(access.action, &self.exempt_procedures),
            &access.action,
        )?;
        self.application.check_further(access)
    }

    fn check_change(&self, peer: NodeId, realm: &Realm, object: &Name) -> Result<(), Forbidden> {
        if is_foreign_object(object.as_str(), peer) {
            let action = format!("change `{}` without being an operator", readable(object.as_str()));
            self.decide(peer, realm, Query::ChangeReserved, &action)?;
        }
        self.application.check_change(peer, realm, object)
    }

    fn allows_part(&self, access: Access<'_>, topic: Option<&Name>) -> bool {
        if let Action::SubscribeForSessions(pattern) = access.action {
            // Sessions must not lose messages under a policy that was written before the right existed.
            return self.policy().is_some_and(|policy| !policy.uses_durable())
                && self
                    .application
                    .check(Access { action: Action::SubscribeDurably(pattern), ..access })
                    .is_ok();
        }
        let (principal, right, pattern) = match Query::of(access.action, &[]) {
            Query::Name(right, pattern) => (Principal::Node(access.peer), right, pattern),
            Query::SubscribeAs { user, pattern } => (Principal::User(user.into()), Right::Subscribe, pattern),
            _ => return false,
        };
        match topic {
            Some(topic) => {
                self.allows(&principal, access.realm, right, topic.as_str())
                    && self.application_allows(&principal, access.realm, right, pattern)
            }
            None => !self.allowed_parts(&principal, access.realm, right, pattern).is_empty(),
        }
    }

    /// Returns the sum of this gate's counters and the application gate's generation. If the application's
    /// gate reports `UNCOUNTED` to disable caching, the sum is at least `UNCOUNTED` too, but still
    /// reflects other changes.
    fn generation(&self) -> u64 {
        let own = self.statuses.generation() + self.generation.load(SeqCst) + self.sealer.generation();
        self.application.generation().wrapping_add(own)
    }

    fn seal(&self, realm: &Realm, key: &Key, value: Bytes) -> Bytes {
        self.sealer.seal(realm, key, self.application.seal(realm, key, value))
    }

    fn unseal(&self, realm: &Realm, key: &Key, value: &Bytes) -> Option<Bytes> {
        self.application.unseal(realm, key, &self.sealer.unseal(realm, key, value)?)
    }

    fn refused(&self, forbidden: &Forbidden) {
        let denied_by = match self.roles(&forbidden.peer, Some(&forbidden.realm)) {
            Err(denied_by) => denied_by,
            Ok(_) if forbidden.action.ends_with(BY_POLICY) || forbidden.action.ends_with(BY_DENY_RULE) => {
                DeniedBy::Policy
            }
            Ok(_) if forbidden.action.contains(DeniedBy::Role.reason()) => DeniedBy::Role,
            Ok(_) => DeniedBy::Program,
        };
        self.decided.get_or_create(&DenialLabel { by: denied_by.label() }).inc();
        self.denials.note(forbidden);
        self.application.refused(forbidden);
    }
}

impl DeniedBy {
    /// Returns the metric label.
    const fn label(self) -> &'static str {
        match self {
            Self::Revocation => "revocation",
            Self::Authority => "authority",
            Self::Realm => "realm",
            Self::Role => "role",
            Self::Policy => "policy",
            Self::Program => "program",
        }
    }

    /// Returns the reason that is logged and sent to the peer.
    const fn reason(self) -> &'static str {
        match self {
            Self::Revocation => "its certificate was revoked",
            Self::Authority => "the mesh is closed, and no certificate of this node is known",
            Self::Realm => "its certificate does not name this realm",
            Self::Role => "without a policy, it needs the mesh's key or the role `operator`",
            Self::Policy => "no rule of the policy allows it",
            Self::Program => "the application that embeds this node refuses it",
        }
    }
}

impl<'a> Query<'a> {
    fn of(action: Action<'a>, exempt_procedures: &[Option<&str>]) -> Self {
        match action {
            Action::Publish(topic) => Self::Name(Right::Publish, topic.as_str()),
            Action::Subscribe(pattern) => Self::Name(Right::Subscribe, pattern),
            Action::SubscribeDurably(pattern) => Self::Name(Right::Durable, pattern),
            Action::Call(procedure) | Action::Register(procedure)
                if exempt_procedures.contains(&Some(procedure.as_str())) =>
            {
                Self::Enter
            }
            Action::Call(procedure) => Self::Name(Right::Call, procedure.as_str()),
            Action::Register(procedure) => Self::Name(Right::Register, procedure.as_str()),
            Action::Share(name) => Self::Name(Right::State, name.as_str()),
            Action::Announce(_) => Self::Announce,
            Action::Enter => Self::Enter,
            Action::Coordinate => Self::Coordinate,
            Action::Govern => Self::Govern,
            Action::Keep => Self::Keep,
            Action::SubscribeWithExceptions(pattern) => Self::DurableWithExceptions(pattern),
            Action::SubscribeAs { user, pattern } => Self::SubscribeAs { user, pattern },
            Action::PublishWithin(pattern) => Self::PublishWithin(pattern),
            Action::Operate => Self::Admin(AdminRequest::ManageBacklogs),
            Action::ManageCapture(_) => Self::Admin(AdminRequest::ManageGroup),
            Action::RemoveMember(_) => Self::Admin(AdminRequest::ManageVoters),
            _ => Self::Other,
        }
    }

    fn of_object(object: Object<'a>) -> Self {
        match object {
            Object::Election(name) => Self::Name(Right::Elect, name),
            Object::Lock(name) => Self::Name(Right::Lock, name),
            Object::Log(name) => Self::Name(Right::Log, name),
            _ => Self::Other,
        }
    }
}

impl Roles {
    fn as_slice(&self) -> &[String] {
        self.0.as_ref().map_or(&[], |claims| &claims.roles)
    }
}

#[cfg(test)]
#[path = "gate_test.rs"]
mod tests;
