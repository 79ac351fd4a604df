//! What batches changed and the tables do not have yet.
//!
//! Only what came of them is kept: an entry that was purged since, or a value that was replaced, never gets to the tables.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::ops::Range;

use bytes::Bytes;

use super::record::Changes;
use super::runs::Place;
use super::{GroupId, Slot, StoreError, Write};

const SLOTS: usize = Slot::Part as usize + 1;

/// The Raft log among the logs. The number of an application's begins with the time of a recovery.
pub(super) const RAFT_LOG: u128 = u128::MAX;

/// An entry with its number, or why it cannot be read.
pub(super) type Found = Result<(u64, Bytes), StoreError>;

/// Changes to what is below, of all groups.
#[derive(Clone, Debug, Default)]
pub(super) struct Memtable(BTreeMap<GroupId, Delta>);

/// Changes to one group.
#[derive(Clone, Debug, Default)]
pub(super) struct Delta {
    /// Nothing is left of what is below.
    pub forgets: bool,
    slots: [Option<Bytes>; SLOTS],
    /// Of the Raft log, and of applications' logs.
    pub logs: BTreeMap<u128, Span>,
}

/// Changes to entries that have numbers.
#[derive(Clone, Debug)]
pub(super) struct Span {
    /// Those that are left of what is below.
    pub left: Range<u64>,
    pub added: BTreeMap<u64, Bytes>,
}

impl Default for Span {
    fn default() -> Self {
        Self { left: 0..u64::MAX, added: BTreeMap::new() }
    }
}

impl Memtable {
    pub(super) fn take(&mut self, (group, writes): Changes) {
        let delta = self.0.entry(group).or_default();
        writes.into_iter().for_each(|write| delta.take(write));
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = (GroupId, &Delta)> {
        self.0.iter().map(|(group, delta)| (*group, delta))
    }

    /// Whether anything of what is below goes.
    pub(super) fn removes(&self) -> bool {
        let is_cut = |span: &Span| span.left != Span::default().left;
        self.0.values().any(|delta| delta.forgets || delta.logs.values().any(is_cut))
    }

    /// A value as it is now: `None` if what is below tells, `Some(None)` if there is none.
    pub(super) fn slot(&self, group: GroupId, slot: Slot) -> Option<Option<Bytes>> {
        self.0.get(&group)?.slot(slot)
    }

    /// The applications' logs that it says something about.
    pub(super) fn logs(&self, group: GroupId) -> Vec<u128> {
        self.0.get(&group).map(|delta| delta.logs.keys().copied().collect()).unwrap_or_default()
    }

    /// Of these entries of a log, those that were added, as far as a page of so many bytes can show them, and which of those below are left.
    pub(super) fn page(&self, place: Place, asked: Range<u64>, bytes_max: usize) -> Span {
        let delta = self.0.get(&place.group);
        let span = delta.and_then(|delta| delta.logs.get(&place.log));
        let mut page = Span { left: asked, added: BTreeMap::new() };
        if let Some(Span { left, added }) = span {
            let mut bytes = 0;
            // The first that does not fit is taken as well: it says that nothing behind it belongs to the page.
            let fitting = added.range(page.left.clone()).take_while(|(_, entry)| {
                let fits = bytes <= bytes_max;
                bytes += entry.len();
                fits
            });
            page.added = fitting.map(|(number, entry)| (*number, entry.clone())).collect();
            let from = page.left.start.max(left.start);
            page.left = from..page.left.end.min(left.end).max(from);
        }
        if delta.is_some_and(|delta| delta.forgets) {
            page.left = 0..0;
        }
        page
    }

    /// The first and the last entry of a log that were added.
    pub(super) fn bounds(&self, place: Place) -> Option<(u64, u64)> {
        let added = &self.0.get(&place.group)?.logs.get(&place.log)?.added;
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
            Write::Forget => *self = Self { forgets: true, ..Self::default() },
        }
    }

    fn log(&mut self, log: u128) -> &mut Span {
        self.logs.entry(log).or_default()
    }

    /// A value as it is now: `None` if what is below tells, `Some(None)` if there is none.
    pub(super) fn slot(&self, slot: Slot) -> Option<Option<Bytes>> {
        let value = self.slots[slot as usize].clone();
        (value.is_some() || self.forgets).then_some(value)
    }

    pub(super) fn slots(&self) -> impl Iterator<Item = (u8, &Bytes)> {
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
        // One by one: a log that keeps a number of entries is trimmed with each append.
        while let Some(oldest) = self.added.first_entry().filter(|oldest| *oldest.key() < below) {
            oldest.remove();
        }
    }

    /// The entries that are there once those `below` are changed; all in order.
    pub(super) fn over(&self, below: impl Iterator<Item = Found>) -> impl Iterator<Item = Found> {
        let is_left = |found: &Found| found.as_ref().map_or(true, |(number, _)| self.left.contains(number));
        let mut below = below.filter(is_left).peekable();
        let mut added = self.added.iter().peekable();
        std::iter::from_fn(move || next(&mut below, &mut added))
    }
}

/// The next of both: an added entry takes the place of one that was there.
fn next<'a>(
    below: &mut Peekable<impl Iterator<Item = Found>>,
    added: &mut Peekable<impl Iterator<Item = (&'a u64, &'a Bytes)>>,
) -> Option<Found> {
    let Some((first_added, _)) = added.peek() else { return below.next() };
    match below.peek() {
        Some(Err(_)) => return below.next(),
        Some(Ok((number, _))) if number < first_added => return below.next(),
        Some(Ok((number, _))) if number == *first_added => drop(below.next()),
        _ => {}
    }
    added.next().map(|(number, entry)| Ok((*number, entry.clone())))
}
