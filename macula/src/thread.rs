//! Starts a node, by default on a dedicated thread with a current-thread runtime.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use arc_swap::ArcSwap;
use macula_dht::KademliaConfig;
use macula_dht::kademlia::SubnetLimits;
use macula_membership::SwimConfig;
use macula_proto::{AllowAll, Capabilities, Clock, Gate, Signer, SystemClock, report};
use macula_pubsub::PubSubConfig;
use macula_rpc::RpcConfig;
use macula_transport::{
    AddressBook, AnyTransport, BindError, Identity, QuicConfig, QuicTransport, TokioClock, Transport as _,
    Trust,
};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::authorization::{Authorization, Policy};
use crate::boot_clock::DatedClock;
use crate::bootstrap::{PeersFile, Resolver, SeedList, SeedOrigin, TableFile};
use crate::config::{Config, Origin};
use crate::coordination::Groups;
use crate::core::{Core, CoreConfig, Environment, task};
use crate::credentials::CredentialFiles;
use crate::data_dir::{DataDir, Places};
use crate::events::{Feed, Layer};
use crate::health::Vitals;
use crate::join::{KeptFiles, Presence};
use crate::layers::{self, CustomLayers, LayerError, TransportContext};
use crate::life::AdminSocket;
use crate::mesh::notices::{Notices, NoticesFile};
use crate::mesh::{self, Keeper, MeshError};
use crate::nearby::{Nearby, NearbyNodes};
use crate::node::Inner;
use crate::started::Started;
use crate::supervisor::{RestartPolicy, Supervisor, SupervisorMetrics};
use crate::{Node, StartError, tags};

/// Capacity of the address book.
const BOOK_NODES_MAX: usize = 65_536;

/// Number of consecutive ports that are tried if none is configured.
const PORTS_TRIED: u16 = 100;

/// Time allowed for tasks to stop when a node on a shared runtime is dropped without a shutdown.
const STOP: Duration = Duration::from_secs(1);

/// Time allowed for the tasks that remain on the runtime after the node has stopped.
const LEFTOVERS: Duration = Duration::from_millis(200);

/// Startup options that are not part of the configuration.
pub(crate) struct Extras {
    /// Whether the node uses its data directory.
    pub(crate) kept: bool,
    pub(crate) gate: Arc<dyn Gate>,
    /// Overrides the configured policy.
    pub(crate) policy: Option<Policy>,
    /// Whether the node runs on the caller's runtime instead of its own thread.
    pub(crate) here: bool,
    /// Whether to behave like version 0.1.0, which has no shared state and stores retained values in the
    /// directory.
    #[cfg_attr(not(feature = "coordination"), allow(dead_code, reason = "only coordination uses it"))]
    pub(crate) is_older: bool,
    pub(crate) layers: CustomLayers,
    #[cfg(feature = "testing")]
    pub(crate) injected: crate::testing::Injected,
}

impl Extras {
    pub(crate) fn kept() -> Self {
        Self {
            kept: true,
            gate: Arc::new(AllowAll),
            policy: None,
            here: false,
            is_older: false,
            layers: CustomLayers::default(),
            #[cfg(feature = "testing")]
            injected: Default::default(),
        }
    }
}

/// Starts a node and waits until it is running.
pub(crate) async fn start(config: Config, extras: Extras) -> Result<Node, StartError> {
    if extras.here {
        return start_here(config, extras).await;
    }
    let (ready, is_ready) = oneshot::channel();
    let handlers_on = Handle::try_current().ok();
    let name = format!("macula-{}", config.node.name);
    let body = move || live(config, extras, handlers_on, ready);
    thread::Builder::new().name(name).spawn(body).map_err(StartError::Thread)?;
    let died = || StartError::Thread(io::Error::other("the node's thread died while starting"));
    is_ready.await.unwrap_or_else(|_| Err(died()))
}

/// Starts the node on the current runtime. When the last `Node` is dropped without a shutdown, its tasks are stopped.
async fn start_here(config: Config, extras: Extras) -> Result<Node, StartError> {
    let over = CancellationToken::new();
    let inner = enter_and_open(config, extras, None, over.clone()).await?;
    let closed = inner.closed.clone();
    let supervisor = inner.supervisor.clone();
    tokio::spawn(async move {
        tokio::select! {
            biased;
            () = over.cancelled() => {
                supervisor.stop(STOP).await;
            }
            () = closed.cancelled() => {}
        }
    });
    Ok(Node::from_inner(inner))
}

fn live(
    config: Config,
    extras: Extras,
    handlers_on: Option<Handle>,
    ready: oneshot::Sender<Result<Node, StartError>>,
) {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            // Sending fails only if the caller has stopped waiting.
            let _ = ready.send(Err(StartError::Thread(error)));
            return;
        }
    };
    runtime.block_on(async {
        // Cancelled when the last `Node` is dropped.
        let over = CancellationToken::new();
        match enter_and_open(config, extras, handlers_on, over.clone()).await {
            Ok(inner) => {
                let closed = inner.closed.clone();
                if ready.send(Ok(Node::from_inner(inner))).is_ok() {
                    tokio::select! {
                        () = closed.cancelled() => {}
                        () = over.cancelled() => {}
                    }
                }
            }
            Err(error) => {
                let _ = ready.send(Err(error));
            }
        }
    });
    runtime.shutdown_timeout(LEFTOVERS);
}

/// Opens the data directory, enrols the node if it has a ticket, and starts its layers.
async fn enter_and_open(
    config: Config,
    extras: Extras,
    handlers_on: Option<Handle>,
    over: CancellationToken,
) -> Result<Inner, StartError> {
    config.warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
    let places = Places::from_environment();
    let data = extras.kept.then(|| places.data_dir(&config).and_then(DataDir::open)).transpose()?;
    if let Some(layer) = extras.layers.lowest() {
        mesh::check_open(&config, data.as_ref(), layer)?;
    }
    mesh::enter(&config, data.as_ref()).await?;
    open(config, extras, (places, data), handlers_on, over)
}

/// Creates and starts all components in dependency order.
fn open(
    mut config: Config,
    mut extras: Extras,
    (places, data): (Places, Option<DataDir>),
    handlers_on: Option<Handle>,
    over: CancellationToken,
) -> Result<Inner, StartError> {
    let clock = Arc::new(TokioClock::default());
    let feed = Feed::default();
    let credentials = CredentialFiles::of_node(&config, data.as_ref());
    let identity = credentials.identity(data.as_ref())?;
    let id = identity.id();
    config.check_id(id)?;
    mesh::enter_realms(&mut config, &identity)?;
    let signer: Arc<dyn Signer> = Arc::new(identity.secret().clone());
    let book = Arc::new(AddressBook::new(BOOK_NODES_MAX));
    let notices = notices(&credentials, &identity, Arc::new(DatedClock(clock.clone())), data.as_ref())?;
    let told = feed.events(Layer::Node);
    let standings = Arc::new(notices.clone());
    let authorization = Authorization::open(&config, &mut extras, standings, clock.clone(), told.clone())?;
    let trust = credentials.trust(&identity)?;
    let custom_layer = extras.layers.lowest();
    let mut custom = std::mem::take(&mut extras.layers);
    if let Some(layer) = custom_layer
        && !notices.authorities().is_empty()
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
        None => bind(&config, &extras, (identity, trust), &book, (data.as_ref(), &feed))?.into(),
    };
    layers::check_id("transport", id, transport.local().id)?;
    if !transport.is_in_process() {
        mesh::note_if_open(&notices, transport.local_addr());
    }

    let seed = rand::random();
    let env = Environment {
        signer,
        clock: clock.clone(),
        gate: extras.gate.clone(),
        notices: notices.clone(),
        feed,
        seed,
        epoch: rand::random(),
        custom_layer,
    };
    let vitals = Vitals::of(Handle::current(), handlers_on.clone());
    let core = Core::new(transport, book, core_config(&config, seed, handlers_on)?, env, custom)?;
    tags::check_supported(&core, &config)?;
    core.feed.follow(Layer::Node, credentials.events());
    let groups = Groups::new(&core, &config, &mut extras, data.as_ref(), seed.wrapping_add(5))?;
    tags::apply(&core, &config, groups.keeper_tag(&config));
    tags::follow_policy(&core, &authorization);
    let presence = presence(&config, (&core, &groups), clock.clone(), data.as_ref(), seed.wrapping_add(2));
    // Certificate expiry follows the system date, which may be set at run time and advances during suspend.
    let known: (&Notices, Arc<dyn Clock>) = (&notices, Arc::new(SystemClock::default()));
    let admission = (&presence, &authorization.gate);
    let keeper = Keeper::of_node(&config, data.as_ref(), &core, known, &credentials, admission)?;

    let supervision = SupervisorMetrics::default();
    let registry = registry((&core, &groups, &supervision), &authorization, keeper.as_deref().ok());
    let supervisor = Supervisor::new(restarts(&config), clock.clone(), seed.wrapping_add(3), supervision);
    spawn(
        &core,
        &groups,
        &presence,
        (credentials.clone(), notices.clone(), &keeper),
        &authorization,
        &supervisor,
    );
    Nearby::spawn(&config, &presence, &clock, seed.wrapping_add(6), &supervisor);
    let listen = core.transport.local_addr();
    report!(told, Info, "node_started", "node is up", id = id, name = config.node.name, listen = listen);

    Ok(Inner {
        admin: AdminSocket::at(places.admin_socket(&config)?),
        doors: OnceLock::new(),
        changing: Mutex::new(()),
        realm: config.node.realms.first().cloned().unwrap_or_default(),
        config: ArcSwap::from_pointee(config),
        core,
        groups,
        presence,
        authorization,
        supervisor,
        vitals,
        registry,
        added: Mutex::default(),
        notices,
        credentials,
        keeper,
        clock,
        data,
        started: Started::now(),
        runtime: Handle::current(),
        closed: CancellationToken::new(),
        over,
        shutdown: tokio::sync::Mutex::new(()),
    })
}

/// Creates the trust store from the credential files and the saved notices.
fn notices(
    credentials: &CredentialFiles,
    identity: &Identity,
    clock: Arc<dyn Clock>,
    data: Option<&DataDir>,
) -> Result<Notices, StartError> {
    let base = credentials.base(identity)?;
    let file = data.map(|data| NoticesFile::new(data.notices_file()));
    Ok(Notices::new(base, clock, file).map_err(BindError::Trust)?)
}

fn restarts(config: &Config) -> RestartPolicy {
    RestartPolicy {
        restarts_max: config.supervision.restarts_max,
        window: config.supervision.restart_window,
        ..RestartPolicy::default()
    }
}

fn registry(
    (core, groups, supervision): (&Core, &Groups, &SupervisorMetrics),
    authorization: &Authorization,
    keeper: Option<&Keeper>,
) -> Registry {
    let mut registry = Registry::with_prefix("macula");
    if let Some(quic) = core.transport.as_quic() {
        quic.metrics().register(&mut registry);
    }
    core.register_metrics(&mut registry);
    groups.register_metrics(&mut registry);
    supervision.register(&mut registry);
    authorization.gate.register(&mut registry);
    keeper.into_iter().for_each(|keeper| keeper.register_metrics(&mut registry));
    registry
}

fn presence(
    config: &Config,
    (core, groups): (&Core, &Groups),
    clock: Arc<dyn Clock>,
    data: Option<&DataDir>,
    seed: u64,
) -> Arc<Presence> {
    let kept = data.map(kept_files);
    let mut presence = Presence::new(core.clone(), groups.clone(), clock, seeds(config), kept, seed);
    presence.resolver = Resolver::new(&config.bootstrap.dns_servers);
    presence.nearby = NearbyNodes::new(config.bootstrap.multicast);
    Arc::new(presence)
}

fn kept_files(data: &DataDir) -> KeptFiles {
    KeptFiles { peers: PeersFile::new(data.peers_file()), table: TableFile::new(data.table_file()) }
}

fn spawn(
    core: &Core,
    groups: &Groups,
    presence: &Arc<Presence>,
    (credentials, notices, keeper): (CredentialFiles, Notices, &Result<Arc<Keeper>, MeshError>),
    authorization: &Arc<Authorization>,
    supervisor: &Supervisor,
) {
    let keeping = presence.clone();
    let quic = core.transport.as_quic().cloned();
    let authorization = authorization.clone();
    core.spawn(supervisor, groups.platform())
        .and_then(|()| groups.spawn(supervisor, presence))
        .and_then(|()| supervisor.spawn(task::BOOTSTRAP, move |stop| keeping.clone().keep(stop)))
        .and_then(|()| supervisor.spawn(task::POLICY, move |stop| authorization.clone().follow(stop)))
        .and_then(|()| match keeper.clone() {
            Ok(keeper) => supervisor.spawn(task::RENEWAL, move |stop| keeper.clone().run(stop)),
            Err(_) => Ok(()),
        })
        // A node with a certificate manager may obtain a certificate later.
        .and_then(|()| match quic.filter(|_| credentials.are_certified() || keeper.is_ok()) {
            Some(transport) => supervisor.spawn(task::CERTIFICATES, move |stop| {
                credentials.clone().follow(transport.clone(), notices.clone(), stop)
            }),
            None => Ok(()),
        })
        .expect("the supervisor is new and task names are unique");
}

fn bind(
    config: &Config,
    _extras: &Extras,
    (identity, trust): (Identity, Trust),
    book: &Arc<AddressBook>,
    (data, feed): (Option<&DataDir>, &Feed),
) -> Result<QuicTransport, StartError> {
    let mut quic = QuicConfig::new(identity, config.node.address);
    quic.events = feed.events(Layer::Transport);
    quic.advertise.clone_from(&config.node.advertise);
    quic.realms.clone_from(&config.node.realms);
    quic.capabilities = Capabilities::CURRENT;
    quic.trust = trust;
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
        quic.line_faults.clone_from(&_extras.injected.line_faults);
        quic.memory_udp.clone_from(&_extras.injected.network);
    }
    let chosen = config.entry("node.address").is_ok_and(|entry| entry.origin != Origin::Default);
    if chosen {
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
    kept: &Path,
) -> Result<QuicTransport, StartError> {
    let first = quic.listen;
    let last_run = port_in(kept);
    for port in ports(first.port(), last_run) {
        let mut quic = quic.clone();
        quic.listen = SocketAddr::new(first.ip(), port);
        match QuicTransport::bind(quic, book.clone()) {
            Err(BindError::InUse(_)) => continue,
            bound => {
                let bound = bound?;
                if last_run != Some(port)
                    && let Err(error) =
                        macula_transport::file::replace_own(kept, format!("{port}\n").as_bytes())
                {
                    tracing::warn!(%error, path = %kept.display(), "could not save the port; the next start may take another one");
                }
                return Ok(bound);
            }
        }
    }
    Err(StartError::NoPort { first, last: SocketAddr::new(first.ip(), first.port() + PORTS_TRIED - 1) })
}

/// Reads the port that the previous run saved, if any.
fn port_in(kept: &Path) -> Option<u16> {
    let content = std::fs::read(kept).ok()?;
    let port = String::from_utf8_lossy(&content).trim().parse().ok();
    if port.is_none() {
        let path = kept.display();
        tracing::warn!(%path, "cannot read the port of the last run; taking the first free one");
    }
    port
}

/// Returns the ports to try, starting with that of the previous run if it is in range.
fn ports(first: u16, last_run: Option<u16>) -> impl Iterator<Item = u16> {
    let all = first..first.saturating_add(PORTS_TRIED);
    let again = last_run.filter(|port| all.contains(port));
    again.into_iter().chain(all.filter(move |port| Some(*port) != again))
}

fn core_config(config: &Config, seed: u64, handlers_on: Option<Handle>) -> Result<CoreConfig, StartError> {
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
    let pubsub = PubSubConfig {
        realms: config.node.realms.iter().cloned().collect(),
        cache_ttl: config.pubsub.cache_ttl,
        max_cache_size: config.pubsub.max_cache_size.try_into().unwrap_or(std::num::NonZeroUsize::MIN),
        direct_max: config.pubsub.direct_max,
        trees_max: config.pubsub.trees_max,
        ..PubSubConfig::default()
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
    Ok(CoreConfig { swim, directory, pubsub, rpc })
}

fn seeds(config: &Config) -> SeedList {
    let origin = match config.entry("bootstrap.seeds").map(|entry| entry.origin) {
        Ok(Origin::Env(_)) => SeedOrigin::Environment,
        _ => SeedOrigin::Config,
    };
    let mut list = SeedList::new();
    let issuer = config.bootstrap.ticket.iter().flat_map(|ticket| &ticket.issuer().addrs);
    for addr in issuer {
        // A socket address always parses, and addresses beyond the list's capacity can be skipped.
        let _ = addr.to_string().parse().map(|seed| list.add(seed, origin));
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
    fn the_port_of_the_last_run_is_tried_first_and_none_twice() {
        let tried = |last_run| ports(4000, last_run).take(3).collect::<Vec<_>>();
        assert_eq!(tried(None), [4000, 4001, 4002]);
        assert_eq!(tried(Some(4001)), [4001, 4000, 4002]);
        assert_eq!(tried(Some(5000)), [4000, 4001, 4002], "a port outside the range should be ignored");
        assert_eq!(ports(4000, Some(4001)).count(), usize::from(PORTS_TRIED));
    }
}
