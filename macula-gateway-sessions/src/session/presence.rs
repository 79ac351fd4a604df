//! Tracks a session's connection, and signals it.

use std::sync::Arc;
use std::time::Duration;

use macula_gateway_clients::clock::Moment;
use tokio::sync::Notify;

use super::queue::Admission;

/// Signals from a session to its connection.
#[derive(Debug, Default)]
pub(super) struct Attachment {
    /// Signals a delivery, or a packet identifier to release.
    pub(super) filled: Notify,
    /// Signals a withdrawn subscription.
    pub(super) has_withdrawn: Notify,
}

/// Whether a session's client is connected, and since when. A session has at most one connection.
pub(super) struct Presence {
    attachment: Option<Arc<Attachment>>,
    /// The time at which the client last connected or disconnected.
    since: Moment,
    /// Whether closing the connection is the only way to notify the client of a lost message.
    reconnects_on_loss: bool,
}

impl Presence {
    /// Creates the state of a client that has been offline for `time`.
    pub(super) fn offline_for(time: Duration) -> Self {
        Self { attachment: None, since: Moment::ago(time), reconnects_on_loss: false }
    }

    /// Attaches a connection. Returns whether it has displaced another one.
    pub(super) fn attach(&mut self, attachment: Arc<Attachment>) -> bool {
        let has_displaced = self.displace();
        *self = Self { attachment: Some(attachment), since: Moment::now(), reconnects_on_loss: false };
        has_displaced
    }

    /// Detaches a connection that has ended. Returns `false` if it had been displaced.
    pub(super) fn detach(&mut self, attachment: &Arc<Attachment>) -> bool {
        let is_current = self.is_current(attachment);
        if is_current {
            self.attachment = None;
            self.restart_clock();
        }
        is_current
    }

    /// Ends the connection, and returns whether there was one.
    pub(super) fn displace(&mut self) -> bool {
        self.attachment.take().inspect(|attachment| attachment.filled.notify_one()).is_some()
    }

    pub(super) fn is_current(&self, attachment: &Arc<Attachment>) -> bool {
        self.attachment.as_ref().is_some_and(|current| Arc::ptr_eq(current, attachment))
    }

    pub(super) const fn is_connected(&self) -> bool {
        self.attachment.is_some()
    }

    pub(super) const fn is_offline(&self) -> bool {
        self.attachment.is_none()
    }

    /// Returns the time since the client last connected or disconnected.
    pub(super) fn elapsed(&self) -> Duration {
        self.since.elapsed()
    }

    pub(super) fn restart_clock(&mut self) {
        self.since = Moment::now();
    }

    pub(super) const fn admission(&self) -> Admission {
        if self.is_connected() { Admission::Connected } else { Admission::Offline }
    }

    /// Records that the current connection speaks MQTT, which can report a loss only by disconnecting.
    pub(super) const fn reconnect_on_loss(&mut self) {
        self.reconnects_on_loss = true;
    }

    pub(super) const fn has_mqtt_client(&self) -> bool {
        self.reconnects_on_loss && self.is_connected()
    }

    /// Tells the connection that there is something to send.
    pub(super) fn wake(&self) {
        if let Some(attachment) = &self.attachment {
            attachment.filled.notify_one();
        }
    }

    /// Tells the connection that the policy has ended a subscription.
    pub(super) fn notify_withdrawal(&self) {
        if let Some(attachment) = &self.attachment {
            attachment.has_withdrawn.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, timeout};

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn a_displaced_connection_is_woken_and_cannot_detach_its_successor() {
        let [first, second]: [Arc<Attachment>; 2] = Default::default();
        let mut presence = Presence::offline_for(MINUTE);
        assert!(!presence.attach(first.clone()));
        presence.reconnect_on_loss();
        assert!(presence.attach(second.clone()));
        timeout(MINUTE, first.filled.notified()).await.unwrap();
        assert!(!presence.has_mqtt_client());

        advance(MINUTE).await;
        assert!(!presence.detach(&first));
        assert_eq!((presence.is_connected(), presence.elapsed()), (true, MINUTE));
        assert!(presence.detach(&second));
        assert_eq!((presence.is_connected(), presence.elapsed()), (false, Duration::ZERO));
    }
}
