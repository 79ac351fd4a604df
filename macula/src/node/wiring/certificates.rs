//! Builds a node's [`CertificateManager`] from its configuration and layers.

use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;

use macula_config::credentials::read_passphrase;
use macula_membership::{Member, Membership as _};
use macula_proto::{NodeId, SystemClock};
use macula_transport::PathKind;
use macula_trust::policy::NodeGate;
use macula_trust::{
    CertificateManager, CertificateSettings, CredentialFiles, MeshError, MeshFiles, NodeHooks, NodeParts,
};

use crate::config::Config;
use crate::data_dir::DataDir;
use crate::node::core::Core;
use crate::node::wiring::anchors;
use crate::node::wiring::discovery::Discovery;

/// Maximum number of saved addresses that a node without peers asks for an introduction to an issuer.
const INTRODUCERS_MAX: usize = 8;

/// A node's certificate manager, or the reason why the node cannot have one.
pub(crate) enum Certificates {
    Running(Arc<CertificateManager>),
    /// Every mesh operation returns this error.
    Unavailable(MeshError),
}

impl Certificates {
    /// Opens the node's certificate manager. An error prevents the node from starting.
    pub(crate) fn open(
        config: &Config,
        data: Option<&DataDir>,
        core: &Core,
        credentials: &CredentialFiles,
        discovery: &Arc<Discovery>,
        gate: &Arc<NodeGate>,
    ) -> Result<Self, MeshError> {
        let (Some(transport), None) = (core.transport.as_quic(), core.custom_layer) else {
            return Ok(Self::Unavailable(MeshError::CustomLayer(core.custom_layer.unwrap_or("transport"))));
        };
        let Some(data) = data else { return Ok(Self::Unavailable(MeshError::NoDirectory)) };
        let files = MeshFiles::of(data.path());
        if let Some(key) = credentials.configured() {
            return Ok(Self::Unavailable(MeshError::Configured {
                key,
                directory: files.directory().to_owned(),
            }));
        }
        let settings = CertificateSettings {
            name: config.enrolment_name(),
            realms: config.node.realms.clone(),
            lifetime: config.security.certificate_life,
            renewal_grace: config.security.renewal_grace,
            ticket_issuer: config.bootstrap.ticket.as_ref().map(|ticket| ticket.issuer().clone()),
            passphrase: config.security.passphrase_file.as_deref().map(read_passphrase),
        };
        let parts = NodeParts {
            transport: transport.clone(),
            store: core.peer_view.trust_store.clone(),
            credentials: credentials.clone(),
            gate: gate.clone(),
            hooks: Arc::new(Hooks { core: core.clone(), discovery: discovery.clone() }),
            // Certificates expire by the system date, which can be set and advances during suspend.
            clock: Arc::new(SystemClock::default()),
            events: core.events.clone(),
        };
        Ok(Self::Running(Arc::new(CertificateManager::open(files, settings, parts)?)))
    }

    pub(crate) const fn running(&self) -> Result<&Arc<CertificateManager>, &MeshError> {
        match self {
            Self::Running(manager) => Ok(manager),
            Self::Unavailable(error) => Err(error),
        }
    }
}

struct Hooks {
    core: Core,
    discovery: Arc<Discovery>,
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
        self.discovery.is_alone()
    }

    fn is_cut_off(&self) -> bool {
        self.discovery.cut_off().is_some_and(|outage| outage.refusal.is_none())
    }

    fn addrs(&self, id: &NodeId) -> Vec<SocketAddr> {
        self.core.book.addrs(id)
    }

    fn introducers(&self, issuer: &NodeId) -> Vec<SocketAddr> {
        // Without a valid certificate, a node cannot join to learn the issuer's relays.
        if self.discovery.is_alone() {
            return self.discovery.saved_public_addrs().into_iter().take(INTRODUCERS_MAX).collect();
        }
        // A request uses a socket of its own, which cannot share this node's hole in a NAT or its tunnel. The
        // node therefore relays its own request. It may even be the issuer's only relay.
        let Some(quic) = self.core.transport.as_quic() else { return Vec::new() };
        let members = self.core.membership.members();
        let network = members.iter().find(|member| member.id() == *issuer).and_then(Member::network);
        let is_tunnelled = quic.path_to(issuer).is_some_and(|path| path.kind == PathKind::Tunnelled);
        if !is_tunnelled && !network.is_some_and(|info| info.is_private()) {
            return Vec::new();
        }
        let mut own = quic.local_addr();
        if own.ip().is_unspecified() {
            own.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        vec![own]
    }

    fn host_names(&self) -> Vec<String> {
        anchors::ticket_hosts(&self.core)
    }

    fn discovered_addrs(&self) -> Pin<Box<dyn Future<Output = Vec<SocketAddr>> + Send + '_>> {
        Box::pin(self.discovery.discovered_addrs())
    }

    fn join_peer(&self, id: NodeId) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(self.discovery.join_peer(id))
    }

    fn certificate_changed(&self) {
        self.discovery.changed.notify_one();
    }

    fn realm_keys_changed(&self) {
        self.core.pubsub.policy_changed();
    }
}
