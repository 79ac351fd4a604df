//! Estimates the offset of this node's wall clock from its peers' clocks.
//!
//! Announcers timestamp records with their own clock, while holders and readers check expiry against theirs.
//! Records from a device whose clock starts in 1970 would therefore never be found. To prevent this,
//! responses carry the sender's time and each node corrects its own time by the median offset.
//!
//! One peer is enough to move the local time forward, since records with future timestamps are harmless.
//! Moving the time back requires two peers, because with only two clocks there is no way to tell which is
//! right.

use std::collections::VecDeque;
use std::time::Duration;

use macula_proto::{NodeId, UnixMillis};

/// Maximum number of peers whose offset is remembered.
const PEERS_MAX: usize = 15;

/// Offsets up to this size are ignored. They are harmless and may be caused by network delay.
const SLACK_MS: i64 = 30_000;

/// Change in the clock correction since the last warning, in milliseconds, at which a new warning is logged.
const WARN_MS: i64 = 60_000;

#[derive(Debug, Default)]
pub(super) struct Skew {
    /// How far each peer's clock is ahead of the local clock, in milliseconds. The most recent sample is
    /// last.
    peers: VecDeque<(NodeId, i64)>,
    correction: i64,
    warned: i64,
}

impl Skew {
    /// Records a peer's time, received at the uncorrected local time `own`. Returns whether the correction
    /// changed.
    pub(super) fn observe(&mut self, peer: NodeId, theirs: UnixMillis, own: UnixMillis) -> bool {
        if theirs.0 == 0 {
            return false;
        }
        self.forget(&peer);
        if self.peers.len() >= PEERS_MAX {
            self.peers.pop_front();
        }
        self.peers.push_back((peer, difference(theirs, own)));
        let correction = self.median_offset();
        let has_changed = (correction - self.correction).abs() > SLACK_MS;
        if has_changed {
            self.correction = correction;
            self.warn();
        }
        has_changed
    }

    /// Removes the sample of a peer that is gone, so that it cannot outvote the remaining ones.
    pub(super) fn forget(&mut self, peer: &NodeId) {
        self.peers.retain(|(known, _)| known != peer);
    }

    /// Applies the correction to a local time.
    pub(super) fn correct(&self, own: UnixMillis) -> UnixMillis {
        UnixMillis(own.0.saturating_add_signed(self.correction))
    }

    /// Converts a corrected time back to the local clock's time.
    pub(super) fn uncorrected(&self, time: UnixMillis) -> UnixMillis {
        UnixMillis(time.0.saturating_add_signed(-self.correction))
    }

    /// Returns the correction in milliseconds.
    pub(super) const fn millis(&self) -> i64 {
        self.correction
    }

    /// Returns the median offset, or 0 if it should be ignored. With an even number of samples, uses the
    /// middle value that is closer to zero.
    fn median_offset(&self) -> i64 {
        let mut sorted: Vec<i64> = self.peers.iter().map(|(_, ahead)| *ahead).collect();
        sorted.sort_unstable();
        let low = sorted[(sorted.len() - 1) / 2];
        let high = sorted[sorted.len() / 2];
        let median = if low.abs() < high.abs() { low } else { high };
        let median = if sorted.len() < 2 { median.max(self.correction.min(0)) } else { median };
        if median.abs() <= SLACK_MS { 0 } else { median }
    }

    fn warn(&mut self) {
        if (self.correction - self.warned).abs() < WARN_MS {
            return;
        }
        self.warned = self.correction;
        let off = Duration::from_millis(self.correction.unsigned_abs());
        let direction = if self.correction > 0 { "behind" } else { "ahead of" };
        tracing::warn!(
            "this node's clock is {off:?} {direction} those of its peers; the directory uses their time. Synchronise this machine's clock"
        );
    }
}

fn difference(theirs: UnixMillis, own: UnixMillis) -> i64 {
    let clamp = |millis: u64| i64::try_from(millis).unwrap_or(i64::MAX);
    clamp(theirs.0) - clamp(own.0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW: UnixMillis = UnixMillis(1_700_000_000_000);
    const YEAR: u64 = 31_536_000_000;

    fn peer(n: u8) -> NodeId {
        NodeId::from_bytes([n; 32])
    }

    #[test]
    fn slow_clock_follows_one_peer_and_fast_clock_needs_two() {
        let behind = UnixMillis(NOW.0 - YEAR);
        let mut skew = Skew::default();
        assert!(skew.observe(peer(1), NOW, behind));
        assert_eq!((skew.correct(behind), skew.uncorrected(NOW)), (NOW, behind));

        let mut skew = Skew::default();
        assert!(!skew.observe(peer(1), behind, NOW));
        assert!(!skew.observe(peer(1), behind, NOW), "a repeated peer should count once");
        assert!(skew.observe(peer(2), behind, NOW));
        assert_eq!(skew.correct(NOW), behind);
    }

    #[test]
    fn last_peer_can_move_the_clock_forward_and_keeps_it_back() {
        let ahead = UnixMillis(NOW.0 + YEAR);
        let mut skew = Skew::default();
        skew.observe(peer(1), NOW, NOW);
        skew.forget(&peer(1));
        assert!(skew.observe(peer(2), ahead, NOW));

        let mut skew = Skew::default();
        skew.observe(peer(1), NOW, ahead);
        skew.observe(peer(2), NOW, ahead);
        skew.forget(&peer(1));
        assert!(!skew.observe(peer(2), NOW, ahead));
        assert_eq!(skew.correct(ahead), NOW);
    }

    #[test]
    fn minority_of_wrong_clocks_is_ignored() {
        let mut skew = Skew::default();
        for n in 1..=8 {
            assert!(!skew.observe(peer(n), UnixMillis(NOW.0 + 900), NOW));
        }
        for n in 9..=15 {
            assert!(!skew.observe(peer(n), UnixMillis(NOW.0 + YEAR), NOW), "{n}");
        }
        assert_eq!(skew.millis(), 0);
    }

    #[test]
    fn correction_ends_once_clock_is_fixed() {
        let mut skew = Skew::default();
        for n in 1..=3 {
            skew.observe(peer(n), NOW, UnixMillis(NOW.0 - YEAR));
        }
        for n in 1..=2 {
            skew.observe(peer(n), NOW, NOW);
        }
        assert_eq!(skew.correct(NOW), NOW);
    }

    proptest! {
        #[test]
        fn corrected_time_follows_honest_majority(
            honest in prop::collection::vec(-5_000i64..5_000, 8),
            liars in prop::collection::vec(any::<i64>(), 0..7),
            own_is_off in -1_000_000_000_000i64..1_000_000_000_000,
        ) {
            let own = UnixMillis(NOW.0.saturating_add_signed(own_is_off));
            let mut skew = Skew::default();
            let all = honest.iter().chain(&liars).map(|off| UnixMillis(NOW.0.saturating_add_signed(*off)));
            for (n, theirs) in all.enumerate() {
                skew.observe(peer(n as u8), theirs, own);
            }
            let off = difference(skew.correct(own), NOW).abs();
            prop_assert!(off <= 2 * SLACK_MS + 5_000, "{off}");
        }
    }
}
