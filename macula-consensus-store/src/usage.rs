//! Measures the sites' parts of a log, and chooses the entries that exceed its size limit.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::{Buf as _, BufMut as _};
use macula_proto::{UnixMillis, sort};

use crate::blocks::{PackedLog, Portion};
use crate::shares::{Floor, ShareRules, put_text, stamp_of, take_text, topic_of};
use crate::{Entries, GroupId, LogStore, StoreError};

/// Maximum number of bytes that each step of a measurement or an eviction reads.
const WORK_BYTES: u64 = 32 << 20;

/// One site's part of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SiteShare {
    /// The level of the topics that names the site. It is empty for the entries of no site.
    pub site: String,
    /// Number of entries.
    pub entries: u64,
    /// Their approximate disk space.
    pub bytes: u64,
    /// Offset of the oldest entry.
    pub first: u64,
    /// Time at which the oldest entry was appended.
    pub oldest: UnixMillis,
    /// Whether the site has lost entries to the log's size limit.
    pub is_full: bool,
}

impl SiteShare {
    /// Encodes a list of sites.
    #[doc(hidden)]
    pub fn encode_all(sites: &[Self]) -> Vec<u8> {
        let mut out = Vec::new();
        for usage in sites {
            put_text(&mut out, &usage.site);
            [usage.entries, usage.bytes, usage.first, usage.oldest.0]
                .into_iter()
                .for_each(|it| out.put_u64(it));
            out.put_u8(usage.is_full.into());
        }
        out
    }

    /// Decodes the output of [`encode_all`](Self::encode_all), and returns `None` if it is malformed.
    #[doc(hidden)]
    pub fn decode_all(mut bytes: &[u8]) -> Option<Vec<Self>> {
        let mut sites = Vec::new();
        while !bytes.is_empty() {
            sites.push(Self {
                site: take_text(&mut bytes)?.to_owned(),
                entries: bytes.try_get_u64().ok()?,
                bytes: bytes.try_get_u64().ok()?,
                first: bytes.try_get_u64().ok()?,
                oldest: UnixMillis(bytes.try_get_u64().ok()?),
                is_full: bytes.try_get_u8().ok()? != 0,
            });
        }
        Some(sites)
    }
}

/// The entries to delete from a log.
#[derive(Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Eviction {
    /// The new floors.
    pub floors: BTreeMap<String, Floor>,
    /// The offset below which no entry remains.
    pub first: u64,
    /// The size of the remaining entries.
    pub bytes: u64,
}

/// The sites' parts of a log in one store.
#[derive(Debug)]
pub struct Measurement<'a> {
    group: GroupId,
    log: u128,
    rules: &'a ShareRules,
    offsets: Range<u64>,
    sites: BTreeMap<String, Site>,
    /// The end of the blocks.
    packed_end: u64,
    /// Whether all entries were counted. The store may still have too many to pack or to delete.
    is_complete: bool,
}

#[derive(Debug, Default)]
struct Site {
    usage: SiteShare,
    /// The entries that are not in a block.
    recent: Vec<Portion>,
}

impl<'a> Measurement<'a> {
    /// Measures the entries within `offsets`. `read` returns the page of stored entries that starts at an offset.
    ///
    /// # Errors
    /// [`StoreError`] if the entries are unreadable.
    pub fn take(
        store: &impl LogStore,
        (group, log): (GroupId, u128),
        rules: &'a ShareRules,
        offsets: Range<u64>,
        read: &dyn Fn(u64) -> Entries,
    ) -> Result<Self, StoreError> {
        let sites = BTreeMap::new();
        let mut measured = Self { group, log, rules, offsets, sites, packed_end: 0, is_complete: true };
        store.with_packed(group, log, &mut |packed| measured.add_packed(packed))?;
        measured.add_recent(read, if store.packs_logs() { WORK_BYTES } else { u64::MAX })?;
        Ok(measured)
    }

    fn floor(&self, site: &str) -> u64 {
        self.rules.floor(site).max(self.offsets.start)
    }

    fn add_packed(&mut self, packed: &PackedLog) -> Result<(), StoreError> {
        self.packed_end = packed.end();
        let mut work_bytes = 0;
        for (site, (entries, bytes)) in packed.totals()? {
            let floor = self.floor(&site);
            let mut usage = SiteShare { entries, bytes, ..SiteShare::default() };
            let mut oldest: Option<Portion> = None;
            for portion in packed.portions(&site, 0)? {
                let portion = portion?;
                if portion.offsets.end <= floor {
                    // The next checkpoint deletes the row.
                    usage.entries = usage.entries.saturating_sub(portion.entries);
                    usage.bytes = usage.bytes.saturating_sub(portion.bytes);
                    work_bytes += portion.bytes;
                    if work_bytes > 2 * WORK_BYTES {
                        self.is_complete = false;
                        break;
                    }
                } else if oldest.as_ref().is_some_and(|oldest| oldest.offsets.end < portion.offsets.end) {
                    break;
                } else if oldest.as_ref().is_none_or(|oldest| portion.offsets.start < oldest.offsets.start) {
                    oldest = Some(portion);
                }
            }
            if let Some(oldest) = oldest {
                usage.first = oldest.offsets.start.max(floor);
                usage.oldest = oldest.oldest;
                self.sites.insert(site, Site { usage, recent: Vec::new() });
            }
        }
        Ok(())
    }

    fn add_recent(&mut self, read: &dyn Fn(u64) -> Entries, bytes_max: u64) -> Result<(), StoreError> {
        let mut next = self.packed_end.max(self.offsets.start);
        let mut work_bytes = 0;
        while next < self.offsets.end {
            if work_bytes > bytes_max {
                self.is_complete = false;
                break;
            }
            let page = read(next)?;
            next = page.last().map_or(self.offsets.end, |(last, _)| last + 1);
            for (offset, entry) in page {
                let bytes = entry.len() as u64;
                work_bytes += bytes;
                let name = self.rules.site_of(topic_of(&entry));
                if offset < self.floor(name) {
                    continue;
                }
                let oldest = stamp_of(&entry);
                let site = self.sites.entry(name.to_owned()).or_insert_with(|| Site {
                    usage: SiteShare { first: offset, oldest, ..SiteShare::default() },
                    recent: Vec::new(),
                });
                site.usage.entries += 1;
                site.usage.bytes += bytes;
                site.recent.push(Portion { offsets: offset..offset + 1, oldest, entries: 1, bytes });
            }
        }
        Ok(())
    }

    /// Returns the sites that have entries, sorted by name.
    pub fn into_sites(self) -> Vec<SiteShare> {
        let is_full = |site: &str| self.rules.floors.get(site).is_some_and(|floor| floor.is_eviction);
        let usage =
            |(site, Site { usage, .. }): (String, Site)| SiteShare { is_full: is_full(&site), site, ..usage };
        self.sites.into_iter().map(usage).collect()
    }

    /// Chooses the oldest entries of the largest sites, until the rest fits into `bytes_max`. A large excess takes several
    /// evictions. Returns `None` if the measurement is incomplete.
    ///
    /// # Errors
    /// [`StoreError`] if the entries are unreadable.
    pub fn evict(&self, store: &impl LogStore, bytes_max: u64) -> Result<Option<Eviction>, StoreError> {
        if !self.is_complete {
            return Ok(None);
        }
        let share = fair_share(self.sites.values().map(|site| site.usage.bytes).collect(), bytes_max);
        let mut eviction = Eviction { first: self.offsets.end, ..Eviction::default() };
        let mut work_bytes = 0;
        for (name, Site { usage, recent }) in &self.sites {
            let mut cut = Cut { left: usage.bytes, share, floor: 0 };
            if cut.is_needed() && work_bytes < WORK_BYTES {
                cut.share = share.max(usage.bytes.saturating_sub(WORK_BYTES - work_bytes));
                store.with_packed(self.group, self.log, &mut |packed| {
                    for portion in packed.portions(name, self.floor(name))? {
                        let portion = portion?;
                        if portion.offsets.end > self.packed_end || !cut.take(&portion) {
                            break;
                        }
                    }
                    Ok(())
                })?;
                let _ = recent.iter().all(|portion| cut.take(portion));
                work_bytes += usage.bytes - cut.left;
                eviction.floors.insert(name.clone(), Floor { offset: cut.floor, is_eviction: true });
            }
            eviction.first = eviction.first.min(usage.first.max(cut.floor));
            eviction.bytes += cut.left;
        }
        Ok(Some(eviction))
    }
}

/// The progress of deleting one site's oldest entries.
struct Cut {
    left: u64,
    share: u64,
    floor: u64,
}

impl Cut {
    const fn is_needed(&self) -> bool {
        self.left > self.share
    }

    /// Deletes the next portion if necessary, and returns whether it did. The rows of a block go together.
    fn take(&mut self, portion: &Portion) -> bool {
        let is_taken = self.is_needed() || portion.offsets.end <= self.floor;
        if is_taken {
            self.left = self.left.saturating_sub(portion.bytes);
            self.floor = portion.offsets.end;
        }
        is_taken
    }
}

/// Returns the largest size to which sites can be limited so that all fit into `bytes_max` (max-min fairness).
fn fair_share(mut sizes: Vec<u64>, mut bytes_max: u64) -> u64 {
    sort::by_key(&mut sizes, |size| *size);
    for (smaller, size) in sizes.iter().enumerate() {
        let share = bytes_max / (sizes.len() - smaller) as u64;
        if *size > share {
            return share;
        }
        bytes_max -= size;
    }
    u64::MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_large_sites_divide_what_the_small_ones_leave() {
        assert_eq!(fair_share(vec![900, 10, 500], 100), 45);
        assert_eq!(fair_share(vec![80, 10], 50), 40);
        assert_eq!(fair_share(vec![40, 10], 50), u64::MAX);
    }
}
