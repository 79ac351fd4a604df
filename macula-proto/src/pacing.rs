//! Limits the share of time that a node spends on work whose cost grows with its mesh.

use std::time::Duration;

/// Number of entries up to which a scan is too cheap to limit.
const FREE_ENTRIES: usize = 32;

const PAUSE_PER_ENTRY: Duration = Duration::from_millis(15);
const PAUSE_MAX: Duration = Duration::from_secs(15);

/// Returns the pause after a scan of `entries`, such as all members, before the next one that is not urgent.
///
/// ```
/// use macula_proto::pacing::pause_after_scan;
///
/// assert!(pause_after_scan(20).is_zero());
/// assert_eq!(pause_after_scan(100).as_secs(), 1);
/// ```
pub fn pause_after_scan(entries: usize) -> Duration {
    let excess = u32::try_from(entries.saturating_sub(FREE_ENTRIES)).unwrap_or(u32::MAX);
    (PAUSE_PER_ENTRY * excess).min(PAUSE_MAX)
}
