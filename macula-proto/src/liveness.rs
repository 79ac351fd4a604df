//! The failure detector's interface to other layers, so that they do not track node liveness themselves.

use crate::NodeId;

/// Reports which nodes are dead or suspected. It is called from sending tasks and must not block for long.
pub trait Liveness: Send + Sync + 'static {
    /// Returns whether `id` is known to be dead or to have left. Returns `false` for an unknown node.
    fn is_gone(&self, id: &NodeId) -> bool;

    /// Returns whether `id` announced that it was leaving. Such a node must not be sent requests, even if it
    /// still responds.
    fn has_left(&self, id: &NodeId) -> bool {
        let _ = id;
        false
    }

    /// Returns whether `id` is a known member of the mesh. Also returns `true` if membership is not tracked.
    ///
    /// This can differ from `!is_gone(id)`: once the failure detector has forgotten a node, both methods
    /// return `false` for it.
    fn is_present(&self, id: &NodeId) -> bool {
        !self.is_gone(id)
    }

    /// Returns whether `id` has recently failed to respond but can still refute the suspicion. Callers should
    /// prefer other nodes.
    fn is_suspect(&self, id: &NodeId) -> bool {
        let _ = id;
        false
    }

    /// Returns whether `id` is behind a NAT or a firewall. Its uplink may be slow or metered, so callers should
    /// prefer other nodes for forwarding.
    fn is_private(&self, id: &NodeId) -> bool {
        let _ = id;
        false
    }
}

/// A [`Liveness`] for setups without a failure detector. It never reports a node as gone.
#[derive(Clone, Copy, Debug, Default)]
pub struct Unwatched;

impl Liveness for Unwatched {
    fn is_gone(&self, _id: &NodeId) -> bool {
        false
    }
}
