//! How a node finds its first peers, and finds back after it lost all of them.
//!
//! ```text
//!  configuration, environment, add_seed ─▶ SeedList ─┐
//!  beacons on the local network ─────────────────────┤
//!                                                    ├─▶ BootstrapPlan ─▶ whom to dial now
//!  peers.json of the last run ─▶ PeersFile ──────────┤        ▲
//!  routing.table, the same ────▶ TableFile ──────────┘        │
//!                                                             └─ outcomes, size of the mesh
//! ```
//!
//! The plan is pure: it is told the time, what happened and how large the mesh is, and says whom to try. Whoever
//! drives it resolves names, dials, and reports back. What came of each target is there to be [seen](TargetStatus).

#[cfg(feature = "dns")]
mod dns;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod history;
mod peers;
mod plan;
mod resolver;
mod seeds;
#[cfg(feature = "dns")]
mod srv;
mod table;

pub(crate) use history::History;
pub use history::{Attempt, TargetStatus};
pub use peers::{KnownPeer, PEERS_MAX, PeersFile};
pub use plan::{BootstrapPlan, BootstrapTarget, Mood, PlanConfig};
pub(crate) use resolver::Resolver;
pub use seeds::{SEEDS_MAX, Seed, SeedEntry, SeedError, SeedList, SeedOrigin};
pub use table::{SavedTable, TableFile};
