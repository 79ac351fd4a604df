//! The requests of a capturing node, and the format of captured entries.

use bytes::Bytes;
use macula_consensus_store::shares::CAPTURED_PREFIX;
use macula_proto::{Name, NodeId, PublicationTime, decode, wire};
use macula_transport::Transport;
use prost::Message as _;

use crate::LogStore;
use crate::group::api::log::Log;
use crate::group::error::{CoordinationError, Result};
use crate::objects::codec::id_out;
use crate::objects::{Answer, CaptureInfo, Ended, LogInfo, Nonce, QueueOperation};
use crate::raft::LogEntry;

/// A published message that was stored in a log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CapturedMessage {
    /// The topic on which the message was published.
    pub topic: Name,
    /// The publishing node, as recorded by the node that appended the entry.
    pub publisher: NodeId,
    /// Media type of the payload. May be empty.
    pub content_type: String,
    /// Application-defined headers.
    pub headers: Vec<(String, Bytes)>,
    /// The content.
    pub payload: Bytes,
    /// The time of publication. [`LogEntry::message`] always sets it: for an entry without one, to the time of the
    /// append, which is marked as uncertain.
    pub time: Option<PublicationTime>,
}

impl CapturedMessage {
    /// Creates a message without a content type or headers.
    pub const fn new(topic: Name, publisher: NodeId, payload: Bytes) -> Self {
        Self { topic, publisher, content_type: String::new(), headers: Vec::new(), payload, time: None }
    }

    /// Encodes the message as a log entry.
    pub fn to_entry(&self) -> Bytes {
        let header = |(name, value): &(String, Bytes)| wire::PublishHeader {
            name: name.clone(),
            value: value.clone(),
        };
        let entry = wire::CapturedEntry {
            topic: self.topic.to_string(),
            publisher: id_out(&self.publisher),
            content_type: self.content_type.clone(),
            headers: self.headers.iter().map(header).collect(),
            payload: self.payload.clone(),
            time: self.time.map_or(0, PublicationTime::to_wire),
        };
        [CAPTURED_PREFIX, entry.encode_to_vec().as_slice()].concat().into()
    }
}

impl LogEntry {
    /// Returns the message in this entry, or `None` if the entry was not captured.
    pub fn message(&self) -> Option<CapturedMessage> {
        if !self.entry.starts_with(CAPTURED_PREFIX) {
            return None;
        }
        let entry: wire::CapturedEntry = decode(self.entry.slice(CAPTURED_PREFIX.len()..)).ok()?;
        Some(CapturedMessage {
            topic: entry.topic.parse().ok()?,
            publisher: NodeId::try_from(entry.publisher.as_ref()).ok()?,
            content_type: entry.content_type,
            headers: entry.headers.into_iter().map(|header| (header.name, header.value)).collect(),
            payload: entry.payload,
            time: PublicationTime::from_wire(entry.time).or(Some(PublicationTime::uncertain(self.stamp))),
        })
    }
}

impl<T: Transport, S: LogStore> Log<T, S> {
    /// Starts or resumes this node's capture. [`QueueOperation::OpenCapture`] describes the arguments.
    ///
    /// # Errors
    /// [`CoordinationError::Refused`] if another node has the capture, or there is none to resume. Another
    /// [`CoordinationError`] if the group does not respond.
    pub async fn open_capture(&self, nonce: Nonce, floor: u64, pattern: Option<String>) -> Result<()> {
        self.operate(QueueOperation::OpenCapture { nonce, floor, pattern }).await.map(drop)
    }

    /// Appends the messages that the log does not have yet. [`QueueOperation::Capture`] describes the
    /// arguments.
    ///
    /// # Errors
    /// As for [`open_capture`](Self::open_capture). It is safe to retry.
    pub async fn capture(&self, nonce: Nonce, first: u64, missed: u64, entries: Vec<Bytes>) -> Result<()> {
        match self.operate(QueueOperation::Capture { nonce, first, missed, entries }).await? {
            Answer::Appended { first, next, .. } => {
                self.client.agent.metrics.count_entries("captured", next.0.saturating_sub(first.0));
                Ok(())
            }
            other => Err(CoordinationError::Protocol(format!("{other:?}"))),
        }
    }

    /// Counts and logs messages that this node's capture cannot store.
    pub fn report_uncaptured(&self, messages: u64, cause: &str) {
        self.client.agent.metrics.count_entries("uncaptured", messages);
        tracing::warn!(log = %self.name, messages, cause, "messages are missing from a captured log");
    }

    /// Ends the log's capture, and returns whether there was one. With `own_only`, another node's capture is
    /// left in place.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond.
    pub async fn close_capture(&self, own_only: bool) -> Result<bool> {
        Ok(self.operate(QueueOperation::CloseCapture { own_only }).await? == Answer::Ended(Ended::Held))
    }

    /// Like [`info`](Self::info), with the free space on the leader's disk if that is known.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond.
    pub async fn info_with_free_bytes(&self) -> Result<(Option<LogInfo>, Option<u64>)> {
        let mut seen = self.describe().await?;
        Ok((seen.logs.pop(), seen.free_bytes))
    }

    /// Fetches the log's capture, if it has one.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond.
    pub async fn capture_info(&self) -> Result<Option<CaptureInfo>> {
        self.client.agent.prepare_log_query().await;
        Ok(self.describe().await?.capture)
    }
}
