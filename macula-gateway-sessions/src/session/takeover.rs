//! Carries out changes of a session's owner, which [`Ownership`](crate::protocol::Ownership) decides.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use macula::NodeId;
use macula_proto::erase::boxed;
use parking_lot::MutexGuard;
use tokio::time::timeout;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::Promise;
use super::replication::{NamedClaim, Note, Snapshot, WireName};
use super::sessions::Sessions;
use super::state::{Session, SessionState};
use super::subscriptions::Changes;
use super::unreleased::unreleased;
use crate::delivery::SessionName;
use crate::protocol::{Claim, Decision, Duty, FoundCopy, HandoverPlan, OwnCopy, Shortfall};

/// How long a client waits for this gateway to re-establish a transferred session's subscriptions. Other
/// gateways receive its messages in the meantime.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Time allowed for a waiting client to attach to its transferred session.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between queries for the owners of sessions whose ownership is uncertain.
const QUERY_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of sessions per query.
const QUERY_SESSIONS_MAX: usize = 200;

/// A gateway's relation to a persistent session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    Replica,
    /// It has stood in for its successor, or is handing the session over.
    Owner,
    /// It has taken the session over from a third gateway, without its client.
    StandIn,
    /// It has served the client last, as far as it knows.
    Home,
}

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
        let (found, have_all_answered) = self.replication().find(&name, known.is_some()).await;
        self.adopt(&name, is_complete, found).await;
        have_all_answered
    }

    /// Makes this gateway the owner of a session, given the snapshots of other gateways. `is_complete` means that its
    /// own copy was an up-to-date replica.
    pub(super) async fn adopt(
        &self,
        name: &SessionName,
        is_complete: bool,
        mut found: Vec<(NodeId, Snapshot)>,
    ) {
        for (_, snapshot) in &found {
            self.node().operator().proxy().follow_outbox_marks(&snapshot.outbox_marks);
        }
        found.retain(|(_, snapshot)| !snapshot.record.precedes(self.clean_starts().of(name)));
        if found.is_empty() && self.known(name).is_none() {
            return;
        }
        let session = self.host().known_or_new(name);
        let mut changes = Changes::default();
        let Some((plan, shortfall)) = self.merge_found(&session, is_complete, found, &mut changes) else {
            return;
        };
        let HandoverPlan { adopted, holders, has_spill, has_owner, .. } = plan;
        let are_new = changes.are_new;
        self.host().subscriptions_changed(&session, changes);
        self.request_backlogs(&session, adopted, are_new);
        let subscribing = tokio::spawn(boxed(self.clone().subscribe_all(vec![session.clone()])));
        let _ = timeout(SUBSCRIBE_TIMEOUT, subscribing).await;
        // This includes the messages that have arrived between the snapshots and the subscriptions.
        let sessions = self.clone();
        let fetching = tokio::spawn(boxed(async move {
            let handover = boxed(sessions.finish_handover(&session, &holders, shortfall, has_owner));
            if has_spill {
                handover.await;
                return session.state.lock().end_fetching(&holders);
            }
            let outcome = select(handover, boxed(sessions.replication().until_unreachable(&holders))).await;
            session.resume_queue();
            if let Either::Right(((), handover)) = outcome {
                handover.await;
            }
        }));
        if !has_spill {
            let _ = timeout(SUBSCRIBE_TIMEOUT, fetching).await;
        }
    }

    /// Merges the snapshots into the session, unless another connection of the same client has already acquired it.
    /// Returns the remaining work, and the dropped messages that it may still recover.
    fn merge_found(
        &self,
        session: &Arc<Session>,
        is_complete: bool,
        mut found: Vec<(NodeId, Snapshot)>,
        changes: &mut Changes,
    ) -> Option<(HandoverPlan, Shortfall)> {
        let mut state = session.state.lock();
        if state.ownership.is_settled() {
            return None;
        }
        state.promise = Promise::Written;
        state.ownership.inherit_clean_start(found.iter().filter_map(|(_, it)| it.record.clean_start).max());
        let clean_start = state.ownership.claim().clean_start;
        found.retain(|(_, snapshot)| !snapshot.record.precedes(clean_start));
        if state.head().precedes(clean_start) {
            state.clear(changes);
        }
        found.sort_by_key(|(_, snapshot)| (snapshot.record.is_copy, snapshot.may_be_stale));
        let followed = state.ownership.follows();
        if let Some((_, owner)) = found.iter().find(|(id, it)| Some(*id) == followed && it.is_settled()) {
            state.drop_unowed(owner);
        }
        let mut shortfall = state.queue.remember().take_shortfall();
        // The replicas may have the messages that this gateway has lost in a restore.
        let has_gap = state.losses.missed > 0 && !state.ownership.is_copy() && !found.is_empty();
        let has_dropped = has_gap || !shortfall.is_empty();
        let copies: Vec<FoundCopy> =
            found.iter().map(|(gateway, snapshot)| describe(*gateway, snapshot)).collect();
        let mut plan = HandoverPlan::new(OwnCopy { followed, is_complete, has_dropped }, &copies);
        if !plan.has_owner {
            found.iter_mut().for_each(|(_, it)| shortfall.merge(std::mem::take(&mut it.dropped)));
        }
        // Messages may overflow the queue before the client is attached.
        if state.stored.writer.is_none() {
            state.persist_with(self.host().writer(session.id));
        }
        state.await_backlogs();
        state.spill.pause();
        let asked: Vec<NodeId> = found.iter().map(|(id, _)| *id).chain([self.node().node_id()]).collect();
        let is_at_home = state.acquire(
            &asked,
            found.into_iter().map(|(_, snapshot)| snapshot).collect(),
            has_dropped,
            changes,
        );
        let lacks_nothing = is_at_home && !has_gap;
        if has_gap {
            state.spill_queue_after(&[]);
        }
        if !changes.are_new {
            plan.skip_known_holders(lacks_nothing);
        }
        if plan.has_spill {
            state.pending.transfers.await_spills(&plan.holders);
        } else {
            state.queue.pause();
            state.resume_spill();
        }
        if let Some(will) = &mut state.will {
            will.delay = will.delay.max(ATTACH_TIMEOUT);
        }
        self.own_without_client(session, &mut state);
        let shortfall = if lacks_nothing { Shortfall::default() } else { shortfall };
        Some((plan, shortfall))
    }

    /// Returns a snapshot of a session whose client has connected to `to`, and keeps the session as a replica.
    pub(crate) fn hand_over(&self, to: NodeId, name: &SessionName) -> Option<Snapshot> {
        let session = self.known(name)?;
        let may_have_rival = self.replication().is_cut_off();
        let mut state = session.state.lock();
        if state.disconnect() {
            self.moves().record(name, to);
            self.connection_replaced(&mut state);
        }
        if state.expires_after.is_zero() && !state.ownership.is_unconfirmed() {
            // The session ends with its connection, whose gateway has just published the will.
            self.carry_out(&session, state, Decision::End);
            return None;
        }
        state.release_postponed();
        if state.ownership.follows() == Some(to) {
            // An owner that asks for its session may have lost it, and then has received none of its messages.
            state.subscriptions.age();
        }
        let dropped = state.queue.remember().shortfall().clone();
        let mut snapshot = Snapshot { dropped, may_have_rival, ..state.snapshot() };
        snapshot.record.subscriptions = state.record().subscriptions;
        if let Decision::Follow(_) = state.ownership.on_take(to, self.replication().uptime()) {
            state.become_replica(Standing::Owner);
            state.adopt_numbers(&snapshot);
            leave_groups(state);
            self.resynchronize(session);
        } else if let Some(will) = &mut state.will {
            // This replica may succeed the previous owner before it hears from the new one.
            will.delay = will.delay.max(ATTACH_TIMEOUT + QUERY_INTERVAL);
        }
        Some(snapshot)
    }

    /// Returns a claim for each session whose client has connected to this gateway within `age_max`, including those
    /// that a clean start has ended.
    pub(super) fn claims(&self, age_max: Duration) -> Vec<NamedClaim> {
        let since = self.replication().uptime().saturating_sub(age_max);
        let claim = |session: Arc<Session>| {
            let state = session.state.lock();
            let claim = state.ownership.connection_claim();
            state
                .ownership
                .has_connected_since(since)
                .then(|| NamedClaim { of: WireName::from(&session.name), claim })
        };
        let ended =
            self.clean_starts().since(since).into_iter().filter(|(name, _)| self.known(name).is_none());
        let ended = ended.map(|(name, epoch)| NamedClaim {
            of: WireName::from(&name),
            claim: Claim { epoch, clean_start: Some(epoch), ..Claim::default() },
        });
        self.all().into_iter().filter_map(claim).chain(ended).collect()
    }

    /// Handles the report of a connection at another gateway.
    pub(super) fn on_claim(&self, from: NodeId, name: &SessionName, claim: Claim) {
        let Some(session) = self.known(name) else { return };
        let mut state = session.state.lock();
        let is_persistent = state.is_persistent();
        let unreleased = state.unreleased(from);
        let before = state.standing(from);
        let decision = state.ownership.on_claim(from, claim, is_persistent, self.replication().uptime());
        if matches!(decision, Decision::Follow(_)) {
            state.become_replica(before);
            self.replication().report_unreleased(from, name, unreleased);
        }
        self.carry_out(&session, state, decision);
    }

    /// Takes over the sessions whose owner has failed, and retires the replicas that other gateways now hold
    /// instead. See [`Ownership::review`](crate::protocol::Ownership::review).
    pub(crate) fn review_owners(&self, duty: impl Fn(&NodeId) -> Duty, has_new_contact: bool) {
        let mut taken = Vec::new();
        let mut departed = BTreeSet::new();
        for session in if has_new_contact { self.all() } else { self.host().to_review() } {
            let mut state = session.state.lock();
            let now = self.replication().uptime();
            if let Some(epoch) = state.ownership.poll_former_replicas(now) {
                self.replication().notify(|| Note::released(&session.name, epoch));
            }
            let owner = state.ownership.follows().filter(|_| state.is_persistent());
            let decision = state.ownership.review(&duty, has_new_contact, now);
            let is_stuck = decision == Decision::Nothing && state.is_stuck();
            self.carry_out(&session, state, decision);
            if is_stuck {
                self.resynchronize(session);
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
            let uncertain: Vec<_> = self.host().to_review().into_iter().filter_map(query).collect();
            for batch in uncertain.chunks(QUERY_SESSIONS_MAX) {
                let queries = batch.iter().map(|(session, stamp)| (WireName::from(&session.name), *stamp));
                let Ok(answers) = self.replication().owners(queries.collect()).await else { continue };
                let mut reclaimed = Vec::new();
                for ((session, _), rival) in batch.iter().zip(answers) {
                    let mut state = session.state.lock();
                    let decision = state.ownership.on_answers(rival, self.replication().uptime());
                    state.count_replica_drops();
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
        if decision != Decision::Nothing {
            tracing::debug!(session = %session.name.label(), node = %self.node().node_id().short(), ?decision, "a session's ownership has changed");
        }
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
            Decision::Follow(_) => {
                state.become_replica(Standing::Replica);
                leave_groups(state);
                self.resynchronize(session.clone());
            }
            Decision::TakeOver => {
                state.take_over();
                self.own_without_client(session, &mut state);
            }
            Decision::Retire if state.is_persistent() => {
                if !std::mem::replace(&mut state.replica().is_retiring, true)
                    || state.replica().synchronization.is_none()
                {
                    drop(state);
                    self.resynchronize(session.clone());
                }
            }
            Decision::Retire | Decision::End => {
                state.will = None;
                drop(state);
                self.end_now(session);
            }
        }
    }

    /// Starts the will and expiry timer of a session that this gateway has just acquired.
    pub(super) fn own_without_client(&self, session: &Arc<Session>, state: &mut SessionState) {
        state.presence.restart_clock();
        self.wait_for_client(session, state, Duration::ZERO);
        state.changed();
        state.replicate_numbers();
    }

    /// Handles a former owner's report of its unfinished exchanges.
    pub(super) fn on_unreleased(&self, name: &SessionName, packets: Vec<u16>) {
        if let Some(session) = self.known(name) {
            let mut state = session.state.lock();
            state.pending.to_release.extend(packets);
            state.presence.wake();
        }
    }
}

fn describe(gateway: NodeId, snapshot: &Snapshot) -> FoundCopy {
    FoundCopy {
        gateway,
        is_replica: snapshot.record.is_copy,
        is_settled: snapshot.is_settled(),
        has_spill: snapshot.spilled > 0,
    }
}

/// Leaves a replica's shared subscriptions, which only the owner joins.
pub(super) fn leave_groups(mut state: MutexGuard<'_, SessionState>) {
    let memberships = state.subscriptions.leave_groups();
    // A group locks its sessions while it selects a member.
    drop(state);
    drop(memberships);
}

impl Session {
    fn resume_queue(&self) {
        let mut state = self.state.lock();
        state.queue.resume();
        state.presence.wake();
    }
}

impl SessionState {
    /// Returns this gateway's standing, in case it has to yield to `successor`.
    pub(super) fn standing(&self, successor: NodeId) -> Standing {
        match self.ownership.claim().inherited_from {
            _ if self.ownership.is_copy() || !self.is_persistent() => Standing::Replica,
            None if !self.subscriptions.is_empty() => Standing::Home,
            Some(_) if !self.has_stood_in_for(successor) => Standing::StandIn,
            _ => Standing::Owner,
        }
    }

    fn has_stood_in_for(&self, gateway: NodeId) -> bool {
        let claim = self.ownership.claim();
        claim.inherited_from.is_some() && claim.home == Some(gateway)
    }

    /// Carries out [`Decision::Follow`], given the gateway's standing before it.
    pub(super) fn become_replica(&mut self, before: Standing) {
        self.disconnect();
        self.charge = None;
        self.subscriptions.set_charge(None);
        self.will = None;
        self.stored.is_will_under_way = false;
        self.timer = None;
        self.deferred.clear();
        if matches!(before, Standing::Home | Standing::StandIn) {
            // The new owner knows nothing of these exchanges, and only has to release their identifiers.
            let received = self.queue.to_confirm().filter(|(_, is_received)| *is_received);
            for number in received.map(|(delivery, _)| delivery.number).collect::<Vec<_>>() {
                self.confirm(number);
            }
        }
        if self.replica.is_none() {
            self.queue.recall();
            self.subscriptions.age();
        }
        let replica = self.replica();
        replica.is_former_owner |= before != Standing::Replica;
        replica.has_yielded |= before == Standing::Home;
        self.changed();
    }

    /// Returns the identifiers of the QoS 2 exchanges that may have begun with the client, unknown to the gateway `successor`.
    pub(super) fn unreleased(&self, successor: NodeId) -> Vec<u16> {
        if self.ownership.is_copy() || self.has_stood_in_for(successor) {
            return Vec::new();
        }
        unreleased(self.queue.to_confirm().map(|(delivery, _)| delivery))
    }
}
