//! Carries out changes of a session's owner, which [`Ownership`](crate::protocol::Ownership) decides.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula::NodeId;
use macula_proto::erase::boxed;
use parking_lot::MutexGuard;
use tokio::time::timeout;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::Promise;
use super::history::Backlogs;
use super::replication::{NamedClaim, Note, Of, Snapshot};
use super::sessions::Sessions;
use super::shortfall::Shortfall;
use super::spill_copy::SpillCopy;
use super::state::Charges;
use super::state::{Session, SessionState};
use crate::clock::Moment;
use crate::delivery::SessionName;
use crate::protocol::{Claim, Decision, Duty, Leftover};

/// How long a client waits for this gateway to re-establish a transferred session's subscriptions. Other
/// gateways receive its messages in the meantime.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Time allowed for a waiting client to attach to its transferred session.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between queries for the owners of sessions whose ownership is uncertain.
const QUERY_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of sessions per query.
const QUERY_SESSIONS_MAX: usize = 200;

impl Sessions {
    /// Fetches a connecting client's session from the other gateways, unless this one owns it. Returns whether
    /// all of them have answered.
    pub(super) async fn acquire(&self, name: &SessionName) -> bool {
        if self.known(name).is_some_and(|session| session.state.lock().ownership.is_settled()) {
            return true;
        }
        // Spawn a task so that the transfer finishes even if the client disconnects. A partially transferred
        // session would otherwise be treated as complete.
        tokio::spawn(boxed(self.clone().acquire_now(name.clone()))).await.unwrap_or(false)
    }

    async fn acquire_now(self, name: SessionName) -> bool {
        let known = self.known(&name);
        let is_complete =
            known.as_ref().is_some_and(|session| session.state.lock().ownership.is_complete_replica());
        let (found, have_all_answered) = self.replication().find(&name, known.is_some(), is_complete).await;
        self.adopt(&name, known, is_complete, found).await;
        have_all_answered
    }

    /// Makes this gateway the owner of a session, given the snapshots of other gateways. `known` is its own copy from
    /// before it asked them, and `is_complete` means that this was an up-to-date replica.
    pub(super) async fn adopt(
        &self,
        name: &SessionName,
        known: Option<Arc<Session>>,
        is_complete: bool,
        found: Vec<(NodeId, Snapshot)>,
    ) {
        for (_, snapshot) in &found {
            self.node().operator().proxy().follow_outbox_marks(&snapshot.outbox_marks);
        }
        if found.is_empty() && self.known(name).is_none() {
            return;
        }
        let previous = found.iter().find(|(_, snapshot)| !snapshot.record.is_copy).or(found.first());
        let former_owners = found.iter().filter(|(_, snapshot)| !snapshot.record.is_copy).map(|(id, _)| *id);
        let followed = known.and_then(|session| session.state.lock().ownership.follows());
        let previous = previous.map(|(id, _)| *id).filter(|_| !is_complete);
        let adopted = former_owners.chain(followed).chain(previous).collect();
        let current = found.iter().filter(|(_, snapshot)| !snapshot.may_be_stale);
        let largest = current.map(|(id, it)| (*id, it.backlog_size())).max_by_key(|(_, size)| size.spilled);
        let session = self.known_or_new(name);
        let (changes, copy) = {
            let mut state = session.state.lock();
            if state.ownership.is_settled() {
                // Another connection from the same client has already acquired the session.
                return;
            }
            state.promise = Promise::Written;
            state.queue.remember();
            state.await_backlogs();
            let changes = state.acquire(found.into_iter().map(|(_, snapshot)| snapshot).collect());
            if let Some(will) = &mut state.will {
                will.delay = will.delay.max(ATTACH_TIMEOUT);
            }
            self.own_without_client(&session, &mut state);
            if state.stored.writer.is_none() && largest.is_some_and(|(_, size)| size.spilled > 0) {
                state.persist_with(self.writer(session.id));
            }
            (changes, largest.and_then(|(source, size)| self.plan_copy(&mut state, source, size, false)))
        };
        let are_new = changes.are_new;
        self.subscriptions_changed(&session, changes);
        self.request_backlogs(&session, adopted, are_new);
        let subscribing = tokio::spawn(boxed(self.clone().subscribe_all(vec![session.clone()])));
        let _ = timeout(SUBSCRIBE_TIMEOUT, subscribing).await;
        // Messages that arrived between the snapshot and the subscriptions must precede the later ones.
        if let Some(previous) = previous
            && let Ok(Ok(Some(latest))) =
                timeout(SUBSCRIBE_TIMEOUT, self.replication().fetch(previous, name)).await
        {
            let mut state = session.state.lock();
            if state.ownership.is_owner() && state.attachment.is_none() {
                state.merge_previous_owner(latest);
            }
        }
        copy.into_iter().for_each(SpillCopy::spawn);
    }

    /// Returns a snapshot of a session whose client has connected to `to`, and keeps the session as a replica.
    pub(crate) fn hand_over(&self, to: NodeId, name: &SessionName) -> Option<Snapshot> {
        let session = self.known(name)?;
        let mut state = session.state.lock();
        if state.disconnect() {
            self.moves().record(name, to);
            self.connection_ended(&mut state, true);
        }
        if state.expires_after.is_zero() && !state.ownership.is_unconfirmed() {
            // The session ends with its connection, whose gateway has just published the will.
            self.carry_out(&session, state, Decision::End);
            return None;
        }
        let snapshot = Snapshot { record: state.record(), ..state.snapshot() };
        if let Decision::Follow(leftover) = state.ownership.on_take(to, self.replication().uptime()) {
            state.become_replica(leftover);
            state.adopt_numbers(&snapshot);
            state.replica().is_unclaimed |= state.spill.is_unknown();
            leave_groups(state);
        }
        Some(snapshot)
    }

    /// Returns a claim for each session whose client has connected to this gateway within `age_max`.
    pub(super) fn claims(&self, age_max: Duration) -> Vec<NamedClaim> {
        let since = self.replication().uptime().saturating_sub(age_max);
        let claim = |session: Arc<Session>| {
            let state = session.state.lock();
            let claim = Claim { is_original: state.is_original(), ..state.ownership.claim() };
            state
                .ownership
                .has_connected_since(since)
                .then(|| NamedClaim { of: Of::from(&session.name), claim })
        };
        self.all().into_iter().filter_map(claim).collect()
    }

    /// Handles the report of a connection at another gateway.
    pub(super) fn on_claim(&self, from: NodeId, name: &SessionName, claim: Claim) {
        let Some(session) = self.known(name) else { return };
        let mut state = session.state.lock();
        let is_persistent = state.is_persistent();
        let unreleased = state.unreleased(from);
        let was_at_home = state.is_at_home();
        let was_owner = !state.ownership.is_copy();
        let decision = state.ownership.on_claim(from, claim, is_persistent, self.replication().uptime());
        if matches!(decision, Decision::Follow(_)) {
            state.replica().has_yielded |= was_at_home;
            state.replica().is_unclaimed |= was_owner;
            self.replication().report_unreleased(from, name, unreleased);
        }
        self.carry_out(&session, state, decision);
    }

    /// Takes over the sessions whose owner has failed, and drops the replicas that other gateways now hold
    /// instead. See [`Ownership::review`](crate::protocol::Ownership::review).
    ///
    /// `has_newcomer` covers all gateways, and `has_new_contact` only those that may share sessions with this one.
    pub(crate) fn review_owners(
        &self,
        duty: impl Fn(&NodeId) -> Duty,
        has_newcomer: bool,
        has_new_contact: bool,
    ) {
        let mut taken = Vec::new();
        let mut departed = BTreeSet::new();
        for session in self.all() {
            let mut state = session.state.lock();
            let now = self.replication().uptime();
            if let Some(epoch) = state.ownership.poll_former_replicas(now) {
                self.replication().notify(|| Note::released(&session.name, epoch));
            }
            if has_newcomer {
                self.resume_copy(&mut state);
            }
            // A replica that is no longer needed stays until the owner has fetched its spilled messages.
            let is_lingering = state.spill.is_unshared()
                && state.ownership.follows().is_some_and(|owner| duty(&owner) == Duty::None);
            let duty = |owner: &NodeId| if is_lingering { Duty::Replicate } else { duty(owner) };
            let owner = state.ownership.follows().filter(|_| state.is_persistent());
            let decision = state.ownership.review(duty, has_new_contact, now);
            let decision = self.keep_unclaimed(&session, &mut state, decision);
            let is_stuck = decision == Decision::Nothing && state.is_stuck(is_lingering);
            self.carry_out(&session, state, decision);
            if is_stuck {
                self.resynchronize(session, false);
            } else if decision == Decision::TakeOver {
                departed.extend(owner);
                taken.push(session);
            }
        }
        self.inbox().adopt(departed);
        if !taken.is_empty() {
            tracing::info!(sessions = taken.len(), "took over the sessions of a departed gateway");
            tokio::spawn(boxed(self.clone().subscribe_all(taken)));
        }
    }

    /// Periodically asks whether other gateways own the sessions that this one has restored or taken over.
    ///
    /// `first_round` is dropped once all sessions have been queried and the reclaimed ones have subscribed again.
    pub(crate) async fn query_owners(self, mut first_round: Option<TaskTrackerToken>) {
        let query = |session: Arc<Session>| {
            let stamp = session.state.lock().ownership.query(self.replication().uptime());
            stamp.map(|stamp| (session, stamp))
        };
        while !self.node().closed().is_cancelled() {
            let uncertain: Vec<_> = self.all().into_iter().filter_map(query).collect();
            for batch in uncertain.chunks(QUERY_SESSIONS_MAX) {
                let queries = batch.iter().map(|(session, stamp)| (Of::from(&session.name), *stamp));
                let Ok(answers) = self.replication().have_owners(queries.collect()).await else { continue };
                let mut reclaimed = Vec::new();
                for ((session, _), has_rival) in batch.iter().zip(answers) {
                    let mut state = session.state.lock();
                    let decision = state.ownership.on_answers(has_rival, self.replication().uptime());
                    self.carry_out(session, state, decision);
                    if decision == Decision::Replicate {
                        reclaimed.push(session.clone());
                    }
                }
                self.clone().subscribe_all(reclaimed).await;
            }
            drop(first_round.take());
            tokio::time::sleep(QUERY_INTERVAL).await;
        }
    }

    /// Returns whether this gateway owns a session with at least `stamp`. If so, sends the record to `from`,
    /// which then offers its messages before it discards the session.
    pub(crate) fn on_query(&self, from: NodeId, name: &SessionName, stamp: u64) -> bool {
        let Some(session) = self.known(name) else { return false };
        let state = session.state.lock();
        let is_owner = state.ownership.owns_since(stamp);
        if is_owner {
            self.carry_out(&session, state, Decision::Correct(from));
        }
        is_owner
    }

    pub(super) fn carry_out(
        &self,
        session: &Arc<Session>,
        mut state: MutexGuard<'_, SessionState>,
        decision: Decision,
    ) {
        match decision {
            Decision::Nothing => {}
            Decision::DiscardWill => state.will = None,
            Decision::Replicate => {
                state.changed();
                state.replicate_numbers();
            }
            Decision::Correct(gateway) => {
                state.ownership.replicated();
                self.replication().notify_one(&gateway, Note::Session(state.record()));
            }
            Decision::Follow(leftover) => {
                state.become_replica(leftover);
                leave_groups(state);
                self.resynchronize(session.clone(), false);
            }
            Decision::TakeOver => {
                state.take_over();
                self.own_without_client(session, &mut state);
            }
            Decision::End => {
                state.will = None;
                drop(state);
                self.end_now(session);
            }
        }
    }

    /// Starts the will and expiry timer of a session that this gateway has just acquired.
    pub(super) fn own_without_client(&self, session: &Arc<Session>, state: &mut SessionState) {
        state.since = Moment::now();
        self.wait_for_client(session, state, Duration::ZERO);
        state.changed();
    }
}

/// Leaves a replica's shared subscriptions, which only the owner joins.
pub(super) fn leave_groups(mut state: MutexGuard<'_, SessionState>) {
    let memberships = state.leave_groups();
    // A group locks its sessions while it selects a member.
    drop(state);
    drop(memberships);
}

impl SessionState {
    /// Ends the connection, and returns whether there was one.
    fn disconnect(&mut self) -> bool {
        let Some(attachment) = self.attachment.take() else { return false };
        attachment.displace();
        self.queue.detach();
        true
    }

    /// Carries out [`Decision::Follow`].
    pub(super) fn become_replica(&mut self, leftover: Leftover) {
        self.disconnect();
        self.charges = Charges::default();
        self.set_original(false);
        self.replace_backlogs(Backlogs::None, Backlogs::default());
        self.will = None;
        self.timer = None;
        self.deferred.clear();
        self.replica.get_or_insert_default();
        match leftover {
            Leftover::Keep => {}
            Leftover::Discard => {
                self.clear_queue();
                self.clear_spill();
                self.replica().shortfall = Shortfall::default();
            }
            Leftover::DiscardRestored => self.discard_restored(),
            Leftover::Forward => {
                self.remove_positions();
                self.spill.mark_unknown();
            }
        }
        self.changed();
    }
}
