//! Limits the part of a replica's capacity that one site can take.
//!
//! Every value names its author, so the usage needs no records of its own and survives a restart. Only a site's own
//! messages are refused: data that one server has accepted is accepted by the others, so they converge.

use macula_files::sys::DiskBytes;
use macula_proto::NodeId;

use crate::actor::Actor;
use crate::content::DeltaPayload;
use crate::metrics::SiteUsage;
use crate::now::Now;
use crate::object::{Delta, ObjectId};
use crate::object_table::{ObjectTable, small_delta_bytes};

/// Growth of a set or map that counts as the replacement of a value. Every new row is larger.
const REPLACEMENT_BYTES_MAX: usize = 96;

/// The nodes of each site whose share is limited.
#[derive(Debug, Default)]
pub(crate) struct SiteShares(pub(crate) Vec<Vec<NodeId>>);

impl SiteShares {
    /// Returns whether the site of `from` has room for a delta. A full site can still replace and remove values.
    pub(crate) fn admits(
        &self,
        table: &ObjectTable,
        now: Now,
        from: &NodeId,
        id: &ObjectId,
        change: &Delta,
    ) -> bool {
        let added = change.bytes();
        if table.bytes() + added <= memory_share(table, 0) {
            return true;
        }
        let Some(site) = self.site_of(author(from)) else { return true };
        let SiteUsage { bytes, bytes_max, .. } = usage(table, site);
        if bytes + added <= bytes_max || !site.iter().any(|node| change.has_author(author(node))) {
            return true;
        }
        let Some(entry) = table.get(id).filter(|entry| entry.digest() != 0) else { return false };
        let tolerated = match change.part {
            DeltaPayload::Rows(_) => REPLACEMENT_BYTES_MAX,
            DeltaPayload::Register(_) | DeltaPayload::Counter(_) => small_delta_bytes(id.kind),
        };
        let room = bytes_max.saturating_sub(bytes).max(tolerated);
        change.removes(now.unix) || entry.object.growth(change) <= room as i64
    }

    /// Returns the usage of the site that takes the most memory.
    pub(crate) fn largest(&self, table: &ObjectTable) -> Option<SiteUsage> {
        let sites = self.0.iter().filter(|site| !site.is_empty());
        sites.map(|site| usage(table, site)).max_by_key(|usage| usage.bytes)
    }

    /// Returns the nodes of an author's site.
    pub(crate) fn site_of(&self, wanted: u64) -> Option<&[NodeId]> {
        self.0.iter().map(Vec::as_slice).find(|site| site.iter().any(|node| author(node) == wanted))
    }
}

/// Returns a site's limit: three quarters of the capacity that all others leave free.
pub(crate) const fn share(capacity: DiskBytes, used_by_others: DiskBytes) -> DiskBytes {
    capacity.saturating_sub(used_by_others) / 4 * 3
}

/// Returns the number by which values name a node as their author.
pub(crate) fn author(node: &NodeId) -> u64 {
    Actor::new(node, 0).node
}

const fn memory_share(table: &ObjectTable, used_by_others: usize) -> usize {
    share(table.bytes_max as DiskBytes, used_by_others as DiskBytes) as _
}

fn usage(table: &ObjectTable, site: &[NodeId]) -> SiteUsage {
    let bytes: usize = site.iter().map(|node| table.bytes_by(author(node))).sum();
    let bytes_max = memory_share(table, table.bytes().saturating_sub(bytes));
    SiteUsage { node: site[0], bytes, bytes_max }
}
