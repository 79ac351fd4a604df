//! Tests of idle groups in a mesh with private nodes.

use macula_proto::NetworkInfo;
use tokio::time::sleep;

use super::*;

#[path = "waiting_test.rs"]
mod waiting;

/// Time after its last use by which a group must be quiet.
const SETTLING: Duration = Duration::from_secs(20);

const HOUR: Duration = Duration::from_secs(3_600);

impl Mesh {
    /// Starts a server, two homes that vote and `others` homes that do not, and uses a lock on each.
    async fn of_homes(seed: u64, others: usize) -> Self {
        let mut mesh = Self::founded(seed, 2).await;
        mesh.until_three_vote().await;
        (0..others).for_each(|_| mesh.add(CoordinationConfig::default()));
        mesh.locate(0, "public");
        for at in 1..mesh.hosts.len() {
            mesh.locate(at, &format!("private site=198.51.100.{at}"));
        }
        for at in 0..mesh.hosts.len() {
            mesh.lock(at).acquire(TIMEOUT).await.unwrap().release().await.unwrap();
        }
        mesh.log(0).append("first").await.unwrap();
        sleep(SETTLING).await;
        assert!(mesh.is_quiet());
        mesh
    }

    fn is_quiet(&self) -> bool {
        let running = self.hosts.iter().flat_map(|host| &host.running);
        running.flat_map(|running| running.node.members()).all(|member| member.is_quiet())
    }

    fn transport_metrics(&self, at: usize) -> String {
        let mut registry = prometheus_client::registry::Registry::default();
        self.node(at).default_client().agent.env.transport.metrics().register(&mut registry);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        text
    }

    /// Returns the frame bytes that a node has sent and received, and the batches that it has written.
    fn usage(&self, at: usize) -> (u64, u64) {
        let text = self.transport_metrics(at);
        let counter =
            |name| text.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok()).unwrap();
        let bytes = counter("transport_sent_bytes_total ") + counter("transport_received_bytes_total ");
        (bytes, self.hosts[at].disk.metrics().batches.get())
    }

    fn term(&self, at: usize) -> u64 {
        self.hosts[at].member().unwrap().term
    }
}

#[tokio::test(start_paused = true)]
async fn idle_group_is_nearly_silent_and_writes_nothing() {
    let mesh = Mesh::of_homes(1, 1).await;
    let term = mesh.term(0);
    let before: Vec<_> = (0..4).map(|at| mesh.usage(at)).collect();
    sleep(HOUR / 2).await;
    for (at, (bytes_before, batches_before)) in before.into_iter().enumerate() {
        let (bytes, batches) = mesh.usage(at);
        // The leader pays for all three, and the node without a vote is still lengthening its interval.
        let budget = [4_000, 1_000, 1_000, 2_500][at];
        assert!(bytes - bytes_before < budget, "node {at}: {} bytes", bytes - bytes_before);
        assert_eq!(batches, batches_before, "node {at}");
        let status = mesh.hosts[at].status().unwrap();
        assert!(status.leader.is_some() && status.silent.is_empty(), "{status:?}");
    }
    assert_eq!(mesh.term(0), term);
}

#[tokio::test(start_paused = true)]
async fn first_request_wakes_the_group_without_an_election() {
    let mesh = Mesh::of_homes(2, 1).await;
    let term = mesh.term(0);
    for at in 0..4 {
        let begun = Instant::now();
        let guard = mesh.lock(at).acquire(TIMEOUT).await.unwrap();
        assert!(begun.elapsed() < Duration::from_millis(50), "node {at}: {:?}", begun.elapsed());
        sleep(SETTLING).await;
        assert!(guard.is_held() && !mesh.node(0).members()[0].is_quiet(), "a held lock is activity");
        drop(guard);
        sleep(SETTLING).await;
        assert!(mesh.is_quiet());
    }
    assert_eq!(mesh.term(0), term);
}

#[tokio::test(start_paused = true)]
async fn candidate_keeps_its_session_and_an_observer_sees_it() {
    let mesh = Mesh::of_homes(3, 1).await;
    let observer = mesh.election(3);
    let seen = Arc::new(Mutex::new(false));
    let noted = seen.clone();
    observer.register_callback(move |view| *noted.lock() = view.leader.is_some());
    sleep(SETTLING * 2).await;
    assert!(mesh.is_quiet());
    mesh.election(1).campaign(Bytes::new()).await.unwrap();
    sleep(SETTLING).await;
    assert!(mesh.election(1).is_leader() && *seen.lock());
}

#[tokio::test(start_paused = true)]
async fn request_replaces_a_leader_that_failed_unnoticed() {
    for at in [1, 3] {
        let mesh = Mesh::of_homes(4, 1).await;
        let others: Vec<_> = (1..4).map(|at| mesh.node(at).me()).collect();
        mesh.network.partition_sides(&[mesh.node(0).me()], &others);
        sleep(Duration::from_secs(30)).await;
        let begun = Instant::now();
        assert_eq!(mesh.log(at).append("second").await.unwrap(), LogOffset(1));
        assert!(begun.elapsed() < Duration::from_secs(1), "node {at}: {:?}", begun.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_quiet_leader_serves_no_reads_or_locks() {
    let mesh = Mesh::of_homes(5, 0).await;
    mesh.network.partition_sides(&[mesh.node(0).me()], &[mesh.node(1).me(), mesh.node(2).me()]);
    let _guard = mesh.lock(1).acquire(TIMEOUT).await.unwrap();
    assert!(mesh.node(0).members()[0].is_quiet(), "the old leader has noticed nothing");
    assert!(mesh.lock(0).requests().await.is_err());
    assert!(mesh.lock(0).try_lock(LockMode::Exclusive).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn membership_report_replaces_a_dead_leader() {
    let mut mesh = Mesh::of_homes(6, 0).await;
    mesh.kill(0).await;
    sleep(Duration::from_millis(6_500)).await;
    assert!(mesh.group_leader().is_some());
    sleep(SETTLING).await;
    assert!(mesh.is_quiet(), "a dead voter does not keep the group awake");
    mesh.start(0);
    sleep(Duration::from_secs(60)).await;
    assert!(mesh.group_leader() == Some(0) && mesh.is_quiet());
    assert!(mesh.hosts.iter().all(|host| host.status().unwrap().silent.is_empty()));
}

#[tokio::test(start_paused = true)]
async fn missing_quiet_heartbeat_replaces_the_leader() {
    let mesh = Mesh::of_homes(7, 0).await;
    mesh.network.partition_sides(&[mesh.node(0).me()], &[mesh.node(1).me(), mesh.node(2).me()]);
    sleep(Duration::from_secs(365)).await;
    assert!(mesh.hosts[1..].iter().any(|host| host.member().unwrap().is_leader()));
}

#[tokio::test(start_paused = true)]
async fn dead_voter_of_a_quiet_group_is_replaced() {
    let mut mesh = Mesh::of_homes(8, 1).await;
    sleep(Duration::from_secs(200)).await;
    mesh.kill(2).await;
    mesh.until_voters(&[0, 1, 3]).await;
}

#[tokio::test(start_paused = true)]
async fn relayed_and_metered_nodes_vote_only_if_no_other_can() {
    for kind in ["relayed", "metered"] {
        let mut mesh = Mesh::of_homes(9, 0).await;
        let van = NetworkInfo::from_tag(&format!("private {kind} site=198.51.100.40"));
        mesh.membership.roster.lock().networks.insert(mesh.node(1).me(), van);
        sleep(SETTLING).await;
        assert!(votes(&mesh.hosts[1]), "{kind}");
        mesh.add(CoordinationConfig::default());
        mesh.locate(3, "private site=198.51.100.3");
        mesh.until_voters(&[0, 2, 3]).await;
        sleep(SETTLING).await;
        assert!(mesh.is_quiet(), "{kind}: a learner does not keep the group awake");
    }
}

#[tokio::test(start_paused = true)]
async fn quiet_leader_hands_over_when_it_stops() {
    let mut mesh = Mesh::of_homes(11, 0).await;
    mesh.stop(0).await;
    sleep(Duration::from_millis(50)).await;
    assert!(mesh.group_leader().is_some());
}

#[tokio::test(start_paused = true)]
async fn operator_removes_and_readmits_a_voter_of_a_quiet_group() {
    let mesh = Mesh::of_homes(12, 1).await;
    let node = mesh.node(2).me();
    mesh.node(0).manage(&Realm::default(), Manage::Remove(node)).await.unwrap();
    mesh.until_voters(&[0, 1, 3]).await;
    sleep(SETTLING).await;
    assert!(mesh.is_quiet() && mesh.hosts[2].member().is_none());
    mesh.node(0).manage(&Realm::default(), Manage::Add(node)).await.unwrap();
    mesh.until_voters(&[0, 1, 2, 3]).await;
    assert_eq!(mesh.node(0).members()[0].with_objects(|objects| objects.dismissed().count()), 0);
}

#[tokio::test(start_paused = true)]
async fn group_on_a_lan_stays_awake() {
    let mesh = Mesh::founded(10, 2).await;
    sleep(SETTLING).await;
    assert!((0..3).all(|at| !mesh.node(at).members()[0].is_quiet()));
}
