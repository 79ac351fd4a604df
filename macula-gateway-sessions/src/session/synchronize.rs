//! Compares a replica with its owner's copy until neither lacks anything.
//!
//! [`Convergence`] decides when to fetch or offer messages.
//!
//! A gateway deletes a copy that is no longer needed only after such a comparison, when the owner has all of it on disk.

use std::sync::Arc;
use std::time::Duration;

use macula::NodeId;
use macula_proto::erase::boxed;
use parking_lot::MutexGuard;
use tokio::time::{Instant, sleep};

use super::comparison::{Comparison, Duties};
use super::replication::{Part, Snapshot};
use super::resent::later_runs;
use super::sessions::Sessions;
use super::state::{Session, SessionState};
use crate::delivery::SessionName;
use crate::protocol::{Convergence, Decision, NextRound, ReplicaFacts, RoundOutcome};

/// Delay before asking an owner again that has not answered, or is not ready.
const RETRY_DELAY: Duration = Duration::from_secs(1);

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
    convergence: Convergence,
    /// Whether the owner has merged this replica's losses.
    has_recounted: bool,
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
            convergence: Convergence::new(!is_leaving || self.replication().is_replica_for(&owner)),
            has_recounted: false,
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
        self.lock_if_current(&self.session)
    }

    fn lock_if_current<'a>(&self, session: &'a Arc<Session>) -> Option<MutexGuard<'a, SessionState>> {
        self.sessions.known(&session.name).filter(|known| Arc::ptr_eq(known, session))?;
        let state = session.state.lock();
        let is_current = state.replica.as_ref().is_some_and(|it| it.synchronization == Some(self.id));
        (is_current && state.ownership.follows() == Some(self.owner)).then_some(state)
    }

    /// Compares the copies once and acts on the result. Returns the delay before the next round, if one is needed.
    async fn round(&mut self) -> Option<Duration> {
        if std::mem::take(&mut self.state()?.replica().has_new_subscription) {
            self.convergence.on_new_subscription();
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
        self.reconcile(&found).await
    }

    /// Fetches and offers messages, given the summary of the `owner`.
    async fn reconcile(&mut self, owner: &Snapshot) -> Option<Duration> {
        let has_yielded = self.state()?.replica().has_yielded;
        self.state()?.follow_owner(owner);
        let difference =
            self.session.inventoried().await?.comparison().difference(owner, self.convergence.remaining());
        let lacks_nothing = difference.missing.is_empty();
        let facts = self.facts(owner, has_yielded)?;
        let plan = self.convergence.on_comparison(difference, facts);

        let has_fetched = plan.must_fetch && self.sessions.transfer(&self.session, self.owner).await;
        // An older owner would queue the messages again if they are in its spill.
        if plan.must_offer && (has_yielded || owner.lists_all()) {
            let is_answered =
                self.sessions.replication().offer(self.owner, &self.session.name, has_yielded).await;
            let mut state = self.state()?;
            state.replica().has_yielded &= !is_answered;
            state.queue.remember().forget_inventory();
        }
        let is_counted = self.recount(owner).await?;

        let session = self.session.clone();
        let mut state = self.lock_if_current(&session)?;
        if state.replica().has_new_subscription {
            return Some(Duration::ZERO);
        }
        if has_fetched || lacks_nothing {
            state.ownership.set_partial(false);
        }
        let is_leaving = state.replica().is_former_owner || state.replica().is_retiring;
        let outcome = RoundOutcome {
            has_fetched,
            is_counted,
            is_stored: owner.is_stored(),
            is_leaving,
            backlog: state.backlog(),
        };
        match self.convergence.on_outcome(plan, outcome) {
            NextRound::After(delay) => return Some(delay),
            NextRound::Converged => self.finish(state),
            NextRound::Abandoned => {}
        }
        None
    }

    fn facts(&self, owner: &Snapshot, has_yielded: bool) -> Option<ReplicaFacts> {
        let mut state = self.state()?;
        let has_missed = state.losses.missed > 0 && owner.is_self_sufficient();
        Some(ReplicaFacts {
            elapsed: self.begun.elapsed(),
            has_yielded,
            has_holes: has_missed || state.comparison().has_holes(owner),
            is_new: state.ownership.is_partial() && state.spill.is_empty(),
        })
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
        let node = self.replication.node().clone();
        let removed = self.remove_queued(|backlog, delivery| {
            let message = &delivery.message;
            // A publisher that has crashed may have forgotten the message before sending it to the owner.
            let is_overtaken_from = |start| backlog.is_overtaken(&message.with_position(start), &known);
            !duties.must_forward(delivery)
                && !backlog.is_in(message, &known)
                && (duties.provenance(delivery).is_none()
                    || backlog.is_overtaken(message, &known)
                    || later_runs(&node, message).into_iter().any(is_overtaken_from))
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
