//! Decodes snapshot records and checks the state's invariants. Ordering is checked by the caller, which
//! re-encodes the state and compares.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use macula_consensus_store::shares::ShareRules;
use macula_proto::wire::object_record::Kind;
use macula_proto::{NodeId, UnixMillis, wire};

use super::super::age::AgeClock;
use super::super::capture::{Capture, CaptureInfo};
use super::super::codec::CodecError;
use super::super::command::Retention;
use super::super::consumer::{Consumer, Gap, OpenEntry, Settings, Worker};
use super::super::election::{Candidate, Election};
use super::super::limits::{DISMISSED_MAX, Limits, TTL_MAX, TTL_MIN, VALUE_BYTES_MAX};
use super::super::lock::{Hold, Lock, Wait};
use super::super::log::{Chunk, Log, Shares, Writer};
use super::super::machine::Objects;
use super::super::names::{ElectionName, LockName, LogName};
use super::super::position::{
    ConsumerId, FencingToken, LogId, LogOffset, Nonce, RequestId, SessionId, WriterId, WriterSequence,
};
use super::super::recovery::{self, RECOVERIES_MAX};
use super::super::session::Session;
use super::super::time_index::TimeIndex;
use super::super::window::RequestWindow;
use super::SnapshotError;
use crate::objects::change::LockMode;
use crate::objects::group_version::GroupVersion;

/// Reads records one at a time, adding each object once it is complete.
pub(super) struct Reader {
    objects: Objects,
    part: Part,
}

/// The object that is being read.
enum Part {
    Nothing,
    Election(ElectionName, FencingToken, VecDeque<Candidate>),
    Lock(LockName, Lock),
    Log(LogName, Box<Log>),
    End,
}

/// The reason for rejecting a record.
enum RecordError {
    Rule(&'static str),
    Cause(CodecError),
}

impl<E: Into<CodecError>> From<E> for RecordError {
    fn from(cause: E) -> Self {
        Self::Cause(cause.into())
    }
}

/// Limits are not enforced on restore, since the objects were valid when they were created.
const NO_LIMITS: Limits = Limits {
    sessions: usize::MAX,
    sessions_of_node: usize::MAX,
    places: usize::MAX,
    places_of_node: usize::MAX,
    candidates: usize::MAX,
    waiters: usize::MAX,
    value_bytes: usize::MAX,
    value_bytes_of_node: usize::MAX,
    logs: usize::MAX,
    logs_of_node: usize::MAX,
    writers: usize::MAX,
    writers_of_node: usize::MAX,
    retained_bytes: u64::MAX,
    retained_entries: u64::MAX,
};

impl Reader {
    pub(super) fn new(limits: Limits) -> Self {
        Self { objects: Objects::with_limits(limits), part: Part::Nothing }
    }

    /// Processes the record with index `record`.
    pub(super) fn read(&mut self, record: usize, kind: Kind) -> Result<(), SnapshotError> {
        if let Kind::Head(head) = &kind
            && !(GroupVersion::FIRST..=GroupVersion::NEWEST).contains(&GroupVersion(head.version))
        {
            return Err(SnapshotError::Version(head.version));
        }
        self.record(kind).map_err(|wrong| match wrong {
            RecordError::Rule(rule) => SnapshotError::Rule { record, rule },
            RecordError::Cause(cause) => SnapshotError::Record { record, cause },
        })
    }

    pub(super) fn finish(self) -> Result<Objects, SnapshotError> {
        if matches!(self.part, Part::End) { Ok(self.objects) } else { Err(SnapshotError::CutShort) }
    }

    fn record(&mut self, kind: Kind) -> Result<(), RecordError> {
        match (kind, &mut self.part) {
            (Kind::Candidate(candidate), Part::Election(_, _, candidates)) => {
                candidates.push_back(read_candidate(&candidate)?);
            }
            (Kind::Hold(hold), Part::Lock(_, lock)) => add_hold(lock, &hold),
            (Kind::Chunk(chunk), Part::Log(_, log)) => add_chunk(log, &chunk)?,
            (Kind::Writer(writer), Part::Log(_, log)) => add_writer(log, &writer)?,
            (Kind::Capture(capture), Part::Log(_, log)) => log.capture = Some(read_capture(capture)?),
            (Kind::Consumer(consumer), Part::Log(_, log)) => add_consumer(log, &consumer)?,
            (Kind::OpenEntry(entry), Part::Log(_, log)) => add_open_entry(log, &entry)?,
            (kind, _) => {
                self.end_part()?;
                self.part = self.begin(kind)?;
            }
        }
        Ok(())
    }

    fn end_part(&mut self) -> Result<(), RecordError> {
        match std::mem::replace(&mut self.part, Part::Nothing) {
            Part::Nothing | Part::End => Ok(()),
            Part::Election(name, token, candidates) => self.end_election(name, token, candidates),
            Part::Lock(name, lock) => self.end_lock(name, lock),
            Part::Log(name, log) => self.end_log(name, *log),
        }
    }

    fn begin(&mut self, kind: Kind) -> Result<Part, RecordError> {
        Ok(match kind {
            Kind::Head(head) => self.head(&head).map(|()| Part::Nothing)?,
            Kind::Session(session) => self.session(&session).map(|()| Part::Nothing)?,
            Kind::Election(election) => {
                let token = FencingToken::from_wire(election.token);
                Part::Election(election.name.parse()?, token, VecDeque::new())
            }
            Kind::Lock(lock) => Part::Lock(lock.name.parse()?, Lock::default()),
            Kind::Log(log) => Part::Log(log.name.parse()?, Box::new(read_log(&log)?)),
            Kind::End(_) => Part::End,
            Kind::Candidate(_)
            | Kind::Hold(_)
            | Kind::Chunk(_)
            | Kind::Writer(_)
            | Kind::Capture(_)
            | Kind::Consumer(_)
            | Kind::OpenEntry(_) => {
                return Err(RecordError::Rule("a sub-record must follow its object"));
            }
        })
    }

    fn head(&mut self, record: &wire::RecordHead) -> Result<(), RecordError> {
        let objects = &mut self.objects;
        objects.last = FencingToken::from_wire(record.last);
        objects.version = GroupVersion(record.version);
        let stamp = UnixMillis(record.stamp_ms);
        objects.logs.clock = AgeClock { stamp, counted: record.counted_ms.map_or(stamp, UnixMillis) };
        objects.recovering = record.recovering;
        let dismissed = record.dismissed.chunks(size_of::<NodeId>()).map(NodeId::try_from);
        objects.dismissed = dismissed.collect::<Result<_, _>>()?;
        rule(objects.dismissed.len() <= DISMISSED_MAX, "at most 256 nodes may be listed as removed")
    }

    fn session(&mut self, record: &wire::RecordSession) -> Result<(), RecordError> {
        let id = SessionId::from_wire(record.session);
        let owner = NodeId::try_from(record.owner.as_ref())?;
        let nonce = Nonce(record.nonce);
        let ttl = Duration::from_millis(record.ttl_ms);
        let sessions = &mut self.objects.sessions;
        let last = SessionId::new(self.objects.last.epoch, self.objects.last.index);
        rule(id <= last, "a session must not be newer than the last command")?;
        rule((TTL_MIN..=TTL_MAX).contains(&ttl), "a session's time to live must be within the limits")?;
        rule(sessions.opened(owner, nonce).is_none(), "a node's session nonces must be unique")?;
        let window = RequestWindow::from_parts(record.from, record.late, &record.seen);
        let window = window.ok_or(RecordError::Rule("a session's request window must be well-formed"))?;
        let (elections, locks) = Default::default();
        let session = Session { owner, nonce, ttl_ms: record.ttl_ms, window, elections, locks };
        Ok(sessions.open(id, session, &NO_LIMITS)?)
    }

    fn end_election(
        &mut self,
        name: ElectionName,
        token: FencingToken,
        mut candidates: VecDeque<Candidate>,
    ) -> Result<(), RecordError> {
        rule(token <= self.objects.last, "a token must not be newer than the last command")?;
        for candidate in &candidates {
            let bytes = candidate.value.len();
            self.take_slot(candidate.session, bytes)?;
            let session = self.objects.sessions.open.get_mut(&candidate.session);
            let once = session.is_some_and(|session| session.elections.insert(name.clone()));
            rule(once, "a session may enter an election only once")?;
        }
        let leader = candidates.pop_front().ok_or(RecordError::Rule("an election must have a candidate"))?;
        let mut waiting = Vec::from(candidates);
        waiting.shrink_to_fit();
        let election = Election { token, leader, waiting };
        self.objects.elections.by_name.insert(name, Box::new(election));
        Ok(())
    }

    fn end_lock(&mut self, name: LockName, lock: Lock) -> Result<(), RecordError> {
        rule(!lock.holders.is_empty(), "a lock must have a holder")?;
        rule(lock.is_settled(), "a lock's holders must be compatible, and its first waiter must be blocked")?;
        for hold in &lock.holders {
            rule(hold.token <= self.objects.last, "a token must not be newer than the last command")?;
        }
        for wait in lock.holders.iter().map(|hold| &hold.wait).chain(&lock.waiting) {
            self.take_slot(wait.session, 0)?;
            let session = self.objects.sessions.open.get_mut(&wait.session);
            let once = session.is_some_and(|session| session.locks.insert((name.clone(), wait.request)));
            rule(once, "lock requests must be unique")?;
        }
        self.objects.locks.by_name.insert(name, lock);
        Ok(())
    }

    fn end_log(&mut self, name: LogName, log: Log) -> Result<(), RecordError> {
        let last = self.objects.last;
        let last = WriterId::new(last.epoch, last.index);
        rule(
            WriterId::new(log.id.epoch, log.id.index) <= last,
            "a log must not be newer than the last command",
        )?;
        for (id, writer) in &log.writers {
            rule(
                *id <= writer.used && writer.used <= last,
                "a writer must not be newer than the last command",
            )?;
            rule(
                writer.first <= writer.next && writer.next <= log.next,
                "a writer's last append must be within its log",
            )?;
        }
        let epochs = || log.recovered.iter().map(|recovery| recovery.epoch);
        let in_order = epochs().is_sorted_by(|a, b| a < b) && epochs().all(|epoch| epoch <= last.epoch);
        rule(
            in_order && log.recovered.len() <= RECOVERIES_MAX,
            "recoveries must be bounded, ordered and in the past",
        )?;
        let within = log.recovered.iter().all(|recovery| recovery.from <= log.next);
        rule(within, "a recovery's offset must be within its log")?;
        let newest = log.chunks.back().is_none_or(|chunk| chunk.newest <= self.objects.logs.clock.counted);
        rule(newest, "entries must not be newer than the age clock")?;
        self.objects.sessions.usage.take_log(log.creator, &NO_LIMITS)?;
        let all = self.objects.logs.retained_bytes() + u128::from(log.retention.bytes);
        let is_first = self.objects.version == GroupVersion::FIRST;
        rule(u64::try_from(all).is_ok() || !is_first, "the sum of the byte limits must not overflow")?;
        rule(log.fence == FencingToken::default() || !is_first, "version 1 does not support fencing tokens")?;
        let is_plain = log.capture.is_none() && log.consumers.is_empty();
        rule(
            is_plain || self.objects.version >= GroupVersion::THIRD,
            "captures and consumers need version 3",
        )?;
        rule(log.shares.is_none() || self.objects.version >= GroupVersion::FOURTH, "shares need version 4")?;
        self.objects.logs.insert(name, log);
        Ok(())
    }

    fn take_slot(&mut self, session: SessionId, value_bytes: usize) -> Result<(), RecordError> {
        let sessions = &mut self.objects.sessions;
        let owner = sessions
            .owner(session)
            .ok_or(RecordError::Rule("a candidacy or lock request must have a session"))?;
        Ok(sessions.usage.take_slot(owner, value_bytes, &NO_LIMITS)?)
    }
}

fn rule(holds: bool, rule: &'static str) -> Result<(), RecordError> {
    if holds { Ok(()) } else { Err(RecordError::Rule(rule)) }
}

fn read_candidate(record: &wire::RecordCandidate) -> Result<Candidate, RecordError> {
    rule(record.value.len() <= VALUE_BYTES_MAX, "a candidate's value must be within the size limit")?;
    Ok(Candidate {
        session: SessionId::from_wire(record.session),
        request: RequestId(record.request),
        value: record.value[..].into(),
    })
}

fn add_hold(lock: &mut Lock, record: &wire::RecordHold) {
    let wait = Wait {
        session: SessionId::from_wire(record.session),
        request: RequestId(record.request),
        mode: if record.shared { LockMode::Shared } else { LockMode::Exclusive },
    };
    match record.token {
        Some(_) => lock.holders.push(Hold { wait, token: FencingToken::from_wire(record.token) }),
        None => lock.waiting.push_back(wait),
    }
}

fn read_log(record: &wire::RecordLog) -> Result<Log, RecordError> {
    let age = record.age_ms.map(Duration::from_millis);
    let retention = Retention { entries: record.entries, bytes: record.bytes, age };
    retention.check()?;
    let (chunks, writers) = Default::default();
    let shares = |rules: &[u8]| {
        let rules = ShareRules::decode(rules).ok_or(CodecError::CutShort("shares"))?.into();
        Ok::<_, CodecError>(Shares {
            rules,
            bytes: record.shared_bytes,
            unmeasured_bytes: record.unmeasured_bytes,
        })
    };
    Ok(Log {
        id: LogId::from_wire(record.log),
        creator: NodeId::try_from(record.creator.as_ref())?,
        retention,
        first: LogOffset(record.first),
        next: LogOffset(record.first),
        bytes: 0,
        chunks,
        writers,
        recovered: recovery::unpack(&record.recovered)?,
        fence: FencingToken::from_wire(record.fence),
        capture: None,
        time_index: TimeIndex::unpack(&record.time_index),
        consumers: BTreeMap::new(),
        shares: record.shares.as_deref().map(shares).transpose()?,
    })
}

fn add_chunk(log: &mut Log, record: &wire::RecordChunk) -> Result<(), RecordError> {
    let oldest = UnixMillis(record.oldest_ms);
    let newest = UnixMillis(record.newest_ms);
    let after = log.chunks.back().is_none_or(|before| before.newest <= oldest);
    rule(record.entries > 0 && oldest <= newest && after, "chunks must be non-empty and ordered by time")?;
    let next =
        log.next.0.checked_add(record.entries).ok_or(RecordError::Rule("offsets must not overflow"))?;
    log.bytes =
        log.bytes.checked_add(record.bytes).ok_or(RecordError::Rule("a log's size must not overflow"))?;
    log.next = LogOffset(next);
    log.chunks.push_back(Chunk { entries: record.entries, bytes: record.bytes, oldest, newest });
    Ok(())
}

fn add_writer(log: &mut Log, record: &wire::RecordWriter) -> Result<(), RecordError> {
    let id = WriterId::from_wire(record.writer);
    let writer = Writer {
        owner: NodeId::try_from(record.owner.as_ref())?,
        nonce: Nonce(record.nonce),
        sequence: WriterSequence(record.sequence),
        first: LogOffset(record.first),
        next: LogOffset(record.next),
        used: WriterId::from_wire(record.used),
    };
    log.writers.insert(id, writer);
    Ok(())
}

fn read_capture(record: wire::RecordCapture) -> Result<Capture, RecordError> {
    let owner = NodeId::try_from(record.owner.as_ref())?;
    let info = CaptureInfo { owner, pattern: record.pattern, stored: record.stored, missed: record.missed };
    Ok(Capture { info, nonce: Nonce(record.nonce), sequence: record.sequence })
}

fn add_consumer(log: &mut Log, record: &wire::RecordConsumer) -> Result<(), RecordError> {
    let settings = Settings {
        timeout_ms: record.timeout_ms,
        retry_delay_ms: record.retry_delay_ms,
        attempts: record.attempts,
    };
    settings.check()?;
    rule(record.next <= log.next.0, "a consumer's position must be within its log")?;
    let worker =
        Worker { session: SessionId::from_wire(record.gap_session), request: RequestId(record.gap_request) };
    let consumer = Consumer {
        id: ConsumerId::from_wire(record.consumer),
        settings,
        next: LogOffset(record.next),
        open: BTreeMap::new(),
        dead_letters: record.dead_letters,
        missed: record.missed,
        last_gap: (record.gap_entries > 0).then_some(Gap { worker, entries: record.gap_entries }),
    };
    log.consumers.insert(record.name.parse()?, consumer);
    Ok(())
}

fn add_open_entry(log: &mut Log, record: &wire::RecordOpenEntry) -> Result<(), RecordError> {
    let consumer = log.consumers.values_mut().next_back();
    let consumer = consumer.ok_or(RecordError::Rule("a sub-record must follow its object"))?;
    rule(record.offset < consumer.next.0, "an open entry must have been handed out")?;
    let worker = Worker { session: SessionId::from_wire(record.session), request: RequestId(record.request) };
    let entry = OpenEntry {
        attempts: record.attempts,
        since: UnixMillis(record.since_ms),
        worker: record.session.is_some().then_some(worker),
    };
    consumer.open.insert(LogOffset(record.offset), entry);
    Ok(())
}
