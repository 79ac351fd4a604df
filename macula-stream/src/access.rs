//! The policy checks for a subscription, and for each message that is stored for it.

use std::collections::BTreeSet;
use std::sync::Arc;

use macula_proto::wire::DurableAction;
use macula_proto::{Access, Action, Forbidden, Gate, Name, NodeId, Object, Realm};

use crate::names::CAPTURE_PREFIX;
use crate::store::Destination;

/// The party whose rights a subscription needs.
#[derive(Clone, Copy)]
pub(crate) struct Subscriber<'a> {
    pub(crate) gate: &'a dyn Gate,
    pub(crate) node: NodeId,
    pub(crate) realm: &'a Realm,
    pub(crate) is_proxy: bool,
    /// The user on whose behalf a local subscription exists, or empty.
    pub(crate) user: &'a str,
}

/// The topics of a pattern for which a right is needed.
#[derive(Clone, Copy)]
pub(crate) enum Scope<'a> {
    All,
    Any,
    Topic(&'a Name),
}

impl Subscriber<'_> {
    /// Checks that messages may be stored for the subscriber.
    pub(crate) fn may_store(&self, pattern: &str, scope: Scope<'_>) -> Result<(), Forbidden> {
        self.may_read(pattern, scope)?;
        if self.is_proxy && self.gate.allows_part(self.access(Action::SubscribeForSessions(pattern)), None) {
            return Ok(());
        }
        self.check(Action::SubscribeDurably(pattern), scope)
    }

    /// Checks that the subscriber may receive messages.
    pub(crate) fn may_read(&self, pattern: &str, scope: Scope<'_>) -> Result<(), Forbidden> {
        self.check(Action::Subscribe(pattern), scope)?;
        match self.user {
            "" => Ok(()),
            user => self.check(Action::SubscribeAs { user, pattern }, scope),
        }
    }

    /// Checks that a subscription may get a new pattern. Allow rules must cover it, but deny rules may overlap it.
    pub(crate) fn may_add(&self, pattern: &str) -> Result<(), Forbidden> {
        let is_covered = self.is_proxy
            || self.gate.check_further(self.access(Action::SubscribeWithExceptions(pattern))).is_ok();
        self.may_store(pattern, if is_covered { Scope::Any } else { Scope::All })
    }

    fn check(&self, action: Action<'_>, scope: Scope<'_>) -> Result<(), Forbidden> {
        let access = self.access(action);
        let is_part_allowed = match scope {
            Scope::All | Scope::Any => false,
            Scope::Topic(topic) => self.gate.allows_part(access, Some(topic)),
        };
        let whole = match action {
            _ if is_part_allowed => Ok(()),
            Action::SubscribeAs { .. } => self.gate.check_further(access),
            _ => self.gate.check(access),
        };
        match whole {
            Err(_) if matches!(scope, Scope::Any) && self.gate.allows_part(access, None) => Ok(()),
            whole => whole,
        }
    }

    const fn access<'a>(&'a self, action: Action<'a>) -> Access<'a> {
        Access { peer: self.node, realm: self.realm, action }
    }
}

/// Applies the policy to subscriptions and directives.
pub(crate) struct Authorizer {
    me: NodeId,
    gate: Arc<dyn Gate>,
}

impl Authorizer {
    pub(crate) fn new(me: NodeId, gate: Arc<dyn Gate>) -> Self {
        Self { me, gate }
    }

    /// Checks that `issuer` may give a directive about another node's subscription.
    pub(crate) fn check_issuer(
        &self,
        issuer: NodeId,
        action: DurableAction,
        destination: &Destination,
    ) -> Result<(), Forbidden> {
        let realm = Realm::from_wire(&destination.realm).unwrap_or_default();
        if action == DurableAction::Stop
            && let Some(log) = destination.definition.name.strip_prefix(CAPTURE_PREFIX)
            && self.may_capture(issuer, destination)
        {
            let action = Action::ManageCapture(log);
            return self.gate.check_further(Access { peer: issuer, realm: &realm, action });
        }
        self.check_operator(issuer, &realm)
    }

    pub(crate) fn check_operator(&self, node: NodeId, realm: &Realm) -> Result<(), Forbidden> {
        self.gate.check_further(Access { peer: node, realm, action: Action::Operate })
    }

    /// Returns whether `destination` is a capture into a log that `node` may use.
    pub(crate) fn may_capture(&self, node: NodeId, destination: &Destination) -> bool {
        let realm = Realm::from_wire(&destination.realm).unwrap_or_default();
        let log = destination.definition.name.strip_prefix(CAPTURE_PREFIX);
        log.is_some_and(|log| self.gate.check_object(node, &realm, Object::Log(log)).is_ok())
    }

    /// Checks the patterns that a subscription is to have. It keeps its existing ones while any topic is allowed.
    pub(crate) fn check_patterns(
        &self,
        realm: &Realm,
        wanted: &Destination,
        existing: Option<&Destination>,
    ) -> Result<(), Forbidden> {
        let subscriber = Subscriber { user: "", ..self.subscriber(wanted, realm) };
        added_patterns(wanted, existing).try_for_each(|pattern| subscriber.may_add(pattern))?;
        self.check_subscription(wanted)
    }

    /// Returns the party that receives a destination's messages.
    pub(crate) fn subscriber<'a>(&'a self, destination: &'a Destination, realm: &'a Realm) -> Subscriber<'a> {
        Subscriber {
            gate: &*self.gate,
            node: destination.target().map_or(self.me, |(node, _)| node),
            realm,
            is_proxy: destination.definition.is_proxy(),
            user: &destination.user,
        }
    }

    /// Fails if the policy allows no topic of a subscription.
    pub(crate) fn check_subscription(&self, destination: &Destination) -> Result<(), Forbidden> {
        let realm = Realm::from_wire(&destination.realm).unwrap_or_default();
        let subscriber = self.subscriber(destination, &realm);
        let mut patterns = destination.definition.patterns.iter();
        match patterns.next() {
            None if destination.is_local() => Ok(()),
            // A proxy withdraws the patterns that its policy forbids, but their messages are still queued.
            None => subscriber.may_read("#", Scope::Any),
            Some(first) => subscriber.may_store(first, Scope::Any).or_else(|forbidden| {
                let is_allowed = |pattern: &String| subscriber.may_store(pattern, Scope::Any).is_ok();
                if patterns.any(is_allowed) { Ok(()) } else { Err(forbidden) }
            }),
        }
    }
}

/// Returns the patterns of `wanted` that the existing subscription lacks.
pub(crate) fn added_patterns<'a>(
    wanted: &'a Destination,
    existing: Option<&'a Destination>,
) -> impl Iterator<Item = &'a String> {
    let kept: BTreeSet<&String> = existing.iter().flat_map(|it| &it.definition.patterns).collect();
    wanted.definition.patterns.iter().filter(move |pattern| !kept.contains(pattern))
}
