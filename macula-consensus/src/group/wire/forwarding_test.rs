//! Tests with a single broken link between two live nodes.

use macula_testkit::scaled;
use macula_transport::Target;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::group::session::query::Query;
use crate::group::wire::message::{Forwarded, Outcome, RequestBody, RequestEnvelope};
use crate::objects::{LogName, Nonce, Request, Retention};

/// Time allowed for detecting the broken link and switching to a forwarder.
const NOTICED: Duration = Duration::from_millis(500);

impl Mesh {
    fn cut(&self, one: usize, other: usize) {
        self.network.partition(self.node(one).me(), self.node(other).me());
    }

    /// Returns a mesh with the indices of its leader, another voter and a client.
    async fn with_client(seed: u64) -> (Self, usize, usize, usize) {
        let mesh = Self::founded(seed, 3).await;
        mesh.until(|mesh| mesh.hosts.iter().filter(|host| votes(host)).count() == 3).await;
        let leader = mesh.group_leader().unwrap();
        let voter = (0..4).find(|at| *at != leader && votes(&mesh.hosts[*at])).unwrap();
        let client = (0..4).find(|at| !votes(&mesh.hosts[*at])).unwrap();
        (mesh, leader, voter, client)
    }
}

#[tokio::test(start_paused = true)]
async fn node_cut_off_from_the_leader_is_served_through_a_voter() {
    for seed in 60..scaled(61, 63) {
        let (mesh, leader, voter, client) = Mesh::with_client(seed).await;
        for cut_off in [voter, client] {
            let election = mesh.election(cut_off);
            election.campaign(Bytes::new()).await.unwrap();
            mesh.until(|_| election.is_leader()).await;
            mesh.cut(leader, cut_off);
            let log = mesh.log(cut_off);
            let begun = Instant::now();
            log.append("noticed").await.unwrap();
            assert!(begun.elapsed() <= NOTICED, "seed {seed}, node {cut_off}: {:?}", begun.elapsed());
            let mut longest = Duration::ZERO;
            for _ in 0..500 {
                let begun = Instant::now();
                log.append("goes on").await.unwrap();
                longest = longest.max(begun.elapsed());
                assert!(election.is_leader(), "seed {seed}, node {cut_off}: the session must survive");
                // The link stays cut for ten seconds.
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            assert!(longest <= Duration::from_millis(50), "seed {seed}, node {cut_off}: {longest:?}");
            election.resign().await.unwrap();
            mesh.network.heal_all();
        }
        assert_eq!(mesh.group_leader(), Some(leader), "the leader must not change");
    }
}

#[tokio::test(start_paused = true)]
async fn node_cut_off_from_the_leader_receives_changes() {
    let (mesh, leader, voter, client) = Mesh::with_client(64).await;
    for cut_off in [voter, client] {
        let held = mesh.lock(leader).acquire(TIMEOUT).await.unwrap();
        let elections = [mesh.election(leader), mesh.election(cut_off)];
        let lock = mesh.lock(cut_off);
        for election in &elections {
            election.campaign(Bytes::new()).await.unwrap();
        }
        mesh.until(|_| elections[0].is_leader()).await;
        let mut tail = mesh.log(cut_off).tail(LogOffset(0));
        mesh.cut(leader, cut_off);
        // Lets all nodes notice the broken link.
        tokio::time::sleep(Duration::from_secs(3)).await;
        let waiting = tokio::spawn(async move { lock.acquire(TIMEOUT).await.map(|guard| guard.token()) });
        mesh.until_requested(leader, 2).await;
        let changed = Instant::now();
        held.release().await.unwrap();
        waiting.await.unwrap().unwrap();
        elections[0].resign().await.unwrap();
        mesh.until(|_| elections[1].is_leader()).await;
        mesh.log(leader).append("news").await.unwrap();
        assert_eq!(tail.next().await.unwrap().entry, Bytes::from("news"));
        assert!(changed.elapsed() <= Duration::from_secs(1), "{:?}", changed.elapsed());
        elections[1].resign().await.unwrap();
        mesh.log(leader).delete().await.unwrap();
        mesh.network.heal_all();
    }
}

#[tokio::test(start_paused = true)]
async fn voter_catches_up_after_the_link_heals() {
    let (mesh, leader, voter, _) = Mesh::with_client(65).await;
    mesh.cut(leader, voter);
    for _ in 0..100 {
        mesh.log(voter).append("meanwhile").await.unwrap();
        // The link stays cut for 20 s.
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let status = mesh.hosts[voter].status().unwrap();
    assert_eq!(
        status.leader.map(|leader| leader.node),
        Some(mesh.node(leader).me()),
        "the leader is still reported while requests are forwarded"
    );
    mesh.network.heal_all();
    let healed = Instant::now();
    let applied = mesh.hosts[leader].member().unwrap().applied;
    mesh.until(|mesh| mesh.hosts[voter].member().unwrap().applied >= applied).await;
    assert!(healed.elapsed() <= Duration::from_secs(3), "{:?}", healed.elapsed());
    assert_eq!(mesh.group_leader(), Some(leader));
}

/// If any node could name the requester, it could open a session in another node's name.
#[tokio::test(start_paused = true)]
async fn only_voters_may_forward() {
    let (mesh, leader, voter, client) = Mesh::with_client(66).await;
    let victim = mesh.node(voter).me();
    let open = Request::OpenSession { nonce: Nonce(7), ttl: Duration::from_secs(60) };
    let envelope = |requester, body: RequestBody| {
        let body = RequestBody::Forwarded(Box::new(Forwarded { requester, body }));
        RequestEnvelope { realm: Realm::default(), group: None, body }
    };
    let from_client = &mesh.node(client).default_client().messenger;
    let reported = from_client
        .call_node(mesh.node(leader).me(), &envelope(Some(victim), RequestBody::Request(open.clone())))
        .await
        .unwrap();
    assert_eq!(reported.outcome, Outcome::BadQuestion);
    // A voter must not relay a request that names a different requester either.
    let reported = from_client
        .call_node(victim, &envelope(Some(mesh.node(leader).me()), RequestBody::Request(open.clone())))
        .await
        .unwrap();
    assert_eq!(reported.outcome, Outcome::BadQuestion);
    let reported = from_client.call_node(victim, &envelope(None, RequestBody::Request(open))).await.unwrap();
    assert_eq!(reported.outcome, Outcome::Done);
    let sessions = mesh.node(leader).sessions(&Realm::default(), None).await.unwrap();
    let opened: Vec<_> = sessions.iter().filter(|session| session.ttl == Duration::from_secs(60)).collect();
    assert_eq!(opened.iter().map(|session| session.owner).collect::<Vec<_>>(), [mesh.node(client).me()]);
}

/// A forwarder that records requests and never replies.
#[derive(Clone, Default)]
struct Silent(Arc<Mutex<Vec<RequestBody>>>);

impl Inbound<MemoryTransport> for Silent {
    fn on_peer(&self, _event: PeerEvent) {}
    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}
    async fn on_lane(&self, _from: NodeId, _lane: LaneId, _frame: Frame) {}
    async fn on_stream(&self, _from: NodeId, first: Frame, tx: MemoryTx, rx: MemoryRx) {
        if let Ok(RequestEnvelope { body: RequestBody::Forwarded(forwarded), .. }) =
            RequestEnvelope::from_frame(&first)
        {
            self.0.lock().push(forwarded.body);
        }
        let _open = (tx, rx);
        std::future::pending::<()>().await;
    }
}

/// A request sent over two routes could be applied twice, possibly with other commands in between.
#[tokio::test(start_paused = true)]
async fn non_idempotent_requests_use_one_route_at_a_time() {
    let (mut mesh, leader, _, client) = Mesh::with_client(67).await;
    let [lead, requester] = [leader, client].map(|at| mesh.node(at).me());
    // The reply tells the client who the voters are.
    mesh.log(client).append("known").await.unwrap();
    let silent = Silent::default();
    for at in (0..4).filter(|at| ![leader, client].contains(at)) {
        mesh.kill(at).await;
        let transport = mesh.network.node(mesh.hosts[at].number);
        mesh.network.introduce_all();
        tokio::spawn(serve(transport.clone(), silent.clone(), CancellationToken::new()));
        // Connect explicitly, or the peer would keep using the dead connection for seconds.
        transport.connect(Target::Id(requester)).await.unwrap();
    }
    mesh.cut(leader, client);
    let messenger = &mesh.node(client).default_client().messenger;
    assert!(!messenger.probe(lead).await);
    let log: LogName = "orders".parse().unwrap();
    for (body, routes) in [
        (RequestBody::Manage(Manage::Transfer(None)), 1),
        (RequestBody::Request(Request::DropLog { log: log.clone() }), 1),
        (RequestBody::Request(Request::Retain { log, retention: Retention::default() }), 1),
        (RequestBody::Query(Query::Logs(None)), 2),
    ] {
        let asking = messenger.call_leader(lead, body.clone());
        assert!(tokio::time::timeout(Duration::from_millis(500), asking).await.is_err());
        let forwarded = silent.0.lock().iter().filter(|forwarded| **forwarded == body).count();
        assert_eq!(forwarded, routes, "{body:?}");
    }
}
