//! Publish/subscribe messaging over a mesh.
//!
//! ```text
//!   publish(topic)                                              recv()
//!        │                                                        ▲
//!   route (cached, watched) ──── look up ──────▶ directory        │ bounded queue
//!        │                                          ▲             │
//!        ▼                                          │ announce    │
//!   link to each peer ─── lane ═══ QUIC ═══▶ on_lane_frame ─▶ window ─▶ trie
//! ```
//!
//! A subscription may have a [`Filter`] on headers and JSON fields. Filters are announced with the
//! subscription, so publishers skip nodes whose filters all reject a message. The receiving node evaluates
//! them again for each subscription.
//!
//! Subscriptions in a queue [`Group`] share the load, and only one of them receives each message. The
//! publisher picks a node round-robin, and fails over to another if that node is unreachable or its queue is
//! full. Within a node, the member with the shortest queue is chosen. Messages already sent to a node that
//! dies are lost. Order is preserved per node, except for messages that fail over.
//!
//! # Usage
//! 1. Call [`PubSub::new`] with a `Transport` and a `Directory`.
//! 2. Pass every pub/sub frame that arrives on a lane to [`PubSub::on_lane_frame_with`].
//! 3. Run [`PubSub::run`] in a task until the node stops.
//! 4. Use [`PubSub::subscribe`] and [`PubSub::publish`].
//! 5. If the directory restarts, call [`PubSub::replay`].
//!
//! `examples/pubsub_alone.rs` does this over QUIC. [`PubSub::on_lane_pause`] is an optional optimisation.
//!
//! # At-least-once delivery
//! [`PubSub::publish_acknowledged`] waits until each known subscribing node reports the outcome, and
//! retransmits on every new connection in the meantime. A message counts as *taken* once the application has
//! received and dropped it. Each node remembers a publisher's last 4,096 acknowledged messages, and does not
//! deliver them twice unless the node restarts. [`unacked_bytes`](PubSubConfig::unacked_bytes) limits the
//! unacknowledged data per peer. Delivery is not retried after the call returns.
//!
//! # Message ids
//! Sequence numbers only detect duplicates from a single process. If a message may be republished by another
//! node or after a restart, set [`Payload::id`]. Each node delivers only one message with that id.
//!
//! # Guarantees
//! Messages from one publisher on one topic arrive in order. A subscriber process sees no duplicates, as long
//! as its active topics fit in [`window_topics`](PubSubConfig::window_topics). Delivery is at most once
//! unless the publisher waits for acknowledgements. All queues are bounded, and dropped messages are counted
//! and reported to the caller. Messages in flight when a connection breaks are lost without notice;
//! [`PubSub::silent_subscribers`] lists unresponsive nodes. Unless a tree is used, the publisher sends one
//! copy directly to each subscribing node.
//!
//! # Retained values
//! [`PubSub::publish_retained`] stores a message as the topic's last value.
//! [`PubSub::subscribe_with_retained`] delivers these values first, one per topic, and [`PubSub::retained`]
//! lists them. Any node that may publish on a topic may replace or [clear](PubSub::clear_retained) its value.
//! A value published concurrently with a new subscription is delivered exactly once.
//!
//! Values are stored in a [`LastValues`] implementation if [one is set](PubSub::set_retained_store), and
//! otherwise in memory on the directory's nodes. A value in the directory is limited to
//! [`RETAINED_BYTES_MAX`] bytes and outlives its publisher, but is lost if all its replicas stop at once.
//!
//! # Trees
//! When more than [`direct_max`](PubSubConfig::direct_max) nodes subscribe to the same pattern, they forward
//! messages among themselves in a [`tree`] (see [`PubSub::with_trees`]). The guarantees above still hold,
//! with these exceptions:
//!
//! - Full subscribers are never waited for, so [`LagPolicy::Wait`] drops the new message.
//! - Filters are evaluated only on the subscriber's node.
//! - A missing message is requested from neighbours, and counted as lost after five seconds.
//! - Acknowledged messages are ordered among themselves, but not relative to other messages.
//!
//! [`Published::by_trees`] reports how many nodes the trees cover, and [`PubSub::trees`] lists a node's
//! trees.
//!
//! Any number of nodes may subscribe to a pattern, but the directory lists only 1,000. The rest are reachable
//! only through the tree and send no acknowledgements; [`publish_acknowledged`](PubSub::publish_acknowledged)
//! reports their number. Only listed nodes can be in queue groups.
//!
//! # Limitations
//! A node cannot subscribe if the pattern's directory key is full and too few nodes share that exact pattern
//! to form a tree. Checking that a peer belongs to a realm is left to the [`Gate`](macula_proto::Gate).
//!
//! # Example
//! ```
//! use std::sync::Arc;
//! use macula_dht::MemoryDirectoryNetwork;
//! use macula_proto::{AllowAll, Realm, Unwatched};
//! use macula_pubsub::{Payload, PubSub, PubSubConfig, SubscribeOptions};
//! use macula_transport::memory::MemoryNetwork;
//! use macula_transport::{TokioClock, Transport};
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().build()?.block_on(async {
//! let transport = MemoryNetwork::new(1).node(1);
//! let directory = MemoryDirectoryNetwork::default().directory(transport.local().id);
//! let clock = Arc::new(TokioClock::default());
//! let epoch = 7; // choose a new random value at each start
//! let gate = Arc::new(AllowAll);
//! let liveness = Arc::new(Unwatched);
//! let pubsub = PubSub::new(transport, directory, gate, liveness, clock, epoch, PubSubConfig::default());
//!
//! let realm = Realm::default();
//! let mut kitchen = pubsub.subscribe(&realm, "home.kitchen.#".parse()?, SubscribeOptions::default()).await?;
//! pubsub.publish(&realm, &"home.kitchen.light".parse()?, Payload::new("on")).await?;
//! assert_eq!(kitchen.recv().await.unwrap().payload, "on");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! # })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! This crate must not depend on SWIM or on the internals of Kademlia.

#![warn(missing_debug_implementations)]

mod bus;
mod compression;
#[cfg(feature = "testing")]
pub mod conformance;
mod core;
mod deliver;
mod deprecated;
mod error;
mod fanout;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
mod group;
mod interest;
#[cfg(feature = "testing")]
mod memory;
mod message;
mod metrics;
mod options;
mod outbox;
mod pubsub;
mod retain;
mod scope;
mod sealed;
mod send;
mod sizes;
mod tasks;
mod topic;

pub use bus::Bus;
pub use deliver::dedup::IDS_REMEMBERED;
pub use deliver::feed::{Feed, FeedHandle, FeedInterest};
pub use deliver::inbox::HeadersObserver;
pub use deliver::local::{SubscriptionInfo, SubscriptionState};
pub use deliver::stored::StoredMessage;
pub use deliver::subscription::{RetainedReport, Subscription};
pub use deliver::wakeups::batch_wakeups;
#[allow(deprecated, reason = "re-exports the former names")]
pub use deprecated::{
    Followed, FollowedCopy, KEPT_BYTES_MAX, KEPT_VALUE_BYTES_MAX, Keeping, KeptFound, KeptMark, KeptReader,
    KeptValue,
};
pub use error::{PublishError, RetainError, SubscribeError};
pub use fanout::{TreeInfo, tree};
pub use group::{GROUP_BYTES_MAX, GROUPS_MAX, Group, GroupError};
pub use interest::inspect::KnownSubscriber;
pub use interest::keys::{
    Decoded, INTEREST_BYTES_MAX, INTEREST_PATTERNS_MAX, PREFIX_DEPTH, Want, announced_at, decode, resolved_at,
};
pub use interest::route::RouteInfo;
#[cfg(feature = "testing")]
pub use memory::{MemoryBus, MemoryBusNetwork};
pub use message::{
    CONTENT_TYPE_BYTES_MAX, Envelope, HEADER_NAME_BYTES_MAX, HEADERS_BYTES_MAX, HEADERS_MAX, Headers,
    MESSAGE_ID, Message, Payload, PayloadError, SubscriptionId,
};
pub use metrics::{
    AckLabels, AckOutcome, DropLabels, DropReason, FilterLabels, FilterPlace, PubSubMetrics, RefuseLabels,
    RefuseReason,
};
pub use options::{DurableOptions, LagPolicy, PubSubConfig, PublishOptions, SubscribeOptions, WhenFull};
pub use outbox::{AttachedMessage, Outbox, ReceiptSender, RetainedObserver};
pub use pubsub::{LiveCopy, PubSub};
pub use retain::digest::PayloadDigest;
pub use retain::entries::{RetainedEntries, RetainedEntry};
pub use retain::keys::{RETAINED_BYTES_MAX, RETAINED_TOPICS_MAX, STORED_PAYLOAD_BYTES_MAX, retained_at};
pub use retain::large::{DeferredValue, RetainedLookup};
pub use retain::last_value::ValueVersion;
pub use retain::signer::StoredValueSigner;
pub use retain::store::{
    FoundValue, LastValues, STORED_VALUE_BYTES_MAX, StoreFuture, StoredValue, StoredValueReader, StoredValues,
};
pub use retain::values::{Retained, RetainedFound, RetainedMessage};
#[doc(hidden)]
pub use scope::gate::{NOT_IMPORTED, ScopeGate};
pub use scope::{Scope, ScopeRules};
pub use send::context::{MissHandler, SendContext};
pub use send::outcome::{Acknowledged, MissReason, Missed, Published};
pub use send::progress::Sending;
pub use send::publish::SilentNode;
pub use send::publisher::Publisher;
pub use send::sequence::{Sequence, Turn};
pub use send::traced::{CopyOutcome, PublishTrace, TracedCopy};
pub use sizes::SizeHistogram;
pub use topic::filter::{FILTER_BYTES_MAX, FILTER_DEPTH_MAX, FILTER_TESTS_MAX, Filter, FilterError};
pub use topic::pattern::{Pattern, PatternError};
pub use topic::trie::Trie;
