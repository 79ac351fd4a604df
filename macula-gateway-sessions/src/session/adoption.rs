//! Lets a session receive the backlogs that publishers have stored for its previous gateways.

use std::collections::BTreeSet;
use std::sync::Arc;

use macula::pubsub::durable::OutboxPosition;
use macula::{Message, NodeId};

use super::sessions::Sessions;
use super::state::{Session, SessionState};
use super::subscriptions::Provenance;
use crate::router::Arrival;

/// The first adoption of a session whose patterns the gateway has yet to announce.
const UNANNOUNCED: u64 = u64::MAX;

impl Sessions {
    /// Requests the backlogs for `gateways` on behalf of a session that has its subscriptions already. If those
    /// `are_new`, it has also missed the messages that were routed here.
    pub(super) fn request_backlogs(&self, session: &Arc<Session>, gateways: BTreeSet<NodeId>, are_new: bool) {
        if are_new && !gateways.is_empty() {
            self.inbox().renew_adoptions(gateways, session);
        } else {
            session.announced(0);
            self.inbox().adopt(gateways);
        }
    }

    /// Requests the backlogs for a gateway that has served the session's client unknown to this one.
    pub(super) fn adopt_predecessor(&self, session: &Arc<Session>, gateway: NodeId) {
        let mut state = session.state.lock();
        state.subscriptions.age();
        state.ownership.set_original(false);
        state.stored.changed();
        drop(state);
        self.request_backlogs(session, [gateway].into(), true);
    }
}

impl Session {
    pub(super) fn takes_adopted(&self, message: &Message, arrival: Arrival) -> bool {
        let topic = &message.topic;
        let adoption = OutboxPosition::adoption_of(message);
        let state = self.state.lock();
        let has_claimed = state.pending.claimed.matches(topic);
        let mut moved = state.subscriptions.values().filter(|it| it.provenance != Provenance::Client);
        let has_moved = moved.any(|it| it.subscription.pattern.matches(topic));
        // Without a claim, nothing has recorded whether the session has had later messages of this node.
        let node = state.replication.node();
        let is_own = message.publisher == node.node_id();
        if is_own
            && !has_claimed
            && (state.is_restored || !has_moved)
            && (adoption == OutboxPosition::CLAIMED || node.operator().proxy().is_replacement())
        {
            return false;
        }
        if adoption == OutboxPosition::CLAIMED {
            let is_its_round = !has_claimed || state.starts.is_claiming(topic);
            return is_its_round && !state.has_started_clean && !state.ownership.is_copy();
        }
        // A rebuilt gateway inherits messages for the new sessions of its former clients.
        adoption >= state.pending.first_adoption && (arrival == Arrival::Inherited || has_moved)
    }

    /// Records that the ADOPT directives from the number `adoption` on include the session's patterns.
    pub(super) fn announced(&self, adoption: u64) {
        let mut state = self.state.lock();
        if state.pending.first_adoption == UNANNOUNCED {
            state.pending.first_adoption = adoption;
        }
    }
}

impl SessionState {
    /// Makes a session that is about to get its first subscriptions from another gateway ignore adopted backlogs, until
    /// it has [requested](Sessions::request_backlogs) its own. Earlier ones may lack some of its topics.
    pub(super) fn await_backlogs(&mut self) {
        if self.subscriptions.is_empty() {
            self.pending.first_adoption = UNANNOUNCED;
        }
    }
}
