//! Reads and searches blocks.

use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use macula_proto::{UnixMillis, patterns, sort};
use parking_lot::Mutex;
use redb::{ReadOnlyTable, ReadTransaction, ReadableTable};

use super::row::Row;
use super::{ENDS, ROWS, RowKey, SITES, SiteKey, SiteTotal};
use crate::memtable::{EntryResult, LogKey};
use crate::shares::topic_of;
use crate::{StoreError, failure, found};

/// Size from which the cache drops its oldest blocks.
const CACHE_BYTES: usize = 16 << 20;

/// The pattern that selects all entries, including those without a topic.
const EVERYTHING: &str = "#";

/// The entries of one block that match a pattern.
#[derive(Debug, Default)]
pub struct Block {
    entries: Vec<(u64, Bytes)>,
    /// The offset at which the block ends.
    pub end: u64,
    /// The number of bytes that were read or decompressed.
    pub cost_bytes: usize,
}

impl Block {
    /// Returns the entries within `offsets`, in order.
    pub fn within(&self, offsets: &Range<u64>) -> &[(u64, Bytes)] {
        let index = |bound: u64| self.entries.partition_point(|(offset, _)| *offset < bound);
        self.entries.get(index(offsets.start)..index(offsets.end)).unwrap_or_default()
    }
}

/// Entries of one site that are deleted together: a row, or a single recent entry.
#[derive(Debug)]
pub(crate) struct Portion {
    pub offsets: Range<u64>,
    pub oldest: UnixMillis,
    pub entries: u64,
    pub bytes: u64,
}

/// The blocks that were read since the last checkpoint, because a reader needs many pages from each.
#[derive(Debug, Default)]
pub(crate) struct BlockCache(Mutex<VecDeque<Cached>>);

#[derive(Debug)]
struct Cached {
    key: LogKey,
    pattern: String,
    /// The offset from which this is the next block.
    from: u64,
    block: Arc<Block>,
}

impl BlockCache {
    fn get(&self, key: LogKey, pattern: &str, from: u64) -> Option<Arc<Block>> {
        let cached = self.0.lock();
        let is_wanted =
            |it: &&Cached| it.key == key && it.pattern == pattern && (it.from..it.block.end).contains(&from);
        cached.iter().rev().find(is_wanted).map(|it| it.block.clone())
    }

    fn insert(&self, new: Cached) {
        let mut cached = self.0.lock();
        // A reader seldom returns to the block that it has just finished.
        cached.retain(|it| !(it.key == new.key && it.pattern == new.pattern && it.block.end == new.from));
        cached.push_back(new);
        let bytes = |it: &Cached| it.block.cost_bytes.max(CACHE_BYTES / 64);
        while cached.len() > 1 && cached.iter().map(bytes).sum::<usize>() > CACHE_BYTES {
            cached.pop_front();
        }
    }
}

/// The blocks of one log at one moment.
pub struct PackedLog {
    key: LogKey,
    rows: ReadOnlyTable<RowKey, &'static [u8]>,
    sites: ReadOnlyTable<SiteKey, SiteTotal>,
    cache: Arc<BlockCache>,
    end: u64,
    /// Whether the memtable replaces some of the entries, as it can after a recovery.
    pub(crate) is_outdated: bool,
}

impl PackedLog {
    /// Returns `None` unless the log has had rules at a checkpoint.
    pub(crate) fn open(
        transaction: &ReadTransaction,
        key: LogKey,
        cache: Arc<BlockCache>,
    ) -> Result<Option<Self>, StoreError> {
        let Some(ends) = found(transaction.open_table(ENDS))? else { return Ok(None) };
        let Some(end) = ends.get((key.group.0, key.log)).map_err(failure)? else { return Ok(None) };
        let rows = transaction.open_table(ROWS).map_err(failure)?;
        let sites = transaction.open_table(SITES).map_err(failure)?;
        Ok(Some(Self { key, rows, sites, cache, end: end.value(), is_outdated: false }))
    }

    /// Returns the offset from which entries are not in a block.
    pub const fn end(&self) -> u64 {
        self.end
    }

    /// Returns the matches in the first block that ends after `from` and has rows of a matching site. Returns `None` if the entries
    /// from that offset on must be read instead. `prefix` is that of the log's rules.
    ///
    /// # Errors
    /// [`StoreError`] if a row is unreadable.
    pub fn search(&self, prefix: &str, pattern: &str, from: u64) -> Result<Option<Arc<Block>>, StoreError> {
        if from >= self.end || self.is_outdated {
            return Ok(None);
        }
        self.block(prefix, pattern, from).map(Some)
    }

    fn block(&self, prefix: &str, pattern: &str, from: u64) -> Result<Arc<Block>, StoreError> {
        if let Some(block) = self.cache.get(self.key, pattern, from) {
            return Ok(block);
        }
        let named = pattern.strip_prefix(prefix).and_then(|rest| rest.strip_prefix('.')?.split('.').next());
        let sites = match named.filter(|site| !is_wildcard(site)) {
            Some(site) => vec![site.to_owned()],
            None => site_names(&self.sites, self.key)?,
        };
        let selected: Vec<(&str, String)> = sites
            .iter()
            .filter_map(|site| Some((site.as_str(), topic_prefix(prefix, site, pattern)?)))
            .collect();
        let block = read_block(&self.rows, self.key, &selected, pattern, from)?;
        let block = Arc::new(block.unwrap_or_else(|| Block { end: self.end, ..Block::default() }));
        self.cache.insert(Cached { key: self.key, pattern: pattern.to_owned(), from, block: block.clone() });
        Ok(block)
    }

    /// Returns a lazy iterator over a range of entries.
    pub(crate) fn entries(&self, offsets: Range<u64>) -> impl Iterator<Item = EntryResult> {
        let mut offsets = offsets.start..offsets.end.min(self.end);
        let mut current = Arc::<Block>::default();
        std::iter::from_fn(move || {
            while !offsets.is_empty() {
                if let Some(entry) = current.within(&offsets).first() {
                    offsets.start = entry.0 + 1;
                    return Some(Ok(entry.clone()));
                }
                offsets.start = offsets.start.max(current.end);
                if offsets.is_empty() {
                    break;
                }
                match self.block("", EVERYTHING, offsets.start) {
                    Ok(block) => current = block,
                    Err(error) => {
                        offsets.start = offsets.end;
                        return Some(Err(error));
                    }
                }
            }
            None
        })
    }

    /// Returns each site with the number of its entries and their disk space.
    pub(crate) fn totals(&self) -> Result<Vec<(String, SiteTotal)>, StoreError> {
        site_totals(&self.sites, self.key)
    }

    /// Returns a site's rows in the blocks that end after `from`, oldest first.
    pub(crate) fn portions(
        &self,
        site: &str,
        from: u64,
    ) -> Result<impl Iterator<Item = Result<Portion, StoreError>>, StoreError> {
        let rows = rows_after(&self.rows, self.key, site, from)?;
        Ok(rows.map(|row| {
            let (end, Row { first, oldest, entries, bytes, .. }) = row?;
            Ok(Portion { offsets: first..end, oldest, entries, bytes })
        }))
    }
}

impl fmt::Debug for PackedLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PackedLog").field("key", &self.key).field("end", &self.end).finish_non_exhaustive()
    }
}

/// Returns a site's rows in the blocks that end after `from`, each with that end.
pub(super) fn rows_after<'a, T: ReadableTable<RowKey, &'static [u8]>>(
    rows: &'a T,
    key: LogKey,
    site: &str,
    from: u64,
) -> Result<impl Iterator<Item = Result<(u64, Row), StoreError>> + use<'a, T>, StoreError> {
    let row = |end, number| (key.group.0, key.log, site, end, number);
    let range = rows.range(row(from.saturating_add(1), 0)..=row(u64::MAX, u32::MAX)).map_err(failure)?;
    Ok(range.map(move |item| {
        let (row, sealed) = item.map_err(failure)?;
        let end = row.value().3;
        Ok((end, Row::open(key, end, sealed.value())?))
    }))
}

pub(super) fn site_totals(
    sites: &impl ReadableTable<SiteKey, SiteTotal>,
    key: LogKey,
) -> Result<Vec<(String, SiteTotal)>, StoreError> {
    let mut totals = Vec::new();
    for item in sites.range((key.group.0, key.log, "")..(key.group.0, key.log + 1, "")).map_err(failure)? {
        let (site, total) = item.map_err(failure)?;
        totals.push((site.value().2.to_owned(), total.value()));
    }
    Ok(totals)
}

pub(super) fn site_names(
    sites: &impl ReadableTable<SiteKey, SiteTotal>,
    key: LogKey,
) -> Result<Vec<String>, StoreError> {
    Ok(site_totals(sites, key)?.into_iter().map(|(site, _)| site).collect())
}

/// Reads the first block that ends after `from` and has rows of the `selected` sites. Each comes with the prefix of its matching topics.
pub(super) fn read_block(
    rows: &impl ReadableTable<RowKey, &'static [u8]>,
    key: LogKey,
    selected: &[(&str, String)],
    pattern: &str,
    from: u64,
) -> Result<Option<Block>, StoreError> {
    let mut ends = Vec::new();
    for (site, _) in selected {
        ends.push(rows_after(rows, key, site, from)?.next().transpose()?.map(|(end, _)| end));
    }
    let Some(end) = ends.iter().flatten().copied().min() else { return Ok(None) };
    let mut block = Block { end, ..Block::default() };
    for ((site, topics), _) in selected.iter().zip(ends).filter(|(_, first)| *first == Some(end)) {
        for row in rows_after(rows, key, site, from)? {
            let (row_end, row) = row?;
            if row_end != end {
                break;
            }
            block.cost_bytes += row.bytes as usize;
            if !row.may_have(topics) {
                continue;
            }
            for (offset, entry) in row.entries(end)? {
                block.cost_bytes += entry.len();
                let topic = topic_of(&entry);
                if pattern == EVERYTHING
                    || (topic.starts_with(topics.as_str()) && patterns::matches(pattern, topic))
                {
                    block.entries.push((offset, entry));
                }
            }
        }
    }
    sort::by_key(&mut block.entries, |(offset, _)| *offset);
    Ok(Some(block))
}

fn is_wildcard(segment: &str) -> bool {
    matches!(segment, "*" | "#")
}

/// Returns the text with which a site's topics start if they match `pattern`, or `None` if none does.
fn topic_prefix(prefix: &str, site: &str, pattern: &str) -> Option<String> {
    let mut segments = pattern.split('.');
    let mut levels = Vec::new();
    if !site.is_empty() {
        for level in prefix.split('.').chain([site]) {
            match segments.next()? {
                "#" => return Some(String::new()),
                segment if segment == "*" || segment == level => levels.push(level),
                _ => return None,
            }
        }
    }
    levels.extend(segments.take_while(|segment| !is_wildcard(segment)));
    Some(levels.join("."))
}
