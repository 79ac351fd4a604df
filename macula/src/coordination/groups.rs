//! [`Groups`]: what the rest of a node has to do with coordination.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use macula_membership::{Member, Membership as _};
use macula_platform::node::{Coordination, NodeStore, SharedState};
use macula_platform::{
    CoordinationConfig, CoordinationEnvironment, Founding, HandoverError, Peers, RedbStore, StoreMetrics,
    StoreOptions, Timing,
};
use macula_proto::{Clock, Liveness as _, NodeId, Realm};
use macula_transport::{HangUp as _, TokioClock, Transport as _};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;

use crate::boot_clock::{BootClock, DatedClock};
use crate::config::{Config, GroupTiming};
use crate::core::{Around, Core, Platform, Streams, task};
use crate::data_dir::DataDir;
use crate::events::Layer;
use crate::join::Presence;
use crate::supervisor::{SpawnError, Supervisor};
use crate::thread::Extras;
use crate::{StartError, state};

/// The node's part in the groups of its realms.
#[derive(Clone)]
pub(crate) struct Groups {
    pub(crate) layer: Coordination,
    pub(crate) state: SharedState,
    store: Arc<RedbStore>,
    is_durable: bool,
    /// The failure of the last handover of shared state.
    pub(crate) handover_failure: Arc<Mutex<Option<HandoverError>>>,
    /// As [`Extras::is_older`].
    is_older: bool,
    /// Elections, locks or logs were used without a data directory, and the log has said what follows.
    pub(super) is_noted: Arc<AtomicBool>,
    metrics: StoreMetrics,
    /// Realms whose groups are founded before their first use: by then there may be more or fewer nodes than expected.
    founded_early: Vec<Realm>,
}

impl Groups {
    pub(crate) fn new(
        core: &Core,
        config: &Config,
        extras: &mut Extras,
        data: Option<&DataDir>,
        seed: u64,
    ) -> Result<Self, StartError> {
        let metrics = StoreMetrics::default();
        let store = Arc::new(store(data, extras, metrics.clone())?);
        let environment = CoordinationEnvironment {
            transport: core.transport.clone(),
            store: Arc::new(NodeStore::new(store.clone(), core.transport.is_in_process())),
            peers: core.around.clone(),
            clock: boot_clock(core, extras),
            gate: extras.gate.clone(),
            seed,
        };
        let settings = settings(config, extras, core.transport.local().id, data.is_some());
        let layer = Coordination::new(environment, config.node.realms.clone(), &settings);
        let state = state::layer(core, config, extras, data, seed);
        if !extras.is_older {
            state::share_retained(core, &state, extras.gate.clone());
        }
        core.feed.follow(Layer::Coordination, layer.events());
        core.feed.follow(Layer::State, state.events());
        let is_durable = data.is_some();
        let is_older = extras.is_older;
        let founded_early =
            if settings.founders_expected > 0 { config.node.realms.clone() } else { Vec::new() };
        Ok(Self {
            layer,
            state,
            store,
            is_durable,
            handover_failure: Arc::default(),
            is_older,
            is_noted: Arc::default(),
            metrics,
            founded_early,
        })
    }

    pub(crate) fn spawn(&self, supervisor: &Supervisor, presence: &Arc<Presence>) -> Result<(), SpawnError> {
        let layer = self.layer.clone();
        let presence = presence.clone();
        let realms = self.founded_early.clone();
        supervisor.spawn(task::COORDINATION, move |stop| {
            let layer = layer.clone();
            let presence = presence.clone();
            let realms = realms.clone();
            async move {
                // A group that is founded before the neighbours have answered is never merged with theirs.
                tokio::select! {
                    () = stop.cancelled() => {}
                    () = presence.met_neighbours() => {}
                }
                tokio::select! {
                    () = layer.run(stop) => {}
                    () = ask_for_groups(&layer, &realms) => {}
                }
            }
        })?;
        let state = self.state.clone();
        supervisor.spawn(task::STATE, move |stop| {
            let state = state.clone();
            async move { state.run(stop).await }
        })
    }

    /// Closes the files of groups and shared state, even while the application still holds handles to them.
    pub(crate) async fn close_stores(&self) {
        self.state.close_store().await;
        let store = self.store.clone();
        // A panic has been logged, and has dropped the files.
        let _ = tokio::task::spawn_blocking(move || store.release()).await;
    }

    /// Serves what other nodes want of groups and of shared state.
    pub(crate) fn platform(&self) -> Option<Platform> {
        let layer = self.layer.clone();
        let streams: Streams = Arc::new(move |from, first, tx, rx| {
            let layer = layer.clone();
            Box::pin(async move { layer.on_stream(from, first, tx, rx).await })
        });
        Some(Platform { streams, state: Arc::new(self.state.clone()) })
    }

    /// The tag with which this node says that it knows shared state, and whether it keeps it.
    pub(crate) fn keeper_tag(&self, config: &Config) -> Option<(&'static str, String)> {
        (!self.is_older).then(|| (state::KEEPER_TAG, state::keeper_tag(config, self.is_durable)))
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let groups = registry.sub_registry_with_prefix("group");
        self.metrics.register(groups);
        self.layer.metrics().register(groups);
        self.state.register_metrics(registry.sub_registry_with_prefix("state"));
    }

    /// Gives up what the node leads and holds, and its votes, as it leaves the mesh.
    pub(crate) async fn leave_mesh(&self) {
        self.layer.leave_mesh().await;
    }

    pub(crate) fn return_to_mesh(&self) {
        self.layer.return_to_mesh();
    }

    /// This node has left the mesh, and tells nobody any more what changes.
    pub(crate) fn peer_lost(&self, id: &NodeId) {
        self.state.lost(id);
    }

    /// The last part of this node's life begins: what changes from now on is told to those who keep it now.
    pub(crate) fn say_goodbye(&self) {
        self.state.say_goodbye();
    }
}

impl Peers for Around {
    /// Certificates may tell who is in the realm. Otherwise, who is in another one says so when it is asked.
    fn others(&self, realm: &Realm) -> Vec<NodeId> {
        let me = self.transport.local().id;
        let members = self.membership.members();
        let mut others: Vec<_> = members
            .iter()
            .map(Member::id)
            .filter(|id| *id != me && self.notices.may_be_in(id, realm))
            .collect();
        // Connections come and go meanwhile, and a sort panics if its keys change.
        others.sort_by_cached_key(|id| !self.transport.is_connected(id));
        others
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

/// Has the groups of these realms looked for, as their first use would. Never returns.
async fn ask_for_groups(layer: &Coordination, realms: &[Realm]) {
    for realm in realms {
        // Answered or not, the node goes on looking.
        let _ = layer.logs(realm, None).await;
    }
    std::future::pending::<()>().await;
}

/// The clock that leases are counted on.
fn boot_clock(core: &Core, _extras: &Extras) -> Arc<dyn Clock> {
    #[cfg(feature = "testing")]
    if let Some(clock) = &_extras.injected.boot_clock {
        return clock.clone();
    }
    if core.transport.is_in_process() {
        return Arc::new(DatedClock(Arc::new(TokioClock::default())));
    }
    Arc::new(BootClock::default())
}

/// Where groups are kept: in the data directory, or nowhere.
fn store(
    data: Option<&DataDir>,
    _extras: &mut Extras,
    metrics: StoreMetrics,
) -> Result<RedbStore, StartError> {
    let options = StoreOptions::default();
    #[cfg(feature = "testing")]
    if let Some(open) = _extras.injected.store.take() {
        return Ok(open(options, metrics)?);
    }
    Ok(match data {
        // What cannot be opened keeps the node from voting, and from nothing else.
        Some(data) => RedbStore::open_when_possible(&data.groups_file(), options, metrics),
        None => RedbStore::in_memory(options, metrics),
    })
}

/// Who founds a group, and whether this node may be a voter.
fn settings(config: &Config, _extras: &Extras, me: NodeId, kept: bool) -> CoordinationConfig {
    let platform = &config.platform;
    let founders: BTreeSet<NodeId> = platform.founders.iter().copied().collect();
    let is_first = config.bootstrap.seeds.is_empty() && config.bootstrap.ticket.is_none();
    let founding = match (founders.is_empty(), is_first) {
        (false, _) if founders.contains(&me) => Founding::With(founders),
        (true, true) => Founding::Alone,
        _ => Founding::Others,
    };
    CoordinationConfig {
        founding,
        founders_expected: platform.founders_expected,
        voters: platform.voters,
        eligible: platform.eligible && kept,
        replace_after: platform.replace_after,
        session_ttl: platform.session_ttl,
        timing: match platform.timing {
            GroupTiming::Lan => Timing::LAN,
            GroupTiming::Wan => Timing::WAN,
        },
        #[cfg(feature = "testing")]
        plant: _extras.injected.plant,
        ..CoordinationConfig::default()
    }
}
