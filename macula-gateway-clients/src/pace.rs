//! Decides whether a publisher waits for a subscriber's acknowledgement instead of a write.
//!
//! That saves the write if the subscriber is prompt, and costs nothing unless the publisher has more to send.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum time for which a delivery waits for its client before it is written.
pub const HOLD_TIME: Duration = Duration::from_millis(150);

/// Number of closely following messages that make a burst. Fewer also occur by chance.
const BURST_MESSAGES: u8 = 8;

/// Time between an acknowledgement and the publisher's next message that ends a burst.
const BURST_PAUSE: Duration = Duration::from_millis(50);

/// Whether a client acknowledges within [`HOLD_TIME`], judged by one delivery at a time.
#[derive(Default)]
pub struct SubscriberPace {
    /// The number of the delivery that is being timed, and the time at which it was queued.
    sample: Option<(u64, Instant)>,
    was_slow: bool,
}

/// Whether a client publishes as fast as it gets acknowledgements.
#[derive(Default)]
pub struct PublisherPace {
    in_flight: u32,
    /// Rises with each message that closely follows the previous one, and falls with each other.
    score: u8,
    acknowledged_at: Option<Instant>,
    /// The time that the last message outside a burst has waited for its acknowledgement.
    wait: Duration,
}

/// The numbers of the clients' messages that are being published.
///
/// The store does not know from which client a delivery comes, so it holds one only if all of them can wait.
#[derive(Default)]
pub struct Publishers {
    patient: AtomicU32,
    bursting: AtomicU32,
}

/// Counts a message as being published until it is dropped.
pub struct Publishing<'a> {
    publishers: &'a Publishers,
    pace: &'a Mutex<PublisherPace>,
    /// `None` within a burst.
    begun_at: Option<Instant>,
}

impl SubscriberPace {
    /// Records a delivery to a connected client, and returns whether a prompt acknowledgement is likely.
    pub fn queued(&mut self, number: u64) -> bool {
        let now = Instant::now();
        // A session that has moved can continue with lower numbers.
        self.sample.take_if(|(sampled, _)| *sampled >= number);
        let (_, queued_at) = *self.sample.get_or_insert((number, now));
        !self.was_slow && now - queued_at < HOLD_TIME
    }

    pub fn acknowledged(&mut self, number: u64) {
        if let Some((_, queued_at)) = self.sample.take_if(|(sampled, _)| *sampled <= number) {
            self.was_slow = queued_at.elapsed() >= HOLD_TIME;
        }
    }
}

impl PublisherPace {
    /// Records a new message, and returns whether it is part of a burst.
    fn begin(&mut self, now: Instant) -> bool {
        let pause = self.acknowledged_at.map_or(BURST_PAUSE, |at| now - at);
        self.score = if self.in_flight > 0 || pause < self.wait.min(BURST_PAUSE) {
            (self.score + 1).min(2 * BURST_MESSAGES)
        } else if pause < BURST_PAUSE {
            self.score.saturating_sub(1)
        } else {
            0
        };
        self.in_flight += 1;
        self.score >= BURST_MESSAGES
    }
}

impl Publishers {
    pub fn begin<'a>(&'a self, pace: &'a Mutex<PublisherPace>) -> Publishing<'a> {
        let now = Instant::now();
        let is_burst = pace.lock().begin(now);
        let publishing = Publishing { publishers: self, pace, begun_at: (!is_burst).then_some(now) };
        publishing.counter().fetch_add(1, Relaxed);
        publishing
    }

    pub fn can_wait(&self) -> bool {
        self.patient.load(Relaxed) > 0 && self.bursting.load(Relaxed) == 0
    }
}

impl Publishing<'_> {
    const fn counter(&self) -> &AtomicU32 {
        if self.begun_at.is_some() { &self.publishers.patient } else { &self.publishers.bursting }
    }
}

impl Drop for Publishing<'_> {
    fn drop(&mut self) {
        self.counter().fetch_sub(1, Relaxed);
        let now = Instant::now();
        let mut pace = self.pace.lock();
        pace.in_flight -= 1;
        pace.acknowledged_at = Some(now);
        if let Some(begun_at) = self.begun_at {
            pace.wait = now - begun_at;
        }
    }
}
