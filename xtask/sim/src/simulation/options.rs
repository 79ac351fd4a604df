//! Simulation options.

use std::time::Duration;

use macula_dht::KademliaConfig;
use macula_membership::SwimConfig;

use super::directory::DirectoryFaults;
use crate::faults::Faults;

/// Configuration of a run, apart from its seed. The default is the production configuration on a healthy
/// network.
#[derive(Clone, Debug)]
pub struct Options {
    /// Membership configuration of all nodes.
    pub swim: SwimConfig,
    /// DHT configuration of all nodes.
    pub kademlia: KademliaConfig,
    /// Layers that the nodes run.
    pub layers: Layers,
    /// Network latency and faults.
    pub faults: Faults,
    /// Maximum clock drift in parts per million, below 1,000,000. Each node draws its own drift from this
    /// range.
    pub drift_ppm: u32,
    /// Misbehaviour of DHT nodes.
    pub directory_faults: DirectoryFaults,
    /// Whether to encode and decode every message and check the round trip. Otherwise messages are passed by
    /// value, so nodes share statements in memory, which is necessary to fit 10,000 nodes.
    pub through_codec: bool,
    /// Time until an unanswered dial fails. Defaults to 5 s, the transport's handshake timeout.
    pub dial_timeout: Duration,
    /// Time until a link to a silent peer is closed. Defaults to 75 s, the transport's `dead_after`.
    pub link_silence: Duration,
    /// Time until an unused link is closed. Defaults to 60 s, the transport's `idle`.
    pub link_idle: Duration,
    /// Maximum number of links per node, beyond which the least recently used one is closed. Defaults to 100,
    /// the transport's `connections_max`.
    pub links_max: usize,
    /// Number of public relays, which are the first nodes. All other nodes are then private. Defaults to 0,
    /// where all nodes reach each other directly.
    pub relays: u32,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            swim: SwimConfig::default(),
            kademlia: KademliaConfig::default(),
            layers: Layers::Membership,
            faults: Faults::default(),
            drift_ppm: 0,
            directory_faults: DirectoryFaults::default(),
            through_codec: true,
            dial_timeout: Duration::from_secs(5),
            link_silence: Duration::from_secs(75),
            link_idle: Duration::from_secs(60),
            links_max: 100,
            relays: 0,
        }
    }
}

impl Options {
    /// Returns the time after a disturbance during which a node may be declared dead, which is twice the
    /// minimum suspicion timeout for a mesh of `nodes`.
    pub(crate) fn grace(&self, nodes: usize) -> Duration {
        self.swim.suspect_timeout.mul_f64(2.0 * (nodes.max(10) as f64).log10())
    }
}

/// The layers that simulated nodes run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Layers {
    /// SWIM only.
    Membership,
    /// Kademlia only, without failure notifications from membership.
    Directory,
    /// Both, wired as in a real node.
    Both,
}

impl Layers {
    pub(crate) const fn membership(self) -> bool {
        matches!(self, Self::Membership | Self::Both)
    }

    pub(crate) const fn directory(self) -> bool {
        matches!(self, Self::Directory | Self::Both)
    }
}
