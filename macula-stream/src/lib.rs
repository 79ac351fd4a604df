//! Durable delivery: an outbox on each publishing node, and subscriptions that outlive their consumers.
//!
//! ```text
//!   record ─▶ log on the publisher ─▶ forwarder ══ QUIC ══▶ log on the subscriber ─▶ DurableSubscription
//!                    ▲                                              │
//!                    └────────────── acknowledged once synced ◀─────┘
//! ```
//!
//! Each node signs a list of its durable subscriptions. These lists are gossiped to every node and persisted,
//! so a publisher can queue messages even if it starts offline. No operation requires a quorum.
//!
//! # Guarantees
//! A subscription stores each matching message once, in the order in which its publishing node recorded it.
//! This holds across restarts, power cuts, partitions and restored backups. Messages that are dropped because
//! of a limit or a damaged disk reach the subscriber as a [`Gap`].
//!
//! A consumer resumes at its oldest unacknowledged message. If its node crashes before an acknowledgement is
//! on disk, the message is delivered again with the same [`sequence`](macula_pubsub::Message::sequence).
//!
//! Four rules hold for every kind of destination:
//! 1. Each backlog has its own limit and [policy](WhenFull), so a consumer stops publishers only if it asks for that.
//! 2. A message is deleted only by delivery, a limit, expiry or an explicit directive. Other backlogs are [`Parked`].
//! 3. Each [`Loss`] is counted, and stays on record until an operator clears it.
//! 4. A backlog [follows](Durable::take_over) its subscription to another node.
//!
//! # Proxies
//! A *proxy* is a node that subscribes on behalf of clients, which may move to other proxies. It also has live
//! subscriptions, so its one [durable subscription](Durable::set_proxy_patterns) gets only acknowledged messages, and
//! it pairs the two copies by their [`OutboxPosition`]. It checks its clients' rights itself.
//!
//! # Usage
//! 1. Call [`Durable::open`].
//! 2. Pass the transport's events to [`Durable::on_peer`], and streams of
//!    [`Service::Durable`](macula_proto::Service::Durable) to [`Durable::on_stream`].
//! 3. Run [`Durable::run`] in a task, and call [`Durable::close`] after stopping it.
//! 4. Use [`Durable::subscribe`], and pass every published message to [`Durable::record`].
//! 5. For queue groups, use [`Durable::store_for_groups`] and run [`Durable::redeliver`].
//!
//! `examples/stream_alone.rs` does this over QUIC.
//!
//! This crate must not depend on SWIM, the directory or Raft.

#![warn(missing_debug_implementations)]

mod access;
mod attached;
mod backlog;
mod boundary;
mod clock;
mod collecting;
mod config;
mod context;
mod deprecated;
mod drop_reason;
mod error;
pub mod expiry;
mod forward;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
mod groups;
mod inspection;
mod interest;
mod maintenance;
mod message;
mod metrics;
mod names;
mod position;
mod publish;
mod read_rights;
mod routing;
mod series;
mod service;
mod spans;
#[cfg_attr(not(feature = "testing"), expect(unreachable_pub, reason = "tests use its in-memory disk"))]
mod store;
mod subscription;
mod timeline;
mod unclaimed;
mod unrouted;
mod visibility;

pub use backlog::{Backlog, LogUsage, Loss, Parked};
pub use clock::MeshClock;
pub use config::{DurableConfig, Limits, Storage};
pub use drop_reason::DropReason;
pub use error::DurableError;
pub use groups::GroupMessage;
pub use interest::SUBSCRIPTIONS_MAX;
pub use macula_pubsub::WhenFull;
pub use message::{Exemption, Outgoing};
pub use metrics::DurableMetrics;
pub use names::{CAPTURE_PREFIX, GATEWAY_SUBSCRIPTION, LINK_PREFIX, UNROUTED_QUEUE};
pub use position::{DurableCopy, OutboxPosition};
pub use publish::{Placement, Recorded};
pub use series::SeriesLink;
/// The former name of [`SeriesLink`].
#[doc(no_inline)]
pub use series::SeriesLink as Series;
pub use service::{Durable, Environment};
pub use spans::{Span, SpanSet, SpanTracker};
#[cfg(feature = "testing")]
pub use store::MemoryDisk;
pub use store::{LossJournal, RenamedSite};
pub use subscription::{Delivery, DurableSubscription, Gap};
pub use timeline::{ClockTrust, WallClock};
pub use unrouted::{JoinView, TableSources};
pub use visibility::Visibility;
