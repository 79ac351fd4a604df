//! Peer discovery for the Macula mesh: finds a node's first peers, and finds them again after a restart or a
//! partition.
//!
//! ```text
//!  configured seeds ────▶ SeedList, Resolver ────┐
//!  multicast beacons ───▶ MulticastPeers ────────┼─▶ Joiner ─▶ dials a target, then calls Mesh::sync
//!  the previous run ────▶ PeersFile, TableFile ──┘      ▲
//!                                                       └─ BootstrapPlan: which target to dial, and when
//! ```
//!
//! [`Joiner`] runs the whole process on any transport. It accesses the membership layer and the DHT only
//! through the [`Mesh`] trait. The parts can also be used on their own: [`BootstrapPlan`] is a state machine
//! without I/O, and [`multicast`] finds nodes on the local network.
//!
//! The joiner also remembers a few [`Anchor`]s: the members that connect this node's site to the others, and
//! those with host names. It reports the node as [`CutOff`] while it cannot reach the former.
//!
//! These sources only provide addresses to try. Peers are authenticated by the transport's handshake.
//!
//! For inbound discovery, [`Advertiser`] resolves the host names that this node advertises to its peers.
//!
//! # Example
//! ```
//! use macula_discovery::{BootstrapPlan, BootstrapTarget, MeshState, PlanConfig, Seed};
//! use macula_proto::Timestamp;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let now = Timestamp::ZERO;
//! let seed: Seed = "127.0.0.1:4000".parse()?;
//! let mut plan = BootstrapPlan::new(PlanConfig::default(), 7);
//! plan.add(now, BootstrapTarget::Seed(seed));
//!
//! let mut due = Vec::new();
//! plan.poll(now, &mut due);
//! for target in &due {
//!     if let BootstrapTarget::Seed(seed) = target {
//!         println!("dial {:?}", seed.resolve().await?);
//!     }
//!     plan.on_success(now, target);
//! }
//! plan.on_members(now, 2);
//! assert_eq!(plan.mesh_state(), MeshState::Joined);
//! # Ok(())
//! # }
//! ```
//!
//! # Features
//! - `dns`: seeds that are domains with SRV records.
//! - `port-mapping`: `PortMapper`, which asks the local router to forward a port by PCP, NAT-PMP or UPnP.
//! - `testing`: fuzzing entry points and, with `dns`, a mock DNS server.

#![warn(missing_debug_implementations)]

mod advertised;
mod deprecated;
mod dial;
#[cfg(feature = "dns")]
mod dns;
mod error;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod join;
pub mod multicast;
mod peer_sources;
#[cfg(feature = "port-mapping")]
mod port_mapping;
mod resolver;
mod saved;
mod seed;
mod seed_list;
mod sys;

pub use advertised::{AdvertisedAddr, Advertiser, HOSTS_MAX};
#[allow(deprecated)]
pub use deprecated::Mood;
pub use dial::first_to_answer;
#[cfg(all(feature = "dns", any(test, feature = "testing")))]
pub use dns::mock::serve_srv_records;
pub use error::JoinError;
pub use join::{
    Anchor, AnchorStatus, Attempt, BootstrapPlan, BootstrapTarget, CutOff, Joined, Joiner, Mesh, MeshState,
    PlanConfig, TargetStatus,
};
pub use peer_sources::PeerSources;
#[cfg(feature = "port-mapping")]
pub use port_mapping::{MappedPort, PortMapper};
pub use resolver::Resolver;
pub use saved::{KnownPeer, PEERS_MAX, PeersFile, SavedFiles, SavedTable, TableFile};
pub use seed::{SEEDS_MAX, Seed, SeedError};
pub use seed_list::{SeedEntry, SeedList, SeedOrigin};
