//! The interval of a private member's heartbeats, and the tag that announces it.

use std::time::Duration;

/// The reserved tag with which a member announces that it lets relays monitor private members. Such a member must
/// report unanswered traffic to [`Swim::probe`](crate::Swim::probe). The value comes from [`tiers_tag`].
pub const TIERS_TAG: &str = "@tiers";

/// Shortest interval between heartbeats that a member can choose.
pub const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Longest interval between heartbeats that a member can choose.
pub const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_secs(METERED_HEARTBEAT_PERIODS as u64);

/// Protocol periods between heartbeats. By default, this preempts the transport's keep-alive of 20 s.
pub(crate) const HEARTBEAT_PERIODS: u32 = 18;

pub(crate) const METERED_HEARTBEAT_PERIODS: u32 = 55;

/// Returns the value of [`TIERS_TAG`] for a member that, while it is private, sends heartbeats at the given interval
/// instead of the default one. Its relays then expect them at that interval.
pub fn tiers_tag(heartbeat_interval: Option<Duration>) -> String {
    heartbeat_interval.map(|interval| format!("ms={}", interval.as_millis())).unwrap_or_default()
}

/// Parses the result of [`tiers_tag`]. Unknown words are ignored, so that later releases can add some.
pub(crate) fn chosen_heartbeat_interval(tag: &str) -> Option<Duration> {
    let millis = tag.split(' ').find_map(|word| word.strip_prefix("ms=")?.parse().ok())?;
    Some(Duration::from_millis(millis).clamp(HEARTBEAT_INTERVAL_MIN, HEARTBEAT_INTERVAL_MAX))
}
