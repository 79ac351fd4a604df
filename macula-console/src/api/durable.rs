//! Durable subscriptions and the outbox.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Pull;

/// The messages that the node holds for one durable subscription. An element of `GET /v1/durable`, and a row
/// of the live view `durable`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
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
    /// The size in bytes at which the backlog is full.
    #[serde(default)]
    pub bytes_max: u64,
    /// The policy for a full backlog.
    #[serde(default)]
    pub when_full: WhenFull,
    /// The reason why the backlog gets no new messages and is not delivered, if it is parked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parked: Option<String>,
    /// Id of the node to which the subscription has moved, and to which this backlog is forwarded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved_to: Option<String>,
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

/// The policy for a full backlog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum WhenFull {
    /// Acknowledged publishing fails, and other new messages are dropped.
    #[default]
    Refuse,
    /// The oldest messages are dropped.
    DropOldest,
}

/// Messages that were lost for one destination and one reason. An element of `GET /v1/losses` and `DELETE /v1/losses`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Loss {
    /// The name of the subscription or the client. Empty for the sum of those that no longer fit into the list.
    pub name: String,
    /// Id of the node of the subscription or the client.
    pub node: String,
    /// Name of that node, if it is known.
    pub node_name: Option<String>,
    /// `full`, `disk`, `expired`, `forbidden`, `rejected`, or `missed` if the publishing node has dropped or lost them.
    pub reason: String,
    /// Number of lost messages.
    pub messages: u64,
    /// Time of the latest loss, in milliseconds since the Unix epoch.
    pub last_unix_ms: u64,
}

/// The state of a [`Backlog`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum BacklogState {
    /// A local subscription has a consumer, or a remote one's node is present.
    #[default]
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

/// The messages that a node stores for other nodes.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Outbox {
    /// Whether the outbox survives a restart, which requires a data directory.
    pub persistent: bool,
    /// The disk error that currently prevents storing messages, if there is one.
    pub disk_error: Option<String>,
    /// The backlog of each durable subscription on another node.
    pub backlogs: Vec<Backlog>,
}

/// Response to `GET /v1/outbox`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Outbox")]
#[non_exhaustive]
pub struct OutboxReport {
    /// The messages for other nodes.
    #[serde(flatten)]
    pub outbox: Outbox,
    /// The sessions in which messages wait for a disconnected client of this node's gateway.
    #[serde(default)]
    pub sessions: Vec<SessionBacklog>,
}

/// The messages that wait for one disconnected client.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SessionBacklog {
    /// The client's user.
    pub user: String,
    /// The client's identifier.
    pub client: String,
    /// Number of queued messages.
    pub messages: u64,
    /// Size of the queued messages in bytes.
    pub bytes: u64,
}

/// Response to `DELETE /v1/outbox`.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct BacklogDiscarded {
    /// Number of messages that this node has dropped.
    pub messages: u64,
    /// Whether the other nodes drop their backlogs too. They do if that was requested, and the subscribing node is absent.
    #[serde(default)]
    pub everywhere: bool,
}

/// Body of `POST /v1/durable/{name}/move`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct DurableMove {
    /// Id of the node that has the subscription now.
    pub from: String,
    /// Realm name. Defaults to the node's first realm.
    #[serde(default)]
    pub realm: Option<String>,
}

/// Body of `POST /v1/durable/{name}/assign`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct DurableAssignment {
    /// Id of the node that has the subscription now.
    pub from: String,
    /// Id of the node that takes it over.
    pub to: String,
    /// Realm name. Defaults to the node's first realm.
    #[serde(default)]
    pub realm: Option<String>,
}

/// Response to `POST /v1/durable/{name}/move` and `POST /v1/durable/{name}/assign`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct DurableMoved {
    /// The subscription's name.
    pub name: String,
}

/// Response to `DELETE /v1/durable/{name}`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct DurableDeleted {
    /// The subscription's name.
    pub name: String,
}

/// Body of `POST /v1/durable/{name}/messages`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DurablePull {
    /// Realm name. Defaults to the node's first realm.
    #[serde(default)]
    pub realm: Option<String>,
    /// The policy for a full backlog. Defaults to `durable.when_full`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub when_full: Option<WhenFull>,
    /// Size limit in bytes for the backlog on each node, if it is to be lower than `durable.backlog_bytes_max`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backlog_bytes_max: Option<u64>,
    /// The subscription's options, and the messages to acknowledge and to return.
    #[serde(flatten)]
    pub pull: Pull,
}
