//! Recognises the messages that a publisher has sent before a crash, and then forgotten or [resent](macula_gateway_clients::resent).

use macula::Node;
use macula::pubsub::durable::{DurableCopy, OutboxPosition};
use macula_gateway_clients::message::{Position, Routed};

use super::state::SessionState;

impl SessionState {
    /// Completes `message` if the client has completed another copy with the same id.
    pub(super) fn complete_resent(&mut self, message: &Routed) {
        let Some(copy) = self.replication.resendable().lock().position_of(message.key()) else { return };
        if self.queue.remember().is_completed(&message.with_position(copy)) {
            self.complete_message(message);
        }
    }
}

/// Returns the start of each later run that `node` has received from a message's publisher, in the message's series.
pub(super) fn later_runs(node: &Node, message: &Routed) -> Vec<Position> {
    let Some(own) = message.outbox_position() else { return Vec::new() };
    let publisher = &message.origin.publisher;
    let starts = node.operator().proxy().received_runs(publisher).into_iter().map(|(run, _)| {
        Position::new(
            publisher,
            OutboxPosition { run, sequence: 0, copy: DurableCopy::None },
            own.series.clone(),
        )
    });
    starts.skip_while(|start| start.source != own.source).skip(1).collect()
}
