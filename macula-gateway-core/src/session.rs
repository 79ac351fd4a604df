//! Client sessions: subscriptions, and pending and unacknowledged messages. All protocols share them.
//!
//! ```text
//!   connection ── Sessions::attach ──► Attached ── subscribe, next, taken ──► Session ◄── push ── router
//!                                         │ dropped                              │
//!                                         └── the session stays until it expires ┘
//! ```
//!
//! A session has at most one connection, and the latest one wins. Indentation below shows ownership:
//!
//! ```text
//!   Attached                attached.rs       a connection's handle to its session
//!   Sessions                sessions.rs       registry: creation, attachment and expiry
//!     │                     restore.rs        sessions from an earlier run
//!     │                     revocation.rs     changes of users and of the policy
//!     │                     overflow.rs       messages that the router has lost
//!     │                     shared.rs         messages that pass to other members of a shared subscription
//!     │                     details.rs        descriptions for operators
//!     ├ Wills               wills.rs          wills that are being published
//!     ├ Sequences           sequences.rs      publishing order across connections
//!     ├ Inbox               inbox.rs          the durable subscription; cover.rs merges its patterns
//!     ├ Replication         replication.rs    requests between gateways; ../protocol has the state machines
//!     └ Session             state.rs          one session and its incoming messages
//!         │                 subscriptions.rs  its subscriptions
//!         │                 roles.rs          its interfaces to the router, the store and publishers
//!         ├ Queue           queue.rs          pending and unacknowledged deliveries
//!         │   ├ History     history.rs        duplicate detection
//!         │   └ Occupancy   occupancy.rs      memory accounting
//!         ├ Spill           spill.rs          the rest of a long queue, on disk
//!         ├ Exchanges       ../exchanges.rs   QoS 2 messages from the client
//!         ├ Starts          start.rs          subscriptions that wait for retained values
//!         ├ DeferredValues  deferred.rs       large retained values that remain to be loaded
//!         ├ Ownership       takeover.rs       changes of owner
//!         │                 adoption.rs       backlogs that publishers have stored for previous owners
//!         │                 unreleased.rs     QoS 2 exchanges that another owner left unfinished
//!         ├ Replica         replica.rs        updates from the owner
//!         │                 shortfall.rs      messages for which it had no room
//!         │                 merge.rs          snapshots of the queue; combine.rs merges them
//!         ├ Permissions     permissions.rs    the user's rights, as applied to the subscriptions
//!         └ Stored          stored.rs         persistence in ../store
//! ```
//!
//! Queue, History, Exchanges, Starts and Ownership are sans-IO state machines. `state.rs` persists and replicates
//! their changes.

// Subtracting durations panics, and the times come from tasks that run concurrently.
#![warn(clippy::unchecked_time_subtraction)]

mod adoption;
mod attached;
mod cover;
mod deferred;
mod details;
mod inbox;
mod merge;
mod moves;
mod occupancy;
mod overflow;
mod permissions;
mod queue;
mod refresh;
mod replica;
mod replication;
mod restore;
mod retirement;
mod revocation;
mod roles;
mod sequences;
mod sessions;
mod shared;
mod spill;
mod start;
mod state;
mod stored;
mod subscriptions;
mod synchronize;
mod takeover;
mod transfer;
mod unreleased;
mod warnings;
mod wills;

use std::time::Duration;

pub use attached::{Attached, Next};
pub use revocation::Withdrawn;
pub(crate) use sessions::{SessionInfo, Sessions};
pub use state::Session;

use crate::error::Forbidden;
use crate::publish::Will;
use crate::quota::Exceeded;

/// Options that a client sets when attaching. Queue limits come from the configuration.
#[derive(Debug, Clone)]
pub struct SessionOptions {
    /// Whether to discard any existing session of this name.
    pub starts_clean: bool,
    /// Session expiry interval. If zero, the session ends with its connection.
    pub expires_after: Duration,
    /// The point at which messages are acknowledged to their publishers.
    pub promise: Promise,
    /// Maximum number of unacknowledged deliveries (MQTT's Receive Maximum).
    pub in_flight_max: u16,
    /// Message to publish if the connection ends without [`Attached::drop_will`].
    pub will: Option<Will>,
}

/// The point at which a session acknowledges a message to its publisher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Promise {
    /// When it is in the session's queue.
    Queued,
    /// When it is on disk, or the client has acknowledged it. Such a session outlives the gateway.
    Written,
    /// When the client has acknowledged it, if it came through a shared subscription. Otherwise like `Queued`.
    Confirmed,
}

/// The session state reported to a newly attached connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resumed {
    /// Whether the session and its subscriptions already existed.
    pub was_there: bool,
    /// QoS 2 deliveries that the client has [received](Attached::received) but not [completed](Attached::taken), in
    /// order.
    pub received: Vec<u64>,
}

/// An error from attaching to a session.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AttachError {
    /// The gateway, the user or the address has too many persistent sessions.
    #[error("there is no room for another session: {0}")]
    Full(Exceeded),
}

/// An error from subscribing.
#[derive(Debug, thiserror::Error)]
pub enum SubscribeError {
    #[error(transparent)]
    Forbidden(#[from] Forbidden),
    /// The session has too many subscriptions.
    #[error("a session has at most {0} subscriptions")]
    Full(usize),
    /// The gateway or the user has too many subscriptions.
    #[error("there is no room for another subscription: {0}")]
    Quota(Exceeded),
    /// The mesh rejected the subscription.
    #[error(transparent)]
    Mesh(#[from] macula::Error),
    #[error("another connection has taken the session over")]
    Displaced,
}
