//! Publishing, retained values and subscriptions.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Payload;

/// Body of `POST /v1/publish` and `POST /v1/publish-retained`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Publish {
    /// The topic to publish to.
    pub topic: String,
    /// Realm name. Defaults to the node's first realm.
    #[serde(default)]
    pub realm: Option<String>,
    /// The message's content.
    #[serde(flatten)]
    pub payload: Payload,
    /// The message's headers, by name.
    #[serde(default)]
    pub headers: BTreeMap<String, String>,
    /// Time in milliseconds to wait for space in full queues. If absent, the message is dropped for those
    /// queues.
    #[serde(default)]
    pub wait_ms: Option<u64>,
    /// Lifetime of a retained message in milliseconds. If absent, it is retained until it is replaced or
    /// cleared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub for_ms: Option<u64>,
}

/// Behaviour of a subscription whose queue is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Lag {
    /// The oldest messages are dropped and counted.
    DropOldest,
    /// The new message waits as long as its publisher allows, and is then dropped and counted.
    Wait,
}

impl From<Lag> for macula::pubsub::LagPolicy {
    fn from(lag: Lag) -> Self {
        match lag {
            Lag::DropOldest => Self::DropOldest,
            Lag::Wait => Self::Wait,
        }
    }
}

impl From<macula::pubsub::LagPolicy> for Lag {
    fn from(lag: macula::pubsub::LagPolicy) -> Self {
        match lag {
            macula::pubsub::LagPolicy::DropOldest => Self::DropOldest,
            macula::pubsub::LagPolicy::Wait => Self::Wait,
        }
    }
}

/// Body of `POST /v1/publish-acknowledged` and `POST /v1/publish-retained-acknowledged`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct PublishAcknowledged {
    /// The message.
    #[serde(flatten)]
    pub message: Publish,
    /// Timeout for acknowledgements in milliseconds.
    pub within_ms: u64,
}

/// Response to `POST /v1/publish-acknowledged`: the delivery result per subscriber.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Acknowledged {
    /// Whether every subscriber accepted the message, or will get it from the outbox.
    pub complete: bool,
    /// Nodes on which every matching subscription accepted the message.
    pub taken: Vec<String>,
    /// Nodes for whose durable subscriptions the message is on disk in this node's outbox.
    #[serde(default)]
    pub queued: Vec<String>,
    /// Nodes that did not acknowledge the message, other than those in `queued`.
    pub missed: Vec<Missed>,
    /// Queue groups in which a member accepted the message, with that member's node.
    pub groups: BTreeMap<String, String>,
    /// Queue groups in which no member accepted the message.
    pub unserved: Vec<String>,
    /// Number of possible subscriber nodes that the directory counted but did not identify.
    pub unnamed: usize,
    /// Number of subscriber lookups that did not finish in time.
    pub unresolved: usize,
}

/// A node that did not acknowledge a message.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Missed {
    /// Node id.
    pub node: String,
    /// Human-readable reason.
    pub reason: String,
}

/// One element of `GET /v1/trees`: a fan-out tree. Subscribers relay messages to each other when there are
/// too many for publishers to reach directly.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Tree {
    /// The subscribers' realm.
    pub realm: String,
    /// The subscribers' pattern.
    pub pattern: String,
    /// Neighbours to which this node pushes messages.
    pub eager: Vec<String>,
    /// Neighbours to which this node only announces messages.
    pub lazy: Vec<String>,
    /// Whether publishers know that this node is in the tree.
    pub announced: bool,
    /// The number of hops that the last message took to this node.
    pub hops: u32,
}

/// Response to `POST /v1/publish` and `POST /v1/publish-retained`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Sent{P}")]
pub struct Sent<P> {
    /// Delivery counts.
    #[serde(flatten)]
    pub published: P,
    /// Subscribers that are connected but unresponsive. They get the message if they recover before the
    /// connection times out. Omitted if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub silent: Vec<SilentNode>,
}

/// A subscriber's node that is connected but unresponsive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SilentNode {
    /// Node id.
    pub node: String,
    /// Milliseconds since the node last responded.
    pub silent_ms: u64,
}

/// Delivery counts of a published message. Only `POST /v1/publish-acknowledged` confirms receipt.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Published {
    /// Number of remote nodes to which the message was sent.
    pub peers: usize,
    /// Number of local subscriptions that queued the message.
    pub local: usize,
    /// Number of copies dropped because the queue of a remote node or local subscription was full.
    pub dropped: usize,
    /// Number of remote nodes that could not be reached in time.
    pub failed: usize,
    /// Number of remote nodes that may miss the message, because the directory counted them but did not
    /// identify them.
    pub unnamed: usize,
    /// Number of remote nodes that get the message through a fan-out tree.
    #[serde(default)]
    pub by_trees: usize,
    /// Number of queue groups in which a member got the message.
    #[serde(default)]
    pub groups: usize,
    /// Number of queue groups in which no member could get the message.
    #[serde(default)]
    pub unserved: usize,
}

/// The result of publishing a retained message.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Retained {
    /// Number of nodes that store the value.
    pub holders: usize,
    /// Delivery counts.
    #[serde(flatten)]
    pub published: Published,
}

/// Response to `GET /v1/retained`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RetainedFound {
    /// The retained value of each topic.
    pub values: Vec<RetainedValue>,
    /// With `defer`, the topics of the large values that were left out, in their canonical spelling.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deferred: Vec<String>,
    /// Number of incomplete lookups. If it is not 0, more values may exist.
    pub failed: usize,
}

/// A retained value.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RetainedValue {
    /// The value's topic.
    pub topic: String,
    /// The publisher's node id.
    pub publisher: String,
    /// The message's content.
    #[serde(flatten)]
    pub payload: Payload,
    /// The message's headers, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub headers: BTreeMap<String, String>,
}

/// Response to `DELETE /v1/retained`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RetainedCleared {
    /// Whether the topic had a value that this node may clear.
    pub cleared: bool,
}

/// Body of `POST /v1/retained/clear`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClearRetained {
    /// A topic or pattern.
    pub pattern: String,
    /// Realm name. Defaults to the node's first realm.
    #[serde(default)]
    pub realm: Option<String>,
    /// Whether to only count the matching values.
    #[serde(default)]
    pub dry_run: bool,
}

/// Response to `POST /v1/retained/clear`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct MatchingCleared {
    /// Number of matching values.
    pub matched: usize,
    /// Number of cleared values.
    pub cleared: usize,
    /// The first ten matching topics.
    pub examples: Vec<String>,
    /// Number of incomplete lookups. If it is not 0, more values may exist.
    pub failed: usize,
}

/// One line of `GET /v1/previews`. The first line is `subscribed`, and the retained values follow it.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", tag = "event")]
pub enum PreviewEvent {
    /// The subscription is active.
    Subscribed {
        /// The topic or pattern, in its canonical spelling.
        pattern: String,
        /// The topic or pattern, in its readable spelling.
        name: String,
        /// Number of lookups of retained values that failed or timed out.
        retained_failed: usize,
    },
    /// A message.
    Message(Box<MessagePreview>),
    /// A topic has no retained value after an empty message.
    Cleared {
        /// The topic, in its canonical spelling.
        topic: String,
    },
    /// Messages were dropped because the client reads too slowly.
    Lagged {
        /// Number of messages dropped since the previous line.
        lost: u64,
    },
}

/// The beginning of a message.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct MessagePreview {
    /// The topic, in its canonical spelling.
    pub topic: String,
    /// The topic, in its readable spelling.
    pub name: String,
    /// The publisher's node id.
    pub publisher: String,
    /// Sequence number per publisher and topic.
    pub sequence: u64,
    /// Arrival time of a live message, or publication time of a retained value, in Unix milliseconds. Absent
    /// if the publisher's release does not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_ms: Option<u64>,
    /// Whether the publisher retained the message.
    pub retained: bool,
    /// Whether the message was published after the subscription started.
    pub live: bool,
    /// Size of the whole content in bytes.
    pub bytes: usize,
    /// Whether `payload` has only the first bytes of the content.
    pub truncated: bool,
    /// The message's content.
    #[serde(flatten)]
    pub payload: Payload,
    /// The message's first headers, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub headers: BTreeMap<String, String>,
}

/// An active topic: a row of the live view `topics REALM PATTERN`, keyed by topic.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TopicInUse {
    /// The topic, in its canonical spelling.
    pub topic: String,
    /// The topic, in its readable spelling.
    #[serde(default)]
    pub name: String,
    /// The topic's levels, as they were written.
    #[serde(default)]
    pub levels: Vec<String>,
    /// Number of messages since the view was opened.
    pub messages: u64,
    /// Arrival time of the last message in Unix milliseconds. For a value that was retained before the view
    /// was opened, its time of publication, or 0 if that is unknown.
    pub at_ms: u64,
    /// Node id of the last message's publisher.
    pub publisher: String,
    /// Whether the last message is a retained value from before the view was opened.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub retained: bool,
    /// Publication time of the topic's retained value in Unix milliseconds, or 0 if that is unknown. Absent if
    /// the topic has no retained value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retained_ms: Option<u64>,
    /// Size of the last message's content in bytes.
    pub bytes: usize,
    /// Whether `payload` has only the first bytes of the content.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub truncated: bool,
    /// The last message's content, truncated to 1,024 bytes. Empty for a value of more than 64 KiB that was
    /// retained before the view was opened.
    #[serde(flatten)]
    pub payload: Payload,
    /// The last message's headers, up to a total of 1,024 bytes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub headers: BTreeMap<String, String>,
}

/// Totals of the live view `topics`, in the row with the empty key.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct TopicsSeen {
    /// Number of messages on all topics.
    pub messages: u64,
    /// Number of messages that arrived too fast to be counted by topic.
    pub lost: u64,
    /// Number of topics evicted because of the limit of 20,000.
    pub forgotten: u64,
    /// Number of retained values that are not listed because of that limit.
    #[serde(default)]
    pub retained_omitted: usize,
    /// Number of incomplete lookups of retained values. If it is not 0, values may be missing.
    #[serde(default)]
    pub retained_failed: usize,
}
