//! What coordination wants to know of the mesh.

use macula_proto::{Liveness, NodeId, Realm};

/// The nodes around, as somebody who watches over them knows them. Called from tasks that drive groups: it must not block.
pub trait Peers: Liveness {
    /// Nodes of the realm that are believed to live, this one not counted; those that are connected first.
    fn others(&self, realm: &Realm) -> Vec<NodeId>;

    /// This node needs another one that lives, as others say, and does not reach it: it is to be tried at once whenever it is asked for
    /// something, without the pause that follows failures.
    fn insist(&self, id: &NodeId) {
        let _ = id;
    }

    /// The same, and what connects this node with the other one may be dead: if the other one can be reached without it, it is closed, so that
    /// the next question finds another way. What is under way over a line that is merely cut for a while is not lost.
    fn reconnect(&self, id: &NodeId) {
        self.insist(id);
    }
}
