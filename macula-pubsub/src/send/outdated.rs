//! Peers without [`Capabilities::LARGE_MESSAGES`].
//!
//! Such a peer silently drops a message with a long topic, and closes the connection when a frame is too large.
//! Links therefore withhold these messages from it, and record that here. Nor does it read overflow pages.

use std::collections::BTreeMap;

use macula_dht::Directory;
use macula_proto::limits::{PAYLOAD_BYTES_MAX, is_long_name};
use macula_proto::{Capabilities, Frame, FrameKind, NodeId, wire};
use macula_transport::Transport;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

use crate::PubSub;

/// Maximum number of peers that are listed. Copies for further peers are only counted.
const PEERS_MAX: usize = 1_024;

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Returns the nodes that have missed messages because their release does not support long topics or large
    /// payloads, each with the number of messages. A node is listed until it is upgraded or gone.
    pub fn outdated_subscribers(&self) -> Vec<(NodeId, u64)> {
        let routes = &self.inner.routes;
        let peers = self.inner.transport.peers();
        let mut missed = routes.outdated.missed.lock();
        for peer in peers.iter().filter(|peer| peer.capabilities.contains(Capabilities::LARGE_MESSAGES)) {
            missed.remove(&peer.id);
        }
        missed.retain(|peer, _| !routes.is_gone(peer));
        missed.iter().map(|(peer, messages)| (*peer, *messages)).collect()
    }

    /// Returns the connected nodes whose release cannot find all of this node's queue groups, because there are too
    /// many for one directory record. The groups may miss these nodes' messages, or get them more than once.
    pub fn outdated_publishers(&self) -> Vec<NodeId> {
        let needs_pages = self.inner.announcer.with(|interests| interests.needs_pages());
        let peers = if needs_pages { self.inner.transport.peers() } else { Vec::new() };
        let outdated = peers.iter().filter(|peer| !peer.capabilities.contains(Capabilities::LARGE_MESSAGES));
        outdated.map(|peer| peer.id).collect()
    }
}

/// The messages that were withheld from peers.
#[derive(Debug, Default)]
pub(crate) struct OutdatedPeers {
    /// Number of withheld messages per peer.
    missed: Mutex<BTreeMap<NodeId, u64>>,
    pub(crate) withheld: Counter,
}

impl OutdatedPeers {
    /// Records that a message was withheld from `peer`.
    pub(super) fn record(&self, peer: NodeId) {
        self.withheld.inc();
        let mut missed = self.missed.lock();
        if let Some(messages) = missed.get_mut(&peer) {
            *messages += 1;
        } else if missed.len() < PEERS_MAX {
            missed.insert(peer, 1);
            tracing::warn!(
                peer = %peer.short(),
                "a node misses messages because its release does not support long topics or large payloads: upgrade it"
            );
        }
    }

    /// Removes a peer that has been upgraded.
    pub(super) fn forget(&self, peer: &NodeId) {
        self.missed.lock().remove(peer);
    }
}

/// Returns whether `frame` holds a message that needs the capability. Such a message is never batched, aliased or
/// sent through a tree.
pub(super) fn is_large(frame: &Frame) -> bool {
    let has_long_topic = || frame.header::<wire::Publish>().is_ok_and(|header| is_long_name(&header.topic));
    frame.kind() == FrameKind::PUBLISH && (frame.payload().len() > PAYLOAD_BYTES_MAX || has_long_topic())
}
