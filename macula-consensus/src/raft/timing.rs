//! The intervals and timeouts of a Raft group.

use std::time::Duration;

/// Number of missed heartbeats after which a member is suspected to be unreachable.
pub(super) const MISSED_HEARTBEATS_MAX: u32 = 3;

/// Number of round trips in an election timeout: one each for the pre-vote, the vote and the first heartbeat.
pub(super) const ROUND_TRIPS_PER_TIMEOUT: u32 = 3;

/// Heartbeat and election timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// Base election timeout. A follower campaigns after three to four times this duration without a
    /// heartbeat: two for the leader's lease, plus a random delay of one to two.
    pub election_timeout: Duration,
}

impl Timing {
    /// Timing for nodes at one site. Failover takes about a third of a second.
    pub const LAN: Self =
        Self { heartbeat: Duration::from_millis(120), election_timeout: Duration::from_millis(85) };

    /// Timing for distant nodes. Failover takes about two seconds.
    pub const WAN: Self =
        Self { heartbeat: Duration::from_millis(200), election_timeout: Duration::from_millis(700) };

    /// Returns how long a follower refrains from campaigning after it has heard from the leader.
    pub(crate) fn lease(self) -> Duration {
        self.election_timeout * 2
    }

    /// Returns how long a member may be silent before it is suspected to be unreachable.
    pub(crate) fn silence_max(self) -> Duration {
        (self.heartbeat * MISSED_HEARTBEATS_MAX).max(self.election_timeout)
    }

    /// Returns the shortest session TTL that can be renewed in time, given the round-trip time used to
    /// [stretch](Self::stretched) this timing. A renewal takes up to four round trips.
    pub(crate) fn session_ttl_min(self) -> Duration {
        self.lease() * 2
    }

    /// Extends the election timeout for a round-trip time, up to that of [`WAN`](Self::WAN). The heartbeat
    /// interval is unchanged, so members need not agree on the result.
    pub(crate) fn stretched(self, round_trip: Duration) -> Self {
        let needed = round_trip.saturating_mul(ROUND_TRIPS_PER_TIMEOUT).min(Self::WAN.election_timeout);
        Self { election_timeout: self.election_timeout.max(needed), ..self }
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self::LAN
    }
}
