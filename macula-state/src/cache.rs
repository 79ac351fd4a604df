//! The offline cache: the objects that a node behind a NAT keeps following after it has used them, so that
//! they stay readable while its uplink is down.
//!
//! The cache only decides which objects are exempt from eviction. Their content is in the object table, and
//! `follow.rs` keeps it current.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::Timestamp;

use super::actor::Actor;
use super::follow::FOLLOWS_MAX;
use super::object::ObjectId;
use super::object_table::ObjectTable;
use crate::placement::{COPIES_MIN, Placement};

/// Maximum number of cached objects per realm. Each one costs a subscription at a replica.
pub(super) const CACHED_OBJECTS_MAX: usize = 4_096;

/// Maximum memory size of the cached objects of a realm. A quarter of the memory limit applies if it is less.
const CACHED_BYTES_MAX: usize = 16 << 20;

/// Time after its last use at which an object leaves the cache.
const UNUSED_MAX: Duration = Duration::from_secs(30 * 86_400);

/// How long after its last use an object cannot be displaced by a prefetched one. This bounds the
/// traffic of a subscriber whose topics do not all fit.
const PROTECTED_FOR: Duration = Duration::from_secs(86_400);

/// How long an empty object stays cached, in case a replica still sends its content.
const EMPTY_MAX: Duration = Duration::from_secs(60);

/// The most recently used objects of a realm.
///
/// Use is recorded even while the cache is disabled or this node is a replica, because either can change.
#[derive(Debug, Default)]
pub(super) struct OfflineCache {
    pub(super) is_enabled: bool,
    /// The last use of each object, or `None` if it was loaded from the disk and has not been used since.
    used: BTreeMap<ObjectId, Option<Timestamp>>,
    /// The objects that were protected at the last trim, and those prefetched since.
    protected: Usage,
    /// Whether this node has offered to be a replica since it last reviewed the objects from its disk.
    has_offered: bool,
}

#[derive(Debug, Default)]
struct Usage {
    objects: usize,
    bytes: usize,
}

impl Usage {
    /// Counts an object if it fits, and returns whether it did.
    const fn try_add(&mut self, bytes: usize, bytes_max: usize) -> bool {
        let fits = self.objects < CACHED_OBJECTS_MAX && self.bytes + bytes <= bytes_max;
        if fits {
            self.objects += 1;
            self.bytes += bytes;
        }
        fits
    }
}

impl OfflineCache {
    /// Returns whether an object of about `bytes` may be prefetched, and reserves its room if so.
    pub(crate) fn admit(&mut self, table: &ObjectTable, id: &ObjectId, bytes: usize) -> bool {
        self.is_enabled && (self.used.contains_key(id) || self.protected.try_add(bytes, bytes_max(table)))
    }

    pub(crate) fn forget(&mut self, id: &ObjectId) {
        self.used.remove(id);
    }

    /// Returns whether an object is exempt from eviction.
    pub(super) fn holds(&self, id: &ObjectId) -> bool {
        self.is_enabled && self.used.contains_key(id)
    }

    /// Drops the least recently used objects that exceed the limits.
    pub(crate) fn trim(&mut self, now: Timestamp, table: &ObjectTable) {
        let bytes_max = bytes_max(table);
        let mut entries: Vec<_> = std::mem::take(&mut self.used).into_iter().collect();
        entries.sort_by_key(|(_, used)| Reverse(*used));
        let mut total = Usage::default();
        self.protected = Usage::default();
        for (id, used) in entries {
            let idle = now.since(used.unwrap_or(Timestamp::ZERO));
            let entry = table.get(&id).filter(|entry| entry.digest() != 0);
            let idle_max = if entry.is_some() { UNUSED_MAX } else { EMPTY_MAX };
            let bytes = entry.map_or(0, |entry| entry.object.bytes());
            // An empty object must not displace one that has content.
            let is_empty = entry.is_none();
            let has_room = self.used.len() < CACHED_OBJECTS_MAX;
            if idle >= idle_max || !(if is_empty { has_room } else { total.try_add(bytes, bytes_max) }) {
                continue;
            }
            if used.is_some() && idle < PROTECTED_FOR {
                self.protected.try_add(bytes, bytes_max);
            }
            self.used.insert(id, used);
        }
    }

    /// Records that a local program uses an object.
    pub(crate) fn mark_used(
        &mut self,
        placement: &Placement,
        table: &ObjectTable,
        now: Timestamp,
        id: &ObjectId,
    ) {
        if let Some(used) = self.used.get_mut(id) {
            *used = Some(now);
            return;
        }
        // A replica waits for no content, and lookups of missing objects are frequent: one for each subscription.
        let is_missing = placement.is_mine(id.shard()) && table.digest_of(id) == 0;
        if self.is_enabled || !is_missing {
            self.insert(table, now, id, Some(now));
        }
    }

    /// Adds an object from the disk, which does not record whether this node used or only replicated it.
    pub(crate) fn mark_restored(&mut self, table: &ObjectTable, now: Timestamp, id: &ObjectId) {
        if !self.used.contains_key(id) {
            self.insert(table, now, id, None);
        }
    }

    /// Records whether this node is on standby. When it stops being a replica, the values of other nodes that it
    /// has loaded from the disk but not used leave the cache, so that it no longer receives their updates.
    pub(crate) fn set_standby(&mut self, placement: &Placement, table: &ObjectTable, is_standby: bool) {
        if std::mem::replace(&mut self.has_offered, !is_standby) && is_standby {
            let mut cached = std::mem::take(&mut self.used);
            cached.retain(|id, used| used.is_some() || is_last_writer(placement, table, id) != Some(false));
            self.used = cached;
        }
    }

    /// Returns whether this node wrote a value that only one replica has on disk. It keeps such values beyond
    /// the limits of the cache, so that it can restore them if that disk is lost.
    pub(crate) fn is_second_copy(&self, placement: &Placement, table: &ObjectTable, id: &ObjectId) -> bool {
        let has_room = table.len() <= FOLLOWS_MAX / 2 && table.bytes() <= table.bytes_max / 2;
        self.is_enabled
            && has_room
            && is_last_writer(placement, table, id) == Some(true)
            && placement.copies_max(id) < COPIES_MIN
    }

    fn insert(&mut self, table: &ObjectTable, now: Timestamp, id: &ObjectId, used: Option<Timestamp>) {
        // A trim leaves at most twice the maximum: as many empty objects as ones with content.
        if self.used.len() >= 3 * CACHED_OBJECTS_MAX {
            self.trim(now, table);
        }
        self.used.insert(id.clone(), used);
    }
}

/// Returns whether this node wrote the value of a register, or `None` for other objects.
fn is_last_writer(placement: &Placement, table: &ObjectTable, id: &ObjectId) -> Option<bool> {
    let stamp = table.get(id)?.object.stamp()?;
    Some(stamp.actor().node == Actor::new(&placement.me(), 0).node)
}

fn bytes_max(table: &ObjectTable) -> usize {
    CACHED_BYTES_MAX.min(table.bytes_max / 4)
}
