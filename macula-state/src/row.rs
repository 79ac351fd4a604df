//! One element of a set, or one field of a map.

use std::mem::size_of;

use bytes::Bytes;

use crate::actor::Dot;
use crate::counter::Count;
use crate::stamp::Stamp;

pub(crate) type Key = Bytes;

/// The payload of one dot in a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Leaf {
    /// Membership of a set element.
    Present,
    /// A register value.
    Value(Box<Value>),
    /// The counter totals of one run of a node.
    Count(Box<Count>),
}

impl Leaf {
    pub(crate) fn value(stamp: Stamp, bytes: Bytes) -> Self {
        Self::Value(Box::new(Value { stamp, bytes }))
    }

    pub(crate) fn count(&self) -> Option<Count> {
        if let Self::Count(count) = self { Some(**count) } else { None }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Value {
    pub(crate) stamp: Stamp,
    pub(crate) bytes: Bytes,
}

/// The entries of one key, sorted by dot. Empty rows are not stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Row(pub(crate) Vec<(Dot, Leaf)>);

impl Row {
    pub(crate) fn dots(&self) -> impl Iterator<Item = Dot> {
        self.0.iter().map(|(dot, _)| *dot)
    }

    /// Returns the author of the first entry.
    pub(crate) fn author(&self) -> u64 {
        self.0.first().map_or(0, |(dot, _)| dot.actor.node)
    }

    pub(crate) fn has(&self, dot: &Dot) -> bool {
        self.0.binary_search_by_key(dot, |(dot, _)| *dot).is_ok()
    }

    /// Returns the exact value of a counter, which may exceed the range of `i64`.
    pub(crate) fn counted(&self) -> i128 {
        self.0.iter().filter_map(|(_, leaf)| leaf.count()).map(Count::exact).sum()
    }

    pub(crate) fn digest(&self) -> u64 {
        self.dots().fold(0, |sum, dot| sum.wrapping_add(dot.digest()))
    }

    /// Returns the approximate memory size including the key, which is also an upper bound on the encoded
    /// size.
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
