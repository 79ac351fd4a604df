//! Certificates that nodes show elsewhere than to nodes: to the web server of a program, for instance.

use macula_proto::NodeId;
use macula_transport::CertificateDer;

use super::Mesh;

/// A node whose certificate the mesh currently accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertifiedNode {
    /// The node's id.
    pub id: NodeId,
    /// The node's roles, for use in policies.
    pub roles: Vec<String>,
}

impl Mesh {
    /// Verifies a certificate chain, for applications that authenticate mesh nodes elsewhere, such as on a
    /// web server.
    ///
    /// `chain` is in DER, with the node's own certificate first. The caller must have checked that the peer
    /// holds the matching private key. Returns `None` if the certificate is expired, revoked or not from an
    /// authority of this mesh.
    pub fn certified(&self, chain: &[&[u8]]) -> Option<CertifiedNode> {
        let chain: Vec<CertificateDer<'_>> = chain.iter().map(|certificate| (*certificate).into()).collect();
        let certified = self.notices().certified(&chain)?;
        Some(CertifiedNode { id: certified.id, roles: certified.claims.roles })
    }

    /// Returns the DER certificates of the trusted authorities. Empty if the mesh has no authority.
    pub fn authorities(&self) -> Vec<Vec<u8>> {
        self.notices().authorities().iter().map(|authority| authority.to_vec()).collect()
    }
}
