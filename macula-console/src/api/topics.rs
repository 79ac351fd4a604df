//! What is published, retained and received.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Payload;

/// Body of `POST /v1/publish` and `POST /v1/publish-retained`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Publish {
    /// The topic to publish to.
    pub topic: String,
    /// Realm; the node's first one if absent.
    #[serde(default)]
    pub realm: Option<String>,
    /// What to publish.
    #[serde(flatten)]
    pub payload: Payload,
    /// The message's headers, by name.
    #[serde(default)]
    pub headers: BTreeMap<String, String>,
    /// How long it may wait for room in full queues, in milliseconds; if absent, it is dropped there.
    #[serde(default)]
    pub wait_ms: Option<u64>,
    /// For how long a retained message is the topic's value, in milliseconds; if absent, until it is replaced or cleared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub for_ms: Option<u64>,
}

/// What happens to a message for a subscription whose queue is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Lag {
    /// The oldest messages are dropped, and counted.
    DropOldest,
    /// The new one waits for as long as its publisher allows; then it is dropped, and counted.
    Wait,
}

impl From<Lag> for macula::LagPolicy {
    fn from(lag: Lag) -> Self {
        match lag {
            Lag::DropOldest => Self::DropOldest,
            Lag::Wait => Self::Wait,
        }
    }
}

impl From<macula::LagPolicy> for Lag {
    fn from(lag: macula::LagPolicy) -> Self {
        match lag {
            macula::LagPolicy::DropOldest => Self::DropOldest,
            macula::LagPolicy::Wait => Self::Wait,
        }
    }
}

/// Body of `POST /v1/publish-acknowledged`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct PublishAcknowledged {
    /// The message.
    #[serde(flatten)]
    pub message: Publish,
    /// How long to wait for acknowledgements, in milliseconds.
    pub within_ms: u64,
}

/// Answer to `POST /v1/publish-acknowledged`: who took the message, and who did not.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Acknowledged {
    /// Whether every subscriber took it.
    pub complete: bool,
    /// Nodes on which every matching subscription accepted the message.
    pub taken: Vec<String>,
    /// Nodes that did not take it, as far as is known.
    pub missed: Vec<Missed>,
    /// Queue groups in which a member accepted the message, with that member's node.
    pub groups: BTreeMap<String, String>,
    /// Queue groups of which no member took it.
    pub unserved: Vec<String>,
    /// Remote nodes that may subscribe, as the directory counted them without naming them.
    pub unnamed: usize,
    /// Look-ups of subscribers that did not succeed in time.
    pub unresolved: usize,
}

/// A node that did not take a message.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Missed {
    /// Its id.
    pub node: String,
    /// Why, in words.
    pub reason: String,
}

/// One row of `GET /v1/trees`: subscribers to one pattern that pass messages on to each other, as they are too many for
/// their publishers.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Tree {
    /// The realm of its subscriptions.
    pub realm: String,
    /// The subscribers' pattern.
    pub pattern: String,
    /// Neighbours to which this node pushes messages.
    pub eager: Vec<String>,
    /// Neighbours to which it announces them.
    pub lazy: Vec<String>,
    /// Whether publishers know that this node is in the tree.
    pub announced: bool,
    /// The number of hops that the last message took to this node.
    pub hops: u32,
}

/// Answer to `POST /v1/publish` and `POST /v1/publish-retained`: who the message was sent to, and who may miss it.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Sent{P}")]
pub struct Sent<P> {
    /// Who it was sent to.
    #[serde(flatten)]
    pub published: P,
    /// Subscribers that do not answer, though they are connected. They get the message if they answer before their connection is given up.
    /// Left out if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub silent: Vec<SilentNode>,
}

/// A subscriber's node that is connected but does not answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SilentNode {
    /// Its id.
    pub node: String,
    /// How long it has not answered, in milliseconds.
    pub silent_ms: u64,
}

/// Who a message was sent to. Only `POST /v1/publish-acknowledged` says who took it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Published {
    /// Remote nodes to which the message was sent.
    pub peers: usize,
    /// Subscriptions of this node that have it in their queues.
    pub local: usize,
    /// Copies that were dropped because the queue of a remote node, or of a subscription of this node, was full.
    pub dropped: usize,
    /// Remote nodes that could not be connected in time.
    pub failed: usize,
    /// Remote nodes that may miss it, as the directory counted them without naming them.
    pub unnamed: usize,
    /// Remote nodes that get it from others, through a fan-out tree.
    #[serde(default)]
    pub by_trees: usize,
    /// Queue groups of which a member got it.
    #[serde(default)]
    pub groups: usize,
    /// Queue groups of which no member could get it.
    #[serde(default)]
    pub unserved: usize,
}

/// What became of a message that is retained.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Retained {
    /// Nodes that keep the value.
    pub holders: usize,
    /// Who the message was sent to.
    #[serde(flatten)]
    pub published: Published,
}

/// Answer to `GET /v1/retained`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RetainedFound {
    /// The retained value of each topic.
    pub values: Vec<RetainedValue>,
    /// Look-ups without a full answer: there may be more values.
    pub failed: usize,
}

/// A retained value.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RetainedValue {
    /// The topic that it was published to.
    pub topic: String,
    /// Who published it.
    pub publisher: String,
    /// What was published.
    #[serde(flatten)]
    pub payload: Payload,
    /// The message's headers, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub headers: BTreeMap<String, String>,
}

/// Answer to `DELETE /v1/retained`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RetainedCleared {
    /// Whether the topic had a value that this node may clear.
    pub cleared: bool,
}

/// One line of `GET /v1/subscribe`. The first line is `subscribed`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", tag = "event")]
pub enum SubscribeEvent {
    /// The subscription is announced, and receives what is published from now on.
    Subscribed {
        /// The topic or pattern that it subscribes to.
        pattern: String,
        /// Nodes that hold the announcement.
        holders: usize,
        /// Retained values that follow, if they were asked for.
        #[serde(default)]
        retained: usize,
        /// Retained values that found no room in the queue.
        #[serde(default)]
        retained_lost: u64,
        /// Look-ups of retained values that failed or took too long.
        #[serde(default)]
        retained_failed: usize,
    },
    /// A message.
    Message(Message),
    /// Messages were lost since the last line, as this client reads too slowly.
    Lagged {
        /// The number of messages.
        lost: u64,
    },
}

/// A delivered message.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Message {
    /// The topic that it was published to.
    pub topic: String,
    /// The realm that it was published in.
    pub realm: String,
    /// Who published it.
    pub publisher: String,
    /// Its number among the publisher's messages on this topic.
    pub sequence: u64,
    /// Whether it is a retained value, published before the subscription was made.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub retained: bool,
    /// What was published.
    #[serde(flatten)]
    pub payload: Payload,
    /// The message's headers, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub headers: BTreeMap<String, String>,
}

/// A topic in use: a row of the live view `topics REALM PATTERN`, by topic.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TopicInUse {
    /// The topic's name.
    pub topic: String,
    /// Messages since somebody began to look.
    pub messages: u64,
    /// When the last one came, in milliseconds since 1970.
    pub at_ms: u64,
    /// Who published it.
    pub publisher: String,
    /// Whether it is a retained value, published before somebody looked.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub retained: bool,
    /// The size of its content in bytes.
    pub bytes: usize,
    /// Its content; of more than 1,024 bytes, the beginning.
    #[serde(flatten)]
    pub payload: Payload,
    /// Its headers, as far as they have no more than 1,024 bytes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub headers: BTreeMap<String, String>,
}

/// The row of the same view with the empty key: counts of all that came.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct TopicsSeen {
    /// Messages on all topics.
    pub messages: u64,
    /// Messages that came faster than the node could count them.
    pub lost: u64,
    /// Topics that were forgotten, as there are more than 10,000.
    pub forgotten: u64,
}
