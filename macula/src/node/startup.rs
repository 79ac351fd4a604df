//! Starts a node, by default on a dedicated thread with a current-thread runtime.
//!
//! Handlers and subscribers run on the application's runtime. The node's own tasks are supervised:
//!
//! | Task | Work | Effect of a restart |
//! |---|---|---|
//! | `transport` | accepts and serves connections | redials; the port stays bound |
//! | `membership` | SWIM | state is preserved |
//! | `directory` | Kademlia | state is preserved; subscriptions and procedures are announced again |
//! | `pubsub`, `rpc` | withdrawals, idle routes, acknowledgements | none; data does not pass through them |
//! | `durable` | writes and forwards the outbox, gossips subscriptions | forwarders resume at their cursors |
//! | `coordination` | session, Raft replicas, captures | reopens groups; campaigns and captures resume |
//! | `state` | sends, compares and persists shared state; reviews the replica role | state is preserved |
//! | `bridge` | feeds membership events to the address book and routing table | reads a new snapshot |
//! | `network` | publishes the node's reachability and relays in its tags | publishes them again |
//! | `advertise`, `port_mapping` | resolve advertised names; renew the router's mapping | start again |
//! | `sites` | follows the membership, and saves the list of sites | state is preserved |
//! | `scope` | finds the members of the scope, and mirrors their records | fetches the records again |
//! | `upgrade` | confirms an upgrade after its trial period | starts the period again |
//! | `usage` | samples traffic and disk writes | start again |
//! | `tunnel` | accepts tunnels over TCP | open tunnels are redialled |
//! | `bootstrap` | dials seeds and saved peers | starts a new plan |
//! | `policy`, `certificates` | reload their files when they change | reload them |
//! | `multicast` | sends and receives beacons | reopens its sockets |
//! | `notices` | gossips certificates and revocations | compares tables with its peers again |
//! | `renewal` | renews the node's certificate and maintains the mesh files | checks them again |

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{io, thread};

use arc_swap::ArcSwap;
use macula_config::credentials;
use macula_config::data_dir::lineage;
use macula_dht::KademliaConfig;
use macula_dht::kademlia::SubnetLimits;
use macula_diagnostics::events::{EventLog, Layer};
use macula_diagnostics::probe::runtime::RuntimeProbes;
use macula_discovery::multicast::MulticastPeers;
use macula_discovery::{Resolver, SavedFiles};
use macula_membership::SwimConfig;
use macula_proto::erase::boxed;
use macula_proto::limits::PAYLOAD_BYTES_MAX;
use macula_proto::{Capabilities, Clock, Contact, report};
use macula_pubsub::PubSubConfig;
use macula_rpc::RpcConfig;
use macula_transport::{
    AddressBook, AnyTransport, BindError, Identity, QuicConfig, QuicTransport, TokioClock, Transport as _,
    Trust,
};
use macula_trust::CertificateManager;
use macula_trust::gossip::{GossipFile, TrustStore};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::options::StartOptions;
use crate::bootstrap::{PeersFile, SeedList, SeedOrigin, TableFile};
use crate::config::{Config, Origin, SavedValues};
use crate::data_dir::upgrade::is_confirmed;
use crate::data_dir::{BaseDirs, DataDir};
use crate::layers::{self, LayerError, TransportContext};
use crate::node::Inner;
use crate::node::admin_socket::AdminSocket;
use crate::node::clock::DatedClock;
use crate::node::core::{Core, CoreConfig, Environment, task};
use crate::node::lifetime::watch_lifetime;
use crate::node::restart::{blame_saved_values, open_saved_values};
use crate::node::start_time::StartTime;
use crate::node::wiring::authorization::Authorization;
use crate::node::wiring::certificates::Certificates;
use crate::node::wiring::discovery::Discovery;
use crate::node::wiring::groups::Groups;
use crate::node::wiring::multicast::MulticastNode;
use crate::node::wiring::restoration::Restoration;
use crate::node::wiring::scope::{self, ScopeMember};
use crate::node::wiring::sites::SiteKeeper;
use crate::node::wiring::{durable, enrolment, network, renames, tags, upgrade};
use crate::supervisor::{RestartPolicy, SpawnError, Supervisor, SupervisorMetrics};
use crate::{Node, StartError};

/// Capacity of the address book.
const BOOK_NODES_MAX: usize = 65_536;

/// Number of consecutive ports that are tried if none is configured.
const PORTS_TRIED: u16 = 100;

/// Time allowed for the tasks that remain on the runtime after the node has stopped.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(200);

/// Starts a node and waits until it is running.
pub(crate) async fn start(config: Config, start_options: StartOptions) -> Result<Node, StartError> {
    if start_options.on_caller_runtime {
        return start_here(config, start_options).await;
    }
    let (ready, is_ready) = oneshot::channel();
    let handlers_on = Handle::try_current().ok();
    let name = format!("macula-{}", config.node.name);
    let body = move || run_thread(config, start_options, handlers_on, ready);
    thread::Builder::new().name(name).spawn(body).map_err(StartError::Thread)?;
    let died = || StartError::Thread(io::Error::other("the node's thread died while starting"));
    is_ready.await.unwrap_or_else(|_| Err(died()))
}

/// Starts the node on the current runtime.
async fn start_here(config: Config, start_options: StartOptions) -> Result<Node, StartError> {
    let runtime = Handle::try_current().map_err(|_| BindError::NoRuntime)?;
    let node = Node::from_inner(enter_and_open(config, start_options, None).await?);
    runtime.spawn(watch_lifetime(&node));
    Ok(node)
}

fn run_thread(
    config: Config,
    start_options: StartOptions,
    handlers_on: Option<Handle>,
    ready: oneshot::Sender<Result<Node, StartError>>,
) {
    let runtime = match crate::tasks::thread_runtime() {
        Ok(runtime) => runtime,
        Err(error) => {
            // Sending fails only if the caller has stopped waiting.
            let _ = ready.send(Err(StartError::Thread(error)));
            return;
        }
    };
    runtime.block_on(async {
        match enter_and_open(config, start_options, handlers_on).await {
            Ok(inner) => {
                let node = Node::from_inner(inner);
                let lifetime = watch_lifetime(&node);
                // If the caller has stopped waiting, this drops the node, which then stops.
                drop(ready.send(Ok(node)));
                lifetime.await;
            }
            Err(error) => {
                let _ = ready.send(Err(error));
            }
        }
    });
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
}

/// Opens the data directory, enrols the node if it has a ticket, and starts its layers.
async fn enter_and_open(
    config: Config,
    start_options: StartOptions,
    handlers_on: Option<Handle>,
) -> Result<Inner, StartError> {
    config.warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
    let base_dirs = BaseDirs::from_environment();
    let data = start_options
        .is_persistent
        .then(|| base_dirs.data_dir(&config).and_then(DataDir::open))
        .transpose()?;
    if let Some(data) = &data {
        upgrade::record_start(data.path());
    }
    let saved_values = open_saved_values(config, data.as_ref())?;
    let config = &saved_values.next;
    if let Some(layer) = start_options.layers.lowest() {
        enrolment::check_open(config, data.as_ref(), layer)?;
    }
    let entered = enrolment::enter(config, data.as_ref()).await;
    entered.map_err(|error| blame_saved_values(saved_values.clone(), error))?;
    let inner = open(saved_values.clone(), start_options, &base_dirs, data, handlers_on)
        .map_err(|error| blame_saved_values(saved_values, error))?;
    let is_migrating = inner.core.scope.as_ref().is_some_and(|scope| scope.is_migrating());
    boxed(inner.core.durable.follow_scope(is_migrating)).await;
    if let Some(scope) = &inner.core.scope {
        boxed(scope.migrate_at_start(&inner.discovery)).await;
    }
    Ok(inner)
}

/// Creates and starts all components in dependency order.
fn open(
    saved_values: SavedValues,
    mut start_options: StartOptions,
    base_dirs: &BaseDirs,
    data: Option<DataDir>,
    handlers_on: Option<Handle>,
) -> Result<Inner, StartError> {
    let mut config = saved_values.next.clone();
    let clock = Arc::new(TokioClock::default());
    let feed = EventLog::default();
    let credentials = credentials::files(&config, data.as_ref());
    let identity = credentials::identity(&credentials, data.as_ref())?;
    let id = identity.id();
    config.check_id(id)?;
    enrolment::enter_realms(&mut config, &identity)?;
    let signer = identity.signer();
    let book = Arc::new(AddressBook::new(BOOK_NODES_MAX));
    let anchors = credentials.anchors_at_start(&identity).map_err(BindError::Trust)?;
    let trust = anchors.trust.clone();
    let notices = data.as_ref().map(|data| GossipFile::new(data.notices_file()));
    let trust_store =
        TrustStore::new(anchors, Arc::new(DatedClock(clock.clone())), notices).map_err(BindError::Trust)?;
    let events = feed.events(Layer::Node);
    let authorization = Authorization::open(
        &config,
        data.as_ref(),
        &mut start_options,
        trust_store.clone(),
        clock.clone(),
        events.clone(),
    )?;
    let scope = ScopeMember::open(&config, &identity, &trust_store, data.as_ref())?;
    let custom_layer = start_options.layers.lowest();
    let mut custom = std::mem::take(&mut start_options.layers);
    if let Some(layer) = custom_layer
        && !trust_store.authorities().is_empty()
    {
        return Err(LayerError::Certificates {
            layer,
            setting: "the authority in the data directory".into(),
        }
        .into());
    }
    let transport: AnyTransport = match custom.transport.take() {
        Some(create) => create(TransportContext { identity: &identity, book: &book, config: &config })
            .map_err(|cause| LayerError::Create { layer: "transport", cause })?,
        None => bind(&config, &start_options, identity, trust, &book, data.as_ref(), &feed)?.into(),
    };
    layers::check_id("transport", id, transport.local().id)?;
    if !transport.is_in_process() && !enrolment::is_deferred(&config, data.as_ref()) {
        enrolment::warn_if_open(&trust_store, transport.local_addr(), custom_layer.is_none());
    }

    let seed = rand::random();
    let env = Environment {
        signer: signer.clone(),
        clock: clock.clone(),
        gate: scope::guarded(scope.as_deref(), &start_options.gate),
        scope,
        trust_store: trust_store.clone(),
        deployed_policy: Arc::downgrade(&authorization.deployed),
        feed,
        seed,
        epoch: rand::random(),
        custom_layer,
    };
    let runtime_probes = RuntimeProbes::of(Handle::current(), handlers_on.clone());
    let layers = core_config(&config, data.as_ref(), seed, handlers_on)?;
    let core = Core::new(transport, book, layers, env, custom)?;
    core.pubsub.set_payload_bytes_max(config.pubsub.payload_bytes_max);
    core.durable.set_renamed_sites(renames::renamed_sites(&config, &trust_store));
    tags::check_supported(&core, &config)?;
    let advertiser = network::advertiser(&core, &config);
    core.feed.follow(Layer::Node, credentials.events());
    if let Some(data) = &data {
        data.record_name(&config.node.name);
    }
    let restoration = data.as_ref().and_then(|data| Restoration::at_start(data, config.node.isolated));
    if restoration.as_ref().is_some_and(|it| it.is_recent()) {
        core.durable.expect_forgotten_clients();
    }
    if restoration.as_ref().is_some_and(|it| it.is_recent() || !it.has_resumed()) {
        core.scope.iter().for_each(|scope| scope.file.clear_uncompared_topics());
    }
    let groups = Groups::new(
        &core,
        &config,
        &mut start_options,
        data.as_ref(),
        restoration.clone().filter(|it| !it.record().is_copy),
        seed.wrapping_add(5),
    )?;
    tags::apply(&core, &config, groups.replica_tag(), data.is_some());
    tags::follow_policy(&core, &authorization);
    let discovery = discovery(&config, &core, &groups, clock.clone(), data.as_ref(), seed.wrapping_add(2));
    let certificates =
        Certificates::open(&config, data.as_ref(), &core, &credentials, &discovery, &authorization.gate)?;
    let manager = certificates.running().ok().cloned();
    let sites = SiteKeeper::open(&config, data.as_ref(), &core, manager, Arc::new(DatedClock(clock.clone())));

    let supervision = SupervisorMetrics::default();
    let registry =
        registry(&core, &groups, &supervision, &authorization, certificates.running().ok().map(Arc::as_ref));
    let supervisor = Supervisor::new(restarts(&config), clock.clone(), seed.wrapping_add(3), supervision);
    let inner = Inner {
        id,
        admin: AdminSocket::at(base_dirs.admin_socket(&config)?),
        gateway: OnceLock::new(),
        plugins: OnceLock::new(),
        signer,
        saved_values: ArcSwap::from_pointee(saved_values),
        restart: OnceLock::new(),
        is_restarting: Default::default(),
        config_lock: Mutex::new(()),
        realm: config.node.realms.first().cloned().unwrap_or_default(),
        config: ArcSwap::from_pointee(config),
        core,
        groups,
        discovery,
        advertiser,
        authorization,
        supervisor,
        runtime_probes,
        registry,
        app_metrics: Mutex::default(),
        history_checks: Default::default(),
        trust_store,
        credentials,
        certificates,
        sites,
        restoration,
        clock: clock.clone(),
        data,
        started: StartTime::now(),
        usage: Arc::default(),
        runtime: Handle::current(),
        closed: CancellationToken::new(),
        dropped: CancellationToken::new(),
        shutdown: tokio::sync::Mutex::new(()),
        departure: Default::default(),
    };
    spawn_tasks(&inner).expect("the supervisor is new and task names are unique");
    let config = inner.config.load_full();
    if !config.node.isolated {
        MulticastNode::spawn(&config, &inner.discovery, &clock, seed.wrapping_add(6), &inner.supervisor);
    }
    let listen = inner.core.transport.local_addr();
    report!(events, Info, "node_started", "node is up", id = id, name = config.node.name, listen = listen);
    Ok(inner)
}

fn restarts(config: &Config) -> RestartPolicy {
    RestartPolicy {
        restarts_max: config.supervision.restarts_max,
        window: config.supervision.restart_window,
        ..RestartPolicy::default()
    }
}

fn registry(
    core: &Core,
    groups: &Groups,
    supervision: &SupervisorMetrics,
    authorization: &Authorization,
    certificates: Option<&CertificateManager>,
) -> Registry {
    let mut registry = Registry::with_prefix("macula");
    if let Some(quic) = core.transport.as_quic() {
        quic.metrics().register(&mut registry);
    }
    core.register_metrics(&mut registry);
    groups.register_metrics(&mut registry);
    supervision.register(&mut registry);
    authorization.gate.register(&mut registry);
    certificates.into_iter().for_each(|certificates| certificates.register_metrics(&mut registry));
    registry
}

fn discovery(
    config: &Config,
    core: &Core,
    groups: &Groups,
    clock: Arc<dyn Clock>,
    data: Option<&DataDir>,
    seed: u64,
) -> Arc<Discovery> {
    let is_isolated = config.node.isolated;
    let files = data.filter(|_| !is_isolated).map(saved_files);
    let seeds = if is_isolated { SeedList::default() } else { seeds(config, &core.transport.local()) };
    let mut discovery = Discovery::new(core.clone(), Box::new(groups.clone()), clock, seeds, files, seed);
    discovery.resolver = Resolver::new(&config.bootstrap.dns_servers);
    discovery.nearby = MulticastPeers::new(config.bootstrap.multicast && !is_isolated);
    if enrolment::is_deferred(config, data) {
        // The enrolment reports its own failures.
        discovery.mute();
    }
    Arc::new(discovery)
}

fn saved_files(data: &DataDir) -> SavedFiles {
    SavedFiles { peers: PeersFile::new(data.peers_file()), table: TableFile::new(data.table_file()) }
}

fn spawn_tasks(inner: &Inner) -> Result<(), SpawnError> {
    let supervisor = &inner.supervisor;
    inner.core.spawn(supervisor, inner.groups.platform())?;
    inner.groups.spawn(supervisor, &inner.discovery)?;
    let discovery = inner.discovery.clone();
    supervisor.spawn(task::BOOTSTRAP, move |stop| discovery.clone().run(stop))?;
    let authorization = inner.authorization.clone();
    let transport = inner.core.transport.clone();
    let signer = inner.signer.clone();
    supervisor.spawn(task::POLICY, move |stop| {
        authorization.clone().follow(transport.clone(), signer.clone(), stop)
    })?;
    let sites = inner.sites.clone();
    supervisor.spawn(task::SITES, move |stop| sites.clone().run(stop))?;
    if let Some(restoration) = inner.restoration.clone() {
        let sites = inner.sites.clone();
        let directory = inner.core.directory.clone();
        let durable = inner.core.durable.clone();
        let clock = inner.clock.clone();
        supervisor.spawn(task::RESTORE, move |stop| {
            restoration.clone().run(sites.clone(), directory.clone(), durable.clone(), clock.clone(), stop)
        })?;
    }
    if let Some(data) = inner.data.as_ref().filter(|data| !is_confirmed(data.path())) {
        let directory = data.path().to_owned();
        #[cfg(feature = "coordination")]
        let state = inner.groups.state.clone();
        supervisor.spawn(task::UPGRADE, move |stop| {
            let directory = directory.clone();
            #[cfg(feature = "coordination")]
            let state = state.clone();
            async move {
                if stop.run_until_cancelled(upgrade::confirm(&directory)).await.is_some() {
                    #[cfg(feature = "coordination")]
                    state.use_current_format();
                    stop.cancelled().await;
                }
            }
        })?;
    }
    if let Some(scope) = inner.core.scope.clone() {
        let discovery = inner.discovery.clone();
        supervisor.spawn(task::SCOPE, move |stop| scope.clone().run(discovery.clone(), stop))?;
    }
    network::spawn(&inner.core, inner.advertiser.as_deref(), supervisor)?;
    if let Some(metrics) = inner.core.transport.as_quic().map(|quic| quic.metrics().clone()) {
        let usage = inner.usage.clone();
        supervisor.spawn(task::USAGE, move |stop| {
            let usage = usage.clone();
            let metrics = metrics.clone();
            async move { _ = stop.run_until_cancelled(usage.run(&metrics)).await }
        })?;
    }
    #[cfg(feature = "port-mapping")]
    network::spawn_port_mapping(inner)?;
    if let Some(advertiser) = inner.advertiser.clone() {
        supervisor.spawn(task::ADVERTISE, move |stop| advertiser.clone().run(stop))?;
    }
    #[cfg(feature = "tunnel")]
    super::wiring::tunnel::spawn(inner)?;
    let manager = inner.certificates.running().ok().cloned();
    // A node with a certificate manager may obtain a certificate later.
    let may_have_certificate = inner.credentials.are_certified() || manager.is_some();
    if let Some(manager) = manager {
        supervisor.spawn(task::RENEWAL, move |stop| manager.clone().run(stop))?;
    }
    if let Some(quic) = inner.core.transport.as_quic().filter(|_| may_have_certificate).cloned() {
        let credentials = inner.credentials.clone();
        let trust_store = inner.trust_store.clone();
        supervisor.spawn(task::CERTIFICATES, move |stop| {
            credentials.clone().watch_files(quic.clone(), trust_store.clone(), stop)
        })?;
    }
    Ok(())
}

fn bind(
    config: &Config,
    start_options: &StartOptions,
    identity: Identity,
    trust: Trust,
    book: &Arc<AddressBook>,
    data: Option<&DataDir>,
    feed: &EventLog,
) -> Result<QuicTransport, StartError> {
    let board = data.map(|data| lineage::advance(config, data, &identity, start_options.machine.as_ref()));
    let mut quic = QuicConfig::new(identity, config.node.address);
    quic.board = board.unwrap_or_default();
    quic.events = feed.events(Layer::Transport);
    quic.advertise.clone_from(&config.node.advertise);
    quic.is_metered = config.node.metered;
    quic.is_isolated = config.node.isolated || enrolment::is_deferred(config, data);
    quic.relay = network::relay_config(config);
    quic.realms.clone_from(&config.node.realms);
    quic.capabilities = Capabilities::CURRENT;
    quic.trust = trust;
    quic.tunnel_connector.take_if(|_| !config.tunnel.enabled);
    quic.alpn.clone_from(&config.quic.alpn);
    quic.connections_max = config.quic.connections_max;
    quic.idle = config.quic.idle_timeout;
    quic.keep_alive = config.quic.keep_alive;
    quic.dead_after = config.quic.keep_alive * 5 / 2;
    quic.handshake_timeout = config.quic.handshake_timeout;
    quic.first_frame_timeout = config.quic.stream_timeout;
    quic.mtu_max = config.quic.mtu_max;
    #[cfg(feature = "testing")]
    {
        quic.line_faults.clone_from(&start_options.injected.line_faults);
        quic.memory_udp.clone_from(&start_options.injected.network);
        if quic.memory_udp.is_some() {
            // Idle timeouts must follow a paused clock too.
            quic.clock = Arc::new(DatedClock(Arc::new(TokioClock::default())));
        }
    }
    let is_configured = config.entry("node.address").is_ok_and(|entry| entry.origin != Origin::Default);
    if is_configured {
        return Ok(QuicTransport::bind(quic, book.clone())?);
    }
    let Some(data) = data else {
        quic.listen.set_port(0);
        return Ok(QuicTransport::bind(quic, book.clone())?);
    };
    first_free_port(&quic, book, &data.port_file())
}

/// Binds the first free port and saves it, so that several nodes on one machine keep their ports regardless
/// of the order in which they restart.
fn first_free_port(
    quic: &QuicConfig,
    book: &Arc<AddressBook>,
    port_file: &Path,
) -> Result<QuicTransport, StartError> {
    let first = quic.listen;
    let last_run = saved_port(port_file);
    for port in ports(first.port(), last_run) {
        let mut quic = quic.clone();
        quic.listen = SocketAddr::new(first.ip(), port);
        match QuicTransport::bind(quic, book.clone()) {
            Err(BindError::InUse(_)) => continue,
            bound => {
                let bound = bound?;
                if last_run != Some(port)
                    && let Err(error) = macula_files::replace_own(port_file, format!("{port}\n").as_bytes())
                {
                    tracing::warn!(%error, path = %port_file.display(), "could not save the port; the next start may take another one");
                }
                return Ok(bound);
            }
        }
    }
    Err(StartError::NoPort { first, last: SocketAddr::new(first.ip(), first.port() + PORTS_TRIED - 1) })
}

/// Reads the port that the previous run saved, if any.
fn saved_port(port_file: &Path) -> Option<u16> {
    let content = std::fs::read(port_file).ok()?;
    let port = String::from_utf8_lossy(&content).trim().parse().ok();
    if port.is_none() {
        let path = port_file.display();
        tracing::warn!(%path, "cannot read the port of the last run; taking the first free one");
    }
    port
}

/// Returns the ports to try, starting with that of the previous run if it is in range.
fn ports(first: u16, last_run: Option<u16>) -> impl Iterator<Item = u16> {
    let all = first..first.saturating_add(PORTS_TRIED);
    let previous = last_run.filter(|port| all.contains(port));
    previous.into_iter().chain(all.filter(move |port| Some(*port) != previous))
}

fn core_config(
    config: &Config,
    data: Option<&DataDir>,
    seed: u64,
    handlers_on: Option<Handle>,
) -> Result<CoreConfig, StartError> {
    let swim = SwimConfig {
        protocol_period: config.membership.protocol_period,
        probe_timeout: config.membership.protocol_period / 2,
        indirect_count: config.membership.indirect_count,
        suspect_timeout: config.membership.suspect_timeout,
        ..SwimConfig::default()
    };
    swim.validate()?;
    let directory = KademliaConfig {
        k: config.routing.k,
        alpha: config.routing.alpha,
        alpha_max: KademliaConfig::default().alpha_max.min(config.routing.k).max(config.routing.alpha),
        paths: config.routing.paths,
        subnets: SubnetLimits::of_table(config.routing.subnet_max),
        refresh_interval: config.routing.refresh_interval,
        republish_interval: config.pubsub.announce_interval,
        record_ttl: config.pubsub.announce_interval * 3,
        ..KademliaConfig::default()
    };
    let defaults = PubSubConfig::default();
    // A message above the default size must not fill a peer's queues by itself.
    let extra_bytes = config.pubsub.payload_bytes_max.saturating_sub(PAYLOAD_BYTES_MAX);
    let pubsub = PubSubConfig {
        realms: config.node.realms.iter().cloned().collect(),
        cache_ttl: config.pubsub.cache_ttl,
        max_cache_size: config.pubsub.max_cache_size.try_into().unwrap_or(std::num::NonZeroUsize::MIN),
        direct_max: config.pubsub.direct_max,
        trees_max: config.pubsub.trees_max,
        link_queue_bytes: defaults.link_queue_bytes + 2 * extra_bytes,
        unacked_bytes: defaults.unacked_bytes + 2 * extra_bytes,
        ..defaults
    };
    let rpc = RpcConfig {
        timeout: config.rpc.default_timeout,
        strategy: config.rpc.routing_strategy.into(),
        answers_age_max: config.rpc.cache_age_max,
        answers_bytes_max: config.rpc.cache_bytes_max,
        seed: seed.wrapping_add(4),
        handlers_on,
        ..RpcConfig::default()
    };
    Ok(CoreConfig { swim, directory, pubsub, rpc, durable: durable::config(config, data) })
}

fn seeds(config: &Config, local: &Contact) -> SeedList {
    let origin = match config.entry("bootstrap.seeds").map(|entry| entry.origin) {
        Ok(Origin::Env(_)) => SeedOrigin::Environment,
        _ => SeedOrigin::Config,
    };
    let mut list = SeedList::new();
    for seed in config.bootstrap.ticket.iter().flat_map(|ticket| enrolment::ticket_seeds(ticket, local)) {
        // Seeds beyond the list's capacity can be skipped.
        let _ = list.add(seed, origin);
    }
    for seed in &config.bootstrap.seeds {
        // The configuration allows no more seeds than the list holds.
        if let Err(error) = list.add(seed.clone(), origin) {
            tracing::warn!(%error, %seed, "ignored a seed");
        }
    }
    list
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previous_port_is_tried_first_and_only_once() {
        let tried = |last_run| ports(4000, last_run).take(3).collect::<Vec<_>>();
        assert_eq!(tried(None), [4000, 4001, 4002]);
        assert_eq!(tried(Some(4001)), [4001, 4000, 4002]);
        assert_eq!(tried(Some(5000)), [4000, 4001, 4002], "a port outside the range should be ignored");
        assert_eq!(ports(4000, Some(4001)).count(), usize::from(PORTS_TRIED));
    }
}
