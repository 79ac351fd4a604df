//! Compares a replica's messages and subscriptions with a snapshot of its owner's copy.

use macula::pubsub::Trie;
use macula::pubsub::durable::Span;

use super::queue::Queue;
use super::replica::Replica;
use super::replication::Snapshot;
use super::subscriptions::{Provenance, Subscriptions};
use crate::delivery::Delivery;
use crate::legacy;
use crate::protocol::{Difference, Holdings, SessionBacklog, remove_covered};

/// The parts of a replica that a comparison reads. Each queued message must have a position.
pub(super) struct Comparison<'a> {
    queue: &'a Queue,
    spilled: u64,
    subscriptions: &'a Subscriptions,
    replica: Option<&'a Replica>,
}

impl<'a> Comparison<'a> {
    pub(super) const fn new(
        queue: &'a Queue,
        spilled: u64,
        subscriptions: &'a Subscriptions,
        replica: Option<&'a Replica>,
    ) -> Self {
        Self { queue, spilled, subscriptions, replica }
    }

    /// Returns the spans of the messages that the replica has to forward, unless the owner has them.
    pub(super) fn surplus(&self) -> Vec<Span> {
        let Some(backlog) = self.queue.backlog() else { return Vec::new() };
        let duties = Duties::of(self.replica, self.subscriptions);
        let mut spans = Holdings::default();
        let has_earlier = self.subscriptions.values().any(|it| it.provenance != Provenance::Owner);
        if self.spilled > 0 && (has_earlier || duties.subscriptions.is_none()) {
            spans = backlog.holdings([]);
        }
        let forwarded = self.queue.to_confirm().filter(|(delivery, _)| duties.must_forward(delivery));
        spans.extend(forwarded.flat_map(|(delivery, _)| backlog.spans_of(&delivery.message)));
        spans.iter().collect()
    }

    /// Returns the difference from the owner's copy, or what remains of an `earlier` one.
    pub(super) fn difference(&self, owner: &Snapshot, earlier: Option<&Difference>) -> Difference {
        let Some(backlog) = self.queue.backlog() else { return Difference::default() };
        let mut difference = earlier.cloned().unwrap_or_else(|| Difference {
            missing: owner.summary.iter().flat_map(|summary| summary.held.iter()).collect(),
            surplus: self.surplus(),
            has_unseen: false,
        });
        remove_covered(&mut difference.missing, &backlog.accounted(self.queue.messages()));
        remove_covered(&mut difference.surplus, &owner.known_spans(self.queue));
        if owner.summary.is_none() {
            let messages = self.queue.len() as u64 + self.spilled;
            difference.missing = legacy::estimate_missing(
                owner.queue.iter().map(|saved| &*saved.delivery.message),
                owner.spilled,
                messages,
                backlog,
            );
        }
        if let Some(revisions) = &owner.record.revisions {
            let earlier = self.subscriptions.values().filter(|it| it.provenance != Provenance::Owner);
            difference.has_unseen = earlier.filter_map(|it| it.revision).any(|it| !revisions.has_seen(it));
        }
        difference
    }

    /// Returns whether the replica has dropped messages that the owner has yet to receive.
    pub(super) fn has_holes(&self, owner: &Snapshot) -> bool {
        let dropped = self.queue.backlog().map(SessionBacklog::shortfall).filter(|it| !it.is_empty());
        dropped
            .is_some_and(|it| it.unlisted() > 0 || it.missing(&owner.known_spans(self.queue)).messages() > 0)
    }
}

/// Selects the messages that a replica has to pass on if its owner lacks them. Others may predate their subscription.
pub(super) struct Duties {
    /// `None` if all messages are passed on.
    subscriptions: Option<Trie<(), Provenance>>,
}

impl Duties {
    pub(super) fn must_forward(&self, delivery: &Delivery) -> bool {
        match delivery.message.outbox_position() {
            _ if self.subscriptions.is_none() => true,
            Some(_) => self.provenance(delivery) == Some(Provenance::Earlier),
            // No publisher keeps such a message for the owner.
            None => !delivery.is_retained_value(),
        }
    }

    /// Returns the provenance of the oldest subscription that matches a message.
    pub(super) fn provenance(&self, delivery: &Delivery) -> Option<Provenance> {
        let mut oldest = None;
        self.subscriptions
            .as_ref()?
            .matching(&delivery.message.topic, |(), it| oldest = oldest.max(Some(*it)));
        oldest
    }

    pub(super) fn of(replica: Option<&Replica>, all: &Subscriptions) -> Self {
        if replica.is_none_or(|replica| replica.is_former_owner) {
            return Self { subscriptions: None };
        }
        let mut subscriptions = Trie::new();
        for subscribed in all.values().filter(|it| it.subscription.group.is_none()) {
            subscriptions.insert(&subscribed.subscription.pattern, (), subscribed.provenance);
        }
        Self { subscriptions: Some(subscriptions) }
    }
}

#[cfg(test)]
#[path = "comparison_test.rs"]
mod tests;
