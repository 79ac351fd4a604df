//! How old entries are. Leaders tell the time, and their clocks may leap: a board boots in 1970, a machine sleeps, somebody sets
//! the wrong year.
//!
//! ```text
//!   what the leaders' clocks say   10:00 ─▶ 10:05 ─▶ 2036 ──────▶ 10:15
//!   what counts                    10:00 ─▶ 10:05 ─▶ 10:05 + LEAP ─▶ the same
//! ```
//!
//! So of the time between two commands only a part counts that is small beside the ages for which entries are kept; the leader
//! sends a command as often as that while there are any. In a group of version 1 the clock itself counts, and never goes back.

use macula_proto::UnixMillis;

use super::codec::millis;
use super::log::{Log, Logs};
use super::version::GroupVersion;

/// Of the shortest age that some log keeps, this part may pass between two commands.
const PART_OF_AGE: u64 = 16;

/// The bounds of what may pass, in milliseconds.
const LEAP_MIN: u64 = 1_000;
const LEAP_MAX: u64 = 3_600_000;

/// While no log keeps entries for a time, and no command has to come.
const LEAP_WITHOUT_AGES: u64 = 30 * 86_400_000;

/// A clock that is set back by no more than that counts as standing still, in milliseconds.
const STANDS_STILL: u64 = 60_000;

/// What the leaders' clocks said.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct AgeClock {
    /// The last stamp.
    pub(super) stamp: UnixMillis,
    /// What counts of the time that passed: by it entries get old.
    pub(super) counted: UnixMillis,
}

impl AgeClock {
    fn see(&mut self, stamp: UnixMillis, leap: u64) {
        let passed = stamp.0.saturating_sub(self.stamp.0);
        self.counted.0 = self.counted.0.saturating_add(passed.min(leap));
        if passed > 0 || self.is_set_back(stamp) {
            self.stamp = stamp;
        }
    }

    const fn is_set_back(&self, now: UnixMillis) -> bool {
        now.0.saturating_add(STANDS_STILL) < self.stamp.0
    }
}

impl Logs {
    /// A leader tells the time.
    pub(super) fn see(&mut self, stamp: UnixMillis, version: GroupVersion) {
        if version == GroupVersion::FIRST {
            let stamp = self.clock.stamp.max(stamp);
            self.clock = AgeClock { stamp, counted: stamp };
        } else {
            self.clock.see(stamp, self.leap());
        }
    }

    /// So many milliseconds may pass between two commands.
    fn leap(&self) -> u64 {
        let shortest = self.ages.shortest();
        shortest.map_or(LEAP_WITHOUT_AGES, |age| (millis(age) / PART_OF_AGE).clamp(LEAP_MIN, LEAP_MAX))
    }

    /// When the leader should tell the time again, by its clock.
    pub(super) fn trim_due(&self, version: GroupVersion) -> Option<UnixMillis> {
        let due = self.by_name.values().filter_map(Log::old_at).min()?;
        if version == GroupVersion::FIRST {
            return Some(due);
        }
        let left = due.0.saturating_sub(self.clock.counted.0).min(self.leap());
        Some(UnixMillis(self.clock.stamp.0.saturating_add(left)))
    }

    /// Whether it should now.
    pub(super) fn is_trim_due(&self, now: UnixMillis, version: GroupVersion) -> bool {
        let is_set_back = version > GroupVersion::FIRST && self.clock.is_set_back(now);
        self.trim_due(version).is_some_and(|due| due <= now || is_set_back)
    }
}
