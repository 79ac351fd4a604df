//! The certification status of nodes.

use std::sync::Arc;

use macula_proto::NodeId;
use macula_transport::Claims;

use crate::gossip::Fingerprint;

/// A node's status, according to its certificate and the statements of the mesh's authorities.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeStatus {
    /// No certificate is known, and no authority has closed the mesh.
    Open,
    /// The node is certified. If its certificate lists no realms, it may join any realm.
    Member(Arc<Claims>),
    /// The node is revoked.
    Revoked,
    /// No certificate is known, and the mesh is closed.
    Unknown,
}

/// Supplies the status of nodes to a [`NodeGate`](crate::policy::NodeGate).
pub trait StatusSource: Send + Sync + 'static {
    /// Returns the status of a node.
    fn status(&self, id: &NodeId) -> NodeStatus;

    /// Returns a counter that starts at 1 and increases after any status has changed.
    fn generation(&self) -> u64;

    /// Returns whether only certified nodes are admitted.
    fn is_closed(&self) -> bool {
        false
    }

    /// Returns whether a node may be [`Unknown`](NodeStatus::Unknown) only because its certificate is withheld from this one.
    fn may_be_hidden(&self, _id: &NodeId) -> bool {
        false
    }

    /// Returns the newest authority of a mesh that its own authority has closed. It identifies that mesh from then on.
    fn authority(&self) -> Option<Fingerprint> {
        None
    }

    /// Returns whether `authority` is a current or former authority of this mesh.
    fn has_had(&self, _authority: &Fingerprint) -> bool {
        false
    }
}

/// A [`StatusSource`] for a mesh without certificates, in which every node is [`NodeStatus::Open`].
#[derive(Clone, Copy, Debug)]
pub struct OpenMesh;

impl StatusSource for OpenMesh {
    fn status(&self, _id: &NodeId) -> NodeStatus {
        NodeStatus::Open
    }

    fn generation(&self) -> u64 {
        1
    }
}
