//! Connects certificate gossip to the transport and to membership.

use std::ops::Deref;
use std::sync::Arc;

use macula_membership::Swim;
use macula_proto::NodeId;
use macula_transport::{CertificateDer, QuicTransport, Transport};
use macula_trust::gossip::{self, AdmissionRules, CertificateGossip, TrustStore};
use tokio_util::sync::CancellationToken;

#[cfg(feature = "testing")]
pub(crate) use macula_trust::fuzzing;
#[cfg(test)]
pub(crate) use macula_trust::gossip::{Notice, Statement, TrustAnchors as Base};
pub(crate) use macula_trust::gossip::{NoticesFile, TrustStore as Notices};

/// A transport that may authenticate its peers with certificates.
pub(crate) trait Admission {
    /// Returns the transport's certificate handling, or `None` if it does not use certificates.
    fn admission(&self) -> Option<&dyn gossip::Admission>;
}

impl Admission for QuicTransport {
    fn admission(&self) -> Option<&dyn gossip::Admission> {
        Some(self)
    }
}

#[cfg(test)]
impl Admission for macula_transport::memory::MemoryTransport {
    fn admission(&self) -> Option<&dyn gossip::Admission> {
        None
    }
}

/// Applies admission rules to both the transport and membership.
struct Layers<T: Transport> {
    transport: T,
    swim: Swim<T>,
}

impl<T: Transport + Admission> gossip::Admission for Layers<T> {
    fn own_chain(&self) -> Vec<CertificateDer<'static>> {
        self.transport.admission().map(gossip::Admission::own_chain).unwrap_or_default()
    }

    fn chain_of(&self, id: &NodeId) -> Vec<CertificateDer<'static>> {
        self.transport.admission().map(|transport| transport.chain_of(id)).unwrap_or_default()
    }

    fn enforce(&self, rules: &AdmissionRules) {
        if let Some(transport) = self.transport.admission() {
            transport.enforce(rules);
        }
        self.swim.set_expelled(rules.barred.clone());
    }
}

/// A node's certificate gossip. Cheap to clone.
#[derive(Clone)]
pub(crate) struct NoticeExchange<T: Transport>(CertificateGossip<T>);

impl<T: Transport + Admission> NoticeExchange<T> {
    pub(crate) fn new(transport: T, swim: Swim<T>, store: TrustStore) -> Self {
        let voucher = store.clone();
        swim.set_voucher(Arc::new(move |id: &NodeId| voucher.vouches_for(id)));
        let layers = Arc::new(Layers { transport: transport.clone(), swim });
        Self(CertificateGossip::new(transport, layers, store))
    }

    pub(crate) const fn notices(&self) -> &TrustStore {
        self.0.store()
    }

    pub(crate) async fn run(self, stop: CancellationToken) {
        self.0.run(stop).await;
    }
}

impl<T: Transport> Deref for NoticeExchange<T> {
    type Target = CertificateGossip<T>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}
