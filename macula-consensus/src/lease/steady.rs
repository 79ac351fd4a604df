//! A clock that is immune to jumps of a single time source.

use macula_proto::Timestamp;

/// A clock that advances by the smaller of the increments of two source clocks.
///
/// The leader must not mistake a clock jump for a session's silence. No single clock is safe: one may stop
/// during suspend, another may jump on resume, and a virtual machine's time may be reset. Two clocks are
/// unlikely to jump the same way at once.
///
/// ```
/// use std::time::Duration;
/// use macula_consensus::lease::SteadyClock;
/// use macula_proto::Timestamp;
///
/// let at = |millis| Timestamp::from_start(Duration::from_millis(millis));
/// let mut steady = SteadyClock::default();
/// let begun = steady.look([at(500), at(7_000)]);
/// assert_eq!(steady.look([at(600), at(7_100)]).since(begun), Duration::from_millis(100));
/// // The second clock jumps forward by a minute, and then back.
/// assert_eq!(steady.look([at(700), at(67_200)]).since(begun), Duration::from_millis(200));
/// assert_eq!(steady.look([at(800), at(7_300)]).since(begun), Duration::from_millis(200));
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct SteadyClock {
    /// The previous readings of the two sources.
    seen: [Timestamp; 2],
    time: Timestamp,
}

impl SteadyClock {
    /// Advances the clock from the current readings of the two sources, and returns its time.
    pub fn advance(&mut self, now: [Timestamp; 2]) -> Timestamp {
        let [one, other] = self.seen;
        self.time = self.time + now[0].since(one).min(now[1].since(other));
        self.seen = now;
        self.time
    }

    #[deprecated(since = "0.2.0", note = "renamed to `advance`")]
    #[doc(hidden)]
    pub fn look(&mut self, now: [Timestamp; 2]) -> Timestamp {
        self.advance(now)
    }
}
