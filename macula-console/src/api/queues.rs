//! Captures and consumers of logs.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Body of `POST /v1/logs/captures`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct StartCapture {
    /// Log name.
    pub log: String,
    /// Realm name. Defaults to the node's first realm.
    pub realm: Option<String>,
    /// The topic or pattern to capture.
    pub pattern: String,
}

/// Body of `POST /v1/logs/captures/stop`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct StopCapture {
    /// Log name.
    pub log: String,
    /// Realm name. Defaults to the node's first realm.
    pub realm: Option<String>,
}

/// One element of `GET /v1/logs/captures`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Capture {
    /// Log name.
    pub log: String,
    /// The topic or pattern that is captured.
    pub pattern: String,
    /// Id of the capturing node.
    pub node: String,
    /// Name of the capturing node, if it is known.
    pub node_name: Option<String>,
    /// Number of messages that have been stored.
    pub stored: u64,
    /// Number of matching messages that were lost before they reached the log.
    pub missed: u64,
}

/// Body of `POST /v1/logs/consumers`. Omitted settings of an existing consumer are left unchanged.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct OpenConsumer {
    /// Log name.
    pub log: String,
    /// Realm name. Defaults to the node's first realm.
    pub realm: Option<String>,
    /// Consumer name.
    pub consumer: String,
    /// Time that a worker has to acknowledge an entry, in milliseconds. Defaults to 30 s.
    pub timeout_ms: Option<u64>,
    /// Delay before a failed entry is redelivered, in milliseconds. Defaults to 1 s.
    pub retry_delay_ms: Option<u64>,
    /// Number of deliveries after which an entry moves to the dead-letter log. Defaults to 5.
    pub attempts: Option<u32>,
    /// First offset of a new consumer. Defaults to the oldest entry.
    pub from: Option<u64>,
}

/// One element of `GET /v1/logs/consumers`, and the response to `POST /v1/logs/consumers`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Consumer {
    /// Log name.
    pub log: String,
    /// Consumer name.
    pub consumer: String,
    /// Lowest offset that is not finished.
    pub position: u64,
    /// Number of entries that are not finished, including those in flight.
    pub lag: u64,
    /// Number of entries that workers are processing.
    pub in_flight: u64,
    /// Number of entries that were moved to the log `LOG.CONSUMER.dead`.
    pub dead_letters: u64,
    /// Number of entries that retention removed before they were processed.
    pub missed: u64,
    /// Time that a worker has to acknowledge an entry, in milliseconds.
    pub timeout_ms: u64,
    /// Delay before a failed entry is redelivered, in milliseconds.
    pub retry_delay_ms: u64,
    /// Number of deliveries after which an entry moves to the dead-letter log.
    pub attempts: u32,
}

/// Body of `POST /v1/logs/consumers/pull`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ConsumerPull {
    /// Log name.
    pub log: String,
    /// Realm name. Defaults to the node's first realm.
    pub realm: Option<String>,
    /// Consumer name.
    pub consumer: String,
    /// Maximum number of entries, from 1 to 256. Defaults to 1.
    pub max: Option<usize>,
    /// Time to wait for an entry, in milliseconds. Defaults to 0, and is limited to one minute.
    pub wait_ms: Option<u64>,
}

/// Identifies one delivery of an entry.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct JobReceipt {
    /// Distinguishes the consumer from earlier ones of the same name.
    pub consumer_id: String,
    /// The entry's offset.
    pub offset: u64,
    /// Number of this attempt, starting at 1.
    pub attempt: u32,
}

/// Body of `POST /v1/logs/consumers/settle`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ConsumerSettle {
    /// Log name.
    pub log: String,
    /// Realm name. Defaults to the node's first realm.
    pub realm: Option<String>,
    /// Consumer name.
    pub consumer: String,
    /// Whether the entries were processed. Otherwise their attempts have failed.
    pub done: bool,
    /// The deliveries.
    pub receipts: Vec<JobReceipt>,
}

/// Body of `POST /v1/logs/consumers/delete`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct DeleteConsumer {
    /// Log name.
    pub log: String,
    /// Realm name. Defaults to the node's first realm.
    pub realm: Option<String>,
    /// Consumer name.
    pub consumer: String,
}
