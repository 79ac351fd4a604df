//! Relays between private nodes, and the traffic at each relay.
//!
//! The nodes with the lowest indices are public relays, and all others are private. No hole punching succeeds,
//! so every message between two private nodes crosses a relay and takes the time of two legs.

use std::time::Duration;

use macula_proto::Timestamp;

use super::Network;
use crate::NodeIndex;

/// Time for which a pair's messages are lost after its relay has died.
const FAILOVER: Duration = Duration::from_millis(1_500);

/// Cumulative traffic at one relay. Sizes are those of frames, without QUIC, UDP and IP headers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RelayTraffic {
    pub(crate) forwarded_bytes: u64,
    pub(crate) forwarded_messages: u64,
    /// Bytes that the relay sent or received as an ordinary member.
    pub(crate) own_bytes: u64,
    pub(crate) own_messages: u64,
}

/// Cumulative traffic that the private nodes sent and received. Sizes are those of frames.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SiteTraffic {
    pub(crate) bytes: u64,
    pub(crate) messages: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Relay {
    died: Option<Timestamp>,
    traffic: RelayTraffic,
}

impl Network {
    /// Makes the first `count` nodes relays, and all others private unless `count` is 0.
    pub(crate) fn with_relays(self, count: u32) -> Self {
        Self { relays: vec![Relay::default(); count as usize], ..self }
    }

    pub(crate) const fn is_relay(&self, node: NodeIndex) -> bool {
        node.as_usize() < self.relays.len()
    }

    pub(super) const fn is_relayed(&self, one: NodeIndex, other: NodeIndex) -> bool {
        !self.relays.is_empty() && !self.is_relay(one) && !self.is_relay(other)
    }

    /// Starts the failover of the pairs that use `node`, if it is a relay.
    pub(crate) fn on_crash(&mut self, now: Timestamp, node: NodeIndex) {
        if let Some(relay) = self.relays.get_mut(node.as_usize()) {
            relay.died = Some(now);
        }
    }

    /// Returns the relay that currently carries the messages between two private nodes.
    pub(super) fn relay_between(&self, now: Timestamp, one: NodeIndex, other: NodeIndex) -> Option<usize> {
        let first = one.as_usize() + other.as_usize();
        for at in (first..first + self.relays.len()).map(|at| at % self.relays.len()) {
            if self.relays[at].died.is_some_and(|died| now.since(died) < FAILOVER) {
                return None;
            }
            let relay = NodeIndex(at as u32);
            if self.is_live(relay, one) && self.is_live(relay, other) {
                return Some(at);
            }
        }
        None
    }

    /// Adds a message to the traffic of the nodes that it involves.
    pub(crate) fn count(&mut self, now: Timestamp, from: NodeIndex, to: NodeIndex, bytes: u64) {
        if self.is_relayed(from, to)
            && let Some(at) = self.relay_between(now, from, to)
        {
            self.relays[at].traffic.forwarded_bytes += bytes;
            self.relays[at].traffic.forwarded_messages += 1;
        }
        for node in [from, to] {
            if let Some(relay) = self.relays.get_mut(node.as_usize()) {
                relay.traffic.own_bytes += bytes;
                relay.traffic.own_messages += 1;
            } else {
                self.site_traffic.bytes += bytes;
                self.site_traffic.messages += 1;
            }
        }
    }

    /// Returns the traffic of the private nodes since the previous call.
    pub(crate) fn take_site_traffic(&mut self) -> SiteTraffic {
        std::mem::take(&mut self.site_traffic)
    }

    /// Returns the traffic at each relay since the previous call.
    pub(crate) fn take_traffic(&mut self) -> Vec<RelayTraffic> {
        self.relays.iter_mut().map(|relay| std::mem::take(&mut relay.traffic)).collect()
    }
}
