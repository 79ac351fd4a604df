//! Builds a node's [`CertificateManager`] from its configuration and layers.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use macula_membership::Membership as _;
use macula_proto::{Clock, NodeId};

use macula_trust::gossip::TrustStore;
use macula_trust::policy::NodeGate;
use macula_trust::{CertificateManager, CertificateSettings, MeshError, MeshFiles, NodeHooks, NodeParts};
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use super::read_passphrase;
use crate::config::Config;
use crate::core::Core;
use crate::credentials::CredentialFiles;
use crate::data_dir::DataDir;
use crate::join::Presence;

/// The supervised task that runs a node's certificate manager.
pub(crate) struct CertificateTask {
    pub(super) manager: Arc<CertificateManager>,
}

impl CertificateTask {
    /// Opens the node's certificate manager.
    ///
    /// The outer error prevents the node from starting. The inner error means that the node runs without a
    /// manager, and is returned by every mesh operation.
    pub(crate) fn of_node(
        config: &Config,
        data: Option<&DataDir>,
        core: &Core,
        (store, clock): (&TrustStore, Arc<dyn Clock>),
        credentials: &CredentialFiles,
        (presence, gate): (&Arc<Presence>, &Arc<NodeGate>),
    ) -> Result<Result<Arc<Self>, MeshError>, MeshError> {
        let (Some(transport), None) = (core.transport.as_quic(), core.custom_layer) else {
            return Ok(Err(MeshError::CustomLayer(core.custom_layer.unwrap_or("transport"))));
        };
        let Some(data) = data else { return Ok(Err(MeshError::NoDirectory)) };
        let files = MeshFiles::of(data.path());
        if let Some(key) = credentials.configured() {
            return Ok(Err(MeshError::Configured { key, directory: files.directory().to_owned() }));
        }
        let settings = CertificateSettings {
            name: config.node.name.clone(),
            realms: config.node.realms.clone(),
            lifetime: config.security.certificate_life,
            renewal_grace: config.security.renewal_grace,
            ticket_issuer: config.bootstrap.ticket.as_ref().map(|ticket| ticket.issuer().clone()),
            passphrase: config.security.passphrase_file.as_deref().map(read_passphrase),
        };
        let parts = NodeParts {
            transport: transport.clone(),
            store: store.clone(),
            credentials: (**credentials).clone(),
            gate: gate.clone(),
            hooks: Arc::new(Hooks { core: core.clone(), presence: presence.clone() }),
            clock,
            events: core.events.clone(),
        };
        let manager = Arc::new(CertificateManager::open(files, settings, parts)?);
        Ok(Ok(Arc::new(Self { manager })))
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        self.manager.register_metrics(registry);
    }

    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        self.manager.clone().run(stop).await;
    }
}

struct Hooks {
    core: Core,
    presence: Arc<Presence>,
}

impl NodeHooks for Hooks {
    fn members(&self) -> Vec<NodeId> {
        self.core.membership.members().iter().map(|member| member.contact.id).collect()
    }

    fn member_count(&self) -> usize {
        self.core.membership.members_len()
    }

    fn is_member(&self, id: &NodeId) -> bool {
        self.core.membership.is_member(id)
    }

    fn is_alone(&self) -> bool {
        self.presence.is_alone()
    }

    fn addrs(&self, id: &NodeId) -> Vec<SocketAddr> {
        self.core.book.addrs(id)
    }

    fn discovered_addrs(&self) -> Pin<Box<dyn Future<Output = Vec<SocketAddr>> + Send + '_>> {
        Box::pin(self.presence.discovered_addrs())
    }

    fn join_peer(&self, id: NodeId) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(self.presence.join_peer(id))
    }

    fn certificate_changed(&self) {
        self.presence.changed.notify_one();
    }

    fn realm_keys_changed(&self) {
        self.core.pubsub.policy_changed();
    }
}
