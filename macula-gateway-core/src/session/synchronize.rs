//! Compares a replica with its owner's copy until neither lacks anything.
//!
//! Both get their messages from the publishers, so most differences are messages in transit. The replica acts on a difference
//! that has stopped shrinking: it fetches what it lacks, and asks the owner to fetch the rest.
//!
//! A gateway deletes a copy that is no longer needed only after such a comparison, when the owner has all of it on disk.

use std::sync::Arc;
use std::time::Duration;

use macula::NodeId;
use macula_proto::Backoff;
use macula_proto::erase::boxed;
use parking_lot::MutexGuard;
use tokio::time::{Instant, sleep};

use super::comparison::{Comparison, Difference, Duties};
use super::replication::{Part, Snapshot};
use super::sessions::Sessions;
use super::state::{Session, SessionState};
use crate::delivery::SessionName;
use crate::protocol::Decision;

/// Time allowed for a difference to shrink.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Time for which a replica with holes leaves it to the publishers to supply its owner.
const FORWARDING_TIME: Duration = Duration::from_secs(45);

/// Delay before asking an owner again that has not answered, or is not ready.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Delay while offers or transfers have no effect.
const BACKOFF: Backoff = Backoff::new(SETTLE_TIME, Duration::from_secs(256));

/// Number of such attempts after which a replica gives up, unless it is a former owner or is retiring.
const ATTEMPTS_MAX: u32 = 7;

/// Time allowed for a gateway that has taken a session to become its owner.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);

/// Minimum interval between two comparisons that a departing owner causes.
const DEPARTURE_INTERVAL: Duration = Duration::from_secs(60);

/// One series of comparisons.
struct Synchronization {
    sessions: Sessions,
    session: Arc<Session>,
    owner: NodeId,
    id: u64,
    begun: Instant,
    /// Whether the replica has yet to get all of the owner's messages.
    is_fetching: bool,
    /// Whether the owner has merged this replica's losses.
    has_recounted: bool,
    /// The part of the first difference that the last comparison has left.
    remaining: Option<Difference>,
    /// Number of offers and transfers since the replica's backlog last shrank, and its size at that time.
    attempts: (u32, u64),
}

impl Sessions {
    /// Starts comparing a replica with its owner's copy, in place of an earlier comparison.
    pub(super) fn resynchronize(&self, session: Arc<Session>) {
        let mut state = session.state.lock();
        let Some(owner) = state.ownership.follows() else { return };
        let id = rand::random();
        let replica = state.replica();
        replica.synchronization = Some(id);
        let is_leaving = replica.is_former_owner || replica.is_retiring;
        drop(state);
        let task = Synchronization {
            sessions: self.clone(),
            session,
            owner,
            id,
            begun: Instant::now(),
            is_fetching: !is_leaving || self.replication().is_replica_for(&owner),
            has_recounted: false,
            remaining: None,
            attempts: (0, 0),
        };
        tokio::spawn(boxed(self.node().closed().run_until_cancelled_owned(task.run())));
    }

    /// Returns how many of the `messages` that a departing gateway has for a session are missing here, and starts to fetch
    /// them.
    pub(super) fn missing_from(&self, departing: NodeId, name: &SessionName, messages: u64) -> u64 {
        let Some(session) = self.known(name) else { return messages };
        let mut state = session.state.lock();
        let missing = messages.saturating_sub(state.backlog());
        if state.is_receiving() {
            return missing.max(1);
        }
        if state.ownership.follows() != Some(departing) {
            // The session has moved on, and this gateway or another one owns it.
            return if state.ownership.is_unconfirmed() { messages } else { 0 };
        }
        if state.stored.writer.is_none() {
            return messages;
        }
        if missing > 0 && state.replica().departure.is_none_or(|at| at.elapsed() >= DEPARTURE_INTERVAL) {
            state.replica().departure = Some(Instant::now());
            state.queue.remember().take_shortfall();
            drop(state);
            let sessions = self.clone();
            tokio::spawn(boxed(async move { sessions.transfer(&session, departing).await }));
        }
        missing
    }
}

impl Synchronization {
    async fn run(mut self) {
        while let Some(delay) = self.round().await {
            sleep(delay).await;
        }
        if let Some(mut state) = self.state() {
            state.replica().synchronization = None;
        }
    }

    /// Returns the session's state, unless it has ended, has another owner, or a later comparison has begun.
    fn state(&self) -> Option<MutexGuard<'_, SessionState>> {
        self.sessions.known(&self.session.name).filter(|known| Arc::ptr_eq(known, &self.session))?;
        let state = self.session.state.lock();
        let is_current = state.replica.as_ref().is_some_and(|it| it.synchronization == Some(self.id));
        (is_current && state.ownership.follows() == Some(self.owner)).then_some(state)
    }

    /// Compares the copies once and acts on the result. Returns the delay before the next round, if one is needed.
    async fn round(&mut self) -> Option<Duration> {
        if std::mem::take(&mut self.state()?.replica().has_new_subscription) {
            self.is_fetching = true;
            self.remaining = None;
        }
        // Subscribe first, so that no later message is missed.
        self.sessions.clone().subscribe_all(vec![self.session.clone()]).await;
        if self.state()?.replica().has_new_subscription {
            return Some(Duration::ZERO);
        }
        let replication = self.sessions.replication().clone();
        let found = match replication.fetch(self.owner, &self.session.name, Part::Summary).await {
            Ok(Some(found)) if !found.record.is_copy && !found.may_be_stale => found,
            Ok(found) if found.as_ref().is_none_or(|it| it.record.is_copy) => return self.on_owner_gone(),
            _ => return Some(RETRY_DELAY),
        };
        if found.record.precedes(self.state()?.ownership.claim().clean_start) {
            return None;
        }
        let has_yielded = self.state()?.replica().has_yielded;
        self.state()?.follow_owner(&found);
        let difference =
            self.session.inventoried().await?.comparison().difference(&found, self.remaining.as_ref());
        let previous = self.remaining.replace(difference.clone()).unwrap_or_default();

        // Publishers that are cut off may have messages for a gateway that has yielded, even if that has none.
        let has_surplus = !difference.surplus.is_empty() || difference.has_unseen || has_yielded;
        // Publishers may still deliver to the owner what this replica has missed or dropped.
        let has_missed = self.state()?.losses.missed > 0 && found.is_self_sufficient();
        let may_overtake = self.begun.elapsed() < FORWARDING_TIME
            && (has_missed || self.state()?.comparison().has_holes(&found));
        let must_offer = has_yielded
            || difference.has_unseen
            || (has_surplus && !may_overtake && difference.surplus == previous.surplus);
        self.is_fetching &= !difference.missing.is_empty();
        let is_new = self.state().is_some_and(|state| state.ownership.is_partial() && state.spill.is_empty());
        let must_fetch = self.is_fetching && (is_new || difference.missing == previous.missing);
        let has_fetched = must_fetch && self.sessions.transfer(&self.session, self.owner).await;
        self.is_fetching &= !has_fetched;
        // An older owner would queue the messages again if they are in its spill.
        if must_offer && (has_yielded || found.lists_all()) {
            let is_answered = replication.offer(self.owner, &self.session.name, has_yielded).await;
            let mut state = self.state()?;
            state.replica().has_yielded &= !is_answered;
            state.queue.remember().forget_inventory();
        }

        let is_counted = self.recount(&found).await?;

        let mut state = self.state()?;
        if state.replica().has_new_subscription {
            return Some(Duration::ZERO);
        }
        if has_fetched || difference.missing.is_empty() {
            state.ownership.set_partial(false);
        }
        if !has_surplus && !self.is_fetching && is_counted && found.is_stored() {
            self.finish(state);
            return None;
        }
        drop(state);
        if must_offer || must_fetch || !is_counted { self.back_off() } else { Some(SETTLE_TIME) }
    }

    /// Passes on the losses and deliveries that the `owner` has not counted, and returns whether none are left.
    async fn recount(&mut self, owner: &Snapshot) -> Option<bool> {
        let counts = self.state()?.losses.tracked().counts();
        if self.has_recounted || owner.lost().is_none_or(|lost| lost.counts() == counts) {
            return Some(true);
        }
        self.has_recounted = self.sessions.replication().recount(self.owner, &self.session.name).await;
        Some(self.has_recounted)
    }

    /// Returns the delay after an offer or a transfer. A replica that gives up keeps its messages, and tries again when they
    /// hold up its queue.
    fn back_off(&mut self) -> Option<Duration> {
        let (backlog, must_succeed) = {
            let mut state = self.state()?;
            (state.backlog(), state.replica().is_former_owner || state.replica().is_retiring)
        };
        let attempts = if backlog < self.attempts.1 { 0 } else { self.attempts.0 };
        self.attempts = (attempts.saturating_add(1), backlog);
        self.remaining = None;
        (must_succeed || attempts < ATTEMPTS_MAX).then(|| BACKOFF.nth(attempts))
    }

    /// Records that the owner needs nothing from this copy, and deletes it if it is no longer wanted.
    fn finish(&self, mut state: MutexGuard<'_, SessionState>) {
        let replica = state.replica();
        replica.synchronization = None;
        replica.is_former_owner = false;
        if std::mem::take(&mut replica.is_retiring) && state.ownership.is_unwanted() {
            self.sessions.carry_out(&self.session, state, Decision::End);
        }
    }

    /// Handles the answer that the owner has ended the session, has passed it on, or has yet to take it.
    fn on_owner_gone(&self) -> Option<Duration> {
        let mut state = self.state()?;
        let is_former_owner = state.replica().is_former_owner;
        if is_former_owner && self.begun.elapsed() < HANDOVER_TIMEOUT {
            return Some(RETRY_DELAY);
        }
        state.ownership.set_partial(true);
        if is_former_owner || (state.replica().is_retiring && !state.comparison().surplus().is_empty()) {
            // Look for the session's current owner.
            state.ownership.reconsider();
            state.take_over();
            self.sessions.own_without_client(&self.session, &mut state);
        } else if state.replica().is_retiring {
            self.sessions.carry_out(&self.session, state, Decision::End);
        }
        None
    }
}

impl SessionState {
    /// Applies the owner's summary to a replica.
    fn follow_owner(&mut self, owner: &Snapshot) {
        self.merge_completed(owner);
        // An owner whose disk has gone back in time does not know the client's latest exchanges.
        if owner.record.epoch() >= self.ownership.claim().epoch {
            self.adopt_numbers(owner);
            self.exchanges.restore(owner.seen.iter().copied(), &owner.record.exchanges);
        }
        if !owner.is_self_sufficient() {
            self.subscriptions.age();
        }
        self.drop_unowed(owner);
    }

    /// Deletes the messages that a replica need not forward, and that its owner has left out.
    pub(super) fn drop_unowed(&mut self, owner: &Snapshot) {
        if !owner.lists_all() {
            return;
        }
        let known = owner.known_spans(&self.queue);
        let duties = Duties::of(self.replica.as_deref(), &self.subscriptions);
        let removed = self.remove_queued(|backlog, delivery| {
            let message = &delivery.message;
            !duties.must_forward(delivery)
                && !backlog.is_in(message, &known)
                && (duties.provenance(delivery).is_none() || backlog.is_overtaken(message, &known))
        });
        if !removed.is_empty() {
            self.queue.remember().forget_inventory();
        }
    }

    fn comparison(&mut self) -> Comparison<'_> {
        self.stored.identify_queue(&mut self.queue);
        Comparison::new(&self.queue, self.spill.messages(), &self.subscriptions, self.replica.as_deref())
    }
}
