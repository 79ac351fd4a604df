//! Checks for operators who are setting up a mesh or troubleshooting one.
//!
//! [`network`] finds problems that keep a node out of its mesh, or soon will. [`production`] is a checklist
//! for the security and fault tolerance of a deployment.

pub mod network;
pub mod production;

use std::time::Duration;

use macula_transport::TransportError;

use crate::Finding;

/// A finding of the network checks or the production checklist.
pub type CheckupFinding = Finding<Subject>;

/// The result of probing another node.
#[derive(Clone, Debug)]
pub struct PeerReport {
    /// Name or address that identifies the node in messages.
    pub name: String,
    /// The measurements, or the error that prevented a connection.
    pub outcome: Result<PeerFacts, TransportError>,
}

/// Measurements of a reachable node.
#[derive(Clone, Debug)]
pub struct PeerFacts {
    /// Round-trip time.
    pub rtt: Duration,
    /// Largest UDP payload known to reach the node, in bytes. `None` unless the path is direct.
    pub mtu: Option<u16>,
    /// Offset of the node's clock from the local one, in milliseconds. `None` if it did not report its time.
    pub clock_ahead_ms: Option<i64>,
    /// Name and version of the node's software.
    pub build: String,
}

/// The aspect of a node or its environment that a check examines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Subject {
    /// General health of the node, such as its tasks, key and file descriptors.
    Node,
    /// Membership in a mesh.
    Mesh,
    /// The node's certificate, and whether peers accept it.
    Certificate,
    /// Realms shared with other nodes.
    Realm,
    /// Resolution of seed names.
    Dns,
    /// UDP connectivity to other nodes.
    Udp,
    /// Path MTU to other nodes.
    Mtu,
    /// Clock skew between this machine and other nodes.
    Clock,
    /// Multicast discovery on the local network.
    Multicast,
    /// The DHT routing table.
    Buckets,
    /// The Raft groups behind elections, locks and logs.
    Quorum,
    /// Software versions of other nodes.
    Versions,
    /// Consistency of the access policy across members.
    Policy,
    /// Whether nodes need a certificate to join.
    Access,
    /// Whether a policy limits what members and clients may do.
    Rights,
    /// Renewal of the node's certificate before it expires.
    Renewal,
    /// Durability and free space of the data directory.
    Data,
    /// Whether groups survive the loss of a voter.
    Voters,
    /// Whether the mesh survives the loss of a machine.
    Machines,
    /// Whether the node has more than one way to join.
    Seeds,
    /// The gateway's listeners for MQTT, HTTP and WebSocket clients.
    Gateway,
    /// The listener of the admin API and the web console.
    Admin,
    /// The process's limit on open files.
    Files,
    /// The kernel's limit on UDP buffer sizes.
    Buffers,
    /// Configuration changes that a restart would undo.
    Settings,
    /// The node's reachability and relays, and its limits as a relay.
    Network,
    /// The way in which packets travel to other nodes.
    Path,
    /// Whether the authority's key and the logs survive the loss of this node's disk.
    Backup,
}

impl Subject {
    /// Returns the one-word name used in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Mesh => "mesh",
            Self::Certificate => "certificate",
            Self::Realm => "realm",
            Self::Dns => "dns",
            Self::Udp => "udp",
            Self::Mtu => "mtu",
            Self::Clock => "clock",
            Self::Multicast => "multicast",
            Self::Buckets => "buckets",
            Self::Quorum => "quorum",
            Self::Versions => "versions",
            Self::Policy => "policy",
            Self::Access => "access",
            Self::Rights => "rights",
            Self::Renewal => "renewal",
            Self::Data => "data",
            Self::Voters => "voters",
            Self::Machines => "machines",
            Self::Seeds => "seeds",
            Self::Gateway => "gateway",
            Self::Admin => "admin",
            Self::Files => "files",
            Self::Buffers => "buffers",
            Self::Settings => "settings",
            Self::Network => "network",
            Self::Path => "path",
            Self::Backup => "backup",
        }
    }
}
