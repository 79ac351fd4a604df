//! Runs multicast discovery for a node.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use macula_discovery::PeerSources;
use macula_discovery::multicast::{self, LocalNode, MulticastConfig, MulticastDiscovery};
use macula_membership::Membership as _;
use macula_transport::{TokioClock, Transport as _};

use crate::config::Config;
use crate::node::core::task;
use crate::node::wiring::discovery::Discovery;
use crate::supervisor::Supervisor;

/// Adapts a node to [`LocalNode`].
pub(crate) struct MulticastNode(Arc<Discovery>);

impl MulticastNode {
    /// Spawns multicast discovery as a supervised task, if `bootstrap.multicast` is enabled.
    pub(crate) fn spawn(
        config: &Config,
        discovery: &Arc<Discovery>,
        clock: &Arc<TokioClock>,
        seed: u64,
        supervisor: &Supervisor,
    ) {
        if !config.bootstrap.multicast {
            return;
        }
        let node = Self(discovery.clone());
        let sources = PeerSources::clone(discovery);
        let discovery =
            Arc::new(MulticastDiscovery::new(multicast_config(config), node, sources, clock.clone(), seed));
        let spawned = supervisor.spawn(task::MULTICAST, move |stop| discovery.clone().run(stop));
        spawned.expect("task names are unique");
    }
}

impl LocalNode for MulticastNode {
    fn instance(&self) -> u64 {
        self.0.core().membership.local().instance
    }

    fn port(&self) -> u16 {
        self.0.core().transport.local_addr().port()
    }

    fn advertised_addrs(&self) -> Vec<SocketAddr> {
        self.0.core().transport.local().addrs
    }

    fn authorities(&self) -> Vec<[u8; 32]> {
        self.0
            .core()
            .transport
            .as_quic()
            .map(macula_transport::QuicTransport::authorities)
            .unwrap_or_default()
    }

    fn is_member(&self, instance: u64) -> bool {
        self.0.core().membership.members().iter().any(|member| member.instance == instance)
    }

    fn is_alone(&self) -> bool {
        self.0.is_alone()
    }

    fn has_left(&self) -> bool {
        self.0.has_left()
    }
}

/// Returns the addresses of the nodes on the local network that match `config` and `authorities`.
pub(crate) async fn query_local_network(
    config: &Config,
    authorities: &[[u8; 32]],
) -> io::Result<BTreeSet<SocketAddr>> {
    multicast::query(&multicast_config(config), authorities).await
}

fn multicast_config(config: &Config) -> MulticastConfig {
    MulticastConfig {
        listen: config.node.address.ip(),
        alpn: config.quic.alpn.clone(),
        realms: config.node.realms.clone(),
    }
}
