//! SWIM configuration and its validation.

use std::fmt::Debug;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Maximum size of a datagram in bytes, including framing.
pub const PACKET_BYTES_MAX: usize = 1_150;

/// Maximum number of rings.
pub(crate) const RINGS_MAX: usize = 8;

/// Parameters of the SWIM protocol. The defaults suit a mesh of up to about 10,000 nodes on a LAN or a good
/// WAN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SwimConfig {
    /// Interval between probes. Shorter periods detect failures sooner but send more packets. Range 10 ms to
    /// 60 s, default 1 s.
    pub protocol_period: Duration,
    /// Time to wait for a direct ack before probing indirectly. Three round-trip times are used if that is
    /// longer. Must be below `protocol_period`. Defaults to 500 ms.
    pub probe_timeout: Duration,
    /// Number of members asked to probe an unresponsive member indirectly (SWIM §4.1). Range 0 to 16, default
    /// 3.
    pub indirect_count: usize,
    /// Minimum time before a suspect is declared dead, in a mesh of up to ten members. Larger meshes scale it
    /// by log10 of the member count. Must be at least twice `protocol_period`. Defaults to 4 s.
    pub suspect_timeout: Duration,
    /// Multiplier of the suspicion timeout while no other member has confirmed the suspicion (Lifeguard
    /// §IV-B). Range 1 to 32, default 6.
    pub suspect_timeout_max_factor: u32,
    /// Upper limit of the local health score (Lifeguard §IV-A). The score rises when this node's probes fail
    /// or other members suspect it. A score of n multiplies the probe interval and timeouts by n + 1. Set to
    /// 0 to disable. Range 0 to 32, default 8.
    pub health_max: u32,
    /// Number of pseudo-random rings on which each node probes its successor. More rings detect failures
    /// sooner, at the cost of two open connections per ring. Range 1 to 8, default 3.
    pub rings: usize,
    /// Sends every nth probe to a random member instead of a ring successor. Set to 0 to disable. Defaults to
    /// 16.
    pub random_probe_every: u32,
    /// Interval between gossip rounds while updates are queued. Range 10 ms to 60 s, default 200 ms.
    pub gossip_interval: Duration,
    /// Number of connected members to gossip to in each round, preferring neighbours. Range 1 to 16, default
    /// 6.
    pub gossip_fanout: usize,
    /// Number of times an update is sent to each neighbour that is not known to have it. Scaled up when there
    /// are fewer than two neighbours per ring. Range 1 to 4, default 1.
    pub retransmit_multiplier: u32,
    /// Capacity of the gossip queue in updates, split evenly between statements and accusations. When one
    /// half is full, its most transmitted update is dropped and left to anti-entropy. Range 16 to 1,000,000,
    /// default 1,024.
    pub news_max: usize,
    /// Interval between anti-entropy syncs in a mesh of up to 32 members. It grows with log2 of the member
    /// count beyond that. A new node starts at `protocol_period` and doubles the interval after each sync.
    /// Range 100 ms to 1 h, default 30 s.
    pub sync_interval: Duration,
    /// Maximum number of concurrent anti-entropy syncs in each direction. Range 1 to 256, default 16.
    pub syncs_max: usize,
    /// Interval between attempts to reach a dead member, or the seeds if this node is isolated. This heals
    /// partitions that outlast the suspicion timeout. While a partition is likely, the mesh as a whole tries
    /// each dead member five times per interval. Range 100 ms to 1 h, default 30 s.
    pub recontact_interval: Duration,
    /// How long tombstones of dead and departed members are retained, so that stale updates cannot revive
    /// them. The addresses of up to 64 dead members are retained 24 times as long, to heal long partitions.
    /// Range 1 min to 30 days, default 1 h.
    pub forget_after: Duration,
    /// Maximum size of the member list, including tombstones. Range 2 to 1,000,000, default 65,536.
    pub members_max: usize,
    /// Maximum number of concurrent dials for probes. Range 1 to 256, default 8.
    pub dials_max: usize,
    /// Timeout for one dial or one anti-entropy sync. Range 100 ms to 5 min, default 10 s.
    pub stream_timeout: Duration,
    /// Capacity of the inbound datagram queue. Datagrams that do not fit are dropped and counted. Range 16 to
    /// 1,000,000, default 4,096.
    pub queue_max: usize,
    /// Capacity of each subscriber's event queue. A subscriber that falls further behind loses events and
    /// receives their count. Range 16 to 1,000,000, default 4,096.
    pub events_max: usize,
}

impl Default for SwimConfig {
    fn default() -> Self {
        Self {
            protocol_period: Duration::from_secs(1),
            probe_timeout: Duration::from_millis(500),
            indirect_count: 3,
            suspect_timeout: Duration::from_secs(4),
            suspect_timeout_max_factor: 6,
            health_max: 8,
            rings: 3,
            random_probe_every: 16,
            gossip_interval: Duration::from_millis(200),
            gossip_fanout: 6,
            retransmit_multiplier: 1,
            news_max: 1_024,
            sync_interval: Duration::from_secs(30),
            syncs_max: 16,
            recontact_interval: Duration::from_secs(30),
            forget_after: Duration::from_secs(3_600),
            members_max: 65_536,
            dials_max: 8,
            stream_timeout: Duration::from_secs(10),
            queue_max: 4_096,
            events_max: 4_096,
        }
    }
}

/// A configuration value outside its range.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("membership.{key} = {value}: {rule}")]
pub struct ConfigError {
    /// Name of the setting.
    pub key: &'static str,
    /// The rejected value.
    pub value: String,
    /// Description of the allowed range.
    pub rule: &'static str,
}

impl SwimConfig {
    /// Checks that every setting is within its range.
    ///
    /// # Errors
    /// [`ConfigError`] for the first setting that is out of range.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let ms = Duration::from_millis;
        let hour = Duration::from_secs(3_600);
        let minute = Duration::from_secs(60);
        check("protocol_period", self.protocol_period, ms(10)..=minute, "10 ms to 60 s")?;
        let below_period = self.protocol_period.saturating_sub(ms(1));
        check("probe_timeout", self.probe_timeout, ms(1)..=below_period, "below protocol_period")?;
        let twice = 2 * self.protocol_period;
        check("suspect_timeout", self.suspect_timeout, twice..=hour, "2 x protocol_period to 1 h")?;
        check("gossip_interval", self.gossip_interval, ms(10)..=minute, "10 ms to 60 s")?;
        check("sync_interval", self.sync_interval, ms(100)..=hour, "100 ms to 1 h")?;
        check("recontact_interval", self.recontact_interval, ms(100)..=hour, "100 ms to 1 h")?;
        check("forget_after", self.forget_after, minute..=24 * 30 * hour, "1 min to 30 days")?;
        check("stream_timeout", self.stream_timeout, ms(100)..=5 * minute, "100 ms to 5 min")?;
        check("indirect_count", self.indirect_count, 0..=16, "0 to 16")?;
        check("suspect_timeout_max_factor", self.suspect_timeout_max_factor, 1..=32, "1 to 32")?;
        check("health_max", self.health_max, 0..=32, "0 to 32")?;
        check("rings", self.rings, 1..=RINGS_MAX, "1 to 8")?;
        check("gossip_fanout", self.gossip_fanout, 1..=16, "1 to 16")?;
        check("retransmit_multiplier", self.retransmit_multiplier, 1..=4, "1 to 4")?;
        check("news_max", self.news_max, 16..=1_000_000, "16 to 1000000")?;
        check("syncs_max", self.syncs_max, 1..=256, "1 to 256")?;
        check("members_max", self.members_max, 2..=1_000_000, "2 to 1000000")?;
        check("dials_max", self.dials_max, 1..=256, "1 to 256")?;
        check("queue_max", self.queue_max, 16..=1_000_000, "16 to 1000000")?;
        check("events_max", self.events_max, 16..=1_000_000, "16 to 1000000")
    }
}

fn check<T: PartialOrd + Debug>(
    key: &'static str,
    value: T,
    range: RangeInclusive<T>,
    rule: &'static str,
) -> Result<(), ConfigError> {
    if range.contains(&value) { Ok(()) } else { Err(ConfigError { key, value: format!("{value:?}"), rule }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_is_valid_and_errors_name_the_key() {
        assert_eq!(SwimConfig::default().validate(), Ok(()));
        let bad = SwimConfig { rings: 9, ..SwimConfig::default() };
        assert_eq!(bad.validate().unwrap_err().to_string(), "membership.rings = 9: 1 to 8");
        let bad = SwimConfig { probe_timeout: Duration::from_secs(1), ..SwimConfig::default() };
        assert_eq!(bad.validate().unwrap_err().key, "probe_timeout");
    }
}
