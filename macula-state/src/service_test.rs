//! Tests of the service on the in-memory network, with paused time and failing disks.

use std::path::PathBuf;

use bytes::Bytes;
use macula_proto::{AllowAll, Forbidden, Frame, UnixMillis};
use macula_storage::disk::Disk;
use macula_testkit::RunningNode;
use macula_transport::memory::{Faults, MemoryNetwork, MemoryRx, MemoryTransport, MemoryTx};
use macula_transport::{Inbound, LaneId, PeerEvent, TokioClock};
use tokio::time::{Instant, sleep};

use super::*;
use crate::message::Message;
use crate::metrics::StateStatus;
use crate::sealed::Written;
use crate::search::{Search, SearchScope};

/// Timeout for any step of a test, in simulated time.
const TIMEOUT: Duration = Duration::from_secs(30);

type Node = SharedState<MemoryTransport>;

pub(crate) struct Handler(pub(crate) Node);

impl Inbound<MemoryTransport> for Handler {
    fn on_peer(&self, event: PeerEvent) {
        self.0.on_peer(&event);
    }
    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}
    async fn on_lane(&self, from: NodeId, _lane: LaneId, frame: Frame) {
        if self.0.on_frame_of_many(from, &frame) {
            tokio::task::yield_now().await;
        }
    }
    fn on_lane_pause(&self, _from: NodeId, _lane: LaneId) {
        self.0.on_pause();
    }
    async fn on_stream(&self, _from: NodeId, _first: Frame, _tx: MemoryTx, _rx: MemoryRx) {}
}

/// A membership list controlled by the test, with each node's incarnation number.
#[derive(Clone, Default)]
struct StaticPeers(Arc<Mutex<BTreeMap<NodeId, u64>>>);

impl StatePeers for StaticPeers {
    fn keepers(&self, _realm: &Realm) -> Vec<(ReplicaNode, u64)> {
        let replica_node =
            |(node, run): (&NodeId, &u64)| (ReplicaNode { node: *node, is_durable: true }, *run);
        self.0.lock().iter().map(replica_node).collect()
    }
}

/// A policy that denies one node access to the objects with a given name prefix.
#[derive(Clone, Default)]
struct DenyGate(Arc<Mutex<Option<NodeId>>>, Arc<Mutex<String>>);

impl Gate for DenyGate {
    fn check(&self, access: Access<'_>) -> std::result::Result<(), Forbidden> {
        let is_hidden = match access.action {
            Action::Share(name) => name.as_str().starts_with(self.1.lock().as_str()),
            _ => true,
        };
        let is_denied = *self.0.lock() == Some(access.peer) && is_hidden;
        if is_denied { Err(access.forbidden()) } else { AllowAll.check(access) }
    }
}

struct Mesh {
    network: MemoryNetwork,
    peers: StaticPeers,
    gate: DenyGate,
    nodes: Vec<TestNode>,
    starts: u64,
}

struct TestNode {
    disk: Disk,
    /// A real file, which the node uses instead of `disk`.
    file: Option<PathBuf>,
    running: Option<RunningNode<Node>>,
}

impl Mesh {
    async fn new(count: usize) -> Self {
        let network = MemoryNetwork::new(count as u64);
        network.set_faults(Faults::lan());
        let peers = StaticPeers::default();
        let gate = DenyGate::default();
        let mut mesh = Self { network, peers, gate, nodes: Vec::new(), starts: 0 };
        for at in 0..count {
            mesh.nodes.push(TestNode { disk: Disk::default(), file: None, running: None });
            mesh.start(at);
        }
        // Let the nodes discover each other and finish the first anti-entropy round.
        sleep(Duration::from_secs(5)).await;
        mesh
    }

    fn start(&mut self, at: usize) {
        self.starts += 1;
        let transport = self.network.node(at as u8 + 1);
        self.network.introduce_all();
        self.peers.0.lock().insert(transport.local().id, self.starts);
        let TestNode { disk, file, .. } = &self.nodes[at];
        let environment = StateEnvironment {
            transport: transport.clone(),
            store: file.as_deref().map_or_else(|| StateStore::on_disk(disk), StateStore::at),
            peers: Arc::new(self.peers.clone()),
            clock: Arc::new(TokioClock::default()),
            gate: Arc::new(self.gate.clone()),
            seed: self.starts << 8,
        };
        let node = Node::new(environment, [Realm::default()], &StateConfig::default());
        let handler = Handler(node.clone());
        let layer = node.clone();
        let run = |stop| async move { layer.run(stop).await };
        self.nodes[at].running =
            Some(RunningNode::spawn(node, async move |stop| transport.serve(handler, stop).await, run));
    }

    /// Stops a node gracefully.
    async fn stop(&mut self, at: usize) {
        let node = self.nodes[at].running.take().expect("node is running").stop().await;
        self.peers.0.lock().remove(&node.inner.transport.local().id);
    }

    /// Restarts a node after a power failure, which loses some of the unsynced writes.
    async fn cut_power(&mut self, at: usize) {
        let place = &mut self.nodes[at];
        let running = place.running.take().expect("node is running");
        (place.disk, _) = place.disk.power_cut(place.disk.events(), self.starts);
        self.network.crash(running.node.inner.transport.local().id);
        running.kill(async |_: &Node| ()).await;
        self.start(at);
    }

    fn id(&self, at: usize) -> NodeId {
        self.node(at).inner.transport.local().id
    }

    fn node(&self, at: usize) -> &Node {
        &self.nodes[at].running.as_ref().expect("node is running").node
    }

    async fn open(&self, at: usize, kind: Kind) -> SharedObject<MemoryTransport> {
        let id = ObjectId { name: "lamps".parse().unwrap(), kind };
        self.node(at).open(&Realm::default(), id).await.unwrap()
    }

    fn status(&self, at: usize) -> StateStatus {
        self.node(at).status(&Realm::default()).unwrap()
    }
}

/// Waits until an object has the given content. Returns the elapsed time.
async fn until(object: &SharedObject<MemoryTransport>, view: View) -> Duration {
    let begun = Instant::now();
    let mut changes = object.changes();
    let is_so = async {
        while object.view(&[]) != view {
            changes.changed().await.unwrap();
        }
    };
    let came = timeout(TIMEOUT, is_so).await.is_ok();
    assert!(came, "expected {view:?}, found {:?}", object.view(&[]));
    begun.elapsed()
}

#[tokio::test(start_paused = true)]
async fn update_propagates_quickly_and_survives_full_restart() {
    let mut mesh = Mesh::new(7).await;
    let author = mesh.open(0, Kind::Counter).await;
    let reader = mesh.open(6, Kind::Counter).await;
    author.edit(Edit::Count(3), 0).await.unwrap();
    let took = until(&reader, View::Counter(3)).await;
    assert!(took < Duration::from_millis(50), "{took:?}");
    drop((author, reader));
    for at in 0..7 {
        mesh.stop(at).await;
    }
    (0..7).for_each(|at| mesh.start(at));
    for at in 0..7 {
        until(&mesh.open(at, Kind::Counter).await, View::Counter(3)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn listing_during_an_outage_is_quick_and_marked_incomplete() {
    let mesh = Mesh::new(7).await;
    mesh.open(0, Kind::Counter).await.edit(Edit::Count(1), 0).await.unwrap();
    let realm = Realm::default();
    assert!(mesh.node(0).object_list(&realm, "", 0).await.unwrap().is_complete);
    let others: Vec<_> = (1..7).map(|at| mesh.id(at)).collect();
    mesh.network.partition_sides(&[mesh.id(0)], &others);
    let begun = Instant::now();
    let list = mesh.node(0).object_list(&realm, "", 0).await.unwrap();
    assert_eq!((list.objects.len(), list.is_complete), (1, false));
    assert!(begun.elapsed() < Duration::from_secs(7), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn read_is_incomplete_while_the_replicas_are_silent() {
    // Five of the nodes are replicas of the object, and two follow it.
    for at in 0..7 {
        let mesh = Mesh::new(7).await;
        let object = mesh.open(at, Kind::Counter).await;
        object.edit(Edit::Count(1), 0).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert!(object.is_complete(), "node {at}");
        let others: Vec<_> = (0..7).filter(|other| *other != at).map(|other| mesh.id(other)).collect();
        mesh.network.partition_sides(&[mesh.id(at)], &others);
        sleep(Duration::from_secs(2)).await;
        assert!(!object.is_complete(), "node {at}");
        mesh.network.heal_all();
        sleep(TIMEOUT).await;
        assert!(object.is_complete(), "node {at}");
    }
}

#[tokio::test(start_paused = true)]
async fn sealed_values_do_not_wait_for_silent_replicas() {
    let realm = Realm::default();
    let name = "door".parse().unwrap();
    // Two of the nodes are not replicas of the value.
    for at in 0..7 {
        let mesh = Mesh::new(7).await;
        let others: Vec<_> = (0..7).filter(|other| *other != at).map(|other| mesh.id(other)).collect();
        mesh.network.partition_sides(&[mesh.id(at)], &others);
        sleep(Duration::from_secs(2)).await;
        let node = mesh.node(at);
        let written = Written { at: node.inner.now().unix, by: mesh.id(at), number: 1, until: None };
        let begun = Instant::now();
        assert_eq!(node.sealed(&realm, &name).await.unwrap().0, None);
        assert_eq!(node.seal(&realm, &name, "open".into(), written).await.unwrap(), 1, "node {at}");
        assert!(begun.elapsed() < Duration::from_millis(100), "node {at}: {:?}", begun.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn acknowledged_update_survives_power_loss() {
    let mut mesh = Mesh::new(1).await;
    for count in 1..=10 {
        let visits = mesh.open(0, Kind::Counter).await;
        visits.edit(Edit::Count(1), 0).await.unwrap();
        let unawaited = visits.clone();
        let task = tokio::spawn(async move { unawaited.edit(Edit::Count(0), 0).await });
        mesh.cut_power(0).await;
        task.abort();
        assert_eq!(mesh.open(0, Kind::Counter).await.view(&[]), View::Counter(count));
    }
}

#[tokio::test(start_paused = true)]
async fn updates_propagate_after_idle_connections_close() {
    let mesh = Mesh::new(7).await;
    let author = mesh.open(0, Kind::Lww).await;
    let reader = mesh.open(6, Kind::Lww).await;
    for round in 0..3 {
        sleep(Duration::from_secs(150)).await;
        let value = Bytes::from(format!("{round}"));
        author.edit(Edit::Write(value.clone()), 0).await.unwrap();
        let took = until(&reader, View::Lww(Some(value))).await;
        assert!(took < Duration::from_secs(1), "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn listing_omits_deleted_object_held_by_stale_node() {
    let mut mesh = Mesh::new(3).await;
    let lamps = mesh.open(0, Kind::Lww).await;
    lamps.edit(Edit::Write("on".into()), 2).await.unwrap();
    mesh.stop(2).await;
    lamps.delete(1).await.unwrap();
    drop(lamps);
    mesh.stop(0).await;
    mesh.stop(1).await;
    mesh.start(2);
    // Let the node tick a few times while it is alone.
    sleep(Duration::from_millis(2_500)).await;
    assert_eq!(mesh.node(2).objects(&Realm::default(), "", 0).await.unwrap().len(), 1);
    mesh.start(0);
    assert!(mesh.node(0).objects(&Realm::default(), "", 0).await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn subscriptions_are_renewed_after_replica_restart() {
    let mut mesh = Mesh::new(7).await;
    let author = mesh.open(0, Kind::Counter).await;
    let reader = mesh.open(6, Kind::Counter).await;
    // Let all connections close as idle, so that the restarts do not break any.
    sleep(Duration::from_secs(150)).await;
    for at in 1..6 {
        mesh.stop(at).await;
        mesh.start(at);
    }
    sleep(Duration::from_secs(5)).await;
    author.edit(Edit::Count(1), 0).await.unwrap();
    let took = until(&reader, View::Counter(1)).await;
    assert!(took < Duration::from_secs(1), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn full_disk_is_reported_until_space_is_freed() {
    let mesh = Mesh::new(1).await;
    let visits = mesh.open(0, Kind::Counter).await;
    let disk = &mesh.nodes[0].disk;
    disk.set_room(0);
    let refusal = visits.edit(Edit::Count(1), 0).await.unwrap_err();
    assert!(matches!(refusal, StateError::Unsaved(_)), "{refusal:?}");
    assert!(refusal.to_string().contains("free some space on that disk"), "{refusal}");
    assert!(mesh.status(0).trouble.is_some());
    assert_eq!(visits.view(&[]), View::Counter(1), "the edit is applied despite the error");
    let begun = Instant::now();
    let refusal = visits.edit(Edit::Count(1), 0).await.unwrap_err();
    assert!(refusal.to_string().contains("free some space on that disk"), "{refusal}");
    assert!(
        begun.elapsed() <= Duration::from_secs(2),
        "a known failure took {:?} to report",
        begun.elapsed()
    );
    disk.set_room(1 << 30);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(mesh.status(0).trouble, None);
    visits.edit(Edit::Count(1), 0).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn seal_on_lone_node_reports_full_disk() {
    let mesh = Mesh::new(1).await;
    mesh.nodes[0].disk.set_room(0);
    let written = Written { at: UnixMillis(1), by: mesh.id(0), number: 1, until: None };
    let name = "t".parse().unwrap();
    let value = Bytes::from_static(b"1");
    let sealed = mesh.node(0).seal(&Realm::default(), &name, value, written).await;
    assert!(matches!(sealed, Err(StateError::Unsaved(_))), "{sealed:?}");
}

#[tokio::test(start_paused = true)]
async fn full_disk_accepts_deletions() {
    let mut mesh = Mesh::new(1).await;
    mesh.nodes[0].disk.set_room(6 << 20);
    let mut objects = Vec::new();
    // Fill the disk until even a small value no longer fits.
    for bytes in [60_000, 2_000] {
        loop {
            let id = ObjectId { name: format!("n.{}", objects.len()).parse().unwrap(), kind: Kind::Lww };
            objects.push(mesh.node(0).open(&Realm::default(), id).await.unwrap());
            let written = objects.last().unwrap().edit(Edit::Write(vec![7; bytes].into()), 0).await;
            if matches!(written, Err(StateError::Unsaved(_))) {
                break;
            }
            written.unwrap();
        }
    }
    let last = objects.pop().unwrap();
    for object in objects.drain(..) {
        // The deletion may only be persisted on a later retry.
        let _ = object.delete(0).await;
    }
    sleep(Duration::from_secs(60)).await;
    assert_eq!(mesh.status(0).trouble, None);
    drop(last);
    mesh.stop(0).await;
    mesh.start(0);
    assert_eq!(mesh.status(0).objects, 1);
}

#[tokio::test(start_paused = true)]
async fn task_restarts_lose_nothing() {
    let mut mesh = Mesh::new(3).await;
    let author = mesh.open(0, Kind::Counter).await;
    let reader = mesh.open(2, Kind::Counter).await;
    for count in 1..=20 {
        let editing = author.edit(Edit::Count(1), 0);
        let running = mesh.nodes[0].running.as_mut().unwrap();
        let runs = running.node.clone();
        running.restart_layer(|stop| async move { runs.run(stop).await });
        timeout(TIMEOUT, editing).await.unwrap().unwrap();
        until(&reader, View::Counter(count)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_flushes_to_disk_and_peers() {
    let mut mesh = Mesh::new(3).await;
    let author = mesh.open(0, Kind::Counter).await;
    let reader = mesh.open(2, Kind::Counter).await;
    mesh.node(0).say_goodbye();
    let last = tokio::spawn(async move { author.edit(Edit::Count(1), 0).await });
    tokio::task::yield_now().await;
    mesh.stop(0).await;
    last.await.unwrap().unwrap();
    until(&reader, View::Counter(1)).await;
    mesh.stop(1).await;
    mesh.stop(2).await;
    mesh.start(0);
    assert_eq!(mesh.open(0, Kind::Counter).await.view(&[]), View::Counter(1));
}

#[tokio::test(start_paused = true)]
async fn edit_after_shutdown_fails_immediately() {
    let mesh = Mesh::new(1).await;
    let visits = mesh.open(0, Kind::Counter).await;
    mesh.nodes[0].running.as_ref().unwrap().cancel_layer();
    sleep(Duration::from_secs(1)).await;
    let begun = Instant::now();
    let refusal = visits.edit(Edit::Count(1), 0).await.unwrap_err();
    assert!(refusal.to_string().contains("shut down") && begun.elapsed().is_zero(), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn partitioned_sides_stay_writable_and_converge() {
    let mut mesh = Mesh::new(5).await;
    let ids: Vec<_> = (0..5).map(|at| mesh.id(at)).collect();
    let counters = [mesh.open(0, Kind::Counter).await, mesh.open(4, Kind::Counter).await];
    let sets = [mesh.open(0, Kind::Set).await, mesh.open(4, Kind::Set).await];
    mesh.network.partition_sides(&ids[..2], &ids[2..]);
    for round in 0..3 {
        sleep(Duration::from_secs(600)).await;
        for (side, (counter, set)) in counters.iter().zip(&sets).enumerate() {
            counter.edit(Edit::Count(1), 0).await.unwrap();
            set.edit(Edit::Insert(vec![format!("{side} {round}").into()]), 0).await.unwrap();
        }
        // Restart one node while it is still partitioned.
        mesh.cut_power(1).await;
    }
    mesh.network.heal_all();
    for at in [0, 1, 4] {
        let took = until(&mesh.open(at, Kind::Counter).await, View::Counter(6)).await;
        assert!(took < Duration::from_secs(10), "{took:?}");
    }
    let all = (0..2).flat_map(|side| (0..3).map(move |round| Bytes::from(format!("{side} {round}"))));
    until(&sets[0], View::Set(all.collect())).await;
    until(&sets[1], sets[0].view(&[])).await;
}

#[tokio::test(start_paused = true)]
async fn restored_backup_does_not_undo_updates() {
    let mut mesh = Mesh::new(3).await;
    let author = mesh.open(0, Kind::Counter).await;
    let reader = mesh.open(1, Kind::Counter).await;
    author.edit(Edit::Count(1), 0).await.unwrap();
    let (backup, _) = mesh.nodes[0].disk.power_cut(mesh.nodes[0].disk.events(), 1);
    author.edit(Edit::Count(10), 0).await.unwrap();
    until(&reader, View::Counter(11)).await;
    drop(author);
    mesh.stop(0).await;
    mesh.nodes[0].disk = backup;
    mesh.start(0);
    let author = mesh.open(0, Kind::Counter).await;
    author.edit(Edit::Count(100), 0).await.unwrap();
    until(&reader, View::Counter(111)).await;
    until(&author, View::Counter(111)).await;
}

#[tokio::test(start_paused = true)]
async fn unauthorized_replica_does_not_count_as_a_copy() {
    let mesh = Mesh::new(3).await;
    let visits = mesh.open(0, Kind::Counter).await;
    visits.edit(Edit::Count(1), 2).await.unwrap();
    // First deny one of the replicas, then the author itself.
    for (denied, expected) in [(2, 1), (0, 0)] {
        *mesh.gate.0.lock() = Some(mesh.id(denied));
        let refusal = visits.edit(Edit::Count(1), 2).await.unwrap_err();
        assert!(
            matches!(refusal, StateError::Copies { copies, wanted: 2, .. } if copies == expected),
            "{refusal:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn hidden_object_does_not_block_acks_for_others() {
    let mesh = Mesh::new(3).await;
    let visits = mesh.open(0, Kind::Counter).await;
    let secret = ObjectId { name: "a".parse().unwrap(), kind: Kind::Set };
    let secret = mesh.node(0).open(&Realm::default(), secret).await.unwrap();
    *mesh.gate.0.lock() = Some(mesh.id(2));
    *mesh.gate.1.lock() = "a".into();
    let hidden = secret.edit(Edit::Insert(vec!["b".into()]), 0);
    let (hidden, copied) = tokio::join!(hidden, visits.edit(Edit::Count(1), 2));
    hidden.and(copied).unwrap();
    let refusal = secret.edit(Edit::Insert(vec!["c".into()]), 2).await.unwrap_err();
    assert!(matches!(refusal, StateError::Copies { copies: 1, wanted: 2, .. }), "{refusal:?}");
}

#[tokio::test(start_paused = true)]
async fn hidden_page_does_not_end_listing() {
    let mesh = Mesh::new(2).await;
    let requester = mesh.id(1);
    let realm = Realm::default();
    let realm_state = mesh.node(0).realm_state(&realm).unwrap();
    let last = ObjectId { name: "b".parse().unwrap(), kind: Kind::Lww };
    let mut shard = Vec::new();
    for number in 0.. {
        let id = ObjectId { name: format!("a.{number}").parse().unwrap(), ..last.clone() };
        shard.extend(Some(id).filter(|id| id.shard() == last.shard()));
        if shard.len() > 200 {
            break;
        }
    }
    let value = Bytes::from(vec![7; 60_000]);
    for id in shard.iter().chain([&last]) {
        realm_state
            .replica
            .lock()
            .edit(mesh.node(0).inner.now(), id, Edit::Write(value.clone()), false)
            .unwrap();
    }
    *mesh.gate.0.lock() = Some(requester);
    *mesh.gate.1.lock() = "a.".into();
    let content_max = 1 << 20;
    let scope = SearchScope::Open;
    let search = Search { shard: last.shard(), prefix: String::new(), after: None, content_max, scope };
    mesh.node(0).answer(realm_state, &realm, requester, 7, search);
    let messages = realm_state.replica.lock().peers.take(&requester);
    let found = messages.iter().find_map(|message| match message {
        Message::SearchPage { found, .. } => Some(found),
        _ => None,
    });
    assert!(found.unwrap().objects.iter().map(|object| &object.id).eq([&last]));
}

#[tokio::test(start_paused = true)]
async fn survey_reveals_only_the_shards_with_visible_matches() {
    let mesh = Mesh::new(2).await;
    let realm = Realm::default();
    let node = mesh.node(0);
    let realm_state = node.realm_state(&realm).unwrap();
    let ids = ["a.shown", "a.hidden", "b"]
        .map(|name| ObjectId { name: name.parse().unwrap(), kind: Kind::Counter });
    for id in &ids {
        realm_state.replica.lock().edit(node.inner.now(), id, Edit::Count(1), false).unwrap();
    }
    *mesh.gate.0.lock() = Some(mesh.id(1));
    *mesh.gate.1.lock() = "a.hidden".into();
    let shard = ids[0].shard();
    let search = Search { shard, prefix: "a.".into(), after: None, content_max: 0, scope: SearchScope::Open };
    node.answer_survey(realm_state, &realm, mesh.id(1), 7, &search);
    let messages = realm_state.replica.lock().peers.take(&mesh.id(1));
    assert!(messages.contains(&Message::Surveyed { request: 7, empty: !shard.bit() }), "{messages:?}");
}

#[tokio::test(start_paused = true)]
async fn listing_skips_unresponsive_nodes_quickly() {
    let mesh = Mesh::new(8).await;
    let ids: Vec<_> = (0..8).map(|at| mesh.id(at)).collect();
    mesh.open(0, Kind::Counter).await.edit(Edit::Count(1), 0).await.unwrap();
    mesh.network.partition_sides(&ids[..5], &ids[5..]);
    let begun = Instant::now();
    assert_eq!(mesh.node(0).objects(&Realm::default(), "", 0).await.unwrap().len(), 1);
    assert!(begun.elapsed() < Duration::from_millis(1_500), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn write_fails_early_if_too_few_replicas_remain() {
    let mesh = Mesh::new(3).await;
    let visits = mesh.open(0, Kind::Counter).await;
    visits.edit(Edit::Count(1), 2).await.unwrap();
    let refusal = visits.edit(Edit::Count(1), 3).await.unwrap_err();
    assert!(matches!(refusal, StateError::TooFewKeepers { possible: 2, wanted: 3 }), "{refusal:?}");
    assert_eq!(visits.view(&[]), View::Counter(1));
    let begun = Instant::now();
    let gone = mesh.id(2);
    mesh.network.partition(mesh.id(0), gone);
    mesh.network.partition(mesh.id(1), gone);
    let peers = mesh.peers.clone();
    tokio::spawn(async move {
        sleep(Duration::from_secs(2)).await; // Simulates the failure detection delay.
        peers.0.lock().remove(&gone);
    });
    let refusal = visits.edit(Edit::Count(1), 2).await.unwrap_err();
    assert!(matches!(refusal, StateError::Copies { copies: 1, wanted: 2, .. }), "{refusal:?}");
    assert!(begun.elapsed() < Duration::from_secs(4), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_handover_reports_objects_that_the_policy_hides_from_all_successors() {
    let mesh = Mesh::new(2).await;
    *mesh.gate.0.lock() = Some(mesh.id(1));
    *mesh.gate.1.lock() = "lamps".into();
    mesh.open(0, Kind::Counter).await.edit(Edit::Count(1), 0).await.unwrap();
    let error = mesh.node(0).hand_over(TIMEOUT).await.unwrap_err();
    assert_eq!((error.objects, error.cause), (1, HandoverCause::Refused));
    *mesh.gate.0.lock() = None;
    mesh.node(0).hand_over(TIMEOUT).await.unwrap();
    assert_eq!(mesh.status(1).objects, 1);
}

#[tokio::test(start_paused = true)]
async fn a_handover_without_answers_ends_at_its_deadline_or_after_the_contact_timeout() {
    let mesh = Mesh::new(2).await;
    mesh.open(0, Kind::Counter).await.edit(Edit::Count(1), 0).await.unwrap();
    mesh.network.partition(mesh.id(0), mesh.id(1));
    sleep(Duration::from_secs(1)).await;
    let error = mesh.node(0).hand_over(Duration::from_secs(1)).await.unwrap_err();
    assert_eq!(error.cause, HandoverCause::Timeout);
    let begun = Instant::now();
    assert_eq!(mesh.node(0).hand_over(TIMEOUT).await.unwrap_err().cause, HandoverCause::Unreachable);
    assert!(begun.elapsed() < Duration::from_secs(7), "{:?}", begun.elapsed());
}

#[path = "persistence_test.rs"]
mod files;
