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
//! # Usage
//! 1. Call [`Durable::open`].
//! 2. Pass the transport's events to [`Durable::on_peer`], and streams of
//!    [`Service::Durable`](macula_proto::Service::Durable) to [`Durable::on_stream`].
//! 3. Run [`Durable::run`] in a task, and call [`Durable::close`] after stopping it.
//! 4. Use [`Durable::subscribe`], and pass every published message to [`Durable::record`].
//! 5. For queue groups, use [`Durable::store_for_groups`] and run [`Durable::redeliver`].
//!
//! This crate must not depend on SWIM, the directory or Raft.

mod backlog;
mod config;
mod error;
mod forward;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
mod groups;
mod interest;
mod maintenance;
mod message;
mod metrics;
mod position;
mod publish;
mod service;
#[cfg_attr(not(feature = "testing"), expect(unreachable_pub, reason = "tests use its in-memory disk"))]
mod store;
mod subscription;

pub use backlog::Backlog;
pub use config::{DurableConfig, Limits, Storage, WhenFull};
pub use error::DurableError;
pub use groups::GroupMessage;
pub use interest::SUBSCRIPTIONS_MAX;
pub use message::{Exemption, Outgoing};
pub use metrics::DurableMetrics;
pub use position::{DurableCopy, OutboxPosition};
pub use publish::{Placement, Recorded};
pub use service::{Durable, Environment, GATEWAY_SUBSCRIPTION};
#[cfg(feature = "testing")]
pub use store::MemoryDisk;
pub use subscription::{Delivery, DurableSubscription, Gap};
