//! Configuration of a node on the in-memory network.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Capabilities, Realm, SecretKey, VersionRange};

use crate::{AddressBook, TransportMetrics};

/// Settings of a [`MemoryTransport`](super::MemoryTransport). Clones share the address book and the metrics.
///
/// A configuration can be created from a key or a number. For example, `MemoryConfig::from(7)` has a fixed
/// key and listens on 10.0.0.7:4000.
#[derive(Clone, Debug)]
pub struct MemoryConfig {
    /// The node's private key.
    pub key: SecretKey,
    /// The listen address. With `None`, the network assigns the next free address in 10.1.0.0/16.
    pub listen: Option<SocketAddr>,
    /// The addresses advertised to peers. If empty, the listen address is advertised.
    pub advertised: Vec<SocketAddr>,
    /// The realms that the node joins. Nodes without a common realm refuse each other.
    pub realms: Vec<Realm>,
    /// The optional features announced to peers.
    pub capabilities: Capabilities,
    /// The supported protocol versions.
    pub versions: VersionRange,
    /// Human-readable software name and version.
    pub agent: String,
    /// Identifies this run of the node's process. With `None`, it is derived from the network's seed.
    pub instance: Option<u64>,
    /// Maximum number of live connections. Defaults to 100.
    pub connections_max: usize,
    /// Idle time after which a connection closes. Application frames, open streams and undelivered data count
    /// as activity. Defaults to 60 s.
    pub idle_timeout: Duration,
    /// Time without hearing from a peer before its connection closes. Defaults to 10 s.
    pub peer_timeout: Duration,
    /// Timeout for a dial. Defaults to 5 s.
    pub dial_timeout: Duration,
    /// Maximum time that a stopping node waits for its lanes to empty and its streams to end.
    /// Defaults to 5 s.
    pub drain_timeout: Duration,
    /// Capacity of a lane's queue, in bytes. Defaults to 256 KiB.
    pub lane_queue_bytes: usize,
    /// Maximum bytes in flight per lane or stream direction. A larger frame is sent when nothing else is in
    /// flight. Defaults to 256 KiB.
    pub window_bytes: usize,
    /// Maximum number of open outgoing streams per peer. Further streams wait. Defaults to 256.
    pub streams_max: usize,
    /// Maximum number of undelivered datagrams per peer. The oldest is dropped on overflow.
    /// Defaults to 1,024.
    pub datagrams_max: usize,
    /// Maximum size of a datagram frame, in bytes. Defaults to 1,200.
    pub datagram_bytes_max: usize,
    /// The known addresses of other nodes. Defaults to an empty address book with capacity for 10,000 nodes.
    pub book: Arc<AddressBook>,
    /// The metrics to update. Defaults to a new set.
    pub metrics: TransportMetrics,
}

impl MemoryConfig {
    /// Creates the default settings for a node with this key.
    pub fn new(key: SecretKey) -> Self {
        Self {
            key,
            listen: None,
            advertised: Vec::new(),
            realms: vec![Realm::default()],
            capabilities: Capabilities::CURRENT,
            versions: VersionRange::CURRENT,
            agent: concat!("macula/", env!("CARGO_PKG_VERSION")).into(),
            instance: None,
            connections_max: 100,
            idle_timeout: Duration::from_secs(60),
            peer_timeout: Duration::from_secs(10),
            dial_timeout: Duration::from_secs(5),
            drain_timeout: Duration::from_secs(5),
            lane_queue_bytes: 256 * 1024,
            window_bytes: 256 * 1024,
            streams_max: 256,
            datagrams_max: 1024,
            datagram_bytes_max: 1200,
            book: Arc::new(AddressBook::new(10_000)),
            metrics: TransportMetrics::default(),
        }
    }
}

impl From<SecretKey> for MemoryConfig {
    fn from(key: SecretKey) -> Self {
        Self::new(key)
    }
}

impl From<u8> for MemoryConfig {
    fn from(n: u8) -> Self {
        let listen = Some(SocketAddr::from(([10, 0, 0, n], 4000)));
        Self { listen, ..Self::new(SecretKey::from_seed([n; 32])) }
    }
}
