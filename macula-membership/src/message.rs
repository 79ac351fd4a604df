//! Protocol messages. Their encoding is in `codec.rs`.

use std::sync::Arc;

use macula_proto::NodeId;
use prost::Message as _;

use crate::config::PACKET_BYTES_MAX;
use crate::{Accusation, Incarnation, MemberState, Statement};

/// Maximum packet overhead: 5 bytes of framing, 11 for the sequence number and 34 for the target.
const PACKET_OVERHEAD_BYTES: usize = 50;

/// Space available for updates in one packet.
pub(crate) const UPDATES_BYTES_MAX: usize = PACKET_BYTES_MAX - PACKET_OVERHEAD_BYTES;

/// Maximum encoded size of an accusation. Statements are at least this large.
pub(crate) const ACCUSATION_BYTES_MAX: usize = 153;

/// Maximum encoded size of an [`UnconfirmedSuspicion`].
const DOUBT_BYTES_MAX: usize = 49;

/// Number of anti-entropy buckets. A member's bucket is the first byte of its id.
pub(crate) const BUCKETS: usize = 256;

/// The type of a SWIM datagram.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum PacketKind {
    /// Asks whether the receiver is alive.
    Ping,
    /// Acknowledges a ping, either directly or relayed by a helper.
    Ack,
    /// Asks a helper to ping the target.
    PingReq,
    /// Reports that a helper received no ack from the target.
    Nack,
    /// Carries updates only.
    Gossip,
}

impl PacketKind {
    pub(crate) const COUNT: usize = 5;
}

/// A SWIM datagram.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Packet {
    /// The type of the packet.
    pub kind: PacketKind,
    /// Sequence number of the probe, echoed in the response.
    pub sequence: u64,
    /// The member to probe. Only set for [`PacketKind::PingReq`].
    pub target: Option<NodeId>,
    /// Piggybacked membership updates.
    pub updates: Vec<Update>,
}

/// A membership update.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Update {
    /// The member's signed statement about itself.
    Statement(Arc<Statement>),
    /// An accusation that the member failed a probe.
    Suspect(Arc<Accusation>),
    /// An accusation that the member did not refute a suspicion in time.
    Dead(Arc<Accusation>),
    /// The sender's own view that the member is suspect or dead. Sent to that member and during anti-entropy.
    Doubt(UnconfirmedSuspicion),
}

/// Notice that the sender considers a member suspect or dead. It is never forwarded, so it is not signed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct UnconfirmedSuspicion {
    /// Id of the suspected member.
    pub id: NodeId,
    /// The member's incarnation, as known to the sender.
    pub incarnation: Incarnation,
}

impl Update {
    /// Returns the id of the member that the update describes.
    pub fn subject(&self) -> NodeId {
        match self {
            Self::Statement(statement) => statement.id(),
            Self::Suspect(accusation) | Self::Dead(accusation) => accusation.subject(),
            Self::Doubt(doubt) => doubt.id,
        }
    }

    /// Returns the encoded size in bytes. Exact for statements and an upper bound for other updates.
    pub(crate) fn wire_len(&self) -> usize {
        match self {
            // Two field tags, and two length prefixes of at most two bytes each.
            Self::Statement(statement) => statement.signed().encoded_len() + 6,
            Self::Suspect(_) | Self::Dead(_) => ACCUSATION_BYTES_MAX,
            Self::Doubt(_) => DOUBT_BYTES_MAX,
        }
    }
}

/// One frame of an anti-entropy sync. See `membership.proto` for the sequence of steps.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum SyncMessage {
    /// Step 1: a hash of the live and suspected members of each bucket.
    Buckets(Box<[u64; BUCKETS]>),
    /// Step 2: the members in the buckets that differ.
    Digest {
        /// One digest per differing bucket.
        buckets: Vec<BucketDigest>,
        /// Whether this is the final frame of the step.
        last: bool,
    },
    /// Step 3: the updates that the responder lacks, and the members whose statements the initiator needs.
    Exchange {
        /// Updates that the responder lacks.
        updates: Vec<Update>,
        /// Members whose statements the initiator needs.
        wants: Vec<NodeId>,
        /// Whether this is the final frame of the step.
        last: bool,
    },
    /// Step 4: the statements that the initiator requested.
    Supply {
        /// The requested statements.
        updates: Vec<Update>,
        /// Whether this is the final frame of the sync.
        last: bool,
    },
}

/// A summary of the members in one anti-entropy bucket.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct BucketDigest {
    /// Bucket index, equal to the first byte of its members' ids.
    pub index: u8,
    /// Whether all members of the bucket are listed.
    pub complete: bool,
    /// One entry per listed member.
    pub entries: Vec<DigestEntry>,
}

/// A summary of one member in a [`BucketDigest`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct DigestEntry {
    /// The member's id.
    pub id: NodeId,
    /// The member's incarnation as known to the sender.
    pub incarnation: Incarnation,
    /// The member's state as seen by the sender.
    pub state: MemberState,
}

impl Packet {
    pub(crate) const fn new(kind: PacketKind, sequence: u64, updates: Vec<Update>) -> Self {
        Self { kind, sequence, target: None, updates }
    }
}
