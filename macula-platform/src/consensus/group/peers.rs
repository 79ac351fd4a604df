//! The membership information that coordination needs.

use macula_proto::{Liveness, NodeId, Realm};

/// A source of peers and their liveness. Methods are called from async tasks and must not block.
pub trait Peers: Liveness {
    /// Returns the other live nodes of the realm, connected ones first.
    fn others(&self, realm: &Realm) -> Vec<NodeId>;

    /// Asks to skip the reconnection backoff for a node that is believed to be alive but is unreachable from
    /// here.
    fn insist(&self, id: &NodeId) {
        let _ = id;
    }

    /// Like [`insist`](Self::insist), but the existing connection may also be dead. It is closed if the node
    /// is reachable by another path. Otherwise it is kept, so that in-flight data survives a temporary
    /// outage.
    fn reconnect(&self, id: &NodeId) {
        self.insist(id);
    }
}
