//! The configuration of SWIM: each value with its reason, unit, range and default.

use std::fmt::Debug;
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::overlay::RINGS_MAX;

/// The configuration of SWIM. [`Default`] suits a mesh of up to about ten thousand nodes over a LAN or a good WAN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SwimConfig {
    /// Time between two probes by one node. Shorter finds failures sooner and costs more packets.
    /// 10 ms – 60 s, default 1 s.
    pub protocol_period: Duration,
    /// How long a direct probe waits for an answer before helpers are asked; three round-trip times if that is longer.
    /// Below `protocol_period`, default 500 ms.
    pub probe_timeout: Duration,
    /// How many helpers are asked to probe a member that does not answer (SWIM §4.1). 0–16, default 3.
    pub indirect_count: usize,
    /// Shortest time for which a member is suspected before it counts as dead, with up to ten members. It grows with the
    /// decimal logarithm of their number. At least twice `protocol_period`, default 4 s.
    pub suspect_timeout: Duration,
    /// A suspicion that no other member confirms lasts this many times as long (Lifeguard §IV-B). 1–32, default 6.
    pub suspect_timeout_max_factor: u32,
    /// Worst score of local health. The score of a node rises when its own probes fail or others suspect it; with score
    /// n it probes n + 1 times more rarely, and waits as much longer for answers (Lifeguard §IV-A). 0 turns that off.
    /// 0–32, default 8.
    pub health_max: u32,
    /// Pseudo-random rings on which each node probes its successor. More rings find failures sooner and keep more
    /// connections open (two a ring). 1–8, default 3.
    pub rings: usize,
    /// One probe in this many goes to a random member instead of a successor. 0 means none; default 16.
    pub random_probe_every: u32,
    /// Time between two rounds of gossip while there are updates to spread. 10 ms – 60 s, default 200 ms.
    pub gossip_interval: Duration,
    /// Connected members that each round of gossip goes to, neighbours first. 1–16, default 6.
    pub gossip_fanout: usize,
    /// How often an update is sent to each neighbour that does not know it yet. With fewer neighbours than two a ring,
    /// each gets it proportionally more often. 1–4, default 1.
    pub retransmit_multiplier: u32,
    /// Size of the gossip queue, in updates: one half for members' statements about themselves, one for accusations.
    /// When a half is full, its most often sent update is dropped, and spreads by anti-entropy instead. 16 – 1,000,000,
    /// default 1,024.
    pub news_max: usize,
    /// Time between two exchanges of member lists (anti-entropy), with up to 32 members. It grows with the binary
    /// logarithm of their number. A node that has just started begins with `protocol_period` and doubles it each time.
    /// 100 ms – 1 h, default 30 s.
    pub sync_interval: Duration,
    /// Most exchanges of member lists under way at once, in each direction. 1–256, default 16.
    pub syncs_max: usize,
    /// Time between two attempts to reach a dead member, or the seeds if this node is alone. So the mesh reunites after a
    /// partition that lasted longer than the suspicions. While a partition is likely, the mesh as a whole tries each dead
    /// member five times per interval. 100 ms – 1 h, default 30 s.
    pub recontact_interval: Duration,
    /// How long members that died or left are remembered, so that outdated updates do not bring them back. The addresses of
    /// up to 64 dead members are kept 24 times as long, so that the mesh reunites by itself after a long partition.
    /// 1 min – 30 days, default 1 h.
    pub forget_after: Duration,
    /// Most members in the list, including remembered dead ones. 2 – 1,000,000, default 65,536.
    pub members_max: usize,
    /// Most connections dialled at once for probing. 1–256, default 8.
    pub dials_max: usize,
    /// Timeout of one dial, and of one exchange of member lists. 100 ms – 5 min, default 10 s.
    pub stream_timeout: Duration,
    /// Size of the queue of received datagrams. While it is full, further ones are dropped and counted.
    /// 16 – 1,000,000, default 4,096.
    pub queue_max: usize,
    /// Size of each subscriber's event queue. A slower subscriber loses events and is told how many.
    /// 16 – 1,000,000, default 4,096.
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
    /// The name of the value.
    pub key: &'static str,
    /// What it is set to.
    pub value: String,
    /// The rule that it breaks.
    pub rule: &'static str,
}

impl SwimConfig {
    /// Checks every range.
    ///
    /// # Errors
    /// The first value that is out of range.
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
    fn the_default_is_valid_and_a_bad_value_is_named() {
        assert_eq!(SwimConfig::default().validate(), Ok(()));
        let bad = SwimConfig { rings: 9, ..SwimConfig::default() };
        assert_eq!(bad.validate().unwrap_err().to_string(), "membership.rings = 9: 1 to 8");
        let bad = SwimConfig { probe_timeout: Duration::from_secs(1), ..SwimConfig::default() };
        assert_eq!(bad.validate().unwrap_err().key, "probe_timeout");
    }
}
