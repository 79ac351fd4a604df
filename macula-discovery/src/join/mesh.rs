//! The interface through which the join loop accesses the transport, membership and routing table.

use std::net::SocketAddr;

use bytes::Bytes;
use macula_proto::{Contact, NodeId};
use macula_transport::{AddressBook, Transport};

use super::{Anchor, AnchorStatus};

/// The operations that a [`Joiner`](crate::Joiner) needs from the local node's transport, membership and
/// routing table.
pub trait Mesh: Send + Sync + 'static {
    /// The transport used to dial bootstrap targets.
    type Transport: Transport;

    /// A subscription to membership changes.
    type Subscription: Send;

    /// Returns the transport.
    fn transport(&self) -> &Self::Transport;

    /// Returns the address book that the transport uses to dial peers by id.
    fn address_book(&self) -> &AddressBook;

    /// Returns the number of live members, excluding the local node.
    fn peer_count(&self) -> usize;

    /// Returns the live members through which this node might join after a restart.
    fn peers(&self) -> Vec<Contact>;

    /// Returns whether a member has stopped answering, but has not been declared dead yet.
    fn is_suspect(&self, _id: NodeId) -> bool {
        false
    }

    /// Returns the node that has taken the place of `id` at one of `addrs`, and its address. This needs a new handshake,
    /// because the connection to `id` stays open until that is declared dead.
    fn find_successor(
        &self,
        _id: NodeId,
        _addrs: &[SocketAddr],
    ) -> impl Future<Output = Option<(NodeId, SocketAddr)>> + Send {
        async { None }
    }

    /// Returns the nodes that must be saved for the next run even if they are currently down. They take
    /// priority over all other peers.
    fn essential_peers(&self) -> Vec<NodeId> {
        Vec::new()
    }

    /// Returns whether the transport connects only to certified members. A node that answers at a lost peer's address is
    /// then accepted in its place.
    fn is_closed(&self) -> bool {
        false
    }

    /// Returns the absent members whose addresses are retried like seeds, because a rebuilt node there would know no peers.
    fn missing_servers(&self) -> Vec<NodeId> {
        Vec::new()
    }

    /// Returns the live members that are reachable from the internet. They are saved in preference to other
    /// peers, since a node behind a NAT may be unable to reach any others after a restart.
    fn public_peers(&self) -> Vec<Contact> {
        Vec::new()
    }

    /// Returns the live members that are hubs or have host names, best first. The order must be stable, because
    /// the first few are saved.
    fn anchors(&self) -> Vec<Anchor> {
        Vec::new()
    }

    /// Returns the state of a current or former anchor. Called every second.
    fn anchor_status(&self, id: NodeId) -> AnchorStatus {
        if self.transport().is_connected(&id) { AnchorStatus::Reachable } else { AnchorStatus::Unreachable }
    }

    /// Returns whether this node depends on a hub to be part of the mesh. Called every second.
    fn needs_hub(&self) -> bool {
        true
    }

    /// Called with the unreachable hubs when the node is cut off, and with none when that ends. The hubs are
    /// dialed almost without pause meanwhile, so the transport should limit the cost of unanswered dials.
    fn on_uplink(&self, _lost_hubs: &[Anchor]) {}

    /// Subscribes to membership changes.
    fn subscribe(&self) -> Self::Subscription;

    /// Waits for the next membership change. Must be cancel-safe, and may merge several changes into one.
    fn next_change(subscription: &mut Self::Subscription) -> impl Future<Output = ()> + Send;

    /// Exchanges members and routing contacts with a connected peer.
    ///
    /// # Errors
    /// Returns a description of the failure, which becomes the cause of a
    /// [`JoinError::Sync`](crate::JoinError::Sync).
    fn sync(&self, peer: NodeId) -> impl Future<Output = Result<(), String>> + Send;

    /// Called after each successful join attempt, unless the node has left in the meantime.
    fn on_joined(&self) {}

    /// Returns the encoded routing table, or `None` if it is unavailable.
    fn export_table(&self) -> impl Future<Output = Option<Bytes>> + Send {
        async { None }
    }

    /// Restores a saved routing table, and returns the number of contacts that will be tried.
    fn import_table(&self, _table: Bytes) -> usize {
        0
    }
}
