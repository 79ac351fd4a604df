//! In-memory overlay of the changes that have not reached the tables yet.
//!
//! Only the net effect is retained, so entries that were purged and values that were overwritten in the
//! meantime are never written to the tables.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::ops::Range;

use bytes::Bytes;

use crate::record::Changes;
use crate::shares::described_log;
use crate::{GroupId, Slot, StoreError, Write};

const SLOTS: usize = Slot::Part as usize + 1;

/// Log id of the Raft log. The high bits of an application log's id hold an epoch, which is a Unix time, so
/// the two never collide.
pub(crate) const RAFT_LOG: u128 = u128::MAX;

/// Returns whether `log` holds the rules of another.
pub(crate) const fn is_rules_log(log: u128) -> bool {
    log != RAFT_LOG && log != described_log(log)
}

/// Result of reading one entry, paired with its index.
pub(crate) type EntryResult = Result<(u64, Bytes), StoreError>;

/// Pending changes of all groups.
#[derive(Clone, Debug, Default)]
pub(crate) struct Memtable(BTreeMap<GroupId, Delta>);

/// Pending changes of one group.
#[derive(Clone, Debug, Default)]
pub(crate) struct Delta {
    /// Whether the group's data in the tables is deleted.
    pub is_cleared: bool,
    slots: [Option<Bytes>; SLOTS],
    /// Changes to the Raft log and to application logs, by log id.
    pub logs: BTreeMap<u128, Span>,
}

/// Pending changes of one log.
#[derive(Clone, Debug)]
pub(crate) struct Span {
    /// Range of the entries in the tables that are still valid.
    pub left: Range<u64>,
    pub added: BTreeMap<u64, Bytes>,
}

impl Default for Span {
    fn default() -> Self {
        Self { left: 0..u64::MAX, added: BTreeMap::new() }
    }
}

impl Memtable {
    pub(crate) fn take(&mut self, (group, writes): Changes) {
        let delta = self.0.entry(group).or_default();
        writes.into_iter().for_each(|write| delta.take(write));
    }

    pub(crate) fn groups(&self) -> impl Iterator<Item = (GroupId, &Delta)> {
        self.0.iter().map(|(group, delta)| (*group, delta))
    }

    /// Returns whether the changes delete anything from the tables.
    pub(crate) fn removes(&self) -> bool {
        let is_cut = |span: &Span| span.left != Span::default().left;
        self.0.values().any(|delta| delta.is_cleared || delta.logs.values().any(is_cut))
    }

    /// Returns whether the changes include new rules for a log.
    pub(crate) fn has_rules(&self) -> bool {
        let is_new = |(log, span): (&u128, &Span)| is_rules_log(*log) && !span.added.is_empty();
        self.0.values().any(|delta| delta.logs.iter().any(is_new))
    }

    /// Returns the value of a slot: `None` if the tables must be consulted, and `Some(None)` if it was
    /// deleted.
    pub(crate) fn slot(&self, group: GroupId, slot: Slot) -> Option<Option<Bytes>> {
        self.0.get(&group)?.slot(slot)
    }

    /// Returns the ids of the group's logs that have pending changes.
    pub(crate) fn logs(&self, group: GroupId) -> Vec<u128> {
        self.0.get(&group).map(|delta| delta.logs.keys().copied().collect()).unwrap_or_default()
    }

    /// Returns the changes within `range`, with only as many added entries as a page of `bytes_max` needs.
    pub(crate) fn page(&self, key: LogKey, range: Range<u64>, bytes_max: usize) -> Span {
        let delta = self.0.get(&key.group);
        let span = delta.and_then(|delta| delta.logs.get(&key.log));
        let mut page = Span { left: range, added: BTreeMap::new() };
        if let Some(Span { left, added }) = span {
            let mut bytes = 0;
            // Include the first entry that does not fit, so that the page ends there instead of continuing
            // with entries from the tables.
            let fitting = added.range(page.left.clone()).take_while(|(_, entry)| {
                let fits = bytes <= bytes_max;
                bytes += entry.len();
                fits
            });
            page.added = fitting.map(|(number, entry)| (*number, entry.clone())).collect();
            let from = page.left.start.max(left.start);
            page.left = from..page.left.end.min(left.end).max(from);
        }
        if delta.is_some_and(|delta| delta.is_cleared) {
            page.left = 0..0;
        }
        page
    }

    /// Returns the first and last index added to a log.
    pub(crate) fn bounds(&self, key: LogKey) -> Option<(u64, u64)> {
        let added = &self.0.get(&key.group)?.logs.get(&key.log)?.added;
        Some((*added.first_key_value()?.0, *added.last_key_value()?.0))
    }
}

impl Delta {
    fn take(&mut self, write: Write) {
        match write {
            Write::Set(slot, value) => self.slots[slot as usize] = Some(value),
            Write::Append(index, entry) => drop(self.log(RAFT_LOG).added.insert(index, entry)),
            Write::Truncate(from) => self.log(RAFT_LOG).truncate(from),
            Write::Purge(through) => self.log(RAFT_LOG).trim(through.saturating_add(1)),
            Write::LogPut { log, offset, entry } => drop(self.log(log).added.insert(offset, entry)),
            Write::LogTrim { log, below } => self.log(log).trim(below),
            Write::Forget => *self = Self { is_cleared: true, ..Self::default() },
        }
    }

    fn log(&mut self, log: u128) -> &mut Span {
        self.logs.entry(log).or_default()
    }

    /// See [`Memtable::slot`].
    pub(crate) fn slot(&self, slot: Slot) -> Option<Option<Bytes>> {
        let value = self.slots[slot as usize].clone();
        (value.is_some() || self.is_cleared).then_some(value)
    }

    pub(crate) fn slots(&self) -> impl Iterator<Item = (u8, &Bytes)> {
        (0..).zip(&self.slots).filter_map(|(slot, value)| Some((slot, value.as_ref()?)))
    }
}

impl Span {
    fn truncate(&mut self, from: u64) {
        self.left.end = self.left.end.min(from);
        self.added.split_off(&from);
    }

    fn trim(&mut self, below: u64) {
        self.left.start = self.left.start.max(below);
        // Remove entries individually, because a log with a retention limit is trimmed on every append.
        while let Some(oldest) = self.added.first_entry().filter(|oldest| *oldest.key() < below) {
            oldest.remove();
        }
    }

    /// Applies the changes to the entries read from the tables, preserving index order.
    pub(crate) fn over(&self, below: impl Iterator<Item = EntryResult>) -> impl Iterator<Item = EntryResult> {
        let is_left =
            |found: &EntryResult| found.as_ref().map_or(true, |(number, _)| self.left.contains(number));
        let mut below = below.filter(is_left).peekable();
        let mut added = self.added.iter().peekable();
        std::iter::from_fn(move || next(&mut below, &mut added))
    }
}

/// Returns the next entry of the merge. An added entry replaces a stored one with the same index.
fn next<'a>(
    below: &mut Peekable<impl Iterator<Item = EntryResult>>,
    added: &mut Peekable<impl Iterator<Item = (&'a u64, &'a Bytes)>>,
) -> Option<EntryResult> {
    let Some((first_added, _)) = added.peek() else { return below.next() };
    match below.peek() {
        Some(Err(_)) => return below.next(),
        Some(Ok((number, _))) if number < first_added => return below.next(),
        Some(Ok((number, _))) if number == *first_added => drop(below.next()),
        _ => {}
    }
    added.next().map(|(number, entry)| Ok((*number, entry.clone())))
}

/// Identifies a log of a group. It is the key prefix of the log's rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogKey {
    pub group: GroupId,
    pub log: u128,
}
