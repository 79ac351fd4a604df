//! Revoking, retiring and readmitting nodes.

use macula_proto::{NodeId, UnixMillis, report};
use macula_transport::{CertificateWarning, Refusal, Transport as _};

use super::CertificateManager;
use crate::gossip::Statement;
use crate::{MeshError, NodeStatus};

impl CertificateManager {
    /// Returns whether this node is revoked, according to an authority or to the peers that refuse it.
    pub(super) fn is_revoked(&self) -> bool {
        let transport = &self.transport;
        let is_refused = matches!(
            transport.refused_by_peers(),
            Some(CertificateWarning::Refused { refusal: Refusal::Revoked, .. })
        );
        self.store.status(&transport.local().id) == NodeStatus::Revoked
            || is_refused && transport.peers().is_empty()
    }

    /// Revokes all certificates issued to `node` so far. Returns whether `node` holds the authority's key.
    pub fn revoke(&self, node: NodeId) -> Result<bool, MeshError> {
        self.announce_revocation(node, false)
    }

    /// Like [`revoke`](Self::revoke), and also removes `node` from the list of sites.
    pub fn retire_node(&self, node: NodeId) -> Result<bool, MeshError> {
        if node == self.transport.local().id {
            return Err(MeshError::RetiresItself);
        }
        let authority = self.authority()?;
        let holds_key = self.holders().contains(&node);
        let at = self.clock.unix().max(self.revocation_date(&node));
        let announced = self.store.announce_retirement(&authority, at, node);
        announced.map_err(|refused| MeshError::Unsaid(refused.to_string()))?;
        Ok(holds_key)
    }

    /// Lifts the revocation of `node`.
    pub fn readmit(&self, node: NodeId) -> Result<(), MeshError> {
        if self.store.status(&node) != NodeStatus::Revoked {
            return Err(MeshError::NotRevoked(node));
        }
        self.announce_revocation(node, true).map(drop)
    }

    fn announce_revocation(&self, node: NodeId, is_lifted: bool) -> Result<bool, MeshError> {
        let authority = self.authority()?;
        if node == self.transport.local().id {
            return Err(MeshError::Itself);
        }
        let holds_key = self.holders().contains(&node);
        self.try_announce(&authority, &Statement::Revoked { node, is_lifted }, self.revocation_date(&node))?;
        let events = &self.events;
        if is_lifted {
            report!(events, Info, "node_readmitted", "readmitted a revoked node", node = node);
        } else {
            report!(events, Info, "node_revoked", "revoked a node", node = node);
        }
        Ok(holds_key)
    }

    /// Returns a date after every certificate and ticket that the node may have, regardless of clock errors.
    fn revocation_date(&self, node: &NodeId) -> UnixMillis {
        UnixMillis(self.issuer.latest_date().max(self.store.issued(node).unwrap_or(UnixMillis(0))).0 + 1)
    }
}
