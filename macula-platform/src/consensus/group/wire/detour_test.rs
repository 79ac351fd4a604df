//! One link is cut, and all nodes live.

use macula_transport::Target;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::consensus::group::session::seen::Look;
use crate::consensus::group::wire::message::{Ask, HandOn, Outcome, Question};
use crate::consensus::objects::{LogName, Nonce, Request, Retention};

/// What stands between the first try and the way around: nobody notices a cut at once.
const NOTICED: Duration = Duration::from_millis(500);

impl Mesh {
    fn cut(&self, one: usize, other: usize) {
        self.network.partition(self.node(one).me(), self.node(other).me());
    }

    /// The leader, another voter, and a node without a vote.
    async fn with_client(seed: u64) -> (Self, usize, usize, usize) {
        let mesh = Self::founded(seed, 3).await;
        mesh.until(|mesh| mesh.places.iter().filter(|place| votes(place)).count() == 3).await;
        let leader = mesh.group_leader().unwrap();
        let voter = (0..4).find(|at| *at != leader && votes(&mesh.places[*at])).unwrap();
        let client = (0..4).find(|at| !votes(&mesh.places[*at])).unwrap();
        (mesh, leader, voter, client)
    }
}

#[tokio::test(start_paused = true)]
async fn who_is_cut_off_from_the_leader_alone_is_served_by_way_of_another_voter() {
    for seed in 60..63 {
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
                assert!(election.is_leader(), "seed {seed}, node {cut_off}: its session goes on, too");
                // tidy: allow(sleep): paused time; the link stays cut for ten seconds
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            assert!(longest <= Duration::from_millis(50), "seed {seed}, node {cut_off}: {longest:?}");
            election.resign().await.unwrap();
            mesh.network.heal_all();
        }
        assert_eq!(mesh.group_leader(), Some(leader), "nobody was deposed");
    }
}

#[tokio::test(start_paused = true)]
async fn who_is_cut_off_from_the_leader_alone_hears_of_changes() {
    let (mesh, leader, voter, client) = Mesh::with_client(64).await;
    for cut_off in [voter, client] {
        let held = mesh.lock(leader).acquire(PATIENCE).await.unwrap();
        let elections = [mesh.election(leader), mesh.election(cut_off)];
        let lock = mesh.lock(cut_off);
        for election in &elections {
            election.campaign(Bytes::new()).await.unwrap();
        }
        mesh.until(|_| elections[0].is_leader()).await;
        let mut tail = mesh.log(cut_off).tail(LogOffset(0));
        mesh.cut(leader, cut_off);
        // tidy: allow(sleep): paused time; until everybody has noticed
        tokio::time::sleep(Duration::from_secs(3)).await;
        let waiting = tokio::spawn(async move { lock.acquire(PATIENCE).await.map(|guard| guard.token()) });
        while mesh.lock(leader).requests().await.unwrap().len() < 2 {
            // tidy: allow(sleep): paused time; it gets in line
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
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
async fn a_voter_is_up_to_date_soon_after_the_link_is_whole_again() {
    let (mesh, leader, voter, _) = Mesh::with_client(65).await;
    mesh.cut(leader, voter);
    for _ in 0..100 {
        mesh.log(voter).append("meanwhile").await.unwrap();
        // tidy: allow(sleep): paused time; the link stays cut for 20 s
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let status = mesh.places[voter].status().unwrap();
    assert_eq!(
        status.leader.map(|leader| leader.node),
        Some(mesh.node(leader).me()),
        "it is known, and serves"
    );
    mesh.network.heal_all();
    let healed = Instant::now();
    let applied = mesh.places[leader].member().unwrap().applied;
    mesh.until(|mesh| mesh.places[voter].member().unwrap().applied >= applied).await;
    assert!(healed.elapsed() <= Duration::from_secs(3), "{:?}", healed.elapsed());
    assert_eq!(mesh.group_leader(), Some(leader));
}

/// A session opened for somebody else would be held in its name.
#[tokio::test(start_paused = true)]
async fn nobody_but_a_voter_asks_for_another_node() {
    let (mesh, leader, voter, client) = Mesh::with_client(66).await;
    let victim = mesh.node(voter).me();
    let open = Request::OpenSession { nonce: Nonce(7), ttl: Duration::from_secs(60) };
    let ask = |asker, question: Question| {
        let question = Question::HandOn(Box::new(HandOn { asker, question }));
        Ask { realm: Realm::default(), group: None, question }
    };
    let from_client = mesh.node(client).agent();
    let told = from_client
        .ask_node(mesh.node(leader).me(), &ask(Some(victim), Question::Request(open.clone())))
        .await
        .unwrap();
    assert_eq!(told.outcome, Outcome::BadQuestion);
    // Nor does a voter pass it on as anybody else's than the one who asked.
    let told = from_client
        .ask_node(victim, &ask(Some(mesh.node(leader).me()), Question::Request(open.clone())))
        .await
        .unwrap();
    assert_eq!(told.outcome, Outcome::BadQuestion);
    let told = from_client.ask_node(victim, &ask(None, Question::Request(open))).await.unwrap();
    assert_eq!(told.outcome, Outcome::Done);
    let sessions = mesh.node(leader).sessions(&Realm::default(), None).await.unwrap();
    let opened: Vec<_> = sessions.iter().filter(|session| session.ttl == Duration::from_secs(60)).collect();
    assert_eq!(opened.iter().map(|session| session.owner).collect::<Vec<_>>(), [mesh.node(client).me()]);
}

/// Takes what it is to hand on, and brings no answer.
#[derive(Clone, Default)]
struct Silent(Arc<Mutex<Vec<Question>>>);

impl Inbound<MemoryTransport> for Silent {
    fn on_peer(&self, _event: PeerEvent) {}
    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}
    async fn on_lane(&self, _from: NodeId, _lane: LaneId, _frame: Frame) {}
    async fn on_stream(&self, _from: NodeId, first: Frame, tx: MemoryTx, rx: MemoryRx) {
        if let Ok(Ask { question: Question::HandOn(handed), .. }) = Ask::from_frame(&first) {
            self.0.lock().push(handed.question);
        }
        let _open = (tx, rx);
        std::future::pending::<()>().await;
    }
}

/// By two ways it would be done twice, perhaps with something else in between.
#[tokio::test(start_paused = true)]
async fn a_question_without_a_number_takes_one_way_at_a_time() {
    let (mut mesh, leader, _, client) = Mesh::with_client(67).await;
    let [lead, asker] = [leader, client].map(|at| mesh.node(at).me());
    // With the answer it hears who votes.
    mesh.log(client).append("known").await.unwrap();
    let silent = Silent::default();
    for at in (0..4).filter(|at| ![leader, client].contains(at)) {
        mesh.kill(at).await;
        let transport = mesh.network.node(mesh.places[at].number);
        let handler = silent.clone();
        mesh.network.introduce_all();
        let serving = transport.clone();
        tokio::spawn(async move { serving.serve(handler, CancellationToken::new()).await });
        // Else the other end would keep to the connection of before for seconds.
        transport.connect(Target::Id(asker)).await.unwrap();
    }
    mesh.cut(leader, client);
    let agent = mesh.node(client).agent();
    assert!(!agent.look_whether_reached(lead).await);
    let log: LogName = "orders".parse().unwrap();
    for (question, ways) in [
        (Question::Manage(Manage::Transfer(None)), 1),
        (Question::Request(Request::DropLog { log: log.clone() }), 1),
        (Question::Request(Request::Retain { log, retention: Retention::default() }), 1),
        (Question::Look(Look::Logs(None)), 2),
    ] {
        let asking = agent.ask_leader(lead, question.clone());
        assert!(tokio::time::timeout(Duration::from_millis(500), asking).await.is_err());
        let handed = silent.0.lock().iter().filter(|handed| **handed == question).count();
        assert_eq!(handed, ways, "{question:?}");
    }
}
