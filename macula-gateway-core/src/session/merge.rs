//! Converts between a session's queue and the snapshots that gateways exchange.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula_mqtt::QoS;

use super::combine::{Combined, combine, remove_doubtful_positions, sort};
use super::replication::Snapshot;
use super::state::SessionState;
use super::subscriptions::Changes;
use super::unreleased::unreleased;
use crate::delivery::Delivery;
use crate::lane;
use crate::store::{DONE_MAX, SavedDelivery};

impl SessionState {
    /// Returns a snapshot without subscriptions. Deliveries carry the numbers that the client may have seen.
    pub(super) fn snapshot(&self) -> Snapshot {
        let saved = |(delivery, is_received): (&Delivery, bool)| {
            let mut saved = SavedDelivery { delivery: delivery.clone(), is_received };
            if let Some(replica) = &self.replica {
                let number = replica.numbers.get(&delivery.message.key());
                saved.delivery.repeated = number.is_some();
                saved.delivery.number = number.copied().unwrap_or(delivery.number);
                saved.is_received = number.is_some_and(|number| replica.received.contains(number));
            }
            saved
        };
        let history = self.queue.history.as_deref();
        Snapshot {
            queued: history.map(|history| history.queued.clone()).unwrap_or_default(),
            completed: history.map(|history| history.completed.clone()).unwrap_or_default(),
            record: self.head(),
            may_be_stale: self.ownership.is_unconfirmed(),
            is_partial: self.ownership.is_partial(),
            queue: self.queue.to_confirm().map(saved).collect(),
            seen: self.exchanges.seen().collect(),
            done: self.queue.done().collect(),
            spilled: self.spill.messages(),
            page_start: Some(self.spill.start()),
            shortfall: self.replica.as_ref().map(|replica| replica.shortfall.clone()).unwrap_or_default(),
            outbox_marks: Vec::new(),
        }
    }

    /// Makes this gateway the owner, and merges its own state with the snapshots in `found`.
    pub(super) fn acquire(&mut self, found: Vec<Snapshot>) -> Changes {
        let mut all = found;
        let own = self.snapshot();
        let own_record = own.record.clone();
        all.push(own);
        sort(&mut all);
        let Snapshot { record, may_be_stale, seen, .. } = &all[0];
        let is_own = *record == own_record && *may_be_stale == self.ownership.is_unconfirmed();
        let mut changes = Changes::default();
        if !is_own {
            self.ownership.set_revision(record.revision);
            changes = self.subscribe_as(record.subscriptions());
            self.expires_after = Duration::from_secs(record.expires_after_secs);
        }
        // The first snapshot is the most recent, so apply it last.
        all.iter().rev().for_each(|snapshot| self.exchanges.merge_ends(&snapshot.record.exchanges));
        self.exchanges.restore(seen.iter().copied(), &record.exchanges);
        if !(is_own && record.is_first_hand()) {
            self.exchanges.branch(rand::random());
        }
        self.ownership.acquire(all.iter().map(|it| it.record.epoch()).fold(record.epoch(), Ord::max));
        for former in all.iter().filter(|it| !it.record.is_copy && it.record.stamp != record.stamp) {
            self.release_later(unreleased(former.queue.iter().map(|saved| &saved.delivery)));
        }
        let is_from_owner = !record.is_copy;
        self.refill_as_owner(all, is_from_owner);
        changes
    }

    /// Adds the messages that a session's previous owner has received since it handed the session over.
    pub(super) fn merge_previous_owner(&mut self, previous: Snapshot) {
        if previous.queue.iter().any(|saved| !self.queue.has_had(saved.delivery.message.key())) {
            self.refill(vec![self.snapshot(), previous]);
        }
    }

    /// Turns a replica's queue into an owner's.
    pub(super) fn take_over(&mut self) {
        self.refill_as_owner(vec![self.snapshot()], false);
    }

    /// Merges the owner's snapshot into this replica, and returns whether the replica has messages that the owner
    /// lacks. `has_missed_notes` means that the client may have completed messages without this replica being notified.
    pub(super) fn merge_owner(&mut self, owner: Snapshot, has_missed_notes: bool) -> bool {
        self.adopt_numbers(&owner);
        self.exchanges.restore(owner.seen.iter().copied(), &owner.record.exchanges);
        let mut own = self.snapshot();
        let restored = self.pending.restored.take();
        let is_unknown = self.replica().is_unknown_to_owner;
        if is_unknown {
            remove_doubtful_positions(&mut own.queue, &owner.completed);
        }
        let has_forgotten =
            owner.done.len() as u64 >= DONE_MAX && !self.ownership.is_predecessor() && !is_unknown;
        if let Some(restored) = restored.filter(|_| has_forgotten) {
            // Drop restored QoS 2 messages without a position, since the client may have completed them.
            // Duplicates are acceptable at lower QoS levels.
            own.queue.retain(|SavedDelivery { delivery, .. }| {
                delivery.message.position.is_some()
                    || delivery.quality != QoS::ExactlyOnce
                    || !restored.contains(&delivery.message.key())
            });
        } else if has_missed_notes && has_forgotten {
            // Drop messages without a position that predate the owner's history, since they may have been completed.
            let is_done = |saved: &SavedDelivery| owner.done.contains(&saved.delivery.message.key());
            let from = own.queue.iter().position(is_done).unwrap_or(own.queue.len());
            let _ = own.queue.extract_if(..from, |saved| saved.delivery.message.position.is_none()).count();
        }
        let of_owner = owner.queue.iter().map(|saved| saved.delivery.message.key());
        let known: BTreeSet<u64> = of_owner.chain(owner.done.iter().copied()).collect();
        let has_more = own.queue.iter().map(|saved| &saved.delivery.message).any(|message| {
            let is_covered = |position| {
                owner.record.is_original || lane::is_completed_at_replica(&owner.completed, position)
            };
            !known.contains(&message.key()) && !message.position.is_some_and(is_covered)
        });
        self.refill(vec![owner, own]);
        self.spill.compared_with_owner(has_more);
        has_more
    }

    /// Removes the outbox positions from the queued messages. An owner that does not expect them would count
    /// those positions as completed.
    pub(super) fn remove_positions(&mut self) {
        let mut own = self.snapshot();
        for SavedDelivery { delivery, .. } in &mut own.queue {
            delivery.message = Arc::new(delivery.message.without_position());
        }
        self.refill(vec![own]);
    }

    /// Returns whether the session's client last connected to this gateway, as far as it knows.
    pub(super) fn is_at_home(&self) -> bool {
        let is_inherited = self.ownership.claim().inherited_from.is_some();
        !self.ownership.is_copy() && !is_inherited && self.is_persistent() && !self.subscriptions.is_empty()
    }

    /// Returns whether `owner` seems to have started its session without this one, of whose progress it knows nothing.
    pub(super) fn is_unknown_to(&self, owner: &Snapshot) -> bool {
        let history = self.queue.history.as_ref();
        let is_shared = history.is_some_and(|it| lane::have_common_past(&it.completed, &owner.completed));
        owner.record.inherited_from.is_none() && (self.ownership.is_predecessor() || !is_shared)
    }

    /// Drops the messages that were restored from disk and have no position to show whether they are completed.
    pub(super) fn discard_restored(&mut self) {
        let restored = self.pending.restored.replace(BTreeSet::new()).unwrap_or_default();
        let mut own = self.snapshot();
        own.queue.retain(|SavedDelivery { delivery, .. }| {
            delivery.message.position.is_some() || !restored.contains(&delivery.message.key())
        });
        self.refill(vec![own]);
    }

    /// Removes all QoS 1 and 2 messages from the queue and the disk.
    pub(super) fn clear_queue(&mut self) {
        let old = self.queue.take_all();
        if let Some(writer) = &self.stored.writer {
            old.iter().for_each(|saved| writer.taken(saved.delivery.number));
        }
    }

    /// `is_from_owner` means that the first snapshot is that of the previous owner, which has stopped sending.
    fn refill_as_owner(&mut self, snapshots: Vec<Snapshot>, is_from_owner: bool) {
        let replica = self.replica.take();
        if !is_from_owner {
            // The previous owner may still be running.
            self.avoid_numbers_after(replica.as_ref().map_or(0, |replica| replica.last_number));
        }
        self.pending.restored = None;
        self.refill(snapshots);
        let inherited = self.queue.history.as_mut().map(|history| history.acquired());
        inherited.into_iter().flatten().for_each(|span| self.record_range(span));
        if let Some(replica) = replica {
            self.count_shortfall(replica.shortfall);
        }
    }

    /// Replaces the queue's contents with the merged `snapshots`.
    fn refill(&mut self, snapshots: Vec<Snapshot>) {
        self.clear_queue();
        let Combined { mut given, waiting, done, queued, completed } = combine(snapshots);
        completed.iter().for_each(|span| self.record_range(span));
        if let Some(history) = &mut self.queue.history {
            history.queued = queued;
        }
        // A replica has no deliveries in flight.
        let first = if self.replica.is_some() { std::mem::take(&mut given) } else { Vec::new() };
        self.queue.restore(given);
        for delivery in first.into_iter().map(|saved| saved.delivery).chain(waiting) {
            self.queue.adopt(delivery.into());
        }
        self.store_queue();
        self.queue.merge_done(done);
        self.refill_from_spill();
    }
}
