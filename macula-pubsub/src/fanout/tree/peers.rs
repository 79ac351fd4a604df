//! The neighbours of a tree member, and the peers that could become one.

use std::collections::BTreeSet;

use macula_proto::{Contact, NodeId, Timestamp};

use super::effect::{SPANS_MAX, Span};

/// A neighbour in the active view.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) contact: Contact,
    /// Publishers whose messages are pushed eagerly to this neighbour. Other publishers' messages are only
    /// announced.
    wants: BTreeSet<NodeId>,
    /// Whether all messages are pushed eagerly, because the neighbour is not listed in the directory, or runs
    /// an older version that cannot request eager push per publisher.
    wants_all: bool,
    pub(super) last_received: Timestamp,
    pub(super) last_sent: Timestamp,
    /// When a prune was last sent to this neighbour.
    pub(super) pruned: Option<Timestamp>,
    /// Whether the link's send queue overflowed again after the link was switched to lazy push.
    pub(super) was_slow: bool,
    /// See [`Tree::mark_private`](crate::fanout::tree::machine::Tree::mark_private).
    pub(super) is_private: bool,
    pub(super) waiting: Vec<Span>,
}

impl Link {
    pub(super) fn new(now: Timestamp, contact: Contact) -> Self {
        Self {
            contact,
            wants: BTreeSet::new(),
            wants_all: false,
            last_received: now,
            last_sent: now,
            pruned: None,
            was_slow: false,
            is_private: false,
            waiting: Vec::new(),
        }
    }

    /// Returns whether messages from `origin` are pushed eagerly.
    pub(super) fn pushes(&self, origin: &NodeId) -> bool {
        self.wants_all || self.wants.contains(origin)
    }

    /// Returns whether all messages are pushed eagerly, including those of future publishers.
    pub(super) fn wants_all(&self) -> bool {
        self.wants_all
    }

    /// Returns whether any publisher's messages are pushed eagerly.
    pub(super) fn is_eager(&self) -> bool {
        self.wants_all || !self.wants.is_empty()
    }

    pub(super) fn graft(&mut self, origins: impl Iterator<Item = NodeId>, all: bool) {
        self.wants.extend(origins);
        self.wants_all |= all;
    }

    pub(super) fn prune(&mut self) {
        self.wants.clear();
        self.wants_all = false;
    }

    /// Stops pushing the messages of `origin` eagerly.
    pub(super) fn forget(&mut self, origin: &NodeId) {
        self.wants.remove(origin);
    }

    /// Queues an announcement for the next batch. If too many are queued, drops the oldest, since recent
    /// messages are re-announced periodically anyway.
    pub(super) fn announce(&mut self, span: Span) {
        match self.waiting.last_mut() {
            Some(last)
                if last.stream == span.stream && last.late == span.late && last.last + 1 == span.first =>
            {
                last.last = span.last;
                last.hops = span.hops;
            }
            _ => self.waiting.push(span),
        }
        if self.waiting.len() > 4 * SPANS_MAX {
            self.waiting.remove(0);
        }
    }
}

/// An outstanding link request.
#[derive(Debug)]
pub(super) struct LinkRequest {
    pub(super) contact: Contact,
    pub(super) until: Timestamp,
}

/// An entry in the passive view.
#[derive(Debug)]
pub(super) struct PassivePeer {
    pub(super) contact: Contact,
    pub(super) not_before: Timestamp,
}
