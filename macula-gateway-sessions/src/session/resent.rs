//! Handles the messages that a publisher has sent before a crash, and then forgotten or [resent](macula_gateway_clients::resent).
//!
//! Such a message may have reached only a replica, and may have been acknowledged. An owner therefore asks its replicas before it
//! delivers the first message of a publisher's new run. It does the same for each publisher after its own restart, because it may
//! have forgotten a delivery that a replica would repeat.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use macula::pubsub::durable::{DurableCopy, OutboxPosition};
use macula::{Node, NodeId};
use macula_gateway_clients::hash::hash;
use macula_gateway_clients::message::{Position, Routed};
use macula_mqtt::QoS;
use macula_proto::SmallMap;
use macula_proto::erase::boxed;

use super::replication::{Part, Snapshot};
use super::state::{Session, SessionState};
use crate::delivery::{Delivery, Incoming};
use crate::router::Recipient;

/// Time after a restart within which the replicas have offered their messages.
const OFFER_TIME: Duration = Duration::from_mins(1);

/// Number of publishers whose runs a session remembers.
const PUBLISHERS_MAX: usize = 16_384;

impl SessionState {
    /// Completes `message` if the client has completed another copy with the same id.
    pub(super) fn complete_resent(&mut self, message: &Routed) {
        let Some(copy) = self.replication.resendable().lock().position_of(message.key()) else { return };
        if self.queue.remember().is_completed(&message.with_position(copy)) {
            self.complete_message(message);
        }
    }

    /// If only a replica may have the messages before `incoming`, holds it back until the replicas have sent them.
    pub(super) fn await_forgotten(&mut self, recipient: &Recipient, incoming: &Incoming) {
        if incoming.qos == QoS::AtMostOnce || !self.follows_restart(&incoming.message) {
            return;
        }
        let Ok(session) = (recipient.session.clone() as Arc<dyn Any + Send + Sync>).downcast::<Session>()
        else {
            return;
        };
        let stop = self.queue.add_stop();
        let replication = self.replication.clone();
        let first = incoming.message.clone();
        let includes_own_run = self.has_just_restarted();
        tokio::spawn(boxed(self.replication.node().closed().run_until_cancelled_owned(async move {
            let part = Part::Publisher(first.origin.publisher);
            let found = replication.fetch_from_replicas(&session.name, part).await;
            let mut state = session.state.lock();
            found.iter().for_each(|replica| state.queue_forgotten(replica, &first, includes_own_run));
            state.queue.remove_stop(stop);
            state.presence.wake();
        })));
    }

    /// Records a message's run, and returns whether it is the session's first since its publisher or this gateway has restarted.
    fn follows_restart(&mut self, message: &Routed) -> bool {
        let may_have_replicas = self.replication.has_replicas() || self.ownership.is_unconfirmed();
        let Some(run) = run_of(message).filter(|_| may_have_replicas && self.takes_forgotten()) else {
            return false;
        };
        let publisher = message.origin.publisher;
        if self.publisher_runs.len() >= PUBLISHERS_MAX {
            self.publisher_runs = SmallMap::default();
        }
        if self.publisher_runs.insert(hash(&[publisher.as_bytes()]), run) == Some(run) {
            return false;
        }
        let node = self.replication.node();
        let has_restarted = match publisher == node.node_id() {
            true => self.is_restored,
            false => node.operator().proxy().received_runs(&publisher).len() > 1,
        };
        let is_new = self.queue.backlog().is_some_and(|backlog| backlog.completed().of(run).is_empty());
        self.has_just_restarted() || (has_restarted && is_new)
    }

    fn has_just_restarted(&self) -> bool {
        self.is_restored && self.replication.uptime() < OFFER_TIME
    }

    /// A client with messages on disk is behind, which leaves the replicas time to offer theirs.
    fn takes_forgotten(&self) -> bool {
        self.is_persistent() && !self.ownership.is_copy() && self.spill.is_empty()
    }

    /// Queues the messages of a `replica` that precede `first` in earlier runs, and optionally in its own.
    fn queue_forgotten(&mut self, replica: &Snapshot, first: &Routed, includes_own_run: bool) {
        if !self.takes_forgotten() || replica.record.precedes(self.ownership.claim().clean_start) {
            return;
        }
        let Some(start) = first.outbox_position() else { return };
        let run_start =
            replica.queue.iter().position(|it| run_of(&it.delivery.message) == Some(start.source));
        let precedes = |at: usize, message: &Routed| match (message.outbox_position(), run_start) {
            (None, _) => false,
            (Some(it), _) if it.source == start.source => includes_own_run && it.number < start.number,
            (_, Some(run_start)) => at < run_start && message.origin.publisher == first.origin.publisher,
            (_, None) => {
                later_runs(self.replication.node(), message).iter().any(|it| it.source == start.source)
            }
        };
        let earlier = replica
            .queue
            .iter()
            .enumerate()
            .filter(|(at, it)| !it.is_received && precedes(*at, &it.delivery.message));
        let mut theirs: Vec<&Delivery> = earlier.map(|(_, it)| &it.delivery).collect();
        theirs.retain(|it| self.subscriptions.keys().any(|(pattern, _)| pattern.matches(&it.message.topic)));
        theirs.iter().for_each(|it| self.complete_resent(&it.message));
        let backlog = self.queue.remember();
        theirs.retain(|it| {
            backlog.lacks(&it.message) && !backlog.is_overtaken(&it.message, backlog.completed())
        });
        if !theirs.is_empty() {
            self.requeue(theirs.into_iter().cloned().collect(), &replica.keys());
        }
    }

    /// Returns the queued messages of one publisher.
    pub(super) fn messages_of(&mut self, publisher: NodeId) -> Snapshot {
        let Snapshot { record, mut queue, .. } = self.snapshot();
        queue.retain(|saved| saved.delivery.message.origin.publisher == publisher);
        Snapshot { record, queue, ..Snapshot::default() }
    }
}

fn run_of(message: &Routed) -> Option<u64> {
    message.outbox_position().map(|position| position.source)
}

/// Returns the start of each later run of a message's publisher that `node` knows, in the message's series.
pub(super) fn later_runs(node: &Node, message: &Routed) -> Vec<Position> {
    let Some(own) = message.outbox_position() else { return Vec::new() };
    let publisher = &message.origin.publisher;
    let start_of = |run| {
        let start = OutboxPosition { run, sequence: 0, copy: DurableCopy::None };
        Position::new(publisher, start, own.series.clone())
    };
    let proxy = node.operator().proxy();
    if *publisher == node.node_id() {
        return Vec::from_iter(Some(start_of(proxy.outbox_run())).filter(|it| it.source != own.source));
    }
    let starts = proxy.received_runs(publisher).into_iter().map(|(run, _)| start_of(run));
    starts.skip_while(|start| start.source != own.source).skip(1).collect()
}
