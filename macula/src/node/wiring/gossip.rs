//! Connects certificate gossip to the transport and to membership.

use std::ops::Deref;
use std::sync::Arc;

use macula_proto::NodeId;
use macula_transport::{AnyTransport, CertificateDer};
use macula_trust::gossip::{self, AdmissionRules, CertificateGossip, TrustStore};
use tokio_util::sync::CancellationToken;

use crate::layers::AnyMembership;

/// Applies admission rules to both the transport and membership.
struct Layers {
    transport: AnyTransport,
    membership: AnyMembership,
}

impl gossip::Admission for Layers {
    fn own_chain(&self) -> Vec<CertificateDer<'static>> {
        self.transport.as_quic().map(gossip::Admission::own_chain).unwrap_or_default()
    }

    fn chain_of(&self, id: &NodeId) -> Vec<CertificateDer<'static>> {
        self.transport.as_quic().map(|transport| transport.chain_of(id)).unwrap_or_default()
    }

    fn enforce(&self, rules: &AdmissionRules) {
        if let Some(transport) = self.transport.as_quic() {
            transport.enforce(rules);
        }
        if let Some(swim) = self.membership.as_swim() {
            swim.set_expelled(rules.barred.clone());
        }
    }
}

/// A node's certificate gossip. Cheap to clone.
#[derive(Clone)]
pub(crate) struct NodeGossip(CertificateGossip<AnyTransport>);

impl NodeGossip {
    pub(crate) fn new(transport: AnyTransport, membership: AnyMembership, store: TrustStore) -> Self {
        let voucher = store.clone();
        if let Some(swim) = membership.as_swim() {
            swim.set_voucher(Arc::new(move |id: &NodeId| voucher.vouches_for(id)));
        }
        let layers = Arc::new(Layers { transport: transport.clone(), membership });
        Self(CertificateGossip::new(transport, layers, store))
    }

    pub(crate) const fn store(&self) -> &TrustStore {
        self.0.store()
    }

    pub(crate) async fn run(self, stop: CancellationToken) {
        self.0.run(stop).await;
    }
}

impl Deref for NodeGossip {
    type Target = CertificateGossip<AnyTransport>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}
