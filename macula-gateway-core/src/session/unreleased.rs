//! Keeps QoS 2 packet identifiers usable when two gateways have served a session independently.
//!
//! A client ignores a QoS 2 message whose identifier it has received before and not yet seen released. If it leaves
//! such an exchange unfinished on one side of a partition, its next gateway does not know the identifier. That
//! gateway therefore continues with distant identifiers, and releases the old ones once it learns of them.

use macula::NodeId;
use macula_mqtt::QoS;

use super::sessions::Sessions;
use super::state::SessionState;
use crate::delivery::{Delivery, SessionName, packet_of};

/// Maximum number of identifiers that are passed on. A client has few exchanges open at a time.
const UNRELEASED_MAX: usize = 1_024;

impl Sessions {
    /// Handles a former owner's report of its unfinished exchanges.
    pub(super) fn on_unreleased(&self, name: &SessionName, packets: Vec<u16>) {
        if let Some(session) = self.known(name) {
            session.state.lock().release_later(packets);
        }
    }
}

impl SessionState {
    /// Returns the identifiers of the QoS 2 exchanges that may have begun with the client, unknown to the gateway `successor`.
    pub(super) fn unreleased(&self, successor: NodeId) -> Vec<u16> {
        let claim = self.ownership.claim();
        let has_stood_in = claim.inherited_from.is_some() && claim.home == Some(successor);
        if self.ownership.is_copy() || has_stood_in {
            return Vec::new();
        }
        unreleased(self.queue.to_confirm().map(|(delivery, _)| delivery))
    }

    /// Schedules a PUBREL for each identifier.
    pub(super) fn release_later(&mut self, packets: Vec<u16>) {
        let room = UNRELEASED_MAX.saturating_sub(self.pending.to_release.len());
        self.pending.to_release.extend(packets.into_iter().filter(|packet| *packet != 0).take(room));
        self.presence.wake();
    }

    /// Returns the identifiers to release now, except those that belong to this gateway's own exchanges.
    pub(super) fn take_to_release(&mut self) -> Vec<u16> {
        let Some(pending) = self.pending.allocated() else { return Vec::new() };
        let mut packets = std::mem::take(&mut pending.to_release);
        if !packets.is_empty() {
            let in_use = self.queue.packets_in_use();
            packets.retain(|packet| !in_use.contains(packet));
        }
        packets
    }
}

/// Returns the identifiers of the QoS 2 deliveries that may have been sent.
pub(super) fn unreleased<'a>(deliveries: impl Iterator<Item = &'a Delivery>) -> Vec<u16> {
    let sent = deliveries.filter(|delivery| delivery.repeated && delivery.qos == QoS::ExactlyOnce);
    sent.map(|delivery| packet_of(delivery.number)).take(UNRELEASED_MAX).collect()
}
