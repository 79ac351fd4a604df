//! Simulation events.

use macula_dht::kademlia::{Op, Request, RequestId, Response};
use macula_membership::{Packet, SyncMessage};
use macula_proto::{Contact, Timestamp};

use super::exchange::{ExchangeId, Join};
use crate::NodeIndex;
use crate::faults::Partition;
use crate::node::Layer;

/// A message in transit.
#[derive(Clone, Debug)]
pub(crate) struct Parcel<M> {
    pub(crate) message: M,
    /// See [`digest`](crate::trace::digest).
    pub(crate) digest: u64,
    /// Encoded size of the frame.
    pub(crate) bytes: u64,
}

/// A scheduled event. `generation` identifies the run of the node to which it belongs.
#[derive(Debug)]
pub(crate) enum Event {
    Timer {
        node: NodeIndex,
        generation: u32,
        layer: Layer,
        due: Timestamp,
    },
    Packet {
        from: NodeIndex,
        to: NodeIndex,
        parcel: Parcel<Packet>,
    },
    /// The handshake of a dial is due to complete.
    Dialled {
        from: NodeIndex,
        generation: u32,
        to: NodeIndex,
        purpose: DialPurpose,
    },
    DialFailed {
        from: NodeIndex,
        generation: u32,
        to: NodeIndex,
        purpose: DialPurpose,
    },
    /// A node's transport detects that a link is closed.
    LinkGone {
        node: NodeIndex,
        generation: u32,
        peer: NodeIndex,
    },
    /// The link timeout has elapsed since a partition began.
    Silence {
        partition: Partition,
    },
    /// One step of an exchange of member lists.
    Step {
        exchange: ExchangeId,
        to: NodeIndex,
        parcels: Vec<Parcel<SyncMessage>>,
    },
    ExchangeRefused {
        exchange: ExchangeId,
        to: NodeIndex,
    },
    /// An exchange times out.
    ExchangeTimeout {
        exchange: ExchangeId,
    },
    JoinAgain {
        from: NodeIndex,
        generation: u32,
        join: Join,
    },
    Request {
        from: NodeIndex,
        generation: u32,
        to: NodeIndex,
        id: RequestId,
        parcel: Parcel<(Contact, Request)>,
    },
    Response {
        to: NodeIndex,
        generation: u32,
        id: RequestId,
        parcel: Parcel<Response>,
    },
    /// A DHT request times out.
    RequestTimeout {
        node: NodeIndex,
        generation: u32,
        id: RequestId,
    },
    /// A malicious member sends its next round of updates.
    Lie {
        node: NodeIndex,
        generation: u32,
    },
    /// The periodic scan for idle links.
    Sweep,
}

/// The action to perform once a connection is established.
#[derive(Debug)]
pub(crate) enum DialPurpose {
    /// Notify membership, which requested the link for probing.
    Probe,
    /// Exchange member lists.
    Sync,
    /// Exchange member lists with a seed.
    Join(Join),
    /// Bootstrap the routing table.
    Bootstrap(Op),
    /// Send a DHT request.
    Ask(RequestId, Box<Parcel<(Contact, Request)>>),
}

impl Event {
    /// Returns the node that handles this event, or `None` for global events.
    pub(crate) const fn recipient(&self) -> Option<NodeIndex> {
        match self {
            Self::Timer { node, .. }
            | Self::LinkGone { node, .. }
            | Self::RequestTimeout { node, .. }
            | Self::Lie { node, .. } => Some(*node),
            Self::Packet { to, .. }
            | Self::Step { to, .. }
            | Self::ExchangeRefused { to, .. }
            | Self::Request { to, .. }
            | Self::Response { to, .. } => Some(*to),
            Self::Dialled { from, .. } | Self::DialFailed { from, .. } | Self::JoinAgain { from, .. } => {
                Some(*from)
            }
            Self::Silence { .. } | Self::ExchangeTimeout { .. } | Self::Sweep => None,
        }
    }
}
