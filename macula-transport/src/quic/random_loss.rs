//! Tells the random packet loss of a radio link from congestion.
//!
//! CUBIC reduces its window at every loss, which limits it to about twelve packets per round trip if 1 % are lost,
//! whatever the capacity of the link. A congested path gives other signs: its queue adds delay, or, if it has little
//! or no queue, the share of lost packets keeps growing. A loss without either sign is treated as random.

use std::time::{Duration, Instant};

/// One byte in this many may be lost at random. This bounds the waste on a path that drops packets instead of
/// queueing them.
const BYTES_PER_LOSS: u64 = 32;

/// Minimum number of packets that may be lost in a cluster, so that a small window tolerates chance.
const CLUSTER_PACKETS_MIN: u64 = 8;

/// A path has a queue if its round-trip time exceeds the minimum by this fraction of it.
const QUEUE_DIVISOR: u32 = 4;

/// Classifies the losses of one connection.
#[derive(Clone, Debug)]
pub(super) struct LossClassifier {
    /// Recently lost bytes, times [`BYTES_PER_LOSS`], less the bytes acknowledged since.
    debt: u64,
    round_start: Instant,
    /// The shortest round trip since `round_start`. Jitter and delayed acknowledgements only lengthen the others.
    round_rtt: Duration,
    /// Whether all packets of the last complete round trip were delayed.
    has_queue: bool,
}

impl LossClassifier {
    pub(super) const fn new(now: Instant) -> Self {
        Self { debt: 0, round_start: now, round_rtt: Duration::MAX, has_queue: false }
    }

    /// Records the acknowledgement of a packet. `rtt_min` is the path's round-trip time without a queue.
    pub(super) fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, rtt_min: Duration) {
        self.debt = self.debt.saturating_sub(bytes);
        self.round_rtt = self.round_rtt.min(now.saturating_duration_since(sent));
        if now.saturating_duration_since(self.round_start) >= rtt_min {
            self.has_queue = self.round_rtt > rtt_min + rtt_min / QUEUE_DIVISOR;
            self.round_start = now;
            self.round_rtt = Duration::MAX;
        }
    }

    /// Records a loss, and returns whether it seems random. `window` and `mtu` are in bytes.
    pub(super) fn is_random(&mut self, lost_bytes: u64, window: u64, mtu: u64) -> bool {
        let debt_max = window.max(CLUSTER_PACKETS_MIN * mtu * BYTES_PER_LOSS);
        let debt = self.debt.saturating_add(lost_bytes.saturating_mul(BYTES_PER_LOSS));
        self.debt = debt.min(debt_max);
        debt <= debt_max && !self.has_queue
    }
}

#[cfg(test)]
#[path = "random_loss_test.rs"]
mod tests;
