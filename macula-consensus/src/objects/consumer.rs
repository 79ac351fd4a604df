//! Consumers: named positions in a log that workers share.
//!
//! ```text
//! new ── pull ──▶ held ── acknowledged ──▶ finished
//!                 │  ▲
//!    failed, timed│  │pull
//!    out, or the  ▼  │
//!    session ended due ── pull with no attempts left ──▶ dead-letter log
//! ```
//!
//! A consumer stores the first offset that it has never handed out, and the open entries below it. Timeouts
//! are evaluated by each pull, so the leader needs no timers.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::UnixMillis;

use super::answer::{Answer, Answered, Ended, Refusal};
use super::command::ConsumerOptions;
use super::limits::{Bounded, CONSUMERS_MAX, CONSUMERS_OF_LOG_MAX, OPEN_ENTRIES_MAX, millis};
use super::log::{Log, Logs};
use super::names::{ConsumerName, LogName};
use super::position::{ConsumerId, LogOffset, RequestId, SessionId};
use super::session::Sessions;
use super::step::Step;
use super::usage::within;
use super::window::Noted;

const TIMEOUT_MIN_MS: u64 = 100;
const DELAY_MAX_MS: u64 = 7 * 86_400_000;
const ATTEMPTS_MAX: u32 = 1_000_000;

/// Information about a consumer.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ConsumerInfo {
    /// The consumer's name.
    pub name: ConsumerName,
    /// Distinguishes the consumer from earlier ones of the same name.
    pub id: ConsumerId,
    /// Lowest offset that is not finished.
    pub position: LogOffset,
    /// Number of entries that are not finished, including those in flight.
    pub lag: u64,
    /// Number of entries that workers are processing.
    pub in_flight: u64,
    /// Number of entries that can be handed out now.
    pub ready: u64,
    /// Number of entries that were moved to the dead-letter log.
    pub dead_letters: u64,
    /// Number of entries that retention removed before they were processed.
    pub missed: u64,
    /// See [`ConsumerOptions::timeout`].
    pub timeout: Duration,
    /// See [`ConsumerOptions::retry_delay`].
    pub retry_delay: Duration,
    /// See [`ConsumerOptions::attempts`].
    pub attempts: u32,
    /// Time for which no entry becomes ready without a [`Change::Log`](super::Change::Log). Zero if unknown.
    pub(crate) idle_for: Duration,
}

/// One delivery of an entry to a worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Handout {
    /// The entry's offset.
    pub offset: LogOffset,
    /// Number of this attempt, starting at 1. It is 0 if the entry must be moved to the dead-letter log.
    pub attempt: u32,
}

/// The outcome of a pull, which the worker queries after the pull has been applied.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct PullOutcome {
    /// The entries that the pull still holds, sorted by offset.
    pub(crate) handouts: Vec<Handout>,
    /// Number of trimmed entries that the pull skipped, or 0 if a later pull has skipped more.
    pub(crate) missed: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Consumer {
    pub(super) id: ConsumerId,
    pub(super) settings: Settings,
    /// First offset that has never been handed out.
    pub(super) next: LogOffset,
    pub(super) open: BTreeMap<LogOffset, OpenEntry>,
    pub(super) dead_letters: u64,
    pub(super) missed: u64,
    pub(super) last_gap: Option<Gap>,
}

/// Trimmed entries that a pull skipped. They are reported only to the worker that sent the pull.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Gap {
    pub(super) worker: Worker,
    pub(super) entries: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Settings {
    pub(super) timeout_ms: u64,
    pub(super) retry_delay_ms: u64,
    pub(super) attempts: u32,
}

/// An entry that has been handed out but not finished.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct OpenEntry {
    /// Number of handouts. It exceeds the consumer's limit once the entry is due for the dead-letter log.
    pub(super) attempts: u32,
    /// Time of the last handout or failure.
    pub(super) since: UnixMillis,
    /// `None` after a failure.
    pub(super) worker: Option<Worker>,
}

/// The pull that received an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Worker {
    pub(super) session: SessionId,
    pub(super) request: RequestId,
}

/// The arguments of a pull.
pub(super) struct Pull<'a> {
    pub(super) worker: Worker,
    pub(super) count: u32,
    /// Ascending ranges of offsets whose entries are deleted.
    pub(super) absent: &'a [Range<u64>],
}

impl Pull<'_> {
    /// Returns the end of the gap that includes `offset`.
    fn gap_end(&self, offset: LogOffset) -> Option<LogOffset> {
        let gap = self.absent.get(self.absent.partition_point(|gap| gap.end <= offset.0))?;
        gap.contains(&offset.0).then_some(LogOffset(gap.end))
    }
}

impl Logs {
    pub(super) fn open_consumer(
        &mut self,
        step: &mut Step<'_>,
        log: &LogName,
        name: ConsumerName,
        options: ConsumerOptions,
    ) -> Answered {
        if let Some(consumer) = self.by_name.get_mut(log).and_then(|log| log.consumers.get_mut(&name)) {
            consumer.settings = consumer.settings.with(options);
            self.notify(step, log);
            return Ok(Answer::Done);
        }
        let in_group: usize = self.by_name.values().map(|log| log.consumers.len()).sum();
        let in_log = self.by_name.get(log).map_or(0, |log| log.consumers.len());
        within(Bounded::Consumers, in_group + 1, CONSUMERS_MAX)?;
        within(Bounded::ConsumersOfLog, in_log + 1, CONSUMERS_OF_LOG_MAX)?;
        let stored = self.get_or_create(step, log)?;
        let consumer = Consumer {
            id: ConsumerId::new(step.token.epoch, step.token.index),
            settings: Settings::DEFAULT.with(options),
            next: options.from.unwrap_or_default().clamp(stored.first, stored.next),
            open: BTreeMap::new(),
            dead_letters: 0,
            missed: 0,
            last_gap: None,
        };
        stored.consumers.insert(name, consumer);
        self.notify(step, log);
        Ok(Answer::Done)
    }

    pub(super) fn drop_consumer(
        &mut self,
        step: &mut Step<'_>,
        log: &LogName,
        name: &ConsumerName,
    ) -> Answer {
        let dropped = self.by_name.get_mut(log).and_then(|log| log.consumers.remove(name));
        if dropped.is_none() {
            return Answer::Ended(Ended::Nothing);
        }
        self.notify(step, log);
        Answer::Ended(Ended::Held)
    }

    pub(super) fn pull(
        &mut self,
        step: &mut Step<'_>,
        now: UnixMillis,
        log: &LogName,
        id: ConsumerId,
        pull: &Pull<'_>,
    ) -> Answered {
        let worker = pull.worker;
        let (first, end) = self.by_name.get(log).map(|log| (log.first, log.next)).unwrap_or_default();
        let consumer = self.consumer(log, id)?;
        // A repeated request takes no further entries.
        if step.sessions.of(worker.session, step.by)?.window.note(worker.request) == Noted::New {
            let trimmed = consumer.skip_deleted(first, pull, step.sessions, now);
            let entries = trimmed + consumer.hand_out(pull, end, step.sessions, now);
            if entries > 0 {
                consumer.missed = consumer.missed.saturating_add(entries);
                consumer.last_gap = Some(Gap { worker, entries });
            }
        }
        Ok(Answer::Done)
    }

    pub(super) fn settle(
        &mut self,
        now: UnixMillis,
        log: &LogName,
        id: ConsumerId,
        is_done: bool,
        handouts: &[Handout],
    ) -> Answered {
        let consumer = self.consumer(log, id)?;
        for handout in handouts {
            if is_done {
                // A late acknowledgement counts too, because the work has been done.
                consumer.open.remove(&handout.offset);
            } else if let Some(entry) = consumer.open.get_mut(&handout.offset)
                && entry.attempts == handout.attempt
                && entry.worker.is_some()
            {
                entry.worker = None;
                entry.since = now;
            }
        }
        Ok(Answer::Done)
    }

    pub(super) fn dead_letter(
        &mut self,
        step: &mut Step<'_>,
        log: &LogName,
        id: ConsumerId,
        offset: LogOffset,
        target: &LogName,
        entry: Bytes,
    ) -> Answered {
        let consumer = self.consumer(log, id)?;
        if consumer.open.get(&offset).is_none_or(|open| open.attempts <= consumer.settings.attempts) {
            return Ok(Answer::Done);
        }
        let clock = self.clock;
        let dead_letters = self.get_or_create(step, target)?;
        let first = dead_letters.next;
        dead_letters.extend(step, target, vec![entry], clock);
        let next = dead_letters.next;

        let consumer = self.consumer(log, id)?;
        consumer.open.remove(&offset);
        consumer.dead_letters = consumer.dead_letters.saturating_add(1);
        Ok(Answer::Appended { first, next, repeated: false })
    }

    fn consumer(&mut self, log: &LogName, id: ConsumerId) -> Result<&mut Consumer, Refusal> {
        let log = self.by_name.get_mut(log).ok_or(Refusal::LogUnknown)?;
        log.consumers.values_mut().find(|consumer| consumer.id == id).ok_or(Refusal::ConsumerUnknown)
    }
}

impl Consumer {
    /// Gives up the entries below `first` or in a gap that no worker is processing, and returns their number.
    fn skip_deleted(
        &mut self,
        first: LogOffset,
        pull: &Pull<'_>,
        sessions: &Sessions,
        now: UnixMillis,
    ) -> u64 {
        let before = self.open.len();
        let settings = self.settings;
        let exists = |offset: LogOffset| offset >= first && pull.gap_end(offset).is_none();
        self.open.retain(|offset, entry| exists(*offset) || !settings.is_due(entry, sessions, now));
        let missed = first.0.saturating_sub(self.next.0) + (before - self.open.len()) as u64;
        self.next = self.next.max(first);
        missed
    }

    /// Returns the number of deleted entries that it has skipped.
    fn hand_out(&mut self, pull: &Pull<'_>, end: LogOffset, sessions: &Sessions, now: UnixMillis) -> u64 {
        let count = pull.count as usize;
        let settings = self.settings;
        let first_attempt = OpenEntry { attempts: 1, since: now, worker: Some(pull.worker) };
        let mut skipped = 0;
        let mut left = count;
        for entry in self.open.values_mut().filter(|entry| settings.is_due(entry, sessions, now)).take(count)
        {
            *entry = OpenEntry { attempts: entry.attempts.min(settings.attempts) + 1, ..first_attempt };
            left -= 1;
        }
        while left > 0 && self.next < end && self.open.len() < OPEN_ENTRIES_MAX {
            if let Some(after) = pull.gap_end(self.next).map(|after| after.min(end)) {
                skipped += after.0 - self.next.0;
                self.next = after;
            } else {
                self.open.insert(self.next, first_attempt);
                self.next.0 += 1;
                left -= 1;
            }
        }
        skipped
    }

    pub(super) fn held_by(&self, worker: Worker) -> Vec<Handout> {
        let held = self.open.iter().filter(|(_, entry)| entry.worker == Some(worker));
        held.map(|(offset, entry)| {
            let attempt = if entry.attempts > self.settings.attempts { 0 } else { entry.attempts };
            Handout { offset: *offset, attempt }
        })
        .collect()
    }

    pub(super) fn info(
        &self,
        name: &ConsumerName,
        log: &Log,
        sessions: &Sessions,
        now: UnixMillis,
    ) -> ConsumerInfo {
        let next = self.next.max(log.first);
        let new = log.next.0 - next.0;
        let room = OPEN_ENTRIES_MAX.saturating_sub(self.open.len()) as u64;
        let mut due = 0;
        let mut in_flight = 0;
        let mut idle_ms = DELAY_MAX_MS;
        for entry in self.open.values() {
            let is_due = self.settings.is_due(entry, sessions, now);
            due += u64::from(is_due);
            in_flight += u64::from(!is_due && entry.worker.is_some());
            idle_ms = idle_ms.min(self.settings.retry_delay_ms.saturating_sub(now.0.abs_diff(entry.since.0)));
        }
        // Watchers are not notified when a worker fails an entry, or makes room for a new one.
        let is_idle = new == 0 && due == 0 && in_flight == 0;
        ConsumerInfo {
            name: name.clone(),
            id: self.id,
            position: self.open.keys().next().copied().unwrap_or(next),
            lag: new + self.open.len() as u64,
            in_flight,
            ready: due + new.min(room),
            dead_letters: self.dead_letters,
            missed: self.missed.saturating_add(next.0 - self.next.0),
            timeout: Duration::from_millis(self.settings.timeout_ms),
            retry_delay: Duration::from_millis(self.settings.retry_delay_ms),
            attempts: self.settings.attempts,
            idle_for: if is_idle { Duration::from_millis(idle_ms) } else { Duration::ZERO },
        }
    }
}

impl Settings {
    pub(super) const DEFAULT: Self = Self { timeout_ms: 30_000, retry_delay_ms: 1_000, attempts: 5 };

    pub(super) fn with(self, options: ConsumerOptions) -> Self {
        Self {
            timeout_ms: options.timeout.map_or(self.timeout_ms, millis),
            retry_delay_ms: options.retry_delay.map_or(self.retry_delay_ms, millis),
            attempts: options.attempts.unwrap_or(self.attempts),
        }
    }

    pub(super) fn check(self) -> Result<(), Refusal> {
        let is_valid = (TIMEOUT_MIN_MS..=DELAY_MAX_MS).contains(&self.timeout_ms)
            && self.retry_delay_ms <= DELAY_MAX_MS
            && (1..=ATTEMPTS_MAX).contains(&self.attempts);
        if is_valid { Ok(()) } else { Err(Refusal::ConsumerOptions) }
    }

    /// Returns whether an open entry can be handed out again.
    fn is_due(self, entry: &OpenEntry, sessions: &Sessions, now: UnixMillis) -> bool {
        // The absolute difference keeps a clock that was set back from blocking the entry.
        let waited_ms = now.0.abs_diff(entry.since.0);
        match entry.worker {
            Some(worker) => waited_ms >= self.timeout_ms || sessions.owner(worker.session).is_none(),
            None => waited_ms >= self.retry_delay_ms || entry.attempts >= self.attempts,
        }
    }
}
