//! Connects the transport's addresses, relays and reachability to the configuration and the membership.

use std::sync::Arc;
use std::time::Duration;

use macula_discovery::{Advertiser, Seed};
use macula_membership::Membership as _;
use macula_proto::{Capabilities, NETWORK_TAG, NetworkInfo, NodeId, Reachability};
use macula_transport::{HangUp as _, QuicTransport, RelayConfig, Transport as _, is_global};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::node::core::{Core, task};
use crate::node::wiring::anchors::{HOSTS_TAG, hosts_tag};
use crate::node::wiring::tags;
use crate::supervisor::{SpawnError, Supervisor};

/// How long a running node must depend on its relay before it tells the mesh. When the only server restarts, many sites
/// use their tunnels until hole punching succeeds, and each would announce that twice to all others. This allows for three
/// attempts, because the server may be too busy for the first.
const RELAYED_DELAY: Duration = Duration::from_secs(240);

/// Time after a start in which findings are published at once.
const START_PERIOD: Duration = Duration::from_secs(15);

/// Maximum time for which joining waits for the first reachability test, and the interval between checks of its result.
const FIRST_TEST_TIMEOUT: Duration = Duration::from_secs(3);
const FIRST_TEST_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the transport's settings for relaying.
pub(crate) fn relay_config(config: &Config) -> RelayConfig {
    let mut relay = RelayConfig::default();
    relay.is_enabled = config.relay.enabled;
    relay.reservations_max = config.relay.reservations_max;
    relay.node_bytes_per_second = config.relay.rate_bytes_max;
    relay.total_bytes_per_second = config.relay.rate_total_bytes_max;
    relay
}

/// Applies `node.advertise` to the transport. Returns `None` for a custom transport, which has to read the
/// key itself.
pub(crate) fn advertiser(core: &Core, config: &Config) -> Option<Arc<Advertiser>> {
    let quic = core.transport.as_quic().filter(|_| core.custom_layer != Some("transport"))?.clone();
    let listen = quic.local_addr();
    let advertiser = Advertiser::new(listen, core.events.clone(), move |addrs| quic.set_advertised(addrs));
    advertiser.set(config.advertised());
    Some(Arc::new(advertiser))
}

/// Waits until this node has published its reachability, if the connected `peer` can test it from the internet.
///
/// Every layer takes an untested member for a server. Sites that join at the same time, as after a regional power cut,
/// would therefore connect to each other.
pub(crate) async fn wait_for_first_test(core: &Core, peer: NodeId) {
    let can_test = core.transport.peers().iter().any(|it| {
        it.id == peer && it.capabilities.contains(Capabilities::PATHS) && is_global(it.remote.ip())
    });
    let is_untested =
        || core.membership.local().network().is_some_and(|info| info.reachability == Reachability::Local);
    let deadline = Instant::now() + FIRST_TEST_TIMEOUT;
    while can_test && is_untested() && Instant::now() < deadline {
        sleep(FIRST_TEST_POLL_INTERVAL).await;
    }
}

/// Starts the task that publishes this node's reachability, relays and host names, and has unresponsive peers probed.
pub(crate) fn spawn(
    core: &Core,
    advertiser: Option<&Advertiser>,
    supervisor: &Supervisor,
) -> Result<(), SpawnError> {
    let Some(quic) = core.transport.as_quic().filter(|_| core.membership.supports_tags()).cloned() else {
        return Ok(());
    };
    let core = core.clone();
    let hosts = advertiser.map_or_else(|| watch::channel(Vec::new()).1, Advertiser::watch_hosts);
    // A ticket may be requested before the task first runs.
    tags::set_reserved(&core, HOSTS_TAG, hosts_tag(&hosts.borrow()));
    supervisor.spawn(task::NETWORK, move |stop| publish(core.clone(), quic.clone(), hosts.clone(), stop))
}

/// Starts the task that maps the node's port on the local router, if `node.port_mapping` is enabled.
#[cfg(feature = "port-mapping")]
pub(crate) fn spawn_port_mapping(inner: &crate::node::Inner) -> Result<(), SpawnError> {
    use macula_discovery::{MappedPort, PortMapper};

    let core = &inner.core;
    let config = inner.config.load();
    let Some(quic) =
        core.transport.as_quic().filter(|_| config.node.port_mapping && !config.node.isolated).cloned()
    else {
        return Ok(());
    };
    let listen = quic.local_addr();
    let advertiser = inner.advertiser.clone();
    let apply = move |mapped: Option<MappedPort>| {
        let port = mapped.map(|mapped| mapped.port);
        quic.set_mapped_port(port, mapped.and_then(|mapped| mapped.external_ip));
        if let Some(advertiser) = &advertiser {
            advertiser.set_mapped_port(port);
        }
    };
    let mapper = Arc::new(PortMapper::new(listen, core.events.clone(), apply));
    inner.supervisor.spawn(task::PORT_MAPPING, move |stop| mapper.clone().run(stop))
}

async fn publish(
    core: Core,
    quic: QuicTransport,
    mut hosts: watch::Receiver<Vec<Seed>>,
    stop: CancellationToken,
) {
    let mut network = quic.watch_network();
    let mut unresponsive = quic.watch_unresponsive();
    let mut published = NetworkInfo::default();
    let mut has_relays = false;
    let mut relayed = RelayedDelay::new(Instant::now());
    network.mark_changed();
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            Ok(()) = network.changed() => {
                let mut current = network.borrow_and_update().clone();
                current.is_relayed = relayed.apply(current.is_relayed, published.is_relayed, Instant::now());
                if !has_relays && !current.relays.is_empty() {
                    // Dials to other sites have failed for lack of a relay.
                    core.membership.members().iter().for_each(|member| core.transport.is_back(&member.id()));
                }
                has_relays = !current.relays.is_empty();
                published = with_last_relays(current, published);
                tags::set_reserved(&core, NETWORK_TAG, Some(published.to_string()));
            }
            () = sleep_until(relayed.due.unwrap_or_else(Instant::now)), if relayed.due.is_some() => network.mark_changed(),
            Ok(()) = hosts.changed() => {
                let value = hosts_tag(&hosts.borrow_and_update());
                tags::set_reserved(&core, HOSTS_TAG, value);
            }
            // `quic` keeps the channel open, so an error only means that reports were dropped.
            reported = unresponsive.recv() => {
                if let (Ok(id), Some(swim)) = (reported, core.membership.as_swim()) {
                    swim.probe(id);
                }
            }
        }
    }
}

/// Applies [`RELAYED_DELAY`], except to the first findings after a start.
struct RelayedDelay {
    started: Instant,
    due: Option<Instant>,
}

impl RelayedDelay {
    const fn new(started: Instant) -> Self {
        Self { started, due: None }
    }

    /// Returns the value to publish.
    fn apply(&mut self, is_relayed: bool, is_published: bool, now: Instant) -> bool {
        let is_change = is_relayed && !is_published && now >= self.started + START_PERIOD;
        self.due = Some(self.due.unwrap_or(now + RELAYED_DELAY)).filter(|due| is_change && now < *due);
        is_relayed && self.due.is_none()
    }
}

/// Returns the information to publish next. A node that has lost all its relays keeps naming them, or a restart of the
/// only relay would make every site announce itself to all others. Members ignore a relay while it is dead.
fn with_last_relays(mut current: NetworkInfo, published: NetworkInfo) -> NetworkInfo {
    if current.relays.is_empty() && current.is_private() {
        current.relays = published.relays;
    }
    current
}

#[cfg(test)]
#[path = "network_test.rs"]
mod tests;
