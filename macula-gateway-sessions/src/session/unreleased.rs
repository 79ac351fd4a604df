//! Keeps QoS 2 packet identifiers usable when two gateways have served a session independently.
//!
//! A client ignores a QoS 2 message whose identifier it has received before and not yet seen released. If it leaves
//! such an exchange unfinished on one side of a partition, its next gateway does not know the identifier. That
//! gateway therefore continues with distant identifiers, and releases the old ones once it learns of them.

use macula_mqtt::QoS;

use super::queue::Queue;
use crate::delivery::{Delivery, packet_of};

/// Maximum number of identifiers that are passed on. A client has few exchanges open at a time.
const UNRELEASED_MAX: usize = 1_024;

/// The identifiers of the exchanges that another gateway has left unfinished, each of which needs a PUBREL.
#[derive(Default)]
pub(super) struct Unreleased(Vec<u16>);

impl Unreleased {
    pub(super) const NONE: Self = Self(Vec::new());

    pub(super) fn extend(&mut self, packets: Vec<u16>) {
        let room = UNRELEASED_MAX - self.0.len();
        self.0.extend(packets.into_iter().filter(|packet| *packet != 0).take(room));
    }

    /// Removes all identifiers, and returns those that no exchange of this gateway's `queue` uses.
    pub(super) fn take(&mut self, queue: &Queue) -> Vec<u16> {
        let mut packets = std::mem::take(&mut self.0);
        if !packets.is_empty() {
            let in_use = queue.packets_in_use();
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
