//! Detects rolled-back disks among running members.
//!
//! Members know each other's latest start markers (see `start_markers.rs`), and the leader knows which
//! entries each member has acknowledged. A member that finds one of its markers or acknowledged entries
//! missing from its own disk stops, and resumes as described in `resume.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use macula_proto::sort::CollectTree as _;
use macula_proto::{Frame, FrameKind, NodeId, Timestamp, wire};
use macula_transport::Transport;
use parking_lot::Mutex;

use super::compare::Disks;
use crate::group::error::Result;
use crate::group::member::agent::{Agent, Member};
use crate::group::member::compare::{DiskRecord, VoterState, is_outdated};
use crate::group::member::replica::Replica;
use crate::group::member::start_markers::{START_MARKER_INTERVAL, misses};
use crate::group::wire::message::{Outcome, Reply, RequestBody, RequestEnvelope};
use crate::group::wire::messenger::Messenger;
use crate::objects::limits::TTL_MAX;
use crate::objects::{Answer, Command, Epoch, Objects};
use crate::raft::codec::position_in;
use crate::raft::{Group, GroupError, GroupStatus, recovery};
use crate::{GroupId, LogStore, VoterId};

/// Time that a starting member waits for the other voters' reports. Slower voters are compared later.
pub(crate) const COMPARE_TIMEOUT: Duration = Duration::from_millis(300);

/// Time for which the result of a comparison is trusted. After that, the peer could have been rolled back.
const COMPARE_INTERVAL: Duration = Duration::from_secs(5);

/// This member's knowledge of the other voters' disks.
pub(crate) struct DiskAudit<T: Transport, S: LogStore> {
    agent: Arc<Agent<T, S>>,
    messenger: Arc<Messenger<T, S>>,
    disks: Mutex<Disks>,
    /// Held while raising the epoch after a voter has resumed from an old copy.
    raising: tokio::sync::Mutex<()>,
    /// Time at which this node resumed from an old copy.
    resumed_at: Mutex<Option<Timestamp>>,
    started_at: Timestamp,
    /// Whether the leases from before the pending rise of the epoch are known to have expired.
    have_leases_expired: AtomicBool,
}

/// Exchange of durable state between voters.
impl<T: Transport, S: LogStore> DiskAudit<T, S> {
    pub(crate) fn new(agent: Arc<Agent<T, S>>, messenger: Arc<Messenger<T, S>>) -> Arc<Self> {
        Arc::new(Self {
            started_at: agent.env.clock.now(),
            have_leases_expired: AtomicBool::new(false),
            agent,
            messenger,
            disks: Mutex::default(),
            raising: tokio::sync::Mutex::default(),
            resumed_at: Mutex::default(),
        })
    }

    /// Exchanges durable state with the other voters.
    pub(crate) async fn fetch_states(
        &self,
        replica: &Replica,
        voters: &BTreeSet<VoterId>,
        timeout: Duration,
    ) -> Result<BTreeMap<VoterId, VoterState>> {
        let mine = self.state_on_disk(replica)?;
        let others = voters.iter().filter(|other| other.node != mine.voter.node);
        let asking = others.map(|other| self.fetch_state(*other, replica, &mine, timeout));
        let reported = join_all(asking).await.into_iter().flatten();
        Ok(reported.map(|state| (state.voter, state)).collect())
    }

    async fn fetch_state(
        &self,
        other: VoterId,
        replica: &Replica,
        mine: &VoterState,
        timeout: Duration,
    ) -> Option<VoterState> {
        let start = replica.starts.seen.get(&other).copied().unwrap_or(0);
        let mine = VoterState { of_requester: DiskRecord { start, acknowledged: 0 }, ..mine.clone() };
        let envelope =
            RequestEnvelope { group: Some(replica.group), ..self.agent.envelope(RequestBody::Compare(mine)) };
        let reply = tokio::time::timeout(timeout, self.messenger.call_node(other.node, &envelope))
            .await
            .ok()?
            .ok()?;
        let state = VoterState::decode(reply.answer).ok()?;
        let now = self.agent.env.clock.now();
        self.disks.lock().meet(other.node, Some(now));
        self.note_disk(replica.group, &state);
        (reply.outcome == Outcome::Done && state.voter.node == other.node).then_some(state)
    }

    pub(crate) fn state_on_disk(&self, replica: &Replica) -> Result<VoterState> {
        let durable = recovery::durable(&self.agent.env.store, replica.key)?;
        Ok(VoterState {
            voter: VoterId { node: self.agent.me(), storage: replica.storage },
            durable,
            starts: replica.starts.own.clone(),
            of_requester: DiskRecord::default(),
            floor: replica.starts.floor.filter(|floor| durable.last < Some(*floor)),
            is_unconfirmed: self.agent.state.lock().aside_since.is_some(),
        })
    }

    /// Replies to a comparison with this voter's state and its record of the requester.
    pub(crate) async fn answer_compare(
        &self,
        from: NodeId,
        group: Option<GroupId>,
        requester: &VoterState,
    ) -> Reply {
        match self.state_for(from, group, requester).await {
            Ok(Some(state)) => self.agent.reply_with(state.encode()),
            Ok(None) => self.agent.reply(Outcome::NoGroup),
            Err(cause) => self.agent.refuse(Outcome::Failed, cause),
        }
    }

    async fn state_for(
        &self,
        from: NodeId,
        group: Option<GroupId>,
        requester: &VoterState,
    ) -> Result<Option<VoterState>> {
        let Some(mut replica) = self.agent.replica().filter(|replica| Some(replica.group) == group) else {
            return Ok(None);
        };
        let mut of_requester = DiskRecord::default();
        // Record only voters, so that other nodes cannot push the voters' start markers out of the bounded
        // list.
        if requester.voter.node == from && self.is_voter(&replica, &requester.voter)? {
            if self.agent.member().is_some() {
                self.check_own_state(std::iter::once(requester)).await?;
            }
            self.note_disk(replica.group, requester);
            let seeing = self.agent.change_replica(|replica| {
                of_requester.start = replica.starts.see(requester.voter, &requester.starts);
                replica.starts.had_copies |= requester.is_unconfirmed;
            });
            replica = seeing.await?;
            of_requester.acknowledged = self.acknowledged_by(requester);
        }
        Ok(Some(VoterState { of_requester, ..self.state_on_disk(&replica)? }))
    }

    /// Returns whether `voter` is in this node's group. Works before the engine has started.
    fn is_voter(&self, replica: &Replica, voter: &VoterId) -> Result<bool> {
        let is_known = self.agent.voters().contains(voter);
        let sets = || recovery::voters(&*self.agent.env.store, replica.key);
        Ok(is_known || sets()?.iter().any(|set| set.contains(voter)))
    }

    /// Returns the last index that `voter` acknowledged to this leader, or 0 if a later leader may have
    /// truncated its log.
    fn acknowledged_by(&self, voter: &VoterState) -> u64 {
        let status = self.agent.member().map(|member| member.group.status());
        let leads = status.filter(|status| status.is_leader() && voter.durable.term <= status.term);
        leads.and_then(|status| status.matched.get(&voter.voter).copied().flatten()).unwrap_or(0)
    }

    /// Records another voter's report.
    fn note_disk(&self, group: GroupId, state: &VoterState) {
        self.disks.lock().note(group, state);
        if let Some(member) = self.agent.member() {
            self.apply_commit_claims(&member.group);
        }
    }

    /// Passes the commit positions that voters have reported to the engine, so that a candidate without those
    /// entries cannot be elected.
    pub(crate) fn apply_commit_claims(&self, group: &Group<S>) {
        let claims = self.disks.lock().claims(group.id());
        group.note_claims(claims);
    }
}

/// Rollback checks that use the exchanged state.
impl<T: Transport, S: LogStore> DiskAudit<T, S> {
    /// Returns whether to serve a Raft stream that `node` opened with `first`.
    pub(crate) async fn may_answer(&self, node: NodeId, first: &Frame) -> Result<bool> {
        // Count the heartbeat of a previously verified leader right away, since the comparison can take a
        // second on a slow disk.
        let is_known = self.disks.lock().met(&node).is_some();
        if let Some(member) = self.agent.member().filter(|_| is_known) {
            member.group.hear(node, first);
        }
        Ok(self.is_sound(node).await? && !self.lacks(node, first)?)
    }

    /// Compares state with `node` unless that was done recently. Returns `false` if either disk is an old
    /// copy.
    async fn is_sound(&self, node: NodeId) -> Result<bool> {
        let now = self.agent.env.clock.now();
        let met = self.disks.lock().met(&node);
        if met.is_some_and(|met| now.since(met) < COMPARE_INTERVAL) || !self.agent.env.store.is_questioned() {
            return Ok(true);
        }
        let (Some(member), Some(replica)) = (self.agent.member(), self.agent.replica()) else {
            return Ok(true);
        };
        let Some(other) = member.group.lead().voters.into_iter().find(|voter| voter.node == node) else {
            return Ok(true);
        };
        let states = self.fetch_states(&replica, &[other].into(), COMPARE_TIMEOUT).await?;
        let Some(state) = states.into_values().next() else {
            // The peer did not answer. It may run the first release, which does not support the comparison.
            self.disks.lock().meet(node, Some(now));
            return Ok(true);
        };
        let seen = replica.starts.seen.get(&state.voter).copied().unwrap_or(0);
        let is_copy = misses(&state.starts, seen);
        if is_copy {
            self.disks.lock().meet(node, None);
        }
        Ok(self.check_own_state(std::iter::once(&state)).await? && !is_copy)
    }

    /// Returns whether `first` is a vote request that must be refused. That is the case if the candidate or
    /// this node resumed from an old copy, and the candidate's log may lack entries that the copy lost.
    fn lacks(&self, node: NodeId, first: &Frame) -> Result<bool> {
        if first.kind() != FrameKind::RAFT_VOTE {
            return Ok(false);
        }
        let Ok(wire::RaftVoteRequest { last, .. }) = first.header() else { return Ok(false) };
        let last = last.map(position_in);
        if self.disks.lock().floor(&node).is_some_and(|floor| last < Some(floor)) {
            return Ok(true);
        }
        let Some(replica) = self.agent.replica() else { return Ok(false) };
        let Some(floor) = replica.starts.floor.filter(|floor| last < Some(*floor)) else { return Ok(false) };
        Ok(recovery::durable(&self.agent.env.store, replica.key)?.last < Some(floor))
    }

    /// Stops this member if other voters remember activity that is missing from its disk. Returns whether it
    /// may continue.
    pub(crate) async fn check_own_state<'a>(
        &self,
        states: impl Iterator<Item = &'a VoterState>,
    ) -> Result<bool> {
        let Some(replica) = self.agent.replica() else { return Ok(true) };
        // Read the store, because the engine's metrics lag. Peers may learn of a write before the metrics do.
        let is_old =
            is_outdated(&replica.starts, &recovery::durable(&self.agent.env.store, replica.key)?, states);
        if is_old && self.agent.env.store.is_questioned() {
            self.agent.change_replica(|replica| replica.starts.is_outdated = true).await?;
            if let Some(member) = self.agent.member() {
                member.group.stop().await;
            }
        }
        Ok(!is_old)
    }

    /// Persists a new start marker if one is due. A marker must be durable before peers see it. Returns the
    /// replica and whether a marker was due.
    pub(crate) async fn note_start(&self) -> Result<(Arc<Replica>, bool)> {
        let now = self.agent.env.clock.now();
        let start = self.agent.env.clock.unix();
        let me = self.agent.me();
        let is_due = now >= self.disks.lock().next_start;
        let noting = self.agent.change_replica(|replica| {
            replica.owner.get_or_insert(me);
            if is_due || replica.starts.own.is_empty() {
                replica.starts.begin(start);
            }
        });
        let replica = noting.await?;
        if is_due {
            self.disks.lock().next_start = now + START_MARKER_INTERVAL;
        }
        Ok((replica, is_due))
    }

    /// Compares durable state with each voter once after startup, and then periodically with all voters.
    pub(crate) async fn compare_with_voters(&self, status: &GroupStatus) -> Result<()> {
        if self.agent.member().is_none() {
            return Ok(());
        }
        let (replica, is_due) = self.note_start().await?;
        let is_target = |voter: &&VoterId| {
            let is_met = || self.disks.lock().met(&voter.node).is_some();
            **voter != status.me && !self.agent.env.peers.is_gone(&voter.node) && (is_due || !is_met())
        };
        let targets: BTreeSet<VoterId> = status.voters.iter().filter(is_target).copied().collect_tree();
        if targets.is_empty() {
            return Ok(());
        }
        let states = self.fetch_states(&replica, &targets, COMPARE_TIMEOUT).await?;
        self.check_own_state(states.values()).await.map(drop)
    }
}

/// Fencing token monotonicity after a disk rollback.
impl<T: Transport, S: LogStore> DiskAudit<T, S> {
    /// Proposes a command, raising the epoch first if a voter resumed from an old copy.
    pub(crate) async fn propose(&self, member: &Member<S>, command: &Command) -> Result<Answer, GroupError> {
        if self.had_copies() {
            Box::pin(self.raise_epoch_after_copies(&member.group)).await?;
        }
        member.group.propose(command).await
    }

    /// Records that this node resumes from an old copy, because no voter has newer entries.
    pub(crate) fn note_resumed(&self) {
        *self.resumed_at.lock() = Some(self.agent.env.clock.now());
    }

    /// Records that this node founds a group in place of a server which had stopped when this node started.
    pub(crate) fn note_rebuilt(&self) {
        let uptime = self.agent.env.clock.now().since(self.started_at);
        self.have_leases_expired.store(uptime >= TTL_MAX, Ordering::Relaxed);
    }

    /// Records that this node founds a group, and need not wait for the leases of an earlier one.
    pub(crate) fn note_leases_expired(&self) {
        self.have_leases_expired.store(true, Ordering::Relaxed);
    }

    fn had_copies(&self) -> bool {
        self.agent.state.lock().participation.replica().is_some_and(|replica| replica.starts.had_copies)
    }

    /// If a voter resumed from an old copy, raises the epoch above that of any token granted since the copy
    /// was made.
    pub(crate) async fn raise_epoch_after_copies(&self, group: &Group<S>) -> Result<(), GroupError> {
        let _raising = self.raising.lock().await;
        if !self.had_copies() {
            return Ok(());
        }
        let seconds = Epoch(self.agent.env.clock.unix().0 / 1_000);
        let epoch = group.with_objects(Objects::epoch).max(seconds);
        group.propose(&Command::Outgrow { epoch }).await?;
        let now = self.agent.env.clock.now();
        let is_recent_copy = self.resumed_at.lock().is_some_and(|at| now.since(at) < TTL_MAX);
        let have_leases_expired = self.have_leases_expired.swap(false, Ordering::Relaxed);
        if is_recent_copy || group.status().voters.len() == 1 && !have_leases_expired {
            // The commands since the copy may be lost on all voters. As after a recovery, the leases that they granted
            // must expire first, and readers must learn that offsets are reused.
            let epoch = Epoch(group.with_objects(Objects::epoch).0.saturating_add(1));
            group.propose(&Command::RaiseEpoch { epoch }).await?;
        }
        // If this write fails, the epoch is simply raised again.
        let _ = self.agent.change_replica(|replica| replica.starts.had_copies = false).await;
        Ok(())
    }
}
