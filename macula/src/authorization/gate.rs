//! [`NodeGate`]: what all layers of a node ask before they do something for a peer, or for this node itself.
//!
//! ```text
//!   revoked, not certified, not in the realm? ──► the policy ──► the program's own gate ──► refused: counted and logged
//! ```
//!
//! It also seals what the node leaves with others for the members of a realm.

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

/// The rights to what the group of a realm keeps.
const OF_GROUPS: [Right; 3] = [Right::Elect, Right::Lock, Right::Log];

/// What the refusals of a policy end with.
const BY_POLICY: &str = " allows it)";

/// The rights to shared state and retained values.
const OF_STATE: [Right; 3] = [Right::State, Right::Subscribe, Right::Publish];

pub(crate) struct NodeGate {
    standings: Arc<dyn Standings>,
    /// Without one, everything is allowed.
    policy: ArcSwapOption<Policy>,
    /// Counts the policies.
    generation: AtomicU64,
    /// The gate of the program that this node is part of.
    program: Arc<dyn Gate>,
    pub(crate) seals: Seals,
    refusals: Refusals,
    /// Refusals to other nodes, by who decided them.
    decided: Family<RefusedBy, Counter>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RefusedBy {
    by: &'static str,
}

/// Who refused something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Refuser {
    /// Its certificate was revoked.
    Revocation,
    /// The mesh is closed, and it has no certificate.
    Authority,
    /// Its certificate names other realms.
    Realm,
    Policy,
    Program,
}

/// What the policy is asked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Question<'a> {
    Name(Right, &'a str),
    /// To store a record at a directory key, which does not tell its realm. The policy has no say.
    Announce,
    /// To be in the realm, or what each node of it may do. The policy has no say.
    Enter,
    /// To use any election, lock or log. Which one is asked next.
    Coordinate,
    /// To be a voter, or to have the voters changed.
    Govern,
    /// To keep shared state for others.
    Keep,
    /// Something that no policy knows.
    Other,
}

/// The roles that a certificate names.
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
            "What was refused to other nodes, by who decided it: revocation, authority, realm, policy or program",
            self.decided.clone(),
        );
    }

    /// The policy in force.
    pub(super) fn policy(&self) -> Option<Arc<Policy>> {
        self.policy.load_full()
    }

    /// Puts another policy in force, or none.
    pub(super) fn enforce(&self, policy: Option<Arc<Policy>>) {
        self.policy.store(policy);
        // Behind the change: who remembers an answer remembers it with the number from before.
        self.generation.fetch_add(1, SeqCst);
    }

    /// Counts the policies: who remembers an answer of one asks again when this has changed.
    pub(super) fn policy_generation(&self) -> u64 {
        self.generation.load(SeqCst)
    }

    /// Whether somebody has a right to a name, or to all names that a pattern matches.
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

    /// Whether somebody may do something, and who or what decides it.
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
            // It is asked for single names alone.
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

    /// The roles that a node's certificate names, if it may be in the realm.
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

    /// Asks everybody but the program.
    fn judge(&self, peer: NodeId, realm: &Realm, question: Question<'_>) -> Result<(), Refuser> {
        let roles = self.roles(&peer, Some(realm).filter(|_| question != Question::Announce))?;
        let policy = self.policy.load();
        let Some(policy) = &*policy else { return Ok(()) };
        let who = Principal::Node(peer);
        let roles = roles.as_slice();
        let is_allowed = match question {
            Question::Name(right, name) => policy.allows(&who, roles, realm, right, name),
            Question::Announce | Question::Enter => true,
            // Members of the group ask such questions on their own.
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

    /// The same, in words.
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

    /// The sections of the policy that apply to a node.
    fn sections(&self, peer: NodeId) -> String {
        let roles = self.roles(&peer, None).unwrap_or_default();
        let sections = self.policy().map(|policy| policy.sections(&Principal::Node(peer), roles.as_slice()));
        let sections = sections.unwrap_or_default().join(", ");
        if sections.is_empty() { sections } else { format!(" in {sections}") }
    }
}

/// A refusal says why, behind the action.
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

    /// If the program's gate does not count, nobody may remember its answers. All else is counted all the same.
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
    /// Its name in metrics.
    const fn word(self) -> &'static str {
        match self {
            Self::Revocation => "revocation",
            Self::Authority => "authority",
            Self::Realm => "realm",
            Self::Policy => "policy",
            Self::Program => "program",
        }
    }

    /// As it stands in the log, and in what the refused one is told.
    const fn reason(self) -> &'static str {
        match self {
            Self::Revocation => "its certificate was revoked",
            Self::Authority => "the mesh is closed, and no certificate of this node is known",
            Self::Realm => "its certificate does not name this realm",
            Self::Policy => "no rule of the policy allows it",
            Self::Program => "the program that this node is part of refuses it",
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
