//! Read-only queries of a group's objects, and their results.

use std::num::NonZeroU32;
use std::time::Duration;

use macula_proto::{UnixMillis, wire};

use crate::group::session::search::Selection;
use crate::group::wire::fields::{MessageError, node_in};
use crate::objects::codec::id_out;
use crate::objects::codec::queue::{pack_handouts, unpack_handouts};
use crate::objects::limits::millis;
use crate::objects::{
    CandidateInfo, CaptureInfo, ConsumerId, ConsumerInfo, ElectionInfo, ElectionName, FencingToken, Leader,
    LockInfo, LockMode, LockName, LogId, LogInfo, LogName, LogOffset, Objects, PullOutcome, RequestId,
    RequestInfo, Retention, SessionId, SessionInfo, recovery,
};
use crate::raft::{Group, GroupError, LogEntry};
use crate::{LogStore, SiteShare};

/// Maximum number of items on a page.
pub(crate) const PAGE_MAX: usize = 256;

/// Maximum size of the log entries on a page, in bytes.
const PAGE_BYTES: usize = 512 * 1024;

/// A query for one object by name, or for the page that follows a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Query {
    Election(ElectionName),
    Elections(Option<ElectionName>),
    Candidates(ElectionName),
    Lock(LockName),
    Locks(Option<LockName>),
    LockRequests(LockName),
    Log(LogName),
    Logs(Option<LogName>),
    LogEntries { log: LogName, from: LogOffset },
    LogRange { log: LogName, from: LogOffset, count: NonZeroU32 },
    History { log: LogName, from: LogOffset, selection: Selection },
    Usage(LogName),
    Pull { log: LogName, consumer: ConsumerId, session: SessionId, request: RequestId },
    Sessions(Option<SessionId>),
}

/// The result of a query. Fields that the query did not ask for are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct QueryResult {
    pub(crate) elections: Vec<ElectionInfo>,
    pub(crate) locks: Vec<LockInfo>,
    pub(crate) logs: Vec<LogInfo>,
    pub(crate) sessions: Vec<SessionInfo>,
    pub(crate) candidates: Vec<CandidateInfo>,
    pub(crate) requests: Vec<RequestInfo>,
    pub(crate) entries: Vec<LogEntry>,
    pub(crate) consumers: Vec<ConsumerInfo>,
    pub(crate) capture: Option<CaptureInfo>,
    pub(crate) pull: PullOutcome,
    /// The offset at which a search continues. `None` from a release that cannot search.
    pub(crate) searched: Option<LogOffset>,
    /// The free space on the disk of the member that has described a log.
    pub(crate) free_bytes: Option<u64>,
    /// The prefix of a log that is shared by site, and the sites' parts.
    pub(crate) share_prefix: Option<String>,
    pub(crate) sites: Vec<SiteShare>,
}

/// Runs a query against the local state.
pub(crate) fn run_query<S: LogStore>(group: &Group<S>, query: &Query) -> Result<QueryResult, GroupError> {
    if let Query::Usage(name) = query
        && let Some(log) = group.with_objects(|objects| objects.log(name))
    {
        let entries = group.log_entries(log.id, log.first, log.next, 0)?;
        let rules = group.share_rules(log.id);
        let sites =
            rules.as_ref().map(|rules| group.site_usage(&log, rules)).transpose()?.unwrap_or_default();
        let share_prefix = rules.map(|rules| rules.prefix.clone());
        return Ok(QueryResult { logs: vec![log], entries, share_prefix, sites, ..QueryResult::default() });
    }
    if let Query::LogEntries { log, from }
    | Query::LogRange { log, from, .. }
    | Query::History { log, from, .. } = query
    {
        let Some(log) = group.with_objects(|objects| objects.log(log)) else {
            return Ok(QueryResult::default());
        };
        if let Query::History { selection, .. } = query {
            let (entries, next) = selection.search(group, &log, *from, PAGE_MAX, PAGE_BYTES)?;
            return Ok(QueryResult {
                logs: vec![log],
                entries,
                searched: Some(next),
                ..QueryResult::default()
            });
        }
        let from = (*from).max(log.first);
        let end = match query {
            Query::LogRange { count, .. } => {
                log.next.min(LogOffset(from.0.saturating_add(count.get().into())))
            }
            _ => log.next,
        };
        let mut entries = group.log_entries(log.id, from, end, PAGE_BYTES)?;
        entries.truncate(PAGE_MAX);
        return Ok(QueryResult { logs: vec![log], entries, ..QueryResult::default() });
    }
    Ok(group.with_objects(|objects| query_objects(objects, query)))
}

fn query_objects(objects: &Objects, query: &Query) -> QueryResult {
    let mut seen = QueryResult::default();
    match query {
        Query::Election(name) => seen.elections = objects.election(name).into_iter().collect(),
        Query::Elections(after) => seen.elections = objects.elections(after.as_ref(), PAGE_MAX),
        Query::Candidates(name) => seen.candidates = objects.candidates(name, 0, PAGE_MAX),
        Query::Lock(name) => seen.locks = objects.lock(name).into_iter().collect(),
        Query::Locks(after) => seen.locks = objects.locks(after.as_ref(), PAGE_MAX),
        Query::LockRequests(name) => seen.requests = objects.lock_requests(name, 0, PAGE_MAX),
        Query::Log(name) => seen.logs = objects.log(name).into_iter().collect(),
        Query::Logs(after) => seen.logs = objects.logs(after.as_ref(), PAGE_MAX),
        Query::LogEntries { .. } | Query::LogRange { .. } | Query::History { .. } | Query::Usage(_) => {}
        Query::Pull { log, consumer, session, request } => {
            seen.pull = objects.pull_outcome(log, *consumer, *session, *request);
        }
        Query::Sessions(after) => seen.sessions = objects.sessions(*after, PAGE_MAX),
    }
    seen
}

impl Query {
    pub(crate) fn to_wire(&self) -> wire::GroupLook {
        use wire::GroupObjects as Objects;
        let named = |name: &dyn ToString| Some(name.to_string());
        let (objects, name, list, from) = match self {
            Self::Election(name) => (Objects::Elections, named(name), false, 0),
            Self::Elections(after) => (Objects::Elections, after.as_ref().map(ToString::to_string), true, 0),
            Self::Candidates(name) => (Objects::Candidates, named(name), false, 0),
            Self::Lock(name) => (Objects::Locks, named(name), false, 0),
            Self::Locks(after) => (Objects::Locks, after.as_ref().map(ToString::to_string), true, 0),
            Self::LockRequests(name) => (Objects::LockRequests, named(name), false, 0),
            Self::Log(name) | Self::Pull { log: name, .. } => (Objects::Logs, named(name), false, 0),
            Self::Logs(after) => (Objects::Logs, after.as_ref().map(ToString::to_string), true, 0),
            Self::LogEntries { log, from }
            | Self::LogRange { log, from, .. }
            | Self::History { log, from, .. } => (Objects::LogEntries, named(log), false, from.0),
            Self::Usage(log) => (Objects::LogEntries, named(log), false, 0),
            Self::Sessions(after) => (Objects::Sessions, after.as_ref().map(ToString::to_string), true, 0),
        };
        let count = match self {
            Self::LogRange { count, .. } => count.get(),
            Self::Usage(_) => 1,
            _ => 0,
        };
        let pull = match self {
            Self::Pull { consumer, session, request, .. } => Some(wire::ConsumerPull {
                consumer: Some(consumer.to_wire()),
                session: Some(session.to_wire()),
                request: request.0,
                ..Default::default()
            }),
            _ => None,
        };
        let history = match self {
            Self::History { selection, .. } => Some(selection.to_wire()),
            _ => None,
        };
        wire::GroupLook {
            objects: objects.into(),
            name: name.unwrap_or_default(),
            list,
            from,
            count,
            pull,
            history,
            usage: matches!(self, Self::Usage(_)),
        }
    }

    pub(crate) fn from_wire(query: wire::GroupLook) -> Result<Self, MessageError> {
        use wire::GroupObjects as Objects;
        let objects = query.objects();
        let wire::GroupLook { name, list, from, count, pull, history, usage, .. } = query;
        let after = !name.is_empty();
        Ok(match (objects, list) {
            (Objects::Elections, false) => Self::Election(parsed(&name)?),
            (Objects::Elections, true) => Self::Elections(after.then(|| parsed(&name)).transpose()?),
            (Objects::Candidates, _) => Self::Candidates(parsed(&name)?),
            (Objects::Locks, false) => Self::Lock(parsed(&name)?),
            (Objects::Locks, true) => Self::Locks(after.then(|| parsed(&name)).transpose()?),
            (Objects::LockRequests, _) => Self::LockRequests(parsed(&name)?),
            (Objects::Logs, false) => match pull {
                Some(pull) => Self::Pull {
                    log: parsed(&name)?,
                    consumer: ConsumerId::from_wire(pull.consumer),
                    session: SessionId::from_wire(pull.session),
                    request: RequestId(pull.request),
                },
                None => Self::Log(parsed(&name)?),
            },
            (Objects::Logs, true) => Self::Logs(after.then(|| parsed(&name)).transpose()?),
            (Objects::LogEntries, _) if usage => Self::Usage(parsed(&name)?),
            (Objects::LogEntries, _) => {
                match (history.and_then(Selection::from_wire), NonZeroU32::new(count)) {
                    (Some(selection), _) => {
                        Self::History { log: parsed(&name)?, from: LogOffset(from), selection }
                    }
                    (None, Some(count)) => {
                        Self::LogRange { log: parsed(&name)?, from: LogOffset(from), count }
                    }
                    (None, None) => Self::LogEntries { log: parsed(&name)?, from: LogOffset(from) },
                }
            }
            (Objects::Sessions, _) => Self::Sessions(after.then(|| parsed(&name)).transpose()?),
            (Objects::Unspecified, _) => {
                return Err(MessageError::Wrong("unknown kind of query"));
            }
        })
    }
}

/// Parses a name or log position from a message.
pub(crate) fn parsed<T: std::str::FromStr>(text: &str) -> Result<T, MessageError> {
    text.parse().map_err(|_| MessageError::Wrong("invalid name or log position"))
}

pub(crate) fn leader_out(leader: &Leader) -> wire::SeenLeader {
    wire::SeenLeader {
        session: Some(leader.session.to_wire()),
        owner: id_out(&leader.owner),
        value: leader.value.clone(),
        token: Some(leader.token.to_wire()),
    }
}

pub(crate) fn leader_in(leader: wire::SeenLeader) -> Result<Leader, MessageError> {
    Ok(Leader {
        session: SessionId::from_wire(leader.session),
        owner: node_in(&leader.owner)?,
        value: leader.value,
        token: FencingToken::from_wire(leader.token),
    })
}

const fn mode_in(shared: bool) -> LockMode {
    if shared { LockMode::Shared } else { LockMode::Exclusive }
}

impl QueryResult {
    pub(crate) fn to_wire(&self) -> wire::GroupSeen {
        wire::GroupSeen {
            elections: self.elections.iter().map(election_out).collect(),
            locks: self.locks.iter().map(lock_out).collect(),
            logs: self.logs.iter().map(log_out).collect(),
            sessions: self.sessions.iter().map(session_out).collect(),
            candidates: self.candidates.iter().map(candidate_out).collect(),
            requests: self.requests.iter().map(request_out).collect(),
            entries: self.entries.iter().map(entry_out).collect(),
            consumers: self.consumers.iter().map(consumer_out).collect(),
            capture: self.capture.as_ref().map(capture_out),
            handouts: pack_handouts(&self.pull.handouts),
            missed: self.pull.missed,
            free_bytes: self.free_bytes,
            share_prefix: self.share_prefix.clone(),
            sites: SiteShare::encode_all(&self.sites).into(),
            searched: self.searched.map(|offset| offset.0),
        }
    }

    pub(crate) fn from_wire(seen: wire::GroupSeen) -> Result<Self, MessageError> {
        Ok(Self {
            elections: seen.elections.into_iter().map(election_in).collect::<Result<_, _>>()?,
            locks: seen.locks.into_iter().map(lock_in).collect::<Result<_, _>>()?,
            logs: seen.logs.into_iter().map(log_in).collect::<Result<_, _>>()?,
            sessions: seen.sessions.into_iter().map(session_in).collect::<Result<_, _>>()?,
            candidates: seen.candidates.into_iter().map(candidate_in).collect::<Result<_, _>>()?,
            requests: seen.requests.into_iter().map(request_in).collect::<Result<_, _>>()?,
            entries: seen.entries.into_iter().map(entry_in).collect(),
            consumers: seen.consumers.into_iter().map(consumer_in).collect::<Result<_, _>>()?,
            free_bytes: seen.free_bytes,
            share_prefix: seen.share_prefix,
            sites: SiteShare::decode_all(&seen.sites).ok_or(MessageError::Wrong("invalid list of sites"))?,
            searched: seen.searched.map(LogOffset),
            capture: seen.capture.map(capture_in).transpose()?,
            pull: PullOutcome { handouts: unpack_handouts(&seen.handouts)?, missed: seen.missed },
        })
    }
}

fn election_out(info: &ElectionInfo) -> wire::SeenElection {
    wire::SeenElection {
        election: info.election.to_string(),
        leader: Some(leader_out(&info.leader)),
        waiting: info.waiting as u64,
    }
}

fn election_in(seen: wire::SeenElection) -> Result<ElectionInfo, MessageError> {
    let leader = seen.leader.ok_or(MessageError::Wrong("an election without a leader"))?;
    Ok(ElectionInfo {
        election: parsed(&seen.election)?,
        leader: leader_in(leader)?,
        waiting: seen.waiting as usize,
    })
}

fn lock_out(info: &LockInfo) -> wire::SeenLock {
    wire::SeenLock {
        lock: info.lock.to_string(),
        shared: info.mode == LockMode::Shared,
        holders: info.holders as u64,
        waiting: info.waiting as u64,
        owner: id_out(&info.owner),
    }
}

fn lock_in(seen: wire::SeenLock) -> Result<LockInfo, MessageError> {
    Ok(LockInfo {
        lock: parsed(&seen.lock)?,
        mode: mode_in(seen.shared),
        owner: node_in(&seen.owner)?,
        holders: seen.holders as usize,
        waiting: seen.waiting as usize,
    })
}

fn log_out(info: &LogInfo) -> wire::SeenLog {
    wire::SeenLog {
        log: info.log.to_string(),
        id: Some(info.id.to_wire()),
        first: info.first.0,
        next: info.next.0,
        bytes: info.bytes,
        keep_entries: info.retention.entries,
        keep_bytes: info.retention.bytes,
        keep_age_ms: info.retention.age.map(millis),
        writers: info.writers as u64,
        recovered: recovery::pack(&info.recovered),
    }
}

fn log_in(seen: wire::SeenLog) -> Result<LogInfo, MessageError> {
    let age = seen.keep_age_ms.map(Duration::from_millis);
    Ok(LogInfo {
        log: parsed(&seen.log)?,
        id: LogId::from_wire(seen.id),
        first: LogOffset(seen.first),
        next: LogOffset(seen.next),
        bytes: seen.bytes,
        retention: Retention { entries: seen.keep_entries, bytes: seen.keep_bytes, age },
        writers: seen.writers as usize,
        recovered: recovery::unpack(&seen.recovered)?,
    })
}

fn session_out(info: &SessionInfo) -> wire::SeenSession {
    wire::SeenSession {
        session: Some(info.session.to_wire()),
        owner: id_out(&info.owner),
        ttl_ms: millis(info.ttl),
        elections: info.elections as u64,
        locks: info.locks as u64,
    }
}

fn session_in(seen: wire::SeenSession) -> Result<SessionInfo, MessageError> {
    Ok(SessionInfo {
        session: SessionId::from_wire(seen.session),
        owner: node_in(&seen.owner)?,
        ttl: Duration::from_millis(seen.ttl_ms),
        elections: seen.elections as usize,
        locks: seen.locks as usize,
    })
}

fn candidate_out(info: &CandidateInfo) -> wire::SeenCandidate {
    let session = Some(info.session.to_wire());
    let owner = id_out(&info.owner);
    wire::SeenCandidate { session, owner, value: info.value.clone() }
}

fn candidate_in(seen: wire::SeenCandidate) -> Result<CandidateInfo, MessageError> {
    let session = SessionId::from_wire(seen.session);
    let owner = node_in(&seen.owner)?;
    Ok(CandidateInfo { session, owner, value: seen.value })
}

fn request_out(info: &RequestInfo) -> wire::SeenRequest {
    wire::SeenRequest {
        session: Some(info.session.to_wire()),
        owner: id_out(&info.owner),
        request: info.request.0,
        shared: info.mode == LockMode::Shared,
        token: info.token.map(FencingToken::to_wire),
    }
}

fn request_in(seen: wire::SeenRequest) -> Result<RequestInfo, MessageError> {
    Ok(RequestInfo {
        session: SessionId::from_wire(seen.session),
        owner: node_in(&seen.owner)?,
        request: RequestId(seen.request),
        mode: mode_in(seen.shared),
        token: seen.token.map(|token| FencingToken::from_wire(Some(token))),
    })
}

fn entry_out(entry: &LogEntry) -> wire::SeenEntry {
    wire::SeenEntry { offset: entry.offset.0, stamp_ms: entry.stamp.0, entry: entry.entry.clone() }
}

fn entry_in(seen: wire::SeenEntry) -> LogEntry {
    let offset = LogOffset(seen.offset);
    let stamp = UnixMillis(seen.stamp_ms);
    LogEntry { offset, stamp, entry: seen.entry }
}

fn consumer_out(info: &ConsumerInfo) -> wire::SeenConsumer {
    wire::SeenConsumer {
        name: info.name.to_string(),
        id: Some(info.id.to_wire()),
        position: info.position.0,
        lag: info.lag,
        in_flight: info.in_flight,
        ready: info.ready,
        dead_letters: info.dead_letters,
        missed: info.missed,
        timeout_ms: millis(info.timeout),
        retry_delay_ms: millis(info.retry_delay),
        attempts: info.attempts,
        idle_ms: millis(info.idle_for),
    }
}

fn consumer_in(seen: wire::SeenConsumer) -> Result<ConsumerInfo, MessageError> {
    Ok(ConsumerInfo {
        name: parsed(&seen.name)?,
        id: ConsumerId::from_wire(seen.id),
        position: LogOffset(seen.position),
        lag: seen.lag,
        in_flight: seen.in_flight,
        ready: seen.ready,
        dead_letters: seen.dead_letters,
        missed: seen.missed,
        timeout: Duration::from_millis(seen.timeout_ms),
        retry_delay: Duration::from_millis(seen.retry_delay_ms),
        attempts: seen.attempts,
        idle_for: Duration::from_millis(seen.idle_ms),
    })
}

fn capture_out(info: &CaptureInfo) -> wire::SeenCapture {
    let pattern = info.pattern.clone();
    wire::SeenCapture { owner: id_out(&info.owner), pattern, stored: info.stored, missed: info.missed }
}

fn capture_in(seen: wire::SeenCapture) -> Result<CaptureInfo, MessageError> {
    let owner = node_in(&seen.owner)?;
    Ok(CaptureInfo { owner, pattern: seen.pattern, stored: seen.stored, missed: seen.missed })
}
