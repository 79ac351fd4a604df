//! Converts between a session's queue and the snapshots that gateways exchange.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula::pubsub::durable::DropReason;

use super::replication::Snapshot;
use super::state::SessionState;
use super::subscriptions::{Changes, Provenance};
use super::unreleased::unreleased;
use crate::bugs::SessionBug;
use crate::delivery::{Delivery, packet_of};
use crate::protocol::{SessionBacklog, Shortfall, merged};
use crate::store::{SavedDelivery, SavedSession, SavedWill};

impl SessionState {
    /// Returns a snapshot without subscriptions. Deliveries carry the numbers that the client may have seen.
    pub(super) fn snapshot(&mut self) -> Snapshot {
        self.stored.identify_queue(&mut self.queue);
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
        let backlog = self.queue.backlog();
        Snapshot {
            record: SavedSession { lost: self.losses.saved(), ..self.head() },
            may_be_stale: self.ownership.is_unconfirmed(),
            is_partial: self.ownership.is_partial(),
            queue: self.queue.to_confirm().map(saved).collect(),
            last_number: self.queue.last_number(),
            spilled: self.spill.messages(),
            page_start: Some(self.spill.start()),
            seen: self.exchanges.seen().collect(),
            done: backlog.into_iter().flat_map(SessionBacklog::done).collect(),
            completed: backlog.map(|backlog| backlog.completed().clone()).unwrap_or_default(),
            ..Snapshot::default()
        }
    }

    /// Deletes the messages that another gateway knows to be completed.
    pub(super) fn merge_completed(&mut self, other: &Snapshot) {
        let counts = self.losses.tracked().counts();
        self.complete(&Vec::from_iter(other.completed.iter()), other.lost());
        if self.losses.tracked().counts() != counts {
            self.replicate_losses();
        }
        self.queue.remember().merge_done(&other.done);
        let removed = self.remove_queued(is_completed);
        removed.iter().for_each(|delivery| self.complete_message(&delivery.message));
    }

    /// Deletes the QoS 1 and 2 deliveries that `is_unwanted` selects, except those in flight, and returns them.
    pub(super) fn remove_queued(
        &mut self,
        is_unwanted: impl Fn(&SessionBacklog, &Delivery) -> bool,
    ) -> Vec<Delivery> {
        let Some(backlog) = self.queue.backlog() else { return Vec::new() };
        let unwanted = self.queue.to_confirm().filter(|(delivery, _)| is_unwanted(backlog, delivery));
        let numbers: BTreeSet<u64> = unwanted.map(|(delivery, _)| delivery.number).collect();
        let removed = self.queue.discard(|delivery| numbers.contains(&delivery.number));
        if let Some(writer) = &self.stored.writer {
            removed.iter().for_each(|delivery| writer.dequeued(delivery.number));
        }
        self.refill_from_spill();
        removed
    }

    /// Deletes the subscriptions and messages of a session that a clean start has ended.
    pub(super) fn clear(&mut self, changes: &mut Changes) {
        self.pending.transfers.cancel();
        self.unsubscribe_all(changes);
        self.spill.clear(&self.stored);
        self.queue.recall();
        self.remove_queued(|_, _| true);
        self.losses.clear();
        self.queue.remember().take_shortfall();
        self.queue.remember().forget_inventory();
    }

    /// Makes this gateway the owner, and merges its own state with the snapshots in `found`. The spill must be paused.
    /// `asked` has their gateways and this one, and `has_dropped` means that this one had no room for some messages.
    ///
    /// Returns whether the client has come back to the gateway that served it last.
    pub(super) fn acquire(
        &mut self,
        asked: &[macula::NodeId],
        mut found: Vec<Snapshot>,
        has_dropped: bool,
        changes: &mut Changes,
    ) -> bool {
        self.subscriptions.age();
        found.iter().for_each(|snapshot| self.merge_completed(snapshot));
        found.push(Snapshot { is_own: true, ..self.snapshot() });
        sort(&mut found);
        let Snapshot { record, seen, is_own, .. } = &found[0];
        if !is_own {
            self.ownership.set_revision(record.revision);
            self.subscribe_as(record, Provenance::Earlier, changes);
            self.expires_after = Duration::from_secs(record.expires_after_secs);
            if self.will.is_none() {
                // It is still due if the client gives up before it is attached.
                self.will = record.will.as_ref().and_then(SavedWill::read).map(Box::new);
            }
        }
        // The first snapshot is the most recent, so apply it last.
        for snapshot in found.iter().rev() {
            self.merge_subscriptions(&snapshot.record, changes);
            self.exchanges.merge_ends(&snapshot.record.exchanges);
            self.losses.inherit(&snapshot.record);
        }
        // A replica may have missed the release of an identifier. A resent message is then published again under its id.
        self.exchanges.restore(seen.iter().copied().filter(|_| record.is_first_hand()), &record.exchanges);
        // A gateway that has joined during an outage does not know that another one is absent.
        if found.iter().any(|snapshot| snapshot.may_have_rival) {
            self.exchanges.doubt();
        }
        // The gateway to which the client last connected has its latest ids, even after it has handed the session over.
        let claim = record.claim();
        let latest =
            found.iter().map(|it| it.record.claim()).filter(|it| it.freshness() >= claim.freshness());
        let has_home =
            claim.home.is_some() && latest.filter_map(|it| it.home).all(|home| asked.contains(&home));
        if !record.is_first_hand() && !has_home {
            self.exchanges.forget_reused(record.is_copy && found[0].may_be_stale, rand::random());
        }
        let is_at_home = *is_own && record.is_first_hand();
        if !is_at_home {
            self.ownership.set_original(false);
        }
        self.ownership.acquire(found.iter().map(|it| it.record.epoch()).fold(record.epoch(), Ord::max));
        for former in found.iter().filter(|it| !it.record.is_copy && it.record.stamp != record.stamp) {
            self.pending.to_release.extend(unreleased(former.queue.iter().map(|saved| &saved.delivery)));
            self.presence.wake();
        }
        self.refill(&found, !record.is_copy);
        // The messages that this gateway lacks belong between its own ones.
        let sources = if changes.are_new { &found[..] } else { &found[..1] };
        if let Some(source) = sources.iter().find(|it| !it.is_own && (it.spilled > 0 || has_dropped)) {
            self.spill_queue_after(&source.queue);
        }
        if !is_own && !found[0].is_settled() && !self.spill.is_empty() {
            // The other gateway may have lost messages that precede its queue, and that are in this one's spill.
            self.spill_queue_after(&[]);
            self.stored.sort_spill(&mut self.queue, Vec::new());
        }
        is_at_home
    }

    /// Turns a replica's queue into an owner's.
    pub(super) fn take_over(&mut self) {
        self.subscriptions.age();
        self.exchanges.forget_reused(false, rand::random());
        let own = self.snapshot();
        self.refill(&[own], false);
        self.count_replica_drops();
    }

    /// Counts the messages that this gateway has dropped as a replica, once it is known that no other owner has them.
    pub(super) fn count_replica_drops(&mut self) {
        if self.ownership.is_owner() && self.is_persistent() {
            let shortfall = self.queue.remember().take_shortfall();
            self.count_shortfall(&shortfall);
        }
    }

    /// Counts the messages that this gateway, the owner, lacks because it has its backlog from replicas. The count
    /// is corrected if they arrive after all.
    pub(super) fn count_shortfall(&mut self, shortfall: &Shortfall) {
        if !shortfall.is_empty() && !self.ownership.is_copy() {
            let missing = shortfall.missing(&self.queue.accounted());
            self.loss_counter().track(missing);
            self.loss_counter().lose(shortfall.unlisted().min(u32::MAX.into()) as usize, DropReason::Full);
            self.replicate_losses();
        }
    }

    /// Replaces the queue with that of the [sorted](sort) `snapshots`. `is_from_owner` means that the first one is the
    /// previous owner's, which has stopped sending.
    fn refill(&mut self, snapshots: &[Snapshot], is_from_owner: bool) {
        let replica = self.replica.take().unwrap_or_default();
        let old = self.queue.take_all();
        let (mut unacknowledged, waiting) = combine(snapshots);
        unacknowledged
            .retain(|saved| saved.is_received || !is_completed(self.queue.remember(), &saved.delivery));
        if !is_from_owner {
            // The previous owner may still be running.
            self.queue.avoid_numbers_after(replica.last_number);
            // The client may have received messages that are still on their way to this gateway.
            let present: BTreeSet<u64> =
                unacknowledged.iter().map(|saved| saved.delivery.message.key()).collect();
            for (key, number) in replica.numbers.iter().filter(|(key, _)| !present.contains(key)) {
                if replica.received.contains(number) {
                    self.queue.note_done(*key);
                    self.pending.to_release.extend(vec![packet_of(*number)]);
                    self.presence.wake();
                }
            }
        }
        let kept: BTreeSet<u64> = unacknowledged.iter().map(|saved| saved.delivery.number).collect();
        self.queue.restore(unacknowledged);
        if is_from_owner && self.subscriptions.has_exactly_once() && snapshots[0].last_number > 0 {
            // This gateway's own numbering may be close to the unreleased identifiers of a still earlier owner.
            self.queue.skip_to(snapshots[0].last_number);
        }
        for SavedDelivery { delivery, is_received } in waiting {
            match is_received {
                true => self.complete_message(&delivery.message),
                false => _ = self.queue.adopt(delivery.into()),
            }
        }
        self.stored.store_queue(&self.queue);
        if let Some(writer) = &self.stored.writer {
            let numbers = old.iter().map(|saved| saved.delivery.number);
            numbers.filter(|number| !kept.contains(number)).for_each(|number| writer.superseded(number));
        }
        self.refill_from_spill();
    }
}

fn is_completed(backlog: &SessionBacklog, delivery: &Delivery) -> bool {
    // Each subscription gets a retained value again, under the same key.
    match delivery.is_retained_value() {
        true => backlog.is_in(&delivery.message, backlog.completed()),
        false => backlog.is_completed(&delivery.message),
    }
}

/// Sorts snapshots with the most authoritative first: the freshest, then that of the client's own gateway, then by latest
/// epoch, current before stale, and owner before replica.
fn sort(snapshots: &mut [Snapshot]) {
    snapshots.sort_by_key(|Snapshot { record, may_be_stale, is_own, .. }| {
        let freshness = (record.claim().freshness(), record.is_first_hand(), record.epoch());
        (Reverse(freshness), *may_be_stale, record.is_copy, !is_own)
    });
}

/// Merges the queues of [sorted](sort) snapshots. Returns the deliveries that the client may know by their numbers, and the
/// others in order.
fn combine(snapshots: &[Snapshot]) -> (Vec<SavedDelivery>, Vec<SavedDelivery>) {
    let Some(first) = snapshots.first() else { return Default::default() };
    // A replica that was restored from disk has its own numbering.
    let has_numbers = |it: &&Snapshot| {
        it.record.stamp == first.record.stamp
            && !(it.may_be_stale && it.record.is_copy)
            && !SessionBug::Renumber.is_planted()
    };
    let received = snapshots.iter().flat_map(|it| &it.queue).filter(|saved| saved.is_received);
    let received: BTreeSet<u64> = received.map(|saved| saved.delivery.message.key()).collect();
    let updated = |saved: &SavedDelivery| SavedDelivery {
        is_received: received.contains(&saved.delivery.message.key()),
        ..saved.clone()
    };
    // Replicas learn a number before it is used, so only an owner knows that it never was.
    let owned = snapshots.iter().filter(|it| has_numbers(it) && !it.record.is_copy && !it.may_be_stale);
    let owned = owned.flat_map(|it| &it.queue);
    let unsent = owned.filter(|saved| !saved.is_received && !saved.delivery.repeated);
    let unsent: BTreeSet<_> =
        unsent.map(|saved| (saved.delivery.number, saved.delivery.message.key())).collect();
    let mut keys = BTreeSet::new();
    let mut unacknowledged = BTreeMap::new();
    // One replica may know a delivery's number before the other. The missing end of an owner's queue was never sent.
    let is_rest_unsent =
        first.is_prefix && first.ends_with_unsent() && !first.record.is_copy && !first.may_be_stale;
    let numbered = if is_rest_unsent { &snapshots[..1] } else { snapshots };
    for saved in numbered.iter().filter(has_numbers).flat_map(|it| &it.queue) {
        let Delivery { number, message, repeated, .. } = &saved.delivery;
        let may_be_known = saved.is_received || (*repeated && !unsent.contains(&(*number, message.key())));
        if may_be_known && !unacknowledged.contains_key(number) && keys.insert(message.key()) {
            unacknowledged.insert(*number, updated(saved));
        }
    }
    let mut waiting = Vec::new();
    for (at, snapshot) in snapshots.iter().enumerate().rev() {
        // The other gateways offer their messages later, unless those are needed now and cannot overtake a spill.
        let is_needed =
            (!first.record.is_first_hand() || snapshot.record.is_first_hand()) && first.spilled == 0;
        if at == 0 || snapshot.is_own || is_needed {
            let template = snapshot.keys();
            let new = snapshot.queue.iter().filter(|saved| keys.insert(saved.delivery.message.key()));
            let all: Vec<SavedDelivery> = new.map(updated).chain(waiting).collect();
            waiting = merged(&all, |saved| &saved.delivery.message, &template);
        }
    }
    (unacknowledged.into_values().collect(), waiting)
}

#[cfg(test)]
#[path = "merge_test.rs"]
mod tests;
