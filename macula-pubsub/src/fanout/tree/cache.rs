//! Cache of messages that neighbours may request, bounded by count, size and age.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use macula_proto::Timestamp;

use super::effect::{Body, Gossip, SPAN_NUMBERS_MAX, StreamId};

#[derive(Debug)]
pub(crate) struct Cache<M> {
    messages: BTreeMap<(StreamId, u64), Gossip<M>>,
    /// Insertion times, oldest first.
    ages: VecDeque<(Timestamp, StreamId, u64)>,
    bytes: usize,
    messages_max: usize,
    bytes_max: usize,
    ttl: Duration,
}

impl<M: Body> Cache<M> {
    pub(crate) fn new(messages_max: usize, bytes_max: usize, ttl: Duration) -> Self {
        Self {
            messages: BTreeMap::new(),
            ages: VecDeque::new(),
            bytes: 0,
            messages_max: messages_max.max(1),
            bytes_max,
            ttl,
        }
    }

    pub(crate) fn put(&mut self, now: Timestamp, gossip: Gossip<M>) {
        let stream = gossip.stream;
        let number = gossip.number;
        if self.messages.contains_key(&(stream, number)) {
            return;
        }
        self.bytes += gossip.body.bytes();
        self.messages.insert((stream, number), gossip);
        self.ages.push_back((now, stream, number));
        while self.exceeds_limits(now) {
            self.drop_oldest();
        }
    }

    pub(crate) fn get(&self, stream: StreamId, number: u64) -> Option<&Gossip<M>> {
        self.messages.get(&(stream, number))
    }

    /// Iterates over the messages inserted no more than `within` ago, newest first. Yields no more than fit
    /// in one request.
    pub(crate) fn recent_messages(
        &self,
        now: Timestamp,
        within: Duration,
    ) -> impl Iterator<Item = (StreamId, u64)> {
        let ages = self.ages.iter().rev().take(SPAN_NUMBERS_MAX as usize - 1);
        let recent_messages = ages.take_while(move |(at, ..)| now.since(*at) <= within);
        recent_messages.map(|(_, stream, number)| (*stream, *number))
    }

    fn exceeds_limits(&self, now: Timestamp) -> bool {
        let is_old = self.ages.front().is_some_and(|(at, ..)| now.since(*at) > self.ttl);
        // The newest message is kept even if it exceeds the size limit.
        let is_full = self.messages.len() > 1 && self.bytes > self.bytes_max;
        is_old || is_full || self.messages.len() > self.messages_max
    }

    fn drop_oldest(&mut self) {
        if let Some((_, stream, number)) = self.ages.pop_front()
            && let Some(gossip) = self.messages.remove(&(stream, number))
        {
            self.bytes -= gossip.body.bytes();
        }
    }
}

#[cfg(test)]
mod tests {
    use macula_proto::NodeId;

    use super::*;

    #[derive(Clone, Debug)]
    struct TenBytes;

    impl Body for TenBytes {
        fn bytes(&self) -> usize {
            10
        }
    }

    fn gossip(number: u64) -> Gossip<TenBytes> {
        let stream = StreamId { origin: NodeId::from_bytes([1; 32]), run: 1 };
        Gossip { stream, number, since: 1, continued: false, hops: 0, answer: false, body: TenBytes }
    }

    fn held(cache: &Cache<TenBytes>) -> Vec<u64> {
        (0..100).filter(|number| cache.get(gossip(0).stream, *number).is_some()).collect()
    }

    #[test]
    fn cache_is_bounded_by_count_size_and_age() {
        let at = |seconds| Timestamp::from_start(Duration::from_secs(seconds));
        let mut few = Cache::new(3, 1_000, Duration::from_secs(10));
        (1..=5).for_each(|number| few.put(at(0), gossip(number)));
        assert_eq!(held(&few), [3, 4, 5]);
        few.put(at(11), gossip(6));
        assert_eq!(held(&few), [6]);
        let mut small = Cache::new(100, 25, Duration::from_secs(10));
        (1..=5).for_each(|number| small.put(at(0), gossip(number)));
        assert_eq!(held(&small), [4, 5]);
        let mut tiny = Cache::new(100, 1, Duration::from_secs(10));
        tiny.put(at(0), gossip(1));
        assert_eq!(held(&tiny), [1], "the newest stays");
    }
}
