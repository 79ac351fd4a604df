//! The membership information that coordination needs.

use macula_proto::{Liveness, NodeId, Realm};

/// A source of peers and their liveness. Methods are called from async tasks and must not block.
pub trait Peers: Liveness {
    /// Returns the other live nodes of the realm, connected ones first.
    fn others(&self, realm: &Realm) -> Vec<NodeId>;

    /// Requests an immediate connection attempt, skipping the backoff, to a node that is considered alive but
    /// is unreachable from this node.
    fn insist(&self, id: &NodeId) {
        let _ = id;
    }

    /// Like [`insist`](Self::insist), for a node whose existing connection may be dead. The connection is
    /// closed if the node is reachable by another path. Otherwise it stays open, so that in-flight data
    /// survives a temporary outage.
    fn reconnect(&self, id: &NodeId) {
        self.insist(id);
    }
}
