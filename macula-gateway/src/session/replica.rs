//! Maintains this gateway's replicas of other gateways' sessions. See `replication/mod.rs` for an overview.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use macula::NodeId;
use tokio::time::Instant;

use super::combine::{Combined, combine, sort};
use super::queue::Pushed;
use super::sessions::Sessions;
use super::state::{Session, State};
use super::subscriptions::{Changes, Subscribed};
use super::{Delivery, Epoch, Incoming, Promise, Quality, SessionName, Span, Wanted};
use crate::router::Interest;
use crate::session::replication::{Note, Of, Snapshot};
use crate::store::{DONE_MAX, SavedDelivery, SavedSession, SavedWill};
use crate::users::Rights;

/// How long publishers may keep retrying a message that this gateway did not accept.
const IN_TRANSIT_GRACE: Duration = Duration::from_secs(12);

/// How long a replica's oldest message may stay queued before the replica is resynchronized with its owner.
const STUCK_AFTER: Duration = Duration::from_secs(20);

/// How long after a takeover this gateway keeps checking whether the client had already moved to another gateway.
const RECENT_TAKEOVER: Duration = Duration::from_secs(60);

/// Delay before retrying an owner that did not answer.
const RETRY: Duration = Duration::from_secs(1);

/// A session's ownership and replication state.
#[derive(Debug, Default)]
pub(super) struct ReplicaState {
    /// The gateway that the client uses or used last, or `None` for this one.
    pub(super) owner: Option<NodeId>,
    /// The epoch of the client's last connection, or a slightly higher one after a change of owner.
    pub(super) epoch: Epoch,
    /// The timestamp of the client's last connection, if the owner took over the session while the client was offline.
    pub(super) inherited_from: Option<u64>,
    /// The time at which the client last connected to this gateway.
    pub(super) connected_at: Option<Instant>,
    /// Whether the owner started a new session without knowing about this one. The owner does not expect this
    /// gateway's messages, so their positions must not count as completed.
    pub(super) is_predecessor: bool,
    /// The epoch of the client's clean start at this gateway.
    pub(super) clean_start: Option<Epoch>,
    /// Whether the session was restored from disk, in which case another gateway may have resumed it since.
    pub(super) may_be_stale: bool,
    /// Whether other gateways may have messages that this one lacks.
    pub(super) is_partial: bool,
    /// Whether the gateway was only down briefly before the session was restored.
    pub(super) is_recent: bool,
    /// Keys of the restored messages, until they are compared with the owner's. The client may have completed them.
    pub(super) left_over: Option<BTreeSet<u64>>,
    /// Whether a fetch from the owner is in progress.
    is_fetching: bool,
    /// Whether the owner has added a subscription since that fetch began.
    wants_more: bool,
    /// Whether the session was a replica before the gateway restarted.
    pub(super) was_replica: bool,
    /// Whether the session has been sent to other gateways.
    pub(super) is_replicated: bool,
    /// Delivery numbers that the owner assigned to QoS 2 messages, by message key.
    numbers: BTreeMap<u64, u64>,
    /// Numbers of the QoS 2 deliveries that the client has received.
    received: BTreeSet<u64>,
    /// Key of the oldest queued message, and the time it became the oldest. The time is cleared once reported.
    oldest: Option<(u64, Option<Instant>)>,
    /// Number of fetches started, which identifies the current one.
    fetches: u64,
    /// When other gateways replaced this one as the session's replicas.
    pub(super) unwanted_since: Option<Instant>,
    /// The time and epoch at which this gateway gave up ownership of a replicated session.
    pub(super) left: Option<(Instant, Epoch)>,
}

impl ReplicaState {
    /// Returns whether this gateway owns the session and lacks none of its messages.
    pub(super) const fn is_settled(&self) -> bool {
        self.is_owner() && !self.is_partial
    }

    /// Returns whether the client uses this gateway, or used it last.
    pub(super) const fn is_owner(&self) -> bool {
        self.owner.is_none() && !self.may_be_stale
    }

    /// Returns whether this is a replica that lacks no messages.
    pub(super) const fn is_complete_replica(&self) -> bool {
        self.owner.is_some() && !self.is_partial
    }

    /// Records that this gateway has given up ownership.
    fn leave(&mut self) {
        if std::mem::take(&mut self.is_replicated) {
            self.left = Some((Instant::now(), self.epoch));
        }
    }

    /// Records a new connection.
    pub(super) fn connected(&mut self, epoch: Epoch, clean_start: Option<Epoch>) {
        self.epoch = epoch.max(clean_start.unwrap_or_default());
        self.inherited_from = None;
        self.connected_at = Some(Instant::now());
        self.clean_start = clean_start.or(self.clean_start);
    }

    /// Returns the epoch of the client's last connection.
    pub(super) fn connection_epoch(&self) -> Epoch {
        Epoch { stamp: self.inherited_from.unwrap_or(self.epoch.stamp), ..self.epoch }
    }
}

/// Handling of notes from a session's owner.
impl Sessions {
    pub(crate) fn apply_note(&self, from: NodeId, note: Note) {
        match note {
            Note::Session(record) => self.update_replica(from, &record),
            Note::Subscription { of, subscription, has_ended } => {
                if let Some((session, wanted)) = self.known(&of.name()).zip(subscription.read()) {
                    self.replicate_subscription(from, session, wanted, has_ended);
                }
            }
            Note::Ended { of, stamp, fraction } => {
                self.replication().observe_epoch(Epoch { stamp, fraction: fraction.unwrap_or(0) });
                let epoch = Epoch { stamp, fraction: fraction.unwrap_or(u64::MAX) };
                let Some(session) = self.known(&of.name()) else { return };
                let is_over = session.state.lock().forget_if_older(epoch);
                if is_over {
                    self.end_now(&session);
                }
            }
            Note::Numbered { of, message, number } => {
                self.change_replica(from, &of, |state| _ = state.replica.numbers.insert(message, number));
            }
            Note::Received { of, number } => {
                self.change_replica(from, &of, |state| _ = state.replica.received.insert(number));
            }
            Note::Done { of, message, span } => {
                self.change_replica(from, &of, |state| state.is_done(message, span));
            }
            Note::Seen { of, packet, may_come_again, next } => {
                self.change_replica(from, &of, |state| state.apply_exchange(packet, may_come_again, next));
            }
        }
    }

    fn change_replica(&self, from: NodeId, of: &Of, change: impl FnOnce(&mut State)) {
        if let Some(session) = self.known(&of.name()) {
            let mut state = session.state.lock();
            if state.replica.owner == Some(from) {
                change(&mut state);
            }
        }
    }

    /// Creates or updates a replica from the owner's record.
    fn update_replica(&self, from: NodeId, record: &SavedSession) {
        let session = self.known_or_new(&record.name());
        let mut state = session.state.lock();
        let is_owner = state.replica.owner.is_none();
        self.replication().observe_epoch(record.epoch());
        if !state.replica.may_be_stale
            && (state.replica.epoch > record.epoch() || (is_owner && state.replica.epoch == record.epoch()))
        {
            return;
        }
        let is_mistaken = record.inherited_from.is_some_and(|stamp| stamp <= state.replica.epoch.stamp);
        if is_mistaken && state.replica.is_owner() && state.replica.inherited_from.is_none() {
            // The sender wrongly presumed this gateway dead and the client has not moved, so reclaim the session.
            state.replica.epoch.stamp = record.stamp.saturating_add(1);
            return state.changed();
        }
        if record.clean_start.is_some_and(|epoch| epoch >= state.replica.epoch) {
            state.clear();
        } else if record.is_original {
            state.hand_over_as_predecessor();
        }
        state.set_original(false);
        let has_moved = state.replica.owner != Some(from);
        if is_owner {
            state.replica.leave();
            state.release_quotas();
        }
        if state.replica.may_be_stale && !state.replica.is_recent {
            state.drop_left_over();
        }
        if let Some(attachment) = state.attachment.take() {
            attachment.displace();
            state.queue.detach();
        }
        state.replica.owner = Some(from);
        state.replica.epoch = record.epoch();
        state.replica.inherited_from = record.inherited_from;
        state.replica.may_be_stale = false;
        state.expires_after = Duration::from_secs(record.expires_after_secs);
        state.will = record.will.as_ref().and_then(SavedWill::read);
        state.timer = None;
        state.promise = Promise::Written;
        state.queue.remember();
        state.exchanges.merge_ends(&record.exchanges);
        if state.writer.is_none() && !state.expires_after.is_zero() {
            state.persist_with(self.writer(session.id));
        }
        let changes = state.subscribe_as(record.subscriptions());
        let has_any = record.has_messages || state.queue.len() > 0 || state.exchanges.seen().next().is_some();
        let is_left_over = state.replica.is_partial && (has_moved || !state.replica.is_fetching);
        let may_lack_some = changes.are_new || is_left_over || ((has_moved || record.is_first) && has_any);
        state.replica.is_partial |= may_lack_some;
        state.replica.is_fetching |= may_lack_some;
        state.replica.fetches += u64::from(may_lack_some);
        let fetch = state.replica.fetches;
        let groups = state.leave_groups();
        state.changed();
        drop(state);
        drop(groups);
        self.subscriptions_changed(&session, changes);
        if may_lack_some {
            tokio::spawn(self.clone().fetch(session, from, fetch, record.is_first));
        }
    }

    /// Adds or removes one subscription of a replica.
    fn replicate_subscription(&self, from: NodeId, session: Arc<Session>, wanted: Wanted, has_ended: bool) {
        let mut state = session.state.lock();
        let mut changes = Changes::default();
        if state.replica.owner != Some(from) {
            return;
        }
        match has_ended {
            true => changes.gone.extend(state.unsubscribe(&wanted.place())),
            false => state.subscribe_too(wanted, &mut changes),
        }
        // Reuse the fetch in progress, if any, for subscriptions that arrive in the meantime.
        let must_fetch = changes.are_new && !state.replica.is_fetching;
        if changes.are_new {
            state.replica.is_partial = true;
            state.replica.is_fetching = true;
            state.replica.wants_more = true;
        }
        drop(state);
        self.subscriptions_changed(&session, changes);
        if must_fetch {
            self.compare(session);
        }
    }

    /// Starts resynchronizing a replica with its owner.
    pub(super) fn compare(&self, session: Arc<Session>) {
        let (owner, fetch) = {
            let mut state = session.state.lock();
            state.replica.fetches += 1;
            (state.replica.owner, state.replica.fetches)
        };
        if let Some(owner) = owner {
            tokio::spawn(self.clone().fetch(session, owner, fetch, false));
        }
    }

    /// Subscribes so that no later message is missed, and then merges the owner's snapshot. For `has_missed_some`, see
    /// [`follow`](State::follow).
    async fn fetch(self, session: Arc<Session>, owner: NodeId, fetch: u64, has_missed_some: bool) {
        let is_wanted = |state: &State| state.replica.owner == Some(owner) && state.replica.fetches == fetch;
        loop {
            {
                let mut state = session.state.lock();
                if !is_wanted(&state) {
                    return;
                }
                state.replica.wants_more = false;
            }
            self.clone().subscribe_all(vec![session.clone()]).await;
            if session.state.lock().replica.wants_more {
                continue;
            }
            let Ok(found) = self.replication().fetch(owner, &session.name).await else {
                tokio::time::sleep(RETRY).await;
                continue;
            };
            let has_more = {
                let mut state = session.state.lock();
                if !is_wanted(&state) || state.replica.wants_more {
                    continue;
                }
                state.replica.is_fetching = false;
                state.replica.is_partial = found.is_none();
                found.is_some_and(|found| state.follow(found, has_missed_some))
            };
            if has_more {
                self.replication().offer(owner, &session.name).await;
            }
            return;
        }
    }

    /// Fetches the messages that a replica has and this gateway, the owner, lacks. That happens when the owner was too
    /// slow for their publishers, or was presumed dead.
    pub(crate) async fn complete(self, replica: NodeId, name: SessionName) {
        tokio::time::sleep(IN_TRANSIT_GRACE).await;
        let Ok(Some(found)) = self.replication().fetch(replica, &name).await else { return };
        let Some(session) = self.known(&name) else { return };
        let mut state = session.state.lock();
        if !state.replica.is_owner() {
            return;
        }
        if let Some(history) = &mut state.queue.history {
            history.queued.extend(found.queued.iter());
        }
        for SavedDelivery { delivery, .. } in found.queue {
            let Delivery { message, quality, retain, identifiers, .. } = delivery;
            // Skip messages that are completed, or that an original owner receives directly from the
            // publisher's outbox.
            if message.position.is_some_and(|position| {
                state.is_original()
                    || state.queue.has_completed(position)
                    || found.completed.contains(position)
            }) {
                continue;
            }
            let key = message.key();
            // The queue rejects duplicates.
            let Pushed::Queued { number, .. } =
                state.queue.push(Incoming { message, quality, retain, identifiers })
            else {
                continue;
            };
            if quality == Quality::ExactlyOnce && self.replication().has_replicas() {
                state.queue.hold_unreplicated(number);
                self.replication().notify(|| Note::Numbered { of: Of::from(&name), message: key, number });
            }
            if let Some((writer, delivery)) = state.writer.as_ref().zip(state.queue.newest().cloned()) {
                writer.moved(SavedDelivery { delivery, is_received: false });
            }
        }
        state.wake();
    }

    /// Handles a replica's acknowledgement of a note.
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
                state.replica.is_replicated = true;
                notify(Note::Session(SavedSession { is_first: true, ..state.record() }));
            }
            state.wake();
        }
    }

    /// Returns a snapshot of a session, without its subscriptions.
    pub(crate) fn snapshot(&self, name: &SessionName) -> Option<Snapshot> {
        Some(self.known(name)?.state.lock().snapshot())
    }

    /// Updates the router after a session has [adopted](State::subscribe_as) another gateway's subscriptions.
    pub(super) fn subscriptions_changed(&self, session: &Arc<Session>, changes: Changes) {
        changes.other.iter().for_each(|wanted| self.router().put(session, wanted));
        for Subscribed { wanted, interest } in changes.gone {
            self.router().unsubscribe(session, &wanted, interest);
        }
    }

    /// Returns the named session, or creates one that counts as stale until its state is known.
    pub(super) fn known_or_new(&self, name: &SessionName) -> Arc<Session> {
        self.known(name).unwrap_or_else(|| {
            let rights = Arc::new(Rights::new(self.node(), &name.user));
            let session = self.make(name, rights, self.limits(u16::MAX));
            session.state.lock().replica.may_be_stale = true;
            self.add(session)
        })
    }
}

impl State {
    /// Returns whether this gateway has to replicate the session, because it is persistent or has a will.
    pub(super) fn needs_replication(&self) -> bool {
        self.replica.is_owner() && (self.promise == Promise::Written || self.will.is_some())
    }

    /// Returns whether the client may have moved to a gateway that will not notify this one.
    pub(super) fn is_abandoned(&self) -> bool {
        let was_taken =
            self.replica.is_owner() && self.replica.is_partial && self.since.elapsed() < RECENT_TAKEOVER;
        self.attachment.is_none() && (self.replica.may_be_stale || was_taken)
    }

    /// Returns whether ending `epoch` also ends this session. If so, drops the will, since the owner publishes it.
    fn forget_if_older(&mut self, epoch: Epoch) -> bool {
        let is_over = self.replica.epoch <= epoch;
        if is_over {
            self.will = None;
        }
        is_over
    }

    /// Removes a message that the client has completed at the owner.
    fn is_done(&mut self, message: u64, span: Option<Span>) {
        span.into_iter().for_each(|span| self.complete(span));
        self.queue.note_done(message);
        if let Some(number) = self.replica.numbers.remove(&message) {
            self.replica.received.remove(&number);
        }
        if let Some(delivery) = self.queue.take_message(message)
            && let Some(writer) = &self.writer
        {
            writer.taken(delivery.number);
        }
    }

    /// Returns a snapshot without subscriptions. Deliveries carry the numbers that the client may have seen.
    pub(super) fn snapshot(&self) -> Snapshot {
        let ReplicaState { owner, may_be_stale, is_partial, numbers, received, .. } = &self.replica;
        let saved = |(delivery, is_received): (&Delivery, bool)| {
            let mut saved = SavedDelivery { delivery: delivery.clone(), is_received };
            if owner.is_some() {
                let number = numbers.get(&delivery.message.key());
                saved.delivery.repeated = number.is_some();
                saved.delivery.number = number.copied().unwrap_or(delivery.number);
                saved.is_received = number.is_some_and(|number| received.contains(number));
            }
            saved
        };
        let history = self.queue.history.as_deref();
        Snapshot {
            queued: history.map(|history| history.queued.clone()).unwrap_or_default(),
            completed: history.map(|history| history.completed.clone()).unwrap_or_default(),
            record: self.head(),
            may_be_stale: *may_be_stale,
            is_partial: *is_partial,
            queue: self.queue.to_confirm().map(saved).collect(),
            seen: self.exchanges.seen().collect(),
            done: self.queue.done().collect(),
        }
    }

    /// Prepares the queue for an owner that started a new session, if this gateway has served its client before.
    pub(super) fn hand_over_as_predecessor(&mut self) {
        if self.replica.owner.is_some()
            || self.replica.was_replica
            || self.replica.inherited_from.is_some()
            || !self.is_persistent()
        {
            return;
        }
        self.replica.is_predecessor = true;
        let mut own = self.snapshot();
        for SavedDelivery { delivery, .. } in &mut own.queue {
            delivery.message = Arc::new(delivery.message.without_position());
        }
        self.refill(vec![own]);
    }

    /// Turns the session into a replica of `owner`. Drop the result only after unlocking the session.
    pub(super) fn follow_to(&mut self, owner: NodeId) -> Vec<Interest> {
        self.set_original(false);
        let own = self.snapshot();
        self.replica.leave();
        self.release_quotas();
        self.replica.owner = Some(owner);
        self.timer = None;
        self.will = None;
        self.follow(own, false);
        self.changed();
        self.leave_groups()
    }

    /// Merges the owner's snapshot into this replica, and returns whether the replica has messages that the owner
    /// lacks. `has_missed_some` means that the client may have completed messages without this replica being notified.
    fn follow(&mut self, owner: Snapshot, has_missed_some: bool) -> bool {
        let are_once = |saved: &&SavedDelivery| saved.delivery.quality == Quality::ExactlyOnce;
        for SavedDelivery { delivery, is_received } in owner.queue.iter().filter(are_once) {
            self.replica.numbers.insert(delivery.message.key(), delivery.number);
            if *is_received {
                self.replica.received.insert(delivery.number);
            }
        }
        self.exchanges.restore(owner.seen.iter().copied(), &owner.record.exchanges);
        let mut own = self.snapshot();
        let left_over = self.replica.left_over.take();
        let has_forgotten = owner.done.len() as u64 >= DONE_MAX;
        if let Some(left_over) = left_over.filter(|_| has_forgotten) {
            // Drop restored QoS 2 messages without a position, since the client may have completed them.
            // Duplicates are acceptable at lower QoS levels.
            own.queue.retain(|SavedDelivery { delivery, .. }| {
                delivery.message.position.is_some()
                    || delivery.quality != Quality::ExactlyOnce
                    || !left_over.contains(&delivery.message.key())
            });
        } else if has_missed_some && has_forgotten {
            // Drop messages without a position that predate the owner's history, since they may have been completed.
            let is_done = |saved: &SavedDelivery| owner.done.contains(&saved.delivery.message.key());
            let from = own.queue.iter().position(is_done).unwrap_or(own.queue.len());
            let _ = own.queue.extract_if(..from, |saved| saved.delivery.message.position.is_none()).count();
        }
        let of_owner = owner.queue.iter().map(|saved| saved.delivery.message.key());
        let known: BTreeSet<u64> = of_owner.chain(owner.done.iter().copied()).collect();
        let has_more = own.queue.iter().map(|saved| &saved.delivery.message).any(|message| {
            let is_covered = |position| owner.record.is_original || owner.completed.contains(position);
            !known.contains(&message.key()) && !message.position.is_some_and(is_covered)
        });
        self.refill(vec![owner, own]);
        has_more
    }

    /// Returns whether a replica's oldest message has waited longer than [`STUCK_AFTER`], once per message.
    pub(super) fn is_stuck(&mut self) -> bool {
        let oldest = self.queue.to_confirm().next().map(|(delivery, _)| delivery.message.key());
        match &mut self.replica.oldest {
            Some((known, since)) if Some(*known) == oldest => {
                since.take_if(|since| since.elapsed() > STUCK_AFTER).is_some()
            }
            known => {
                *known = oldest.map(|oldest| (oldest, Some(Instant::now())));
                false
            }
        }
    }

    /// Makes this gateway the owner, and merges its own state with the snapshots in `found`.
    pub(super) fn settle(&mut self, found: Vec<Snapshot>) -> Changes {
        let mut all = found;
        all.push(self.snapshot());
        sort(&mut all);
        let Snapshot { record, may_be_stale, seen, .. } = &all[0];
        let own = (self.replica.epoch.stamp, self.replica.may_be_stale, self.head().is_copy);
        let is_known = (record.stamp, *may_be_stale, record.is_copy) == own;
        let changes = if is_known { Changes::default() } else { self.subscribe_as(record.subscriptions()) };
        if !is_known {
            self.expires_after = Duration::from_secs(record.expires_after_secs);
        }
        // The first snapshot is the most recent, so apply it last.
        all.iter().rev().for_each(|snapshot| self.exchanges.merge_ends(&snapshot.record.exchanges));
        self.exchanges.restore(seen.iter().copied(), &record.exchanges);
        self.replica.epoch = Epoch { stamp: record.stamp.saturating_add(1), fraction: record.fraction };
        self.replica.owner = None;
        self.replica.was_replica = false;
        self.replica.left = None;
        self.replica.may_be_stale = false;
        self.replica.is_partial = false;
        self.replica.is_fetching = false;
        self.replica.left_over = None;
        self.replica.is_predecessor = false;
        self.refill(all);
        self.replica.numbers.clear();
        self.replica.received.clear();
        changes
    }

    /// Drops the messages restored from disk, and keeps those that have arrived since.
    fn drop_left_over(&mut self) {
        let left_over = self.replica.left_over.replace(BTreeSet::new()).unwrap_or_default();
        let mut own = self.snapshot();
        own.queue.retain(|SavedDelivery { delivery, .. }| {
            delivery.message.position.is_some() || !left_over.contains(&delivery.message.key())
        });
        self.refill(vec![own]);
    }

    /// Removes all QoS 1 and 2 messages from the queue and the disk.
    fn clear(&mut self) {
        let old = self.queue.take_all();
        if let Some(writer) = &self.writer {
            old.iter().for_each(|saved| writer.taken(saved.delivery.number));
        }
    }

    /// Replaces the queue's contents with the merged `snapshots`.
    fn refill(&mut self, snapshots: Vec<Snapshot>) {
        self.clear();
        let Combined { mut given, waiting, done, queued, completed } = combine(snapshots);
        completed.iter().for_each(|span| self.complete(span));
        if let Some(history) = &mut self.queue.history {
            history.queued = queued;
        }
        // A replica has no deliveries in flight.
        let first = if self.replica.owner.is_some() { std::mem::take(&mut given) } else { Vec::new() };
        self.queue.restore(given);
        for Delivery { message, quality, retain, identifiers, .. } in
            first.into_iter().map(|saved| saved.delivery).chain(waiting)
        {
            self.queue.push(Incoming { message, quality, retain, identifiers });
        }
        if let Some(writer) = &self.writer {
            let saved = |(delivery, is_received): (&Delivery, bool)| SavedDelivery {
                delivery: delivery.clone(),
                is_received,
            };
            self.queue.to_confirm().map(saved).for_each(|saved| writer.moved(saved));
        }
        for message in done {
            if !self.queue.has_had(message) {
                self.queue.note_done(message);
            }
        }
    }
}
