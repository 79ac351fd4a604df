//! Log metadata: bounds, writers and retention. The entries themselves are in the log store.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_consensus_store::shares::ShareRules;
use macula_proto::{NodeId, UnixMillis};

use super::age::AgeClock;
use super::answer::{Answer, Answered, Ended, Refusal};
use super::capture::Capture;
use super::change::{Change, LogWrite};
use super::command::Retention;
use super::consumer::Consumer;
use super::duration_counts::DurationCounts;
use super::group_version::GroupVersion;
use super::limits::{Bounded, Limits, millis};
use super::names::{ConsumerName, LogName};
use super::position::{Epoch, FencingToken, LogId, LogOffset, Nonce, WriterId, WriterSequence};
use super::recovery::{self, LogRecovery};
use super::step::Step;
use super::time_index::{SearchKey, TimeIndex};
use super::usage::within;

/// Stand-in limits that represent "unlimited" in version 1, which has no unlimited logs.
pub(super) const UNLIMITED: Retention = Retention { entries: 1_000_000, bytes: 64 << 20, age: None };

/// A chunk is full when it reaches `1 / CHUNKS_PER_LIMIT` of a retention limit. An unlimited log uses the
/// same fraction of its current size, so that it can still be trimmed if a limit is set later.
pub(super) const CHUNKS_PER_LIMIT: u64 = 16;

/// Maximum number of chunks per log, beyond which the oldest are merged. Only reached by logs that are
/// unlimited or whose limits are raised often.
const CHUNKS_MAX: usize = 128;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Logs {
    pub(super) by_name: BTreeMap<LogName, Log>,
    pub(super) clock: AgeClock,
    /// The logs' retention ages.
    pub(super) ages: DurationCounts,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Log {
    pub(super) id: LogId,
    pub(super) creator: NodeId,
    pub(super) retention: Retention,
    pub(super) first: LogOffset,
    pub(super) next: LogOffset,
    pub(super) bytes: u64,
    /// The log's chunks, oldest first. Size and age limits remove whole chunks, so sizes and timestamps are
    /// tracked only per chunk.
    pub(super) chunks: VecDeque<Chunk>,
    pub(super) writers: BTreeMap<WriterId, Writer>,
    /// Recoveries that affected this log, oldest first.
    pub(super) recovered: Vec<LogRecovery>,
    /// The newest fencing token of any append.
    pub(super) fence: FencingToken,
    pub(super) capture: Option<Capture>,
    pub(super) time_index: TimeIndex,
    pub(super) consumers: BTreeMap<ConsumerName, Consumer>,
    /// Set if the size limit is divided among sites. `bytes` and the chunks then include the entries that sites have lost.
    pub(super) shares: Option<Shares>,
}

/// The state of a log that is shared by site. See `shares.rs`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Shares {
    pub(super) rules: Arc<ShareRules>,
    /// The last measurement, plus the entries that were appended since.
    pub(super) bytes: u64,
    /// The size of those entries, or `u64::MAX` if the log has changed in another way.
    pub(super) unmeasured_bytes: u64,
}

impl Shares {
    pub(super) const fn add(&mut self, bytes: u64) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.unmeasured_bytes = self.unmeasured_bytes.saturating_add(bytes);
    }
}

/// A run of consecutive entries, with append times according to [`AgeClock`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Chunk {
    pub(super) entries: u64,
    pub(super) bytes: u64,
    pub(super) oldest: UnixMillis,
    pub(super) newest: UnixMillis,
}

/// A writer and its last append, for duplicate detection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Writer {
    pub(super) owner: NodeId,
    pub(super) nonce: Nonce,
    /// Sequence number of the last append, or 0 before the first.
    pub(super) sequence: WriterSequence,
    pub(super) first: LogOffset,
    pub(super) next: LogOffset,
    /// Position of the writer's last command, for least-recently-used eviction.
    pub(super) used: WriterId,
}

/// The arguments of an append.
pub(super) struct Append {
    pub(super) token: Option<FencingToken>,
    pub(super) writer: WriterId,
    pub(super) sequence: WriterSequence,
    pub(super) entries: Vec<Bytes>,
}

impl Logs {
    pub(super) fn insert(&mut self, name: LogName, log: Log) {
        log.retention.age.into_iter().for_each(|age| self.ages.add(age));
        self.by_name.insert(name, log);
    }

    /// Returns the sum of all logs' byte limits.
    pub(super) fn retained_bytes(&self) -> u128 {
        self.by_name.values().map(|log| u128::from(log.retention.bytes)).sum()
    }

    /// Records that entries beyond each log's current end may have been lost in a recovery.
    pub(super) fn recovered(&mut self, epoch: Epoch) {
        for log in self.by_name.values_mut() {
            recovery::note(&mut log.recovered, LogRecovery { epoch, from: log.next });
        }
    }

    pub(super) fn trim(&mut self, step: &mut Step<'_>) {
        let now = self.clock.counted;
        for (name, log) in &mut self.by_name {
            if log.trim(step, now) {
                emit_change(step, name, log.id, Some(log));
            }
        }
    }

    /// Notifies the watchers of a log, if it exists.
    pub(super) fn notify(&self, step: &mut Step<'_>, name: &LogName) {
        if let Some(log) = self.by_name.get(name) {
            emit_change(step, name, log.id, Some(log));
        }
    }

    pub(super) fn open_writer(&mut self, step: &mut Step<'_>, name: LogName, nonce: Nonce) -> Answered {
        let known = |log: &mut Log| {
            let (id, writer) = log.writers.iter_mut().find(|(_, writer)| writer.is(step.by, nonce))?;
            writer.used = step.writer_id();
            Some((log.id, *id))
        };
        if let Some((log, writer)) = self.by_name.get_mut(&name).and_then(known) {
            return Ok(Answer::WriterOpened { log, writer });
        }
        let log = self.get_or_create(step, &name)?;
        log.make_room(step.by, step.limits);
        let (first, next, sequence) = Default::default();
        let writer = Writer { owner: step.by, nonce, sequence, first, next, used: step.writer_id() };
        log.writers.insert(step.writer_id(), writer);
        Ok(Answer::WriterOpened { log: log.id, writer: step.writer_id() })
    }

    pub(super) fn get_or_create(&mut self, step: &mut Step<'_>, name: &LogName) -> Result<&mut Log, Refusal> {
        if !self.by_name.contains_key(name) {
            self.create(step, name.clone())?;
        }
        self.by_name.get_mut(name).ok_or(Refusal::LogUnknown)
    }

    fn create(&mut self, step: &mut Step<'_>, name: LogName) -> Result<(), Refusal> {
        let is_first = step.version == GroupVersion::FIRST;
        let retention = if is_first { UNLIMITED } else { Retention::default() };
        within(Bounded::Logs, self.by_name.len() + 1, step.limits.logs)?;
        self.within_retained(step, retention.bytes, 0)?;
        step.sessions.usage.take_log(step.by, step.limits)?;
        let id = LogId::new(step.token.epoch, step.token.index);
        let (first, next, bytes) = Default::default();
        let (chunks, writers, recovered, fence) = Default::default();
        let (capture, consumers) = Default::default();
        let creator = step.by;
        let log = Log {
            id,
            creator,
            retention,
            first,
            next,
            bytes,
            chunks,
            writers,
            recovered,
            fence,
            capture,
            time_index: TimeIndex::default(),
            consumers,
            shares: None,
        };
        emit_change(step, &name, id, Some(&log));
        self.insert(name, log);
        Ok(())
    }

    /// Checks the combined byte limit of version 1. Later versions allow unlimited logs and have no such
    /// limit.
    fn within_retained(&self, step: &Step<'_>, bytes: u64, instead_of: u64) -> Result<(), Refusal> {
        if step.version > GroupVersion::FIRST {
            return Ok(());
        }
        let bound = step.limits.retained_bytes;
        let wanted = self.retained_bytes() - u128::from(instead_of) + u128::from(bytes);
        match wanted <= u128::from(bound) {
            true => Ok(()),
            false => Err(Refusal::Full { of: Bounded::RetainedBytes, bound }),
        }
    }

    pub(super) fn append(&mut self, step: &mut Step<'_>, name: &LogName, append: Append) -> Answered {
        let log = self.by_name.get_mut(name).ok_or(Refusal::LogUnknown)?;
        let writer = log.writers.get_mut(&append.writer).ok_or(Refusal::WriterUnknown(append.writer))?;
        if writer.owner != step.by {
            return Err(Refusal::WriterForeign(append.writer));
        }
        let expected = WriterSequence(writer.sequence.0.saturating_add(1));
        if let Some(appended) = writer.answered(append.sequence) {
            writer.used = step.writer_id();
            return Ok(appended);
        }
        if append.sequence < expected {
            return Err(Refusal::SequenceOver { last: writer.sequence });
        }
        if append.sequence > expected {
            return Err(Refusal::SequenceGap { expected });
        }
        if let Some(given) = append.token {
            if given < log.fence {
                return Err(Refusal::Fenced { given, seen: log.fence });
            }
            log.fence = given;
        }
        let first = log.next;
        let next = LogOffset(log.next.0 + append.entries.len() as u64);
        *writer = Writer { sequence: expected, first, next, used: step.writer_id(), ..*writer };
        log.extend(step, name, append.entries, self.clock);
        Ok(Answer::Appended { first, next, repeated: false })
    }

    pub(super) fn retain(&mut self, step: &mut Step<'_>, name: &LogName, retention: Retention) -> Answered {
        let present = self.by_name.get(name).ok_or(Refusal::LogUnknown)?.retention;
        let bound = step.limits.retained_entries;
        if step.version == GroupVersion::FIRST && retention.entries > bound {
            return Err(Refusal::TooLarge { of: Bounded::RetainedEntries, given: retention.entries, bound });
        }
        self.within_retained(step, retention.bytes, present.bytes)?;
        let log = self.by_name.get_mut(name).ok_or(Refusal::LogUnknown)?;
        // Truncate to milliseconds to match members that decode the command.
        log.retention = Retention { age: retention.age.map(millis).map(Duration::from_millis), ..retention };
        present.age.into_iter().for_each(|age| self.ages.remove(age));
        log.retention.age.into_iter().for_each(|age| self.ages.add(age));
        log.change_rules(step, |_| {});
        if log.trim(step, self.clock.counted) {
            emit_change(step, name, log.id, Some(log));
        }
        Ok(Answer::Done)
    }

    pub(super) fn drop_log(&mut self, step: &mut Step<'_>, name: &LogName) -> Answer {
        let Some(log) = self.by_name.remove(name) else { return Answer::Ended(Ended::Nothing) };
        log.retention.age.into_iter().for_each(|age| self.ages.remove(age));
        step.sessions.usage.free_log(log.creator);
        step.out.writes.push(LogWrite::Drop { log: log.id });
        step.out.writes.extend(log.shares.map(|_| LogWrite::Drop { log: log.id.of_rules() }));
        emit_change(step, name, log.id, None);
        Answer::Ended(Ended::Held)
    }
}

impl Writer {
    pub(super) fn is(&self, owner: NodeId, nonce: Nonce) -> bool {
        (self.owner, self.nonce) == (owner, nonce)
    }

    /// Returns the answer to a duplicate of the latest append.
    pub(super) fn answered(&self, sequence: WriterSequence) -> Option<Answer> {
        let is_last = sequence == self.sequence && sequence != WriterSequence(0);
        is_last.then_some(Answer::Appended { first: self.first, next: self.next, repeated: true })
    }
}

impl Log {
    /// Appends entries, applies the retention policy and notifies watchers.
    pub(super) fn extend(
        &mut self,
        step: &mut Step<'_>,
        name: &LogName,
        entries: Vec<Bytes>,
        clock: AgeClock,
    ) {
        for entry in entries {
            self.push(step, entry, clock);
        }
        self.trim(step, clock.counted);
        emit_change(step, name, self.id, Some(self));
    }

    fn push(&mut self, step: &mut Step<'_>, entry: Bytes, clock: AgeClock) {
        let bytes = entry.len() as u64;
        let now = clock.counted;
        if let Some(key) = SearchKey::of(&entry) {
            self.time_index.push(self.next, key.time(clock.stamp), clock.stamp);
        }
        step.out.writes.push(LogWrite::Put { log: self.id, offset: self.next, stamp: clock.stamp, entry });
        let retained = (self.next.0 - self.first.0, self.bytes);
        self.next.0 += 1;
        self.bytes += bytes;
        self.shares.iter_mut().for_each(|shares| shares.add(bytes));
        let retention = self.chunk_retention();
        match self.chunks.back_mut().filter(|chunk| !chunk.is_full(retention, retained, now)) {
            Some(chunk) => {
                chunk.entries += 1;
                chunk.bytes += bytes;
                chunk.newest = now;
            }
            None => self.chunks.push_back(Chunk { entries: 1, bytes, oldest: now, newest: now }),
        }
        if self.chunks.len() > CHUNKS_MAX {
            self.join_oldest();
        }
    }

    /// Returns the limits that remove chunks.
    fn chunk_retention(&self) -> Retention {
        if self.shares.is_some() { Retention { bytes: u64::MAX, ..self.retention } } else { self.retention }
    }

    fn join_oldest(&mut self) {
        if let (Some(older), Some(newer)) = (self.chunks.pop_front(), self.chunks.front_mut()) {
            newer.entries += older.entries;
            newer.bytes += older.bytes;
            newer.oldest = older.oldest;
        }
    }

    /// Applies the retention policy. Returns whether any entries were removed.
    fn trim(&mut self, step: &mut Step<'_>, now: UnixMillis) -> bool {
        let before = self.first;
        while let Some(chunk) = self.chunks.front().copied() {
            let entries_left = self.next.0 - self.first.0 - chunk.entries;
            let bytes_left = self.bytes - chunk.bytes;
            let many = entries_left >= self.retention.entries || bytes_left >= self.chunk_retention().bytes;
            let old = self.oldest_expiry().is_some_and(|at| at <= now);
            if !many && !old {
                break;
            }
            self.first.0 += chunk.entries;
            self.bytes = bytes_left;
            self.chunks.pop_front();
        }
        if step.version > GroupVersion::FIRST {
            self.trim_chunk((self.next.0 - self.first.0).saturating_sub(self.retention.entries));
        }
        self.finish_trim(step, before)
    }

    /// Removes the entries below `first`. Returns whether there were any.
    pub(super) fn trim_to(&mut self, step: &mut Step<'_>, first: LogOffset) -> bool {
        let before = self.first;
        while let Some(chunk) = self.chunks.pop_front_if(|chunk| self.first.0 + chunk.entries <= first.0) {
            self.first.0 += chunk.entries;
            self.bytes -= chunk.bytes;
        }
        self.trim_chunk(first.0.saturating_sub(self.first.0));
        self.finish_trim(step, before)
    }

    fn finish_trim(&mut self, step: &mut Step<'_>, before: LogOffset) -> bool {
        let trimmed = self.first != before;
        if trimmed {
            self.shares.iter_mut().for_each(|shares| shares.unmeasured_bytes = u64::MAX);
            self.time_index.trim(self.first);
            step.out.writes.push(LogWrite::Trim { log: self.id, up_to: self.first });
        }
        trimmed
    }

    /// Removes entries from the oldest chunk, reducing its size proportionally.
    fn trim_chunk(&mut self, gone: u64) {
        let Some(chunk) = self.chunks.front_mut().filter(|chunk| chunk.entries > gone) else { return };
        let bytes = (u128::from(chunk.bytes) * u128::from(gone) / u128::from(chunk.entries)) as u64;
        chunk.entries -= gone;
        chunk.bytes -= bytes;
        self.bytes -= bytes;
        self.first.0 += gone;
    }

    /// Returns the time at which the whole oldest chunk has expired.
    pub(super) fn oldest_expiry(&self) -> Option<UnixMillis> {
        let age = millis(self.retention.age?);
        Some(UnixMillis(self.chunks.front()?.newest.0.saturating_add(age)))
    }

    /// Evicts the least recently used writer if the table is full. If `owner` has reached the per-node limit,
    /// one of its own writers is evicted.
    fn make_room(&mut self, owner: NodeId, limits: &Limits) {
        let own = self.writers.values().filter(|writer| writer.owner == owner).count();
        let own_only = own >= limits.writers_of_node;
        if !own_only && self.writers.len() < limits.writers {
            return;
        }
        let candidates = self.writers.iter().filter(|(_, writer)| !own_only || writer.owner == owner);
        if let Some(id) = candidates.min_by_key(|(_, writer)| writer.used).map(|(id, _)| *id) {
            self.writers.remove(&id);
        }
    }
}

impl Chunk {
    /// Returns whether to start a new chunk. `retained` is the log's entry count and size.
    fn is_full(&self, retention: Retention, retained: (u64, u64), now: UnixMillis) -> bool {
        let part = |bound: u64, retained: u64| {
            let whole = if bound == u64::MAX { retained } else { bound };
            (whole / CHUNKS_PER_LIMIT).max(1)
        };
        let old = |age| now.0 - self.oldest.0 >= (millis(age) / CHUNKS_PER_LIMIT).max(1);
        self.entries >= part(retention.entries, retained.0)
            || self.bytes >= part(retention.bytes, retained.1)
            || retention.age.is_some_and(old)
    }
}

fn emit_change(step: &mut Step<'_>, name: &LogName, id: LogId, log: Option<&Log>) {
    let bounds = log.map(|log| (log.first, log.next));
    step.out.changes.push(Change::Log { at: step.token.index, log: name.clone(), id, bounds });
}
