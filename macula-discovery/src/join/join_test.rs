//! Tests of the join loop on an in-memory network.

use macula_proto::Frame;
use macula_transport::memory::{MemoryNetwork, MemoryRx, MemoryTransport, MemoryTx};
use macula_transport::{AddressBook, Inbound, LaneId, PeerEvent, TokioClock};

use super::*;
use crate::{PeersFile, TableFile};

/// A mesh whose members are the peers that it has synchronized with.
struct FakeMesh {
    transport: MemoryTransport,
    peers: Mutex<BTreeSet<NodeId>>,
    /// The nodes that are anchors while they are peers.
    anchors: Mutex<Vec<Anchor>>,
    is_closed: AtomicBool,
    missing_servers: Mutex<Vec<NodeId>>,
}

impl Mesh for FakeMesh {
    type Transport = MemoryTransport;
    type Subscription = ();

    fn transport(&self) -> &MemoryTransport {
        &self.transport
    }

    fn address_book(&self) -> &AddressBook {
        self.transport.book()
    }

    fn peer_count(&self) -> usize {
        self.peers.lock().len()
    }

    fn peers(&self) -> Vec<Contact> {
        self.peers.lock().iter().map(|id| Contact { id: *id, addrs: self.address_book().addrs(id) }).collect()
    }

    fn public_peers(&self) -> Vec<Contact> {
        let is_public = |peer: &Contact| peer.addrs.iter().any(|addr| is_global(addr.ip()));
        self.peers().into_iter().filter(is_public).collect()
    }

    fn anchors(&self) -> Vec<Anchor> {
        let peers = self.peers.lock();
        self.anchors.lock().iter().filter(|anchor| peers.contains(&anchor.contact.id)).cloned().collect()
    }

    fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    fn missing_servers(&self) -> Vec<NodeId> {
        self.missing_servers.lock().clone()
    }

    fn subscribe(&self) {}

    async fn next_change((): &mut ()) {
        std::future::pending::<()>().await;
    }

    async fn sync(&self, peer: NodeId) -> Result<(), String> {
        self.peers.lock().insert(peer);
        Ok(())
    }
}

/// Ignores all incoming traffic.
struct Discard;

impl Inbound<MemoryTransport> for Discard {
    fn on_peer(&self, _: PeerEvent) {}

    fn on_datagram(&self, _: NodeId, _: Frame) {}

    async fn on_lane(&self, _: NodeId, _: LaneId, _: Frame) {}

    async fn on_stream(&self, _: NodeId, _: Frame, _: MemoryTx, _: MemoryRx) {}
}

async fn start_transport(network: &MemoryNetwork, n: u8) -> MemoryTransport {
    let transport = network.node(n);
    let serving = transport.clone();
    tokio::spawn(async move { serving.serve(Discard, CancellationToken::new()).await });
    tokio::task::yield_now().await;
    transport
}

fn joiner(transport: MemoryTransport, seeds: &[Seed], files: Option<SavedFiles>) -> Joiner<FakeMesh> {
    let sources = PeerSources::default();
    sources.seeds.lock().replace(SeedOrigin::Config, seeds);
    let mesh = FakeMesh {
        transport,
        peers: Mutex::default(),
        anchors: Mutex::default(),
        is_closed: AtomicBool::new(false),
        missing_servers: Mutex::default(),
    };
    Joiner::new(mesh, sources, files, Arc::new(TokioClock::default()), Events::default(), 1)
}

fn seed_of(transport: &MemoryTransport) -> Seed {
    transport.local().addrs[0].to_string().parse().unwrap()
}

/// Runs the joiner until the initial join has finished, then stops it.
async fn settle(joiner: &Joiner<FakeMesh>) {
    let stop = CancellationToken::new();
    let task = tokio::spawn(joiner.clone().run(stop.clone()));
    timeout(Duration::from_secs(60), joiner.settled()).await.unwrap();
    stop.cancel();
    task.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn joins_through_seed() {
    let network = MemoryNetwork::new(1);
    let first = start_transport(&network, 1).await;
    let second = joiner(start_transport(&network, 2).await, &[seed_of(&first)], None);
    settle(&second).await;
    assert_eq!(second.mesh().peer_count(), 1);
    let [status] = &second.targets()[..] else { panic!("expected one target") };
    assert!(status.has_joined && status.origin == SeedOrigin::Config, "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn unreachable_second_address_of_a_seed_is_not_a_failure() {
    let network = MemoryNetwork::new(1);
    let first = start_transport(&network, 1).await;
    let ipv6: SocketAddr = "[2001:db8::1]:4000".parse().unwrap();
    let seeds = [seed_of(&first), ipv6.to_string().parse().unwrap()];
    let second = joiner(start_transport(&network, 2).await, &seeds, None);
    tokio::spawn(second.clone().run(CancellationToken::new()));
    second.settled().await;
    second.mesh().address_book().learn(&Contact::new(first.local().id, ipv6));
    sleep(Duration::from_secs(60)).await;
    for status in second.targets() {
        assert!(status.last.as_ref().is_some_and(|last| last.failure.is_none()), "{status:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_is_its_own_seed_settles_alone() {
    let network = MemoryNetwork::new(1);
    let transport = start_transport(&network, 1).await;
    let first = joiner(transport.clone(), &[seed_of(&transport)], None);
    settle(&first).await;
    assert!(first.is_alone() && first.failure().is_none());
}

#[tokio::test(start_paused = true)]
async fn unreachable_seed_is_reported_and_does_not_settle() {
    let network = MemoryNetwork::new(1);
    let node = joiner(start_transport(&network, 1).await, &["10.0.0.9:4000".parse().unwrap()], None);
    tokio::spawn(node.clone().run(CancellationToken::new()));
    assert!(timeout(Duration::from_secs(60), node.settled()).await.is_err());
    assert!(node.failure().is_some());
}

#[tokio::test(start_paused = true)]
async fn private_address_of_a_saved_peer_does_not_hide_the_unreachable_seed() {
    let network = MemoryNetwork::new(1);
    let node = joiner(network.node(1), &[], None);
    let addr: SocketAddr = "192.168.1.10:4000".parse().unwrap();
    let expected = NodeId::from_bytes([7; 32]);
    node.mesh().address_book().learn(&Contact::new(expected, addr));
    let peer = BootstrapTarget::Peer(expected);
    let cause = TransportError::WrongPeer { expected, found: NodeId::from_bytes([8; 32]), addr };
    let wrong_peer = JoinError::Connect { addr: expected.short(), cause };
    let seed = BootstrapTarget::Seed("198.51.100.1:4000".parse().unwrap());
    let timed_out = JoinError::Timeout { addr: "198.51.100.1:4000".into(), waited: JOIN_TIMEOUT };
    let mut plan = BootstrapPlan::new(PlanConfig::default(), 1);
    plan.add(node.shared.clock.now(), seed.clone());

    node.report_failure(&plan, &peer, &wrong_peer);
    assert!(matches!(node.failure(), Some(JoinError::Connect { .. })));
    node.report_failure(&plan, &seed, &timed_out);
    node.report_failure(&plan, &peer, &wrong_peer);
    assert!(matches!(node.failure(), Some(JoinError::Timeout { .. })));
}

#[tokio::test(start_paused = true)]
async fn node_that_left_rejoins_only_on_request() {
    let network = MemoryNetwork::new(1);
    let first = start_transport(&network, 1).await;
    let seed = seed_of(&first);
    let second = joiner(start_transport(&network, 2).await, std::slice::from_ref(&seed), None);
    second.leave();
    tokio::spawn(second.clone().run(CancellationToken::new()));
    sleep(Duration::from_secs(60)).await;
    assert!(second.is_alone());
    let joined = second.join(&seed, &seed.to_string()).await.unwrap();
    assert_eq!((joined.seed, joined.members, second.has_left()), (first.local().id, 2, false));
}

#[tokio::test(start_paused = true)]
async fn restarted_node_joins_through_saved_peers() {
    let dir = tempfile::tempdir().unwrap();
    let files = SavedFiles {
        peers: PeersFile::new(dir.path().join("peers.json")),
        table: TableFile::new(dir.path().join("routing.table")),
    };
    let network = MemoryNetwork::new(1);
    let first = start_transport(&network, 1).await;
    let before = joiner(start_transport(&network, 2).await, &[seed_of(&first)], Some(files.clone()));
    before.mesh().address_book().learn(&first.local());
    settle(&before).await;

    let after = joiner(start_transport(&network, 3).await, &[], Some(files));
    settle(&after).await;
    let [status] = &after.targets()[..] else { panic!("expected one target") };
    assert!(status.has_joined && status.origin == SeedOrigin::LastRun, "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn public_peers_are_saved_first_and_outlast_an_outage() {
    let dir = tempfile::tempdir().unwrap();
    let files = SavedFiles {
        peers: PeersFile::new(dir.path().join("peers.json")),
        table: TableFile::new(dir.path().join("routing.table")),
    };
    let network = MemoryNetwork::new(1);
    let add = |node: &Joiner<FakeMesh>, contact: &Contact| {
        node.mesh().address_book().learn(contact);
        node.mesh().peers.lock().insert(contact.id);
    };
    let neighbour = |n| Contact::new(NodeId::from_bytes([n; 32]), ([192, 168, 1, n], 4000).into());
    let server = Contact::new(NodeId::from_bytes([255; 32]), ([198, 51, 100, 1], 4000).into());

    let before = joiner(network.node(1), &[], Some(files.clone()));
    (1..100).for_each(|n| add(&before, &neighbour(n)));
    add(&before, &server);
    before.save().await;
    assert_eq!(files.peers.load()[0].contact, server);

    let cut_off = joiner(network.node(2), &[], Some(files.clone()));
    cut_off.load_saved(&mut BootstrapPlan::new(PlanConfig::default(), 1));
    add(&cut_off, &neighbour(1));
    cut_off.save().await;
    assert_eq!(cut_off.saved_public_addrs(), server.addrs);
    let saved: Vec<_> = files.peers.load().into_iter().map(|peer| peer.contact).collect();
    assert_eq!(saved, [server, neighbour(1)]);
}

/// Saves `hub` as an earlier run would, and starts a node that finds only a neighbour.
async fn restart_with_neighbour(
    network: &MemoryNetwork,
    dir: &std::path::Path,
    hub: Anchor,
) -> Joiner<FakeMesh> {
    let files = SavedFiles {
        peers: PeersFile::new(dir.join("peers.json")),
        table: TableFile::new(dir.join("routing.table")),
    };
    let before = joiner(network.node(10), &[], Some(files.clone()));
    before.mesh().address_book().learn(&hub.contact);
    before.mesh().peers.lock().insert(hub.contact.id);
    before.mesh().anchors.lock().push(hub);
    settle(&before).await;

    let neighbour = start_transport(network, 11).await;
    let after = joiner(start_transport(network, 12).await, &[seed_of(&neighbour)], Some(files));
    tokio::spawn(after.clone().run(CancellationToken::new()));
    after
}

#[tokio::test(start_paused = true)]
async fn node_with_a_neighbour_is_cut_off_until_its_saved_hub_returns() {
    let dir = tempfile::tempdir().unwrap();
    let network = MemoryNetwork::new(1);
    let contact = MemoryNetwork::new(1).node(1).local();
    let node =
        restart_with_neighbour(&network, dir.path(), Anchor { is_hub: true, ..Anchor::new(contact.clone()) })
            .await;
    sleep(Duration::from_secs(1_800)).await;
    assert!(node.is_settled() && node.cut_off().is_some_and(|outage| outage.hubs[0].contact == contact));

    let _hub = start_transport(&network, 1).await;
    sleep(Duration::from_secs(8)).await;
    assert_eq!((node.mesh().peer_count(), node.cut_off().is_some()), (2, false));
}

#[tokio::test(start_paused = true)]
async fn saved_host_name_leads_to_a_hub_that_has_moved() {
    let dir = tempfile::tempdir().unwrap();
    let network = MemoryNetwork::new(1);
    let moved = start_transport(&network, 1).await;
    let contact = Contact::new(moved.local().id, ([198, 51, 100, 1], 4000).into());
    // An address stands in for the name, since a lookup takes real time.
    let hub = Anchor { is_hub: true, hosts: vec![seed_of(&moved)], ..Anchor::new(contact) };
    let node = restart_with_neighbour(&network, dir.path(), hub).await;
    sleep(Duration::from_secs(15)).await;
    assert_eq!((node.mesh().peer_count(), node.cut_off().is_some()), (2, false));
}

#[tokio::test(start_paused = true)]
async fn only_a_closed_mesh_accepts_another_node_at_the_address_of_its_hub() {
    for is_closed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let network = MemoryNetwork::new(1);
        let rebuilt = start_transport(&network, 1).await.local();
        let lost = Contact::new(NodeId::from_bytes([7; 32]), rebuilt.addrs[0]);
        let node =
            restart_with_neighbour(&network, dir.path(), Anchor { is_hub: true, ..Anchor::new(lost) }).await;
        node.mesh().is_closed.store(is_closed, Ordering::Relaxed);
        sleep(Duration::from_secs(30)).await;
        assert_eq!(node.mesh().peers.lock().contains(&rebuilt.id), is_closed);
    }
}

#[tokio::test(start_paused = true)]
async fn node_with_members_and_no_seeds_finds_a_rebuilt_server() {
    let network = MemoryNetwork::new(1);
    let lost = Contact { id: NodeId::from_bytes([7; 32]), ..MemoryNetwork::new(1).node(1).local() };
    let node = joiner(start_transport(&network, 2).await, &[], None);
    let mesh = node.mesh();
    mesh.is_closed.store(true, Ordering::Relaxed);
    mesh.peers.lock().insert(NodeId::from_bytes([8; 32]));
    mesh.address_book().learn(&lost);
    mesh.missing_servers.lock().push(lost.id);
    tokio::spawn(node.clone().run(CancellationToken::new()));
    sleep(Duration::from_secs(3_600)).await;

    let rebuilt = start_transport(&network, 1).await;
    sleep(PlanConfig::default().joined_interval).await;
    assert!(mesh.peers.lock().contains(&rebuilt.local().id));
}

#[test]
fn repeated_failures_are_logged_once() {
    let mut history = JoinHistory::default();
    let seed = BootstrapTarget::Seed("198.51.100.1:4000".parse().unwrap());
    let silent = |secs| JoinError::Timeout { addr: "a".into(), waited: Duration::from_secs(secs) };
    let refused = || JoinError::Sync { addr: "a".into(), cause: "no".into() };
    let logged =
        [silent(1), silent(2), refused(), silent(1), refused()].map(|error| history.is_news(&seed, &error));
    assert_eq!(logged, [true, false, true, false, false]);
    history.record(macula_proto::Timestamp::ZERO, seed.clone(), None);
    assert!(history.is_news(&seed, &silent(1)));
}
