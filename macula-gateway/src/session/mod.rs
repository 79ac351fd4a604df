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
//!     ├ Wills               wills.rs          wills that are being published
//!     ├ Sequences           sequences.rs      publishing order across connections
//!     ├ Inbox               inbox.rs          the durable subscription; cover.rs merges its patterns
//!     ├ Replication         replication/      requests between gateways; protocol/ has the state machines
//!     └ Session             state.rs          one session and its incoming messages
//!         │                 subscriptions.rs  its subscriptions
//!         ├ Queue           queue.rs          pending and unacknowledged deliveries
//!         │   ├ History     history.rs        duplicate detection; spans.rs stores ranges of positions
//!         │   └ Occupancy   occupancy.rs      memory accounting
//!         ├ Spill           spill.rs          the rest of a long queue, on disk
//!         ├ Exchanges       exchanges.rs      QoS 2 messages from the client
//!         ├ Starts          start.rs          subscriptions that wait for retained values
//!         ├ DeferredValues  deferred.rs       large retained values that remain to be loaded
//!         ├ Ownership       takeover.rs       changes of owner
//!         │                 unreleased.rs     QoS 2 exchanges that another owner left unfinished
//!         ├ Replica         replica.rs        updates from the owner
//!         │                 shortfall.rs      messages for which it had no room
//!         │                 merge.rs          snapshots of the queue; combine.rs merges them
//!         └ SessionWriter   ../store          persistence
//! ```
//!
//! Queue, History, Exchanges, Starts and Ownership are sans-IO state machines. `state.rs` persists and replicates
//! their changes.

// Subtracting durations panics, and the times come from tasks that run concurrently.
#![warn(clippy::unchecked_time_subtraction)]

mod attached;
mod combine;
mod cover;
mod deferred;
mod exchanges;
mod history;
mod inbox;
mod merge;
mod occupancy;
mod overflow;
#[doc(hidden)]
#[cfg_attr(not(feature = "testing"), expect(unreachable_pub, reason = "exported for the simulator"))]
pub mod protocol;
mod queue;
mod refresh;
mod replica;
mod replication;
mod restore;
mod revocation;
mod sequences;
mod sessions;
mod shared;
mod shortfall;
mod spans;
mod spill;
mod spill_copy;
mod start;
mod state;
mod subscriptions;
mod takeover;
mod unreleased;
mod warnings;
mod wills;

use std::sync::Arc;
use std::time::Duration;

use macula::pubsub::Pattern;
use macula_mqtt::QoS;

pub(crate) use attached::{Attached, Next};
pub(crate) use cover::GROUPS_BYTES_MAX;
pub(crate) use exchanges::{Begun, Ends, Exchange};
pub(crate) use protocol::Epoch;
pub(crate) use revocation::Withdrawn;
pub(crate) use sessions::{SessionInfo, Sessions};
pub(crate) use spans::{Span, Spans};
pub(crate) use state::Session;
pub(crate) use subscriptions::Place;

use crate::error::Forbidden;
use crate::publish::Outgoing;
use crate::quota::Exceeded;
use crate::router::{Routed, hash};

/// A session's identifier, unique until the gateway restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SessionId(pub(crate) u64);

/// A session's name. Each user has a separate namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SessionName {
    pub(crate) user: Arc<str>,
    /// The MQTT client id, or the token of a WebSocket session.
    pub(crate) id: Arc<str>,
}

impl SessionName {
    /// Returns the name under which operators see the session's backlog.
    pub(crate) fn label(&self) -> String {
        format!("client {} of {}", self.id.escape_debug(), self.user.escape_debug())
    }

    /// Returns a hash that is the same on all gateways.
    fn digest(&self) -> u64 {
        hash(&[self.user.as_bytes(), &[0], self.id.as_bytes()])
    }
}

/// Options that a client sets when attaching. Queue limits come from the configuration.
#[derive(Debug, Clone)]
pub(crate) struct SessionOptions {
    /// Whether to discard any existing session of this name.
    pub(crate) starts_clean: bool,
    /// Session expiry interval. If zero, the session ends with its connection.
    pub(crate) expires_after: Duration,
    /// The point at which messages are acknowledged to their publishers.
    pub(crate) promise: Promise,
    /// Maximum number of unacknowledged deliveries (MQTT's Receive Maximum).
    pub(crate) in_flight_max: u16,
    /// Message to publish if the connection ends without [`Attached::drop_will`].
    pub(crate) will: Option<Will>,
}

/// The point at which a session acknowledges a message to its publisher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Promise {
    /// When it is in the session's queue.
    Queued,
    /// When it is on disk, or the client has acknowledged it. Such a session outlives the gateway.
    Written,
    /// When the client has acknowledged it, if it came through a shared subscription. Otherwise like `Queued`.
    Confirmed,
}

/// A message that is published when a client disconnects unexpectedly.
#[derive(Debug, Clone)]
pub(crate) struct Will {
    pub(crate) message: Outgoing,
    /// Delay after the connection ends, capped by the session's expiry. Reconnecting in time cancels the will.
    pub(crate) delay: Duration,
    /// Whether the will was read from disk or from another gateway, and so is only due after a gateway has failed.
    pub(crate) is_inherited: bool,
}

impl Will {
    /// Assigns a unique id, so that the will is delivered once even if several gateways publish it.
    fn named(mut self) -> Self {
        self.message.payload = self.message.payload.id(&format!("will-{:x}", rand::random::<u128>()));
        self
    }
}

/// The session state reported to a newly attached connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Resumed {
    /// Whether the session and its subscriptions already existed.
    pub(crate) was_there: bool,
    /// QoS 2 deliveries that the client has [received](Attached::received) but not [completed](Attached::taken), in
    /// order.
    pub(crate) received: Vec<u64>,
}

/// Whether a subscription begins with retained values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum RetainedWanted {
    #[default]
    No,
    /// Only if the session does not have this subscription yet.
    IfNew,
    Always,
    /// The subscription has begun with large values, and the client has not acknowledged them all. Only the session
    /// sets this.
    Unfinished,
}

/// A subscription of a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Wanted {
    pub(crate) pattern: Pattern,
    /// The shared subscription group. Each message goes to one subscriber of this pattern and group in the mesh.
    pub(crate) group: Option<Arc<str>>,
    /// Maximum QoS of deliveries.
    pub(crate) quality: QoS,
    /// Whether messages published with a lower QoS are upgraded to `quality`.
    pub(crate) raises_quality: bool,
    /// Whether to skip the session's own messages.
    pub(crate) no_local: bool,
    pub(crate) retained: RetainedWanted,
    /// Whether live messages keep their publisher's flag in [`Delivery::retain`].
    pub(crate) keeps_retain_flag: bool,
    /// The subscription identifier, which is included in each delivery.
    pub(crate) identifier: Option<u32>,
}

/// A message for a client.
#[derive(Debug, Clone)]
pub(crate) struct Delivery {
    /// A number that increases from 1 within the session, or 0 for [`QoS::AtMostOnce`], which is not acknowledged.
    /// Deliveries in flight never share a [`packet`](Self::packet).
    pub(crate) number: u64,
    pub(crate) message: Arc<Routed>,
    pub(crate) quality: QoS,
    /// Whether it is a retained value, or was published as one and the subscription [keeps the
    /// flag](Wanted::keeps_retain_flag).
    pub(crate) retain: bool,
    /// Whether an earlier connection may have delivered it.
    pub(crate) repeated: bool,
    /// Identifiers of all matching subscriptions.
    pub(crate) identifiers: Arc<[u32]>,
}

impl Delivery {
    /// Returns the MQTT packet identifier, which stays the same on redelivery.
    pub(crate) const fn packet(&self) -> u16 {
        packet_of(self.number)
    }
}

/// Returns the packet identifier for a delivery number.
pub(crate) const fn packet_of(number: u64) -> u16 {
    (number.wrapping_sub(1) % PACKETS) as u16 + 1
}

/// Number of valid packet identifiers.
const PACKETS: u64 = 65_535;

/// A message for a session, before it is assigned a delivery number.
#[derive(Debug, Clone)]
pub(crate) struct Incoming {
    pub(crate) message: Arc<Routed>,
    pub(crate) quality: QoS,
    pub(crate) retain: bool,
    pub(crate) identifiers: Arc<[u32]>,
}

/// An error from attaching to a session.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AttachError {
    /// The gateway, the user or the address has too many persistent sessions.
    #[error("there is no room for another session: {0}")]
    Full(Exceeded),
}

/// An error from subscribing.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SubscribeError {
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
