//! Handles the messages that a publisher has sent before a crash, and then forgotten or [resent](macula_gateway_clients::resent).
//!
//! Such a message may have reached only a replica, and may have been acknowledged. An owner therefore asks its replicas before it
//! delivers the first message of a publisher's new run.

use std::any::Any;
use std::sync::Arc;

use macula::pubsub::durable::{DurableCopy, OutboxPosition};
use macula::{Node, NodeId};
use macula_gateway_clients::message::{Position, Routed};
use macula_mqtt::QoS;
use macula_proto::erase::boxed;

use super::replication::{Part, Snapshot};
use super::state::{Session, SessionState};
use crate::delivery::{Delivery, Incoming};
use crate::router::Recipient;

impl SessionState {
    /// Completes `message` if the client has completed another copy with the same id.
    pub(super) fn complete_resent(&mut self, message: &Routed) {
        let Some(copy) = self.replication.resendable().lock().position_of(message.key()) else { return };
        if self.queue.remember().is_completed(&message.with_position(copy)) {
            self.complete_message(message);
        }
    }

    /// If `incoming` begins a later run of its publisher, stops delivery until the replicas have sent the rest of the earlier ones.
    pub(super) fn await_forgotten(&mut self, recipient: &Recipient, incoming: &Incoming) {
        let node = self.replication.node();
        let publisher = incoming.message.origin.publisher;
        let position = incoming.message.outbox_position().filter(|_| incoming.qos > QoS::AtMostOnce);
        let is_due = position.zip(self.queue.backlog()).is_some_and(|(it, backlog)| backlog.begins_run(it))
            && (self.replication.has_replicas() || self.ownership.is_unconfirmed())
            && self.takes_forgotten()
            && match publisher == node.node_id() {
                true => self.is_restored,
                false => node.operator().proxy().received_runs(&publisher).len() > 1,
            };
        let session =
            is_due.then(|| (recipient.session.clone() as Arc<dyn Any + Send + Sync>).downcast::<Session>());
        let Some(Ok(session)) = session else { return };
        self.queue.stops += 1;
        let replication = self.replication.clone();
        let first = incoming.message.clone();
        tokio::spawn(boxed(node.closed().run_until_cancelled_owned(async move {
            let found = replication.fetch_from_replicas(&session.name, Part::Publisher(publisher)).await;
            let mut state = session.state.lock();
            found.iter().for_each(|replica| state.queue_forgotten(replica, &first));
            state.queue.stops -= 1;
            state.presence.wake();
        })));
    }

    /// A client with messages on disk is behind, which leaves the replicas time to offer theirs.
    fn takes_forgotten(&self) -> bool {
        self.is_persistent() && !self.ownership.is_copy() && self.spill.is_empty()
    }

    /// Queues the messages with which a `replica` continues the runs before that of `first`.
    fn queue_forgotten(&mut self, replica: &Snapshot, first: &Arc<Routed>) {
        if !self.takes_forgotten() || replica.record.precedes(self.ownership.claim().clean_start) {
            return;
        }
        let run = |message: &Routed| message.outbox_position().map(|position| position.source);
        let mut theirs: Vec<&Delivery> =
            replica.queue.iter().filter(|it| !it.is_received).map(|it| &it.delivery).collect();
        theirs
            .retain(|it| it.message.origin.publisher == first.origin.publisher && run(&it.message).is_some());
        match theirs.iter().position(|it| run(&it.message) == run(first)) {
            Some(end) => theirs.truncate(end),
            None => theirs.retain(|it| {
                later_runs(self.replication.node(), &it.message)
                    .iter()
                    .any(|it| Some(it.source) == run(first))
            }),
        }
        theirs.retain(|it| self.subscriptions.keys().any(|(pattern, _)| pattern.matches(&it.message.topic)));
        theirs.iter().for_each(|it| self.complete_resent(&it.message));
        let known = self.queue.accounted();
        let backlog = self.queue.remember();
        theirs.retain(|it| backlog.lacks(&it.message) && !backlog.is_overtaken(&it.message, &known));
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
