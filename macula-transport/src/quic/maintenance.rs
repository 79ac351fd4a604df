//! Periodic maintenance of an endpoint's links.

use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::UnixTime;
use tokio::time::{MissedTickBehavior, interval};

use super::transport::Inner;

/// Maximum interval between pings to silent peers, and between checks for expired certificates.
const INTERVAL_MAX: Duration = Duration::from_secs(1);

impl Inner {
    /// Runs the maintenance loop. Never returns.
    pub(crate) async fn maintenance(self: &Arc<Self>) {
        let pause = (self.config.idle / 4).clamp(Duration::from_millis(10), INTERVAL_MAX);
        let mut ticks = interval(pause);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut checked = UnixTime::now();
        loop {
            ticks.tick().await;
            let now = UnixTime::now();
            self.recheck_expired(checked, now);
            checked = now;
            self.recheck_on_new_signer();
            self.close_idle();
            self.ping_silent();
        }
    }
}
