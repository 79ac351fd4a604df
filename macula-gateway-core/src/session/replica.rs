//! Maintains this gateway's replicas of other gateways' sessions. See `replication.rs` for an overview.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use macula::NodeId;
use macula::pubsub::durable::Span;
use macula_proto::erase::boxed;
use tokio::time::Instant;

use super::Promise;
use super::queue::Pushed;
use super::replication::{Note, Of, Snapshot};
use super::sessions::Sessions;
use super::shortfall::Shortfall;
use super::state::{Session, SessionState};
use super::subscriptions::{Changes, Subscribed};
use super::takeover::leave_groups;
use crate::delivery::{SessionName, Subscription};
use crate::lane;
use crate::protocol::{Decision, Epoch, Leftover, Ownership};
use crate::store::{SavedDelivery, SavedSession, SavedWill};
use crate::users::Rights;

/// How long publishers may keep retrying a message that this gateway did not accept.
const IN_TRANSIT_GRACE: Duration = Duration::from_secs(12);

/// How long a replica's oldest message may stay queued before the replica is resynchronized with its owner.
const STUCK_AFTER: Duration = Duration::from_secs(20);

/// Number of times that [`STUCK_AFTER`] doubles while the oldest message stays the same.
const STUCK_DOUBLINGS_MAX: u32 = 3;

/// Delay before retrying an owner that did not answer.
const RETRY: Duration = Duration::from_secs(1);

/// The state that only a replica has.
#[derive(Debug, Default)]
pub(super) struct Replica {
    /// Delivery numbers that the owner has assigned, by message key.
    pub(super) numbers: BTreeMap<u64, u64>,
    /// The last of those numbers.
    pub(super) last_number: u64,
    /// Numbers of the QoS 2 deliveries that the client has received.
    pub(super) received: BTreeSet<u64>,
    /// Key of the oldest queued message, and the time it became the oldest. The time is cleared once reported.
    oldest: Option<(u64, Option<Instant>)>,
    /// How often that message has been reported.
    stuck_reports: u32,
    /// The id of the fetch from the owner that is in progress.
    fetch: Option<u64>,
    /// Whether the owner has added a subscription since that fetch began.
    has_new_subscription: bool,
    /// Whether this gateway has lost the session without handing it over, and has not compared it with the owner's yet.
    pub(super) has_yielded: bool,
    /// Whether this gateway was an owner too, and may have messages that no other one has fetched.
    pub(super) is_unclaimed: bool,
    /// Whether the owner has started its session without this one, and may lack messages within its completed ranges.
    pub(super) is_unknown_to_owner: bool,
    /// Whether the next fetch copies the owner's spill even if little of it is missing, because the owner is leaving.
    pub(super) wants_whole_spill: bool,
    /// When that was last requested.
    pub(super) forced_at: Option<Instant>,
    pub(super) shortfall: Shortfall,
}

impl Replica {
    /// Restarts the timer of an oldest message that has already been reported.
    fn watch_oldest(&mut self) {
        if let Some((_, since)) = &mut self.oldest {
            since.get_or_insert_with(Instant::now);
        }
    }

    fn number(&mut self, message: u64, number: u64) {
        self.numbers.insert(message, number);
        self.last_number = number;
    }
}

/// Handling of notes from a session's owner.
impl Sessions {
    pub(crate) fn apply_note(&self, from: NodeId, note: Note) {
        match note {
            Note::Session(record) => self.on_record(from, &record),
            Note::Subscription { of, subscription, has_ended, revision } => {
                self.change_replica(from, &of, |state| state.set_revision(revision));
                if let Some((session, wanted)) = self.known(&of.name()).zip(subscription.read()) {
                    self.replicate_subscription(from, session, wanted, has_ended);
                }
            }
            Note::Ended { of, stamp, fraction, has_moved } => {
                self.replication().observe_epoch(Epoch { stamp, fraction: fraction.unwrap_or(0) });
                let Some(session) = self.known(&of.name()) else { return };
                let mut state = session.state.lock();
                let epoch = Epoch { stamp, fraction: fraction.unwrap_or(u64::MAX) };
                let decision = match has_moved {
                    true => {
                        let decision = state.ownership.on_released(from, epoch);
                        self.keep_unclaimed(&session, &mut state, decision)
                    }
                    false => state.ownership.on_ended(epoch),
                };
                if decision == Decision::End && state.attachment.is_some() {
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
            Note::Done { of, message, span } => {
                self.change_replica(from, &of, |state| state.apply_done(message, span));
            }
            Note::Seen { of, packet, may_come_again, next } => {
                self.change_replica(from, &of, |state| state.apply_exchange(packet, may_come_again, next));
            }
        }
    }

    fn change_replica(&self, from: NodeId, of: &Of, change: impl FnOnce(&mut SessionState)) {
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
        let session = self.known_or_new(&record.name());
        let mut state = session.state.lock();
        let has_moved = state.ownership.follows() != Some(from);
        let unreleased = state.unreleased(from);
        let was_at_home = state.is_at_home();
        let was_owner = !state.ownership.is_copy() && state.is_persistent();
        let decision = state.ownership.on_record(from, record.claim(), self.replication().uptime());
        if decision == Decision::DiscardWill && record.will.is_some() {
            // The sender has yet to publish it, and is about to yield.
            return;
        }
        let Decision::Follow(leftover) = decision else { return self.carry_out(&session, state, decision) };
        self.replication().report_unreleased(from, &session.name, unreleased);
        state.become_replica(leftover);
        state.replica().has_yielded |= was_at_home && leftover != Leftover::Discard;
        let is_unclaimed = &mut state.replica().is_unclaimed;
        *is_unclaimed = (*is_unclaimed || was_owner) && leftover != Leftover::Discard;
        state.expires_after = Duration::from_secs(record.expires_after_secs);
        state.will = record.will.as_ref().and_then(SavedWill::read).map(Box::new);
        if record.inherited_from.is_none() {
            self.wills().register(&state);
        }
        state.promise = Promise::Written;
        state.queue.remember();
        state.exchanges.merge_ends(&record.exchanges);
        if state.stored.writer.is_none() && !state.expires_after.is_zero() {
            state.persist_with(self.writer(session.id));
        }
        // A session that ends with its connection is only replicated for its will.
        let is_persistent = state.is_persistent();
        if has_moved && is_persistent {
            state.await_backlogs();
        }
        let wanted = record.subscriptions().filter(|_| is_persistent);
        let changes = if record.has_more_subscriptions && is_persistent {
            let mut changes = Changes::default();
            wanted.for_each(|wanted| state.subscribe_too(wanted, &mut changes));
            changes
        } else {
            state.subscribe_as(wanted)
        };
        let has_any = record.has_messages || state.queue.len() > 0 || state.exchanges.seen().next().is_some();
        let is_unfinished = state.ownership.is_partial() && (has_moved || state.replica().fetch.is_none());
        // After missed notes, publishers may still forward messages that the client has completed since.
        let has_missed_notes = record.is_first && (has_any || !record.subscriptions.is_empty());
        let are_new = changes.are_new;
        let may_differ = has_moved && (has_any || was_owner);
        let may_lack_some = are_new || is_unfinished || has_missed_notes || may_differ;
        if may_lack_some {
            state.ownership.set_partial(true);
        }
        state.changed();
        leave_groups(state);
        self.subscriptions_changed(&session, changes);
        if has_moved && is_persistent {
            self.request_backlogs(&session, [from].into(), are_new);
        }
        if may_lack_some {
            self.resynchronize(session, record.is_first);
        }
    }

    /// Adds or removes one subscription of a replica.
    fn replicate_subscription(
        &self,
        from: NodeId,
        session: Arc<Session>,
        wanted: Subscription,
        has_ended: bool,
    ) {
        let mut state = session.state.lock();
        let mut changes = Changes::default();
        if state.ownership.follows() != Some(from) {
            return;
        }
        match has_ended {
            true => changes.gone.extend(state.unsubscribe(&wanted.place())),
            false => state.subscribe_too(wanted, &mut changes),
        }
        // Reuse the fetch in progress, if any, for subscriptions that arrive in the meantime.
        let must_fetch = changes.are_new && state.replica().fetch.is_none();
        if changes.are_new {
            state.ownership.set_partial(true);
            state.replica().has_new_subscription = true;
        }
        drop(state);
        self.subscriptions_changed(&session, changes);
        if must_fetch {
            self.resynchronize(session, false);
        }
    }

    /// Starts merging the owner's queue into a replica. For `has_missed_notes`, see [`SessionState::merge_owner`].
    pub(super) fn resynchronize(&self, session: Arc<Session>, has_missed_notes: bool) {
        let mut state = session.state.lock();
        let Some(owner) = state.ownership.follows() else { return };
        let id = rand::random();
        state.replica().fetch = Some(id);
        drop(state);
        tokio::spawn(boxed(self.clone().fetch(session, owner, id, has_missed_notes)));
    }

    /// Subscribes so that no later message is missed, and then merges the owner's snapshot.
    async fn fetch(self, session: Arc<Session>, owner: NodeId, id: u64, has_missed_notes: bool) {
        let current = || {
            let state = session.state.lock();
            let is_current = state.replica.as_ref().is_some_and(|replica| replica.fetch == Some(id));
            (is_current && state.ownership.follows() == Some(owner)).then_some(state)
        };
        let (has_more, is_unknown) = loop {
            match current() {
                Some(mut state) => state.replica().has_new_subscription = false,
                None => return,
            }
            self.clone().subscribe_all(vec![session.clone()]).await;
            if current().is_none_or(|mut state| state.replica().has_new_subscription) {
                continue;
            }
            let Ok(found) = self.replication().fetch(owner, &session.name).await else {
                tokio::time::sleep(RETRY).await;
                continue;
            };
            let Some(mut state) = current() else { return };
            if !state.replica().has_new_subscription {
                state.replica().fetch = None;
                state.ownership.set_partial(found.is_none());
                if found.is_none() {
                    state.spill.session_ended();
                }
                let Some(found) = found else { return };
                let size = found.backlog_size();
                let is_unknown =
                    std::mem::take(&mut state.replica().has_yielded) && state.is_unknown_to(&found);
                if is_unknown {
                    state.replica().is_unknown_to_owner = true;
                    state.spill.mark_unknown();
                    state.stored.changed();
                }
                let is_from_owner = !found.record.is_copy;
                let has_more = state.merge_owner(found, has_missed_notes);
                let has_spill = !state.spill.is_empty();
                state.replica().is_unclaimed &= has_more || has_spill || is_unknown || !is_from_owner;
                let is_forced = std::mem::take(&mut state.replica().wants_whole_spill);
                match self.plan_copy(&mut state, owner, size, is_forced) {
                    // The messages that the owner seems to lack are probably in its spill.
                    Some(copy) => {
                        copy.spawn();
                        break (false, is_unknown);
                    }
                    None => {
                        state.estimate_shortfall(size);
                        break (has_more, is_unknown);
                    }
                }
            }
        };
        if is_unknown {
            // Publishers that are cut off may have messages for the session, even if this gateway has none.
            let is_followed = || session.state.lock().ownership.follows() == Some(owner);
            let is_wanted = || {
                self.known(&session.name).is_some() && is_followed() && !self.node().closed().is_cancelled()
            };
            while !self.replication().offer(owner, &session.name, true).await && is_wanted() {
                tokio::time::sleep(RETRY).await;
            }
        } else if has_more {
            self.replication().offer(owner, &session.name, false).await;
        }
    }

    /// Fetches the messages that a replica has and this gateway, the owner, lacks. That happens when the owner was too
    /// slow for their publishers, or was presumed dead. If the replica's session `is_unknown` here, the publishers'
    /// backlogs for it are requested too.
    pub async fn complete(self, replica: NodeId, name: SessionName, is_unknown: bool) {
        if let Some(session) = self.known(&name).filter(|session| is_unknown && session.is_persistent()) {
            self.adopt_predecessor(&session, replica);
        }
        tokio::time::sleep(IN_TRANSIT_GRACE).await;
        // The replica takes a fetch as proof that the owner has its messages.
        if !self.known(&name).is_some_and(|session| session.state.lock().ownership.is_owner()) {
            return;
        }
        let Ok(Some(found)) = self.replication().fetch(replica, &name).await else { return };
        let Some(session) = self.known(&name) else { return };
        let mut state = session.state.lock();
        if !state.ownership.is_owner() || !state.is_persistent() {
            return;
        }
        if let Some(history) = state.queue.history.as_mut().filter(|history| !history.has_predecessor) {
            history.queued.extend(found.queued.iter());
        }
        for SavedDelivery { delivery, .. } in found.queue {
            // Skip messages that are completed, or that an original owner receives directly from the
            // publisher's outbox.
            if delivery.message.position.is_some_and(|position| {
                state.is_original()
                    || state.queue.has_completed(position)
                    || lane::is_completed_at_replica(&found.completed, position)
            }) {
                continue;
            }
            // The queue rejects duplicates.
            if let Pushed::Queued { .. } = state.queue.adopt(delivery.into()) {
                state.store_newest(None);
            }
        }
        state.wake();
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
            state.wake();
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
            state.wake();
        }
    }

    /// Returns a snapshot of a session without its subscriptions, for a gateway that merges it.
    pub fn snapshot_for(&self, gateway: NodeId, name: &SessionName) -> Option<Snapshot> {
        let session = self.known(name)?;
        let mut state = session.state.lock();
        if state.ownership.follows() == Some(gateway) && state.spill.is_empty() {
            state.replica().is_unclaimed = false;
        }
        Some(state.snapshot())
    }

    /// Replaces the decision to drop a replica that is no longer needed, if it [is unclaimed](Replica::is_unclaimed).
    /// The session has probably moved on before its owner could fetch the messages, so this gateway looks for it again.
    pub(super) fn keep_unclaimed(
        &self,
        session: &Arc<Session>,
        state: &mut SessionState,
        decision: Decision,
    ) -> Decision {
        if decision != Decision::End || !state.replica.as_ref().is_some_and(|replica| replica.is_unclaimed) {
            return decision;
        }
        state.ownership.reconsider();
        state.spill.mark_unshared();
        state.take_over();
        self.own_without_client(session, state);
        Decision::Nothing
    }

    /// Updates the router after a session has [adopted](SessionState::subscribe_as) another gateway's subscriptions.
    pub(super) fn subscriptions_changed(&self, session: &Arc<Session>, changes: Changes) {
        changes.other.iter().for_each(|wanted| self.router().put(session.clone(), wanted));
        for Subscribed { wanted, interest, .. } in changes.gone {
            self.router().unsubscribe(session.id, &wanted, interest);
        }
    }

    /// Returns the named session, or creates an unconfirmed one.
    pub(super) fn known_or_new(&self, name: &SessionName) -> Arc<Session> {
        self.known(name).unwrap_or_else(|| {
            let rights = Arc::new(Rights::new(self.node(), &name.user).with_client(&name.id));
            let session = self.make(name, rights, self.limits(u16::MAX));
            session.state.lock().ownership = Ownership::unconfirmed(Default::default(), false, true);
            self.add(session)
        })
    }
}

impl SessionState {
    pub(super) fn replica(&mut self) -> &mut Replica {
        self.replica.get_or_insert_default()
    }

    /// Queues the messages of an unrelated session of the same client. Returns `false` if some found no room.
    pub(super) fn append_unordered(&mut self, other: Snapshot) -> bool {
        let mut has_all = true;
        for SavedDelivery { mut delivery, .. } in other.queue {
            delivery.message = Arc::new(delivery.message.without_position());
            has_all &= self.queue.has_room(delivery.message.payload.bytes.len());
            // The queue rejects duplicates.
            if has_all && let Pushed::Queued { .. } = self.queue.adopt(delivery.into()) {
                self.store_newest(None);
            }
        }
        self.wake();
        has_all
    }

    /// Records the delivery numbers in the owner's snapshot, so that the client sees the same ones here.
    pub(super) fn adopt_numbers(&mut self, owner: &Snapshot) {
        for SavedDelivery { delivery, is_received } in &owner.queue {
            if self.replicates_number(delivery) {
                self.replica().number(delivery.message.key(), delivery.number);
                self.replica().received.extend(is_received.then_some(delivery.number));
            }
        }
    }

    /// Removes a message that the client has completed at the owner.
    fn apply_done(&mut self, message: u64, span: Option<Span>) {
        span.into_iter().for_each(|span| self.complete(span));
        self.queue.note_done(message);
        // The client is making progress, so the oldest message should not stay either.
        self.replica().watch_oldest();
        if let Some(number) = self.replica().numbers.remove(&message) {
            self.replica().received.remove(&number);
        }
        match self.queue.take_message(message) {
            Some(delivery) => self.stored.writer.iter().for_each(|writer| writer.taken(delivery.number)),
            None => self.replica().shortfall.complete(message),
        }
        self.refill_from_spill();
    }

    /// Returns whether a complete or lingering replica's oldest message has waited longer than [`STUCK_AFTER`]. This is
    /// reported again only if the client completes other messages, or if this replica gets no notes and has a spill.
    pub(super) fn is_stuck(&mut self, is_lingering: bool) -> bool {
        // A former owner may be partial, and nothing else would make it offer its spill.
        let is_idle = is_lingering && self.replica().fetch.is_none();
        if !self.ownership.is_complete_replica() && !is_idle {
            return false;
        }
        if is_lingering {
            self.replica().watch_oldest();
        }
        let oldest = self.queue.to_confirm().next().map(|(delivery, _)| delivery.message.key());
        let Replica { oldest: known, stuck_reports, .. } = self.replica();
        match known {
            Some((known, since)) if Some(*known) == oldest => {
                let delay = STUCK_AFTER * (1 << STUCK_DOUBLINGS_MAX.min(*stuck_reports));
                let is_stuck = since.take_if(|since| since.elapsed() > delay).is_some();
                *stuck_reports = stuck_reports.saturating_add(is_stuck.into());
                is_stuck
            }
            known => {
                *stuck_reports = 0;
                *known = oldest.map(|oldest| (oldest, Some(Instant::now())));
                false
            }
        }
    }
}
