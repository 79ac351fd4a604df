//! Schedules the [refreshes](Router::refresh) of retained values after an outage.
//!
//! Shared state is repaired independently of the gateways' reports, so the first lookups may return old values. The
//! same holds for a client that resubscribes at that moment. The refresh is therefore repeated.

use std::time::Duration;

use macula::Name;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::Replication;
use crate::publish::Outgoing;
use crate::router::{Outage, Router};
use crate::session::{Session, Sessions};

/// Delay before each refresh, in seconds.
const DELAYS_SECS: [u64; 12] = [1, 2, 4, 4, 4, 8, 8, 15, 30, 60, 120, 300];

/// Uptime below which an outage is usually the gateway's own restart.
const STARTUP_TIME: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct Refresher {
    /// The outages that were reported since the last refresh.
    pending: Mutex<Option<Outage>>,
    requested: Notify,
}

impl Refresher {
    /// Runs one refresh at a time. A further outage restarts the schedule.
    async fn run(&self, router: &Router) {
        loop {
            self.requested.notified().await;
            let Some(mut outage) = self.take_pending() else { continue };
            let mut round = 0;
            while let Some(&secs) = DELAYS_SECS.get(round) {
                round += 1;
                if timeout(Duration::from_secs(secs), self.requested.notified()).await.is_ok() {
                    sleep(Duration::from_secs(DELAYS_SECS[0])).await;
                    round = 1;
                }
                if let Some(later) = self.take_pending() {
                    outage.merge(later);
                }
                router.refresh(&outage).await;
            }
        }
    }

    fn take_pending(&self) -> Option<Outage> {
        self.pending.lock().take()
    }
}

impl Replication {
    /// Serves [`request_refresh`](Self::request_refresh) until the node stops.
    pub(super) async fn run_refreshes(self, sessions: Sessions) {
        let closed = self.0.node.closed();
        closed.run_until_cancelled(self.0.refresher.run(sessions.router())).await;
    }

    /// Starts refreshing the values that have changed in the last `period`, and the `cleared` topics.
    pub(super) fn request_refresh(&self, period: Duration, cleared: impl Iterator<Item = Name>) {
        let uptime = self.uptime();
        let outage = Outage::ended(period.min(uptime), uptime < STARTUP_TIME, cleared);
        let mut pending = self.0.refresher.pending.lock();
        match &mut *pending {
            Some(pending) => pending.merge(outage),
            None => *pending = Some(outage),
        }
        self.0.refresher.requested.notify_one();
    }
}

impl Sessions {
    /// Records `message` for the reports to other gateways, if it clears a retained value.
    pub(crate) fn record_clearing(&self, message: &Outgoing) {
        if message.retain && message.payload.bytes.is_empty() {
            let replication = self.replication();
            replication.0.lapses.with(|lapses| lapses.cleared(&message.topic, replication.uptime()));
        }
    }
}

impl Session {
    /// Returns whether an MQTT client is connected to this session.
    pub(crate) fn has_mqtt_client(&self) -> bool {
        let state = self.state.lock();
        state.reconnects_on_loss && state.attachment.is_some()
    }
}
