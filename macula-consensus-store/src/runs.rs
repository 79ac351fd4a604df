//! Storage of log entries in the tables. A run of consecutive entries shares one row.
//!
//! ```text
//!   group, log, 100 ─▶ checksum │ length, entry 100 │ length, entry 101 │ …        up to RUN_BYTES
//!   group, log, 187 ─▶ …
//! ```
//!
//! With one row per entry, sorting rows into redb's 4 KiB pages would dominate both I/O and CPU time.

use std::ops::Range;

use bytes::{Buf as _, Bytes};
use redb::{ReadableTable, Table, TableDefinition};

use crate::frame::{open, seal};
use crate::memtable::{EntryResult, LogKey, Span};
use crate::{StoreError, failure};

pub(crate) type RunKey = (u128, u128, u64);

pub(crate) const RUNS: TableDefinition<'static, RunKey, &'static [u8]> = TableDefinition::new("runs");

/// Maximum size of a row, unless a single entry is larger. With redb's overhead, it fills eight pages.
const RUN_BYTES: usize = 32 * 1024 - 256;

type Run = Vec<(u64, Bytes)>;

impl LogKey {
    const fn row(self, first: u64) -> RunKey {
        (self.group.0, self.log, first)
    }

    pub(crate) const fn sealed(self, first: u64) -> [u64; 3] {
        [(self.log >> 64) as u64, self.log as u64, first]
    }

    /// Verifies and decodes the row that starts at index `first`.
    pub(crate) fn open(self, first: u64, sealed: &[u8]) -> Result<Run, StoreError> {
        let mut run = open(&self.sealed(first), sealed)?;
        let mut entries = Vec::new();
        while let Ok(length) = run.try_get_u32_le() {
            let length = length as usize;
            if length > run.len() {
                return Err(StoreError::Damaged("a row of log entries is truncated".into()));
            }
            entries.push((first + entries.len() as u64, run.split_to(length)));
        }
        Ok(entries)
    }

    /// Returns the last row that starts before `end`.
    fn last_run(
        self,
        table: &impl ReadableTable<RunKey, &'static [u8]>,
        end: u64,
    ) -> Result<Option<Run>, StoreError> {
        let mut rows = table.range(self.row(0)..self.row(end)).map_err(failure)?;
        let Some((row, run)) = rows.next_back().transpose().map_err(failure)? else { return Ok(None) };
        self.open(row.value().2, run.value()).map(Some)
    }

    /// Returns a lazy iterator over a range of entries.
    pub(crate) fn entries(
        self,
        table: &impl ReadableTable<RunKey, &'static [u8]>,
        entries: Range<u64>,
    ) -> Result<impl Iterator<Item = EntryResult>, StoreError> {
        // The range may start in the middle of a row.
        let before = self.last_run(table, entries.start)?.unwrap_or_default();
        let rows = table.range(self.row(entries.start)..self.row(entries.end)).map_err(failure)?;
        let behind = rows.flat_map(move |row| {
            let run = row.map_err(failure).and_then(|(row, run)| self.open(row.value().2, run.value()));
            let (run, error) = run.map_or_else(|error| (Vec::new(), Some(error)), |run| (run, None));
            run.into_iter().map(Ok).chain(error.map(Err))
        });
        let is_in_range =
            move |found: &EntryResult| found.as_ref().map_or(true, |(number, _)| entries.contains(number));
        Ok(before.into_iter().map(Ok).chain(behind).filter(is_in_range))
    }

    /// Returns the index of the last entry in a range.
    pub(crate) fn last(
        self,
        table: &impl ReadableTable<RunKey, &'static [u8]>,
        entries: Range<u64>,
    ) -> Result<Option<u64>, StoreError> {
        let run = self.last_run(table, entries.end)?.unwrap_or_default();
        Ok(run.into_iter().map(|(number, _)| number).rfind(|number| entries.contains(number)))
    }

    /// Deletes a range of entries, splitting the rows at its ends.
    pub(crate) fn clear(
        self,
        table: &mut Table<'_, RunKey, &'static [u8]>,
        entries: Range<u64>,
    ) -> Result<(), StoreError> {
        if entries.is_empty() {
            return Ok(());
        }
        for at in [entries.start, entries.end] {
            let run = self.last_run(table, at)?.unwrap_or_default();
            let (before, behind) = run.split_at(run.partition_point(|(number, _)| *number < at));
            if !behind.is_empty() {
                self.write(table, before.iter().cloned().map(Ok))?;
                self.write(table, behind.iter().cloned().map(Ok))?;
            }
        }
        let rows = self.row(entries.start)..self.row(entries.end);
        table.retain_in(rows, |_, _| false).map_err(failure)
    }

    /// Writes sorted entries into a range that is currently empty.
    fn write(
        self,
        table: &mut Table<'_, RunKey, &'static [u8]>,
        entries: impl Iterator<Item = EntryResult>,
    ) -> Result<(), StoreError> {
        let mut run = Vec::new();
        let mut first = 0;
        let mut next = 0;
        let mut put = |first: u64, run: &[u8]| -> Result<(), StoreError> {
            let sealed = seal(&self.sealed(first), run);
            table.insert(self.row(first), sealed.as_slice()).map(drop).map_err(failure)
        };
        for entry in entries {
            let (number, entry) = entry?;
            if !run.is_empty() && (number != next || run.len() + 4 + entry.len() > RUN_BYTES) {
                put(first, &run)?;
                run.clear();
            }
            if run.is_empty() {
                first = number;
            }
            // The cast cannot truncate, since an entry that large would not have fit in the journal or in a
            // frame.
            run.extend((entry.len() as u32).to_le_bytes());
            run.extend(&entry);
            next = number + 1;
        }
        if run.is_empty() { Ok(()) } else { put(first, &run) }
    }

    /// Applies a log's pending changes to the table.
    pub(crate) fn change(
        self,
        table: &mut Table<'_, RunKey, &'static [u8]>,
        span: &Span,
    ) -> Result<(), StoreError> {
        self.clear(table, 0..span.left.start)?;
        self.clear(table, span.left.end..u64::MAX)?;
        let (Some((first, _)), Some((last, _))) = (span.added.first_key_value(), span.added.last_key_value())
        else {
            return Ok(());
        };
        let range = *first..last + 1;
        let below: Vec<EntryResult> = self.entries(table, range.clone())?.collect();
        if !below.is_empty() {
            self.clear(table, range)?;
        }
        self.write(table, span.over(below.into_iter()))
    }
}
