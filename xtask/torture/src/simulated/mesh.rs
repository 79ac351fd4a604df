//! Services, the network between them, and what goes wrong with both.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macula_platform::{
    Coordination, CoordinationConfig, CoordinationEnvironment, Founding, MemoryFaults, MemoryStore, Peers,
    Plant,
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

use crate::clock::NodeClock;
use crate::faults::Fault;
use crate::record::{Line, Record};
use crate::resource::{Door, Resource, Visit};
use crate::work::{self, Worker};

type Service = Coordination<MemoryTransport, MemoryStore>;

/// How long membership takes to notice that a node is gone.
const NOTICED: Duration = Duration::from_secs(3);

/// The factor by which pauses are longer than a real node's, so that more seeds can be tried.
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

/// What membership says, to one node.
#[derive(Clone)]
struct Around {
    me: NodeId,
    all: Arc<Mutex<Members>>,
}

/// Who was ever there, and who was killed when.
#[derive(Default)]
struct Members {
    nodes: BTreeSet<NodeId>,
    killed: BTreeMap<NodeId, Instant>,
}

impl Members {
    fn is_gone(&self, id: &NodeId) -> bool {
        self.killed.get(id).is_some_and(|killed| killed.elapsed() >= NOTICED)
    }
}

impl Liveness for Around {
    fn is_gone(&self, id: &NodeId) -> bool {
        self.all.lock().is_gone(id)
    }
}

impl Peers for Around {
    fn others(&self, _realm: &Realm) -> Vec<NodeId> {
        let all = self.all.lock();
        all.nodes.iter().filter(|node| **node != self.me && !all.is_gone(node)).copied().collect()
    }
}

struct Place {
    /// Known once it was started.
    id: NodeId,
    disk: MemoryStore,
    clock: NodeClock,
    lives: u64,
    running: Option<Running>,
}

struct Running {
    worker: Arc<Worker<MemoryTransport, MemoryStore>>,
    task: JoinHandle<()>,
    network_stop: CancellationToken,
    served: JoinHandle<()>,
    work: JoinSet<()>,
}

/// All of them.
pub(crate) struct Mesh {
    network: MemoryNetwork,
    all: Arc<Mutex<Members>>,
    places: Vec<Place>,
    record: Record,
    resource: Resource,
    seed: u64,
    plant: Option<Plant>,
}

impl Mesh {
    pub(crate) fn new(seed: u64, count: usize, plant: Option<Plant>) -> Self {
        let network = MemoryNetwork::new(seed);
        network.set_faults(Faults::lan());
        let mut rng = StdRng::seed_from_u64(!seed);
        let place = |_| Place {
            id: NodeId::from_bytes([0; 32]),
            disk: MemoryStore::default(),
            clock: NodeClock::simulated(rng.random_range(-20_000..20_000)),
            lives: 0,
            running: None,
        };
        let places = (0..count).map(place).collect();
        let record = Record::in_memory();
        let resource = Resource::default();
        let mut mesh = Self { network, all: Arc::default(), places, record, resource, seed, plant };
        (0..count).for_each(|at| mesh.start(at));
        mesh
    }

    pub(crate) fn len(&self) -> usize {
        self.places.len()
    }

    fn id(&self, at: usize) -> NodeId {
        self.places[at].id
    }

    fn start(&mut self, at: usize) {
        let place = &mut self.places[at];
        place.lives += 1;
        let transport = self.network.node(at as u8 + 1);
        let me = transport.local().id;
        place.id = me;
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
            store: Arc::new(place.disk.clone()),
            peers: Arc::new(Around { me, all: self.all.clone() }),
            clock: Arc::new(place.clock.clone()),
            gate: Arc::new(AllowAll),
            seed: self.seed.wrapping_mul(1_000).wrapping_add(place.lives * 10 + at as u64),
        };
        let founding = if at == 0 { Founding::Alone } else { Founding::Others };
        let config = CoordinationConfig { founding, plant: self.plant, ..CoordinationConfig::default() };
        let service = Service::new(environment, [Realm::default()], &config);
        service.need();
        // It was made just now.
        let _ = handler.0.set(service.clone());
        let task = tokio::spawn({
            let service = service.clone();
            async move { service.run(CancellationToken::new()).await }
        });
        let worker = Arc::new(Worker {
            service,
            number: at as u64,
            lives: place.lives,
            record: self.record.clone(),
            door: Door::Here(self.resource.clone()),
            slowness: SLOWNESS,
        });
        let work = work::begin(&worker);
        place.running = Some(Running { worker, task, network_stop, served, work });
    }

    async fn kill(&mut self, at: usize) {
        let Some(running) = self.places[at].running.take() else { return };
        let Running { worker, task, network_stop, served, mut work } = running;
        let id = worker.service.me();
        self.network.crash(id);
        work.abort_all();
        task.abort();
        network_stop.cancel();
        worker.service.crash().await;
        // It ends with its transport.
        let _ = served.await;
        while work.join_next().await.is_some() {}
        self.places[at].disk.power_cut();
        self.places[at].disk.set_faults(MemoryFaults::default());
        self.all.lock().killed.insert(id, Instant::now());
    }

    /// Something begins to go wrong.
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
            // It neither sends nor hears, and then all at once.
            Fault::Stop => self.network.pause(id),
            Fault::Partition => self.network.partition_sides(&[id], &others),
            Fault::OneWay => {
                let hears = rng.random_bool(0.5);
                for other in others {
                    let (from, to) = if hears { (id, other) } else { (other, id) };
                    self.network.partition_one_way(from, to);
                }
            }
            // The whole network is slow, and loses and doubles.
            Fault::Late => self.network.set_faults(Faults {
                latency: Duration::from_millis(rng.random_range(1..30)),
                jitter: Duration::from_millis(rng.random_range(0..60)),
                loss: rng.random_range(0.0..0.3),
                duplication: 0.1,
                reordering: 0.1,
                bandwidth_bytes_per_s: None,
            }),
            Fault::Clock => self.places[victim].clock.jump(rng.random_range(-3_000..5_000)),
            Fault::Disk => {
                self.places[victim].disk.set_faults(MemoryFaults { fails: true, ..MemoryFaults::default() });
            }
        }
    }

    /// It is mended.
    pub(crate) async fn end(&mut self, fault: Fault, victim: usize) {
        match fault {
            Fault::Kill => self.start_all(),
            Fault::Stop => self.network.resume(self.id(victim)),
            Fault::Partition | Fault::OneWay => self.network.heal_all(),
            Fault::Late => self.network.set_faults(Faults::lan()),
            Fault::Clock => {}
            Fault::Disk => {
                self.kill(victim).await;
                self.start_all();
            }
        }
    }

    fn start_all(&mut self) {
        for at in 0..self.len() {
            if self.places[at].running.is_none() {
                self.start(at);
            }
        }
    }

    /// Everything is as it should be.
    pub(crate) fn mend(&mut self) {
        for at in 0..self.len() {
            self.network.resume(self.id(at));
        }
        self.network.heal_all();
        self.network.set_faults(Faults::lan());
        self.start_all();
    }

    pub(crate) fn has_three_voters(&self) -> bool {
        let voters = |place: &Place| place.running.as_ref()?.worker.service.status().pop()?.member;
        self.places.iter().filter_map(voters).any(|member| member.voters.len() == 3 && !member.is_changing)
    }

    /// Waits until something is so.
    pub(crate) async fn until(&self, patience: Duration, is_so: impl Fn(&Self) -> bool) -> bool {
        let waiting = async {
            while !is_so(self) {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(patience, waiting).await.is_ok()
    }

    /// All nodes read the logs to their ends.
    pub(crate) async fn read_all(&self, patience: Duration) -> bool {
        let reading = async {
            for running in self.places.iter().filter_map(|place| place.running.as_ref()) {
                while !running.worker.read_all().await {
                    sleep(Duration::from_millis(20)).await;
                }
            }
        };
        timeout(patience, reading).await.is_ok()
    }

    /// Ends all, and returns what they did.
    pub(crate) async fn stop(mut self) -> (Vec<Line>, Vec<Visit>) {
        for at in 0..self.len() {
            self.kill(at).await;
        }
        (self.record.take(), self.resource.visits())
    }
}
