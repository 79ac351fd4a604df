//! Replication and takeover of sessions, on the in-memory network with paused time.

use std::cell::RefCell;

use macula::NodeBuilder;
use macula::testing::MemoryNetwork;
use macula_gateway_clients::message::{Origin, Routed};
use macula_testkit::wait_until;
use tokio::time::timeout;

use super::*;
use crate::delivery::{Incoming, Subscription};
use crate::protocol::Duty;
use crate::store::Store;

/// The nodes on one in-memory network.
struct TestMesh {
    network: MemoryNetwork,
    seeds: RefCell<Vec<String>>,
}

impl Default for TestMesh {
    fn default() -> Self {
        macula_gateway_clients::clock::simulate();
        Self { network: MemoryNetwork::new(1), seeds: RefCell::default() }
    }
}

impl TestMesh {
    async fn node(&self, builder: NodeBuilder) -> Node {
        let builder = self.seeds.borrow().iter().fold(builder, |builder, seed| builder.seed(seed));
        let node = builder.in_memory(&self.network).start().await.unwrap();
        self.seeds.borrow_mut().push(node.listen_addrs()[0].to_string());
        node
    }
}

impl Gateway {
    /// Adds a gateway to the mesh of `other`, and waits until both replicate their sessions.
    async fn beside(mesh: &TestMesh, other: &Self) -> Self {
        let node = mesh.node(Node::builder()).await;
        node.joined().await.unwrap();
        let gateway = Self::over(node);
        let replicates = |gateway: &Self| gateway.sessions.replication().has_replicas();
        wait_until("replication to start", || replicates(&gateway) && replicates(other)).await;
        gateway
    }

    /// Starts a mesh of `count` gateways, and waits until each knows all the others.
    async fn many(count: usize) -> Vec<Self> {
        let mesh = TestMesh::default();
        let mut gateways = vec![Self::over(mesh.node(Node::builder()).await)];
        while gateways.len() < count {
            gateways.push(Self::beside(&mesh, &gateways[0]).await);
        }
        wait_until("the gateways to discover each other", || {
            gateways.iter().all(|gateway| gateway.sessions.replication().others() == count - 1)
        })
        .await;
        gateways
    }

    /// Returns whether the gateway has a replica of anna's session with an active subscription.
    fn has_replica(&self, id: &str) -> bool {
        let name = SessionName { user: "anna".into(), id: id.into() };
        self.sessions.known(&name).is_some_and(|session| {
            let state = session.state.lock();
            state.subscriptions.values().any(|subscribed| subscribed.interest.is_some())
        })
    }

    /// Returns whether the gateway has anna's session in any role.
    fn knows(&self, id: &str) -> bool {
        self.sessions.known(&SessionName { user: "anna".into(), id: id.into() }).is_some()
    }

    /// Returns the queue length of anna's session, or `None` if the gateway has no complete replica.
    fn replica_len(&self, id: &str) -> Option<usize> {
        let session = self.sessions.known(&SessionName { user: "anna".into(), id: id.into() })?;
        let state = session.state.lock();
        state.ownership.is_complete_replica().then(|| state.queue.len())
    }
}

/// Waits until enough gateways have a replica that holds `messages` messages.
async fn until_replicated(gateways: &[Gateway], id: &str, messages: usize) {
    let replicas = 2.min(gateways.len() - 1);
    wait_until("the replicas", || {
        gateways.iter().filter(|gateway| gateway.replica_len(id) == Some(messages)).count() >= replicas
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_client_resumes_at_gateways_without_a_replica() {
    let mut gateways = Gateway::many(5).await;
    let (mut anna, _) = gateways[0].attach("a", persistent()).await;
    anna.subscribe(wanted("home.#", QoS::AtLeastOnce)).await.unwrap();
    let mut owner = 0;
    for round in 0..4 {
        until_replicated(&gateways, "a", round.min(1)).await;
        for n in 0..2 {
            let reached = gateways[0].publish("home.door", &format!("{round} {n}"), QoS::AtLeastOnce).await;
            assert_eq!(reached.missed, 0);
        }
        // Stop the owner without a handover, and resume at a gateway without a replica if there is one.
        std::mem::forget(anna);
        gateways.remove(owner).node.shutdown().await;
        owner = gateways.iter().position(|gateway| !gateway.knows("a")).unwrap_or(0);
        let (next_anna, resumed) = gateways[owner].attach("a", persistent()).await;
        anna = next_anna;
        assert!(resumed.was_there, "round {round}");
        let earlier = (round > 0).then(|| format!("{} 1", round - 1));
        let expected: Vec<String> =
            earlier.into_iter().chain((0..2).map(|n| format!("{round} {n}"))).collect();
        let deliveries = next(&anna, expected.len()).await;
        assert_eq!(texts(&deliveries), expected, "round {round}");
        let last = deliveries.len() - 1;
        deliveries[..last].iter().for_each(|delivery| assert!(anna.acknowledge(delivery.number)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_gateway_receives_the_queued_messages() {
    let mesh = TestMesh::default();
    let here = Gateway::over(mesh.node(Node::builder()).await);
    let (anna, _) = here.attach("a", persistent()).await;
    anna.subscribe(wanted("home.#", QoS::AtLeastOnce)).await.unwrap();
    drop(anna);
    for n in 0..3 {
        here.publish("home.door", &n.to_string(), QoS::AtLeastOnce).await;
    }
    let there = Gateway::beside(&mesh, &here).await;
    wait_until("the replica", || there.replica_len("a") == Some(3)).await;
    here.node.shutdown().await;
    let (anna, resumed) = there.attach("a", persistent()).await;
    assert!(resumed.was_there);
    assert_eq!(texts(&next(&anna, 3).await), ["0", "1", "2"]);
}

#[tokio::test(start_paused = true)]
async fn a_session_that_moves_leaves_its_groups_behind() {
    let gateways = Gateway::many(2).await;
    let [here, there] = &gateways[..] else { unreachable!("two") };
    let (anna, _) = here.attach("a", persistent()).await;
    let shared = Subscription { group: Some("workers".into()), ..wanted("jobs.#", QoS::AtLeastOnce) };
    anna.subscribe(shared).await.unwrap();
    wait_until("the replica", || there.replica_len("a") == Some(0)).await;
    let (anna, _) = there.attach("a", persistent()).await;
    for n in 0..10 {
        here.publish("jobs.new", &n.to_string(), QoS::AtLeastOnce).await;
    }
    let mut all = texts(&next(&anna, 10).await).iter().map(ToString::to_string).collect::<Vec<_>>();
    all.sort_unstable();
    assert_eq!(all, ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"]);
}

#[tokio::test(start_paused = true)]
async fn a_clean_start_ends_the_connection_of_its_name_at_any_gateway() {
    let gateways = Gateway::many(5).await;
    for (at, next) in gateways.iter().enumerate().skip(1) {
        let id = format!("device{at}");
        let clean = || SessionOptions { starts_clean: true, ..persistent() };
        let (earlier, _) = gateways[0].attach(&id, clean()).await;
        until_replicated(&gateways, &id, 0).await;
        let _later = next.attach(&id, clean()).await;
        wait_until("the earlier connection to end", || !earlier.is_current()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn disk_and_replica_follow_each_change_of_a_subscription() {
    let dir = tempfile::tempdir().unwrap();
    let mesh = TestMesh::default();
    let here = Gateway::over(mesh.node(Node::builder().data_dir(dir.path())).await);
    let there = Gateway::beside(&mesh, &here).await;
    let (anna, _) = here.attach("a", persistent()).await;
    for n in 0..20 {
        anna.subscribe(wanted(&format!("room.{n}"), QoS::AtLeastOnce)).await.unwrap();
    }
    for n in 2..20 {
        assert!(anna.unsubscribe(&format!("room.{n}").parse().unwrap(), None));
    }
    anna.subscribe(wanted("room.1", QoS::ExactlyOnce)).await.unwrap();
    let subscriptions = |gateway: &Gateway| {
        let session = gateway.sessions.known(&SessionName { user: "anna".into(), id: "a".into() })?;
        Some(session.state.lock().record().subscriptions)
    };
    let expected = subscriptions(&here);
    assert_eq!(expected.as_ref().map(Vec::len), Some(2));
    wait_until("the replica", || subscriptions(&there) == expected && there.replica_len("a") == Some(0))
        .await;
    for topic in ["room.0", "room.1", "room.2"] {
        here.publish(topic, topic, QoS::AtLeastOnce).await;
    }
    wait_until("the replica", || there.replica_len("a") == Some(2)).await;

    // Keep the connection open, because closing it would write the whole session.
    std::mem::forget(anna);
    here.sessions.host().close().await;
    let next_dir = tempfile::tempdir().unwrap();
    std::fs::copy(dir.path().join("gateway.redb"), next_dir.path().join("gateway.redb")).unwrap();
    let restarted = TestMesh::default().node(Node::builder().data_dir(next_dir.path())).await;
    assert_eq!(subscriptions(&Gateway::over(restarted)), expected);
}

#[tokio::test(start_paused = true)]
async fn an_ended_session_leaves_no_subscription_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = Gateway::over(TestMesh::default().node(Node::builder().data_dir(dir.path())).await);
    for id in ["a", "b"] {
        let (anna, _) = gateway.attach(id, persistent()).await;
        anna.subscribe(wanted(id, QoS::AtLeastOnce)).await.unwrap();
    }
    assert_eq!(gateway.sessions.end("anna", Some("a")), 1);
    gateway.stop().await;
    let loaded = Store::open(dir.path()).unwrap().1.sessions;
    let wanted = loaded.iter().flat_map(|loaded| loaded.record.subscriptions());
    assert_eq!(wanted.map(|wanted| wanted.pattern.to_string()).collect::<Vec<_>>(), ["b"]);
}

#[tokio::test(start_paused = true)]
async fn a_message_that_only_a_replica_has_reaches_the_client() {
    let gateways = Gateway::many(2).await;
    let [here, there] = &gateways[..] else { unreachable!("two") };
    let (anna, _) = here.attach("a", persistent()).await;
    anna.subscribe(wanted("home.#", QoS::ExactlyOnce)).await.unwrap();
    wait_until("the replica", || there.has_replica("a") && there.replica_len("a") == Some(0)).await;
    // Simulate an owner that was too slow for the publisher.
    let origin = Origin { publisher: there.node.node_id(), epoch: 1, sequence: 1 };
    let message = Arc::new(Routed::new("home.door".parse().unwrap(), Payload::new("open"), origin));
    let replica = there.sessions.known(&SessionName { user: "anna".into(), id: "a".into() }).unwrap();
    replica.inherit(Incoming { message, qos: QoS::ExactlyOnce, retain: false, identifiers: Arc::default() });
    there.sessions.resynchronize(replica);
    wait_until("the message to be queued", || anna.session.state.lock().queue.len() == 1).await;
    assert_eq!(texts(&next(&anna, 1).await), ["open"]);
}

#[tokio::test(start_paused = true)]
async fn a_client_resumes_at_another_gateway() {
    let mesh = TestMesh::default();
    let here = Gateway::over(mesh.node(Node::builder()).await);
    let there = Gateway::beside(&mesh, &here).await;
    let (anna, _) = here.attach("a", persistent()).await;
    anna.subscribe(wanted("home.#", QoS::ExactlyOnce)).await.unwrap();
    wait_until("the replica", || there.has_replica("a")).await;
    for n in 0..4 {
        here.publish("home.door", &n.to_string(), QoS::ExactlyOnce).await;
    }
    let deliveries = next(&anna, 4).await;
    assert!(anna.received(deliveries[0].number).await && anna.acknowledge(deliveries[0].number));
    assert!(anna.received(deliveries[1].number).await);
    let (again, resumed) = there.attach("a", persistent()).await;
    assert_eq!(resumed, Resumed { was_there: true, received: vec![deliveries[1].number] });
    let rest = next(&again, 2).await;
    assert_eq!((texts(&rest), rest[0].packet()), (vec!["2", "3"], deliveries[2].packet()));
    assert!(!anna.is_current(), "it has one connection in the whole mesh");
    rest.iter().for_each(|delivery| assert!(again.acknowledge(delivery.number)));
    here.publish("home.door", "4", QoS::AtLeastOnce).await;
    assert_eq!(texts(&next(&again, 1).await), ["4"]);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_lost_when_the_gateway_of_a_client_is_gone() {
    let mesh = TestMesh::default();
    let here = Gateway::over(mesh.node(Node::builder()).await);
    let there = Gateway::beside(&mesh, &here).await;
    let (watcher, _) = there.attach("w", brief()).await;
    watcher.subscribe(wanted("status.*", QoS::AtMostOnce)).await.unwrap();
    let will = Will {
        message: outgoing("status.a", "gone", QoS::AtMostOnce),
        delay: Duration::ZERO,
        is_inherited: false,
    };
    let (anna, _) = here.attach("a", SessionOptions { will: Some(will), ..persistent() }).await;
    anna.subscribe(wanted("home.#", QoS::ExactlyOnce)).await.unwrap();
    wait_until("the replica", || there.has_replica("a")).await;
    for n in 0..3 {
        there.publish("home.door", &n.to_string(), QoS::ExactlyOnce).await;
    }
    let deliveries = next(&anna, 3).await;
    assert!(anna.received(deliveries[0].number).await);
    // Simulate a killed process: the session notifies no other gateway.
    std::mem::forget(anna);
    here.node.shutdown().await;
    assert_eq!(texts(&next(&watcher, 1).await), ["gone"]);
    there.publish("home.door", "3", QoS::AtLeastOnce).await;
    let (anna, resumed) = there.attach("a", persistent()).await;
    assert_eq!(resumed, Resumed { was_there: true, received: vec![deliveries[0].number] });
    let rest = next(&anna, 3).await;
    assert_eq!((texts(&rest), rest[0].packet()), (vec!["1", "2", "3"], deliveries[1].packet()));
}

fn with_retained_will() -> SessionOptions {
    let message = Outgoing { retain: true, ..outgoing("status.a", "offline", QoS::AtLeastOnce) };
    SessionOptions {
        will: Some(Will { message, delay: Duration::ZERO, is_inherited: false }),
        ..persistent()
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_keeps_its_retained_will_until_that_is_published() {
    let gateways = Gateway::many(2).await;
    let (observer, _) = gateways[0].attach("observer", brief()).await;
    observer.subscribe(wanted("status.#", QoS::AtLeastOnce)).await.unwrap();
    let (anna, _) = gateways[0].attach("a", with_retained_will()).await;
    let session = anna.session.clone();
    drop(anna);
    assert!(session.state.lock().head().will.is_some());
    assert_eq!(texts(&next(&observer, 1).await), ["offline"]);
    wait_until("the will to be deleted", || session.state.lock().head().will.is_none()).await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_delays_the_will_of_a_client_that_has_connected_elsewhere() {
    let gateways = Gateway::many(3).await;
    let (observer, _) = gateways[1].attach("observer", brief()).await;
    observer.subscribe(wanted("status.#", QoS::AtLeastOnce)).await.unwrap();
    let (anna, _) = gateways[0].attach("a", with_retained_will()).await;
    until_replicated(&gateways, "a", 0).await;
    gateways[1].sessions.hand_over(gateways[2].node.node_id(), &anna.session.name).unwrap();
    gateways[1].sessions.review_owners(|_| Duty::Succeed, false);
    assert!(timeout(Duration::from_secs(60), observer.next(&mut Vec::new(), 1)).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn packet_identifiers_continue_at_a_gateway_without_a_replica() {
    let gateways = Gateway::many(4).await;
    let (anna, _) = gateways[0].attach("a", persistent()).await;
    anna.subscribe(wanted("home.#", QoS::ExactlyOnce)).await.unwrap();
    gateways[0].publish("home.door", "open", QoS::ExactlyOnce).await;
    let first = next(&anna, 1).await.remove(0);
    assert!(anna.acknowledge(first.number));
    let stranger = gateways.iter().find(|gateway| !gateway.knows("a")).unwrap();
    let (anna, _) = stranger.attach("a", persistent()).await;
    gateways[0].publish("home.door", "closed", QoS::ExactlyOnce).await;
    assert_eq!(next(&anna, 1).await[0].packet(), first.packet() + 1);
}
