//! A clock for silence.

use macula_proto::Timestamp;

/// Goes on by what the slower one of two clocks did between two looks.
///
/// A leader that counts a session's silence must not take a clock's jump for time. No clock is beyond that by itself – one may stand still
/// while the machine sleeps and another one leap when it wakes up, and a virtual machine may be told another time – but two that jump in
/// the same way at once are not to be expected.
///
/// ```
/// use std::time::Duration;
/// use macula_platform::lease::SteadyClock;
/// use macula_proto::Timestamp;
///
/// let at = |millis| Timestamp::from_start(Duration::from_millis(millis));
/// let mut steady = SteadyClock::default();
/// let begun = steady.look([at(500), at(7_000)]);
/// assert_eq!(steady.look([at(600), at(7_100)]).since(begun), Duration::from_millis(100));
/// // The second one jumps by a minute, and then back.
/// assert_eq!(steady.look([at(700), at(67_200)]).since(begun), Duration::from_millis(200));
/// assert_eq!(steady.look([at(800), at(7_300)]).since(begun), Duration::from_millis(200));
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct SteadyClock {
    /// What the two showed at the last look.
    seen: [Timestamp; 2],
    shows: Timestamp,
}

impl SteadyClock {
    /// What it shows when the two show this.
    pub fn look(&mut self, now: [Timestamp; 2]) -> Timestamp {
        let [one, other] = self.seen;
        self.shows = self.shows + now[0].since(one).min(now[1].since(other));
        self.seen = now;
        self.shows
    }
}
