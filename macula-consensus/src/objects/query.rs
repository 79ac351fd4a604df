//! Read-only queries. Lists are paginated: each call takes the last key of the previous page and returns up
//! to `count` items.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_consensus_store::shares::ShareRules;
use macula_proto::{NodeId, UnixMillis};

use super::answer::Answer;
use super::capture::CaptureInfo;
use super::change::{Leader, LockMode};
use super::command::Retention;
use super::consumer::{ConsumerInfo, PullOutcome, Worker};
use super::election::Candidate;
use super::group_version::GroupVersion;
use super::lock::Wait;
use super::log::{Log, Shares};
use super::machine::Objects;
use super::names::{ElectionName, LockName, LogName};
use super::position::{
    ConsumerId, Epoch, FencingToken, LogId, LogIndex, LogOffset, RequestId, SessionId, WriterId,
    WriterSequence,
};
use super::recovery::LogRecovery;
use super::time_index::TimeIndex;

/// Information about a session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SessionInfo {
    /// The session's id.
    pub session: SessionId,
    /// The node that opened the session.
    pub owner: NodeId,
    /// The session's time to live.
    pub ttl: Duration,
    /// Number of elections in which the session is a candidate.
    pub elections: usize,
    /// Number of lock requests, held or queued.
    pub locks: usize,
}

/// Information about an election.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ElectionInfo {
    /// The election's name.
    pub election: ElectionName,
    /// The current leader.
    pub leader: Leader,
    /// Number of queued candidates.
    pub waiting: usize,
}

/// Information about a candidate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CandidateInfo {
    /// The candidate's session.
    pub session: SessionId,
    /// The session's node.
    pub owner: NodeId,
    /// The value that the candidate campaigns with.
    pub value: Bytes,
}

/// Information about a lock.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LockInfo {
    /// The lock's name.
    pub lock: LockName,
    /// Shared or exclusive.
    pub mode: LockMode,
    /// The holder's node. For a shared lock, the node of the earliest holder.
    pub owner: NodeId,
    /// Number of holders.
    pub holders: usize,
    /// Number of waiters.
    pub waiting: usize,
}

/// Information about a lock request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RequestInfo {
    /// The requesting session.
    pub session: SessionId,
    /// The session's node.
    pub owner: NodeId,
    /// The request's id.
    pub request: RequestId,
    /// The requested mode.
    pub mode: LockMode,
    /// The fencing token of the grant; `None` while the request waits.
    pub token: Option<FencingToken>,
}

/// Information about a log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogInfo {
    /// The log's name.
    pub log: LogName,
    /// Distinguishes this log from earlier ones of the same name, and keys its entries in the store.
    pub id: LogId,
    /// The oldest retained offset.
    pub first: LogOffset,
    /// Offset of the next entry to be appended.
    pub next: LogOffset,
    /// Total size of the retained entries, in bytes. For a log that is shared by site, it is their size after compression.
    pub bytes: u64,
    /// The retention policy.
    pub retention: Retention,
    /// Number of tracked writers.
    pub writers: usize,
    /// Recoveries that may have replaced entries, oldest first.
    pub recovered: Vec<LogRecovery>,
}

/// Totals over all objects.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Open sessions.
    pub sessions: usize,
    /// Elections with a leader.
    pub elections: usize,
    /// Held locks.
    pub locks: usize,
    /// Candidacies and lock requests, granted or queued.
    pub places: usize,
    /// Logs.
    pub logs: usize,
    /// Total size of all retained log entries, in bytes.
    pub log_bytes: u64,
}

impl Objects {
    /// Returns the current epoch.
    pub const fn epoch(&self) -> Epoch {
        self.last.epoch
    }

    /// Returns the index of the last command.
    pub const fn last_index(&self) -> LogIndex {
        self.last.index
    }

    /// Returns the nodes that operators removed from the group.
    pub fn dismissed(&self) -> impl Iterator<Item = &NodeId> {
        self.dismissed.iter()
    }

    /// Returns whether new sessions are refused until [`Command::Resume`](super::Command::Resume), because
    /// leases from before a recovery may still be valid.
    pub const fn is_recovering(&self) -> bool {
        self.recovering
    }

    /// Returns totals over all objects.
    pub fn counts(&self) -> Counts {
        Counts {
            sessions: self.sessions.open.len(),
            elections: self.elections.by_name.len(),
            locks: self.locks.by_name.len(),
            places: self.sessions.usage.places(),
            logs: self.logs.by_name.len(),
            log_bytes: self.logs.by_name.values().map(Log::size).sum(),
        }
    }

    /// Returns the wall-clock time at which the leader should propose
    /// [`Command::Trim`](super::Command::Trim), to expire entries or to advance the age clock. Returns `None`
    /// if no entry can expire.
    pub fn trim_due(&self) -> Option<UnixMillis> {
        self.logs.trim_due(self.version)
    }

    /// Returns whether a trim is due at `now`. A trim is also due if the clock was set back.
    pub fn is_trim_due(&self, now: UnixMillis) -> bool {
        self.logs.is_trim_due(now, self.version)
    }

    /// Returns all open sessions with their TTLs, for a new leader's lease table.
    pub fn times_to_live(&self) -> impl Iterator<Item = (SessionId, Duration)> {
        self.sessions.open.iter().map(|(id, session)| (*id, session.ttl()))
    }

    /// Looks up a session.
    pub fn session(&self, session: SessionId) -> Option<SessionInfo> {
        let found = self.sessions.open.get(&session)?;
        let elections = found.elections.len();
        let locks = found.locks.len();
        Some(SessionInfo { session, owner: found.owner, ttl: found.ttl(), elections, locks })
    }

    /// Returns the elections and locks that a session holds or waits for.
    pub(crate) fn places(&self, session: SessionId) -> (Vec<ElectionName>, Vec<LockName>) {
        let Some(found) = self.sessions.open.get(&session) else { return Default::default() };
        let locks = found.locks.iter().map(|(lock, _)| lock.clone()).collect();
        (found.elections.iter().cloned().collect(), locks)
    }

    /// Returns a page of sessions, oldest first.
    pub fn sessions(&self, after: Option<SessionId>, count: usize) -> Vec<SessionInfo> {
        page(&self.sessions.open, after.as_ref(), count).filter_map(|id| self.session(*id)).collect()
    }

    /// Returns the leader of an election.
    pub fn leader(&self, election: &ElectionName) -> Option<Leader> {
        self.elections.by_name.get(election)?.leader(&self.sessions)
    }

    /// Looks up an election. Returns `None` if it has no leader.
    pub fn election(&self, election: &ElectionName) -> Option<ElectionInfo> {
        let leader = self.leader(election)?;
        let waiting = self.elections.by_name.get(election)?.waiting.len();
        Some(ElectionInfo { election: election.clone(), leader, waiting })
    }

    /// Returns a page of elections, sorted by name.
    pub fn elections(&self, after: Option<&ElectionName>, count: usize) -> Vec<ElectionInfo> {
        page(&self.elections.by_name, after, count).filter_map(|name| self.election(name)).collect()
    }

    /// Returns an election's candidates starting at rank `from`. Rank 0 is the leader.
    pub fn candidates(&self, election: &ElectionName, from: usize, count: usize) -> Vec<CandidateInfo> {
        let all = self.elections.by_name.get(election).into_iter().flat_map(|found| found.candidates());
        let info = |candidate: &Candidate| {
            let session = candidate.session;
            let value = Bytes::copy_from_slice(&candidate.value);
            Some(CandidateInfo { session, owner: self.sessions.owner(session)?, value })
        };
        all.skip(from).take(count).filter_map(info).collect()
    }

    /// Looks up a lock. Returns `None` if it is free.
    pub fn lock(&self, lock: &LockName) -> Option<LockInfo> {
        let found = self.locks.by_name.get(lock)?;
        let first = &found.holders.first()?.wait;
        Some(LockInfo {
            lock: lock.clone(),
            mode: first.mode,
            owner: self.sessions.owner(first.session)?,
            holders: found.holders.len(),
            waiting: found.waiting.len(),
        })
    }

    /// Returns a page of held locks, sorted by name.
    pub fn locks(&self, after: Option<&LockName>, count: usize) -> Vec<LockInfo> {
        page(&self.locks.by_name, after, count).filter_map(|name| self.lock(name)).collect()
    }

    /// Returns a lock's requests starting at rank `from`: holders first, then waiters in order.
    pub fn lock_requests(&self, lock: &LockName, from: usize, count: usize) -> Vec<RequestInfo> {
        let Some(lock) = self.locks.by_name.get(lock) else { return Vec::new() };
        let holders = lock.holders.iter().map(|hold| (&hold.wait, Some(hold.token)));
        let all = holders.chain(lock.waiting.iter().map(|wait| (wait, None)));
        let info = |(wait, token): (&Wait, Option<FencingToken>)| {
            let Wait { session, request, mode } = *wait;
            Some(RequestInfo { session, owner: self.sessions.owner(session)?, request, mode, token })
        };
        all.skip(from).take(count).filter_map(info).collect()
    }

    /// Looks up a log.
    pub fn log(&self, log: &LogName) -> Option<LogInfo> {
        let found = self.logs.by_name.get(log)?;
        let is_first = self.version == GroupVersion::FIRST;
        Some(LogInfo {
            log: log.clone(),
            id: found.id,
            first: found.first,
            next: found.next,
            bytes: found.size(),
            retention: if is_first { found.retention.without_stand_ins() } else { found.retention },
            writers: found.writers.len(),
            recovered: found.recovered.clone(),
        })
    }

    /// Returns a page of logs, sorted by name.
    pub fn logs(&self, after: Option<&LogName>, count: usize) -> Vec<LogInfo> {
        page(&self.logs.by_name, after, count).filter_map(|name| self.log(name)).collect()
    }
}

/// Returns up to `count` keys that follow `after`.
fn page<'a, K: Ord, V>(
    of: &'a BTreeMap<K, V>,
    after: Option<&K>,
    count: usize,
) -> impl Iterator<Item = &'a K> {
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    of.range((from, Bound::Unbounded)).take(count).map(|(name, _)| name)
}

impl Objects {
    /// Looks up a log's capture.
    pub fn capture(&self, log: &LogName) -> Option<CaptureInfo> {
        Some(self.logs.by_name.get(log)?.capture.as_ref()?.info.clone())
    }
}

impl Objects {
    /// Returns a log's consumers as of the leader's time `now`, sorted by name.
    pub fn consumers(&self, log: &LogName, now: UnixMillis) -> Vec<ConsumerInfo> {
        let Some(log) = self.logs.by_name.get(log) else { return Vec::new() };
        log.consumers.iter().map(|(name, consumer)| consumer.info(name, log, &self.sessions, now)).collect()
    }

    /// Returns the outcome of a pull, which is empty if the consumer no longer exists.
    pub(crate) fn pull_outcome(
        &self,
        log: &LogName,
        id: ConsumerId,
        session: SessionId,
        request: RequestId,
    ) -> PullOutcome {
        let log = self.logs.by_name.get(log);
        let consumer = log.and_then(|log| log.consumers.values().find(|consumer| consumer.id == id));
        let Some(consumer) = consumer else { return PullOutcome::default() };
        let worker = Worker { session, request };
        let gap = consumer.last_gap.filter(|gap| gap.worker == worker);
        PullOutcome { handouts: consumer.held_by(worker), missed: gap.map_or(0, |gap| gap.entries) }
    }
}

impl Objects {
    /// Returns a consumer's open entries, and the first offset that it has never handed out.
    pub(crate) fn consumer_offsets(
        &self,
        log: &LogName,
        id: ConsumerId,
    ) -> Option<(Vec<LogOffset>, LogOffset)> {
        let consumer = self.logs.by_name.get(log)?.consumers.values().find(|consumer| consumer.id == id)?;
        Some((consumer.open.keys().copied().collect(), consumer.next))
    }

    pub(crate) fn time_index(&self, log: &LogName) -> Option<&TimeIndex> {
        Some(&self.logs.by_name.get(log)?.time_index)
    }

    /// Returns the answer to the append with this `sequence`, if it is the writer's latest append.
    pub(crate) fn appended(
        &self,
        by: NodeId,
        log: &LogName,
        writer: WriterId,
        sequence: WriterSequence,
    ) -> Option<Answer> {
        let writer = self.logs.by_name.get(log)?.writers.get(&writer)?;
        if writer.owner == by { writer.answered(sequence) } else { None }
    }
}

impl Objects {
    fn shared_logs(&self) -> impl Iterator<Item = (&LogName, &Log, &Shares)> {
        let logs = (self.version >= GroupVersion::FOURTH).then_some(&self.logs.by_name).into_iter().flatten();
        logs.filter_map(|(name, log)| Some((name, log, log.shares.as_ref()?)))
    }

    /// Returns the rules of a log that is shared by site.
    pub(crate) fn share_rules(&self, id: LogId) -> Option<Arc<ShareRules>> {
        self.shared_logs().find(|(_, log, _)| log.id == id).map(|(_, _, shares)| shares.rules.clone())
    }

    /// Returns the logs that the leader should measure.
    pub(crate) fn unmeasured_logs(&self) -> Vec<LogName> {
        self.shared_logs()
            .filter(|(_, log, _)| log.needs_measurement())
            .map(|(name, ..)| name.clone())
            .collect()
    }
}
