//! Durable subscriptions and the outbox.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Message, Pull};

/// The messages that the node holds for one durable subscription. An element of `GET /v1/durable`, and a row
/// of the live view `durable`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Backlog {
    /// The subscription's name, which is unique per node and realm.
    pub name: String,
    /// The subscription's realm.
    pub realm: String,
    /// Id of the subscribing node.
    pub node: String,
    /// Name of the subscribing node, if it is known.
    pub node_name: Option<String>,
    /// Whether the subscription is on this node. Otherwise the backlog is part of the outbox.
    pub local: bool,
    /// The subscribed patterns.
    pub patterns: Vec<String>,
    /// The filter that messages must pass, if any.
    pub filter: Option<String>,
    /// Number of queued messages.
    pub messages: u64,
    /// Size of the queued messages in bytes, including their topics and headers.
    pub bytes: u64,
    /// Age of the oldest queued message in seconds, if there is one.
    pub age_s: Option<u64>,
    /// Number of messages that this node has dropped for the subscription.
    pub dropped: u64,
    /// The subscription's state.
    pub state: BacklogState,
    /// Seconds for which the subscription has had no consumer, or its node has been absent.
    pub idle_s: u64,
    /// The value of `idle_s` at which the subscription expires.
    pub expiry_s: u64,
}

/// The state of a [`Backlog`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum BacklogState {
    /// A local subscription has a consumer, or a remote one's node is present.
    Active,
    /// The local subscription has no consumer.
    Idle,
    /// The subscribing node is absent.
    Absent,
    /// New messages are refused, because of a limit or a disk error.
    Full,
    /// The subscription has expired, so this node stores no messages for it.
    Expired,
}

/// Response to `GET /v1/outbox`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Outbox {
    /// Whether the outbox survives a restart, which requires a data directory.
    pub persistent: bool,
    /// The disk error that currently prevents storing messages, if there is one.
    pub disk_error: Option<String>,
    /// The backlog of each durable subscription on another node.
    pub backlogs: Vec<Backlog>,
}

/// Response to `DELETE /v1/outbox`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct BacklogDiscarded {
    /// Number of dropped messages.
    pub messages: u64,
}

/// Response to `DELETE /v1/durable/{name}`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct DurableDeleted {
    /// The subscription's name.
    pub name: String,
}

/// Body of `POST /v1/durable/{name}/messages`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct DurablePull {
    /// Realm name. Defaults to the node's first realm.
    #[serde(default)]
    pub realm: Option<String>,
    /// The subscription's options, and the messages to acknowledge and to return.
    #[serde(flatten)]
    pub pull: Pull,
}

/// Response to `POST /v1/durable/{name}/messages`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct DurableBatch {
    /// Number of messages that were dropped before the first of `messages`, which may be empty.
    pub gap: u64,
    /// The oldest unacknowledged messages, in order. They are returned again until `after` acknowledges them.
    pub messages: Vec<Message>,
}
