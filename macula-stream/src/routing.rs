//! Decides which backlogs get a message while the node may not know all subscriptions. Performs no I/O.
//!
//! A subscription gets a message either in its own backlog, or later from the [unrouted](crate::unrouted) queue of its side.

use macula_proto::NodeId;

use crate::boundary::Side;

/// The properties of a message that determine its backlogs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MessageKind {
    pub(crate) is_acknowledged: bool,
    /// Whether its topic may leave the node's scope, which is true without one.
    pub(crate) may_leave: bool,
}

/// The way of one message.
#[derive(Debug, Default)]
pub(crate) struct Routing {
    /// The sides whose unrouted queues get the message.
    pub(crate) queues: Vec<Side>,
    /// The nodes that bypass those queues.
    pub(crate) caught_up: Vec<NodeId>,
}

impl Routing {
    /// Routes a message. The node has yet to learn the subscriptions on the `unknown` sides, and `is_subscribed` tells whether it
    /// already knows a matching one on a side. `caught_up` is only called if a queue gets the message.
    pub(crate) fn of(
        kind: MessageKind,
        mut unknown: Vec<Side>,
        is_subscribed: &dyn Fn(Side) -> bool,
        caught_up: &dyn Fn() -> Vec<NodeId>,
    ) -> Self {
        // A message for a known subscription must not overtake those in the queue.
        unknown.retain(|side| {
            kind.is_acknowledged && (*side == Side::Scope || kind.may_leave) || is_subscribed(*side)
        });
        let caught_up = if unknown.is_empty() { Vec::new() } else { caught_up() };
        Self { queues: unknown, caught_up }
    }

    pub(crate) const fn is_unrouted(&self) -> bool {
        !self.queues.is_empty()
    }

    /// Returns whether the known subscriptions of `node`, which is on `side`, get the message from a queue.
    pub(crate) fn defers(&self, node: &NodeId, side: Side) -> bool {
        self.queues.contains(&side) && !self.caught_up.contains(node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUBSCRIBER: NodeId = NodeId::from_bytes([1; 32]);

    /// One subscription that matches a message, and the publisher's knowledge.
    #[derive(Debug)]
    struct Case {
        kind: MessageKind,
        unknown: Vec<Side>,
        side: Side,
        is_known: bool,
        has_caught_up: bool,
    }

    fn cases() -> impl Iterator<Item = Case> {
        let all = (0..1 << 7).map(|bits: u8| {
            let bit = |at: usize| bits >> at & 1 == 1;
            Case {
                kind: MessageKind { is_acknowledged: bit(2), may_leave: bit(3) },
                unknown: (0..2).filter(|at| bit(*at)).map(|at| Side::ALL[at]).collect(),
                side: Side::ALL[usize::from(bit(4))],
                is_known: bit(5),
                has_caught_up: bit(6),
            }
        });
        all.filter(|case| case.side == Side::Scope || case.kind.may_leave)
    }

    fn route(case: &Case) -> Routing {
        let caught_up = || Vec::from_iter(case.has_caught_up.then_some(SUBSCRIBER));
        Routing::of(case.kind, case.unknown.clone(), &|side| case.is_known && side == case.side, &caught_up)
    }

    #[test]
    fn an_acknowledged_message_is_stored_for_every_possible_subscription() {
        for case in cases().filter(|case| case.kind.is_acknowledged) {
            let routing = route(&case);
            let is_in_own_backlog = case.is_known && !routing.defers(&SUBSCRIBER, case.side);
            // The manual's limit: a publisher learns of a subscription from a partition when that heals.
            let is_from_partition = !case.is_known && !case.unknown.contains(&case.side);
            assert!(
                is_in_own_backlog || routing.queues.contains(&case.side) || is_from_partition,
                "{case:?}"
            );
        }
    }

    #[test]
    fn no_message_overtakes_the_queue_of_its_subscription() {
        for case in cases().filter(|case| case.is_known) {
            let has_queue = case.unknown.contains(&case.side) && !case.has_caught_up;
            assert_eq!(route(&case).defers(&SUBSCRIBER, case.side), has_queue, "{case:?}");
        }
    }
}
