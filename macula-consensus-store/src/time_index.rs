//! A sparse index of the times at which a log's captured messages were published.
//!
//! A site's backlog arrives long after its publication, so these times are not sorted. The index has the earliest and
//! latest time for each *block* of offsets, and a search skips the blocks outside its range. No command's outcome
//! depends on it, so members may have different indexes.

use std::ops::Range;

use bytes::{Buf as _, BufMut as _, Bytes};
use macula_proto::{PublicationTime, UnixMillis};
use prost::Message as _;

use crate::position::LogOffset;
use crate::shares::CAPTURED_PREFIX;

const BLOCKS_MAX: usize = 1_024;
const BLOCK_BYTES: usize = 24;

/// Number of entries in a new block.
const BLOCK_ENTRIES: u64 = 256;

/// The fields of a `CapturedEntry` by which it is searched.
#[derive(prost::Message)]
#[doc(hidden)]
pub struct SearchKey {
    #[prost(string, tag = "1")]
    pub topic: String,
    #[prost(uint64, tag = "6")]
    time: u64,
}

impl SearchKey {
    /// Returns `None` if the entry was not captured.
    pub fn of(entry: &[u8]) -> Option<Self> {
        Self::decode(entry.strip_prefix(CAPTURED_PREFIX)?).ok()
    }

    /// Returns the time of publication, or `appended` if an older release has captured the entry.
    pub fn time(&self, appended: UnixMillis) -> UnixMillis {
        PublicationTime::from_wire(self.time).map_or(appended, |time| time.at)
    }
}

/// The blocks in order. Each begins where the previous one ends.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TimeIndex(Vec<Block>);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Block {
    end: u64,
    earliest: u64,
    latest: u64,
}

impl TimeIndex {
    /// Adds the entry at `offset`, which follows all others.
    pub fn push(&mut self, offset: LogOffset, published: UnixMillis, appended: UnixMillis) {
        if self.0.is_empty() && offset.0 > 0 {
            // An older release may have applied the earlier entries.
            self.0.push(Block { end: offset.0, earliest: 0, latest: appended.max(published).0 });
        } else if let Some(last) = self.0.last_mut()
            && last.end.saturating_sub(1) / BLOCK_ENTRIES == offset.0 / BLOCK_ENTRIES
        {
            return last.extend(Block::of(offset, published));
        }
        if self.0.len() >= BLOCKS_MAX {
            self.merge_smallest();
        }
        self.0.push(Block::of(offset, published));
    }

    /// Merges the two neighbours with the fewest entries.
    fn merge_smallest(&mut self) {
        let entries = |second: &usize| self.0[*second].end.saturating_sub(self.0[second - 2].end);
        if let Some(second) = (2..self.0.len()).min_by_key(entries) {
            let removed = self.0.remove(second);
            self.0[second - 1].extend(removed);
        }
    }

    /// Forgets the entries before `first`.
    pub fn trim(&mut self, first: LogOffset) {
        self.0.drain(..self.0.partition_point(|block| block.end <= first.0));
    }

    /// Returns the first range within `offsets` that may have messages from `times`.
    pub fn next_range(&self, offsets: Range<u64>, times: &Range<UnixMillis>) -> Option<Range<u64>> {
        let mut start = offsets.start;
        let mut end = start;
        for block in &self.0[self.0.partition_point(|block| block.end <= offsets.start)..] {
            if block.latest < times.start.0 || block.earliest >= times.end.0 {
                if end > start {
                    return Some(start..end.min(offsets.end)).filter(|range| !range.is_empty());
                }
                start = block.end;
            }
            end = block.end;
        }
        Some(start..offsets.end).filter(|range| !range.is_empty())
    }

    /// Encodes the index for a snapshot.
    pub fn pack(&self) -> Bytes {
        let mut packed = Vec::with_capacity(self.0.len() * BLOCK_BYTES);
        for block in &self.0 {
            [block.end, block.earliest, block.latest].into_iter().for_each(|number| packed.put_u64(number));
        }
        packed.into()
    }

    /// Returns an empty index, with which everything is searched, if `packed` is invalid.
    pub fn unpack(packed: &[u8]) -> Self {
        let block = |mut it: &[u8]| Block { end: it.get_u64(), earliest: it.get_u64(), latest: it.get_u64() };
        let blocks: Vec<Block> = packed.as_chunks::<BLOCK_BYTES>().0.iter().map(|it| block(it)).collect();
        let is_valid = blocks.len() <= BLOCKS_MAX && blocks.is_sorted_by(|one, next| one.end < next.end);
        if is_valid { Self(blocks) } else { Self::default() }
    }
}

impl Block {
    const fn of(offset: LogOffset, published: UnixMillis) -> Self {
        Self { end: offset.0 + 1, earliest: published.0, latest: published.0 }
    }

    fn extend(&mut self, next: Self) {
        *self = Self {
            end: next.end,
            earliest: self.earliest.min(next.earliest),
            latest: self.latest.max(next.latest),
        };
    }
}

#[cfg(test)]
#[path = "time_index_test.rs"]
mod tests;
