//! Seeds, saved peers and the schedule of join attempts, re-exported from [`macula_discovery`].
//!
//! A [`Node`](crate::Node) uses these by itself. Applications mostly need [`Seed`], and [`TargetStatus`] to
//! see how each attempt ended.

#[allow(deprecated)]
pub use macula_discovery::Mood;
pub use macula_discovery::{
    Attempt, BootstrapPlan, BootstrapTarget, Joined, KnownPeer, MeshState, PEERS_MAX, PeersFile, PlanConfig,
    SEEDS_MAX, SavedTable, Seed, SeedEntry, SeedError, SeedList, SeedOrigin, TableFile, TargetStatus,
};

/// Advice to append to a message about a node that has left its mesh.
pub const REJOIN_ADVICE: &str = "`macula_ctl join ADDR` takes it back in";
