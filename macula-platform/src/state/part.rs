//! What one replica of a set or a map tells another: a change, or rows that it has.
//!
//! On the wire, a change that adds an element takes the element's length and about 25 bytes, one that removes it another 20.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use super::actor::Dot;
use super::buckets::Buckets;
use super::codec::{Decode, Encode, Garbage, Reader, sorted};
use super::context::Context;
use super::counter::Count;
use super::edit::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use super::rows::{Key, Leaf, Row, Value};
use super::stamp::Stamp;

/// A change of more bytes is split.
const PIECE_BYTES_MAX: usize = 256 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RowsPart {
    /// Something changed in these rows.
    Changed(BTreeMap<Key, RowChange>),
    /// All rows that the replica has in a range, and everything that it has seen, in the range and elsewhere.
    Range { range: Range, rows: BTreeMap<Key, Row>, context: Context },
    /// The replica has seen this, and its rows were told before.
    Seen(Context),
}

/// What changed in a row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RowChange {
    /// What is there.
    pub(crate) row: Row,
    /// What is there no more.
    pub(crate) gone: Context,
}

/// Rows of some buckets, behind a key and up to another one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Range {
    pub(crate) buckets: Buckets,
    pub(crate) after: Option<Key>,
    /// `None`: there are no further ones.
    pub(crate) until: Option<Key>,
}

impl Range {
    pub(crate) const EVERYTHING: Self = Self { buckets: Buckets::ALL, after: None, until: None };

    pub(crate) fn is_everything(&self) -> bool {
        *self == Self::EVERYTHING
    }

    pub(super) fn keys(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        let after = self.after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        (after, self.until.as_deref().map_or(Bound::Unbounded, Bound::Included))
    }
}

impl RowChange {
    pub(super) fn has_seen(&self, dot: &Dot) -> bool {
        self.row.has(dot) || self.gone.contains(dot)
    }

    /// Adds what changed in the same row after this, or before.
    pub(super) fn add(&mut self, other: &Self) {
        let new = |(dot, _): &&(Dot, Leaf)| !self.has_seen(dot);
        let new: Vec<_> = other.row.0.iter().filter(new).cloned().collect();
        self.row.0.retain(|(dot, _)| !other.gone.contains(dot));
        self.row.0.extend(new);
        self.row.0.sort_unstable_by_key(|(dot, _)| *dot);
        self.gone.join(&other.gone);
    }

    fn bytes(&self, key: &Key) -> usize {
        self.row.bytes(key) + self.gone.bytes()
    }
}

impl RowsPart {
    /// Adds another change, so that both travel as one. `false` if these cannot be put together.
    pub(crate) fn add(&mut self, other: &Self) -> bool {
        let (Self::Changed(rows), Self::Changed(others)) = (self, other) else { return false };
        for (key, change) in others {
            rows.entry(key.clone()).or_default().add(change);
        }
        true
    }

    /// The same in pieces that fit into messages. Each row is in one of them.
    pub(crate) fn split(self) -> Vec<Self> {
        let rows = match self {
            Self::Changed(rows) if rows.len() > 1 => rows,
            other => return vec![other],
        };
        let mut pieces = Vec::new();
        let mut piece = BTreeMap::new();
        let mut bytes = 0;
        for (key, change) in rows {
            bytes += change.bytes(&key);
            if bytes > PIECE_BYTES_MAX && !piece.is_empty() {
                pieces.push(Self::Changed(std::mem::take(&mut piece)));
                bytes = change.bytes(&key);
            }
            piece.insert(key, change);
        }
        pieces.push(Self::Changed(piece));
        pieces
    }

    /// At most what it takes on the wire.
    pub(crate) fn bytes(&self) -> usize {
        64 + match self {
            Self::Changed(rows) => rows.iter().map(|(key, change)| change.bytes(key)).sum::<usize>(),
            Self::Range { range, rows, context } => {
                let bounds =
                    [&range.after, &range.until].into_iter().flatten().map(Bytes::len).sum::<usize>();
                bounds + rows.iter().map(|(key, row)| row.bytes(key)).sum::<usize>() + context.bytes()
            }
            Self::Seen(context) => context.bytes(),
        }
    }
}

impl Encode for Leaf {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Present => out.push(0),
            Self::Value(value) => {
                out.push(1);
                value.stamp.encode(out);
                value.bytes.encode(out);
            }
            Self::Count(count) => {
                out.push(2);
                count.up.encode(out);
                count.down.encode(out);
            }
        }
    }
}

impl Decode for Leaf {
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        Ok(match from.byte()? {
            0 => Self::Present,
            1 => {
                let stamp = Stamp::decode(from)?;
                let bytes = limited(from, VALUE_BYTES_MAX)?;
                Self::Value(Box::new(Value { stamp, bytes }))
            }
            2 => Self::Count(Box::new(Count { up: u64::decode(from)?, down: u64::decode(from)? })),
            _ => return Err(Garbage("something of an unknown kind in a row")),
        })
    }
}

/// A byte string that is no longer than any edit can make it.
fn limited(from: &mut Reader, bytes_max: usize) -> Result<Bytes, Garbage> {
    let bytes = Bytes::decode(from)?;
    if bytes.len() > bytes_max { Err(Garbage("a value or a key that is too long")) } else { Ok(bytes) }
}

/// Something in a row, with its dot.
struct Dotted(Dot, Leaf);

impl Decode for Dotted {
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        Ok(Self(Dot::decode(from)?, Leaf::decode(from)?))
    }
}

impl Encode for Row {
    fn encode(&self, out: &mut Vec<u8>) {
        (self.0.len() as u64).encode(out);
        for (dot, leaf) in &self.0 {
            dot.encode(out);
            leaf.encode(out);
        }
    }
}

impl Decode for Row {
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        let dotted: Vec<Dotted> = sorted(from, 18, |Dotted(dot, _)| dot)?;
        Ok(Self(dotted.into_iter().map(|Dotted(dot, leaf)| (dot, leaf)).collect()))
    }
}

impl Encode for RowChange {
    fn encode(&self, out: &mut Vec<u8>) {
        self.row.encode(out);
        self.gone.encode(out);
    }
}

impl Decode for RowChange {
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        let row = Row::decode(from)?;
        let gone = Context::decode(from)?;
        if row.dots().any(|dot| gone.contains(&dot)) {
            return Err(Garbage("something that is in a row and is not"));
        }
        if row.0.is_empty() && gone.is_empty() {
            return Err(Garbage("a change of nothing"));
        }
        Ok(Self { row, gone })
    }
}

/// The shortest row that has anything in it, with its key.
const ROW_BYTES_MIN: usize = 20;

fn encode_rows<R: Encode>(rows: &BTreeMap<Key, R>, out: &mut Vec<u8>) {
    (rows.len() as u64).encode(out);
    for (key, row) in rows {
        key.encode(out);
        row.encode(out);
    }
}

/// A row with its key.
struct Keyed<R>(Key, R);

impl<R: Decode> Decode for Keyed<R> {
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        Ok(Self(limited(from, KEY_BYTES_MAX)?, R::decode(from)?))
    }
}

fn decode_rows<R: Decode>(from: &mut Reader) -> Result<BTreeMap<Key, R>, Garbage> {
    let rows: Vec<Keyed<R>> = sorted(from, ROW_BYTES_MIN, |Keyed(key, _)| key)?;
    Ok(rows.into_iter().map(|Keyed(key, row)| (key, row)).collect())
}

impl Encode for Range {
    fn encode(&self, out: &mut Vec<u8>) {
        self.buckets.encode(out);
        self.after.encode(out);
        self.until.encode(out);
    }
}

impl Decode for Range {
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        let buckets = Buckets::decode(from)?;
        let after = Option::<Key>::decode(from)?;
        let until = Option::<Key>::decode(from)?;
        if until.is_some() && after >= until {
            return Err(Garbage("rows up to what lies before them"));
        }
        Ok(Self { buckets, after, until })
    }
}

impl Encode for RowsPart {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Changed(rows) => {
                out.push(0);
                encode_rows(rows, out);
            }
            Self::Range { range, rows, context } => {
                out.push(1);
                range.encode(out);
                encode_rows(rows, out);
                context.encode(out);
            }
            Self::Seen(context) => {
                out.push(2);
                context.encode(out);
            }
        }
    }
}

impl Decode for RowsPart {
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        Ok(match from.byte()? {
            0 => Self::Changed(decode_rows(from)?),
            1 => {
                let range = Range::decode(from)?;
                let rows = decode_rows::<Row>(from)?;
                let context = Context::decode(from)?;
                if !rows.values().flat_map(Row::dots).all(|dot| context.contains(&dot)) {
                    return Err(Garbage("rows with changes that their replica has not seen"));
                }
                if rows.values().any(|row| row.0.is_empty()) {
                    return Err(Garbage("a row without anything in it"));
                }
                Self::Range { range, rows, context }
            }
            2 => Self::Seen(Context::decode(from)?),
            _ => return Err(Garbage("rows of an unknown kind")),
        })
    }
}
