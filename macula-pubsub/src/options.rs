//! Per-call options and node configuration.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::time::Duration;

use macula_proto::{Name, NameError, Realm};

use crate::fanout::tree::TreeConfig;
use crate::{Filter, FilterError, Group, GroupError, Pattern};

/// Policy for messages that arrive while a subscriber's queue is full.
///
/// So that a burst from another node does not overrun a fast subscriber, the node first waits up to 5 ms for the queue
/// to become empty. If it does not, the node does not wait again until the subscriber has caught up.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LagPolicy {
    /// Drop and count the oldest queued messages.
    #[default]
    DropOldest,
    /// Wait for room for up to [`PublishOptions::wait`], then drop and count the new message. During the
    /// wait, later messages from the same peer are delayed for all subscribers on this node.
    Wait,
}

/// Options for a subscription and its queue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SubscribeOptions {
    /// Filter that messages must pass. Publishers apply it too, provided that it fits in the announcement.
    /// Defaults to `None`.
    pub filter: Option<Filter>,
    /// Queue group to join. Each message goes to one of the realm's subscriptions in the group. Defaults to
    /// `None`.
    pub group: Option<Group>,
    /// Maximum number of queued messages. Defaults to 1,024.
    pub queue_messages: NonZeroUsize,
    /// Maximum total payload size of the queued messages. An empty queue accepts a single larger message.
    /// Defaults to 16 MiB.
    pub queue_bytes: NonZeroUsize,
    /// Policy applied when the queue is full. Defaults to [`LagPolicy::DropOldest`].
    pub lag: LagPolicy,
}

impl Default for SubscribeOptions {
    fn default() -> Self {
        Self {
            filter: None,
            group: None,
            queue_messages: const { NonZeroUsize::new(1024).expect("nonzero") },
            queue_bytes: const { NonZeroUsize::new(16 * 1024 * 1024).expect("nonzero") },
            lag: LagPolicy::default(),
        }
    }
}

impl SubscribeOptions {
    /// Receives only the messages that pass this [`Filter`].
    ///
    /// # Errors
    /// Returns a [`FilterError`] with the position of the problem if `filter` is invalid.
    pub fn filter(mut self, filter: &str) -> Result<Self, FilterError> {
        self.filter = Some(filter.parse()?);
        Ok(self)
    }

    /// Joins a queue group, in which each message goes to only one subscription.
    ///
    /// # Errors
    /// Returns a [`GroupError`] if the name is invalid.
    pub fn group(mut self, group: &str) -> Result<Self, GroupError> {
        self.group = Some(group.parse()?);
        Ok(self)
    }

    /// Makes these the options of a durable subscription, whose messages are stored until a consumer with this
    /// name acknowledges them.
    ///
    /// # Errors
    /// Returns a [`NameError`] if the name is invalid.
    pub fn durable(self, name: &str) -> Result<DurableOptions, NameError> {
        Ok(DurableOptions {
            name: name.parse()?,
            expiry: None,
            more_patterns: Vec::new(),
            is_announced: true,
            when_full: None,
            backlog_bytes_max: None,
            keeps_limits: false,
            is_acknowledged_only: false,
            is_ack_explicit: false,
            user: None,
            subscribe: self,
        })
    }
}

/// Options for a durable subscription, created by [`SubscribeOptions::durable`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct DurableOptions {
    /// The subscription's name, which is unique per node and realm.
    pub name: Name,
    /// The [expiry](Self::expiry()), or `None` for the node's default.
    pub expiry: Option<Duration>,
    /// Patterns that the subscription has [in addition](Self::with_patterns) to its first one.
    pub more_patterns: Vec<Pattern>,
    /// Whether other nodes learn of the subscription, which is the default. See [`local`](Self::local).
    pub is_announced: bool,
    /// The [policy for a full backlog](Self::when_full()), or `None` for the default.
    pub when_full: Option<WhenFull>,
    /// The [size limit](Self::backlog_bytes_max()) of the backlog, or `None` for each node's own limit.
    pub backlog_bytes_max: Option<u64>,
    /// Whether an existing subscription keeps its expiry, policy and size limit where these options have `None`.
    pub keeps_limits: bool,
    /// Whether the subscription gets [only acknowledged messages](Self::acknowledged_only).
    pub is_acknowledged_only: bool,
    /// Whether the consumer [acknowledges explicitly](Self::explicit_ack).
    pub is_ack_explicit: bool,
    /// The user [on whose behalf](Self::for_user) the node subscribes, if any.
    pub user: Option<String>,
    /// The filter applies as usual, and a queue group is an error. The limits of the queue are ignored, because
    /// the backlog is on disk.
    pub subscribe: SubscribeOptions,
}

/// Overflow policy for a full backlog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WhenFull {
    /// Acknowledged publishes fail, and other new messages are dropped. A subscribing node stops accepting
    /// messages, which remain in their publishers' outboxes.
    #[default]
    Refuse,
    /// The oldest messages are dropped, in steps of about a sixteenth of the limit.
    DropOldest,
}

impl DurableOptions {
    /// Makes the consumer call [`acknowledge`](crate::Message::acknowledge) on each message. One that is dropped without
    /// that, as on an early return, is delivered again. By default, dropping a message acknowledges it.
    #[must_use]
    pub const fn explicit_ack(mut self) -> Self {
        self.is_ack_explicit = true;
        self
    }

    /// Sets the policy for a full backlog. The default is to refuse. A node that is configured to drop the oldest
    /// messages of all backlogs does so regardless.
    #[must_use]
    pub const fn when_full(mut self, policy: WhenFull) -> Self {
        self.when_full = Some(policy);
        self
    }

    /// Limits the subscription's backlog on each node to `bytes`, and to at least 64 KiB. A node's own limit applies if
    /// it is lower.
    #[must_use]
    pub const fn backlog_bytes_max(mut self, bytes: u64) -> Self {
        self.backlog_bytes_max = Some(bytes);
        self
    }

    /// Restricts the subscription to the topics to which the policy lets `user` subscribe. Each message is checked
    /// when this node stores it, and again when it is read.
    #[must_use]
    pub fn for_user(mut self, user: &str) -> Self {
        self.user = Some(user.into());
        self
    }

    /// Sets how long the subscription may be unused. Its node deletes it after this time without a consumer, and
    /// a publisher drops its backlog once the subscribing node has been absent for this long.
    #[must_use]
    pub const fn expiry(mut self, expiry: Duration) -> Self {
        self.expiry = Some(expiry);
        self
    }

    /// Restricts the subscription to this node's own messages. Other nodes neither store nor send any for it.
    #[must_use]
    pub const fn local(mut self) -> Self {
        self.is_announced = false;
        self
    }

    /// Restricts the subscription to acknowledged messages, so that others cause no disk writes. Nodes of older releases
    /// store all their messages regardless.
    #[must_use]
    pub const fn acknowledged_only(mut self) -> Self {
        self.is_acknowledged_only = true;
        self
    }

    /// Lets an existing subscription keep its expiry, policy and size limit, unless these options set them.
    #[must_use]
    pub const fn keep_limits(mut self) -> Self {
        self.keeps_limits = true;
        self
    }

    /// Adds further patterns. A message is delivered once, however many of them match.
    #[must_use]
    pub fn with_patterns(mut self, patterns: impl IntoIterator<Item = Pattern>) -> Self {
        self.more_patterns.extend(patterns);
        self
    }
}

/// Timeouts for publishing a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PublishOptions {
    /// Maximum time to wait for room, both in the send queue to a busy peer and in the full queue of a
    /// subscriber that uses [`LagPolicy::Wait`]. Receivers cap this value. Defaults to zero, so a copy that
    /// finds a full queue is dropped and counted.
    pub wait: Duration,
    /// Maximum time to wait for a connection to a peer. Does not delay peers that are already connected.
    /// Defaults to 5 s.
    pub connect: Duration,
}

impl Default for PublishOptions {
    fn default() -> Self {
        Self { wait: Duration::ZERO, connect: Duration::from_secs(5) }
    }
}

/// Configuration of a [`PubSub`](crate::PubSub).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PubSubConfig {
    /// The realms that this node belongs to. Defaults to the default realm.
    pub realms: BTreeSet<Realm>,
    /// How long an unused route and its watches stay cached. Watches keep routes up to date, so this does not
    /// affect staleness. Defaults to 5 min.
    pub cache_ttl: Duration,
    /// Maximum number of cached routes. The least recently used is evicted first. Defaults to 10,000.
    pub max_cache_size: NonZeroUsize,
    /// Timeout for looking up subscribers on the first publish to a topic. Defaults to 5 s.
    pub lookup_timeout: Duration,
    /// Overall timeout for connecting to a peer. Defaults to 10 s.
    pub dial_timeout: Duration,
    /// Maximum number of bytes queued per peer, in addition to the connection's own queue. Defaults to 1 MiB.
    pub link_queue_bytes: usize,
    /// Maximum number of unacknowledged bytes per peer. Defaults to 4 MiB.
    pub unacked_bytes: usize,
    /// Upper limit that this node applies to a publisher's [`PublishOptions::wait`]. Defaults to 5 s.
    pub wait_max: Duration,
    /// Maximum number of (publisher, topic) pairs in the deduplication window. Defaults to 65,536, which
    /// takes about 20 MiB when full.
    pub window_topics: usize,
    /// Maximum number of subscriptions on this node. Defaults to 1,000,000.
    pub subscriptions_max: usize,
    /// Maximum number of nodes with the same pattern to which a publisher sends direct copies. If there are
    /// more, they form a [tree](crate::fanout::tree), which dissolves when their number falls below half this
    /// limit. Defaults to 64, since a node keeps about a hundred connections.
    pub direct_max: usize,
    /// Maximum number of trees that this node joins. For further patterns, publishers send it direct copies.
    /// Each tree uses up to eight connections. Defaults to 8.
    pub trees_max: usize,
    /// Parameters for each tree.
    pub tree: TreeConfig,
    /// Timeout for withdrawing this node's records at shutdown. Defaults to 2 s.
    pub shutdown_timeout: Duration,
}

impl Default for PubSubConfig {
    fn default() -> Self {
        Self {
            realms: BTreeSet::from([Realm::default()]),
            cache_ttl: Duration::from_secs(300),
            max_cache_size: const { NonZeroUsize::new(10_000).expect("nonzero") },
            lookup_timeout: Duration::from_secs(5),
            dial_timeout: Duration::from_secs(10),
            link_queue_bytes: 1024 * 1024,
            unacked_bytes: 4 * 1024 * 1024,
            wait_max: Duration::from_secs(5),
            window_topics: 65_536,
            subscriptions_max: 1_000_000,
            direct_max: 64,
            trees_max: 8,
            tree: TreeConfig::default(),
            shutdown_timeout: Duration::from_secs(2),
        }
    }
}

/// Delivery requirements for a message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SendOptions {
    pub(crate) options: PublishOptions,
    /// Sequence number of the retained value with the same content, or 0 if there is none.
    pub(crate) retained_as: u64,
    /// See [`SendContext::outbox_index`](crate::SendContext::outbox_index).
    pub(crate) outbox_index: u64,
    /// Whether each node must report the outcome.
    pub(crate) is_acknowledged: bool,
    /// Whether to send only if all subscribers are known; see
    /// [`publish_to_all`](crate::PubSub::publish_to_all).
    pub(crate) is_to_all: bool,
    /// Whether copies for unresponsive nodes are left to a background task; see
    /// [`SendContext::on_miss`](crate::SendContext::on_miss).
    pub(crate) skips_silent: bool,
    /// Whether some queue groups are served separately, so that no copy may be addressed to all groups of a node.
    pub(crate) omits_groups: bool,
    /// Whether the message is sent within its scope first, and gets its attachments later.
    pub(crate) defers_attachments: bool,
}

impl SendOptions {
    /// Returns whether the publisher waits for the nodes beyond its scope, so that the message must not be collected.
    pub(crate) const fn is_awaited(self) -> bool {
        self.is_acknowledged && !self.skips_silent
    }
}

impl From<PublishOptions> for SendOptions {
    fn from(options: PublishOptions) -> Self {
        Self {
            options,
            retained_as: 0,
            outbox_index: 0,
            is_acknowledged: false,
            is_to_all: false,
            skips_silent: false,
            omits_groups: false,
            defers_attachments: false,
        }
    }
}
