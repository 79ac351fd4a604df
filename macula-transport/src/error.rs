//! Error types, with variants grouped by the party at fault.

use std::net::SocketAddr;
use std::time::Duration;

use macula_proto::{NodeId, ProtoError};

use crate::{LaneId, ResetCode};

/// Errors from connecting to a peer or sending to it.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum TransportError {
    // Caller errors.
    /// No address is known for the node.
    #[error("no address is known for node {}", .0.short())]
    NoAddress(NodeId),
    /// There is no connection, and the operation does not dial.
    #[error("not connected to node {}", .0.short())]
    NotConnected(NodeId),
    /// The lane number is out of range.
    #[error("lane {} does not exist: a connection has {} lanes", .0.0, LaneId::COUNT)]
    NoSuchLane(LaneId),
    /// The target is this node.
    #[error("a node cannot connect to itself")]
    Myself,
    /// The frame is too large for a datagram.
    #[error("a frame of {bytes} bytes exceeds this path's datagram limit of {bytes_max} bytes")]
    TooLarge {
        /// The size of the frame, in bytes.
        bytes: usize,
        /// The largest size that fits, in bytes.
        bytes_max: usize,
    },
    /// This node is shutting down.
    #[error("this node is shutting down")]
    Closed,

    // Peer errors.
    /// A different node answered at the address.
    #[error("expected node {}, but node {} answers at {addr}", expected.short(), found.short())]
    WrongPeer {
        /// The node that was dialled.
        expected: NodeId,
        /// The node that answered.
        found: NodeId,
        /// The peer's address.
        addr: SocketAddr,
    },
    /// One side refused the connection.
    #[error("{addr}: {refusal}")]
    Refused {
        /// The peer's address.
        addr: SocketAddr,
        /// The reason for the refusal.
        refusal: Refusal,
    },
    /// The peer's hello violated the protocol.
    #[error("{addr} sent an invalid hello: {cause}")]
    Hello {
        /// The peer's address.
        addr: SocketAddr,
        /// A description of the violation.
        cause: String,
    },

    // Network errors.
    /// No address answered before the timeout.
    #[error("no answer from {} within {waited:?}", list(addrs))]
    Unreachable {
        /// The addresses that were tried.
        addrs: Vec<SocketAddr>,
        /// How long this node waited.
        waited: Duration,
    },
    /// The local socket cannot reach this address family.
    #[error("{} addresses cannot be reached from {listen}, where this node listens", family(addr))]
    Family {
        /// The address that was dialled.
        addr: SocketAddr,
        /// The address of the local socket.
        listen: SocketAddr,
    },
    /// The handshake failed for a reason other than authentication.
    #[error("{addr}: the connection failed: {cause}")]
    Connection {
        /// The peer's address.
        addr: SocketAddr,
        /// The network or QUIC error.
        cause: String,
    },
    /// The peer is in backoff after a failed dial.
    #[error("backing off from {}: next try in {retry_in:.1?} (last failure: {cause})", id.short())]
    BackingOff {
        /// The peer's id.
        id: NodeId,
        /// Time until the next dial is allowed.
        retry_in: Duration,
        /// The error of the last dial.
        cause: String,
    },

    // Overload.
    /// Every pooled connection is in use.
    #[error("all {0} connections of the pool are in use")]
    PoolFull(usize),

    /// The peer is behind a NAT or a firewall, and did not answer through any relay.
    #[error("node {} is private and does not answer through a relay", .0.short())]
    NoRelay(NodeId),
    /// A node other than the authenticated issuer reported that the issuer refuses a certificate request. The
    /// report may be false.
    #[error("{addr} reports that the issuer refuses: {refusal}")]
    RefusalReported {
        /// The address of the reporting node.
        addr: SocketAddr,
        /// The reported reason.
        refusal: Refusal,
    },
}

/// The reason for refusing a peer. It is sent as a TLS alert, as a QUIC close code or in a WELCOME frame.
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The certificate's common name is not the node id of its key.
    #[error("the certificate's subject does not name the node id of its key")]
    SubjectMismatch,
    /// The handshake was not signed with the certificate's key.
    #[error("the peer did not prove that it has the certificate's key")]
    KeyNotProven,
    /// The certificate is malformed or unsuitable.
    #[error("the certificate is not usable: {0}")]
    BadCertificate(String),
    /// The certificate does not chain to a trusted authority.
    #[error("the certificate does not lead to a configured authority")]
    UnknownAuthority,
    /// The certificate has expired or is not valid yet.
    #[error("the certificate has expired or is not valid yet")]
    Expired,
    /// The certificate has been revoked.
    #[error("the certificate is revoked")]
    Revoked,
    /// The hello's signature, channel binding or contact does not match the connection.
    #[error("the hello belongs to another connection or peer")]
    TamperedHello,
    /// The nodes have no protocol version or ALPN protocol in common.
    #[error("no common protocol version")]
    Version,
    /// The nodes have no realm in common.
    #[error("no realm in common")]
    Realm,
    /// A policy denied the connection.
    #[error("refused by policy: {0}")]
    Policy(String),
    /// The total or per-source connection limit has been reached.
    #[error("the peer has no room for another connection")]
    Full,
    /// Both nodes dialled at once, and the other connection takes precedence. Callers only see this if the
    /// other connection fails too.
    #[error("both nodes dialled, and the other connection is kept")]
    Crossed,
    /// Another running process already uses the dialler's key. Contains the address of that process, if
    /// known.
    #[error("another process with the same key is in the mesh already{}", .0.map(|at| format!(", at {at}")).unwrap_or_default())]
    Duplicate(Option<SocketAddr>),
    /// A refusal code that this version does not recognise.
    #[error("refused with code {code}: {reason}")]
    Unknown {
        /// The code on the wire.
        code: u32,
        /// The explanation sent by the peer.
        reason: String,
    },
    /// The peer knows the key from another machine, of which the refused one is a clone.
    #[error("this board is a clone of another one, and needs `macula_ctl fleet reset`")]
    Cloned,
}

/// Errors from reading or writing a stream.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StreamError {
    /// The peer reset the stream.
    #[error("the peer reset the stream (code {})", .0.0)]
    Reset(ResetCode),
    /// The peer stopped reading.
    #[error("the peer stopped reading (code {})", .0.0)]
    Stopped(ResetCode),
    /// The connection was lost.
    #[error("the connection is gone")]
    Lost,
    /// This half was already finished or reset locally.
    #[error("this half of the stream is already closed")]
    Finished,
    /// The peer sent a malformed frame.
    #[error("bad frame: {0}")]
    Proto(ProtoError),
}

macula_proto::from_causes!(StreamError: Proto(ProtoError));

const fn family(addr: &SocketAddr) -> &'static str {
    if addr.is_ipv4() { "IPv4" } else { "IPv6" }
}

fn list(addrs: &[SocketAddr]) -> String {
    addrs.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
