//! Connects consensus and shared state to the rest of a node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use macula_diagnostics::events::Layer;
use macula_membership::{Member, Membership as _};
use macula_platform::node::{Coordination, NodeStore, SharedState};
use macula_platform::{
    CoordinationConfig, CoordinationEnvironment, Founding, HandoverError, Peers, RedbStore, StatePeers as _,
    StoreMetrics, StoreOptions, Timing,
};
use macula_proto::sort::CollectTree as _;
use macula_proto::{Clock, FrameKind, Liveness, NetworkInfo, NodeId, Reachability, Realm};
use macula_transport::{HangUp as _, TokioClock, Transport as _};
use macula_trust::MeshFiles;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use crate::BoxFuture;
use crate::StartError;
use crate::config::{Config, GroupTiming, Origin};
use crate::data_dir::DataDir;
use crate::node::clock::{BootClock, DatedClock};
use crate::node::core::{Core, PeerView, task};
use crate::node::options::StartOptions;
use crate::node::router::{Platform, Streams};
use crate::node::wiring::capture::Captures;
use crate::node::wiring::discovery::{Discovery, GroupDeparture};
use crate::node::wiring::restoration::Restoration;
use crate::node::wiring::retained;
use crate::node::wiring::site_classifier::SiteClassifier;
use crate::node::wiring::state::{self, ReplicaRole};
use crate::node::wiring::tags;
use crate::supervisor::{SpawnError, Supervisor};

/// A node's consensus and shared state layers.
#[derive(Clone)]
pub(crate) struct Groups {
    pub(crate) layer: Coordination,
    pub(crate) state: SharedState,
    pub(crate) captures: Captures,
    pub(crate) sites: Arc<SiteClassifier>,
    store: Arc<RedbStore>,
    role: Arc<ReplicaRole>,
    /// The failure of the last handover of shared state.
    pub(crate) handover_failure: Arc<Mutex<Option<HandoverError>>>,
    /// See [`StartOptions::emulates_first_release`].
    emulates_first_release: bool,
    /// Whether the warning about coordination without a data directory has been logged.
    pub(crate) has_warned: Arc<AtomicBool>,
    metrics: StoreMetrics,
    /// Realms whose groups are founded at startup, because the number of nodes may differ from the expected
    /// one by the time of first use.
    founded_early: Vec<Realm>,
    /// Time for which the leases of an earlier run may last, if this node may have been the seed of a mesh that it has forgotten.
    former_lease_time: Option<Duration>,
    /// Cancelled once this node no longer waits for the mesh of such a run.
    former_mesh_awaited: CancellationToken,
    search: FounderSearch,
}

/// The time after its start in which a node uses a group, but founds none.
#[derive(Clone)]
struct FounderSearch {
    uses_multicast: bool,
    /// Time for which the leases of a founder without a disk may outlast it.
    lease_time: Duration,
    ended: CancellationToken,
}

impl FounderSearch {
    /// Ends the search in due time. Never returns.
    async fn run(&self, discovery: &Discovery) {
        tokio::time::sleep(self.lease_time).await;
        if self.uses_multicast {
            discovery.wait_for_nearby_meshes().await;
        }
        self.ended.cancel();
        std::future::pending::<()>().await;
    }
}

impl Groups {
    pub(crate) fn new(
        core: &Core,
        config: &Config,
        start_options: &mut StartOptions,
        data: Option<&DataDir>,
        restoration: Option<Arc<Restoration>>,
        seed: u64,
    ) -> Result<Self, StartError> {
        let metrics = StoreMetrics::default();
        // An isolated start may have confirmed the groups.
        let is_restored = restoration.as_ref().is_some_and(|it| !it.has_resumed());
        let store = Arc::new(store(data, is_restored, start_options, metrics.clone())?);
        let sites =
            Arc::new(SiteClassifier::new(core.membership.clone(), core.peer_view.trust_store.clone()));
        let settings = settings(config, start_options, core.transport.local().id, data);
        let founds_alone = settings.founding == Founding::Alone;
        let are_all_founders = founds_alone && config.bootstrap.multicast;
        let may_be_seed = data.is_none() && founds_alone && has_fixed_port(config);
        let may_succeed_founder = data.is_none() && (are_all_founders || settings.founders_expected > 0);
        let search = FounderSearch {
            uses_multicast: are_all_founders,
            lease_time: if may_succeed_founder { settings.session_ttl } else { Duration::ZERO },
            ended: CancellationToken::new(),
        };
        if !are_all_founders && !may_succeed_founder {
            search.ended.cancel();
        }
        let environment = CoordinationEnvironment {
            transport: core.transport.clone(),
            store: Arc::new(NodeStore::new(store.clone(), may_pause_time(core, start_options))),
            peers: Arc::new(GroupPeers {
                view: core.peer_view.clone(),
                sites: sites.clone(),
                adapts_timing: config.platform.timing == GroupTiming::Auto,
                may_have_forgotten: may_be_seed || may_succeed_founder,
                search: search.clone(),
                restoration,
                mesh_files: data.map(|data| MeshFiles::of(data.path())),
            }),
            clock: boot_clock(core, start_options),
            gate: start_options.gate.clone(),
            seed,
        };
        let layer = Coordination::new(environment, config.node.realms.clone(), &settings);
        let role = Arc::new(ReplicaRole::new(core, config, &start_options.gate, data));
        let state = state::layer(core, config, start_options, data, role.clone(), seed);
        if !start_options.emulates_first_release {
            retained::share_retained(core, &state, start_options.gate.clone(), data);
        }
        core.feed.follow(Layer::Coordination, layer.events());
        core.feed.follow(Layer::State, state.events());
        let emulates_first_release = start_options.emulates_first_release;
        let founded_early =
            if settings.founders_expected > 0 { config.node.realms.clone() } else { Vec::new() };
        let captures = Captures::new(core.durable.clone(), layer.clone(), core.transport.clone(), config);
        Ok(Self {
            layer,
            state,
            captures,
            sites,
            store,
            role,
            handover_failure: Arc::default(),
            emulates_first_release,
            has_warned: Arc::default(),
            metrics,
            founded_early,
            former_lease_time: may_be_seed.then_some(settings.session_ttl),
            former_mesh_awaited: CancellationToken::new(),
            search,
        })
    }

    /// Waits until this node has had time to learn of a group that it has forgotten. Timeouts that the caller has chosen
    /// start afterwards, because they may be shorter.
    pub(crate) async fn ready(&self) {
        if self.former_lease_time.is_some() {
            self.former_mesh_awaited.cancelled().await;
        }
    }

    pub(crate) fn spawn(
        &self,
        supervisor: &Supervisor,
        discovery: &Arc<Discovery>,
    ) -> Result<(), SpawnError> {
        let layer = self.layer.clone();
        let captures = self.captures.clone();
        let multicast = discovery.clone();
        let realms = self.founded_early.clone();
        let former_lease_time = self.former_lease_time;
        let awaited = self.former_mesh_awaited.clone();
        let founder_search = self.search.clone();
        supervisor.spawn(task::COORDINATION, move |stop| {
            let founder_search = founder_search.clone();
            let layer = layer.clone();
            let captures = captures.clone();
            let discovery = multicast.clone();
            let realms = realms.clone();
            let awaited = awaited.clone();
            async move {
                // Look for a mesh first, because separately founded groups grant the same locks.
                let search = async {
                    discovery.wait_for_multicast().await;
                    if let Some(lease_time) = former_lease_time {
                        discovery.wait_for_former_mesh(lease_time).await;
                    }
                };
                tokio::select! {
                    () = stop.cancelled() => {}
                    () = search => {}
                }
                awaited.cancel();
                tokio::select! {
                    () = layer.run(stop) => {}
                    () = ask_for_groups(&layer, &realms) => {}
                    () = captures.run() => {}
                    () = founder_search.run(&discovery) => {}
                }
            }
        })?;
        let state = self.state.clone();
        let role = (!self.emulates_first_release).then(|| self.role.clone());
        let discovery = discovery.clone();
        supervisor.spawn(task::STATE, move |stop| {
            let state = state.clone();
            let role = role.clone();
            let discovery = discovery.clone();
            async move {
                let review = async {
                    if let Some(role) = role {
                        stop.run_until_cancelled(role.run(&discovery)).await;
                    }
                };
                tokio::join!(state.run(stop.clone()), review);
            }
        })
    }

    /// Closes the files of groups and shared state, even while the application still holds handles to them.
    pub(crate) async fn close_stores(&self) {
        self.state.close_store().await;
        let store = self.store.clone();
        // A panic has already been logged, and closes the files as it unwinds.
        let _ = tokio::task::spawn_blocking(move || store.release()).await;
    }

    /// Returns the handlers for the inbound streams and frames of consensus and shared state.
    pub(crate) fn platform(&self) -> Option<Platform> {
        let layer = self.layer.clone();
        let state = self.state.clone();
        let streams: Streams = Arc::new(move |from, first, tx, rx| {
            let layer = layer.clone();
            let state = state.clone();
            Box::pin(async move {
                if first.kind() == FrameKind::STATE_BLOB {
                    state.on_stream(from, first, tx, rx).await;
                } else {
                    layer.on_stream(from, first, tx, rx).await;
                }
            })
        });
        Some(Platform { streams, state: Arc::new(self.state.clone()) })
    }

    /// Returns the tag that advertises support for shared state, and whether this node stores replicas.
    pub(crate) fn replica_tag(&self) -> Option<(&'static str, String)> {
        (!self.emulates_first_release).then(|| (state::REPLICA_TAG, self.role.replica_tag()))
    }

    /// Returns whether this node serves retained values from its own copies while it cannot join its mesh.
    pub(crate) fn works_offline(&self, serves_clients: bool) -> bool {
        serves_clients || self.role.is_behind_nat()
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let groups = registry.sub_registry_with_prefix("group");
        self.metrics.register(groups);
        self.layer.metrics().register(groups);
        self.state.register_metrics(registry.sub_registry_with_prefix("state"));
    }

    /// Prepares for shutdown, so that any further changes are sent to the current replicas.
    pub(crate) fn say_goodbye(&self) {
        self.state.say_goodbye();
    }
}

impl Peers for PeerView {
    /// Omits members whose certificate excludes the realm. Other members outside the realm reject requests.
    fn others(&self, realm: &Realm) -> Vec<NodeId> {
        let me = self.transport.local().id;
        let members = self.membership.members();
        let mut others: Vec<_> = members
            .iter()
            .map(Member::id)
            .filter(|id| *id != me && self.trust_store.may_be_in(id, realm))
            .collect();
        // Cache the keys, because connections may change during the sort, which would make it panic.
        macula_proto::sort::by_key(&mut others, |id| !self.transport.is_connected(id));
        others
    }

    fn networks(&self) -> BTreeMap<NodeId, NetworkInfo> {
        let members = self.membership.members();
        let networks = members.iter().filter_map(|member| Some((member.id(), member.network()?)));
        let mut networks: BTreeMap<_, _> = networks.collect_tree();
        let is_local = |info: &NetworkInfo| info.reachability == Reachability::Local;
        // On one LAN or VPN, positions matter only to keep votes away from metered nodes.
        if !(networks.values().all(is_local) && networks.values().any(|info| info.is_metered)) {
            networks.retain(|_, info| !is_local(info));
        }
        networks
    }

    fn insist(&self, id: &NodeId) {
        if !self.is_gone(id) && !self.transport.is_connected(id) {
            self.transport.is_back(id);
        }
    }

    fn reconnect(&self, id: &NodeId) {
        self.transport.hang_up_if_dead(id);
        self.insist(id);
    }
}

/// The node's view of its peers, with round-trip times if `platform.timing` is `auto`.
struct GroupPeers {
    view: Arc<PeerView>,
    sites: Arc<SiteClassifier>,
    adapts_timing: bool,
    may_have_forgotten: bool,
    search: FounderSearch,
    restoration: Option<Arc<Restoration>>,
    mesh_files: Option<MeshFiles>,
}

impl GroupPeers {
    /// Returns the members that are earlier runs of this node, which the mesh has yet to declare dead.
    fn earlier_runs(&self) -> Vec<NodeId> {
        if !self.may_have_forgotten {
            return Vec::new();
        }
        let me = self.view.transport.local();
        let members = self.view.membership.members();
        let at_this_address =
            members.iter().filter(|member| member.contact.addrs.iter().any(|addr| me.addrs.contains(addr)));
        // Private nodes in different sites can have the same address.
        let is_earlier_run = |id: &NodeId| {
            *id != me.id
                && !self.sites.is_eligible(id)
                && !Liveness::is_private(&*self.view, id)
                && !self.view.transport.is_connected(id)
        };
        at_this_address.map(Member::id).filter(is_earlier_run).collect()
    }
}

impl Liveness for GroupPeers {
    fn is_gone(&self, id: &NodeId) -> bool {
        self.view.is_gone(id)
            || self.may_have_forgotten && !self.sites.is_eligible(id) && self.earlier_runs().contains(id)
    }

    fn has_left(&self, id: &NodeId) -> bool {
        self.view.has_left(id)
    }

    fn is_present(&self, id: &NodeId) -> bool {
        self.view.is_present(id)
    }

    fn is_suspect(&self, id: &NodeId) -> bool {
        self.view.is_suspect(id)
    }
}

impl Peers for GroupPeers {
    fn others(&self, realm: &Realm) -> Vec<NodeId> {
        let earlier_runs = self.earlier_runs();
        let mut others = self.view.others(realm);
        others.retain(|id| !earlier_runs.contains(id));
        others
    }

    fn networks(&self) -> BTreeMap<NodeId, NetworkInfo> {
        self.view.networks()
    }

    fn is_site(&self, id: &NodeId) -> bool {
        self.sites.is_site(id)
    }

    fn knows_of_server(&self) -> bool {
        self.view.trust_store.key_holders().iter().any(|holder| !self.is_site(holder))
    }

    fn is_eligible(&self, id: &NodeId) -> bool {
        self.sites.is_eligible(id)
    }

    fn prefers_eligible_founder(&self, id: &NodeId) -> bool {
        let members = self.view.membership.members();
        let release = members.iter().find(|it| it.id() == *id).and_then(|it| tags::version_of(&it.tags));
        // Only a node with the QUIC transport announces its release.
        release.map_or_else(|| self.view.transport.as_quic().is_none(), |it| !tags::precedes_0_5(it))
    }

    fn is_rebuilt(&self) -> bool {
        self.mesh_files.as_ref().is_some_and(MeshFiles::is_rebuilt)
    }

    /// The imported key came from a key holder. If several are absent, any of them may merely be down.
    fn replaces(&self, id: &NodeId) -> bool {
        let me = self.view.transport.local().id;
        let store = &self.view.trust_store;
        let mut absent = store.key_holders();
        absent.retain(|holder| *holder != me && !self.is_present(holder));
        (*id == me || absent == [*id] || store.is_retired(id)) && self.is_rebuilt()
    }

    fn is_searching(&self) -> bool {
        !self.search.ended.is_cancelled()
    }

    fn are_all_founders(&self) -> bool {
        self.search.uses_multicast
    }

    fn may_have_forgotten(&self) -> bool {
        self.may_have_forgotten
    }

    fn is_restored(&self) -> bool {
        self.restoration.is_some()
    }

    fn restore_wait(&self) -> Option<String> {
        self.restoration.as_ref()?.group_wait_reason()
    }

    fn round_trip(&self, id: &NodeId) -> Option<Duration> {
        let quic = self.view.transport.as_quic().filter(|_| self.adapts_timing)?;
        Some(quic.path_to(id).map_or(Duration::ZERO, |path| path.rtt))
    }

    fn insist(&self, id: &NodeId) {
        self.view.insist(id);
    }

    fn reconnect(&self, id: &NodeId) {
        self.view.reconnect(id);
    }
}

/// Starts the search for each realm's group, as its first use would. Never returns.
async fn ask_for_groups(layer: &Coordination, realms: &[Realm]) {
    for realm in realms {
        // The search continues even if this request fails.
        let _ = layer.logs(realm, None).await;
    }
    std::future::pending::<()>().await;
}

/// Returns whether the node may run under a paused clock that does not wait for the store's thread by itself.
fn may_pause_time(core: &Core, _start_options: &StartOptions) -> bool {
    // A simulation brings its own clock, and writes without that thread.
    #[cfg(feature = "testing")]
    if _start_options.injected.network.is_some() && _start_options.injected.boot_clock.is_none() {
        return true;
    }
    core.transport.is_in_process()
}

/// Returns the clock that measures leases.
fn boot_clock(core: &Core, _start_options: &StartOptions) -> Arc<dyn Clock> {
    #[cfg(feature = "testing")]
    if let Some(clock) = &_start_options.injected.boot_clock {
        return clock.clone();
    }
    if core.transport.is_in_process() {
        return Arc::new(DatedClock(Arc::new(TokioClock::default())));
    }
    Arc::new(BootClock::default())
}

/// Opens the store of the groups, in the data directory or else in memory.
fn store(
    data: Option<&DataDir>,
    is_restored: bool,
    _start_options: &mut StartOptions,
    metrics: StoreMetrics,
) -> Result<RedbStore, StartError> {
    let options = StoreOptions::default();
    #[cfg(feature = "testing")]
    if let Some(open) = _start_options.injected.store.take() {
        return Ok(open(options, metrics)?);
    }
    Ok(match data {
        // A store that cannot be opened only prevents the node from voting.
        Some(data) if is_restored => RedbStore::open_restored(&data.groups_file(), options, metrics),
        Some(data) => RedbStore::open_when_possible(&data.groups_file(), options, metrics),
        None => RedbStore::in_memory(options, metrics),
    })
}

/// Returns whether a node without a data directory has the same port in every run, so that it can be the seed of others.
fn has_fixed_port(config: &Config) -> bool {
    let is_configured = config.entry("node.address").is_ok_and(|entry| entry.origin != Origin::Default);
    is_configured && config.node.address.port() != 0
}

/// Derives the founding mode and voter settings from the configuration.
fn settings(
    config: &Config,
    _start_options: &StartOptions,
    me: NodeId,
    data: Option<&DataDir>,
) -> CoordinationConfig {
    let platform = &config.platform;
    let founders: BTreeSet<NodeId> = platform.founders.iter().copied().collect_tree();
    // A ticket is needed only once, so a node that joined with one usually restarts without it.
    let has_ticket = config.bootstrap.ticket.is_some()
        || data.is_some_and(|data| MeshFiles::of(data.path()).used_ticket().is_some());
    let is_first = config.bootstrap.seeds.is_empty() && !has_ticket;
    let founding = match (founders.is_empty(), is_first) {
        (false, _) if founders.contains(&me) => Founding::With(founders),
        (true, true) => Founding::Alone,
        _ => Founding::Others,
    };
    CoordinationConfig {
        founding,
        founders_expected: platform.founders_expected,
        voters: platform.voters,
        eligible: platform.eligible && data.is_some(),
        replace_after: platform.replace_after,
        session_ttl: platform.session_ttl,
        timing: match platform.timing {
            GroupTiming::Wan => Timing::WAN,
            _ => Timing::LAN,
        },
        #[cfg(feature = "testing")]
        plant: _start_options.injected.plant,
        ..CoordinationConfig::default()
    }
}

impl GroupDeparture for Groups {
    fn leave_mesh(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.layer.leave_mesh())
    }

    fn return_to_mesh(&self) {
        self.layer.return_to_mesh();
    }

    fn peer_lost(&self, id: &NodeId) {
        self.state.lost(id);
    }
}
