//! The access check that every layer runs before acting for a peer or for the local node.
//!
//! ```text
//!   certificate (revoked? missing? other realm?) ──► policy ──► application's gate
//! ```
//!
//! Denials are counted and logged. The gate also seals directory records with the keys of their realm.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use macula_proto::{Access, Action, Events, Forbidden, Gate, Key, Name, NodeId, Object, Realm};
use macula_transport::Claims;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use super::standings::Standings;
use super::{Explanation, Permission, Policy, Principal, Right};
use crate::doors::SESSIONS_PROCEDURE;
use crate::mesh::Standing;
use crate::realm_keys::Seals;
use crate::refusals::Refusals;

/// Rights to the objects of a realm's consensus group.
const OF_GROUPS: [Right; 3] = [Right::Elect, Right::Lock, Right::Log];

/// Suffix that identifies a denial by the policy.
const BY_POLICY: &str = " allows it)";

/// Rights to shared state and retained values.
const OF_STATE: [Right; 3] = [Right::State, Right::Subscribe, Right::Publish];

/// A [`Gate`] that checks a node's certificate, then the policy, then the application's own gate.
pub(crate) struct NodeGate {
    standings: Arc<dyn Standings>,
    /// `None` allows everything.
    policy: ArcSwapOption<Policy>,
    /// Incremented whenever the policy is replaced.
    generation: AtomicU64,
    /// The embedding application's gate.
    program: Arc<dyn Gate>,
    pub(crate) seals: Seals,
    refusals: Refusals,
    /// Denials of other nodes, by the stage that denied them.
    decided: Family<RefusedBy, Counter>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RefusedBy {
    by: &'static str,
}

/// The stage that denied a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Refuser {
    /// The node's certificate was revoked.
    Revocation,
    /// The mesh is closed and the node has no certificate.
    Authority,
    /// The node's certificate does not include the realm.
    Realm,
    Policy,
    Program,
}

/// A request, classified for the policy check.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Question<'a> {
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
    /// An unknown action, which every policy denies.
    Other,
}

/// The roles in a node's certificate.
#[derive(Default)]
struct Roles(Option<Arc<Claims>>);

impl NodeGate {
    pub(super) fn new(standings: Arc<dyn Standings>, program: Arc<dyn Gate>, events: Events) -> Self {
        Self {
            standings,
            policy: ArcSwapOption::empty(),
            generation: AtomicU64::new(0),
            program,
            seals: Seals::default(),
            refusals: Refusals::of(events),
            decided: Family::default(),
        }
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        self.refusals.register(registry);
        registry.register(
            "refusals_decided",
            "Requests of other nodes that were denied, by stage: revocation, authority, realm, policy or program",
            self.decided.clone(),
        );
    }

    pub(super) fn policy(&self) -> Option<Arc<Policy>> {
        self.policy.load_full()
    }

    /// Replaces or removes the policy.
    pub(super) fn enforce(&self, policy: Option<Arc<Policy>>) {
        self.policy.store(policy);
        // Incremented after the store, so that a stale answer is always cached under the old generation.
        self.generation.fetch_add(1, SeqCst);
    }

    /// Returns a counter that grows whenever the policy is replaced, for invalidating cached answers.
    pub(super) fn policy_generation(&self) -> u64 {
        self.generation.load(SeqCst)
    }

    /// Returns whether `who` has `right` to a name, or to every name that a pattern matches.
    pub(super) fn allows(&self, who: &Principal, realm: &Realm, right: Right, names: &str) -> bool {
        let (id, roles) = match who {
            Principal::Node(id) => match self.roles(id, Some(realm)) {
                Ok(roles) => (Some(*id), roles),
                Err(_) => return false,
            },
            Principal::User(_) | Principal::Role(_) => (None, Roles::default()),
        };
        let policy = self.policy.load();
        policy.as_ref().is_none_or(|policy| policy.allows(who, roles.as_slice(), realm, right, names))
            && id.is_none_or(|id| self.program_allows(id, realm, right, names))
    }

    /// Decides a request and reports the rule or stage responsible.
    pub(super) fn explain(&self, who: &Principal, realm: &Realm, permission: &Permission) -> Explanation {
        let roles = match who {
            Principal::Node(id) => match self.roles(id, Some(realm)) {
                Ok(roles) => roles,
                Err(refuser) => return Explanation::without_rule(false, refuser.reason()),
            },
            Principal::User(_) | Principal::Role(_) => Roles::default(),
        };
        let explanation = match self.policy() {
            Some(policy) => policy.explain(who, roles.as_slice(), realm, permission),
            None => Explanation::without_rule(true, "there is no policy, so everything is allowed"),
        };
        match (who, permission) {
            (Principal::Node(id), Permission::To(right, names))
                if explanation.is_allowed && !self.program_allows(*id, realm, *right, names.as_str()) =>
            {
                Explanation::without_rule(false, Refuser::Program.reason())
            }
            _ => explanation,
        }
    }

    fn program_allows(&self, peer: NodeId, realm: &Realm, right: Right, names: &str) -> bool {
        let check = |action| self.program.check(Access { peer, realm, action }).is_ok();
        let name = names.parse::<Name>();
        let object = match (right, &name) {
            (Right::Subscribe, _) => return check(Action::Subscribe(names)),
            // The application's gate takes only exact names for the other rights.
            (_, Err(_)) => return true,
            (Right::Publish, Ok(name)) => return check(Action::Publish(name)),
            (Right::Call, Ok(name)) => return check(Action::Call(name)),
            (Right::Register, Ok(name)) => return check(Action::Register(name)),
            (Right::State, Ok(name)) => return check(Action::Share(name)),
            (Right::Elect, _) => Object::Election(names),
            (Right::Lock, _) => Object::Lock(names),
            (Right::Log, _) => Object::Log(names),
        };
        check(Action::Coordinate) && self.program.check_object(peer, realm, object).is_ok()
    }

    /// Returns the roles in a node's certificate, or an error if the node may not be in `realm`.
    fn roles(&self, id: &NodeId, realm: Option<&Realm>) -> Result<Roles, Refuser> {
        match self.standings.standing(id) {
            Standing::Open => Ok(Roles::default()),
            Standing::Member(claims) if realm.is_none_or(|realm| claims.is_in(realm)) => {
                Ok(Roles(Some(claims)))
            }
            Standing::Member(_) => Err(Refuser::Realm),
            Standing::Revoked => Err(Refuser::Revocation),
            Standing::Unknown => Err(Refuser::Authority),
        }
    }

    /// Checks the certificate and the policy, but not the application's gate.
    fn judge(&self, peer: NodeId, realm: &Realm, question: Question<'_>) -> Result<(), Refuser> {
        let roles = self.roles(&peer, Some(realm).filter(|_| question != Question::Announce))?;
        let policy = self.policy.load();
        let Some(policy) = &*policy else { return Ok(()) };
        let who = Principal::Node(peer);
        let roles = roles.as_slice();
        let is_allowed = match question {
            Question::Name(right, name) => policy.allows(&who, roles, realm, right, name),
            Question::Announce | Question::Enter => true,
            // Group members make these requests on their own behalf.
            Question::Coordinate => {
                policy.allows_some(&who, roles, realm, &OF_GROUPS)
                    || policy.may_keep(&who, roles, realm, Right::Log, &OF_GROUPS)
            }
            Question::Govern => policy.may_keep(&who, roles, realm, Right::Log, &OF_GROUPS),
            Question::Keep => policy.may_keep(&who, roles, realm, Right::State, &OF_STATE),
            Question::Other => false,
        };
        if is_allowed { Ok(()) } else { Err(Refuser::Policy) }
    }

    /// Like [`evaluate`](Self::evaluate), but describes a denial in its error.
    fn decide(
        &self,
        peer: NodeId,
        realm: &Realm,
        question: Question<'_>,
        action: &dyn Display,
    ) -> Result<(), Forbidden> {
        self.judge(peer, realm, question).map_err(|refuser| {
            let action = match refuser {
                Refuser::Policy => format!("{action} (no rule{}{BY_POLICY}", self.sections(peer)),
                refuser => format!("{action} ({})", refuser.reason()),
            };
            Forbidden { peer, realm: realm.clone(), action }
        })
    }

    /// Formats the policy sections that apply to a node, for use in a denial.
    fn sections(&self, peer: NodeId) -> String {
        let roles = self.roles(&peer, None).unwrap_or_default();
        let sections = self.policy().map(|policy| policy.sections(&Principal::Node(peer), roles.as_slice()));
        let sections = sections.unwrap_or_default().join(", ");
        if sections.is_empty() { sections } else { format!(" in {sections}") }
    }
}

/// Denials append their reason to the description of the action.
impl Gate for NodeGate {
    fn check(&self, access: Access<'_>) -> Result<(), Forbidden> {
        self.decide(access.peer, access.realm, Question::of(access.action), &access.action)?;
        self.program.check(access)
    }

    fn check_object(&self, peer: NodeId, realm: &Realm, object: Object<'_>) -> Result<(), Forbidden> {
        self.decide(peer, realm, Question::of_object(object), &object)?;
        self.program.check_object(peer, realm, object)
    }

    fn check_further(&self, access: Access<'_>) -> Result<(), Forbidden> {
        self.decide(access.peer, access.realm, Question::of(access.action), &access.action)?;
        self.program.check_further(access)
    }

    /// Adds to the application's generation, so an uncounted gate stays uncounted while other changes remain
    /// visible.
    fn generation(&self) -> u64 {
        let own = self.standings.generation() + self.generation.load(SeqCst) + self.seals.generation();
        self.program.generation().wrapping_add(own)
    }

    fn seal(&self, realm: &Realm, key: &Key, value: Bytes) -> Bytes {
        self.seals.seal(realm, key, self.program.seal(realm, key, value))
    }

    fn unseal(&self, realm: &Realm, key: &Key, value: &Bytes) -> Option<Bytes> {
        self.program.unseal(realm, key, &self.seals.unseal(realm, key, value)?)
    }

    fn refused(&self, forbidden: &Forbidden) {
        let refuser = match self.roles(&forbidden.peer, Some(&forbidden.realm)) {
            Err(refuser) => refuser,
            Ok(_) if forbidden.action.ends_with(BY_POLICY) => Refuser::Policy,
            Ok(_) => Refuser::Program,
        };
        self.decided.get_or_create(&RefusedBy { by: refuser.word() }).inc();
        self.refusals.note(forbidden);
        self.program.refused(forbidden);
    }
}

impl Refuser {
    /// Returns the metric label.
    const fn word(self) -> &'static str {
        match self {
            Self::Revocation => "revocation",
            Self::Authority => "authority",
            Self::Realm => "realm",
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
            Self::Policy => "no rule of the policy allows it",
            Self::Program => "the application that embeds this node refuses it",
        }
    }
}

impl<'a> Question<'a> {
    fn of(action: Action<'a>) -> Self {
        match action {
            Action::Publish(topic) => Self::Name(Right::Publish, topic.as_str()),
            Action::Subscribe(pattern) => Self::Name(Right::Subscribe, pattern),
            Action::Call(procedure) | Action::Register(procedure)
                if procedure.as_str() == SESSIONS_PROCEDURE =>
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
