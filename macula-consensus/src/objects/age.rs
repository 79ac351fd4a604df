//! Measures the age of log entries from the leaders' timestamps. These may jump, for example if a device
//! boots with its clock at 1970, a machine is suspended, or the year is set wrong.
//!
//! ```text
//! leader timestamps   10:00 ─▶ 10:05 ─▶ year 2036 ───▶ 10:15
//! age clock           10:00 ─▶ 10:05 ─▶ 10:05 + cap ─▶ unchanged
//! ```
//!
//! The time counted between two commands is capped at a small fraction of the shortest retention age. While
//! entries can expire, the leader proposes commands often enough that the cap is not normally exceeded.
//! Version 1 groups use the timestamps directly, and ignore backward jumps.

use macula_proto::UnixMillis;

use super::group_version::GroupVersion;
use super::limits::millis;
use super::log::{Log, Logs};

/// The time counted between two commands is capped at `1 / AGE_STEP_DIVISOR` of the shortest retention age.
const AGE_STEP_DIVISOR: u64 = 16;

/// Lower and upper bound on the cap for the time between two commands, in milliseconds.
const STEP_MIN: u64 = 1_000;
const STEP_MAX: u64 = 3_600_000;

/// Cap on the time between two commands while no log has a retention age, in milliseconds. It is large
/// because the leader proposes no periodic commands then.
const STEP_WITHOUT_AGES: u64 = 30 * 86_400_000;

/// A backward jump of up to this many milliseconds is treated as a stopped clock.
const BACKWARD_JUMP_MAX: u64 = 60_000;

/// A clock derived from the leaders' timestamps.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct AgeClock {
    /// The latest timestamp.
    pub(super) stamp: UnixMillis,
    /// The capped time by which entries age.
    pub(super) counted: UnixMillis,
}

impl AgeClock {
    fn see(&mut self, stamp: UnixMillis, step_max: u64) {
        let passed = stamp.0.saturating_sub(self.stamp.0);
        self.counted.0 = self.counted.0.saturating_add(passed.min(step_max));
        if passed > 0 || self.is_set_back(stamp) {
            self.stamp = stamp;
        }
    }

    const fn is_set_back(&self, now: UnixMillis) -> bool {
        now.0.saturating_add(BACKWARD_JUMP_MAX) < self.stamp.0
    }
}

impl Logs {
    /// Advances the clock to a leader's timestamp.
    pub(super) fn see(&mut self, stamp: UnixMillis, version: GroupVersion) {
        if version == GroupVersion::FIRST {
            let stamp = self.clock.stamp.max(stamp);
            self.clock = AgeClock { stamp, counted: stamp };
        } else {
            self.clock.see(stamp, self.step_max());
        }
    }

    /// Returns the maximum time counted between two commands, in milliseconds.
    fn step_max(&self) -> u64 {
        let shortest = self.ages.shortest();
        shortest.map_or(STEP_WITHOUT_AGES, |age| (millis(age) / AGE_STEP_DIVISOR).clamp(STEP_MIN, STEP_MAX))
    }

    /// Returns the leader's wall-clock time at which the next trim is due.
    pub(super) fn trim_due(&self, version: GroupVersion) -> Option<UnixMillis> {
        let due = self.by_name.values().filter_map(Log::oldest_expiry).min()?;
        if version == GroupVersion::FIRST {
            return Some(due);
        }
        let left = due.0.saturating_sub(self.clock.counted.0).min(self.step_max());
        Some(UnixMillis(self.clock.stamp.0.saturating_add(left)))
    }

    /// Returns whether a trim is due at `now`.
    pub(super) fn is_trim_due(&self, now: UnixMillis, version: GroupVersion) -> bool {
        let is_set_back = version > GroupVersion::FIRST && self.clock.is_set_back(now);
        self.trim_due(version).is_some_and(|due| due <= now || is_set_back)
    }
}
