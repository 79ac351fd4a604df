//! Garbage collection of the metadata that old actors leave in an object.
//!
//! Every run of a node (from start to shutdown) that modifies an object adds an entry to the object's causal
//! context or counter totals. To bound that growth, time is divided into 30-day generations, and a run uses a
//! different actor in each one:
//!
//! ```text
//!   generation     5         6                 7        8
//!                  a: 3      a: 1   b: 4       c: 1     d: 2   e: 1   f: 7
//!                  └────── all: 8 ─────┘       c: 1     d: 2   e: 1   f: 7
//! ```
//!
//! Generation `g` is considered causally stable once three nodes, or any 64 actors, have modified the object
//! in generation `g + 2` or later. By then all replicas have the updates from `g`, unless a node was
//! partitioned for 30 days. Each replica then compacts the old counter totals and arrives at the same sum.
//! Sets prune the old actors that have no live elements and no recent removals. Counters in map fields work
//! differently; see `rows.rs`.
//!
//! Stability is derived from the object's content, so it needs no consensus and does not depend on any single
//! clock. When two replicas are joined, both are first compacted up to the same generation. The larger of the
//! two compacted sums wins, so nothing is counted twice.
//!
//! After a partition of more than 30 days, removed elements may reappear, and only the larger sum survives
//! for generations that both sides have compacted. Increments are also lost if they come from a node whose
//! clock is months behind and that has not seen the counter before.

use std::time::Duration;

use macula_proto::UnixMillis;

/// Length of a generation.
const PERIOD: Duration = Duration::from_secs(30 * 86_400);

/// Number of distinct nodes that must have modified an object at least two generations later for a generation
/// to be stable. One is not enough, because its clock could be wrong.
pub(crate) const NODES: usize = 3;
/// Number of distinct actors that make a generation stable, even if they belong to fewer nodes.
pub(crate) const NAMES: usize = 64;

/// A 30-day period, numbered from the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Generation(pub(super) u16);

impl Generation {
    pub(crate) fn at(now: UnixMillis) -> Self {
        let number = u128::from(now.0) / PERIOD.as_millis();
        Self(u16::try_from(number).unwrap_or(u16::MAX))
    }

    pub(crate) const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Returns the time since this generation ended, or `None` if it has not ended.
    pub(crate) fn expired_for(self, now: UnixMillis) -> Option<Duration> {
        let end = PERIOD * (u32::from(self.0) + 1);
        Duration::from_millis(now.0).checked_sub(end)
    }
}

#[cfg(test)]
#[path = "generation_test.rs"]
mod tests;
