//! Limits the time that a plugin spends on traps, without delaying the topics on which it works. Sans-IO.
//!
//! Each trap is charged with the time that it took. While the budget lasts, nothing waits. Once it is used up, the
//! messages of each topic that has trapped are held in a queue of their own, and these topics take turns as the budget
//! refills. A topic is no longer held back as soon as one of its messages passes.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use macula::Name;
use tokio::time::Instant;

/// Time that the budget needs to recover from a trap, as a multiple of the trap's duration.
const RECOVERY_FACTOR: u32 = 5;

/// Outstanding recovery time up to which nothing waits. It allows 0.5 s of traps at once.
const ALLOWANCE: Duration = Duration::from_millis(2_500);

/// Maximum time between two attempts.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Maximum number of topics that are held back individually. A trap on a further one pauses the whole plugin.
const TOPICS_MAX: usize = 64;

/// Limits of all held messages together.
const HELD_MESSAGES: usize = 4_096;
const HELD_BYTES: usize = 4 << 20;

/// A plugin's budget for traps, and the messages of type `M` that wait for it.
pub(super) struct Throttle<M> {
    /// The time at which the budget is complete again.
    recovered_at: Instant,
    topics: BTreeMap<Name, Suspect<M>>,
    held_messages: usize,
    held_bytes: usize,
}

/// A topic that has trapped.
struct Suspect<M> {
    /// The time of its last trap, or `None` if a message has passed since.
    trapped_at: Option<Instant>,
    /// Its waiting messages, each with its size in bytes.
    held: VecDeque<(M, usize)>,
}

impl<M> Throttle<M> {
    pub(super) const fn new(now: Instant) -> Self {
        Self { recovered_at: now, topics: BTreeMap::new(), held_messages: 0, held_bytes: 0 }
    }

    /// Returns the time until which the budget is used up, if it is.
    pub(super) fn exhausted_until(&self, now: Instant) -> Option<Instant> {
        (self.recovered_at > now + ALLOWANCE).then(|| self.recovered_at - ALLOWANCE)
    }

    /// Charges a trap that has just ended to the budget.
    pub(super) fn charge(&mut self, took: Duration, now: Instant) {
        if self.recovered_at <= now {
            self.topics.retain(|_, suspect| !suspect.held.is_empty());
        }
        let recovered_at = (self.recovered_at + took).max(now) + took * (RECOVERY_FACTOR - 1);
        self.recovered_at = recovered_at.min(now + ALLOWANCE + PAUSE_MAX);
    }

    /// Records a trap on `topic`. If too many topics trap, returns the time until which the whole plugin must pause.
    pub(super) fn trapped(&mut self, topic: Name, took: Duration, now: Instant) -> Option<Instant> {
        self.charge(took, now);
        if self.topics.len() >= TOPICS_MAX && !self.topics.contains_key(&topic) {
            return self.exhausted_until(now);
        }
        let suspect = self.topics.entry(topic).or_insert(Suspect { trapped_at: None, held: VecDeque::new() });
        suspect.trapped_at = Some(now);
        None
    }

    /// Records that a message on `topic` did not trap.
    pub(super) fn passed(&mut self, topic: &Name) {
        match self.topics.get_mut(topic) {
            Some(suspect) if suspect.held.is_empty() => _ = self.topics.remove(topic),
            Some(suspect) => suspect.trapped_at = None,
            None => {}
        }
    }

    /// Returns the message if it may run now, and otherwise holds it.
    pub(super) fn admit(&mut self, topic: &Name, message: M, bytes: usize, now: Instant) -> Option<M> {
        let is_exhausted = self.exhausted_until(now).is_some();
        let must_wait = |suspect: &&mut Suspect<M>| {
            !suspect.held.is_empty() || (is_exhausted && suspect.trapped_at.is_some())
        };
        let Some(suspect) = self.topics.get_mut(topic).filter(must_wait) else { return Some(message) };
        suspect.held.push_back((message, bytes));
        self.held_messages += 1;
        self.held_bytes += bytes;
        None
    }

    /// Returns the time at which [`release`](Self::release) has a message, or `None` if none is held.
    pub(super) fn due_at(&self, now: Instant) -> Option<Instant> {
        let (_, suspect) = self.next_in_turn()?;
        Some(suspect.trapped_at.and(self.exhausted_until(now)).unwrap_or(now))
    }

    /// Returns a held message that may run now.
    pub(super) fn release(&mut self, now: Instant) -> Option<M> {
        self.due_at(now).filter(|due_at| *due_at <= now)?;
        let topic = self.next_in_turn()?.0.clone();
        self.pop(&topic)
    }

    /// Returns whether the held messages exceed their limits.
    pub(super) const fn is_overfull(&self) -> bool {
        self.held_messages > HELD_MESSAGES || (self.held_bytes > HELD_BYTES && self.held_messages > 1)
    }

    /// Drops the oldest messages of the longest queues until the rest is within the limits. Returns their number.
    pub(super) fn shed(&mut self) -> u64 {
        let mut dropped = 0;
        while self.is_overfull()
            && let Some((topic, _)) = self.topics.iter().max_by_key(|(_, suspect)| suspect.held.len())
        {
            self.pop(&topic.clone());
            dropped += 1;
        }
        dropped
    }

    /// Drops all held messages, and returns their number.
    pub(super) fn clear(&mut self) -> u64 {
        self.topics.clear();
        self.held_bytes = 0;
        std::mem::take(&mut self.held_messages) as u64
    }

    /// Restores the budget, for a new version of the plugin.
    pub(super) const fn refill(&mut self, now: Instant) {
        self.recovered_at = now;
    }

    /// Returns a topic with held messages: one that has recovered, or else the one whose last trap is the oldest.
    fn next_in_turn(&self) -> Option<(&Name, &Suspect<M>)> {
        let waiting = self.topics.iter().filter(|(_, suspect)| !suspect.held.is_empty());
        waiting.min_by_key(|(_, suspect)| suspect.trapped_at)
    }

    fn pop(&mut self, topic: &Name) -> Option<M> {
        let (message, bytes) = self.topics.get_mut(topic)?.held.pop_front()?;
        self.held_messages -= 1;
        self.held_bytes -= bytes;
        Some(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The duration of a handler that uses up its fuel.
    const LOOP: Duration = Duration::from_millis(300);

    fn topic(name: &str) -> Name {
        name.parse().unwrap()
    }

    /// Returns a throttle whose budget `topics` have used up, and the current time.
    fn exhausted_by(topics: &[&str]) -> (Throttle<u32>, Instant) {
        let mut now = Instant::now();
        let mut throttle = Throttle::new(now);
        for name in topics {
            now += Duration::from_secs(1);
            throttle.trapped(topic(name), Duration::from_secs(1), now);
        }
        (throttle, now)
    }

    #[test]
    fn quick_traps_delay_nothing() {
        let mut now = Instant::now();
        let mut throttle = Throttle::new(now);
        for number in 0..1_000 {
            assert_eq!(throttle.admit(&topic("attic"), number, 1, now), Some(number));
            now += Duration::from_micros(100);
            assert_eq!(throttle.trapped(topic("attic"), Duration::from_micros(100), now), None);
        }
    }

    #[test]
    fn slow_traps_get_a_fifth_of_the_time_and_delay_no_other_topic() {
        let (mut throttle, mut now) = exhausted_by(&["attic"]);
        (0..100).for_each(|number| assert_eq!(throttle.admit(&topic("attic"), number, 1, now), None));
        let started = now;
        for number in 0..100 {
            assert_eq!(throttle.admit(&topic("boiler"), 7, 1, now), Some(7));
            assert_eq!(throttle.release(now), None);
            now = throttle.due_at(now).unwrap();
            assert_eq!(throttle.release(now), Some(number));
            now += LOOP;
            throttle.trapped(topic("attic"), LOOP, now);
        }
        assert_eq!((now - started).as_millis() / (100 * LOOP).as_millis(), 5);
    }

    #[test]
    fn topics_take_turns_and_one_that_recovers_catches_up_at_once() {
        let (mut throttle, mut now) = exhausted_by(&["attic", "boiler"]);
        for (name, number) in [("attic", 1), ("attic", 2), ("boiler", 3), ("boiler", 4)] {
            throttle.admit(&topic(name), number, 1, now);
        }
        now = throttle.due_at(now).unwrap();
        assert_eq!(throttle.release(now), Some(1));
        throttle.trapped(topic("attic"), LOOP, now);
        now = throttle.due_at(now).unwrap();
        assert_eq!(throttle.release(now), Some(3));
        throttle.passed(&topic("boiler"));
        throttle.charge(LOOP, now);
        assert_eq!(throttle.admit(&topic("boiler"), 5, 1, now), None, "it must not overtake");
        assert_eq!([(); 3].map(|()| throttle.release(now)), [Some(4), Some(5), None]);
    }

    #[test]
    fn traps_on_ever_new_topics_pause_the_whole_plugin() {
        let (mut throttle, mut now) = exhausted_by(&[]);
        for number in 0..2 * TOPICS_MAX {
            now += LOOP;
            let pause = throttle.trapped(topic(&format!("t{number}")), LOOP, now);
            assert_eq!(pause.is_some(), number >= TOPICS_MAX);
            assert!(pause.is_none_or(|until| until <= now + PAUSE_MAX));
            now = pause.unwrap_or(now);
        }
    }

    #[test]
    fn the_longest_queue_loses_its_oldest_messages() {
        let (mut throttle, now) = exhausted_by(&["attic", "boiler"]);
        throttle.admit(&topic("boiler"), 0, 1, now);
        (1..=HELD_MESSAGES as u32 + 2).for_each(|number| _ = throttle.admit(&topic("attic"), number, 1, now));
        assert_eq!(throttle.shed(), 3);
        assert_eq!((throttle.pop(&topic("boiler")), throttle.pop(&topic("attic"))), (Some(0), Some(4)));
    }
}
