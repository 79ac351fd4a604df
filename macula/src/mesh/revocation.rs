//! Revoking and readmitting nodes.

use macula_proto::{NodeId, UnixMillis, report};
use macula_transport::{CertificateWarning, Refusal, Transport as _};

use super::notices::Statement;
use super::{Keeper, Mesh, MeshError, Standing};
use crate::Answer;

impl Keeper {
    /// Returns whether this node is revoked, according to an authority or to the peers that refuse it.
    pub(super) fn is_revoked(&self) -> bool {
        let transport = &self.core.transport;
        let is_refused = matches!(
            transport.refused_by_peers(),
            Some(CertificateWarning::Refused { refusal: Refusal::Revoked, .. })
        );
        self.notices.standing(&transport.local().id) == Standing::Revoked
            || is_refused && transport.peers().is_empty()
    }

    /// Revokes a node, or lifts its revocation. Returns whether that node holds the authority's key.
    fn revoke(&self, node: NodeId, is_lifted: bool) -> Result<bool, MeshError> {
        let authority = self.authority()?;
        if node == self.core.transport.local().id {
            return Err(MeshError::Itself);
        }
        let holds_key = self.holders().contains(&node);
        // Date the statement after every certificate and ticket that the node may have, regardless of clock
        // errors.
        let later = self.desk.latest_date().max(self.notices.issued(&node).unwrap_or(UnixMillis(0))).0 + 1;
        self.tell(&authority, &Statement::Revoked { node, is_lifted }, UnixMillis(later))?;
        let events = &self.core.events;
        if is_lifted {
            report!(events, Info, "node_readmitted", "readmitted a revoked node", node = node);
        } else {
            report!(events, Info, "node_revoked", "revoked a node", node = node);
        }
        Ok(holds_key)
    }
}

/// Revocations.
impl Mesh {
    /// Revokes a node on all members within seconds. Its certificates become invalid, its connections are
    /// closed and its announcements are dropped. [`readmit`](Self::readmit) or a newly created ticket admits
    /// it again.
    ///
    /// Returns whether the node holds the authority's key. If so, it could certify itself or lift its own
    /// revocation, so [replace the authority](Self::rotate_at_once) and revoke it again.
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key, or `node` is this node.
    pub fn revoke(&self, node: NodeId) -> Answer<bool> {
        self.ask(move |keeper| async move { keeper.revoke(node, false) })
    }

    /// Lifts a node's revocation, making its certificates valid again.
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key, or `node` is not revoked.
    pub fn readmit(&self, node: NodeId) -> Answer<()> {
        let is_revoked = self.is_revoked(&node);
        self.ask(move |keeper| async move {
            if !is_revoked {
                return Err(MeshError::NotRevoked(node));
            }
            keeper.revoke(node, true).map(drop)
        })
    }

    /// Returns the revoked nodes that have no newer certificate.
    pub fn revoked(&self) -> Vec<NodeId> {
        self.notices().revoked().into_iter().collect()
    }

    /// Returns whether a node is revoked and has no newer certificate.
    pub fn is_revoked(&self, node: &NodeId) -> bool {
        matches!(self.notices().standing(node), Standing::Revoked)
    }

    /// Returns whether the mesh has an authority but no certificate is known for `node`.
    pub fn lacks_certificate(&self, node: &NodeId) -> bool {
        match self.notices().standing(node) {
            Standing::Unknown => true,
            // In a mesh closed by an external authority, nodes of the first release do not gossip their
            // certificates.
            Standing::Open => !self.notices().is_blind() && !self.notices().is_closed(),
            Standing::Member(_) | Standing::Revoked => false,
        }
    }
}
