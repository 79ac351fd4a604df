//! Links each message that is stored for proxies to the previous one of its topic, and of each pattern that matches it.
//!
//! A subscriber gets only some of a publisher's messages, so their positions have holes. With these links, it can record
//! exactly which messages it has had in a few [spans](Span), whichever way and in whichever order they arrive.
//!
//! A message belongs only to the series that it lists. A span therefore stays true if two names have the same id, or if
//! the publisher did not know a pattern for some time.

use std::collections::HashMap;

use bytes::{Buf as _, BufMut as _};

use crate::Span;

/// Maximum number of series per message.
pub(crate) const SERIES_MAX: usize = 8;

/// Size of an encoded [`SeriesLink`].
pub(crate) const SERIES_BYTES: usize = 8;

/// Number of series at which a tracker forgets the less recent half.
const TRACKED_MAX: usize = 57_000;

/// A link from a message to its predecessor in a *series*: the publisher's messages on one topic or pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
// tidy: allow(exhaustive): it was released as `Series`
pub struct SeriesLink {
    /// The [id](Self::id_of) of the topic or pattern.
    pub id: u32,
    /// Difference from the position of the previous message in the series, or zero if that is unknown.
    pub distance: u32,
}

/// The position of the last message in each series of one publisher's run.
#[derive(Debug, Default)]
pub(crate) struct SeriesTracker {
    last: HashMap<u32, u64>,
}

impl SeriesLink {
    /// Returns the id of the series of a topic or pattern.
    pub fn id_of(name: &str) -> u32 {
        crc32fast::hash(name.as_bytes())
    }

    /// Returns the positions up to the message's own, `position`, among which the series has no other message.
    pub fn span<S>(self, source: S, position: u64) -> Span<S> {
        Span {
            source,
            first: position.saturating_sub(self.distance.saturating_sub(1).into()),
            last: position,
        }
    }

    /// Appends the series to an encoded list.
    pub fn encode(self, list: &mut Vec<u8>) {
        list.put_u32(self.id);
        list.put_u32(self.distance);
    }

    /// Decodes a list of series.
    pub fn decode(list: &[u8]) -> impl Iterator<Item = Self> {
        let items =
            list.as_chunks::<SERIES_BYTES>().0.iter().take(SERIES_MAX).map(<[u8; SERIES_BYTES]>::as_slice);
        items.map(|mut item| Self { id: item.get_u32(), distance: item.get_u32() })
    }
}

impl SeriesTracker {
    /// Returns the encoded list for a message at `position`.
    pub(crate) fn list(&self, ids: &[u32], position: u64) -> Vec<u8> {
        let mut list = Vec::with_capacity(ids.len() * SERIES_BYTES);
        for &id in ids {
            let distance = self.last.get(&id).and_then(|last| position.checked_sub(*last)?.try_into().ok());
            SeriesLink { id, distance: distance.unwrap_or(0) }.encode(&mut list);
        }
        list
    }

    /// Records that the message at `position` was stored.
    pub(crate) fn advance(&mut self, ids: &[u32], position: u64) {
        if self.last.len() >= TRACKED_MAX {
            let mut positions: Vec<u64> = self.last.values().copied().collect();
            let median = *positions.select_nth_unstable(TRACKED_MAX / 2).1;
            self.last.retain(|_, last| *last > median);
        }
        self.last.extend(ids.iter().map(|id| (*id, position)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(tracker: &mut SeriesTracker, ids: &[u32], position: u64) -> Vec<u64> {
        let list = tracker.list(ids, position);
        tracker.advance(ids, position);
        SeriesLink::decode(&list).map(|series| series.span((), position).first).collect()
    }

    #[test]
    fn a_span_begins_after_the_previous_message_of_its_series() {
        let mut tracker = SeriesTracker::default();
        assert_eq!(store(&mut tracker, &[1, 9], 10), [10, 10]);
        assert_eq!(store(&mut tracker, &[2, 9], 20), [20, 11]);
        assert_eq!(store(&mut tracker, &[1, 9], 30), [11, 21]);
        assert_eq!(store(&mut tracker, &[1], 1 << 40), [1 << 40]);
    }

    #[test]
    fn topics_that_are_used_once_do_not_displace_a_pattern() {
        let mut tracker = SeriesTracker::default();
        store(&mut tracker, &[0], 0);
        for topic in 1..2 * TRACKED_MAX as u32 {
            let position = 2 * u64::from(topic);
            assert_eq!(store(&mut tracker, &[topic, 0], position), [position, position - 1]);
        }
        assert!(tracker.last.len() <= TRACKED_MAX);
    }
}
