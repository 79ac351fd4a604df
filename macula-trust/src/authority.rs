//! The roles that the mesh's authority gives by itself.

use macula_transport::Claims;

/// The role of nodes that hold the authority's key.
pub(crate) const AUTHORITY_ROLE: &str = "authority";

/// The role of nodes that a fleet ticket has admitted, and that may therefore be hidden from other sites.
pub(crate) const SEGMENT_ROLE: &str = "fleet.segment";

/// Returns whether `claims` include the authority role.
pub(crate) fn holds_key(claims: &Claims) -> bool {
    claims.roles.iter().any(|role| role == AUTHORITY_ROLE)
}
