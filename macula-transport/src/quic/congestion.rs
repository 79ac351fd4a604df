//! Congestion control that tolerates [random loss](super::random_loss) and recovers quickly after an outage.
//!
//! QUIC backs off its probes exponentially while nothing is acknowledged (RFC 9002 §6.2.1), so data sent
//! during a one-minute outage could arrive up to a minute after it ends. A new packet would detect recovery
//! sooner, but a full congestion window blocks it. This controller therefore admits one packet whenever
//! nothing has been acknowledged for [`PAUSE`], and links [send pings](super::link::Link::ping_if_silent) to
//! use that allowance.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, Cubic, CubicConfig};
use quinn_proto::RttEstimator;

use super::random_loss::LossClassifier;

/// Interval at which one packet may be sent despite a full window. Must be shorter than the ping interval.
const PAUSE: Duration = Duration::from_millis(750);

/// A factory for [`Probing`] controllers.
#[derive(Debug)]
pub(crate) struct ProbingConfig {
    cubic: Arc<CubicConfig>,
    mtu_max: u16,
}

/// CUBIC (RFC 9438), modified to ignore random loss, and to admit an occasional packet when the window is full.
#[derive(Clone, Debug)]
struct Probing {
    cubic: Cubic,
    losses: LossClassifier,
    mtu: u64,
    /// Extra window for a path MTU probe, which may be in flight without being counted in `bytes_in_flight`.
    mtu_max: u64,
    bytes_in_flight: u64,
    /// Time of the last acknowledgement, or of the last packet sent after a pause.
    heard: Instant,
}

impl ProbingConfig {
    /// Creates a factory. `mtu_max` is the largest packet size that path MTU discovery tries.
    pub(crate) fn new(mtu_max: u16) -> Self {
        Self { cubic: Arc::default(), mtu_max }
    }
}

impl ControllerFactory for ProbingConfig {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let cubic = Cubic::new(self.cubic.clone(), now, mtu);
        let mtu = mtu.into();
        let mtu_max = self.mtu_max.into();
        Box::new(Probing {
            cubic,
            losses: LossClassifier::new(now),
            mtu,
            mtu_max,
            bytes_in_flight: 0,
            heard: now,
        })
    }
}

impl Probing {
    fn is_silent(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.heard) >= PAUSE
    }
}

impl Controller for Probing {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        if self.is_silent(now) {
            self.heard = now;
        }
        self.bytes_in_flight += bytes;
        self.cubic.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.losses.on_ack(now, sent, bytes, rtt.min());
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_acked: Option<u64>) {
        self.heard = now;
        self.bytes_in_flight = in_flight;
        self.cubic.on_end_acks(now, in_flight, app_limited, largest_acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.bytes_in_flight = self.bytes_in_flight.saturating_sub(lost_bytes);
        let is_random = self.losses.is_random(lost_bytes, self.cubic.window(), self.mtu);
        // An event without lost bytes is an explicit congestion notification.
        if !is_random || is_persistent || lost_bytes == 0 {
            self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu.into();
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        let window = self.cubic.window();
        // quinn only sends a packet if the remaining window exceeds its size.
        let for_one_more = self.bytes_in_flight + self.mtu_max + 2 * self.mtu;
        if for_one_more > window && self.is_silent(tokio::time::Instant::now().into_std()) {
            for_one_more
        } else {
            window
        }
    }

    fn metrics(&self) -> ControllerMetrics {
        self.cubic.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MTU: u16 = 1_200;

    #[tokio::test(start_paused = true)]
    async fn full_window_allows_periodic_probe() {
        let now = || tokio::time::Instant::now().into_std();
        let mut controller = Arc::new(ProbingConfig::new(MTU)).build(now(), MTU);
        let mut in_flight = 0;
        let mut sends = |controller: &mut dyn Controller| {
            let mut packets = 0;
            while in_flight + u64::from(MTU) < controller.window() {
                in_flight += u64::from(MTU);
                controller.on_sent(now(), MTU.into(), 0);
                packets += 1;
            }
            packets
        };
        assert!(sends(controller.as_mut()) > 1, "the first window");
        assert_eq!(sends(controller.as_mut()), 0, "it is full");
        for _ in 0..20 {
            tokio::time::advance(PAUSE).await;
            assert_eq!(sends(controller.as_mut()), 1);
        }
        tokio::time::advance(PAUSE).await;
        controller.on_end_acks(now(), 100 * u64::from(MTU), false, None);
        assert_eq!(
            controller.window(),
            controller.initial_window(),
            "an acknowledgement restores the normal window"
        );
    }
}
