//! Revoking a node, and who is revoked.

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

    /// Says that a node's certificates are worth nothing, or that they count again. Returns whether the node holds the authority's key.
    fn revoke(&self, node: NodeId, is_lifted: bool) -> Result<bool, MeshError> {
        let authority = self.authority()?;
        if node == self.core.transport.local().id {
            return Err(MeshError::Itself);
        }
        let holds_key = self.holders().contains(&node);
        // Later than every certificate and ticket that the node may have, whatever clocks said then or say now.
        let later = self.desk.latest_date().max(self.notices.issued(&node).unwrap_or(UnixMillis(0))).0 + 1;
        self.tell(&authority, &Statement::Revoked { node, is_lifted }, UnixMillis(later))?;
        let events = &self.core.events;
        if is_lifted {
            report!(events, Info, "node_readmitted", "let a revoked node back in", node = node);
        } else {
            report!(events, Info, "node_revoked", "revoked a node", node = node);
        }
        Ok(holds_key)
    }
}

/// Revocations.
impl Mesh {
    /// Shuts a node out, everywhere and within seconds: its certificates count no more, its connections close, and nobody keeps what it
    /// announced. [`readmit`](Self::readmit) takes that back; a ticket that is made later lets it in as well.
    ///
    /// Returns whether the node holds the authority's key. It could then certify itself, or take back that it is revoked:
    /// [replace the authority](Self::rotate_at_once), and revoke the node again.
    ///
    /// # Errors
    /// [`Error::Mesh`](crate::Error::Mesh): this node does not hold the authority's key, or was told to revoke itself.
    pub fn revoke(&self, node: NodeId) -> Answer<bool> {
        self.ask(move |keeper| async move { keeper.revoke(node, false) })
    }

    /// Has the certificates of a revoked node count again.
    ///
    /// # Errors
    /// [`Error::Mesh`](crate::Error::Mesh): this node does not hold the authority's key, or the other one is not revoked.
    pub fn readmit(&self, node: NodeId) -> Answer<()> {
        let is_revoked = self.is_revoked(&node);
        self.ask(move |keeper| async move {
            if !is_revoked {
                return Err(MeshError::NotRevoked(node));
            }
            keeper.revoke(node, true).map(drop)
        })
    }

    /// The nodes that are revoked, and have no newer certificate.
    pub fn revoked(&self) -> Vec<NodeId> {
        self.notices().revoked().into_iter().collect()
    }

    /// Whether a node is one of them.
    pub fn is_revoked(&self, node: &NodeId) -> bool {
        matches!(self.notices().standing(node), Standing::Revoked)
    }

    /// Whether the mesh has an authority, and no certificate of this node is known.
    pub fn lacks_certificate(&self, node: &NodeId) -> bool {
        match self.notices().standing(node) {
            Standing::Unknown => true,
            // Where an authority from elsewhere closes the mesh, nodes of the first release do not tell theirs.
            Standing::Open => !self.notices().is_blind() && !self.notices().is_closed(),
            Standing::Member(_) | Standing::Revoked => false,
        }
    }
}
