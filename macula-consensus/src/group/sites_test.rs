//! Tests of groups whose members are in several sites.

use macula_proto::NetworkInfo;

use super::*;

const HOME: &str = "private site=198.51.100.20";

impl Mesh {
    pub(super) fn locate(&self, at: usize, tag: &str) {
        self.membership.roster.lock().networks.insert(self.node(at).me(), NetworkInfo::from_tag(tag));
    }

    /// Adds a public node that does not use the group.
    fn add_idle_server(&mut self) {
        let at = self.hosts.len();
        let config = CoordinationConfig::default();
        self.hosts.push(TestHost {
            number: at as u8 + 1,
            config,
            disk: MemoryStore::default(),
            running: None,
        });
        self.start_idle(at);
        self.locate(at, "public");
    }

    pub(super) async fn until_voters(&self, expected: &[usize]) {
        let agrees = |at: &usize| votes(&self.hosts[*at]) && self.hosts[*at].voters() == expected.len();
        self.until(|mesh| {
            expected.iter().all(agrees) && mesh.group_leader().is_some_and(|at| expected.contains(&at))
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn votes_and_leadership_move_from_a_home_to_servers() {
    let mut mesh = Mesh::founded(1, 2).await;
    (0..3).for_each(|at| mesh.locate(at, HOME));
    mesh.log(0).append("at home").await.unwrap();
    let begun = Instant::now();
    mesh.add_idle_server();
    mesh.until_voters(&[3]).await;
    mesh.add_idle_server();
    mesh.add_idle_server();
    mesh.until_voters(&[3, 4, 5]).await;
    assert!(begun.elapsed() < Duration::from_secs(15), "{:?}", begun.elapsed());
    for at in 0..3 {
        mesh.kill(at).await;
    }
    assert_eq!(mesh.log(4).append("without the home").await.unwrap(), LogOffset(1));
}

#[tokio::test(start_paused = true)]
async fn leader_that_an_operator_chose_stays() {
    let mesh = Mesh::founded(2, 2).await;
    mesh.until_three_vote().await;
    mesh.locate(0, "public");
    mesh.locate(1, HOME);
    mesh.locate(2, "private site=198.51.100.21");
    let transfer = Manage::Transfer(Some(mesh.node(1).me()));
    mesh.node(0).manage(&Realm::default(), transfer).await.unwrap();
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(mesh.group_leader(), Some(1));
    mesh.node(0).manage(&Realm::default(), Manage::Transfer(None)).await.unwrap();
    mesh.until(|mesh| mesh.group_leader() == Some(0)).await;
}

#[tokio::test(start_paused = true)]
async fn timing_adapts_to_long_round_trips() {
    let mut mesh = Mesh::founded(3, 2).await;
    mesh.until_three_vote().await;
    let round_trip = Duration::from_millis(300);
    mesh.membership.roster.lock().round_trip = Some(round_trip);
    tokio::time::sleep(Duration::from_secs(1)).await;
    mesh.network.set_faults(Faults { latency: round_trip / 2, ..Faults::lan() });
    let term = mesh.hosts[0].member().unwrap().term;
    let guard = mesh.lock(0).acquire(TIMEOUT).await.unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    for _ in 0..200 {
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(!guard.valid_for().is_zero());
    }
    assert_eq!(mesh.hosts[1].member().unwrap().term, term);
    mesh.kill(0).await;
    mesh.log(1).append("after a failover").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn distant_voters_do_not_split_the_vote() {
    let round_trip = Duration::from_millis(300);
    for seed in 0..scaled(12, 300) {
        let mut mesh = Mesh::founded(seed, 2).await;
        mesh.until_three_vote().await;
        mesh.membership.roster.lock().round_trip = Some(round_trip);
        tokio::time::sleep(Duration::from_secs(1)).await;
        mesh.network.set_faults(Faults { latency: round_trip / 2, ..Faults::lan() });
        let term = mesh.hosts[0].member().unwrap().term;
        mesh.kill(0).await;
        mesh.log(1).append("after a failover").await.unwrap();
        assert_eq!(mesh.hosts[1].member().unwrap().term, term + 1, "seed {seed}");
        mesh.kill(1).await;
        mesh.kill(2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn replication_and_watches_continue_when_connections_drain() {
    let mut mesh = Mesh::founded(4, 2).await;
    mesh.until_three_vote().await;
    mesh.add(CoordinationConfig { eligible: false, ..CoordinationConfig::default() });
    let term = mesh.hosts[0].member().unwrap().term;
    let guard = mesh.lock(0).acquire(TIMEOUT).await.unwrap();
    let lock = mesh.lock(3);
    let drain_and_release = async {
        mesh.until_requested(0, 2).await;
        mesh.network.drain(mesh.node(0).me());
        drop(guard);
        Instant::now()
    };
    let (granted, released) = tokio::join!(lock.acquire(TIMEOUT), drain_and_release);
    assert!(granted.is_ok() && released.elapsed() < Duration::from_millis(100), "{:?}", released.elapsed());
    assert_eq!(mesh.hosts[1].member().unwrap().term, term);
}
