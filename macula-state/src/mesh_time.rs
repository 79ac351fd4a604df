//! The time by which values are stamped and expire.
//!
//! A node with a scope goes by the clock of the replica that it watches, so that both sides of the scope use one clock.
//! Until that replica has answered, and on any other node, this is the wall clock.

use std::time::Duration;

use macula_proto::UnixMillis;

use crate::now::Now;

/// Number of milliseconds by which two clocks may differ and still count as equal.
pub(crate) const TOLERANCE_MS: i64 = 2_000;

/// Number of milliseconds by which the wall clock must leave the monotonic one between two readings to count as set.
const JUMP_MIN_MS: u64 = 5_000;

/// A replica's time, which it has read within the last `round_trip`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockReading {
    pub(crate) unix: UnixMillis,
    pub(crate) round_trip: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct MeshTime {
    /// Milliseconds by which the replica's clock is ahead of the wall clock, once that is known.
    lead_ms: Option<i64>,
    /// The sum of all steps that the resulting time has made.
    steps_ms: i64,
    last: Option<Now>,
    has_jumped: bool,
}

impl MeshTime {
    /// Converts a reading of this node's clocks.
    pub(crate) fn at(&mut self, own: Now) -> Now {
        let last = self.last.replace(own).unwrap_or(own);
        let jump =
            difference(own.unix, last.unix).saturating_sub(own.clock.since(last.clock).as_millis() as i64);
        if jump.unsigned_abs() >= JUMP_MIN_MS {
            self.has_jumped = true;
            match &mut self.lead_ms {
                Some(lead) => *lead = lead.saturating_sub(jump),
                None => self.steps_ms = self.steps_ms.saturating_add(jump),
            }
        }
        Now { unix: UnixMillis(own.unix.0.saturating_add_signed(self.lead_ms.unwrap_or(0))), ..own }
    }

    /// Adopts a reading that has arrived at the last call of [`at`](Self::at).
    pub(crate) fn adopt(&mut self, reading: ClockReading) {
        let Some(own) = self.last else { return };
        let low = difference(reading.unix, own.unix);
        let high = low.saturating_add(reading.round_trip.as_millis() as i64);
        let possible = low.saturating_sub(TOLERANCE_MS)..=high.saturating_add(TOLERANCE_MS);
        let before = self.lead_ms.unwrap_or(0);
        let lead = if possible.contains(&before) {
            before
        } else if possible.contains(&0) {
            0
        } else {
            low
        };
        self.steps_ms = self.steps_ms.saturating_add(lead.saturating_sub(before));
        self.lead_ms = Some(lead);
    }

    pub(crate) const fn steps_ms(&self) -> i64 {
        self.steps_ms
    }

    /// Returns whether the wall clock has been set since the last call.
    pub(crate) fn take_jump(&mut self) -> bool {
        std::mem::take(&mut self.has_jumped)
    }
}

const fn difference(one: UnixMillis, other: UnixMillis) -> i64 {
    one.0.wrapping_sub(other.0).cast_signed()
}

#[cfg(test)]
mod tests {
    use macula_proto::Timestamp;

    use super::*;

    fn own(uptime: u64, wall: u64) -> Now {
        Now { clock: Timestamp::ZERO + Duration::from_secs(uptime), unix: UnixMillis(wall * 1_000) }
    }

    fn reading(wall: u64, round_trip: u64) -> ClockReading {
        ClockReading { unix: UnixMillis(wall * 1_000), round_trip: Duration::from_secs(round_trip) }
    }

    #[test]
    fn replica_decides_the_time_once_it_has_answered() {
        let mut time = MeshTime::default();
        time.at(own(0, 0));
        assert_eq!(time.at(own(1, 101)).unix.0, 101_000);
        time.adopt(reading(901, 0));
        assert_eq!((time.at(own(2, 102)).unix.0, time.steps_ms()), (902_000, 900_000));
        assert_eq!((time.at(own(3, 5_000)).unix.0, time.steps_ms()), (903_000, 900_000));
        time.adopt(reading(890, 20));
        assert_eq!(time.at(own(4, 5_001)).unix.0, 904_000, "a delayed reading changes nothing");
    }
}
