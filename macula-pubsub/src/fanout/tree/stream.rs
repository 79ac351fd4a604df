//! Per-publisher state: which messages have arrived, which are missing, and which peers have them.

use std::collections::{BTreeMap, BTreeSet};

use macula_proto::{NodeId, Timestamp};

use super::effect::{Gossip, HOPS_UNKNOWN, SPAN_NUMBERS_MAX, Span, StreamId};
use super::reorder::Reorder;

/// Number of recent message numbers tracked individually. Older ones count as seen.
const REMEMBERED: u64 = 1_024;

/// Maximum number of peers remembered as holders of a missing message.
const HOLDERS_MAX: usize = 6;

/// The set of message numbers received through the tree.
#[derive(Debug)]
pub(super) struct Seen {
    /// Number below which all messages count as seen.
    floor: u64,
    above: BTreeSet<u64>,
}

/// A message that is known to exist but has not arrived.
#[derive(Debug)]
pub(super) struct Missing {
    pub(super) since: Timestamp,
    /// Time of the next request.
    pub(super) due: Timestamp,
    /// Peers that announced the message, in order of announcement, with the number of requests sent to each.
    holders: Vec<(NodeId, u32)>,
}

#[derive(Debug)]
pub(super) struct Stream<M> {
    pub(super) run: u64,
    /// The `run` of the publisher's previous stream, from which delayed messages may still arrive.
    pub(super) superseded: Option<u64>,
    /// The messages received so far, or `None` until the first one arrives.
    pub(super) seen: Option<Seen>,
    pub(super) missing: BTreeMap<u64, Missing>,
    pub(super) reorder: Reorder<M>,
    /// Message number at which this node joined the stream.
    pub(super) began: u64,
    /// Arrival time of the latest message.
    pub(super) last_received: Timestamp,
    /// The neighbour that pushes this stream eagerly, or has been asked to do so.
    pub(super) parent: Option<NodeId>,
}

impl Seen {
    pub(super) fn new(floor: u64) -> Self {
        Self { floor, above: BTreeSet::new() }
    }

    pub(super) fn contains(&self, number: u64) -> bool {
        number < self.floor || self.above.contains(&number)
    }

    pub(super) fn highest(&self) -> u64 {
        self.above.last().copied().unwrap_or(self.floor.saturating_sub(1))
    }

    pub(super) fn insert(&mut self, number: u64) {
        if number >= self.floor {
            self.above.insert(number);
        }
        self.floor = self.floor.max(self.highest().saturating_sub(REMEMBERED));
        self.above = self.above.split_off(&self.floor);
        while self.above.remove(&self.floor) {
            self.floor += 1;
        }
    }
}

impl Missing {
    fn new(now: Timestamp, due: Timestamp) -> Self {
        Self { since: now, due, holders: Vec::new() }
    }

    fn held_by(&mut self, peer: NodeId) {
        let is_known = self.holders.iter().any(|(holder, _)| *holder == peer);
        if !is_known && self.holders.len() < HOLDERS_MAX {
            self.holders.push((peer, 0));
        }
    }

    /// Moves `peer` to the front of the holders, so that it is asked first.
    pub(super) fn prefer(&mut self, peer: &NodeId) {
        if let Some(at) = self.holders.iter().position(|(holder, _)| holder == peer) {
            self.holders[..=at].rotate_right(1);
        }
    }

    /// Returns the peers known to have the message.
    pub(super) fn holders(&self) -> Vec<NodeId> {
        self.holders.iter().map(|(holder, _)| *holder).collect()
    }

    /// Picks the next peer to request the message from, round-robin.
    pub(super) fn next_holder(&mut self) -> Option<NodeId> {
        let (next, asked) = self.holders.iter_mut().min_by_key(|(_, asked)| *asked)?;
        *asked += 1;
        Some(*next)
    }

    pub(super) fn forget(&mut self, peer: &NodeId) {
        self.holders.retain(|(holder, _)| holder != peer);
    }

    pub(super) fn was_asked_for(&self) -> bool {
        self.holders.iter().any(|(_, asked)| *asked > 0)
    }
}

impl<M> Stream<M> {
    pub(super) fn new(now: Timestamp, run: u64, held_max: usize) -> Self {
        Self {
            run,
            superseded: None,
            seen: None,
            missing: BTreeMap::new(),
            reorder: Reorder::new(held_max),
            began: 0,
            last_received: now,
            parent: None,
        }
    }

    pub(super) fn has(&self, number: u64) -> bool {
        self.seen.as_ref().is_some_and(|seen| seen.contains(number))
    }

    /// Returns whether an announced number is plausible for this stream and has not arrived through the tree.
    ///
    /// Direct copies do not count, because they cannot be forwarded to neighbours that depend on this node.
    pub(super) fn lacks(&self, number: u64) -> bool {
        let is_plausible = match &self.seen {
            Some(seen) => number <= seen.highest() + SPAN_NUMBERS_MAX,
            None => self.missing.is_empty() || self.missing.contains_key(&number),
        };
        is_plausible && !self.has(number)
    }

    /// Records that `holder` has missing message `number`, and schedules a request for no later than `due`.
    pub(super) fn missing_from(&mut self, now: Timestamp, number: u64, due: Timestamp, holder: NodeId) {
        let missing = self.missing.entry(number).or_insert_with(|| Missing::new(now, due));
        missing.held_by(holder);
        if !missing.was_asked_for() {
            missing.due = missing.due.min(due);
        }
    }

    /// Records a message received through the tree. Returns the earlier numbers newly found to be missing.
    pub(super) fn arrived(&mut self, gossip: &Gossip<M>, begins: u64) -> Vec<u64> {
        let number = gossip.number;
        if self.seen.is_none() {
            self.began = begins.min(number);
        }
        let seen = self.seen.get_or_insert_with(|| Seen::new(self.began));
        let highest = seen.highest();
        seen.insert(number);
        let seen: &Seen = seen;
        let earliest = (highest + 1).max(number.saturating_sub(SPAN_NUMBERS_MAX)).max(self.reorder.floor());
        self.missing.retain(|tracked, _| !seen.contains(*tracked));
        (earliest..number).filter(|gap| !self.missing.contains_key(gap) && !seen.contains(*gap)).collect()
    }

    /// Clears the parent if it is `peer`.
    pub(super) fn lose(&mut self, peer: &NodeId) {
        self.parent = self.parent.filter(|parent| parent != peer);
    }

    /// Returns the time of the next request for a missing message.
    pub(super) fn due(&self) -> Option<Timestamp> {
        self.missing.values().map(|missing| missing.due).min()
    }

    /// Returns the most recently received messages as spans.
    pub(super) fn latest(&self, stream: StreamId) -> Vec<Span> {
        let Some(seen) = &self.seen else { return Vec::new() };
        let highest = seen.highest();
        let first = self.began.max((highest + 1).saturating_sub(SPAN_NUMBERS_MAX));
        as_spans(stream, (first..=highest).filter(|number| seen.contains(*number)))
    }
}

/// Groups ascending numbers into spans.
pub(super) fn as_spans(stream: StreamId, numbers: impl IntoIterator<Item = u64>) -> Vec<Span> {
    let mut spans: Vec<Span> = Vec::new();
    for number in numbers {
        match spans.last_mut() {
            Some(span) if span.last + 1 == number => span.last = number,
            _ => spans.push(Span { stream, first: number, last: number, hops: HOPS_UNKNOWN, late: false }),
        }
    }
    spans
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn id(n: u8) -> NodeId {
        NodeId::from_bytes([n; 32])
    }

    const STREAM: StreamId = StreamId { origin: NodeId::from_bytes([1; 32]), run: 1 };

    fn gossip(number: u64) -> Gossip<()> {
        Gossip { stream: STREAM, number, since: 1, continued: false, hops: 0, answer: false, body: () }
    }

    #[test]
    fn seen_set_is_bounded() {
        let mut seen = Seen::new(5);
        for number in [7, 5, 9] {
            seen.insert(number);
        }
        let tracked: Vec<u64> = (0..12).filter(|number| seen.contains(*number)).collect();
        assert_eq!((tracked, seen.highest()), (vec![0, 1, 2, 3, 4, 5, 7, 9], 9));
        seen.insert(9_000);
        assert!(seen.contains(7_000) && !seen.contains(8_500) && seen.above.len() <= REMEMBERED as usize);
        (9_001..20_000).for_each(|number| seen.insert(number));
        assert!(seen.above.len() <= REMEMBERED as usize);
    }

    #[test]
    fn holders_are_asked_round_robin() {
        let mut missing = Missing::new(Timestamp::ZERO, Timestamp::ZERO);
        assert_eq!(missing.next_holder(), None);
        (1..20).for_each(|n| missing.held_by(id(n)));
        let asked: Vec<_> = (0..7).filter_map(|_| missing.next_holder()).collect();
        assert_eq!(asked, [1, 2, 3, 4, 5, 6, 1].map(id));
    }

    #[test]
    fn gaps_are_detected_from_stream_start() {
        let mut tracked = Stream::new(Timestamp::ZERO, 1, 10);
        assert_eq!(tracked.arrived(&gossip(5), 3), [3, 4]);
        assert_eq!(tracked.arrived(&gossip(7), 7), [6]);
        assert!(
            !tracked.lacks(2)
                && tracked.lacks(3)
                && !tracked.lacks(5)
                && tracked.lacks(200)
                && !tracked.lacks(2_000)
        );
        tracked.missing_from(Timestamp::ZERO, 3, Timestamp::ZERO + Duration::from_secs(1), id(2));
        tracked.arrived(&gossip(3), 3);
        assert!(tracked.missing.is_empty());
    }

    #[test]
    fn latest_messages_are_reported_as_spans() {
        let mut tracked = Stream::new(Timestamp::ZERO, 1, 10);
        for number in [11, 12, 14, 15] {
            tracked.arrived(&gossip(number), 11);
        }
        let latest = |tracked: &Stream<()>| -> Vec<(u64, u64)> {
            tracked.latest(STREAM).iter().map(|span| (span.first, span.last)).collect()
        };
        assert_eq!(latest(&tracked), [(11, 12), (14, 15)]);
        tracked.arrived(&gossip(1_000), 11);
        assert_eq!(latest(&tracked), [(1_000, 1_000)]);
    }
}
