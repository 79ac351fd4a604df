//! When a member stands for election, and when it gives its vote.
//!
//! openraft has a timer for both, and one setting for two things: for how long a leader is missed before somebody stands, and how long a vote may
//! take. Among nodes in one place that is 85 ms; but a vote has to be on a disk first, and a memory card may take a second for that. So the
//! engine waits for votes as long as any disk takes ([`VOTED_MAX`](super::network::VOTED_MAX)), and what is decided by the clock is decided here:
//!
//! ```text
//!   the leader is heard ──── its lease is over ── drawn by lot ──▶ pre-vote ──▶ vote, on the disks of a majority ──▶ leads
//!                     others refuse their votes │ others may stand       ▲
//!                                               └── but not while a ballot is written, nor before it can have won
//! ```
//!
//! Nobody is to lead who lacks an entry of which any voter says that it is committed. Raft sees to that as long as no voter forgets what it
//! acknowledged: a majority has the entry, and votes for nobody with less. One whose disk was put back to an earlier state does forget, and with
//! its vote, or as a candidate, it would take back what others still have.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::Fatal;
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::codec::NOBODY;
use super::pulse::Raft;
use super::server::ServeError;
use super::types::{Ballot, Position, Types, VoterId};
use crate::consensus::LogStore;

/// After a ballot was written, a candidate has so many times as long until others stand: it writes its own, others theirs, and as the leader it
/// writes once more before it is heard.
const WRITES_OF_ELECTION: u32 = 4;

/// What a voter called committed counts for so long. One that runs says so again whenever votes are asked for. One that is gone for good must not
/// keep the others from electing a leader, should they have lost what it had: that takes a disk that was put back, and a voter that was behind.
const CLAIM_KEPT: Duration = Duration::from_secs(300);

/// Another voter says that this entry is committed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    pub(crate) at: Position,
    said: Instant,
}

impl Claim {
    pub(crate) fn new(at: Position) -> Self {
        Self { at, said: Instant::now() }
    }

    pub(crate) fn counts(&self) -> bool {
        self.said.elapsed() < CLAIM_KEPT
    }
}

/// What a member heard of the others, and did for elections, on a clock that does not jump. Clones are the same.
#[derive(Clone, Debug)]
pub(crate) struct Heard {
    /// Since when this member listens.
    since: Instant,
    /// For how long a leader is trusted that was heard.
    lease: Duration,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// When the leader spoke last, and until when it is trusted.
    leader: Option<(Instant, Instant)>,
    /// Those who said whether they would vote for this member. It asks all the while as it misses a leader.
    voters: BTreeMap<VoterId, Instant>,
    /// The followers whose disks are full.
    full: BTreeSet<VoterId>,
    /// A ballot is on its way to the disk.
    is_written: bool,
    /// When the last one got there, and how long it took.
    last: Option<(Instant, Duration)>,
    /// When this member stood.
    stood: Option<Instant>,
    /// The last entry that each of the other voters calls committed.
    claims: Vec<Claim>,
    /// A leader would have had this member take back committed entries.
    is_contradicted: bool,
}

/// A ballot on its way to the disk.
pub(super) struct Writing<'a>(&'a Heard, Instant);

/// Of others.
impl Heard {
    pub(super) fn new(lease: Duration) -> Self {
        Self { since: Instant::now(), lease, state: Arc::default() }
    }

    /// Notes that somebody spoke as the leader with this ballot, and whether it goes on as such. A leader that was deposed is not heard.
    pub(super) fn note<S: LogStore>(&self, raft: &Raft<S>, ballot: &Ballot, goes_on: bool) {
        if *ballot >= raft.server_metrics().borrow_watched().vote {
            let now = Instant::now();
            self.state.lock().leader = Some((now, if goes_on { now + self.lease } else { now }));
        }
    }

    pub(super) fn note_voter(&self, voter: VoterId) {
        self.state.lock().voters.insert(voter, Instant::now());
    }

    /// A follower says whether its disk is full.
    pub(super) fn note_disk(&self, follower: VoterId, is_full: bool) {
        let full = &mut self.state.lock().full;
        if is_full {
            full.insert(follower)
        } else {
            full.remove(&follower)
        };
    }

    /// The followers whose disks are full.
    pub(super) fn full(&self) -> BTreeSet<VoterId> {
        self.state.lock().full.clone()
    }

    /// How long ago the leader was heard.
    pub(super) fn age(&self) -> Option<Duration> {
        self.state.lock().leader.map(|(at, _)| at.elapsed())
    }

    /// For how long this member has missed a leader; since it began to listen, if it never heard one.
    pub(super) fn leader_silence(&self) -> Duration {
        self.age().unwrap_or_else(|| self.since.elapsed())
    }

    /// How long a voter has been silent: while a leader is heard, no other has to speak.
    pub(super) fn silence(&self, voter: &VoterId) -> Duration {
        let answered = self.state.lock().voters.get(voter).map(Instant::elapsed);
        answered.into_iter().fold(self.leader_silence(), Duration::min)
    }

    /// Whether the member trusts a leader, perhaps itself, and so gives its vote to nobody else.
    fn trusts_leader<S: LogStore>(&self, raft: &Raft<S>) -> bool {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.current_leader == Some(metrics.id) {
            return metrics.last_quorum_acked.is_some_and(|acked| acked.elapsed() < self.lease);
        }
        self.state.lock().leader.is_some_and(|(_, until)| Instant::now() < until)
    }

    pub(super) fn note_claims(&self, claims: Vec<Claim>) {
        self.state.lock().claims = claims;
    }

    /// Whether somebody whose log ends so has all that others call committed: else no vote for it counts.
    pub(super) fn may_lead(&self, last: Option<Position>) -> bool {
        self.state.lock().claims.iter().filter(|claim| claim.counts()).all(|claim| last >= Some(claim.at))
    }

    pub(super) fn note_contradiction(&self) {
        self.state.lock().is_contradicted = true;
    }

    pub(super) fn is_contradicted(&self) -> bool {
        self.state.lock().is_contradicted
    }
}

/// Of elections.
impl Heard {
    pub(super) fn write(&self) -> Writing<'_> {
        self.state.lock().is_written = true;
        Writing(self, Instant::now())
    }

    /// From when on this member may stand that has drawn this pause: it misses its leader, and nobody can win any more who stood before.
    pub(super) fn due(&self, drawn: Duration) -> Instant {
        let state = self.state.lock();
        let missed = state.leader.map_or(self.since, |(_, until)| until);
        let written = match state.last {
            _ if state.is_written => Some(Instant::now()),
            last => last.map(|(at, took)| at + took * WRITES_OF_ELECTION),
        };
        missed.max(state.stood.unwrap_or(missed)).max(written.unwrap_or(missed)) + drawn
    }

    /// Whether somebody whom this member gave its vote may still win by it.
    fn is_election_on(&self) -> bool {
        let state = self.state.lock();
        state.is_written || state.last.is_some_and(|(at, took)| at.elapsed() < took * WRITES_OF_ELECTION)
    }
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.is_written = false;
        state.last = Some((Instant::now(), self.1.elapsed()));
    }
}

/// Has a member ask whether others would vote for it, and stand for election if a majority would.
pub(super) async fn stand<S: LogStore>(raft: &Raft<S>, heard: &Heard) -> Result<(), Fatal<Types>> {
    heard.state.lock().stood = Some(Instant::now());
    let ballot = raft.server_metrics().borrow_watched().vote;
    // The engine trusts a leader for longer than it is missed.
    raft.handle_transfer_leader(TransferLeaderRequest::new(ballot, NOBODY, None)).await?.ok();
    raft.trigger().elect(true).await
}

/// Gives a member's vote, or says in a `trial` whether it would.
pub(super) async fn vote<S: LogStore>(
    raft: &Raft<S>,
    heard: &Heard,
    request: VoteRequest<Types>,
    trial: bool,
) -> Result<VoteResponse<Types>, ServeError> {
    let is_free =
        (request.leadership_transfer || !heard.trusts_leader(raft)) && heard.may_lead(request.last_log_id);
    if is_free && !trial {
        // Whom the engine trusts counts no more.
        return Ok(raft.vote(VoteRequest { leadership_transfer: true, ..request }).await?);
    }
    // The engine answers once it has written what it said before.
    let mine = raft.with_raft_state(|state| *state.vote_ref()).await?;
    let last = raft.data_metrics().borrow_watched().last_log;
    let would_vote = is_free && !heard.is_election_on();
    let granted = would_vote && request.last_log_id >= last && request.vote >= mine;
    Ok(VoteResponse::new(mine, last, granted))
}

#[cfg(test)]
mod tests {
    use macula_proto::wire;

    use super::*;
    use crate::consensus::raft::codec::position_in;

    #[tokio::test(start_paused = true)]
    async fn nobody_leads_without_what_others_call_committed_until_they_are_silent_for_long() {
        let position = |index| position_in(wire::RaftPosition { term: 3, index });
        let heard = Heard::new(Duration::ZERO);
        assert!(heard.may_lead(None));
        let of_dead = Claim::new(position(20));
        heard.note_claims(vec![of_dead]);
        assert!(!heard.may_lead(Some(position(19))) && heard.may_lead(Some(position(20))));
        tokio::time::advance(CLAIM_KEPT).await;
        heard.note_claims(vec![of_dead, Claim::new(position(10))]);
        assert!(heard.may_lead(Some(position(10))), "the dead one keeps nobody from leading");
        assert!(!heard.may_lead(Some(position(9))), "the other one lives");
    }
}
