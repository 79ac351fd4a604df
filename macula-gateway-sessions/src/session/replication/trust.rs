//! Authorizes other gateways to read and modify sessions.
//!
//! The policy need not grant the procedure that gateways use. Instead, a session is shared only with nodes that have
//! all the rights it exercises, so holding it gives them no new access.

use std::collections::BTreeSet;

use macula::authorization::{Principal, Right};
use macula::gateway::SESSIONS_PROCEDURE;
use macula::pubsub::Pattern;
use macula::{Name, Node, NodeId};
use macula_gateway_clients::namespace::Namespace;

use super::note::{Note, WireName};
use crate::delivery::{SessionName, Subscription};
use crate::session::{Session, Sessions};
use crate::store::{SavedSession, SavedSubscription, SavedWill};

/// Another gateway, as the subject of policy checks.
pub(super) struct Gateway {
    node: Node,
    pub(super) id: NodeId,
}

impl Gateway {
    pub(super) fn new(node: Node, id: NodeId) -> Self {
        Self { node, id }
    }

    fn may(&self, right: Right, names: &str) -> bool {
        self.node.operator().allows(&Principal::Node(self.id), &self.node.realm(), right, names)
    }

    /// Returns whether the gateway may read every topic that a session can receive here through `pattern`.
    fn may_subscribe(&self, name: &SessionName, pattern: &Pattern) -> bool {
        let parts = Namespace::of(&self.node).mesh_patterns(pattern).unwrap_or_default();
        if parts.iter().all(|part| self.may(Right::Subscribe, part.as_str())) {
            return true;
        }
        let operator = self.node.operator();
        let realm = self.node.realm();
        let gateway = Principal::Node(self.id);
        let client = Principal::Client { user: name.user.to_string(), id: name.id.to_string() };
        let reads_as_much_as = |other: &Principal| {
            parts
                .iter()
                .all(|it| operator.allows_as_much_as(&gateway, other, &realm, Right::Subscribe, it.as_str()))
        };
        let reads_some = |it: &Pattern| {
            !operator.allowed_parts(&gateway, &realm, Right::Subscribe, it.as_str()).is_empty()
        };
        // In a scope, the rights of clients and of nodes refer to different names.
        let is_comparable = operator.scope().is_none();
        parts.iter().any(reads_some)
            && (is_comparable && reads_as_much_as(&client)
                || reads_as_much_as(&Principal::Node(self.node.node_id())))
    }

    /// Like [`may`](Self::may), for a client's topic.
    fn may_use(&self, right: Right, topic: &Name) -> bool {
        self.may(right, Namespace::of(&self.node).key(topic).as_str())
    }

    /// Returns whether the gateway may hold any session: either there is no policy, or it may call the
    /// sessions procedure.
    fn is_trusted(&self) -> bool {
        self.node.operator().policy_generation() == 0 || self.may(Right::Call, SESSIONS_PROCEDURE)
    }

    /// Returns whether the gateway is trusted with all sessions, or holds `right` for `topic`.
    pub(super) fn is_trusted_with(&self, right: Right, topic: &str) -> bool {
        self.is_trusted() || self.may(right, topic)
    }

    /// Returns whether the gateway may hold a session, excluding its messages.
    fn may_have(&self, session: &SavedSession) -> bool {
        let will = session.will.as_ref().and_then(SavedWill::read);
        self.is_trusted()
            || session
                .subscriptions()
                .all(|subscription| self.may_subscribe(&session.name(), &subscription.pattern))
                && will.is_none_or(|will| self.may_use(Right::Publish, &will.message.topic))
    }

    fn may_have_subscription(&self, of: &WireName, saved: &SavedSubscription) -> bool {
        let may_have = |subscription: Subscription| self.may_subscribe(&of.name(), &subscription.pattern);
        self.is_trusted() || saved.read().is_none_or(may_have)
    }

    /// Returns whether the gateway may hold a session, including its messages.
    fn may_have_all(&self, session: &Session) -> bool {
        let state = session.state.lock();
        let topics: BTreeSet<&Name> =
            state.queue.to_confirm().map(|(delivery, _)| &delivery.message.topic).collect();
        self.may_have(&state.record())
            && topics.into_iter().all(|topic| self.may_use(Right::Subscribe, topic))
    }

    /// Returns whether to accept `note` from this gateway, which must own the session or be allowed to hold it.
    pub(super) fn may_send(&self, sessions: &Sessions, note: &Note) -> bool {
        let (name, is_fit) = match note {
            Note::Session(record) => (record.name(), self.may_have(record)),
            Note::Ended { of, .. } => (of.name(), true),
            // These are applied only if they come from the owner.
            Note::Subscription { of, subscription, .. } => {
                return self.may_have_subscription(of, subscription);
            }
            Note::Numbered { .. } | Note::Received { .. } | Note::Done { .. } | Note::Seen { .. } => {
                return true;
            }
        };
        is_fit && self.may_change(sessions, &name)
    }

    /// Returns whether the gateway owns the session or may hold this node's copy of it.
    pub(super) fn may_change(&self, sessions: &Sessions, name: &SessionName) -> bool {
        if self.is_trusted() {
            return true;
        }
        let Some(known) = sessions.known(name) else { return true };
        let state = known.state.lock();
        let is_owner = state.ownership.follows() == Some(self.id);
        let record = state.record();
        drop(state);
        is_owner || self.may_have(&record)
    }

    /// Returns whether the gateway may hold messages on `topic`.
    pub(super) fn may_read(&self, topic: &Name) -> bool {
        self.is_trusted() || self.may_use(Right::Subscribe, topic)
    }

    /// Returns whether the gateway may fetch the session and its messages. Returns `true` for an unknown session.
    pub(super) fn may_take(&self, sessions: &Sessions, name: &SessionName) -> bool {
        let is_allowed =
            self.is_trusted() || sessions.known(name).is_none_or(|session| self.may_have_all(&session));
        if !is_allowed {
            let gateway = self.id.short();
            let user = name.user.escape_debug();
            tracing::info!(
                %gateway, %user,
                "refused to transfer a session: the other gateway lacks rights that the session uses"
            );
        }
        is_allowed
    }
}

/// Withholds the notes that a gateway is not authorized to receive.
pub(super) struct NoteFilter {
    gateway: Gateway,
    /// Sessions that are withheld until the gateway may receive a full record of them.
    withheld: BTreeSet<SessionName>,
}

impl NoteFilter {
    pub(super) fn of(gateway: Gateway) -> Self {
        Self { gateway, withheld: BTreeSet::new() }
    }

    /// Returns whether `note` may be sent. Must be called for every note, in order.
    pub(super) fn allows(&mut self, note: &Note) -> bool {
        match note {
            Note::Session(record) if self.gateway.may_have(record) => {
                self.withheld.remove(&record.name());
                true
            }
            Note::Session(record) => {
                self.withheld.insert(record.name());
                false
            }
            Note::Subscription { of, subscription, has_ended, .. } => {
                if !has_ended && !self.gateway.may_have_subscription(of, subscription) {
                    self.withheld.insert(of.name());
                }
                self.is_known(of)
            }
            Note::Ended { of, .. } => !self.withheld.remove(&of.name()),
            Note::Numbered { of, .. }
            | Note::Received { of, .. }
            | Note::Done { of, .. }
            | Note::Seen { of, .. } => self.is_known(of),
        }
    }

    fn is_known(&self, of: &WireName) -> bool {
        self.withheld.is_empty() || !self.withheld.contains(&of.name())
    }
}

#[cfg(test)]
#[path = "trust_test.rs"]
mod tests;
