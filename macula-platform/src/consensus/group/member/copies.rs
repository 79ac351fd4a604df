//! Members that run compare their disks, as one of them may have been put back to an earlier state.
//!
//! They know when each of them was started last (`starts.rs`), and their leader knows what was acknowledged to it. Who finds that others know more
//! of it than is on its own disk stops, and goes on as `resume.rs` says.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use macula_proto::{Frame, FrameKind, NodeId, wire};
use macula_transport::Transport;

use crate::consensus::group::error::Result;
use crate::consensus::group::member::agent::{Agent, Member};
use crate::consensus::group::member::compare::{Remembered, VoterState, is_outdated};
use crate::consensus::group::member::replica::Replica;
use crate::consensus::group::member::starts::{LAP, misses};
use crate::consensus::group::wire::message::{Ask, Outcome, Question, Reply};
use crate::consensus::objects::{Answer, Command, Epoch, Objects};
use crate::consensus::raft::codec::position_in;
use crate::consensus::raft::{Group, GroupError, GroupStatus, recovery};
use crate::consensus::{GroupId, LogStore, VoterId};

/// A member that starts waits so long for what the others know of it. Those that are heard later are asked then.
pub(crate) const KNOWN_MAX: Duration = Duration::from_millis(300);

/// A member that was not asked for so long may have been put back to an earlier state meanwhile.
const MET_MAX: Duration = Duration::from_secs(5);

/// Asking, and being asked.
impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Tells other voters what this one has, and asks the same of them.
    pub(crate) async fn ask_states(
        &self,
        replica: &Replica,
        voters: &BTreeSet<VoterId>,
        patience: Duration,
    ) -> Result<BTreeMap<VoterId, VoterState>> {
        let mine = self.state_on_disk(replica)?;
        let others = voters.iter().filter(|other| other.node != mine.voter.node);
        let asking = others.map(|other| self.ask_state(*other, replica, &mine, patience));
        let told = join_all(asking).await.into_iter().flatten();
        Ok(told.map(|state| (state.voter, state)).collect())
    }

    async fn ask_state(
        &self,
        other: VoterId,
        replica: &Replica,
        mine: &VoterState,
        patience: Duration,
    ) -> Option<VoterState> {
        let start = replica.starts.seen.get(&other).copied().unwrap_or(0);
        let mine = VoterState { of_asker: Remembered { start, acknowledged: 0 }, ..mine.clone() };
        let ask = Ask { group: Some(replica.group), ..self.question(Question::Compare(mine)) };
        let reply = tokio::time::timeout(patience, self.ask_node(other.node, &ask)).await.ok()?.ok()?;
        let state = VoterState::decode(reply.answer).ok()?;
        let now = self.env.clock.now();
        self.state.lock().disks.meet(other.node, Some(now));
        self.note_disk(replica.group, &state);
        (reply.outcome == Outcome::Done && state.voter.node == other.node).then_some(state)
    }

    pub(crate) fn state_on_disk(&self, replica: &Replica) -> Result<VoterState> {
        let kept = recovery::kept(&self.env.store, replica.key)?;
        Ok(VoterState {
            voter: VoterId { node: self.me(), storage: replica.storage },
            kept,
            starts: replica.starts.own.clone(),
            of_asker: Remembered::default(),
            floor: replica.starts.floor.filter(|floor| kept.last < Some(*floor)),
            is_doubted: self.state.lock().aside_since.is_some(),
        })
    }

    /// Tells another voter what this one has, and what it knows of the other one.
    pub(crate) async fn answer_compare(
        &self,
        from: NodeId,
        group: Option<GroupId>,
        asker: &VoterState,
    ) -> Reply {
        match self.state_for(from, group, asker).await {
            Ok(Some(state)) => self.reply_with(state.encode()),
            Ok(None) => self.reply(Outcome::NoGroup),
            Err(cause) => self.refuse(Outcome::Failed, cause),
        }
    }

    async fn state_for(
        &self,
        from: NodeId,
        group: Option<GroupId>,
        asker: &VoterState,
    ) -> Result<Option<VoterState>> {
        let Some(mut replica) = self.replica().filter(|replica| Some(replica.group) == group) else {
            return Ok(None);
        };
        let mut of_asker = Remembered::default();
        // Only of voters, or others could have it forget them.
        if asker.voter.node == from && self.is_voter(&replica, &asker.voter)? {
            if self.member().is_some() {
                self.heed(std::iter::once(asker)).await?;
            }
            self.note_disk(replica.group, asker);
            let seeing = self.change_replica(|replica| {
                of_asker.start = replica.starts.see(asker.voter, &asker.starts);
                replica.starts.had_copies |= asker.is_doubted;
            });
            replica = seeing.await?;
            of_asker.acknowledged = self.acknowledged_by(asker);
        }
        Ok(Some(VoterState { of_asker, ..self.state_on_disk(&replica)? }))
    }

    /// Whether it is a voter of this node's group, also while this node is only about to take part.
    fn is_voter(&self, replica: &Replica, voter: &VoterId) -> Result<bool> {
        let is_known = self.voters().contains(voter);
        let sets = || recovery::voters(&*self.env.store, replica.key);
        Ok(is_known || sets()?.iter().any(|set| set.contains(voter)))
    }

    /// The last entry that a voter acknowledged to this node, which leads. Leaders of later terms may have had it give up some.
    fn acknowledged_by(&self, voter: &VoterState) -> u64 {
        let status = self.member().map(|member| member.group.status());
        let leads = status.filter(|status| status.is_leader() && voter.kept.term <= status.term);
        leads.and_then(|status| status.matched.get(&voter.voter).copied().flatten()).unwrap_or(0)
    }

    /// Notes what another voter has on its disk.
    fn note_disk(&self, group: GroupId, state: &VoterState) {
        self.state.lock().disks.note(group, state);
        if let Some(member) = self.member() {
            self.tell_committed(&member.group);
        }
    }

    /// Has a member lead with all that others said is committed, or not at all.
    pub(crate) fn tell_committed(&self, group: &Group<S>) {
        let claims = self.state.lock().disks.claims(group.id());
        group.note_claims(claims);
    }
}

/// What follows from it.
impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Whether another member may be answered that opened a stream with this frame.
    pub(crate) async fn may_answer(&self, node: NodeId, first: &Frame) -> Result<bool> {
        // A leader that was sound when it was met last is trusted meanwhile: a disk may take a second for what is compared.
        let is_known = self.state.lock().disks.met(&node).is_some();
        if let Some(member) = self.member().filter(|_| is_known) {
            member.group.hear(node, first);
        }
        Ok(self.is_sound(node).await? && !self.lacks(node, first)?)
    }

    /// Compares with another member before anything else is answered to it. Returns whether neither of the two has an old copy of its disk.
    async fn is_sound(&self, node: NodeId) -> Result<bool> {
        let now = self.env.clock.now();
        let met = self.state.lock().disks.met(&node);
        if met.is_some_and(|met| now.since(met) < MET_MAX) || !self.env.store.is_questioned() {
            return Ok(true);
        }
        let (Some(member), Some(replica)) = (self.member(), self.replica()) else { return Ok(true) };
        let Some(other) = member.group.lead().voters.into_iter().find(|voter| voter.node == node) else {
            return Ok(true);
        };
        let states = self.ask_states(&replica, &[other].into(), KNOWN_MAX).await?;
        let Some(state) = states.into_values().next() else {
            // One of the first release does not say.
            self.state.lock().disks.meet(node, Some(now));
            return Ok(true);
        };
        let seen = replica.starts.seen.get(&state.voter).copied().unwrap_or(0);
        let is_copy = misses(&state.starts, seen);
        if is_copy {
            self.state.lock().disks.meet(node, None);
        }
        Ok(self.heed(std::iter::once(&state)).await? && !is_copy)
    }

    /// Whether a node asks for votes that is not to lead: it lacks what it may have had, or what this one may have had, before one of the two
    /// went on with an old copy of its disk.
    fn lacks(&self, node: NodeId, first: &Frame) -> Result<bool> {
        if first.kind() != FrameKind::RAFT_VOTE {
            return Ok(false);
        }
        let Ok(wire::RaftVoteRequest { last, .. }) = first.header() else { return Ok(false) };
        let last = last.map(position_in);
        if self.state.lock().disks.floor(&node).is_some_and(|floor| last < Some(floor)) {
            return Ok(true);
        }
        let Some(replica) = self.replica() else { return Ok(false) };
        let Some(floor) = replica.starts.floor.filter(|floor| last < Some(*floor)) else { return Ok(false) };
        Ok(recovery::kept(&self.env.store, replica.key)?.last < Some(floor))
    }

    /// Takes in what others know of this member. If that is more than is on its disk, it stops. Returns whether it may go on.
    pub(crate) async fn heed<'a>(&self, states: impl Iterator<Item = &'a VoterState>) -> Result<bool> {
        let Some(replica) = self.replica() else { return Ok(true) };
        // What the engine says of its log is late: others may know that an entry is on this disk before it does.
        let is_old = is_outdated(&replica.starts, &recovery::kept(&self.env.store, replica.key)?, states);
        if is_old && self.env.store.is_questioned() {
            self.change_replica(|replica| replica.starts.is_outdated = true).await?;
            if let Some(member) = self.member() {
                member.group.stop().await;
            }
        }
        Ok(!is_old)
    }

    /// Notes now and then that this node runs, before others hear of it. Returns its replica, and whether it was time for that.
    pub(crate) async fn note_start(&self) -> Result<(Arc<Replica>, bool)> {
        let now = self.env.clock.now();
        let start = self.env.clock.unix();
        let me = self.me();
        let is_due = now >= self.state.lock().disks.next_start;
        let noting = self.change_replica(|replica| {
            replica.owner.get_or_insert(me);
            if is_due || replica.starts.own.is_empty() {
                replica.starts.begin(start);
            }
        });
        let replica = noting.await?;
        if is_due {
            self.state.lock().disks.next_start = now + LAP;
        }
        Ok((replica, is_due))
    }

    /// Compares with the voters that this member has not met since it was started, and now and then with all.
    pub(crate) async fn compare_notes(&self, status: &GroupStatus) -> Result<()> {
        if self.member().is_none() {
            return Ok(());
        }
        let (replica, is_due) = self.note_start().await?;
        let is_asked = |voter: &&VoterId| {
            let is_met = || self.state.lock().disks.met(&voter.node).is_some();
            **voter != status.me && !self.env.peers.is_gone(&voter.node) && (is_due || !is_met())
        };
        let asked: BTreeSet<VoterId> = status.voters.iter().filter(is_asked).copied().collect();
        if asked.is_empty() {
            return Ok(());
        }
        let states = self.ask_states(&replica, &asked, KNOWN_MAX).await?;
        self.heed(states.values()).await.map(drop)
    }
}

/// Tokens of a group that went on with copies.
impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Has something done by the group that this member leads. After it went on with copies, its epoch is raised first.
    pub(crate) async fn propose(&self, member: &Member<S>, command: &Command) -> Result<Answer, GroupError> {
        if self.had_copies() {
            Box::pin(self.raise_epoch_after_copies(&member.group)).await?;
        }
        member.group.propose(command).await
    }

    fn had_copies(&self) -> bool {
        self.state.lock().place.replica().is_some_and(|replica| replica.starts.had_copies)
    }

    /// Has the group that this member leads grant larger tokens than any that may have been granted since copies were made.
    pub(crate) async fn raise_epoch_after_copies(&self, group: &Group<S>) -> Result<(), GroupError> {
        if !self.had_copies() {
            return Ok(());
        }
        let seconds = Epoch(self.env.clock.unix().0 / 1_000);
        let epoch = group.look(Objects::epoch).max(seconds);
        group.propose(&Command::Outgrow { epoch }).await?;
        // If that is not kept, it is done once more.
        let _ = self.change_replica(|replica| replica.starts.had_copies = false).await;
        Ok(())
    }
}
