//! Seeds, saved peers and the schedule of join attempts, re-exported from [`macula_discovery`].
//!
//! A [`Node`](crate::Node) uses these by itself. Applications mostly need [`Seed`], and [`TargetStatus`] to
//! see how each attempt ended.

pub(crate) mod join;
pub(crate) mod multicast;

#[allow(deprecated)]
pub use macula_discovery::Mood;
pub(crate) use macula_discovery::Resolver;
pub use macula_discovery::{
    Attempt, BootstrapPlan, BootstrapTarget, KnownPeer, MeshState, PEERS_MAX, PeersFile, PlanConfig,
    SEEDS_MAX, SavedTable, Seed, SeedEntry, SeedError, SeedList, SeedOrigin, TableFile, TargetStatus,
};

pub use self::join::{Joined, REJOIN_ADVICE};

#[cfg(test)]
#[path = "bootstrap_test.rs"]
mod tests;
