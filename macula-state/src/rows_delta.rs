//! Deltas of sets and maps, and their encoding.
//!
//! Adding an element costs its length plus about 25 bytes on the wire. Removing one costs another 20.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use super::actor::Dot;
use super::buckets::Buckets;
use super::codec::{Decode, DecodeError, Encode, Reader, sorted};
use super::context::CausalContext;
use super::counter::Count;
use super::stamp::Stamp;
use crate::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::row::{Key, Leaf, Row, Value};

/// Size above which a delta is split.
const CHUNK_BYTES_MAX: usize = 256 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RowsDelta {
    /// Updates to individual rows.
    Changed(BTreeMap<Key, RowChange>),
    /// All of the sender's rows in a range, with its entire causal context.
    Range { range: Range, rows: BTreeMap<Key, Row>, context: CausalContext },
    /// The sender's causal context without any rows. It must be sent after all the rows that it covers.
    Seen(CausalContext),
}

/// An update to one row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RowChange {
    /// The added entries.
    pub(crate) row: Row,
    /// The dots of the removed entries.
    pub(crate) gone: CausalContext,
}

/// The rows in a set of buckets whose keys are greater than `after` and at most `until`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Range {
    pub(crate) buckets: Buckets,
    pub(crate) after: Option<Key>,
    /// `None` if the range extends to the last row.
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

    /// Merges another update to the same row. The order of the two does not matter.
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

impl RowsDelta {
    /// Coalesces another delta into this one. Returns `false` unless both are row updates.
    pub(crate) fn add(&mut self, other: &Self) -> bool {
        let (Self::Changed(rows), Self::Changed(others)) = (self, other) else { return false };
        for (key, change) in others {
            rows.entry(key.clone()).or_default().add(change);
        }
        true
    }

    /// Splits the delta into chunks that fit in a message, without splitting any row.
    pub(crate) fn split(self) -> Vec<Self> {
        let rows = match self {
            Self::Changed(rows) if rows.len() > 1 => rows,
            other => return vec![other],
        };
        let mut chunks = Vec::new();
        let mut chunk = BTreeMap::new();
        let mut bytes = 0;
        for (key, change) in rows {
            bytes += change.bytes(&key);
            if bytes > CHUNK_BYTES_MAX && !chunk.is_empty() {
                chunks.push(Self::Changed(std::mem::take(&mut chunk)));
                bytes = change.bytes(&key);
            }
            chunk.insert(key, change);
        }
        chunks.push(Self::Changed(chunk));
        chunks
    }

    /// Returns an upper bound on the encoded size.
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
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match from.byte()? {
            0 => Self::Present,
            1 => {
                let stamp = Stamp::decode(from)?;
                let bytes = limited(from, VALUE_BYTES_MAX)?;
                Self::Value(Box::new(Value { stamp, bytes }))
            }
            2 => Self::Count(Box::new(Count { up: u64::decode(from)?, down: u64::decode(from)? })),
            _ => return Err(DecodeError("unknown row entry type")),
        })
    }
}

/// Reads a byte string of at most `bytes_max` bytes.
fn limited(from: &mut Reader, bytes_max: usize) -> Result<Bytes, DecodeError> {
    let bytes = Bytes::decode(from)?;
    if bytes.len() > bytes_max { Err(DecodeError("key or value too long")) } else { Ok(bytes) }
}

/// A row entry with its dot.
struct Dotted(Dot, Leaf);

impl Decode for Dotted {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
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
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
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
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        let row = Row::decode(from)?;
        let gone = CausalContext::decode(from)?;
        if row.dots().any(|dot| gone.contains(&dot)) {
            return Err(DecodeError("dot is both added and removed"));
        }
        if row.0.is_empty() && gone.is_empty() {
            return Err(DecodeError("empty row update"));
        }
        Ok(Self { row, gone })
    }
}

/// Minimum encoded size of a non-empty row, including its key.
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
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self(limited(from, KEY_BYTES_MAX)?, R::decode(from)?))
    }
}

fn decode_rows<R: Decode>(from: &mut Reader) -> Result<BTreeMap<Key, R>, DecodeError> {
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
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        let buckets = Buckets::decode(from)?;
        let after = Option::<Key>::decode(from)?;
        let until = Option::<Key>::decode(from)?;
        if until.is_some() && after >= until {
            return Err(DecodeError("row range ends before it starts"));
        }
        Ok(Self { buckets, after, until })
    }
}

impl Encode for RowsDelta {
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

impl Decode for RowsDelta {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match from.byte()? {
            0 => Self::Changed(decode_rows(from)?),
            1 => {
                let range = Range::decode(from)?;
                let rows = decode_rows::<Row>(from)?;
                let context = CausalContext::decode(from)?;
                if !rows.values().flat_map(Row::dots).all(|dot| context.contains(&dot)) {
                    return Err(DecodeError("row has a dot outside the causal context"));
                }
                if rows.values().any(|row| row.0.is_empty()) {
                    return Err(DecodeError("empty row"));
                }
                Self::Range { range, rows, context }
            }
            2 => Self::Seen(CausalContext::decode(from)?),
            _ => return Err(DecodeError("unknown row delta type")),
        })
    }
}
