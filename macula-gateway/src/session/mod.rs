//! Sessions: what clients subscribe to, and what they have not got or confirmed yet. All protocols share them.
//!
//! ```text
//!   connection ── Sessions::attach ──► Attached ── subscribe, next, taken ──► Session ◄── push ── router
//!                                         │ dropped                              │
//!                                         └── the session stays until it expires ┘
//! ```
//!
//! A session has one connection at a time: the latest one. Who owns what of it:
//!
//! ```text
//!   Sessions              sessions.rs    which there are, how they begin and end, their wills
//!     └ Session           state.rs       one of them, and what comes in; subscriptions.rs: what it wants
//!         ├ Queue         queue.rs       what waits for the client, and what it has not confirmed
//!         │   └ History   history.rs     which messages it has or had, so that none comes twice
//!         ├ Exchanges     exchanges.rs   what the client publishes exactly once
//!         ├ Starts        start.rs       subscriptions that begin with retained values
//!         ├ CopyState     copy.rs        which gateway the client uses, and what that one says; home.rs: when it changes
//!         │   └           combine.rs     what several gateways have of it, as one
//!         └ Keeper        ../store       its part of the disk
//!   Copies                copies/        what gateways tell each other of all sessions
//!   Attached              attached.rs    the connection's way to its session
//! ```
//!
//! Queue, History, Exchanges and Starts are machines without I/O. `state.rs` tells disk and other gateways what they decide.

mod attached;
mod combine;
mod cover;
mod exchanges;
mod history;
mod inbox;
mod occupancy;
mod ownership;
mod queue;
mod replica;
mod replication;
mod restore;
mod revocation;
mod sequences;
mod sessions;
mod spans;
mod start;
mod state;
mod subscriptions;
mod wills;

use std::sync::Arc;
use std::time::Duration;

use macula::pubsub::Pattern;

pub(crate) use attached::Attached;
pub(crate) use exchanges::{Begun, Ends, Exchange};
pub(crate) use replication::Epoch;
pub(crate) use revocation::Withdrawn;
pub(crate) use sessions::{SessionInfo, Sessions};
pub(crate) use spans::{Span, Spans};
pub(crate) use state::Session;
pub(crate) use subscriptions::Place;

use crate::error::Forbidden;
use crate::publish::Outgoing;
use crate::quota::Exceeded;
use crate::router::{Routed, hash};

/// Which session, within one run of the gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SessionId(pub(crate) u64);

/// A session's name. Sessions of different users never meet.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SessionName {
    pub(crate) user: Arc<str>,
    /// MQTT's client id, or the token of a session by WebSocket.
    pub(crate) id: Arc<str>,
}

impl SessionName {
    /// Returns a hash that is the same on all gateways.
    fn digest(&self) -> u64 {
        hash(&[self.user.as_bytes(), &[0], self.id.as_bytes()])
    }
}

/// How a session behaves. How much waits at most, is configured.
#[derive(Debug, Clone)]
pub(crate) struct SessionOptions {
    /// Forget what there is of this name.
    pub(crate) starts_clean: bool,
    /// How long it stays without a connection. Zero: it ends with its connection.
    pub(crate) expires_after: Duration,
    /// When publishers hear that its client has taken their messages.
    pub(crate) promise: Promise,
    /// Most deliveries that the client has and has not confirmed: MQTT's receive maximum.
    pub(crate) in_flight_max: u16,
    /// What is published when the connection ends without [`Attached::drop_will`].
    pub(crate) will: Option<Will>,
}

/// When a message counts as taken by a client, for a publisher that waits for that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Promise {
    /// When it is in the session's queue.
    Queued,
    /// When it is on the disk, or the client has confirmed it. Such a session outlives the gateway.
    Written,
    /// When the client has confirmed it.
    Confirmed,
}

/// What is published for a client that is gone.
#[derive(Debug, Clone)]
pub(crate) struct Will {
    pub(crate) message: Outgoing,
    /// So long after the connection ended, unless there is another one by then; at the latest when the session expires.
    pub(crate) delay: Duration,
}

impl Will {
    /// With an id of its own: it comes once, though several gateways may publish it.
    fn named(mut self) -> Self {
        self.message.payload = self.message.payload.id(&format!("will-{:x}", rand::random::<u128>()));
        self
    }
}

/// What an attached connection finds of its session.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Resumed {
    /// The session was there before, with its subscriptions.
    pub(crate) was_there: bool,
    /// Deliveries that the client has [received](Attached::received) and not [taken](Attached::taken), in order: what is missing of QoS 2.
    pub(crate) received: Vec<u64>,
}

/// How surely a message arrives: MQTT's quality of service.
#[expect(clippy::enum_variant_names, reason = "MQTT calls them so")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum Quality {
    /// It is lost with the connection.
    #[default]
    AtMostOnce,
    /// It comes again until the client confirms it.
    AtLeastOnce,
    /// The same, in two steps, so that the client takes it once.
    ExactlyOnce,
}

impl Quality {
    /// As in MQTT.
    pub(crate) const fn number(self) -> u8 {
        self as u8
    }

    pub(crate) const fn of_number(number: u8) -> Option<Self> {
        match number {
            0 => Some(Self::AtMostOnce),
            1 => Some(Self::AtLeastOnce),
            2 => Some(Self::ExactlyOnce),
            _ => None,
        }
    }
}

/// Whether a subscription begins with retained values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum RetainedWanted {
    #[default]
    No,
    /// Unless the session has this subscription already.
    IfNew,
    Always,
}

/// A subscription of a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Wanted {
    pub(crate) pattern: Pattern,
    /// Of all subscriptions to this pattern in this group, at whatever node, one gets each message.
    pub(crate) group: Option<Arc<str>>,
    /// The highest quality that messages are delivered with.
    pub(crate) quality: Quality,
    /// Messages have this quality even if they were published with a lower one.
    pub(crate) raises_quality: bool,
    /// Not what this very session publishes.
    pub(crate) no_local: bool,
    pub(crate) retained: RetainedWanted,
    /// [`Delivery::retain`] says of later messages, too, whether they were published to be retained.
    pub(crate) keeps_retain_flag: bool,
    /// Comes with each delivery.
    pub(crate) identifier: Option<u32>,
}

/// A message for a client.
#[derive(Debug, Clone)]
pub(crate) struct Delivery {
    /// From 1 on in each session, and growing; 0 for [`Quality::AtMostOnce`], which nobody confirms. Of those that a client has and has not
    /// confirmed, no two have the same [`packet`](Self::packet).
    pub(crate) number: u64,
    pub(crate) message: Arc<Routed>,
    pub(crate) quality: Quality,
    /// It is a retained value, or was published as one and the subscription [asks](Wanted::keeps_retain_flag).
    pub(crate) retain: bool,
    /// An earlier connection may have delivered it.
    pub(crate) repeated: bool,
    /// Those of all subscriptions that match.
    pub(crate) identifiers: Arc<[u32]>,
}

impl Delivery {
    /// MQTT's packet identifier, which is the same each time that it is delivered.
    pub(crate) const fn packet(&self) -> u16 {
        packet_of(self.number)
    }

    /// Returns whether another member of a shared subscription may get it instead. QoS 2 forbids that (section 4.8.2).
    fn may_pass_on(&self) -> bool {
        self.quality == Quality::AtLeastOnce && self.message.is_shared()
    }
}

/// The packet identifier of a delivery's number.
pub(crate) const fn packet_of(number: u64) -> u16 {
    (number.wrapping_sub(1) % PACKETS) as u16 + 1
}

/// So many packet identifiers there are.
const PACKETS: u64 = 65_535;

/// What comes to a session, before it has a number.
#[derive(Debug, Clone)]
pub(crate) struct Incoming {
    pub(crate) message: Arc<Routed>,
    pub(crate) quality: Quality,
    pub(crate) retain: bool,
    pub(crate) identifiers: Arc<[u32]>,
}

/// Why a client gets no session.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AttachError {
    /// The gateway, the user or the address has too many persistent sessions.
    #[error("there is no room for another session: {0}")]
    Full(Exceeded),
}

/// Why a session does not subscribe.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SubscribeError {
    #[error(transparent)]
    Forbidden(#[from] Forbidden),
    /// There is no room for another subscription.
    #[error("a session has at most {0} subscriptions")]
    Full(usize),
    /// The gateway or the user has too many subscriptions.
    #[error("there is no room for another subscription: {0}")]
    Quota(Exceeded),
    /// The mesh does not take it.
    #[error(transparent)]
    Mesh(#[from] macula::Error),
    /// Another connection has taken the session over.
    #[error("another connection has taken the session over")]
    Displaced,
}
