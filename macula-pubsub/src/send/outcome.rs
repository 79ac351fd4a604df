//! The results of publishing.

use macula_proto::NodeId;

use crate::Group;
use crate::deliver::receipt::Outcome;

/// How many nodes and subscriptions a message was handed to. Only
/// [`publish_acknowledged`](crate::PubSub::publish_acknowledged) confirms delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Published {
    /// Remote nodes whose connection accepted the message. It arrives unless the connection breaks, which can
    /// take over a minute to detect; see [`silent_subscribers`](crate::PubSub::silent_subscribers). Messages dropped
    /// by lagging subscribers are counted on their own node.
    pub peers: usize,
    /// Local subscriptions that queued the message.
    pub local: usize,
    /// Copies dropped because the send queue to a peer, or a local subscription's queue, was full.
    pub dropped: usize,
    /// Remote nodes to which no connection could be established in time, or whose release does not support the
    /// length of the topic or the size of the message.
    pub failed: usize,
    /// Remote nodes that were not sent the message because the directory returned only a sample of the
    /// subscribers. This is an estimated upper bound, since some of those nodes may not want this topic.
    pub unnamed: usize,
    /// Remote nodes that get the message through a fan-out tree; see
    /// [`direct_max`](crate::PubSubConfig::direct_max). Tree members that get a copy from this node are also
    /// counted in `peers`. Values above 1,000 are estimates.
    pub by_trees: usize,
    /// Queue groups for which the message was handed to a remote node's connection or a local subscription.
    pub groups: usize,
    /// Queue groups that missed the message because all their nodes were unreachable or full.
    pub unserved: usize,
}

impl Published {
    /// Adds the result for further recipients of the same message.
    pub(crate) const fn merge(&mut self, other: Self) {
        self.peers += other.peers;
        self.local += other.local;
        self.dropped += other.dropped;
        self.failed += other.failed;
        self.unnamed += other.unnamed;
        self.by_trees += other.by_trees;
        self.groups += other.groups;
        self.unserved += other.unserved;
    }

    /// Combines two results, keeping the lower recipient counts and adding up the losses.
    #[must_use]
    pub fn and(self, others: Self) -> Self {
        Self {
            peers: self.peers.min(others.peers),
            local: self.local.min(others.local),
            dropped: self.dropped + others.dropped,
            failed: self.failed + others.failed,
            unnamed: self.unnamed.max(others.unnamed),
            by_trees: self.by_trees.min(others.by_trees),
            groups: self.groups.min(others.groups),
            unserved: self.unserved + others.unserved,
        }
    }
}

/// Result of an acknowledged publish.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Acknowledged {
    /// Nodes on which every matching subscription processed the message or, if it is durable, has it on disk.
    /// Sorted by id, and may include this node.
    pub taken: Vec<NodeId>,
    /// Known subscribing nodes that did not confirm processing the message, sorted by id.
    pub missed: Vec<Missed>,
    /// Queue groups that processed the message, each with the node that did so, sorted by name.
    pub groups: Vec<(Group, NodeId)>,
    /// Queue groups in which no member processed the message.
    pub unserved: Vec<Group>,
    /// Upper bound on the number of remote subscribers beyond the directory's listing limit. They get the
    /// message through a fan-out tree, and do not acknowledge it.
    pub unnamed: usize,
    /// Number of lookups that did not succeed in time. If nonzero, subscribers may have been missed.
    pub unresolved: usize,
}

impl Acknowledged {
    /// Returns whether every subscriber has processed the message, or will get it from
    /// [this node's outbox](MissReason::InOutbox).
    pub fn is_complete(&self) -> bool {
        self.missed.iter().all(|missed| missed.reason == MissReason::InOutbox)
            && self.unserved.is_empty()
            && self.unnamed == 0
            && self.unresolved == 0
    }
}

impl Acknowledged {
    /// Adds the result for further recipients of the same message.
    pub(crate) fn merge(&mut self, mut other: Self) {
        self.taken.append(&mut other.taken);
        self.missed.append(&mut other.missed);
        self.groups.append(&mut other.groups);
        self.unserved.append(&mut other.unserved);
        self.unnamed += other.unnamed;
        self.unresolved += other.unresolved;
        self.sort();
    }

    pub(crate) fn sort(&mut self) {
        self.taken.sort_unstable();
        self.missed.sort_unstable_by_key(|missed| missed.node);
        self.groups.sort_unstable();
        self.unserved.sort_unstable();
    }

    /// Records the outcome for one node.
    pub(crate) fn note(&mut self, node: NodeId, outcome: Result<Outcome, MissReason>) {
        match outcome {
            Ok(Outcome::Unwanted) => {}
            Ok(_) => self.taken.push(node),
            Err(reason) => self.missed.push(Missed { node, reason }),
        }
    }
}

/// A node that is not known to have processed a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Missed {
    /// The node's id.
    pub node: NodeId,
    /// The reason for the miss.
    pub reason: MissReason,
}

/// Reason why a node did not acknowledge a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MissReason {
    /// A subscription lost the message because its queue was full, it was ended, or its handler panicked.
    #[error("a subscription there dropped it")]
    Lagged,
    /// The node no longer has a matching subscription.
    #[error("it no longer subscribes")]
    Gone,
    /// The node's policy forbids the message.
    #[error("forbidden there")]
    Refused,
    /// No connection was established before the deadline. The node did not receive the message.
    #[error("no connection")]
    Unreachable,
    /// The node did not answer before the deadline. It may have received the message, and may still process
    /// it.
    #[error("no answer")]
    Silent,
    /// The message was not sent, because too much data already sent to the node is unacknowledged.
    #[error("too many messages to it are unacknowledged")]
    Full,
    /// The node received the message, but no longer knows the outcome.
    #[error("it has forgotten whether the message was taken")]
    Forgotten,
    /// The message is on disk in this node's outbox, and will be forwarded to the node's durable subscriptions.
    /// This is not a failure.
    #[error("waiting in this node's outbox")]
    InOutbox,
    /// The message waits for the node's durable subscriptions in memory only, and is lost if this node stops.
    #[error("waiting in memory only, because this node has no data directory or its disk is not responding")]
    NotStored,
    /// The message was not sent, because the node's release does not support the length of its topic or its size.
    #[error("its release does not support long topics or large messages: upgrade it")]
    Unsupported,
}
