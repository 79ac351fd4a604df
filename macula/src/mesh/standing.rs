//! The certification status of nodes.

use std::sync::Arc;

use macula_transport::Claims;

/// A node's status, according to its certificate and the statements of the mesh's authorities.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// No certificate is known, and no authority has closed the mesh.
    Open,
    /// The node is certified. If its certificate lists no realms, it may join any realm.
    Member(Arc<Claims>),
    /// The node is revoked.
    Revoked,
    /// No certificate is known, and the mesh is closed.
    Unknown,
}
