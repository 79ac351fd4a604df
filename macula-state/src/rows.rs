//! The dot store behind sets and maps: rows whose entries are tagged with the updates that created them.
//!
//! ```text
//!   key            dots
//!   "kitchen"      a.7           added by a in its seventh update
//!   "hall"         a.3  b.1      added concurrently by a and b
//!
//!   context        a: 1–7, b: 1  a.5 was seen but is in no row, so it was removed
//! ```
//!
//! Replicas are joined row by row. A dot survives if both replicas have it, or if it is not in the causal
//! context of the replica that lacks it. A removal therefore affects only observed dots, and concurrent
//! additions win. The join is commutative, associative and idempotent, so deltas can be delayed, duplicated,
//! reordered, or lost and repaired later.
//!
//! A counter in a map field is a row with one dot and one total for each run of a node. If the field is
//! removed while a node increments it, that node's entire total survives. The total of a departed node, about
//! 80 bytes, remains until the field is removed.
//!
//! A set element takes its length plus about 200 bytes in memory, and its length plus about 25 on the wire.
//! Updates do not scan the set, except once per [`Generation`] to prune actors without live dots.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::actor::{Actor, Dot};
use super::authorship::BytesByAuthor;
use super::buckets::{BUCKETS, Buckets, bucket_of};
use super::context::CausalContext;
use super::counter::{Count, OutOfRange, check_range};
use super::generation::Generation;
use super::rows_delta::{Range, RowChange, RowsDelta};
use crate::row::{Key, Leaf, Row};

/// A replica of a set or a map.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rows {
    rows: BTreeMap<Key, Row>,
    context: CausalContext,
    /// The generation up to which inactive actors have been pruned.
    settled: Generation,
    digest: u64,
    bytes: usize,
    /// The sizes of the rows, each under the author of its first entry.
    authors: BytesByAuthor,
}

impl Rows {
    /// Reassembles the rows that were loaded from the disk.
    pub(crate) fn restore(context: CausalContext, rows: impl IntoIterator<Item = (Key, Row)>) -> Self {
        let settled = context.settled();
        let mut restored = Self { context, settled, ..Self::default() };
        for (key, row) in rows {
            restored.replace(key, row);
        }
        restored
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Row> {
        self.rows.get(key)
    }

    pub(crate) const fn context(&self) -> &CausalContext {
        &self.context
    }

    pub(crate) const fn settled(&self) -> Generation {
        self.settled
    }

    /// Returns a hash of all rows and the causal context.
    pub(crate) const fn digest(&self) -> u64 {
        self.digest.wrapping_add(self.context.digest())
    }

    /// Returns the digest of each bucket. This scans all rows.
    pub(crate) fn digests(&self) -> Box<[u64; BUCKETS]> {
        let mut digests = Box::new([0_u64; BUCKETS]);
        for (key, row) in &self.rows {
            let digest = &mut digests[bucket_of(key)];
            *digest = digest.wrapping_add(row.digest());
        }
        digests
    }

    /// Returns the approximate size in memory.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes + self.context.bytes()
    }

    pub(crate) const fn authors(&self) -> &BytesByAuthor {
        &self.authors
    }

    /// Returns the rows starting at a lower bound, in key order.
    pub(crate) fn after(&self, key: Bound<&[u8]>) -> impl Iterator<Item = (&Key, &Row)> {
        self.rows.range::<[u8], _>((key, Bound::Unbounded))
    }

    /// Returns the rows whose keys start with `prefix`, in key order.
    pub(crate) fn under<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = (&'a Key, &'a Row)> {
        self.after(Bound::Included(prefix)).take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// Builds an update that replaces a row's entries with `leaf`.
    pub(crate) fn put_change(&self, actor: Actor, key: &Key, leaf: Leaf) -> RowChange {
        let old = self.rows.get(key).into_iter().flat_map(Row::dots);
        let gone = CausalContext::removed(actor.generation(), old);
        RowChange { row: Row(vec![(self.next(actor), leaf)]), gone }
    }

    /// Builds an update that removes a row's observed entries, or returns `None` if the row does not exist.
    pub(crate) fn remove_change(&self, actor: Actor, key: &Key) -> Option<RowChange> {
        let gone = CausalContext::removed(actor.generation(), self.rows.get(key)?.dots());
        Some(RowChange { row: Row::default(), gone })
    }

    /// Builds an update that adds `by` to the actor's total in a counter row. Totals from the same node's
    /// earlier runs are folded into it once they are causally stable, and therefore identical on all
    /// replicas.
    pub(crate) fn count_change(&self, actor: Actor, key: &Key, by: i64) -> Result<RowChange, OutOfRange> {
        let none = Row::default();
        let row = self.rows.get(key).unwrap_or(&none);
        check_range(row.counted(), by)?;
        let is_settled = |other: &Actor| other.generation().next().next() <= actor.generation();
        let is_own = |other: &Actor| other.is_run(&actor) || other.node == actor.node && is_settled(other);
        let own = || row.0.iter().filter(|(dot, _)| is_own(&dot.actor));
        let count = own().filter_map(|(_, leaf)| leaf.count()).try_fold(Count::from(by), Count::add)?;
        let gone = CausalContext::removed(actor.generation(), own().map(|(dot, _)| *dot));
        Ok(RowChange { row: Row(vec![(self.next(actor), Leaf::Count(Box::new(count)))]), gone })
    }

    fn next(&self, actor: Actor) -> Dot {
        Dot { actor, number: self.context.last(&actor) + 1 }
    }

    /// Joins a delta. Returns the keys of the modified rows, and whether any row or the context changed.
    pub(crate) fn join(&mut self, part: &RowsDelta) -> (Vec<Key>, bool) {
        let mut changed = Vec::new();
        let has_changed = match part {
            RowsDelta::Changed(rows) => {
                let mut has_changed = false;
                for (key, change) in rows {
                    has_changed |= self.change(key, change, &mut changed);
                }
                has_changed
            }
            RowsDelta::Range { range, rows, context } => {
                for (key, row) in rows {
                    self.join_row(key, row, |dot| context.contains(dot), &mut changed);
                }
                for key in self.missing(range, rows) {
                    self.join_row(&key, &Row::default(), |dot| context.contains(dot), &mut changed);
                }
                let put = rows.values().flat_map(Row::dots).collect();
                // The context of a partial range covers rows that were not sent, so it cannot be joined yet.
                let seen = if range.is_everything() { context } else { &CausalContext::default() };
                self.see(&put, seen)
            }
            RowsDelta::Seen(context) => self.see(&CausalContext::default(), context),
        };
        let has_changed = has_changed || !changed.is_empty();
        (changed, has_changed)
    }

    /// Applies an update to one row, and appends its key to `changed` if it was modified. Returns whether the
    /// context changed.
    pub(crate) fn change(&mut self, key: &Key, change: &RowChange, changed: &mut Vec<Key>) -> bool {
        self.join_row(key, &change.row, |dot| change.has_seen(dot), changed);
        self.see(&change.row.dots().collect(), &change.gone)
    }

    /// Returns the keys of the local rows in `range` that `theirs` lacks.
    fn missing(&self, range: &Range, theirs: &BTreeMap<Key, Row>) -> Vec<Key> {
        let own = self.rows.range::<[u8], _>(range.keys()).map(|(key, _)| key);
        own.filter(|key| range.buckets.has(bucket_of(key)) && !theirs.contains_key(*key)).cloned().collect()
    }

    fn join_row(
        &mut self,
        key: &Key,
        theirs: &Row,
        have_seen: impl Fn(&Dot) -> bool,
        changed: &mut Vec<Key>,
    ) {
        if let Some(joined) = self.joined(key, theirs, have_seen) {
            self.replace(key.clone(), joined);
            changed.push(key.clone());
        }
    }

    /// Returns the join of a row with a peer's version, or `None` if the row would not change.
    fn joined(&self, key: &Key, theirs: &Row, have_seen: impl Fn(&Dot) -> bool) -> Option<Row> {
        let none = Row::default();
        let own = self.rows.get(key).unwrap_or(&none);
        let is_new = |(dot, _): &&(Dot, Leaf)| !own.has(dot) && !self.context.contains(dot);
        let stays = |(dot, _): &&(Dot, Leaf)| theirs.has(dot) || !have_seen(dot);
        if own.0.iter().all(|leaf| stays(&leaf)) && !theirs.0.iter().any(|leaf| is_new(&leaf)) {
            return None;
        }
        let new = theirs.0.iter().filter(is_new);
        let mut joined: Vec<_> = own.0.iter().filter(stays).chain(new).cloned().collect();
        joined.sort_unstable_by_key(|(dot, _)| *dot);
        joined.shrink_to_fit();
        Some(Row(joined))
    }

    /// Estimates by how many bytes a delta would grow the rows. The result is negative if they would shrink.
    pub(crate) fn growth(&self, part: &RowsDelta) -> i64 {
        let grown = |key: &Key, joined: Option<Row>| {
            let bytes = |row: &Row| if row.0.is_empty() { 0 } else { row.bytes(key) as i64 };
            joined.map_or(0, |joined| bytes(&joined) - self.rows.get(key).map_or(0, bytes))
        };
        match part {
            RowsDelta::Changed(rows) => {
                let of = |(key, change): (&Key, &RowChange)| {
                    let joined = self.joined(key, &change.row, |dot| change.has_seen(dot));
                    grown(key, joined) + change.gone.bytes() as i64
                };
                rows.iter().map(of).sum()
            }
            RowsDelta::Range { range, rows, context } => {
                let have_seen = |dot: &Dot| context.contains(dot);
                let present = rows.iter().map(|(key, row)| grown(key, self.joined(key, row, have_seen)));
                let missing = self.missing(range, rows).into_iter();
                let gone = missing.map(|key| grown(&key, self.joined(&key, &Row::default(), have_seen)));
                present.chain(gone).sum::<i64>() + self.context_growth(context)
            }
            RowsDelta::Seen(context) => self.context_growth(context),
        }
    }

    fn context_growth(&self, other: &CausalContext) -> i64 {
        other.bytes().saturating_sub(self.context.bytes()) as i64
    }

    /// Adds inserted and observed dots to the context. New actors may make a generation stable and trigger
    /// pruning.
    fn see(&mut self, put: &CausalContext, seen: &CausalContext) -> bool {
        let actors = self.context.actors();
        let is_put = self.context.join(put);
        let is_seen = self.context.join_after(self.settled, seen);
        if self.context.actors() > actors {
            self.settle();
        }
        is_put || is_seen
    }

    fn settle(&mut self) {
        let until = self.context.settled();
        if until > self.settled {
            self.settled = until;
            let present: BTreeSet<_> = self.rows.values().flat_map(Row::dots).map(|dot| dot.actor).collect();
            self.context.forget(until, |actor| present.contains(actor));
        }
    }

    fn replace(&mut self, key: Key, row: Row) {
        if let Some(old) = self.rows.get(&key) {
            self.digest = self.digest.wrapping_sub(old.digest());
            self.bytes -= old.bytes(&key);
            self.authors.subtract(old.author(), old.bytes(&key));
        }
        if row.0.is_empty() {
            self.rows.remove(&key);
        } else {
            self.digest = self.digest.wrapping_add(row.digest());
            self.bytes += row.bytes(&key);
            self.authors.add(row.author(), row.bytes(&key));
            self.rows.insert(key, row);
        }
    }

    /// Returns the full state as a delta.
    pub(crate) fn whole(&self) -> RowsDelta {
        let range = Range::EVERYTHING;
        let context = self.context.clone();
        RowsDelta::Range { range, rows: self.rows.clone(), context }
    }

    /// Returns the next chunk of the rows in `buckets` whose keys sort after `after`. The chunk has as many
    /// rows as fit in `bytes_max`, but at least one.
    pub(crate) fn part(&self, buckets: Buckets, after: Option<Key>, bytes_max: usize) -> RowsDelta {
        let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut rows = BTreeMap::new();
        let mut bytes = 0;
        let mut until = None;
        for (key, row) in self.after(from).filter(|(key, _)| buckets.has(bucket_of(key))) {
            bytes += row.bytes(key);
            if bytes > bytes_max && !rows.is_empty() {
                until = rows.last_key_value().map(|(last, _): (&Key, &Row)| last.clone());
                break;
            }
            rows.insert(key.clone(), row.clone());
        }
        RowsDelta::Range { range: Range { buckets, after, until }, rows, context: self.context.clone() }
    }
}

#[cfg(test)]
#[path = "rows_test.rs"]
mod tests;
