//! Applies the owners' notes to this gateway's replicas.

use std::sync::Arc;
use std::time::Duration;

use macula::NodeId;
use macula::pubsub::durable::Span;
use macula_proto::erase::boxed;

use super::Replica;
use crate::legacy;
use crate::protocol::{Decision, Epoch, Leftover};
use crate::session::Promise;
use crate::session::replication::{Note, Snapshot, WireName};
use crate::session::sessions::Sessions;
use crate::session::state::{Session, SessionState};
use crate::session::subscriptions::{Changes, Provenance};
use crate::session::takeover::leave_groups;
use crate::store::{SavedSession, SavedSubscription, SavedWill};

/// Handling of notes from a session's owner.
impl Sessions {
    pub(crate) fn apply_note(&self, from: NodeId, note: Note) {
        match note {
            Note::Session(record) => self.on_record(from, &record),
            Note::Subscription { of, subscription, has_ended, revision } => {
                self.change_replica(from, &of, |state| state.set_revision(revision));
                if let Some(session) = self.known(&of.name()) {
                    self.replicate_subscription(from, session, &subscription, has_ended);
                }
            }
            Note::Ended { of, stamp, fraction, has_moved } => {
                self.replication().observe_epoch(Epoch { stamp, fraction: fraction.unwrap_or(0) });
                let Some(session) = self.known(&of.name()) else { return };
                let state = session.state.lock();
                let epoch = Epoch { stamp, fraction: fraction.unwrap_or(u64::MAX) };
                let decision = match has_moved {
                    true => state.ownership.on_released(from, epoch),
                    false => state.ownership.on_ended(epoch),
                };
                if decision == Decision::End && state.presence.is_connected() {
                    self.moves().record(&session.name, from);
                }
                self.carry_out(&session, state, decision);
            }
            Note::Numbered { of, message, number } => {
                self.change_replica(from, &of, |state| state.replica().number(message, number));
            }
            Note::Received { of, number } => {
                self.change_replica(from, &of, |state| _ = state.replica().received.insert(number));
            }
            Note::Done { of, message, spans, legacy_range, dropped, lost } => {
                self.change_replica(from, &of, |state| {
                    state.complete(&spans, lost.as_ref());
                    state.apply_done(message, legacy_range);
                    if let Some(dropped) = dropped {
                        state.losses.follow(dropped);
                        state.stored.changed();
                    }
                });
            }
            Note::Seen { of, packet, may_come_again, next } => {
                self.change_replica(from, &of, |state| state.apply_exchange(packet, may_come_again, next));
            }
        }
    }

    fn change_replica(&self, from: NodeId, of: &WireName, change: impl FnOnce(&mut SessionState)) {
        if let Some(session) = self.known(&of.name()) {
            let mut state = session.state.lock();
            if state.ownership.follows() == Some(from) {
                change(&mut state);
            }
        }
    }

    /// Creates or updates a replica from the owner's record.
    fn on_record(&self, from: NodeId, record: &SavedSession) {
        self.replication().observe_epoch(record.epoch());
        let name = record.name();
        let ended = self.clean_starts().of(&name).filter(|epoch| record.precedes(Some(*epoch)));
        if let Some(epoch) = ended.filter(|_| self.known(&name).is_none()) {
            return self.replication().notify_one(&from, Note::ended(&name, epoch));
        }
        let session = self.host().known_or_new(&name);
        let mut state = session.state.lock();
        let has_moved = state.ownership.follows() != Some(from);
        let unreleased = state.unreleased(from);
        let before = state.standing(from);
        let decision = state.ownership.on_record(from, record.claim(), self.replication().uptime());
        let has_stood_in =
            record.inherited_from.is_some() && !record.precedes(state.ownership.claim().clean_start);
        if has_stood_in && record.dropped > 0 && !state.ownership.is_copy() {
            // The messages that the sender has dropped must not displace others here.
            state.spill.pause();
            let sessions = self.clone();
            let session = session.clone();
            tokio::spawn(boxed(async move {
                sessions.learn_completed(&session, from).await;
                session.state.lock().resume_spill();
            }));
        }
        if decision == Decision::DiscardWill && record.will.is_some() {
            // The sender has yet to publish it, and is about to yield.
            return;
        }
        let Decision::Follow(leftover) = decision else { return self.carry_out(&session, state, decision) };
        self.replication().report_unreleased(from, &session.name, unreleased);
        let mut changes = Changes::default();
        state.become_replica(before);
        if leftover == Leftover::Discard {
            state.clear(&mut changes);
            state.replica = Some(Box::default());
        }
        if has_moved || record.is_first {
            state.subscriptions.age();
        }
        state.expires_after = Duration::from_secs(record.expires_after_secs);
        state.losses.follow(record.untracked());
        state.will = record.will.as_ref().and_then(SavedWill::read).map(Box::new);
        if record.inherited_from.is_none() {
            self.wills().register(&state);
        }
        state.promise = Promise::Written;
        state.queue.remember();
        state.exchanges.merge_ends(&record.exchanges);
        if state.stored.writer.is_none() && !state.expires_after.is_zero() {
            state.persist_with(self.host().writer(session.id));
        }
        // A session that ends with its connection is only replicated for its will.
        let is_persistent = state.is_persistent();
        if has_moved && is_persistent {
            state.await_backlogs();
        }
        match is_persistent {
            true => state.subscribe_as(record, Provenance::Owner, &mut changes),
            false => state.unsubscribe_all(&mut changes),
        }
        let has_any = record.has_messages || state.queue.len() > 0 || state.exchanges.seen().next().is_some();
        let is_unfinished =
            state.ownership.is_partial() && (has_moved || state.replica().synchronization.is_none());
        // After missed notes, publishers may still forward messages that the client has completed since.
        let has_missed_notes = record.is_first && (has_any || !record.subscriptions.is_empty());
        let are_new = changes.are_new;
        let may_differ =
            has_moved && (has_any || !state.subscriptions.is_empty() || state.replica().is_former_owner);
        let may_lack_some = are_new || is_unfinished || has_missed_notes || may_differ;
        if may_lack_some {
            state.ownership.set_partial(true);
        }
        state.changed();
        leave_groups(state);
        self.host().subscriptions_changed(&session, changes);
        if has_moved && is_persistent {
            self.request_backlogs(&session, [from].into(), are_new);
        }
        if may_lack_some || record.has_recounted {
            self.resynchronize(session);
        }
    }

    /// Adds or removes one subscription of a replica.
    fn replicate_subscription(
        &self,
        from: NodeId,
        session: Arc<Session>,
        saved: &SavedSubscription,
        has_ended: bool,
    ) {
        let mut state = session.state.lock();
        let mut changes = Changes::default();
        if state.ownership.follows() != Some(from) {
            return;
        }
        match has_ended {
            true => changes
                .gone
                .extend(saved.read().and_then(|subscription| state.unsubscribe(&subscription.place()))),
            false => state.subscribe_too(saved, Provenance::Owner, &mut changes),
        }
        if let Some(revision) = saved.revision {
            let stamp = state.ownership.claim().epoch.stamp;
            state.revisions.observe(revision, stamp);
        }
        // Reuse the comparison in progress, if any, for subscriptions that arrive in the meantime.
        let must_fetch = changes.are_new && state.replica().synchronization.is_none();
        if changes.are_new {
            state.ownership.set_partial(true);
            state.replica().has_new_subscription = true;
        }
        drop(state);
        self.host().subscriptions_changed(&session, changes);
        if must_fetch {
            self.resynchronize(session);
        }
    }

    /// Handles a note that all responsive replicas have acknowledged.
    pub(crate) fn on_note_acked(&self, note: &Note) {
        if let Note::Numbered { of, number, .. } = note
            && let Some(session) = self.known(&of.name())
        {
            session.replicated(*number);
        }
    }

    /// Releases the QoS 2 deliveries that are waiting for a replica to acknowledge their delivery numbers.
    pub(crate) fn stop_waiting_for_replicas(&self) {
        for session in self.all() {
            let mut state = session.state.lock();
            state.queue.release_unreplicated();
            state.presence.wake();
        }
    }

    /// Handles a change in the replica set. Passes each replicated session's record to `notify` for the new replicas.
    pub(crate) fn replicas_changed(&self, notify: impl Fn(Note)) {
        for session in self.all() {
            let mut state = session.state.lock();
            // Release held deliveries, since the replica they were waiting for may be gone.
            state.queue.release_unreplicated();
            if state.needs_replication() {
                state.ownership.replicated();
                notify(Note::Session(SavedSession { is_first: true, ..state.record() }));
            }
            state.presence.wake();
        }
    }
}

impl SessionState {
    pub(in crate::session) fn replica(&mut self) -> &mut Replica {
        self.replica.get_or_insert_default()
    }

    /// Records the delivery numbers in the owner's snapshot, so that the client sees the same ones here.
    pub(in crate::session) fn adopt_numbers(&mut self, owner: &Snapshot) {
        let listed = owner.summary.iter().flat_map(|summary| summary.numbers.iter().copied());
        for (message, number, is_received) in listed.chain(self.subscriptions.replicated_numbers(owner)) {
            self.replica().number(message, number);
            self.replica().received.extend(is_received.then_some(number));
        }
        for message in self.queue.remember().done().collect::<Vec<_>>() {
            self.replica().forget(message);
        }
    }

    /// Removes a message that the client has completed at the owner.
    fn apply_done(&mut self, message: u64, legacy_range: Option<Span>) {
        self.queue.note_done(message);
        // The client is making progress, so the oldest message should not stay either.
        self.replica().watch_oldest();
        self.replica().forget(message);
        let mut spans = Vec::new();
        match self.queue.take_message(message) {
            Some(delivery) => {
                self.stored.writer.iter().for_each(|writer| writer.dequeued(delivery.number));
                spans.extend(self.queue.remember().spans_of(&delivery.message));
            }
            None => self.queue.remember().shortfall_mut().remove_key(message),
        }
        if let Some((range, backlog)) = legacy_range.zip(self.queue.backlog()) {
            spans.push(legacy::completed_span(range, backlog.completed(), self.queue.messages().next()));
        }
        self.complete(&spans, None);
        self.refill_from_spill();
    }

    /// Returns whether a complete replica's oldest message has waited longer than [`STUCK_AFTER`](super::STUCK_AFTER).
    /// This is reported again only if the client completes other messages.
    pub(in crate::session) fn is_stuck(&mut self) -> bool {
        if !self.ownership.is_complete_replica() || self.replica().synchronization.is_some() {
            return false;
        }
        let oldest = self.queue.to_confirm().next().map(|(delivery, _)| &delivery.message);
        let is_overtaken = oldest
            .zip(self.queue.backlog())
            .is_some_and(|(it, backlog)| backlog.is_overtaken(it, backlog.completed()));
        let oldest = oldest.map(|message| message.key());
        self.replica().is_stuck_on(oldest, is_overtaken)
    }
}
