//! Discards the other copy of a [resent](macula_gateway_clients::resent) message that the client has received.

use std::collections::BTreeSet;

use macula::Node;
use macula::pubsub::durable::{DurableCopy, OutboxPosition};
use macula_gateway_clients::message::{Position, Routed};

use super::state::SessionState;

/// The source and the number of each received copy for which a message was discarded.
pub(super) type MatchedCopies = BTreeSet<(u64, u64)>;

impl SessionState {
    /// Completes `message` if the client has received another copy. Each copy stands for one message only, because a device may
    /// have published equal ones before. Pass the newest message first.
    pub(super) fn complete_resent(&mut self, message: &Routed, matched: &mut MatchedCopies) {
        let resendable = self.replication.resendable().lock();
        let identified = resendable.position_of(message.key());
        let mut copies = resendable.resent_as(message);
        drop(resendable);
        if !copies.is_empty() {
            let later = later_runs(self.replication.node(), message);
            // A dropped copy counts as completed too.
            let is_received = self.losses.tracked().is_empty();
            copies.retain(|copy| is_received && later.iter().any(|start| start.source == copy.source));
        }
        let backlog = self.queue.remember();
        let is_completed = |copy: &Position| backlog.is_completed(&message.with_position(copy.clone()));
        let mut completed = identified.into_iter().chain(copies).filter(is_completed);
        if completed.any(|copy| matched.insert((copy.source, copy.number))) {
            self.complete_message(message);
        }
    }
}

/// Returns the start of each run of a message's publisher that is known to follow the message's own, in the message's series.
pub(super) fn later_runs(node: &Node, message: &Routed) -> Vec<Position> {
    let Some(own) = message.outbox_position() else { return Vec::new() };
    let publisher = &message.origin.publisher;
    let start_of = |(run, _)| {
        Position::new(
            publisher,
            OutboxPosition { run, sequence: 0, copy: DurableCopy::None },
            own.series.clone(),
        )
    };
    let proxy = node.operator().proxy();
    if *publisher == node.node_id() {
        return Vec::from_iter(
            Some(start_of(proxy.outbox_start())).filter(|start| start.source != own.source),
        );
    }
    let starts = proxy.received_runs(publisher).into_iter().map(start_of);
    starts.skip_while(|start| start.source != own.source).skip(1).collect()
}
