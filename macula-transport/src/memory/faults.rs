//! Simulated latency, loss, duplication, reordering and bandwidth limits.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

/// Faults of the whole network, or of one direction between two nodes. The default is a perfect network.
///
/// ```
/// use std::time::Duration;
/// use macula_transport::memory::Faults;
/// let rough = Faults { latency: Duration::from_millis(40), loss: 0.05, ..Faults::default() };
/// # assert_eq!(rough.duplication, 0.0);
/// ```
#[derive(Clone, Debug, PartialEq, Default)]
pub struct Faults {
    /// One-way delay.
    pub latency: Duration,
    /// Maximum extra delay per packet, drawn uniformly.
    pub jitter: Duration,
    /// Fraction of packets lost, from 0 to 1. Lost datagrams are dropped, and lane or stream frames are
    /// delayed by a retransmission. A value of 1 acts as a partition.
    pub loss: f64,
    /// Fraction of datagrams that arrive twice, from 0 to 1.
    pub duplication: f64,
    /// Fraction of datagrams that are delayed enough for later ones to overtake them, from 0 to 1.
    pub reordering: f64,
    /// Bandwidth per direction, in bytes per second. `None` means unlimited.
    pub bandwidth_bytes_per_s: Option<u64>,
}

/// Maximum number of retransmissions per frame. A real QUIC connection would time out before exceeding it.
const RETRANSMISSIONS_MAX: u32 = 10;

/// Minimum retransmission timeout.
const RETRANSMISSION_MIN: Duration = Duration::from_millis(25);

/// Maximum delay of a reordered datagram, in addition to twice the latency and jitter.
const HELD_BACK_MAX: Duration = Duration::from_millis(20);

impl Faults {
    /// Returns the conditions of a local network: 0.2 ms of latency, 0.1 ms of jitter and no loss.
    pub fn lan() -> Self {
        let latency = Duration::from_micros(200);
        let jitter = Duration::from_micros(100);
        Self { latency, jitter, ..Self::default() }
    }

    /// Returns the conditions of a wide-area network: 40 ms of latency, 10 ms of jitter, 1 % loss, and
    /// occasional duplication and reordering.
    pub fn wan() -> Self {
        Self {
            latency: Duration::from_millis(40),
            jitter: Duration::from_millis(10),
            loss: 0.01,
            duplication: 0.002,
            reordering: 0.01,
            bandwidth_bytes_per_s: None,
        }
    }

    /// Returns whether all packets are lost.
    pub(super) fn is_silent(&self) -> bool {
        self.loss >= 1.0
    }

    /// Samples the delay of a lane or stream frame, including retransmissions.
    pub(super) fn reliable_trip(&self, rng: &mut StdRng) -> Duration {
        let mut trip = self.trip(rng);
        let mut wait = (2 * (self.latency + self.jitter)).max(RETRANSMISSION_MIN);
        for _ in 0..RETRANSMISSIONS_MAX {
            if !draw(rng, self.loss) {
                break;
            }
            trip += wait;
            wait *= 2;
        }
        trip
    }

    /// Samples the delay of each delivered copy of a datagram. Loss and duplication result in zero to two
    /// copies.
    pub(super) fn datagram_trips(&self, rng: &mut StdRng) -> [Option<Duration>; 2] {
        let copies = 1 + usize::from(draw(rng, self.duplication));
        let mut trips = [None; 2];
        for trip in trips.iter_mut().take(copies) {
            if !draw(rng, self.loss) {
                *trip = Some(self.trip(rng) + self.held_back(rng));
            }
        }
        trips
    }

    /// Returns the time needed to transmit `bytes` bytes.
    pub(super) fn transmission(&self, bytes: usize) -> Duration {
        match self.bandwidth_bytes_per_s {
            Some(bandwidth) => Duration::from_secs_f64(bytes as f64 / bandwidth.max(1) as f64),
            None => Duration::ZERO,
        }
    }

    fn trip(&self, rng: &mut StdRng) -> Duration {
        self.latency + uniform(rng, self.jitter)
    }

    fn held_back(&self, rng: &mut StdRng) -> Duration {
        if !draw(rng, self.reordering) {
            return Duration::ZERO;
        }
        let most = 2 * (self.latency + self.jitter) + HELD_BACK_MAX;
        Duration::from_millis(1) + uniform(rng, most)
    }
}

fn draw(rng: &mut StdRng, share: f64) -> bool {
    // Do not consume a random number if the rate is zero, so that traffic on fault-free links does not affect
    // the faults on other links.
    share > 0.0 && rng.random_bool(share.min(1.0))
}

fn uniform(rng: &mut StdRng, most: Duration) -> Duration {
    if most.is_zero() {
        return Duration::ZERO;
    }
    let most_ns = u64::try_from(most.as_nanos()).unwrap_or(u64::MAX);
    Duration::from_nanos(rng.random_range(0..=most_ns))
}

#[cfg(test)]
#[path = "faults_test.rs"]
mod tests;
