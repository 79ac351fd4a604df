//! A test mesh. Nodes are numbered from 1, and keep their key and disk across restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use macula_proto::{
    AllowAll, Capabilities, Clock, Ed25519Verifier, Frame, Gate, Liveness, NodeId, Realm, SecretKey,
    Timestamp, UnixMillis,
};
use macula_pubsub::{DurableOptions, Payload, Scope, SubscribeOptions};
use macula_stream::{
    Backlog, Delivery, Durable, DurableConfig, DurableError, DurableSubscription, Environment, Limits,
    MemoryDisk, Outgoing, Placement, Recorded, Storage, Visibility, WallClock,
};
use macula_testkit::{RunningNode, in_time};
use macula_transport::memory::{MemoryConfig, MemoryNetwork, MemoryRx, MemoryTransport, MemoryTx};
use macula_transport::{AddressBook, Inbound, LaneId, PeerEvent, Target, TokioClock, Transport as _};
use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

/// Maximum number of nodes in a mesh.
const NODES_MAX: usize = 4_096;

pub(crate) type Node = Durable<MemoryTransport>;

pub(crate) struct Mesh {
    pub(crate) network: MemoryNetwork,
    /// The limits, gate and clock of the nodes that are started from now on.
    pub(crate) limits: Limits,
    pub(crate) gate: Arc<dyn Gate>,
    pub(crate) clock: Arc<SteppingClock>,
    pub(crate) wall_clock: Option<Arc<dyn WallClock>>,
    pub(crate) visibility: Option<Arc<dyn Visibility>>,
    pub(crate) has_seeds: bool,
    pub(crate) scope: Option<Arc<Scope>>,
    pub(crate) disks: BTreeMap<u16, MemoryDisk>,
    /// The names of the nodes that succeed their namesakes.
    pub(crate) servers: BTreeMap<u16, &'static str>,
    /// The nodes that cannot apply amendments.
    pub(crate) older: BTreeSet<u16>,
    pub(crate) rng: StdRng,
    /// The address book of all nodes.
    book: Arc<AddressBook>,
    presence: Arc<Presence>,
    running: BTreeMap<u16, RunningNode<(Node, MemoryTransport)>>,
}

/// A failure detector that knows exactly which nodes are running.
#[derive(Default)]
struct Presence(Mutex<BTreeSet<NodeId>>);

/// A clock whose date can be set.
#[derive(Default)]
pub(crate) struct SteppingClock {
    inner: TokioClock,
    pub(crate) offset_millis: AtomicI64,
}

struct Handler(Node);

pub(crate) fn id(n: u16) -> NodeId {
    key(n).node_id()
}

fn key(n: u16) -> SecretKey {
    let [high, low] = n.to_be_bytes();
    let mut seed = [low; 32];
    seed[0] ^= high;
    SecretKey::from_seed(seed)
}

impl Mesh {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            network: MemoryNetwork::new(seed),
            limits: Limits::default(),
            gate: Arc::new(AllowAll),
            clock: Arc::default(),
            wall_clock: None,
            visibility: None,
            has_seeds: false,
            scope: None,
            disks: BTreeMap::new(),
            servers: BTreeMap::new(),
            older: BTreeSet::new(),
            rng: StdRng::seed_from_u64(seed),
            book: Arc::new(AddressBook::new(NODES_MAX)),
            presence: Arc::default(),
            running: BTreeMap::new(),
        }
    }

    pub(crate) fn start(&mut self, n: u16) -> Node {
        let disk = self.disks.entry(n).or_insert_with(MemoryDisk::simulated).clone();
        self.start_with(n, Storage::Simulated(disk))
    }

    pub(crate) fn start_with(&mut self, n: u16, storage: Storage) -> Node {
        let [high, low] = n.to_be_bytes();
        let transport = self.network.endpoint(MemoryConfig {
            listen: Some(SocketAddr::from(([10, 0, high, low], 4000))),
            connections_max: NODES_MAX,
            book: self.book.clone(),
            capabilities: match self.older.contains(&n) {
                true => Capabilities::CURRENT.without(Capabilities::DURABLE_AMENDMENTS),
                false => Capabilities::CURRENT,
            },
            ..MemoryConfig::new(key(n))
        });
        self.book.learn(&transport.local());
        let mut config = DurableConfig::default();
        config.storage = storage;
        config.wall_clock.clone_from(&self.wall_clock);
        config.visibility = self.visibility.clone().unwrap_or(config.visibility);
        config.has_seeds = self.has_seeds;
        config.scope.clone_from(&self.scope);
        config.limits = self.limits;
        config.node_name = self.servers.get(&n).copied().unwrap_or_default().into();
        config.succeeds_namesakes = self.servers.contains_key(&n);
        let environment = Environment {
            signer: Arc::new(key(n)),
            verifier: Arc::new(Ed25519Verifier),
            clock: self.clock.clone(),
            gate: self.gate.clone(),
            liveness: self.presence.clone(),
        };
        let node = Durable::open(transport.clone(), config, environment).unwrap();
        let handles = (node.clone(), transport.clone());
        let handler = Handler(node.clone());
        let layer = node.clone();
        let serve = |stop| async move { transport.serve(handler, stop).await };
        self.running
            .insert(n, RunningNode::spawn(handles, serve, |stop| async move { layer.run(stop).await }));
        self.set_alive(n, true);
        node
    }

    pub(crate) fn node(&self, n: u16) -> &Node {
        &self.running[&n].node.0
    }

    /// Sets whether the failure detector considers a node alive.
    pub(crate) fn set_alive(&self, n: u16, is_alive: bool) {
        let mut alive = self.presence.0.lock();
        if is_alive {
            alive.insert(id(n));
        } else {
            alive.remove(&id(n));
        }
    }

    /// Connects `from` to `to`, and waits until `from` knows the subscriptions if it has just started.
    pub(crate) async fn connect(&self, from: u16, to: u16) {
        let (node, transport) = &self.running[&from].node;
        transport.connect(Target::Id(id(to))).await.unwrap();
        node.caught_up(Duration::from_secs(10)).await;
    }

    pub(crate) async fn cut_power(&mut self, n: u16) {
        self.network.crash(id(n));
        self.set_alive(n, false);
        let running = self.running.remove(&n).unwrap();
        running.abort_layer();
        if let Some(disk) = self.disks.get_mut(&n) {
            *disk = disk.after_power_cut(&mut self.rng);
        }
        running.kill(async |_| {}).await;
    }
}

pub(crate) fn options(name: &str) -> DurableOptions {
    SubscribeOptions::default().durable(name).unwrap()
}

pub(crate) async fn subscribe(node: &Node, name: &str, pattern: &str) -> DurableSubscription {
    node.subscribe(&Realm::default(), pattern.parse().unwrap(), options(name)).await.unwrap()
}

pub(crate) fn record(
    node: &Node,
    topic: &str,
    payload: Payload,
    is_acknowledged: bool,
) -> Result<Option<Recorded>, DurableError> {
    let realm = Realm::default();
    if !node.is_learning() && !node.may_match(&realm, topic, true) {
        return Ok(None);
    }
    let topic = topic.parse().unwrap();
    node.record(Outgoing {
        realm: &realm,
        topic: &topic,
        payload: &payload,
        is_retained: false,
        is_acknowledged,
        exemption: None,
    })
}

/// Publishes with an acknowledgement, and returns where the message is for each subscribing node.
pub(crate) async fn publish(node: &Node, topic: &str, text: &str) -> Result<Vec<Placement>, DurableError> {
    let Some(recorded) = record(node, topic, Payload::new(text.to_owned()), true)? else {
        return Ok(Vec::new());
    };
    Ok(recorded.stored(Duration::from_secs(5)).await?.into_values().collect())
}

/// Receives and acknowledges a message, and returns its payload. A gap reads `gap of N`.
pub(crate) async fn next(subscription: &mut DurableSubscription) -> String {
    match in_time("a delivery", subscription.recv()).await.unwrap() {
        Delivery::Message(message) => String::from_utf8_lossy(&message.payload).trim_end().to_owned(),
        Delivery::Gap(gap) => format!("gap of {}", gap.messages),
    }
}

pub(crate) fn backlog(node: &Node, name: &str) -> Option<Backlog> {
    node.backlogs().into_iter().find(|backlog| backlog.name == name)
}

impl Liveness for Presence {
    fn is_gone(&self, id: &NodeId) -> bool {
        !self.0.lock().contains(id)
    }
}

impl Clock for SteppingClock {
    fn now(&self) -> Timestamp {
        self.inner.now()
    }

    fn unix(&self) -> UnixMillis {
        UnixMillis(self.inner.unix().0.saturating_add_signed(self.offset_millis.load(Relaxed)))
    }
}

impl Inbound<MemoryTransport> for Handler {
    fn on_peer(&self, event: PeerEvent) {
        self.0.on_peer(&event);
    }

    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}

    async fn on_lane(&self, _from: NodeId, _lane: LaneId, _frame: Frame) {}

    async fn on_stream(&self, from: NodeId, first: Frame, tx: MemoryTx, rx: MemoryRx) {
        self.0.on_stream(from, first, tx, rx).await;
    }
}
