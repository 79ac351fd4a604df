//! The part of a checkpoint that creates and deletes blocks.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use macula_proto::sort::{self, CollectTree as _};
use redb::{ReadableTable as _, Table, TableHandle as _, WriteTransaction};

use super::read::{read_block, rows_after, site_names};
use super::row::{Row, disk_bytes};
use super::{ENDS, ROWS, RowKey, SITES, SiteKey};
use crate::memtable::{LogKey, Memtable, RAFT_LOG, is_rules_log};
use crate::runs::{RUNS, RunKey};
use crate::shares::{STAMP_BYTES, ShareRules, described_log, rules_log, topic_of};
use crate::{GroupId, StoreError, failure, fitting};

/// Size of the entries that each site should have in a block, since fewer compress badly.
const SITE_BYTES: usize = 16 << 10;

/// Bounds of the size from which entries are packed. A block has up to twice that size.
const BLOCK_BYTES: Range<usize> = 1 << 20..8 << 20;

/// Maximum size of a row's entries, unless there is only one. A search decompresses whole rows.
const ROW_BYTES: usize = 40 << 10;

/// Size of the entries that one checkpoint packs. A log that has only just got its rules needs several.
const CHECKPOINT_BYTES: usize = 32 << 20;

/// The outcome of a checkpoint.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The logs that have further entries to pack.
    pub unfinished: Vec<LogKey>,
    /// The disk space of the deleted rows.
    pub freed_bytes: u64,
}

pub(crate) struct Packer<'a> {
    runs: Table<'a, RunKey, &'static [u8]>,
    rows: Table<'a, RowKey, &'static [u8]>,
    sites: Table<'a, SiteKey, (u64, u64)>,
    ends: Table<'a, (u128, u128), u64>,
    progress: Progress,
}

impl<'a> Packer<'a> {
    /// Updates the blocks once `changes` have been applied to the uncompressed entries, and continues with the `unfinished` logs.
    pub(crate) fn run(
        transaction: &'a WriteTransaction,
        changes: &Memtable,
        unfinished: &[LogKey],
    ) -> Result<Progress, StoreError> {
        // A store without such logs keeps the tables of earlier releases.
        if !changes.has_rules()
            && !transaction.list_tables().map_err(failure)?.any(|it| it.name() == ENDS.name())
        {
            return Ok(Progress::default());
        }
        let mut packer = Self {
            runs: transaction.open_table(RUNS).map_err(failure)?,
            rows: transaction.open_table(ROWS).map_err(failure)?,
            sites: transaction.open_table(SITES).map_err(failure)?,
            ends: transaction.open_table(ENDS).map_err(failure)?,
            progress: Progress::default(),
        };
        let mut changed = unfinished.to_vec();
        for (group, delta) in changes.groups() {
            if delta.is_cleared {
                packer.forget(group)?;
            }
            for (&log, span) in delta.logs.iter().filter(|(log, _)| **log != RAFT_LOG) {
                let key = LogKey { group, log: described_log(log) };
                if !is_rules_log(log) && span.left.start > 0 {
                    packer.trim(key, span.left.start)?;
                }
                if !changed.contains(&key) {
                    changed.push(key);
                }
            }
        }
        for key in changed {
            if let Some(rules) = packer.rules(key)? {
                packer.update(key, &rules)?;
            }
        }
        Ok(packer.progress)
    }

    fn rules(&self, key: LogKey) -> Result<Option<ShareRules>, StoreError> {
        let key = LogKey { log: rules_log(key.log), ..key };
        let Some((_, stored)) = key.entries(&self.runs, 0..1)?.next().transpose()? else { return Ok(None) };
        let rules = stored.get(STAMP_BYTES..).and_then(ShareRules::decode);
        rules.map(Some).ok_or_else(|| StoreError::Damaged("the rules of a log are malformed".into()))
    }

    fn forget(&mut self, group: GroupId) -> Result<(), StoreError> {
        let logs = self.ends.range((group.0, 0)..=(group.0, u128::MAX)).map_err(failure)?;
        let logs: Result<Vec<u128>, _> = logs.map(|item| item.map(|(key, _)| key.value().1)).collect();
        logs.map_err(failure)?.into_iter().try_for_each(|log| self.trim(LogKey { group, log }, u64::MAX))
    }

    /// Deletes the blocks that have no entry from `below` on.
    fn trim(&mut self, key: LogKey, below: u64) -> Result<(), StoreError> {
        for site in site_names(&self.sites, key)? {
            self.delete(key, &site, 0..below)?;
        }
        if below == u64::MAX {
            self.ends.remove((key.group.0, key.log)).map_err(failure)?;
        }
        Ok(())
    }

    fn update(&mut self, key: LogKey, rules: &ShareRules) -> Result<(), StoreError> {
        for (site, floor) in &rules.floors {
            self.delete(key, site, 0..floor.offset)?;
        }
        let mut end = self.ends.get((key.group.0, key.log)).map_err(failure)?.map_or(0, |end| end.value());
        self.merge_replaced(key, rules, end)?;

        let sites = site_names(&self.sites, key)?.len();
        let step_bytes = usize::try_from(rules.step_bytes).unwrap_or(usize::MAX);
        let bytes_min = (sites * SITE_BYTES).clamp(BLOCK_BYTES.start, BLOCK_BYTES.end).min(step_bytes);
        let mut packed_bytes = 0;
        loop {
            let entries = fitting(key.entries(&self.runs, end..u64::MAX)?, bytes_min * 2)?;
            let Some(next) = entries.last().map(|(last, _)| last + 1) else { break };
            let bytes: usize = entries.iter().map(|(_, entry)| entry.len()).sum();
            let has_more = key.entries(&self.runs, next..u64::MAX)?.next().is_some();
            let has_deleted = entries.iter().any(|(offset, entry)| !rules.keeps(*offset, entry));
            if bytes < bytes_min && !has_more && !has_deleted {
                break;
            }
            if packed_bytes >= CHECKPOINT_BYTES {
                self.progress.unfinished.push(key);
                break;
            }
            packed_bytes += bytes;
            end = next;
            self.insert(key, rules, end, entries)?;
            key.clear(&mut self.runs, 0..end)?;
        }
        self.ends.insert((key.group.0, key.log), end).map(drop).map_err(failure)
    }

    /// Moves the entries that were written below the `end` of the blocks into those.
    fn merge_replaced(&mut self, key: LogKey, rules: &ShareRules, end: u64) -> Result<(), StoreError> {
        loop {
            let Some((first, _)) = key.entries(&self.runs, 0..end)?.next().transpose()? else {
                return Ok(());
            };
            let sites = site_names(&self.sites, key)?;
            let selected: Vec<_> = sites.iter().map(|site| (site.as_str(), String::new())).collect();
            let block = read_block(&self.rows, key, &selected, "#", first)?;
            let block_end = block.as_ref().map_or(end, |block| block.end);
            let old = block.iter().flat_map(|block| block.within(&(0..block_end)));
            let mut entries: BTreeMap<u64, Bytes> = old.cloned().collect_tree();
            for entry in key.entries(&self.runs, 0..block_end)? {
                entries.extend([entry?]);
            }
            for site in &sites {
                self.delete(key, site, block_end - 1..block_end)?;
            }
            self.insert(key, rules, block_end, entries.into_iter().collect())?;
            key.clear(&mut self.runs, 0..block_end)?;
        }
    }

    /// Writes a block.
    fn insert(
        &mut self,
        key: LogKey,
        rules: &ShareRules,
        end: u64,
        entries: Vec<(u64, Bytes)>,
    ) -> Result<(), StoreError> {
        let kept = entries.iter().filter(|(offset, entry)| rules.keeps(*offset, entry));
        let mut sorted: Vec<_> = kept.map(|entry| (topic_of(&entry.1), entry)).collect();
        sort::by(&mut sorted, |(topic, entry), (other_topic, other)| {
            (rules.site_of(topic), topic, entry.0).cmp(&(rules.site_of(other_topic), other_topic, other.0))
        });
        for of_site in sorted.chunk_by(|(one, _), (other, _)| rules.site_of(one) == rules.site_of(other)) {
            let site = rules.site_of(of_site[0].0);
            let entries: Vec<(u64, Bytes)> = of_site.iter().map(|(_, entry)| (*entry).clone()).collect();
            let (count, mut bytes) = self.total(key, site)?;
            for (number, entries) in (0..).zip(split_evenly(&entries)) {
                let row = Row::encode(key, end, entries);
                bytes += disk_bytes(row.len());
                self.rows
                    .insert((key.group.0, key.log, site, end, number), row.as_slice())
                    .map_err(failure)?;
            }
            self.set_total(key, site, count + entries.len() as u64, bytes)?;
        }
        Ok(())
    }

    /// Deletes a site's rows in the blocks whose last offset is within `offsets`.
    fn delete(&mut self, key: LogKey, site: &str, offsets: Range<u64>) -> Result<(), StoreError> {
        let mut entries = 0;
        let mut bytes = 0;
        for row in rows_after(&self.rows, key, site, offsets.start)? {
            match row {
                Ok((end, _)) if end > offsets.end => break,
                Ok((_, row)) => {
                    entries += row.entries;
                    bytes += row.bytes;
                }
                // Readers report a damaged row. It must not stop the checkpoints, which can delete it.
                Err(StoreError::Damaged(_)) => {}
                Err(error) => return Err(error),
            }
        }
        if entries == 0 && offsets.end != u64::MAX {
            return Ok(());
        }
        let row = |end, number| (key.group.0, key.log, site, end, number);
        let rows = row(offsets.start + 1, 0)..=row(offsets.end, u32::MAX);
        self.rows.retain_in(rows, |_, _| false).map_err(failure)?;
        self.progress.freed_bytes += bytes;
        let is_empty = rows_after(&self.rows, key, site, 0)?.next().is_none();
        let (all_entries, all_bytes) = if is_empty { (0, 0) } else { self.total(key, site)? };
        self.set_total(key, site, all_entries.saturating_sub(entries), all_bytes.saturating_sub(bytes))
    }

    fn total(&self, key: LogKey, site: &str) -> Result<(u64, u64), StoreError> {
        let total = self.sites.get((key.group.0, key.log, site)).map_err(failure)?;
        Ok(total.map(|total| total.value()).unwrap_or_default())
    }

    fn set_total(&mut self, key: LogKey, site: &str, entries: u64, bytes: u64) -> Result<(), StoreError> {
        let row = (key.group.0, key.log, site);
        let set =
            if entries == 0 { self.sites.remove(row) } else { self.sites.insert(row, (entries, bytes)) };
        set.map(drop).map_err(failure)
    }
}

/// Cuts entries into rows of about the same size.
fn split_evenly(mut entries: &[(u64, Bytes)]) -> impl Iterator<Item = &[(u64, Bytes)]> {
    let bytes: usize = entries.iter().map(|(_, entry)| entry.len()).sum();
    let row_bytes = bytes.div_ceil(bytes.div_ceil(ROW_BYTES).max(1));
    std::iter::from_fn(move || {
        let mut taken = 0;
        let has_room = |(_, entry): &&(u64, Bytes)| {
            let before = taken;
            taken += entry.len();
            before == 0 || before < row_bytes
        };
        let count = entries.iter().take_while(has_room).count();
        entries.split_off(..count).filter(|row| !row.is_empty())
    })
}
