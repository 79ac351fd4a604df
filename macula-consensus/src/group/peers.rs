//! The membership information that coordination needs.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::{Liveness, NetworkInfo, NodeId, Realm};

/// A source of peers and their liveness. Methods are called from async tasks and must not block.
pub trait Peers: Liveness {
    /// Returns the other live nodes of the realm, connected ones first.
    fn others(&self, realm: &Realm) -> Vec<NodeId>;

    /// Returns the position of each live node that is known to be public, private or metered, including this
    /// one. The leader uses it to spread the voters over sites. It is empty by default and in a mesh on one LAN.
    fn networks(&self) -> BTreeMap<NodeId, NetworkInfo> {
        BTreeMap::new()
    }

    /// Returns whether a node is a scoped or metered site. Such a node joins the group only at an operator's request, or
    /// if the realm has no other [eligible](Self::is_eligible) node. Defaults to `false`.
    fn is_site(&self, id: &NodeId) -> bool {
        let _ = id;
        false
    }

    /// Returns whether the mesh is known to have a node that is no site, even if that is absent. Defaults to `false`.
    fn knows_of_server(&self) -> bool {
        false
    }

    /// Returns `false` if a node has announced that it never offers to join a group. Defaults to `true`.
    fn is_eligible(&self, id: &NodeId) -> bool {
        let _ = id;
        true
    }

    /// Returns whether a node lets an [eligible](Self::is_eligible) one found the group ahead of others with lower ids. The
    /// expected founders do so only if all of them agree. Defaults to `false`, as for releases before 0.5.0.
    fn prefers_eligible_founder(&self, id: &NodeId) -> bool {
        let _ = id;
        false
    }

    /// Returns the round-trip time to a node, or zero if it has not been measured. The group's timeouts grow
    /// with it. The default, `None`, keeps the configured timing at any distance.
    fn round_trip(&self, id: &NodeId) -> Option<Duration> {
        let _ = id;
        None
    }

    /// Returns whether this node's data comes from a backup, so that any peer may know of a group or of voters that this
    /// node does not. Defaults to `false`.
    fn is_restored(&self) -> bool {
        false
    }

    /// Returns the reason why this restored node must not found a group or resume as its only voter yet, with the remedy.
    /// Defaults to `None`.
    fn restore_wait(&self) -> Option<String> {
        None
    }

    /// Returns whether an operator has set this node up to continue an existing mesh without its data. Defaults to `false`.
    fn is_rebuilt(&self) -> bool {
        false
    }

    /// Returns whether any member may found a group alone, so that each has to answer before this node does. Defaults to `false`.
    fn are_all_founders(&self) -> bool {
        false
    }

    /// Returns whether this node is still looking for other nodes, and so must not found a group. Defaults to `false`.
    fn is_searching(&self) -> bool {
        false
    }

    /// Returns whether this node keeps no data, and may take the place of a group's founder. If it then founds a group among
    /// other nodes, the tokens continue from the clock. The caller must let the leases of an earlier run expire before it runs
    /// the layer or ends its [search](Self::is_searching). Defaults to `false`.
    fn may_have_forgotten(&self) -> bool {
        false
    }

    /// Returns whether this node was [rebuilt](Self::is_rebuilt) in place of the absent node `id`. Defaults to `false`.
    fn replaces(&self, id: &NodeId) -> bool {
        let _ = id;
        false
    }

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

/// Returns whether traffic to a node crosses a private site's uplink or is paid for.
pub(crate) fn is_costly(network: &NetworkInfo) -> bool {
    network.is_private() || network.is_metered
}
