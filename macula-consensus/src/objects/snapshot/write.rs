//! Encodes the state as snapshot records.

use bytes::Bytes;
use macula_proto::wire;
use macula_proto::wire::object_record::Kind;

use super::super::age::AgeClock;
use super::super::capture::Capture;
use super::super::codec::id_out;
use super::super::consumer::Consumer;
use super::super::election::{Candidate, Election};
use super::super::lock::{Lock, Wait};
use super::super::log::{Log, Writer as LogWriter};
use super::super::machine::Objects;
use super::super::names::{ConsumerName, ElectionName, LockName, LogName};
use super::super::position::{FencingToken, SessionId, WriterId};
use super::super::recovery;
use super::super::session::Session;
use super::put_record;
use crate::objects::change::LockMode;
use crate::objects::group_version::GroupVersion;
use crate::objects::limits::millis;

#[derive(Default)]
pub(super) struct Writer {
    out: Vec<u8>,
    records: u64,
}

impl Writer {
    pub(super) fn write(mut self, objects: &Objects) -> Vec<u8> {
        let version = objects.version;
        let last = Some(objects.last.to_wire());
        let AgeClock { stamp, counted } = objects.logs.clock;
        let recovering = objects.recovering;
        let dismissed = objects.dismissed.iter().flat_map(|node| *node.as_bytes()).collect();
        self.put(Kind::Head(wire::RecordHead {
            version: version.0,
            last,
            stamp_ms: stamp.0,
            recovering,
            dismissed,
            counted_ms: (version > GroupVersion::FIRST).then_some(counted.0),
        }));
        objects.sessions.open.iter().for_each(|(id, session)| self.session(*id, session));
        objects.elections.by_name.iter().for_each(|(name, election)| self.election(name, election));
        objects.locks.by_name.iter().for_each(|(name, lock)| self.lock(name, lock));
        objects.logs.by_name.iter().for_each(|(name, log)| self.log(name, log));
        let records = self.records;
        self.put(Kind::End(wire::RecordEnd { records }));
        self.out
    }

    fn put(&mut self, kind: Kind) {
        put_record(&mut self.out, kind);
        self.records += 1;
    }

    fn session(&mut self, id: SessionId, session: &Session) {
        let (from, late, seen) = session.window.parts();
        self.put(Kind::Session(wire::RecordSession {
            session: Some(id.to_wire()),
            owner: id_out(&session.owner),
            nonce: session.nonce.0,
            ttl_ms: session.ttl_ms,
            from,
            late,
            seen: seen.into(),
        }));
    }

    fn election(&mut self, name: &ElectionName, election: &Election) {
        let name = name.as_str().into();
        let token = Some(election.token.to_wire());
        self.put(Kind::Election(wire::RecordElection { name, token }));
        for Candidate { session, request, value } in election.candidates() {
            self.put(Kind::Candidate(wire::RecordCandidate {
                session: Some(session.to_wire()),
                request: request.0,
                value: Bytes::copy_from_slice(value),
            }));
        }
    }

    fn lock(&mut self, name: &LockName, lock: &Lock) {
        self.put(Kind::Lock(wire::RecordLock { name: name.as_str().into() }));
        lock.holders.iter().for_each(|hold| self.request(&hold.wait, Some(hold.token)));
        lock.waiting.iter().for_each(|wait| self.request(wait, None));
    }

    fn request(&mut self, wait: &Wait, token: Option<FencingToken>) {
        self.put(Kind::Hold(wire::RecordHold {
            session: Some(wait.session.to_wire()),
            request: wait.request.0,
            shared: wait.mode == LockMode::Shared,
            token: token.map(FencingToken::to_wire),
        }));
    }

    fn log(&mut self, name: &LogName, log: &Log) {
        self.put(Kind::Log(wire::RecordLog {
            name: name.as_str().into(),
            log: Some(log.id.to_wire()),
            creator: id_out(&log.creator),
            entries: log.retention.entries,
            bytes: log.retention.bytes,
            age_ms: log.retention.age.map(millis),
            first: log.first.0,
            time_index: log.time_index.pack(),
            recovered: recovery::pack(&log.recovered),
            fence: (log.fence > FencingToken::default()).then(|| log.fence.to_wire()),
            shares: log.shares.as_ref().map(|shares| shares.rules.encode().into()),
            shared_bytes: log.shares.as_ref().map_or(0, |shares| shares.bytes),
            unmeasured_bytes: log.shares.as_ref().map_or(0, |shares| shares.unmeasured_bytes),
        }));
        for chunk in &log.chunks {
            self.put(Kind::Chunk(wire::RecordChunk {
                entries: chunk.entries,
                bytes: chunk.bytes,
                oldest_ms: chunk.oldest.0,
                newest_ms: chunk.newest.0,
            }));
        }
        log.writers.iter().for_each(|(id, writer)| self.writer(*id, writer));
        if let Some(capture) = &log.capture {
            self.capture(capture);
        }
        log.consumers.iter().for_each(|(name, consumer)| self.consumer(name, consumer));
    }

    fn capture(&mut self, capture: &Capture) {
        self.put(Kind::Capture(wire::RecordCapture {
            owner: id_out(&capture.info.owner),
            pattern: capture.info.pattern.clone(),
            nonce: capture.nonce.0,
            sequence: capture.sequence,
            stored: capture.info.stored,
            missed: capture.info.missed,
        }));
    }

    fn consumer(&mut self, name: &ConsumerName, consumer: &Consumer) {
        self.put(Kind::Consumer(wire::RecordConsumer {
            name: name.as_str().into(),
            consumer: Some(consumer.id.to_wire()),
            timeout_ms: consumer.settings.timeout_ms,
            retry_delay_ms: consumer.settings.retry_delay_ms,
            attempts: consumer.settings.attempts,
            next: consumer.next.0,
            dead_letters: consumer.dead_letters,
            missed: consumer.missed,
            gap_session: consumer.last_gap.map(|gap| gap.worker.session.to_wire()),
            gap_request: consumer.last_gap.map_or(0, |gap| gap.worker.request.0),
            gap_entries: consumer.last_gap.map_or(0, |gap| gap.entries),
        }));
        for (offset, entry) in &consumer.open {
            self.put(Kind::OpenEntry(wire::RecordOpenEntry {
                offset: offset.0,
                attempts: entry.attempts,
                since_ms: entry.since.0,
                session: entry.worker.map(|worker| worker.session.to_wire()),
                request: entry.worker.map_or(0, |worker| worker.request.0),
            }));
        }
    }

    fn writer(&mut self, id: WriterId, writer: &LogWriter) {
        self.put(Kind::Writer(wire::RecordWriter {
            writer: Some(id.to_wire()),
            owner: id_out(&writer.owner),
            nonce: writer.nonce.0,
            sequence: writer.sequence.0,
            first: writer.first.0,
            next: writer.next.0,
            used: Some(writer.used.to_wire()),
        }));
    }
}
