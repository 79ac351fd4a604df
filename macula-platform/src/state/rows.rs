//! The kernel of sets and maps: rows that remember which changes made them.
//!
//! ```text
//!   key            dots
//!   "kitchen"      a.7           added by a, as its seventh change
//!   "hall"         a.3  b.1      added by two who did not know of each other
//!
//!   context        a: 1–7, b: 1  what was seen; a.5 was, and has no row: it was removed
//! ```
//!
//! Two replicas are joined row by row. A dot stays if both have it, or if the one without it has not seen it. So whoever removes a row
//! removes what was seen of it, and what is added at the same time stays. Joining is commutative, associative and idempotent, also with
//! parts of a replica: changes may come late, twice, in any order, or never, if something later makes up for it.
//!
//! Counters in the fields of a map are rows as well, with a dot for each run that has counted there, and its total. So if a field is removed
//! while a node counts in it, all comes back that this node has counted there. A node that has gone for good leaves its total, some 80
//! bytes, until the field is removed.
//!
//! An element of a set takes its length and about 200 bytes in memory, and its length and about 25 bytes on the wire. A change takes as
//! long for a large set as for a small one. Only once in a [`Generation`] all rows are looked through for runs that left nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::size_of;
use std::ops::Bound;

use bytes::Bytes;

use super::actor::{Actor, Dot};
use super::buckets::{BUCKETS, Buckets, bucket_of};
use super::context::Context;
use super::counter::{Count, OutOfRange, check_range};
use super::generation::Generation;
use super::part::{Range, RowChange, RowsPart};
use super::stamp::Stamp;

pub(crate) type Key = Bytes;

/// What a change put into a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Leaf {
    /// The row is there: an element of a set.
    Present,
    /// A value of a register.
    Value(Box<Value>),
    /// What a run has counted so far.
    Count(Box<Count>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Value {
    pub(crate) stamp: Stamp,
    pub(crate) bytes: Bytes,
}

impl Leaf {
    pub(crate) fn value(stamp: Stamp, bytes: Bytes) -> Self {
        Self::Value(Box::new(Value { stamp, bytes }))
    }

    pub(crate) fn count(&self) -> Option<Count> {
        if let Self::Count(count) = self { Some(**count) } else { None }
    }
}

/// What changes have put into a row, by dot. It is gone once nothing is there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Row(pub(crate) Vec<(Dot, Leaf)>);

impl Row {
    pub(crate) fn dots(&self) -> impl Iterator<Item = Dot> {
        self.0.iter().map(|(dot, _)| *dot)
    }

    pub(crate) fn has(&self, dot: &Dot) -> bool {
        self.0.binary_search_by_key(dot, |(dot, _)| *dot).is_ok()
    }

    /// The value of a counter, which may be out of its range.
    pub(crate) fn counted(&self) -> i128 {
        self.0.iter().filter_map(|(_, leaf)| leaf.count()).map(Count::exact).sum()
    }

    fn digest(&self) -> u64 {
        self.dots().fold(0, |sum, dot| sum.wrapping_add(dot.digest()))
    }

    /// About what it takes in memory with its key, and at most on the wire.
    pub(crate) fn bytes(&self, key: &Key) -> usize {
        const ROW_BYTES: usize = 3 * size_of::<Key>() + 2 * size_of::<Row>();
        let content = |(_, leaf): &(Dot, Leaf)| match leaf {
            Leaf::Present => 0,
            Leaf::Value(value) => size_of::<Value>() + value.bytes.len(),
            Leaf::Count(_) => size_of::<Count>(),
        };
        let contents = self.0.iter().map(|one| size_of::<(Dot, Leaf)>() + content(one)).sum::<usize>();
        ROW_BYTES + key.len() + contents
    }
}

/// A replica of a set or a map.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rows {
    rows: BTreeMap<Key, Row>,
    context: Context,
    /// Up to this generation it has given up the traces of runs that are gone.
    settled: Generation,
    digest: u64,
    bytes: usize,
}

impl Rows {
    /// What was on a disk.
    pub(crate) fn restore(context: Context, rows: impl IntoIterator<Item = (Key, Row)>) -> Self {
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

    pub(crate) const fn context(&self) -> &Context {
        &self.context
    }

    pub(crate) const fn settled(&self) -> Generation {
        self.settled
    }

    /// Tells whether two replicas are equal.
    pub(crate) const fn digest(&self) -> u64 {
        self.digest.wrapping_add(self.context.digest())
    }

    /// The same for the rows of each bucket. It looks at all rows.
    pub(crate) fn digests(&self) -> Box<[u64; BUCKETS]> {
        let mut digests = Box::new([0_u64; BUCKETS]);
        for (key, row) in &self.rows {
            let digest = &mut digests[bucket_of(key)];
            *digest = digest.wrapping_add(row.digest());
        }
        digests
    }

    /// About what it takes in memory.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes + self.context.bytes()
    }

    /// Rows behind a key, in order.
    pub(crate) fn after(&self, key: Bound<&[u8]>) -> impl Iterator<Item = (&Key, &Row)> {
        self.rows.range::<[u8], _>((key, Bound::Unbounded))
    }

    /// Rows of which the keys begin so, in order.
    pub(crate) fn under<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = (&'a Key, &'a Row)> {
        self.after(Bound::Included(prefix)).take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// The change that puts something into a row, in place of what is there.
    pub(crate) fn putting(&self, actor: Actor, key: &Key, leaf: Leaf) -> RowChange {
        let old = self.rows.get(key).into_iter().flat_map(Row::dots);
        let gone = Context::removed(actor.generation(), old);
        RowChange { row: Row(vec![(self.next(actor), leaf)]), gone }
    }

    /// The change that removes what was seen of a row; `None` if there is nothing.
    pub(crate) fn removing(&self, actor: Actor, key: &Key) -> Option<RowChange> {
        let gone = Context::removed(actor.generation(), self.rows.get(key)?.dots());
        Some(RowChange { row: Row::default(), gone })
    }

    /// The change that counts in a row. A run has one total there. It takes over those of its node's earlier runs once they are settled: then
    /// all replicas have the same of them.
    pub(crate) fn counting(&self, actor: Actor, key: &Key, by: i64) -> Result<RowChange, OutOfRange> {
        let none = Row::default();
        let row = self.rows.get(key).unwrap_or(&none);
        check_range(row.counted(), by)?;
        let is_settled = |other: &Actor| other.generation().next().next() <= actor.generation();
        let is_own = |other: &Actor| other.is_run(&actor) || other.node == actor.node && is_settled(other);
        let own = || row.0.iter().filter(|(dot, _)| is_own(&dot.actor));
        let count = own().filter_map(|(_, leaf)| leaf.count()).try_fold(Count::from(by), Count::add)?;
        let gone = Context::removed(actor.generation(), own().map(|(dot, _)| *dot));
        Ok(RowChange { row: Row(vec![(self.next(actor), Leaf::Count(Box::new(count)))]), gone })
    }

    fn next(&self, actor: Actor) -> Dot {
        Dot { actor, number: self.context.last(&actor) + 1 }
    }

    /// Takes over what another replica knows. Returns the keys of the rows that are different, and whether anything is.
    pub(crate) fn join(&mut self, part: &RowsPart) -> (Vec<Key>, bool) {
        let mut changed = Vec::new();
        let is_news = match part {
            RowsPart::Changed(rows) => {
                let mut is_news = false;
                for (key, change) in rows {
                    is_news |= self.change(key, change, &mut changed);
                }
                is_news
            }
            RowsPart::Range { range, rows, context } => {
                for (key, row) in rows {
                    self.join_row(key, row, |dot| context.contains(dot), &mut changed);
                }
                for key in self.missing(range, rows) {
                    self.join_row(&key, &Row::default(), |dot| context.contains(dot), &mut changed);
                }
                let put = rows.values().flat_map(Row::dots).collect();
                // Of a part, the other replica has seen more than it tells.
                let seen = if range.is_everything() { context } else { &Context::default() };
                self.see(&put, seen)
            }
            RowsPart::Seen(context) => self.see(&Context::default(), context),
        };
        let is_news = is_news || !changed.is_empty();
        (changed, is_news)
    }

    /// Changes one row, and adds its key if it is different. Returns whether the context is.
    pub(crate) fn change(&mut self, key: &Key, change: &RowChange, changed: &mut Vec<Key>) -> bool {
        self.join_row(key, &change.row, |dot| change.has_seen(dot), changed);
        self.see(&change.row.dots().collect(), &change.gone)
    }

    /// The rows of a range that another replica does not have.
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

    /// What becomes of a row that is joined with that of another replica; `None` if it stays as it is.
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

    /// About how many bytes more it takes once a part is joined; less than 0 if more goes than comes.
    pub(crate) fn growth(&self, part: &RowsPart) -> i64 {
        let grown = |key: &Key, joined: Option<Row>| {
            let bytes = |row: &Row| if row.0.is_empty() { 0 } else { row.bytes(key) as i64 };
            joined.map_or(0, |joined| bytes(&joined) - self.rows.get(key).map_or(0, bytes))
        };
        match part {
            RowsPart::Changed(rows) => {
                let of = |(key, change): (&Key, &RowChange)| {
                    let joined = self.joined(key, &change.row, |dot| change.has_seen(dot));
                    grown(key, joined) + change.gone.bytes() as i64
                };
                rows.iter().map(of).sum()
            }
            RowsPart::Range { range, rows, context } => {
                let have_seen = |dot: &Dot| context.contains(dot);
                let there = rows.iter().map(|(key, row)| grown(key, self.joined(key, row, have_seen)));
                let missing = self.missing(range, rows).into_iter();
                let gone = missing.map(|key| grown(&key, self.joined(&key, &Row::default(), have_seen)));
                there.chain(gone).sum::<i64>() + self.context_growth(context)
            }
            RowsPart::Seen(context) => self.context_growth(context),
        }
    }

    fn context_growth(&self, other: &Context) -> i64 {
        other.bytes().saturating_sub(self.context.bytes()) as i64
    }

    /// Notes changes that put something there, and others that were seen. If that brings new runs, those that are long gone may be forgotten.
    fn see(&mut self, put: &Context, seen: &Context) -> bool {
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
            let there: BTreeSet<_> = self.rows.values().flat_map(Row::dots).map(|dot| dot.actor).collect();
            self.context.forget(until, |actor| there.contains(actor));
        }
    }

    fn replace(&mut self, key: Key, row: Row) {
        if let Some(old) = self.rows.get(&key) {
            self.digest = self.digest.wrapping_sub(old.digest());
            self.bytes -= old.bytes(&key);
        }
        if row.0.is_empty() {
            self.rows.remove(&key);
        } else {
            self.digest = self.digest.wrapping_add(row.digest());
            self.bytes += row.bytes(&key);
            self.rows.insert(key, row);
        }
    }

    /// All of it.
    pub(crate) fn whole(&self) -> RowsPart {
        let range = Range::EVERYTHING;
        let context = self.context.clone();
        RowsPart::Range { range, rows: self.rows.clone(), context }
    }

    /// The rows of these buckets behind a key, as many as fit, but one at least.
    pub(crate) fn part(&self, buckets: Buckets, after: Option<Key>, bytes_max: usize) -> RowsPart {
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
        RowsPart::Range { range: Range { buckets, after, until }, rows, context: self.context.clone() }
    }
}

#[cfg(test)]
#[path = "rows_test.rs"]
mod tests;
