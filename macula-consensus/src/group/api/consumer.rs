//! The worker's side of a consumer: pulls entries, reports outcomes and moves dead letters.

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::Object;
use macula_transport::Transport;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::LogStore;
use crate::group::api::election::REQUEST_TIMEOUT;
use crate::group::api::log::Log;
use crate::group::error::{CoordinationError, Result};
use crate::group::session::log_watch::LogSnapshot;
use crate::group::session::query::{PAGE_MAX, Query};
use crate::objects::limits::OPEN_ENTRIES_MAX;
use crate::objects::{
    Answer, ConsumerId, ConsumerInfo, ConsumerName, ConsumerOptions, Ended, Handout, LogInfo, LogName,
    LogOffset, PullOutcome, QueueOperation, Refusal,
};
use crate::raft::LogEntry;

/// Interval at which a waiting worker checks for redeliveries. New entries wake it immediately. The check is local
/// while a [`LogSnapshot`] shows that the consumer is idle.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Shortest wait that leaves time for a notification to arrive. A pull with a shorter one always asks the group.
const PASSIVE_WAIT_MIN: Duration = Duration::from_secs(1);

/// Target size of a batch in bytes, estimated from the log's average entry.
const BATCH_BYTES: u64 = 4 * 1024 * 1024;

/// The result of a pull.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobBatch {
    /// The entries to process, sorted by offset.
    pub jobs: Vec<Job>,
    /// Number of entries that retention removed before any worker had processed them. A gap is reported
    /// to at most one worker, and to none if another pull finds the next gap before this one returns.
    /// [`ConsumerInfo::missed`] has the exact total.
    pub missed: u64,
}

/// An entry that a worker has to process.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Job {
    /// The entry as it is stored.
    pub entry: LogEntry,
    /// The payload of a [captured message](LogEntry::message), or else the whole entry.
    pub payload: Bytes,
    /// Identifies this delivery when the worker reports its outcome.
    pub receipt: JobReceipt,
}

/// Identifies one delivery of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobReceipt {
    /// The consumer that delivered the entry.
    pub consumer: ConsumerId,
    /// The entry's offset.
    pub offset: LogOffset,
    /// Number of this attempt, starting at 1.
    pub attempt: u32,
}

impl<T: Transport, S: LogStore> Log<T, S> {
    /// Creates a consumer, and the log if necessary, or changes the consumer's settings.
    ///
    /// # Errors
    /// [`CoordinationError::Refused`] if a setting or limit is violated, or a member of the group runs a
    /// release without consumers. [`CoordinationError::Forbidden`] unless this node may use both the log and
    /// the dead-letter log. Another [`CoordinationError`] if the group does not respond.
    pub async fn open_consumer(&self, name: &ConsumerName, options: ConsumerOptions) -> Result<()> {
        let dead_letters = self.dead_letter_log(name)?;
        self.client.agent.guard.may_use(Some(Object::Log(dead_letters.as_str())))?;
        self.operate(QueueOperation::OpenConsumer { name: name.clone(), options }).await.map(drop)
    }

    /// Deletes a consumer, and returns whether it existed. Its dead-letter log remains.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond.
    pub async fn delete_consumer(&self, name: &ConsumerName) -> Result<bool> {
        let answer = self.operate(QueueOperation::DropConsumer { name: name.clone() }).await?;
        self.discard_snapshot();
        Ok(answer == Answer::Ended(Ended::Held))
    }

    /// Fetches the log's consumers, sorted by name.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond.
    pub async fn consumers(&self) -> Result<Vec<ConsumerInfo>> {
        Ok(self.describe().await?.consumers)
    }

    /// Takes up to `count` entries from a consumer, at least 1 and at most 256. Returns an empty batch if
    /// none is available within `wait`.
    ///
    /// # Cancel safety
    /// This method is not cancel safe. If the future is dropped or fails, entries that it has taken are redelivered after
    /// the timeout.
    ///
    /// # Errors
    /// [`Refusal::ConsumerUnknown`] if there is no such consumer. Another [`CoordinationError`] if the group
    /// does not respond.
    pub async fn pull(&self, name: &ConsumerName, count: usize, wait: Duration) -> Result<JobBatch> {
        let started = Instant::now();
        let mut watch = self.client.watched.log(&self.name);
        loop {
            if watch.snapshot().is_some_and(|snapshot| snapshot.is_idle(name)) && wait >= PASSIVE_WAIT_MIN {
                self.check_can_wait()?;
                let left = wait.saturating_sub(started.elapsed());
                if left.is_zero() {
                    return Ok(JobBatch::default());
                }
                watch.wait(left.min(POLL_INTERVAL)).await;
                continue;
            }
            // Query first, so that idle workers cause no writes.
            let at = Instant::now();
            let seen = self.describe().await?;
            let consumer = seen.consumers.iter().find(|consumer| consumer.name == *name);
            let (consumer, log) = consumer.zip(seen.logs.first()).ok_or(Refusal::ConsumerUnknown)?;
            let batch =
                if consumer.ready > 0 { self.take(log, consumer, count).await? } else { JobBatch::default() };
            let left = wait.saturating_sub(started.elapsed());
            if !batch.jobs.is_empty() || batch.missed > 0 || left.is_zero() {
                return Ok(batch);
            }
            if consumer.ready == 0 {
                self.remember(&watch, LogSnapshot { at, log: Some(log.clone()), consumers: seen.consumers });
                watch.wait(left.min(POLL_INTERVAL)).await;
            }
        }
    }

    /// Acknowledges entries if `is_done` is set, and otherwise has them redelivered after the retry delay.
    ///
    /// # Errors
    /// As for [`pull`](Self::pull). It is safe to retry.
    pub async fn settle(&self, receipts: &[JobReceipt], is_done: bool) -> Result<()> {
        let mut rest = receipts;
        while let Some(&JobReceipt { consumer, .. }) = rest.first() {
            let handouts: Vec<Handout> = rest
                .iter()
                .take(OPEN_ENTRIES_MAX)
                .take_while(|receipt| receipt.consumer == consumer)
                .map(|receipt| Handout { offset: receipt.offset, attempt: receipt.attempt })
                .collect();
            let count = handouts.len();
            self.operate(QueueOperation::Settle { consumer, is_done, handouts }).await?;
            let event = if is_done { "acknowledged" } else { "failed" };
            self.client.agent.metrics.count_entries(event, count as u64);
            rest = &rest[count..];
        }
        Ok(())
    }

    async fn take(&self, log: &LogInfo, consumer: &ConsumerInfo, count: usize) -> Result<JobBatch> {
        let client = &self.client;
        let opened = timeout(REQUEST_TIMEOUT, client.open_session()).await;
        let session = opened.map_err(|_| client.no_session(REQUEST_TIMEOUT))??;
        // Closing the session would redeliver the entries while the worker still has time to process them.
        client.use_session_for(consumer.timeout.saturating_add(REQUEST_TIMEOUT));
        let average_bytes = log.bytes / log.next.0.saturating_sub(log.first.0).max(1);
        let count = (count.min(PAGE_MAX) as u64).min(BATCH_BYTES / average_bytes.max(1)).max(1) as u32;
        let request = client.next_request();
        match self.operate(QueueOperation::Pull { consumer: consumer.id, session, request, count }).await {
            Ok(Answer::Done) => {}
            Ok(other) => return Err(CoordinationError::Protocol(format!("{other:?}"))),
            Err(CoordinationError::Refused(Refusal::SessionUnknown(_))) => {
                // The client opens a new session as soon as it notices.
                sleep(POLL_INTERVAL).await;
                return Ok(JobBatch::default());
            }
            Err(error) => return Err(error),
        }
        let query = Query::Pull { log: self.name.clone(), consumer: consumer.id, session, request };
        let PullOutcome { handouts, missed } = client.requester.query(query, REQUEST_TIMEOUT).await?.pull;
        if missed > 0 {
            client.agent.metrics.count_entries("missed", missed);
            tracing::warn!(log = %self.name, consumer = %consumer.name, missed, "retention removed unprocessed entries");
        }
        let jobs = self.fetch(log, consumer, &handouts).await?;
        Ok(JobBatch { jobs, missed })
    }

    /// Reads the entries that were handed out, and moves those without attempts left to the dead-letter log.
    async fn fetch(&self, log: &LogInfo, consumer: &ConsumerInfo, handouts: &[Handout]) -> Result<Vec<Job>> {
        let mut jobs = Vec::new();
        let mut page: VecDeque<LogEntry> = VecDeque::new();
        for (index, &Handout { offset, attempt }) in handouts.iter().enumerate() {
            if page.front().is_none_or(|entry| entry.offset != offset) {
                let count = consecutive(&handouts[index..]);
                let query = Query::LogRange { log: self.name.clone(), from: offset, count };
                let seen = self.client.requester.query(query, REQUEST_TIMEOUT).await?;
                if seen.logs.first().is_none_or(|read| read.id != log.id) {
                    return Err(Refusal::ConsumerUnknown.into());
                }
                page = seen.entries.into();
            }
            // An entry that has been trimmed meanwhile is reported as missed by a later pull.
            let Some(entry) = page.pop_front_if(|entry| entry.offset == offset) else { continue };
            if attempt > 0 {
                let event = if attempt == 1 { "delivered" } else { "redelivered" };
                self.client.agent.metrics.count_entries(event, 1);
                let payload = entry.message().map_or_else(|| entry.entry.clone(), |message| message.payload);
                jobs.push(Job {
                    entry,
                    payload,
                    receipt: JobReceipt { consumer: consumer.id, offset, attempt },
                });
            } else if let Err(cause) = self.move_dead_letter(consumer, entry).await {
                // The entry stays open, and the move is repeated after the timeout.
                tracing::warn!(log = %self.name, %offset, %cause, "could not move an entry to the dead-letter log");
            }
        }
        Ok(jobs)
    }

    async fn move_dead_letter(&self, consumer: &ConsumerInfo, entry: LogEntry) -> Result<()> {
        let target = self.dead_letter_log(&consumer.name)?;
        let LogEntry { offset, entry, .. } = entry;
        let letter =
            QueueOperation::DeadLetter { consumer: consumer.id, offset, target: target.clone(), entry };
        if let Answer::Appended { .. } = self.operate(letter).await? {
            self.client.agent.metrics.count_entries("dead_lettered", 1);
            tracing::warn!(log = %self.name, %offset, to = %target, "moved an entry to the dead-letter log");
        }
        Ok(())
    }

    fn dead_letter_log(&self, consumer: &ConsumerName) -> Result<LogName> {
        format!("{}.{consumer}.dead", self.name).parse().map_err(|cause| {
            CoordinationError::Unwilling(format!("the dead-letter log needs a shorter name: {cause}"))
        })
    }
}

/// Returns the number of leading handouts with consecutive offsets.
fn consecutive(handouts: &[Handout]) -> NonZeroU32 {
    let adjacent = handouts.windows(2).take_while(|pair| pair[1].offset.0.abs_diff(pair[0].offset.0) == 1);
    NonZeroU32::MIN.saturating_add(adjacent.count() as u32)
}
