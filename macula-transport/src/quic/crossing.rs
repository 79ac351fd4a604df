//! Resolution of simultaneous dials. If two nodes dial each other at once, one of the two connections is
//! dropped before it is used.
//!
//! The node with the smaller id decides which connection survives. It keeps its own if it has started to send
//! its hello before the peer's hello arrives, and otherwise keeps the peer's:
//!
//! ```text
//!                       receives the peer's hello
//!   none ──────────────────────────────────────────▶ accepting ──▶ linked
//!    │ its own TLS handshake completes                  abandons its own dial before the hello
//!    ▼
//!   dialling ── receives the peer's hello ──▶ refuses it (CROSSED) ──▶ linked by its own dial
//! ```
//!
//! The node with the larger id accepts the peer's hello even while it is dialling, because the peer will
//! refuse its hello.

use std::collections::BTreeMap;

use macula_proto::NodeId;
use parking_lot::Mutex;

/// Tracks the direction of the hello exchange in progress with each peer.
#[derive(Debug)]
pub(crate) struct Crossings {
    me: NodeId,
    pending: Mutex<BTreeMap<NodeId, Direction>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    Dialling,
    Accepting,
}

/// A guard that marks a hello exchange as in progress.
#[derive(Debug)]
pub(crate) struct HelloGuard<'a> {
    crossings: &'a Crossings,
    peer: NodeId,
    /// Whether dropping this guard removes the peer from `pending`. False if an earlier guard for the same
    /// peer is still active.
    owns: bool,
}

impl Crossings {
    pub(crate) fn new(me: NodeId) -> Self {
        Self { me, pending: Mutex::default() }
    }

    /// Starts an outgoing hello. Returns `None` if an exchange with `peer` is already in progress, or if
    /// `linked` reports an existing connection.
    pub(crate) fn begin_dialling(
        &self,
        peer: NodeId,
        linked: impl FnOnce() -> bool,
    ) -> Option<HelloGuard<'_>> {
        let mut pending = self.pending.lock();
        if pending.contains_key(&peer) || linked() {
            return None;
        }
        pending.insert(peer, Direction::Dialling);
        Some(HelloGuard { crossings: self, peer, owns: true })
    }

    /// Starts accepting a hello. Returns `None` if this node's own dial takes precedence.
    pub(crate) fn begin_accepting(&self, peer: NodeId) -> Option<HelloGuard<'_>> {
        let mut pending = self.pending.lock();
        match pending.get(&peer) {
            Some(Direction::Dialling) if self.me < peer => None,
            Some(_) => Some(HelloGuard { crossings: self, peer, owns: false }),
            None => {
                pending.insert(peer, Direction::Accepting);
                Some(HelloGuard { crossings: self, peer, owns: true })
            }
        }
    }
}

impl Drop for HelloGuard<'_> {
    fn drop(&mut self) {
        if self.owns {
            self.crossings.pending.lock().remove(&self.peer);
        }
    }
}

#[cfg(test)]
#[path = "crossing_test.rs"]
mod tests;
