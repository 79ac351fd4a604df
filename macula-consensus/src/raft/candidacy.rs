//! Election timing and vote granting.
//!
//! openraft uses one setting both for the election timeout and for how long a vote may take. On a LAN the
//! election timeout is 85 ms, but a vote must be synced to disk, which can take a second on a memory card.
//! The engine is therefore configured with the long [`VOTE_TIMEOUT`](super::network::VOTE_TIMEOUT), and this
//! module makes the timing decisions:
//!
//! ```text
//! leader's lease ends ──▶ random delay ──▶ pre-vote ──▶ vote, synced on a quorum ──▶ leader
//!                           └── extended while a vote is being written or its candidate may still win
//! ```
//!
//! A candidate must also have every entry that any voter reports as committed. Raft guarantees this as long
//! as no voter forgets what it acknowledged. A voter with a rolled-back disk does forget, and without this
//! check its vote or candidacy could erase entries that other voters still have.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::Fatal;
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::codec::NO_NODE;
use super::error::ServeError;
use super::quiet::Quiet;
use super::state::Raft;
use super::timing::Timing;
use super::types::{Ballot, Position, Types, VoterId};
use crate::LogStore;

/// After writing a vote, a member waits this many times the write's duration before campaigning. The
/// candidate needs that long for its own vote, the other votes and its first write as leader.
const VOTE_WRITE_FACTOR: u32 = 4;

/// Time for which a voter's report of its commit position is honored. A live voter repeats the report in
/// every election. The report of a permanently lost voter must not block elections forever if no other voter
/// has the entries, which can happen with one rolled-back disk and one lagging voter.
const CLAIM_TTL: Duration = Duration::from_secs(300);

/// Another voter's report that an entry is committed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    pub(crate) at: Position,
    received: Instant,
}

impl Claim {
    pub(crate) fn new(at: Position) -> Self {
        Self { at, received: Instant::now() }
    }

    pub(crate) fn counts(&self) -> bool {
        self.received.elapsed() < CLAIM_TTL
    }
}

/// Contact times and voting activity of a member, on a monotonic clock. Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct ElectionState {
    /// Time at which the member started.
    since: Instant,
    state: Arc<Mutex<State>>,
    /// Notified when a quiet leader wakes.
    pub(super) resumed: Arc<Notify>,
}

#[derive(Debug, Default)]
struct State {
    timing: Timing,
    /// Last contact with the leader, and the end of its lease.
    leader: Option<(Instant, Instant)>,
    /// Time of each voter's last vote response. A member without a leader sends pre-votes continuously.
    voters: BTreeMap<VoterId, Instant>,
    /// Followers that report a full disk.
    full: BTreeSet<VoterId>,
    /// Whether a vote is being written.
    is_written: bool,
    /// Completion time and duration of the last vote write.
    last: Option<(Instant, Duration)>,
    /// Time of this member's last campaign.
    stood: Option<Instant>,
    /// The commit positions reported by other voters.
    claims: Vec<Claim>,
    /// Whether a leader's log conflicted with locally committed entries.
    is_contradicted: bool,
    quiet: Quiet,
    /// Time of the last activity that kept this member awake.
    woken: Option<Instant>,
}

impl State {
    /// Returns the last contact with the leader, real or assumed, and the end of its lease.
    fn leader_contact(&self) -> Option<(Instant, Instant)> {
        let assumed = self.quiet.suspended_until();
        assumed.map(|until| (until.min(Instant::now()), until + self.timing.lease())).or(self.leader)
    }
}

/// The kind of a leader's message, which determines when its followers may campaign.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Contact {
    /// An append or heartbeat, which starts a lease.
    Append,
    /// An append that suspends the election timer.
    QuietAppend,
    /// A leadership transfer, which ends the lease.
    Transfer,
}

/// Guard that times a vote write.
pub(super) struct Writing<'a>(&'a ElectionState, Instant);

/// Observations of other members.
impl ElectionState {
    pub(super) fn new(timing: Timing) -> Self {
        let state = Arc::new(Mutex::new(State { timing, ..State::default() }));
        Self { since: Instant::now(), state, resumed: Arc::default() }
    }

    pub(super) fn timing(&self) -> Timing {
        self.state.lock().timing
    }

    pub(super) fn set_timing(&self, timing: Timing) {
        self.state.lock().timing = timing;
    }

    /// Records contact from a leader, unless its ballot is stale.
    pub(super) fn note<S: LogStore>(&self, raft: &Raft<S>, ballot: &Ballot, contact: Contact) {
        if *ballot >= raft.server_metrics().borrow_watched().vote {
            let now = Instant::now();
            let mut state = self.state.lock();
            let lease = if contact == Contact::Transfer { Duration::ZERO } else { state.timing.lease() };
            state.leader = Some((now, now + lease));
            state.quiet.on_leader(contact == Contact::QuietAppend);
        }
    }

    pub(super) fn with_quiet<R>(&self, access: impl FnOnce(&mut Quiet) -> R) -> R {
        access(&mut self.state.lock().quiet)
    }

    pub(super) fn wake(&self) {
        let mut state = self.state.lock();
        state.woken = Some(Instant::now());
        if state.quiet.is_announced() {
            self.resumed.notify_one();
        }
        state.quiet.wake();
    }

    pub(super) fn woken(&self) -> Instant {
        self.state.lock().woken.unwrap_or(self.since)
    }

    pub(super) fn note_voter(&self, voter: VoterId) {
        self.state.lock().voters.insert(voter, Instant::now());
    }

    /// Records whether a follower's disk is full.
    pub(super) fn note_disk(&self, follower: VoterId, is_full: bool) {
        let full = &mut self.state.lock().full;
        if is_full {
            full.insert(follower)
        } else {
            full.remove(&follower)
        };
    }

    /// Returns the followers whose disks are full.
    pub(super) fn full(&self) -> BTreeSet<VoterId> {
        self.state.lock().full.clone()
    }

    /// Returns the time since the last contact with the leader.
    pub(super) fn age(&self) -> Option<Duration> {
        self.state.lock().leader_contact().map(|(at, _)| at.elapsed())
    }

    /// Returns the time since the last contact with the leader, or since startup if there was none.
    pub(super) fn leader_silence(&self) -> Duration {
        self.age().unwrap_or_else(|| self.since.elapsed())
    }

    /// Returns how long `voter` has been silent. Contact with the leader counts for all voters, since
    /// followers do not talk to each other.
    pub(super) fn silence(&self, voter: &VoterId) -> Duration {
        let answered = self.state.lock().voters.get(voter).map(Instant::elapsed);
        answered.into_iter().fold(self.leader_silence(), Duration::min)
    }

    /// Returns whether a leader's lease, possibly this member's own, is still valid, so that votes must be
    /// refused.
    fn trusts_leader<S: LogStore>(&self, raft: &Raft<S>) -> bool {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let state = self.state.lock();
        if metrics.current_leader == Some(metrics.id) {
            let age = metrics.last_quorum_acked.map(|acked| state.quiet.quorum_age(acked.elapsed()));
            return age.is_some_and(|age| age < state.timing.lease());
        }
        state.leader_contact().is_some_and(|(_, until)| Instant::now() < until)
    }

    pub(super) fn note_claims(&self, claims: Vec<Claim>) {
        self.state.lock().claims = claims;
    }

    /// Returns whether a log that ends at `last` covers all reported commits. This is required for a
    /// candidate to be elected.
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

/// Election timing.
impl ElectionState {
    pub(super) fn write(&self) -> Writing<'_> {
        self.state.lock().is_written = true;
        Writing(self, Instant::now())
    }

    /// Returns the earliest time to campaign: the random delay `drawn` after the leader's lease has ended and
    /// any earlier election is over.
    pub(super) fn due(&self, drawn: Duration) -> Instant {
        let state = self.state.lock();
        let missed = state.leader_contact().map_or(self.since, |(_, until)| until);
        let written = match state.last {
            _ if state.is_written => Some(Instant::now()),
            last => last.map(|(at, took)| at + took * VOTE_WRITE_FACTOR),
        };
        missed.max(state.stood.unwrap_or(missed)).max(written.unwrap_or(missed)) + drawn
    }

    /// Returns whether `voter` has yet to answer this member's current pre-vote. The time limit keeps a member that cannot
    /// reach the others from blocking them.
    fn awaits_answer(&self, voter: &VoterId) -> bool {
        let state = self.state.lock();
        state.stood.is_some_and(|stood| {
            stood.elapsed() < state.timing.election_timeout
                && state.voters.get(voter).is_none_or(|at| *at < stood)
        })
    }

    /// Returns whether the candidate that this member voted for may still win.
    fn is_election_pending(&self) -> bool {
        let state = self.state.lock();
        state.is_written || state.last.is_some_and(|(at, took)| at.elapsed() < took * VOTE_WRITE_FACTOR)
    }
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.is_written = false;
        state.last = Some((Instant::now(), self.1.elapsed()));
    }
}

/// Starts a pre-vote, followed by an election if a majority agrees.
pub(super) async fn campaign<S: LogStore>(
    raft: &Raft<S>,
    election_state: &ElectionState,
) -> Result<(), Fatal<Types>> {
    election_state.state.lock().stood = Some(Instant::now());
    let ballot = raft.server_metrics().borrow_watched().vote;
    // Clear the engine's leader lease, which is longer than this module's.
    raft.handle_transfer_leader(TransferLeaderRequest::new(ballot, NO_NODE, None)).await?.ok();
    raft.trigger().elect(true).await
}

/// Handles a vote request, or a pre-vote if `header.trial` is set.
pub(super) async fn vote<S: LogStore>(
    raft: &Raft<S>,
    election_state: &ElectionState,
    request: VoteRequest<Types>,
    header: &macula_proto::wire::RaftVoteRequest,
) -> Result<VoteResponse<Types>, ServeError> {
    election_state.wake();
    let is_free = (header.transfer || !election_state.trusts_leader(raft))
        && election_state.may_lead(request.last_log_id);
    // This call returns only after the engine has persisted its earlier votes.
    let mine = raft.with_raft_state(|state| *state.vote_ref()).await?;
    if is_free && !header.trial {
        // A transfer from the leader that the engine follows makes it ignore its own leader lease.
        return Ok(raft.vote(VoteRequest { leadership_transfer_from: Some(mine), ..request }).await?);
    }
    let last = raft.data_metrics().borrow_watched().last_log;
    // Granting both of two pre-votes that cross would split the vote, which is likely on a slow link.
    let rival = request.vote.leader_id.voted_for;
    let wins_tie = request.last_log_id == last
        && request.vote.leader_id.term <= mine.leader_id.term.saturating_add(1)
        && *raft.node_id() < rival
        && election_state.awaits_answer(&rival);
    let would_vote = is_free && !wins_tie && !election_state.is_election_pending();
    let granted = would_vote && request.last_log_id >= last && request.vote >= mine;
    Ok(VoteResponse::new(mine, last, granted))
}

#[cfg(test)]
mod tests {
    use macula_proto::wire;

    use super::*;
    use crate::raft::codec::position_in;

    #[tokio::test(start_paused = true)]
    async fn commit_claims_block_shorter_logs_until_they_expire() {
        let position = |index| position_in(wire::RaftPosition { term: 3, index });
        let election_state = ElectionState::new(Timing::LAN);
        assert!(election_state.may_lead(None));
        let of_dead = Claim::new(position(20));
        election_state.note_claims(vec![of_dead]);
        assert!(!election_state.may_lead(Some(position(19))) && election_state.may_lead(Some(position(20))));
        tokio::time::advance(CLAIM_TTL).await;
        election_state.note_claims(vec![of_dead, Claim::new(position(10))]);
        assert!(election_state.may_lead(Some(position(10))), "an expired claim must not block the election");
        assert!(!election_state.may_lead(Some(position(9))), "a fresh claim still applies");
    }
}
