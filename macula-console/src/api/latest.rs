//! The documents that carry messages and calls, with all of their fields.
//!
//! Later releases may add fields to these types. Their namesakes in [`api`](super) keep those of release 0.2.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use super::legacy::History;
use super::{ErrorInfo, JobReceipt, Payload};

/// One line of `GET /v1/subscribe`. The first line is `subscribed`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", tag = "event")]
pub enum SubscribeEvent {
    /// The subscription was announced and receives messages published from now on.
    Subscribed {
        /// The subscribed topic or pattern.
        pattern: String,
        /// Number of nodes that store the announcement.
        holders: usize,
        /// Number of retained values that follow, if requested.
        #[serde(default)]
        retained: usize,
        /// Number of retained values that did not fit in the queue.
        #[serde(default)]
        retained_lost: u64,
        /// Number of lookups of retained values that failed or timed out.
        #[serde(default)]
        retained_failed: usize,
    },
    /// A message.
    Message(Message),
    /// Messages were dropped because the client reads too slowly.
    Lagged {
        /// Number of messages dropped since the previous line.
        lost: u64,
    },
}

/// A delivered message.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Message {
    /// The message's topic.
    pub topic: String,
    /// The message's realm.
    pub realm: String,
    /// The publisher's node id.
    pub publisher: String,
    /// Sequence number per publisher and topic. For a durable subscription, it counts the subscription's
    /// messages from 1.
    pub sequence: u64,
    /// Whether this is a retained value from before the subscription started.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub retained: bool,
    /// The message's content.
    #[serde(flatten)]
    pub payload: Payload,
    /// The message's headers, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub headers: BTreeMap<String, String>,
    /// The time of publication.
    #[serde(flatten)]
    pub time: super::MessageTime,
}

/// Response to `POST /v1/durable/{name}/messages`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct DurableBatch {
    /// Number of messages that were dropped before the first of `messages`, which may be empty.
    pub gap: u64,
    /// The oldest unacknowledged messages, in order. They are returned again until `after` acknowledges them.
    pub messages: Vec<Message>,
}

/// One line of `GET /v1/logs/tail`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum TailLine {
    /// The next entry.
    Entry(LogEntry),
    /// Entries that were already sent have been lost, and the stream resumes at an earlier offset.
    Rewound {
        /// The cause and the offset at which the stream resumes.
        rewound: String,
    },
    /// An error occurred. This ends the stream.
    Failed {
        /// The error.
        failed: ErrorInfo,
    },
}

/// One element of `GET /v1/logs/read`, and one line of `GET /v1/logs/tail`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LogEntry {
    /// The entry's offset in the log.
    pub offset: u64,
    /// Append time in Unix milliseconds, by the group leader's clock.
    pub at_ms: u64,
    /// The origin of a captured message. Absent for an entry that was appended directly.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<Box<CapturedMessage>>,
    /// The entry's content, or the payload of a captured message.
    #[serde(flatten)]
    pub entry: Payload,
}

/// The metadata of a captured message in a [`LogEntry`].
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct CapturedMessage {
    /// The topic on which the message was published.
    pub topic: String,
    /// Id of the publishing node.
    pub publisher: String,
    /// Media type of the payload. May be empty.
    pub content_type: String,
    /// Application-defined headers, as text.
    pub headers: BTreeMap<String, String>,
    /// The time of publication.
    #[serde(flatten)]
    pub time: super::MessageTime,
}

/// Response to `POST /v1/logs/consumers/pull`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct JobBatch {
    /// The entries to process, sorted by offset.
    pub jobs: Vec<Job>,
    /// Number of entries that retention removed before they were processed.
    pub missed: u64,
}

/// An entry that a worker has to process.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Job {
    /// The entry.
    #[serde(flatten)]
    pub entry: LogEntry,
    /// Identifies this delivery in `POST /v1/logs/consumers/settle`.
    pub receipt: JobReceipt,
}

/// One line of `GET /v1/serve`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", tag = "event")]
pub enum ServeEvent {
    /// The procedure is registered.
    Registered {
        /// Registration id for `POST /v1/serve/{id}`.
        id: u64,
        /// The procedure's name.
        procedure: String,
    },
    /// An incoming call.
    Call {
        /// Call id for the `ServeReply`.
        call: u64,
        /// The caller's node id.
        caller: String,
        /// The user of the gateway client that calls.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        user: Option<String>,
        /// Milliseconds left until the caller's deadline.
        timeout_ms: u64,
        /// Arguments, in base64.
        arguments: String,
        /// The call's headers.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        headers: BTreeMap<String, String>,
        /// Whether the caller accepts partial results.
        #[serde(default)]
        streamed: bool,
        /// Whether request parts are available from `GET /v1/serve/{id}/{call}/parts`.
        #[serde(default)]
        parts: bool,
    },
    /// The caller cancelled a call. The client should stop working on it.
    Cancelled {
        /// Call id.
        call: u64,
    },
}

/// Response to `GET /v1/logs/history`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "History")]
pub struct HistoryPage {
    /// The matching entries, in the order of the log. There may be none even if more follow.
    pub entries: Vec<LogEntry>,
    /// The parameter `from` for the next page.
    pub next: u64,
    /// The end of the log. There are more pages while `next` is lower.
    pub end: u64,
    /// The oldest retained offset. If `from` is lower, the entries in between have been deleted.
    #[serde(default)]
    pub first: u64,
}
