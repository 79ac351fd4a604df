//! Earlier releases' types for the documents that have since gained fields.
//!
//! Adding a field to one of these types would break the programs that construct or match it.

#![expect(missing_docs, reason = "their namesakes in `latest` describe the fields")]

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ErrorInfo, JobReceipt, Payload};

/// [`latest::SubscribeEvent`](super::latest::SubscribeEvent) as of release 0.2.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", tag = "event")]
pub enum SubscribeEvent {
    Subscribed {
        pattern: String,
        holders: usize,
        #[serde(default)]
        retained: usize,
        #[serde(default)]
        retained_lost: u64,
        #[serde(default)]
        retained_failed: usize,
    },
    Message(Message),
    Lagged {
        lost: u64,
    },
}

/// [`latest::Message`](super::latest::Message) as of release 0.2.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Message {
    pub topic: String,
    pub realm: String,
    pub publisher: String,
    pub sequence: u64,
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub retained: bool,
    #[serde(flatten)]
    pub payload: Payload,
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub headers: BTreeMap<String, String>,
}

/// [`latest::DurableBatch`](super::latest::DurableBatch) as of release 0.2.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct DurableBatch {
    pub gap: u64,
    pub messages: Vec<Message>,
}

/// [`latest::TailLine`](super::latest::TailLine) as of release 0.2.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum TailLine {
    Entry(LogEntry),
    Rewound { rewound: String },
    Failed { failed: ErrorInfo },
}

/// [`latest::LogEntry`](super::latest::LogEntry) as of release 0.2.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LogEntry {
    pub offset: u64,
    pub at_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<Box<CapturedMessage>>,
    #[serde(flatten)]
    pub entry: Payload,
}

/// [`latest::CapturedMessage`](super::latest::CapturedMessage) as of release 0.2.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct CapturedMessage {
    pub topic: String,
    pub publisher: String,
    pub content_type: String,
    pub headers: BTreeMap<String, String>,
}

/// [`latest::JobBatch`](super::latest::JobBatch) as of release 0.2.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct JobBatch {
    pub jobs: Vec<Job>,
    pub missed: u64,
}

/// [`latest::Job`](super::latest::Job) as of release 0.2.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Job {
    #[serde(flatten)]
    pub entry: LogEntry,
    pub receipt: JobReceipt,
}

/// [`latest::ServeEvent`](super::latest::ServeEvent) as of release 0.2.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", tag = "event")]
pub enum ServeEvent {
    Registered {
        id: u64,
        procedure: String,
    },
    Call {
        call: u64,
        caller: String,
        timeout_ms: u64,
        arguments: String,
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        headers: BTreeMap<String, String>,
        #[serde(default)]
        streamed: bool,
        #[serde(default)]
        parts: bool,
    },
    Cancelled {
        call: u64,
    },
}

/// A [`HistoryPage`](super::HistoryPage) without its oldest retained offset.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct History {
    pub entries: Vec<super::latest::LogEntry>,
    pub next: u64,
    pub end: u64,
}
