//! Chooses between the live and the durable copy of a message for persistent sessions.
//!
//! The live copy arrives first, and is used if it directly follows its publisher's previous message. After a
//! gap, live copies are ignored until the durable ones have caught up, which keeps the publisher's order.

use std::collections::HashMap;

use macula::NodeId;
use macula::pubsub::durable::{DurableCopy, OutboxPosition};

/// Maximum number of publishers. Exceeding it resets all cursors, after which the sessions detect duplicates.
const PUBLISHERS_MAX: usize = 65_536;

/// The way in which a durable copy has reached the gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrival {
    /// It was stored for this gateway, and is routed for the first time.
    Direct,
    /// It is part of an adopted backlog, and this gateway has routed it before.
    Repeated,
    /// It was stored for an adopted gateway only.
    Inherited,
}

/// The last message of each publisher that was routed to persistent sessions.
#[derive(Debug, Default)]
pub(super) struct Cursors {
    last: HashMap<NodeId, OutboxPosition>,
    /// The latest of this node's own messages whose live copy was ignored.
    pub(super) own_ignored: Option<OutboxPosition>,
}

impl Cursors {
    /// Returns whether a live copy is the next message of its publisher.
    pub(super) fn is_next(&self, publisher: &NodeId, position: OutboxPosition) -> bool {
        let last = match self.last.get(publisher) {
            None => 0,
            Some(OutboxPosition { run, copy: DurableCopy::Queued(ordinal), .. }) if *run == position.run => {
                *ordinal
            }
            // Wait for the durable copy, since a restarted publisher may reuse ordinals.
            Some(_) => return false,
        };
        position.copy == DurableCopy::Queued(last.wrapping_add(1))
    }

    /// Returns whether a durable copy has already been routed.
    pub(super) fn has_passed(&self, publisher: &NodeId, position: OutboxPosition) -> bool {
        self.last
            .get(publisher)
            .is_some_and(|last| last.run == position.run && last.sequence >= position.sequence)
    }

    /// Returns whether this node has messages that only their durable copies are going to bring.
    pub(super) fn awaits_own(&self, me: &NodeId) -> bool {
        self.own_ignored.is_some_and(|position| !self.has_passed(me, position))
    }

    /// Records a durable copy, and returns how it has arrived, unless it is a plain duplicate.
    pub(super) fn take_durable(&mut self, publisher: NodeId, position: OutboxPosition) -> Option<Arrival> {
        // An adopted copy from an earlier run moves the cursor back, after which no further durable copy may come.
        if self.own_ignored.is_some_and(|ignored| self.has_passed(&publisher, ignored)) {
            self.own_ignored = None;
        }
        let is_next = position.copy != DurableCopy::REPEATED && !self.has_passed(&publisher, position);
        if position.copy.is_adopted() {
            // More of that backlog may follow, which no live copy must overtake.
            let last =
                self.last.get(&publisher).copied().unwrap_or(OutboxPosition { sequence: 0, ..position });
            let last = if is_next { position } else { last };
            self.advance(publisher, OutboxPosition { copy: DurableCopy::Unlisted, ..last });
        } else if is_next {
            self.advance(publisher, position);
        }
        match position.copy {
            DurableCopy::INHERITED => Some(Arrival::Inherited),
            _ if is_next => Some(Arrival::Direct),
            copy => copy.is_adopted().then_some(Arrival::Repeated),
        }
    }

    pub(super) fn advance(&mut self, publisher: NodeId, position: OutboxPosition) {
        if self.last.len() >= PUBLISHERS_MAX {
            self.last.clear();
        }
        self.last.insert(publisher, position);
    }
}

#[cfg(test)]
#[path = "cursors_test.rs"]
mod tests;
