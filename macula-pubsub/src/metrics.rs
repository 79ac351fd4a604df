//! Prometheus metrics for pub/sub.

use macula_transport::DurationHistogram;
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use crate::SizeHistogram;
use crate::fanout::tree::TreeMetrics;

macro_rules! metrics {
    ($($name:ident: $metric:ty = $counts:literal;)*) => {
        /// One node's pub/sub metrics.
        #[derive(Default, Debug, Clone)]
        pub struct PubSubMetrics {
            $(#[doc = $counts] pub $name: $metric,)*
            /// Metrics for trees.
            pub tree: TreeMetrics,
            /// Payload sizes of published and received messages.
            pub message_bytes: SizeHistogram,
            /// Time until a message was acknowledged by all subscribers or timed out.
            pub acknowledged_seconds: DurationHistogram,
        }

        impl PubSubMetrics {
            /// Registers all metrics in `registry`, with the prefix `pubsub_`.
            pub fn register(&self, registry: &mut Registry) {
                let registry = registry.sub_registry_with_prefix("pubsub");
                $(registry.register(stringify!($name), $counts, self.$name.clone());)*
                self.tree.register(registry);
                let sizes = self.message_bytes.clone();
                registry.register_with_unit("message", "Payload sizes of messages", Unit::Bytes, sizes);
                let waited = self.acknowledged_seconds.clone();
                let help = "Time until all subscribers acknowledged a message";
                registry.register_with_unit("acknowledgement", help, Unit::Seconds, waited);
            }
        }
    };
}

metrics! {
    published: Counter = "Messages published by this node";
    sent: Counter = "Copies handed to peers";
    delivered: Counter = "Messages put into the queues of this node's subscribers";
    dropped: Family<DropLabels, Counter> = "Copies dropped, by reason";
    received: Counter = "Messages received from peers";
    unwanted: Counter = "Received messages without a subscriber on this node";
    duplicates: Counter = "Received messages that were duplicates or out of order";
    refused: Family<RefuseLabels, Counter> = "Received messages and subscriptions refused, by reason";
    filtered: Family<FilterLabels, Counter> = "Copies not sent because of a filter, by where it was evaluated";
    group_handovers: Counter = "Messages for a queue group offered to a further member";
    group_unserved: Counter = "Messages for a queue group that no member could take";
    group_missed: Counter = "Received messages for a queue group without a member on this node";
    acknowledgements: Family<AckLabels, Counter> = "Copies to be acknowledged, by outcome";
    resent: Counter = "Copies sent again because they were not acknowledged";
    unresolved: Counter = "Messages whose subscribers could not all be looked up";
    subscriptions_added: Counter = "Subscriptions made";
    subscriptions_removed: Counter = "Subscriptions ended";
    subscriptions: Gauge = "Live subscriptions";
    route_cache: Gauge = "Topics with a cached route";
    route_misses: Counter = "Look-ups of a topic's route that was not cached";
    route_evictions: Counter = "Cached routes evicted";
    announce_failures: Counter = "Announcements that failed";
    retained: Gauge = "Retained values of this node that the directory keeps, for members of version 0.1.0";
    retained_delivered: Counter = "Retained values queued for subscribers";
    retained_failures: Counter = "Look-ups of retained values that failed";
    trees: Gauge = "Fan-out trees that this node is in";
    tree_invitations: Counter = "Invitations to trees sent";
    tree_slow: Counter = "Messages dropped because a neighbour in a tree was too slow";
}

/// Reason for dropping a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum DropReason {
    /// The queue to the peer was full.
    PeerFull,
    /// There was no connection to the peer, it broke, or the peer's release cannot receive the message.
    PeerFailed,
    /// A subscriber's queue was full.
    SubscriberFull,
}

/// Labels of [`PubSubMetrics::dropped`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct DropLabels {
    /// Reason for dropping the copy.
    pub reason: DropReason,
}

/// Labels of [`PubSubMetrics::acknowledgements`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct AckLabels {
    /// Outcome of the delivery.
    pub outcome: AckOutcome,
}

/// Outcome of an acknowledged delivery to one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum AckOutcome {
    /// Every matching subscription processed the message.
    Taken,
    /// The node's filters rejected the message.
    Unwanted,
    /// At least one subscription is not known to have processed the message.
    Missed,
}

/// Where a filter was evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum FilterPlace {
    /// At the publisher, before sending a copy to a peer.
    Publisher,
    /// On the receiving node, before queuing a copy for a subscription.
    Subscriber,
}

/// Labels of [`PubSubMetrics::filtered`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct FilterLabels {
    /// Where the filter was evaluated.
    pub place: FilterPlace,
}

/// Reason for refusing input from a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum RefuseReason {
    /// The input cannot be decoded or exceeds a limit.
    Malformed,
    /// The claimed publisher does not match the sender or the signature.
    Publisher,
    /// This node is not in the message's realm.
    Realm,
    /// The access policy forbids the operation.
    Forbidden,
    /// The frame kind is unknown to this version.
    UnknownKind,
    /// An interest record contains an invalid entry.
    Interest,
}

/// Labels of [`PubSubMetrics::refused`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RefuseLabels {
    /// Reason for refusing the input.
    pub reason: RefuseReason,
}

impl PubSubMetrics {
    #[inline]
    pub(crate) fn drop_copies(&self, reason: DropReason, copies: u64) {
        if copies > 0 {
            self.dropped.get_or_create(&DropLabels { reason }).inc_by(copies);
        }
    }

    pub(crate) fn filter(&self, place: FilterPlace, copies: u64) {
        if copies > 0 {
            self.filtered.get_or_create(&FilterLabels { place }).inc_by(copies);
        }
    }

    pub(crate) fn acknowledge(&self, outcome: AckOutcome) {
        self.acknowledgements.get_or_create(&AckLabels { outcome }).inc();
    }

    pub(crate) fn refuse(&self, reason: RefuseReason) {
        self.refused.get_or_create(&RefuseLabels { reason }).inc();
    }
}
