//! Notifies clients when the router has lost QoS 1 or 2 messages because its feed was full.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::host::Host;

/// Minimum interval between two rounds of disconnects while the overload lasts.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

impl Host {
    /// Reports each overflow until the node stops.
    pub(super) async fn report_overflows(self: Arc<Self>) {
        let closed = self.node().closed();
        let mut reported = 0;
        while closed.run_until_cancelled(self.router().overflowed.notified()).await.is_some() {
            let lost = self.router().lost();
            if lost > reported {
                tracing::warn!(
                    messages = lost - reported,
                    "dropped QoS 1 or 2 messages because the gateway is overloaded; disconnecting their subscribers"
                );
                reported = lost;
                self.disconnect_reliable_subscribers(false);
                sleep(REPORT_INTERVAL).await;
            }
        }
    }
}
