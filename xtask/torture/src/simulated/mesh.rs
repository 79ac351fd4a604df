//! Coordination services on an in-memory network, with fault injection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macula_platform::{
    Coordination, CoordinationBug, CoordinationConfig, CoordinationEnvironment, Founding, MemoryFaults,
    MemoryStore, Peers,
};
use macula_proto::{AllowAll, Frame, Liveness, NodeId, Realm};
use macula_transport::memory::{Faults, MemoryNetwork, MemoryRx, MemoryTransport, MemoryTx};
use macula_transport::{Inbound, LaneId, PeerEvent, Transport};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::network;
use crate::clock::NodeClock;
use crate::faults::Fault;
use crate::record::{Line, Record};
use crate::resource::{Access, Resource, ResourceHandle};
use crate::work::{self, Worker};

type Service = Coordination<MemoryTransport, MemoryStore>;

/// Simulated delay until membership detects a dead node.
const DETECTION_DELAY: Duration = Duration::from_secs(3);

/// Factor by which the workload is slower than on a real node, which makes each seed cheaper.
const SLOWNESS: u32 = 3;

#[derive(Clone, Default)]
struct Handler(Arc<OnceLock<Service>>);

impl Inbound<MemoryTransport> for Handler {
    fn on_peer(&self, _event: PeerEvent) {}
    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}
    async fn on_lane(&self, _from: NodeId, _lane: LaneId, _frame: Frame) {}
    async fn on_stream(&self, from: NodeId, first: Frame, tx: MemoryTx, rx: MemoryRx) {
        if let Some(service) = self.0.get() {
            service.on_stream(from, first, tx, rx).await;
        }
    }
}

/// One node's view of the simulated membership.
#[derive(Clone)]
struct MembershipView {
    me: NodeId,
    all: Arc<Mutex<Members>>,
}

/// All nodes that have ever started, and the time of death of those that are down.
#[derive(Default)]
struct Members {
    nodes: BTreeSet<NodeId>,
    killed: BTreeMap<NodeId, Instant>,
}

impl Members {
    fn is_gone(&self, id: &NodeId) -> bool {
        self.killed.get(id).is_some_and(|killed| killed.elapsed() >= DETECTION_DELAY)
    }
}

impl Liveness for MembershipView {
    fn is_gone(&self, id: &NodeId) -> bool {
        self.all.lock().is_gone(id)
    }
}

impl Peers for MembershipView {
    fn others(&self, _realm: &Realm) -> Vec<NodeId> {
        let all = self.all.lock();
        all.nodes.iter().filter(|node| **node != self.me && !all.is_gone(node)).copied().collect()
    }
}

struct SimulatedNode {
    /// Set on the first start.
    id: NodeId,
    disk: MemoryStore,
    clock: NodeClock,
    incarnation: u64,
    running: Option<Running>,
}

struct Running {
    worker: Arc<Worker<MemoryTransport, MemoryStore>>,
    task: JoinHandle<()>,
    network_stop: CancellationToken,
    served: JoinHandle<()>,
    work: JoinSet<()>,
}

pub(crate) struct Mesh {
    network: MemoryNetwork,
    all: Arc<Mutex<Members>>,
    nodes: Vec<SimulatedNode>,
    record: Record,
    resource: Resource,
    seed: u64,
    plant: Option<CoordinationBug>,
}

impl Mesh {
    pub(crate) fn new(seed: u64, count: usize, plant: Option<CoordinationBug>) -> Self {
        let network = MemoryNetwork::new(seed);
        network.set_faults(Faults::lan());
        let mut rng = StdRng::seed_from_u64(!seed);
        let node = |_| SimulatedNode {
            id: NodeId::from_bytes([0; 32]),
            disk: MemoryStore::default(),
            clock: NodeClock::simulated(rng.random_range(-20_000..20_000)),
            incarnation: 0,
            running: None,
        };
        let nodes = (0..count).map(node).collect();
        let record = Record::in_memory();
        let resource = Resource::default();
        let mut mesh = Self { network, all: Arc::default(), nodes, record, resource, seed, plant };
        (0..count).for_each(|at| mesh.start(at));
        mesh
    }

    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    fn id(&self, at: usize) -> NodeId {
        self.nodes[at].id
    }

    fn start(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.incarnation += 1;
        let transport = self.network.node(at as u8 + 1);
        let me = transport.local().id;
        node.id = me;
        self.network.introduce_all();
        {
            let mut all = self.all.lock();
            all.nodes.insert(me);
            all.killed.remove(&me);
        }
        let handler = Handler::default();
        let network_stop = CancellationToken::new();
        let served = tokio::spawn({
            let transport = transport.clone();
            let handler = handler.clone();
            let stop = network_stop.clone();
            async move { transport.serve(handler, stop).await }
        });
        let environment = CoordinationEnvironment {
            transport,
            store: Arc::new(node.disk.clone()),
            peers: Arc::new(MembershipView { me, all: self.all.clone() }),
            clock: Arc::new(node.clock.clone()),
            gate: Arc::new(AllowAll),
            seed: self.seed.wrapping_mul(1_000).wrapping_add(node.incarnation * 10 + at as u64),
        };
        let founding = if at == 0 { Founding::Alone } else { Founding::Others };
        let config = CoordinationConfig { founding, plant: self.plant, ..CoordinationConfig::default() };
        let service = Service::new(environment, [Realm::default()], &config);
        service.need();
        // The handler is new, so it cannot be set already.
        let _ = handler.0.set(service.clone());
        let task = tokio::spawn({
            let service = service.clone();
            async move { service.run(CancellationToken::new()).await }
        });
        let worker = Arc::new(Worker {
            service,
            number: at as u64,
            incarnation: node.incarnation,
            record: self.record.clone(),
            resource: ResourceHandle::Local(self.resource.clone()),
            slowness: SLOWNESS,
        });
        let work = work::begin(&worker);
        node.running = Some(Running { worker, task, network_stop, served, work });
    }

    async fn kill(&mut self, at: usize) {
        let Some(running) = self.nodes[at].running.take() else { return };
        let Running { worker, task, network_stop, served, mut work } = running;
        let id = worker.service.me();
        self.network.crash(id);
        work.abort_all();
        task.abort();
        network_stop.cancel();
        worker.service.crash().await;
        // The task ends when the transport stops.
        let _ = served.await;
        while work.join_next().await.is_some() {}
        self.nodes[at].disk.power_cut();
        self.nodes[at].disk.set_faults(MemoryFaults::default());
        self.all.lock().killed.insert(id, Instant::now());
    }

    /// Injects `fault` at the node with index `victim`.
    pub(crate) async fn begin(&mut self, fault: Fault, victim: usize, rng: &mut StdRng) {
        let id = self.id(victim);
        let others: Vec<NodeId> =
            (0..self.len()).map(|at| self.id(at)).filter(|other| *other != id).collect();
        match fault {
            Fault::Kill => {
                let all = rng.random_bool(0.5);
                for at in (0..self.len()).filter(|at| all || *at == victim) {
                    self.kill(at).await;
                }
            }
            Fault::Stop | Fault::Partition | Fault::OneWay | Fault::Late => {
                network::begin(&self.network, fault, &[id], &others, rng);
            }
            Fault::Clock => self.nodes[victim].clock.jump(rng.random_range(-3_000..5_000)),
            Fault::Disk => {
                self.nodes[victim].disk.set_faults(MemoryFaults { fails: true, ..MemoryFaults::default() });
            }
        }
    }

    /// Repairs a fault injected by [`Mesh::begin`].
    pub(crate) async fn end(&mut self, fault: Fault, victim: usize) {
        match fault {
            Fault::Kill => self.start_all(),
            Fault::Stop | Fault::Partition | Fault::OneWay | Fault::Late => {
                network::end(&self.network, fault, &[self.id(victim)]);
            }
            Fault::Clock => {}
            Fault::Disk => {
                self.kill(victim).await;
                self.start_all();
            }
        }
    }

    fn start_all(&mut self) {
        for at in 0..self.len() {
            if self.nodes[at].running.is_none() {
                self.start(at);
            }
        }
    }

    /// Repairs the network and restarts all stopped nodes.
    pub(crate) fn repair(&mut self) {
        for at in 0..self.len() {
            self.network.resume(self.id(at));
        }
        self.network.heal_all();
        self.network.set_faults(Faults::lan());
        self.start_all();
    }

    pub(crate) fn has_three_voters(&self) -> bool {
        let voters = |node: &SimulatedNode| node.running.as_ref()?.worker.service.status().pop()?.member;
        self.nodes.iter().filter_map(voters).any(|member| member.voters.len() == 3 && !member.is_changing)
    }

    /// Polls `condition` until it holds. Returns `false` on a timeout.
    pub(crate) async fn until(&self, limit: Duration, condition: impl Fn(&Self) -> bool) -> bool {
        let waiting = async {
            while !condition(self) {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(limit, waiting).await.is_ok()
    }

    /// Reads every log to its end on every node. Returns `false` on a timeout.
    pub(crate) async fn read_all(&self, limit: Duration) -> bool {
        let reading = async {
            for running in self.nodes.iter().filter_map(|node| node.running.as_ref()) {
                while !running.worker.read_all().await {
                    sleep(Duration::from_millis(20)).await;
                }
            }
        };
        timeout(limit, reading).await.is_ok()
    }

    /// Stops all nodes and returns the history and the resource's access log.
    pub(crate) async fn stop(mut self) -> (Vec<Line>, Vec<Access>) {
        for at in 0..self.len() {
            self.kill(at).await;
        }
        (self.record.take(), self.resource.accesses())
    }
}
