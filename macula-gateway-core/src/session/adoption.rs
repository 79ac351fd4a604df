//! Lets a session receive the backlogs that publishers have stored for its previous gateways.
//!
//! [`crate::lane`] explains how their copies are told from duplicates.

use std::collections::BTreeSet;
use std::sync::Arc;

use macula::pubsub::durable::{DurableCopy, OutboxPosition};
use macula::{Message, NodeId};
use macula_mqtt::QoS;

use super::history::Backlogs;
use super::sessions::Sessions;
use super::state::{Session, SessionState};
use crate::delivery::Incoming;
use crate::lane::{self, Lane};
use crate::message::Position;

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

    /// Requests the backlogs for an earlier session of the same client, which `gateway` has reported.
    pub(super) fn adopt_predecessor(&self, session: &Arc<Session>, gateway: NodeId) {
        let mut state = session.state.lock();
        state.replace_backlogs(Backlogs::None, Backlogs::Unannounced);
        state.queue.history.iter_mut().for_each(|history| history.has_predecessor = true);
        state.set_original(false);
        state.stored.changed();
        drop(state);
        self.request_backlogs(session, [gateway].into(), true);
    }
}

impl Session {
    pub(super) fn takes_adopted(&self, lane: Lane, adoption: u64) -> bool {
        self.state.lock().queue.history.as_ref().is_some_and(|it| it.takes_adopted(lane, adoption))
    }

    /// Records that the orders from the number `adoption` on include the session's patterns.
    pub(super) fn announced(&self, adoption: u64) {
        self.state.lock().replace_backlogs(Backlogs::Unannounced, Backlogs::Since(adoption));
    }
}

impl SessionState {
    pub(super) fn set_backlogs(&mut self, backlogs: Backlogs) {
        self.queue.history.iter_mut().for_each(|history| history.backlogs = backlogs);
    }

    pub(super) fn replace_backlogs(&mut self, old: Backlogs, new: Backlogs) {
        if self.queue.history.as_ref().is_some_and(|history| history.backlogs == old) {
            self.set_backlogs(new);
        }
    }

    /// Prepares a session for the subscriptions of another gateway, until the backlogs are
    /// [requested](Sessions::request_backlogs).
    pub(super) fn await_backlogs(&mut self) {
        if self.subscriptions.is_empty() {
            self.set_backlogs(Backlogs::Unannounced);
        }
    }

    /// Prepares a message from the router for the session's duplicate detection.
    pub(super) fn track(&mut self, mut incoming: Incoming, message: &Message) -> Incoming {
        let position = incoming.message.position.filter(|_| incoming.quality > QoS::AtMostOnce);
        let Some((position, history)) = position.zip(self.queue.history.as_ref()) else { return incoming };
        let lane = Lane::of(position);
        if lane == Lane::Direct {
            self.track_doubt(position, message);
        } else if history.has_predecessor
            && !(lane == Lane::Repeated && lane::was_routed(&history.completed, position.into()))
        {
            incoming.message = Arc::new(incoming.message.without_position());
        }
        incoming
    }

    /// Records the positions that a direct copy makes [doubtful](Lane::Doubtful).
    fn track_doubt(&mut self, position: Position, message: &Message) {
        let Some(history) = &mut self.queue.history else { return };
        let is_shared = || {
            let stored = OutboxPosition::of(message, &self.replication.node().node_id());
            stored.is_some_and(|it| it.copy == DurableCopy::SHARED)
        };
        let is_whole = !position.is_live
            && is_shared()
            && history.takes_adopted(Lane::Repeated, OutboxPosition::adoption_of(message));
        if let Some(doubt) = history.routed(position, is_whole) {
            self.record_range(doubt);
        }
    }
}
