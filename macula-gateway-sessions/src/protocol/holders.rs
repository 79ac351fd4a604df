//! The registry of a public gateway, which records the private gateways that may hold each session.
//!
//! An outdated entry only costs a needless request, so gateways add names one by one and remove them only by replacing
//! their whole list.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula::NodeId;
use serde::{Deserialize, Serialize};

/// Maximum number of names for one gateway. A gateway with more is taken to hold every session.
pub(crate) const NAMES_MAX: usize = 65_536;

/// Maximum number of names for all gateways together.
const TOTAL_NAMES_MAX: usize = 1_048_576;

/// Time after which a live gateway that has sent no list is taken to hold every session.
const LIST_TIMEOUT: Duration = Duration::from_secs(60);

/// A short hash of a session's name. A collision only costs a needless request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct NameHash(u32);

/// The names that a gateway sends to a registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Names {
    /// Names to add to the sender's list.
    More(Vec<NameHash>),
    /// The sender's whole list.
    All(Vec<NameHash>),
    /// The sender has more than [`NAMES_MAX`].
    TooMany,
}

#[derive(Debug, Default)]
pub(crate) struct Holders {
    lists: BTreeMap<NodeId, List>,
    by_name: BTreeSet<(NameHash, NodeId)>,
    /// The live gateways whose whole list is missing or too long, and since when.
    unlisted: BTreeMap<NodeId, Duration>,
}

#[derive(Debug, Default)]
struct List {
    names: BTreeSet<NameHash>,
    coverage: Coverage,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Coverage {
    /// The gateway has not sent its whole list yet.
    #[default]
    Partial,
    Whole,
    Overflowed,
}

impl NameHash {
    /// Shortens a [digest](crate::delivery::SessionName::digest).
    pub(crate) const fn of(digest: u64) -> Self {
        Self(digest as u32)
    }
}

impl Holders {
    /// Sets the `live` gateways that have to send lists, and forgets the lists of those that `is_known` rejects.
    pub(crate) fn update(
        &mut self,
        live: &BTreeSet<NodeId>,
        is_known: impl Fn(&NodeId) -> bool,
        now: Duration,
    ) {
        let forgotten: Vec<NodeId> = self.lists.keys().copied().filter(|id| !is_known(id)).collect();
        for id in forgotten {
            self.clear(id);
        }
        self.unlisted.retain(|id, _| live.contains(id));
        for id in live {
            if self.coverage(id) != Coverage::Whole {
                self.unlisted.entry(*id).or_insert(now);
            }
        }
    }

    /// Records the names that `gateway` has sent.
    pub(crate) fn record(&mut self, gateway: NodeId, names: &Names, now: Duration) {
        let (names, coverage) = match names {
            Names::More(names) => (&names[..], self.coverage(&gateway)),
            Names::All(names) => {
                self.clear(gateway);
                (&names[..], Coverage::Whole)
            }
            Names::TooMany => (&[][..], Coverage::Overflowed),
        };
        let list = self.lists.entry(gateway).or_default();
        list.coverage = coverage;
        if coverage == Coverage::Overflowed
            || list.names.len() + names.len() > NAMES_MAX
            || self.by_name.len() + names.len() > TOTAL_NAMES_MAX
        {
            self.clear(gateway);
            self.lists.insert(gateway, List { coverage: Coverage::Overflowed, ..List::default() });
            self.unlisted.entry(gateway).or_insert(now);
            return;
        }
        list.names.extend(names);
        self.by_name.extend(names.iter().map(|name| (*name, gateway)));
        if coverage == Coverage::Whole {
            self.unlisted.remove(&gateway);
        }
    }

    /// Returns the gateways that may hold one of `names`, each with those that it may hold.
    pub(crate) fn find(&self, names: &[NameHash], now: Duration) -> BTreeMap<NodeId, Vec<NameHash>> {
        let mut holders: BTreeMap<NodeId, Vec<NameHash>> = BTreeMap::new();
        for name in names {
            let entries = (*name, NodeId::from_bytes([0; 32]))..=(*name, NodeId::from_bytes([0xff; 32]));
            for (_, gateway) in self.by_name.range(entries) {
                holders.entry(*gateway).or_default().push(*name);
            }
        }
        let unlisted = self.unlisted.keys().filter(|id| !names.is_empty() && self.may_hold_any(id, now));
        holders.extend(unlisted.map(|id| (*id, names.to_vec())));
        holders
    }

    /// Returns whether [`find`](Self::find) covers all live gateways.
    pub(crate) fn is_complete(&self, now: Duration) -> bool {
        self.unlisted.keys().all(|id| self.may_hold_any(id, now))
    }

    /// Returns whether `gateway` has yet to send its whole list.
    pub(crate) fn needs_list(&self, gateway: &NodeId) -> bool {
        self.coverage(gateway) == Coverage::Partial
    }

    fn may_hold_any(&self, gateway: &NodeId, now: Duration) -> bool {
        self.coverage(gateway) == Coverage::Overflowed
            || self.unlisted.get(gateway).is_some_and(|since| now.saturating_sub(*since) >= LIST_TIMEOUT)
    }

    fn coverage(&self, gateway: &NodeId) -> Coverage {
        self.lists.get(gateway).map_or(Coverage::Partial, |list| list.coverage)
    }

    fn clear(&mut self, gateway: NodeId) {
        for name in self.lists.remove(&gateway).unwrap_or_default().names {
            self.by_name.remove(&(name, gateway));
        }
    }
}

#[cfg(test)]
#[path = "holders_test.rs"]
mod tests;
