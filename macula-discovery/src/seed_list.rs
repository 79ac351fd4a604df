//! The seeds of a node, from all sources.

use std::collections::BTreeMap;
use std::fmt;

use crate::Seed;
use crate::seed::{SEEDS_MAX, SeedError};

/// The source of a seed or another bootstrap target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum SeedOrigin {
    /// A configuration file, or configuration set by the application.
    Config,
    /// An environment variable.
    Environment,
    /// A call to `add_seed` on the running node.
    Runtime,
    /// A call to `join` on the running node. The address was tried only once.
    Join,
    /// A multicast beacon on the local network.
    Multicast,
    /// The peers saved by the node's previous run.
    LastRun,
}

impl fmt::Display for SeedOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Config => "configuration",
            Self::Environment => "environment",
            Self::Runtime => "added at run time",
            Self::Join => "`join`",
            Self::Multicast => "local network",
            Self::LastRun => "last run",
        })
    }
}

/// A seed and its source.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SeedEntry {
    /// The seed's address.
    pub seed: Seed,
    /// The source that first added the seed.
    pub origin: SeedOrigin,
}

/// A sorted set of at most [`SEEDS_MAX`] seeds.
#[derive(Clone, Debug, Default)]
pub struct SeedList {
    seeds: BTreeMap<Seed, SeedOrigin>,
}

impl SeedList {
    /// Creates an empty list.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a seed, and returns whether it was new. A known seed keeps its first origin.
    ///
    /// # Errors
    /// [`SeedError::Full`] if the list already holds [`SEEDS_MAX`] seeds.
    pub fn add(&mut self, seed: Seed, origin: SeedOrigin) -> Result<bool, SeedError> {
        if self.seeds.contains_key(&seed) {
            return Ok(false);
        }
        if self.seeds.len() >= SEEDS_MAX {
            return Err(SeedError::Full);
        }
        self.seeds.insert(seed, origin);
        Ok(true)
    }

    /// Removes a seed and returns whether it was present.
    pub fn remove(&mut self, seed: &Seed) -> bool {
        self.seeds.remove(seed).is_some()
    }

    /// Replaces the configured seeds, keeping those that were added at run time.
    ///
    /// Seeds that do not fit are skipped with a warning.
    pub fn replace(&mut self, origin: SeedOrigin, seeds: &[Seed]) {
        self.seeds.retain(|_, origin| *origin == SeedOrigin::Runtime);
        for seed in seeds {
            if let Err(error) = self.add(seed.clone(), origin) {
                tracing::warn!(%seed, %error, "ignored a seed");
            }
        }
    }

    /// Returns the seeds and their sources, in sorted order.
    pub fn entries(&self) -> Vec<SeedEntry> {
        self.seeds.iter().map(|(seed, origin)| SeedEntry { seed: seed.clone(), origin: *origin }).collect()
    }

    /// Returns the number of seeds.
    pub fn len(&self) -> usize {
        self.seeds.len()
    }

    /// Returns whether the list has no seeds.
    pub fn is_empty(&self) -> bool {
        self.seeds.is_empty()
    }
}
