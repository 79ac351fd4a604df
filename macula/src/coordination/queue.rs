//! Captured logs and work queues.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::erase::boxed;
use macula_pubsub::Pattern;
use tokio::time::Instant;

use super::pull::{CancelledPulls, Pull};
use super::{
    CaptureInfo, CapturedMessage, ConsumerInfo, ConsumerName, ConsumerOptions, CoordinationError, Job,
    JobBatch, JobReceipt, Log, Refusal,
};
use crate::{Answer, Decode, Error};

/// Captures and consumers.
impl Log {
    /// Stores every message that matches `pattern` in this log, once each and in each publisher's order.
    ///
    /// The capture is a durable subscription of this node, so it includes messages that are published while
    /// either side is offline. It resumes when the node restarts, and runs until it is
    /// [stopped](Self::stop_capture) or the log is deleted. A log has one capture, and calling this again
    /// changes its pattern. Read the entries with [`LogEntry::message`](super::LogEntry::message).
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// node.log("readings")?.capture("meter.#").await
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`Node::subscribe_durable`](crate::Node::subscribe_durable). [`Refusal::CaptureTaken`] if another
    /// node captures into this log, [`Refusal::Version`] while a member of the group runs a release without
    /// captures. Another [`Error::Coordination`] if the group does not respond.
    pub fn capture(&self, pattern: &str) -> Answer<()> {
        let captures = self.node.inner.groups.captures.clone();
        let target = self.target.clone();
        self.node.on_node_with(pattern.parse::<Pattern>(), |pattern| {
            uncancelled(async move { captures.start(&target, pattern).await })
        })
    }

    /// Ends the log's capture, on whichever node it runs. Messages that it has not stored yet go to the log's next
    /// capture, or are dropped when its subscription expires.
    ///
    /// # Errors
    /// [`Refusal::CaptureUnknown`] if there is none. Another [`Error::Coordination`] if the group does not
    /// respond.
    pub fn stop_capture(&self) -> Answer<()> {
        let captures = self.node.inner.groups.captures.clone();
        let target = self.target.clone();
        self.node.on_node(uncancelled(async move { captures.stop(&target).await }))
    }

    /// Returns the log's capture, if it has one.
    ///
    /// # Errors
    /// [`Error::Coordination`] if the group does not respond.
    pub fn capture_info(&self) -> Answer<Option<CaptureInfo>> {
        let log = self.inner.clone();
        self.node.on_node(async move { Ok(log.capture_info().await?) })
    }

    /// Returns a handle to one of the log's consumers, without [creating](Consumer::open) it.
    ///
    /// # Errors
    /// [`Error::Name`] if the name is invalid.
    pub fn consumer(&self, name: &str) -> Result<Consumer, Error> {
        Ok(Consumer { log: self.clone(), name: name.parse()?, cancelled: Arc::default() })
    }

    /// Lists the log's consumers, sorted by name.
    ///
    /// # Errors
    /// [`Error::Coordination`] if the group does not respond.
    pub fn consumers(&self) -> Answer<Vec<ConsumerInfo>> {
        let log = self.inner.clone();
        self.node.on_node(async move { Ok(log.consumers().await?) })
    }
}

/// Runs `work` to its end, even if the returned future is dropped after its first poll.
async fn uncancelled(work: impl Future<Output = Result<(), Error>> + Send + 'static) -> Result<(), Error> {
    tokio::spawn(boxed(work)).await.unwrap_or(Err(Error::Closed))
}

/// A named position in a log that workers on any number of nodes share, returned by [`Log::consumer`].
///
/// Each entry goes to one worker at a time, and is processed at least once. It is redelivered if the worker
/// reports a failure, does not acknowledge it within the timeout, or loses its node. After the last attempt
/// it moves to the log `LOG.NAME.dead`.
///
/// ```no_run
/// # fn ship(_: &[u8]) -> bool { true }
/// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
/// use std::time::Duration;
/// use macula::coordination::ConsumerOptions;
///
/// let shipping = node.log("orders")?.consumer("shipping")?;
/// shipping.open(ConsumerOptions::default()).await?;
/// loop {
///     for job in shipping.pull(10, Duration::from_secs(30)).await?.jobs {
///         if ship(&job.payload) {
///             shipping.acknowledge([job.receipt]).await?;
///         } else {
///             shipping.fail([job.receipt]).await?;
///         }
///     }
/// }
/// # }
/// ```
#[derive(Clone)]
pub struct Consumer {
    log: Log,
    name: ConsumerName,
    cancelled: Arc<CancelledPulls>,
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Consumer({} of {})", self.name, self.log.target.log)
    }
}

impl Consumer {
    /// Creates the consumer, and its log if necessary. For an existing consumer, changes the settings that
    /// `options` specifies.
    ///
    /// # Errors
    /// [`CoordinationError::Refused`] if a setting or limit is violated, or while a member of the group runs a
    /// release without consumers. [`CoordinationError::Forbidden`] unless this node may use both the log and
    /// the dead-letter log. Another [`Error::Coordination`] if the group does not respond.
    pub fn open(&self, options: ConsumerOptions) -> Answer<()> {
        self.log.node.warn_if_volatile();
        let log = self.log.inner.clone();
        let name = self.name.clone();
        self.log.node.on_node(async move { Ok(log.open_consumer(&name, options).await?) })
    }

    /// Takes up to `count` entries, at least 1 and at most 256. Returns an empty batch if none is available
    /// within `wait`.
    ///
    /// The timeout starts for all of them now. Dropping a [`Job`] does not acknowledge it.
    ///
    /// # Cancel safety
    /// This method is cancel safe in a loop. If the future is dropped, the pull continues for 2 s, and the next call on
    /// this handle or a clone resumes it. Without such a call within 10 s, any entries that it has taken are redelivered
    /// after the timeout.
    ///
    /// # Errors
    /// [`Refusal::ConsumerUnknown`] if the consumer does not exist. Another [`Error::Coordination`] if the
    /// group does not respond; it is safe to retry.
    pub fn pull(&self, count: usize, wait: Duration) -> Answer<JobBatch> {
        let Self { log: Log { node, inner: log, .. }, name, cancelled } = self.clone();
        Answer::new(async move {
            let started = Instant::now();
            if let Some(batch) = cancelled.resume(count, wait).await? {
                return Ok(batch);
            }
            // In whole milliseconds, so that a new pull gets exactly `wait`.
            let left = wait.saturating_sub(Duration::from_millis(started.elapsed().as_millis() as u64));
            cancelled.attend(Pull::new(&node, boxed(async move { log.pull(&name, count, left).await }))).await
        })
    }

    /// Marks entries as processed, and returns once the group has stored that.
    ///
    /// # Errors
    /// As for [`pull`](Self::pull).
    pub fn acknowledge(&self, receipts: impl IntoIterator<Item = JobReceipt>) -> Answer<()> {
        self.settle(receipts.into_iter().collect(), true)
    }

    /// Reports that attempts have failed. The entries are redelivered after the retry delay, or move to the
    /// dead-letter log with the next pull.
    ///
    /// # Errors
    /// As for [`pull`](Self::pull).
    pub fn fail(&self, receipts: impl IntoIterator<Item = JobReceipt>) -> Answer<()> {
        self.settle(receipts.into_iter().collect(), false)
    }

    fn settle(&self, receipts: Vec<JobReceipt>, is_done: bool) -> Answer<()> {
        let log = self.log.inner.clone();
        self.log.node.on_node(async move { Ok(log.settle(&receipts, is_done).await?) })
    }

    /// Returns the consumer's position, backlog and settings.
    ///
    /// # Errors
    /// As for [`pull`](Self::pull).
    pub fn info(&self) -> Answer<ConsumerInfo> {
        let log = self.log.inner.clone();
        let name = self.name.clone();
        self.log.node.on_node(async move {
            log.consumers().await?.into_iter().find(|consumer| consumer.name == name).ok_or_else(unknown)
        })
    }

    /// Deletes the consumer and its position. The log and the dead-letter log remain.
    ///
    /// # Errors
    /// As for [`pull`](Self::pull).
    pub fn delete(&self) -> Answer<()> {
        let log = self.log.inner.clone();
        let name = self.name.clone();
        self.log
            .node
            .on_node(async move { log.delete_consumer(&name).await?.then_some(()).ok_or_else(unknown) })
    }
}

fn unknown() -> Error {
    CoordinationError::from(Refusal::ConsumerUnknown).into()
}

impl Decode for Job {
    fn bytes(&self) -> &Bytes {
        &self.payload
    }
}

impl Decode for CapturedMessage {
    fn bytes(&self) -> &Bytes {
        &self.payload
    }
}
