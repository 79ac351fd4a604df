//! Peers without [`Capabilities::LARGE_MESSAGES`](macula_proto::Capabilities::LARGE_MESSAGES).
//!
//! Such a peer silently drops a message with a long topic, and closes the connection when a frame is too large.
//! Links therefore withhold these messages from it, and record that here. Nor does it read overflow pages.

use std::collections::BTreeMap;

use macula_proto::limits::{PAYLOAD_BYTES_MAX, is_long_name};
use macula_proto::{Frame, FrameKind, NodeId, wire};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

/// Maximum number of peers that are listed. Copies for further peers are only counted.
const PEERS_MAX: usize = 1_024;

/// The messages that were withheld from peers.
#[derive(Debug, Default)]
pub(crate) struct OutdatedPeers {
    /// Number of withheld messages per peer.
    pub(crate) missed: Mutex<BTreeMap<NodeId, u64>>,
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
