//! Creates a node's layers and connects them to each other.
//!
//! ```text
//!   transport ──► router ──┬─► certificate gossip ──► admission rules
//!                          ├─► membership ── events ──► bridge ──► address book, directory, …
//!                          ├─► directory ◄──┬── announce, watch
//!                          ├─► pubsub ──────┤
//!                          ├─► rpc ─────────┘
//!                          ├─► durable
//!                          └─► coordination (optional)
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};

use arc_swap::ArcSwap;
use macula_dht::{Kademlia, KademliaConfig};
use macula_diagnostics::events::{EventLog, Layer};
use macula_diagnostics::spans;
use macula_diagnostics::trace::TraceService;
use macula_membership::names::Names;
use macula_membership::{Event, EventError, Member, MemberLog, MemberState, Membership, Swim, SwimConfig};
use macula_proto::{Clock, Ed25519Verifier, Events, Gate, Liveness, NodeId, Signer};
use macula_pubsub::{PubSub, PubSubConfig};
use macula_rpc::{Rpc, RpcConfig};
use macula_stream::{Durable, DurableConfig, Storage};
use macula_transport::{AddressBook, AnyTransport, HangUp as _, Transport as _};
use macula_trust::gossip::TrustStore;
use macula_trust::policy::DeployedPolicy;
use parking_lot::{Mutex, RwLock};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use crate::StartError;
use crate::layers::{self, AnyDirectory, AnyMembership, CustomLayers, LayerContext, LayerError};
use crate::node::clock::DatedClock;
use crate::node::naming::Naming;
use crate::node::router::{Platform, Router, Streams};
use crate::node::wiring::admin::AdminService;
use crate::node::wiring::durable::Recorder;
use crate::node::wiring::gossip::NodeGossip;
use crate::node::wiring::scope::ScopeMember;
use crate::node::wiring::segments::{self, SegmentVisibility};
use crate::supervisor::{SpawnError, Supervisor};

/// The settings of the default layers.
pub(crate) struct CoreConfig {
    pub(crate) swim: SwimConfig,
    pub(crate) directory: KademliaConfig,
    pub(crate) pubsub: PubSubConfig,
    pub(crate) rpc: RpcConfig,
    pub(crate) durable: DurableConfig,
}

/// The key, clock, access control and randomness that the layers depend on.
pub(crate) struct Environment {
    pub(crate) signer: Arc<dyn Signer>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) gate: Arc<dyn Gate>,
    pub(crate) scope: Option<Arc<ScopeMember>>,
    pub(crate) trust_store: TrustStore,
    pub(crate) deployed_policy: Weak<DeployedPolicy>,
    pub(crate) feed: EventLog,
    pub(crate) seed: u64,
    /// A random value that differs for each start of the process.
    pub(crate) epoch: u64,
    /// The name of the lowest custom layer, if there is one.
    pub(crate) custom_layer: Option<&'static str>,
}

/// A node's layers. Clones are cheap and refer to the same node.
#[derive(Clone)]
pub(crate) struct Core {
    pub(crate) transport: AnyTransport,
    pub(crate) book: Arc<AddressBook>,
    pub(crate) membership: AnyMembership,
    pub(crate) directory: AnyDirectory,
    pub(crate) pubsub: PubSub<AnyTransport, AnyDirectory>,
    pub(crate) rpc: Rpc<AnyTransport, AnyDirectory>,
    pub(crate) durable: Durable<AnyTransport>,
    pub(crate) recorder: Recorder,
    pub(crate) scope: Option<Arc<ScopeMember>>,
    pub(crate) traces: TraceService<AnyTransport, AnyDirectory>,
    pub(crate) admin: AdminService,
    /// Answers status queries, once the node has started.
    pub(crate) site_queries: Arc<OnceLock<Streams>>,
    /// Serves connections to the node's TCP services.
    pub(crate) forwarding: Arc<OnceLock<Streams>>,
    /// Tells the forwarded connections to close. Each holds a receiver until it has.
    pub(crate) is_forwarding_stopped: tokio::sync::watch::Sender<bool>,
    pub(crate) peer_view: Arc<PeerView>,
    /// The names that the members claim. Show and select nodes through `naming` instead.
    pub(crate) names: Arc<Names>,
    pub(crate) naming: Arc<Naming>,
    /// Serialises changes to this node's tags, which several tasks make.
    pub(crate) tags_lock: Arc<Mutex<()>>,
    pub(crate) feed: EventLog,
    /// The source of events that belong to no particular layer.
    pub(crate) events: Events,
    /// The name of the lowest custom layer, if there is one.
    pub(crate) custom_layer: Option<&'static str>,
    pub(crate) gossip: NodeGossip,
    /// Weak, because the policy's listener holds these layers.
    deployed_policy: Weak<DeployedPolicy>,
    gone: Arc<LivenessCache>,
    misplaced: Counter,
}

/// The names of the supervised tasks.
pub(crate) mod task {
    pub(crate) const TRANSPORT: &str = "transport";
    pub(crate) const MEMBERSHIP: &str = "membership";
    pub(crate) const DIRECTORY: &str = "directory";
    pub(crate) const PUBSUB: &str = "pubsub";
    pub(crate) const RPC: &str = "rpc";
    pub(crate) const DURABLE: &str = "durable";
    pub(crate) const COORDINATION: &str = "coordination";
    pub(crate) const STATE: &str = "state";
    pub(crate) const BRIDGE: &str = "bridge";
    pub(crate) const BOOTSTRAP: &str = "bootstrap";
    pub(crate) const POLICY: &str = "policy";
    pub(crate) const SITES: &str = "sites";
    /// Runs only on a node that was restored from a backup.
    pub(crate) const RESTORE: &str = "restore";
    /// Runs only after an upgrade.
    pub(crate) const UPGRADE: &str = "upgrade";
    /// Runs only if `scope.enabled` is set.
    pub(crate) const SCOPE: &str = "scope";
    /// Runs only on the QUIC transport.
    pub(crate) const NETWORK: &str = "network";
    /// Runs only on the QUIC transport.
    pub(crate) const USAGE: &str = "usage";
    /// Runs only on the built-in transport.
    pub(crate) const ADVERTISE: &str = "advertise";
    /// Runs only if `node.port_mapping` is enabled.
    #[cfg(feature = "port-mapping")]
    pub(crate) const PORT_MAPPING: &str = "port_mapping";
    /// Runs only if `bootstrap.multicast` is enabled.
    pub(crate) const MULTICAST: &str = "multicast";
    /// Runs only if the node listens for tunnels.
    #[cfg(feature = "tunnel")]
    pub(crate) const TUNNEL: &str = "tunnel";
    pub(crate) const NOTICES: &str = "notices";
    /// Runs only if the node can store a certificate in its data directory.
    pub(crate) const RENEWAL: &str = "renewal";
    /// Runs only if the node has a certificate or may obtain one.
    pub(crate) const CERTIFICATES: &str = "certificates";
}

impl Core {
    pub(crate) fn new(
        transport: AnyTransport,
        book: Arc<AddressBook>,
        mut config: CoreConfig,
        env: Environment,
        custom: CustomLayers,
    ) -> Result<Self, StartError> {
        let Environment {
            signer,
            clock,
            gate,
            scope,
            trust_store,
            deployed_policy,
            feed,
            seed,
            epoch,
            custom_layer,
        } = env;
        let verifier = Arc::new(Ed25519Verifier);
        let context = |seed| LayerContext {
            transport: transport.clone(),
            signer: signer.clone(),
            clock: clock.clone(),
            gate: gate.clone(),
            seed,
        };
        // The drivers are discarded here, because each start of a task creates its own.
        let membership = match custom.membership {
            Some(create) => {
                create(context(seed)).map_err(|cause| LayerError::Create { layer: "membership", cause })?
            }
            None => {
                let (swim, _driver) = Swim::new(
                    transport.clone(),
                    config.swim,
                    signer.clone(),
                    verifier.clone(),
                    clock.clone(),
                    seed,
                );
                AnyMembership::Swim(swim)
            }
        };
        layers::check_id("membership", transport.local().id, membership.local().id())?;
        let directory = match custom.directory {
            Some(create) => create(context(seed.wrapping_add(1)))
                .map_err(|cause| LayerError::Create { layer: "directory", cause })?,
            None => {
                let (kademlia, _driver) = Kademlia::new(
                    transport.clone(),
                    KademliaConfig { life: membership.local().instance, ..config.directory },
                    signer.clone(),
                    verifier.clone(),
                    clock.clone(),
                    gate.clone(),
                    seed.wrapping_add(1),
                );
                feed.follow(Layer::Directory, kademlia.events());
                AnyDirectory::Kademlia(kademlia)
            }
        };
        let gone = Arc::new(LivenessCache::default());
        let realms = config.pubsub.realms.clone();
        let peer_view = Arc::new(PeerView {
            membership: membership.clone(),
            transport: transport.clone(),
            directory: directory.clone(),
            gone: gone.clone(),
            trust_store: trust_store.clone(),
        });
        let path = match &config.durable.storage {
            Storage::Directory(path) => path.clone(),
            _ => Default::default(),
        };
        let environment = macula_stream::Environment {
            signer: signer.clone(),
            verifier: verifier.clone(),
            clock: clock.clone(),
            gate: gate.clone(),
            liveness: peer_view.clone(),
        };
        config.durable.scope = scope.as_ref().map(|member| member.scope.clone());
        config.durable.visibility = Arc::new(SegmentVisibility(trust_store.clone()));
        segments::limit_member_lists(&membership, trust_store.clone());
        // Paused time would look like a system clock that is set all the time.
        config.durable.wall_clock.take_if(|_| transport.is_in_process());
        let durable = Durable::open(transport.clone(), config.durable, environment)
            .map_err(|cause| StartError::File { path, cause })?;
        let pubsub = PubSub::new(
            transport.clone(),
            directory.clone(),
            gate.clone(),
            peer_view.clone(),
            Arc::new(DatedClock(clock.clone())),
            epoch,
            config.pubsub,
        )
        .with_trees(signer, verifier, seed.wrapping_add(2));
        // A custom directory may find subscribers without a connection.
        pubsub.set_alone(directory.as_kademlia().is_some() && transport.peers().is_empty());
        pubsub.observe_headers(spans::delivered);
        pubsub.set_outbox(durable.outbox());
        if let Some(member) = &scope {
            pubsub.set_scope(member.scope.clone(), AnyDirectory::custom(member.directory.clone()));
        }
        let rpc = Rpc::new(
            transport.clone(),
            directory.clone(),
            gate.clone(),
            peer_view.clone(),
            clock,
            config.rpc,
        );
        let traces = TraceService::new(transport.clone(), pubsub.clone(), rpc.clone(), gate, realms);
        let names = Arc::<Names>::default();
        let naming = Arc::new(Naming::new(names.clone(), trust_store.clone()));
        let gossip = NodeGossip::new(transport.clone(), membership.clone(), trust_store);
        let misplaced = Counter::default();

        feed.follow(Layer::PubSub, pubsub.events());
        feed.follow(Layer::PubSub, durable.events());
        feed.follow(Layer::Rpc, rpc.events());
        let events = feed.events(Layer::Node);
        Ok(Self {
            transport,
            book,
            membership,
            directory,
            recorder: Recorder { pubsub: pubsub.clone(), durable: durable.clone() },
            pubsub,
            rpc,
            durable,
            scope,
            traces,
            admin: AdminService::new(),
            site_queries: Arc::default(),
            forwarding: Arc::default(),
            is_forwarding_stopped: tokio::sync::watch::Sender::new(false),
            peer_view,
            names,
            naming,
            tags_lock: Arc::default(),
            feed,
            events,
            custom_layer,
            gossip,
            deployed_policy,
            gone,
            misplaced,
        })
    }

    /// Starts a supervised task for each layer. The state lives in the layer's handle, so it survives a
    /// restart of the task.
    pub(crate) fn spawn(
        &self,
        supervisor: &Supervisor,
        platform: Option<Platform>,
    ) -> Result<(), SpawnError> {
        self.feed.follow(Layer::Node, supervisor.reports());
        let core = self.clone();
        supervisor.spawn(task::TRANSPORT, move |stop| {
            let core = core.clone();
            let platform = platform.clone();
            async move { core.transport.serve(core.router(platform), stop).await }
        })?;
        let gossip = self.gossip.clone();
        supervisor.spawn(task::NOTICES, move |stop| gossip.clone().run(stop))?;
        let membership = self.membership.clone();
        supervisor.spawn(task::MEMBERSHIP, move |stop| membership.clone().run(stop))?;
        let directory = self.directory.clone();
        let replay = self.clone();
        let replay = move || {
            let core = replay.clone();
            async move { core.replay().await }
        };
        supervisor.task(task::DIRECTORY).on_restart(replay).spawn(move |stop| directory.clone().run(stop))?;
        let pubsub = self.pubsub.clone();
        supervisor.spawn(task::PUBSUB, move |stop| {
            let pubsub = pubsub.clone();
            async move { pubsub.run(stop).await }
        })?;
        let rpc = self.rpc.clone();
        supervisor.spawn(task::RPC, move |stop| {
            let rpc = rpc.clone();
            async move { rpc.run(stop).await }
        })?;
        let recorder = self.recorder.clone();
        supervisor.spawn(task::DURABLE, move |stop| {
            let recorder = recorder.clone();
            async move { recorder.run(stop).await }
        })?;

        let core = self.clone();
        supervisor.spawn(task::BRIDGE, move |stop| {
            let core = core.clone();
            async move { core.bridge(stop).await }
        })
    }

    /// Registers the metrics of all layers.
    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        self.gossip.store().metrics().register(registry);
        if let Some(swim) = self.membership.as_swim() {
            swim.metrics().register(registry);
        }
        if let Some(kademlia) = self.directory.as_kademlia() {
            kademlia.metrics().register(registry);
        }
        self.pubsub.register_metrics(registry);
        self.rpc.register_metrics(registry);
        self.durable.metrics().register(registry);
        registry.register(
            "frames_misplaced",
            "Frames skipped because no layer handles their kind on the channel where they arrived",
            self.misplaced.clone(),
        );
    }

    /// Passes a member's current state to the transport and the segments.
    fn learn_member(&self, member: &Member) {
        let Some(quic) = self.transport.as_quic().filter(|_| self.membership.supports_tags()) else { return };
        segments::learn_member(&self.peer_view.trust_store, member, quic.local().id);
        if member.state.is_present() {
            quic.learn_member(member.id(), member.network());
        } else {
            quic.forget_member(member.id());
            segments::review_peer(&self.peer_view.trust_store, &self.membership, quic, member.id());
        }
    }

    fn router(&self, platform: Option<Platform>) -> Router {
        Router {
            gossip: self.gossip.clone(),
            traces: self.traces.clone(),
            site_queries: self.site_queries.clone(),
            forwarding: self.forwarding.clone(),
            admin: self.admin.clone(),
            transport: self.transport.clone(),
            deployed_policy: self.deployed_policy.clone(),
            membership: self.membership.clone(),
            directory: self.directory.clone(),
            pubsub: self.pubsub.clone(),
            rpc: self.rpc.clone(),
            durable: self.durable.clone(),
            scope: self.scope.clone(),
            platform,
            events: self.feed.events(Layer::Transport),
            misplaced: self.misplaced.clone(),
        }
    }

    /// Announces all subscriptions and procedures again after the directory's task has restarted.
    async fn replay(&self) {
        if let Err(error) = self.pubsub.replay().await {
            tracing::warn!(%error, "could not announce all subscriptions again; retrying");
        }
        if let Err(error) = self.rpc.replay().await {
            tracing::warn!(%error, "could not announce all procedures again; retrying");
        }
    }

    /// Forwards membership events to the address book, the directory and the liveness cache.
    async fn bridge(&self, stop: CancellationToken) {
        let mut log = MemberLog::new(self.feed.events(Layer::Membership));
        let mut events = self.membership.subscribe();
        let mut is_gone_stale = false;
        self.apply_snapshot();
        loop {
            let event = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                event = events.recv() => event,
                // Thousands of members may fail at once, so rebuild the set only when no event is pending.
                () = std::future::ready(()), if is_gone_stale => {
                    is_gone_stale = false;
                    self.refresh_gone();
                    continue;
                }
            };
            match event {
                Ok(event) => is_gone_stale |= self.learn(&event, &mut log),
                Err(EventError::Closed) => return,
                // Recover from lost events with a snapshot.
                Err(_) => self.apply_snapshot(),
            }
        }
    }

    fn apply_snapshot(&self) {
        let members = self.membership.members();
        self.membership.record_snapshot(&members);
        for member in members.iter() {
            self.book.learn(&member.contact);
            self.learn_member(member);
            self.names.learn(member);
            self.directory.on_known_member(member);
            self.gone.set_suspect(member.contact.id, member.state == MemberState::Suspect);
            self.gone.learn_reachability(member);
        }
        self.refresh_gone();
        if let Some(kademlia) = self.directory.as_kademlia() {
            self.gone.gone.load().keys().for_each(|id| kademlia.remove_member(*id));
        }
    }

    /// Applies a membership event. Returns whether the set of gone members may have changed.
    fn learn(&self, event: &Event, log: &mut MemberLog) -> bool {
        let member = event.member();
        log.report(event, self.gone.is_gone(&member.contact.id));
        self.gone.set_suspect(member.contact.id, matches!(event, Event::Suspected(_)));
        self.gone.learn_reachability(member);
        self.names.learn(member);
        self.membership.record(event);
        if !matches!(event, Event::Confirmed(_) | Event::Left(_)) {
            self.book.learn(&member.contact);
        }
        self.learn_member(member);
        if let Event::Joined(_) = event {
            self.transport.is_back(&member.contact.id);
        }
        self.directory.on_member(event);
        match event {
            Event::Confirmed(_) => {
                // Fail pending operations now, instead of when the connection times out.
                self.transport.hang_up(&member.contact.id);
                true
            }
            // The connection stays open, so that the member receives the frames in flight.
            Event::Left(_) => true,
            Event::Joined(_) => self.gone.is_gone(&member.contact.id),
            _ => false,
        }
    }

    fn refresh_gone(&self) {
        self.gone.gone.store(Arc::new(self.membership.gone()));
        self.pubsub.liveness_changed();
    }
}

/// The view of the other members that the upper layers use.
pub(crate) struct PeerView {
    pub(crate) membership: AnyMembership,
    #[cfg_attr(not(feature = "coordination"), expect(dead_code, reason = "only coordination uses it"))]
    pub(crate) transport: AnyTransport,
    directory: AnyDirectory,
    gone: Arc<LivenessCache>,
    pub(crate) trust_store: TrustStore,
}

impl Liveness for PeerView {
    fn is_gone(&self, id: &NodeId) -> bool {
        self.gone.is_gone(id)
    }

    fn is_present(&self, id: &NodeId) -> bool {
        self.membership.is_member(id)
    }

    fn is_suspect(&self, id: &NodeId) -> bool {
        self.gone.is_suspect(id) || self.directory.is_silent(id)
    }

    fn has_left(&self, id: &NodeId) -> bool {
        self.gone.has_left(id)
    }

    fn is_private(&self, id: &NodeId) -> bool {
        self.gone.private.read().contains(id)
    }
}

/// A cache of gone, suspected and private members, so that messages and calls never wait for the membership's
/// lock.
#[derive(Default)]
struct LivenessCache {
    gone: ArcSwap<BTreeMap<NodeId, MemberState>>,
    suspects: RwLock<BTreeSet<NodeId>>,
    private: RwLock<BTreeSet<NodeId>>,
}

impl LivenessCache {
    fn learn_reachability(&self, member: &Member) {
        if member.state.is_present() && member.network().is_some_and(|info| info.is_private()) {
            self.private.write().insert(member.id());
        } else {
            self.private.write().remove(&member.id());
        }
    }

    fn set_suspect(&self, id: NodeId, is_suspect: bool) {
        let mut suspects = self.suspects.write();
        if is_suspect {
            suspects.insert(id)
        } else {
            suspects.remove(&id)
        };
    }
}

impl Liveness for LivenessCache {
    fn is_gone(&self, id: &NodeId) -> bool {
        self.gone.load().contains_key(id)
    }

    fn has_left(&self, id: &NodeId) -> bool {
        self.gone.load().get(id) == Some(&MemberState::Left)
    }

    fn is_suspect(&self, id: &NodeId) -> bool {
        self.suspects.read().contains(id)
    }
}

#[cfg(test)]
#[path = "core_test.rs"]
mod tests;
