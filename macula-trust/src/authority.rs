//! Recognizes the certificates and the key of the mesh's authority.

use macula_transport::Claims;

/// The role of nodes that hold the authority's key.
pub(crate) const AUTHORITY_ROLE: &str = "authority";

/// Returns whether `claims` include the authority role.
pub(crate) fn holds_key(claims: &Claims) -> bool {
    claims.roles.iter().any(|role| role == AUTHORITY_ROLE)
}
