//! The latest announcement of every node that has, or recently had, durable subscriptions.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use macula_proto::sort::CollectTree as _;
use macula_proto::{NodeId, decode, wire};

use super::announcement::{Amendment, Announcement};
use crate::store::{IDLE_SAVE_SECS, Ledger, ReaderId};

/// Maximum number of announcements. Once it is reached, announcements from new nodes are rejected.
const NODES_MAX: usize = 16_384;
/// Maximum total size of all announcements.
const TABLE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// How long an offline node's announcement is retained after its subscriptions expire. This prevents stale
/// copies from being gossiped again, and lets a returning node learn how many messages it missed.
const GRACE_SECS: u64 = 30 * 24 * 60 * 60;
/// Maximum length of a node's name.
const NAME_BYTES_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct Table {
    announcements: BTreeMap<NodeId, Announcement>,
    bytes: usize,
    /// Whether this node's own announcement may be out of date.
    pub(super) is_outdated: bool,
    /// Whether this node must sign a new announcement even if nothing has changed, which voids a directive to discard its
    /// backlogs.
    pub(super) is_disputed: bool,
    /// Local subscriptions whose latest change may not have been synced or announced.
    pub(super) unconfirmed: BTreeSet<ReaderId>,
    pub(super) adoptions: OwnAdoptions,
}

/// The version of each announcement, by [key](Announcement::key).
pub(super) type Versions = BTreeMap<u64, u64>;

/// Number of buckets into which a comparison divides the announcements.
pub(super) const BUCKETS: usize = 64;

/// The buckets that a comparison covers, as a bit mask.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Buckets(pub(super) u64);

impl Buckets {
    pub(super) const ALL: Self = Self(u64::MAX);
}

impl Announcement {
    fn bucket(&self) -> usize {
        (self.key() >> 58) as usize
    }

    fn is_obsolete(&self) -> bool {
        let expiry_secs = self.list.entries.iter().map(|entry| entry.expiry_secs).max().unwrap_or(0);
        self.absent_secs > expiry_secs.saturating_add(GRACE_SECS)
    }
}

impl Table {
    pub(crate) fn load(ledger: &Ledger) -> Self {
        let stored = ledger.metadata().filter_map(|value| decode(Bytes::copy_from_slice(value)).ok());
        let (amendments, lists): (Vec<_>, Vec<_>) =
            stored.partition(|it: &wire::DurableAnnouncement| it.signed.is_empty());
        let mut announcements: BTreeMap<NodeId, Announcement> =
            lists.into_iter().filter_map(Announcement::parse).map(|it| (it.owner, it)).collect_tree();
        for amendment in amendments.iter().filter_map(Amendment::parse) {
            if let Some(stored) = announcements.get_mut(&amendment.owner)
                && stored.list.version < amendment.version
                && let Some(amended) = amendment.complete(stored)
            {
                *stored = amended;
            }
        }
        let bytes = announcements.values().map(Announcement::bytes).sum();
        Self { announcements, bytes, is_outdated: true, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.announcements.is_empty()
    }

    pub(super) fn get(&self, owner: &NodeId) -> Option<&Announcement> {
        self.announcements.get(owner)
    }

    /// Returns the announcement of the node with this [key](Announcement::key).
    pub(super) fn by_key(&self, key: u64) -> Option<&Announcement> {
        let mut least = [0; 32];
        least[..8].copy_from_slice(&key.to_be_bytes());
        let next = self.announcements.range(NodeId::from_bytes(least)..).next();
        next.map(|(_, announcement)| announcement).filter(|announcement| announcement.key() == key)
    }

    /// Returns the name that a node has announced, unless it is unfit for display.
    pub(crate) fn name_of(&self, node: &NodeId) -> Option<&str> {
        let name = self.get(node)?.list.node_name.as_str();
        let is_fit =
            (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic());
        is_fit.then_some(name)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Announcement> {
        self.announcements.values()
    }

    /// Returns whether `announcement` supersedes the stored announcement from the same owner, if any.
    pub(super) fn is_newer(&self, announcement: &Announcement) -> bool {
        let known = self.get(&announcement.owner);
        !announcement.is_obsolete()
            && known.is_none_or(|known| known.list.version < announcement.list.version)
    }

    /// Returns whether the table's limits allow storing `announcement`.
    pub(super) fn has_room_for(&self, announcement: &Announcement) -> bool {
        let replaced = self.get(&announcement.owner).map(Announcement::bytes);
        let bytes = self.bytes - replaced.unwrap_or(0) + announcement.bytes();
        bytes <= TABLE_BYTES_MAX && (replaced.is_some() || self.announcements.len() < NODES_MAX)
    }

    pub(super) fn insert(&mut self, mut announcement: Announcement, ledger: &mut Ledger) {
        if self.get(&announcement.owner).is_some_and(|earlier| announcement.amends(earlier)) {
            ledger.set_metadata(amendment_key(&announcement), announcement.encode_short());
        } else {
            announcement = announcement.into_whole();
            store_whole(&announcement, announcement.encode(), ledger);
        }
        self.bytes += announcement.bytes();
        if let Some(replaced) = self.announcements.insert(announcement.owner, announcement) {
            self.bytes -= replaced.bytes();
        }
    }

    /// Removes the announcements whose owner fails `is_needed`.
    pub(super) fn retain(&mut self, ledger: &mut Ledger, is_needed: impl Fn(&NodeId) -> bool) {
        for (_, announcement) in self.announcements.extract_if(.., |owner, _| !is_needed(owner)) {
            store_whole(&announcement, Vec::new(), ledger);
            self.bytes -= announcement.bytes();
        }
    }

    /// Adds `secs` to the absence time of each offline node. Removes obsolete announcements and returns their
    /// owners.
    pub(super) fn age(
        &mut self,
        secs: u64,
        is_present: impl Fn(&NodeId) -> bool,
        ledger: &mut Ledger,
    ) -> Vec<NodeId> {
        let mut removed = Vec::new();
        self.announcements.retain(|owner, announcement| {
            let before = announcement.absent_secs;
            announcement.absent_secs = if is_present(owner) { 0 } else { before.saturating_add(secs) };
            if announcement.is_obsolete() {
                store_whole(announcement, Vec::new(), ledger);
                self.bytes -= announcement.bytes();
                removed.push(*owner);
                return false;
            }
            if announcement.absent_secs / IDLE_SAVE_SECS != before / IDLE_SAVE_SECS {
                store_whole(announcement, announcement.encode(), ledger);
            }
            true
        });
        removed
    }

    /// Returns the announcements whose owner passes `is_visible`.
    pub(super) fn view(&self, is_visible: impl Fn(&NodeId) -> bool) -> TableView<'_> {
        TableView(self.iter().filter(|announcement| is_visible(&announcement.owner)).collect())
    }
}

/// The announcements that two nodes compare.
pub(super) struct TableView<'a>(Vec<&'a Announcement>);

impl TableView<'_> {
    pub(super) const fn len(&self) -> usize {
        self.0.len()
    }

    fn within(&self, buckets: Buckets) -> impl Iterator<Item = &Announcement> {
        self.0.iter().copied().filter(move |announcement| (buckets.0 >> announcement.bucket()) & 1 == 1)
    }

    pub(super) fn versions(&self, buckets: Buckets) -> Versions {
        self.within(buckets).map(|announcement| (announcement.key(), announcement.list.version)).collect()
    }

    /// Returns a hash of all [`versions`](Self::versions), which is zero for an empty table.
    pub(super) fn sum(&self) -> u64 {
        self.bucket_sums().into_iter().fold(0, u64::wrapping_add)
    }

    pub(super) fn bucket_sums(&self) -> [u64; BUCKETS] {
        let mut sums = [0_u64; BUCKETS];
        for announcement in &self.0 {
            // Keys are hashes already, and multiplying by an odd number is a bijection.
            let hash = (announcement.key() | 1).wrapping_mul(announcement.list.version);
            let sum = &mut sums[announcement.bucket()];
            *sum = sum.wrapping_add(hash);
        }
        sums
    }

    /// Returns the announcements that a peer with `versions` lacks.
    pub(super) fn newer_than(&self, versions: &Versions, buckets: Buckets) -> Vec<Announcement> {
        let is_newer = |announcement: &&Announcement| {
            versions.get(&announcement.key()).is_none_or(|version| *version < announcement.list.version)
        };
        self.within(buckets).filter(is_newer).cloned().collect()
    }
}

/// Returns the key under which the ledger stores the amendment to a list.
fn amendment_key(list: &Announcement) -> u64 {
    !list.key()
}

/// Replaces the stored list and its amendment with `encoded`, or erases them if that is empty.
fn store_whole(list: &Announcement, encoded: Vec<u8>, ledger: &mut Ledger) {
    ledger.set_metadata(list.key(), encoded);
    ledger.set_metadata(amendment_key(list), Vec::new());
}

/// The adoptions of this node's proxy.
#[derive(Default)]
pub(super) struct OwnAdoptions {
    /// The proxies whose directives are issued with the next definition.
    pub(super) pending: BTreeSet<NodeId>,
    /// The proxies whose directives were issued since the proxy last gained a pattern, and need no renewal.
    pub(super) current: BTreeSet<NodeId>,
}
