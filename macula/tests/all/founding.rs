//! A first node that restarts without its data.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use macula::Node;
use macula::coordination::{FencingToken, LockMode, LogOffset};
use macula::testing::{Injected, MemoryNetwork};
use macula_testkit::{in_time, reserve_addr};
use macula_transport::TokioClock;
use tokio::time::{Instant, sleep};

use crate::support::{addr_of, wait_for_members};

const ELECTION: &str = "matchmaking";

fn leads(node: &Node) -> bool {
    node.election(ELECTION).unwrap().is_leader()
}

#[tokio::test(start_paused = true)]
async fn first_election_of_a_lone_node_is_prompt() {
    let node = Node::builder().in_memory(&MemoryNetwork::new(1)).start().await.unwrap();
    let begun = Instant::now();
    node.election(ELECTION).unwrap().campaign("first").await.unwrap();
    assert!(begun.elapsed() < Duration::from_millis(200), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn wait_for_an_earlier_mesh_does_not_count_towards_timeouts() {
    let builder = Node::builder().listen("10.9.0.1:4000").in_memory(&MemoryNetwork::new(1));
    let node = builder.start().await.unwrap();
    let begun = Instant::now();
    let lock = node.lock("inventory").unwrap();
    let (waited, tried) =
        tokio::join!(lock.acquire_shared(Duration::from_millis(500)), lock.try_lock(LockMode::Shared));
    assert!(waited.unwrap().is_held() && tried.unwrap().is_held());
    assert_eq!(begun.elapsed().as_secs(), 5);
}

#[derive(Clone, Copy, Debug)]
enum Stop {
    Shutdown,
    /// Closes the connections without leaving the mesh.
    Drop,
    Crash,
}

/// Candidates that have joined through a first node without a data directory.
struct Mesh {
    network: MemoryNetwork,
    first: Node,
    others: Vec<Node>,
}

impl Mesh {
    /// Starts the first node and `others` more, of which three keep their data in `folder`.
    async fn start(others: usize, folder: Option<&Path>) -> Self {
        let network = MemoryNetwork::new(2);
        let first = Node::builder().in_memory(&network).start().await.unwrap();
        first.election(ELECTION).unwrap().campaign("first").await.unwrap();
        let mut nodes = Vec::new();
        for number in 0..others {
            let mut builder = Node::builder().in_memory(&network).seed(&addr_of(&first));
            // Even the longest gap between two probes of the first node is then well within its wait.
            builder = builder.set("membership.protocol_period", "500ms");
            if let Some(folder) = folder.filter(|_| number < 3) {
                builder = builder.data_dir(folder.join(number.to_string()));
            }
            let node = builder.start().await.unwrap();
            node.election(ELECTION).unwrap().campaign("other").await.unwrap();
            nodes.push(node);
        }
        wait_for_members(&nodes.iter().chain([&first]).collect::<Vec<_>>()).await;
        sleep(Duration::from_secs(8)).await;
        Self { network, first, others: nodes }
    }

    async fn restart_first(&mut self, stop: Stop, absence: Duration) {
        let seed = addr_of(&self.first);
        let closed = self.first.closed();
        let first = std::mem::replace(&mut self.first, self.others[0].clone());
        match stop {
            Stop::Shutdown => first.shutdown().await,
            Stop::Drop => {}
            Stop::Crash => self.network.crash(first.node_id()),
        }
        drop(first);
        closed.cancelled().await;
        sleep(absence).await;
        self.first = Node::builder().listen(&seed).in_memory(&self.network).start().await.unwrap();
    }

    fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.others.iter().chain([&self.first])
    }

    /// Runs `work`, and asserts that there is at most one leader meanwhile.
    async fn with_one_leader<T>(&self, work: impl Future<Output = T>) -> T {
        let watch = async {
            while self.nodes().filter(|node| leads(node)).count() <= 1 {
                sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::select! {
            biased;
            () = watch => panic!("two nodes lead"),
            output = work => output,
        }
    }

    async fn shut_down(&self) {
        for node in self.nodes() {
            node.shutdown().await;
        }
    }
}

async fn next_token(node: &Node) -> FencingToken {
    let guard = node.lock("inventory").unwrap().acquire(Duration::from_secs(10)).await.unwrap();
    let token = guard.token();
    guard.release().await.unwrap();
    token
}

async fn assert_first_node_returns_to_its_group(others: usize, stop: Stop, absence: Duration) {
    let folder = tempfile::tempdir().unwrap();
    let mut mesh = Mesh::start(others, Some(folder.path())).await;
    mesh.first.log("moves").unwrap().append("e4").await.unwrap();
    let before = next_token(&mesh.first).await;
    mesh.restart_first(stop, absence).await;

    let use_at_once = async {
        let campaign = mesh.first.election(ELECTION).unwrap().campaign("first");
        let append = mesh.first.log("moves").unwrap().append("e5");
        let (campaign, offset, token) = tokio::join!(campaign, append, next_token(&mesh.first));
        campaign.unwrap();
        assert_eq!(offset.unwrap(), LogOffset(1), "after {stop:?}");
        assert!(token > before);
        sleep(Duration::from_secs(2)).await;
    };
    mesh.with_one_leader(use_at_once).await;
    assert!(mesh.others.iter().any(leads));
    mesh.shut_down().await;
}

#[tokio::test(start_paused = true)]
async fn first_node_that_restarts_at_once_grants_nothing_outside_its_group() {
    for stop in [Stop::Shutdown, Stop::Drop] {
        assert_first_node_returns_to_its_group(3, stop, Duration::ZERO).await;
    }
}

#[tokio::test(start_paused = true)]
async fn first_node_that_returns_later_grants_nothing_outside_its_group() {
    // Six members are too many for the loss of one to look like a partition.
    assert_first_node_returns_to_its_group(6, Stop::Crash, Duration::from_secs(15)).await;
}

#[tokio::test(start_paused = true)]
async fn tokens_keep_growing_if_the_group_has_ended_with_the_first_node() {
    for stop in [Stop::Shutdown, Stop::Drop] {
        let mut mesh = Mesh::start(2, None).await;
        let before = next_token(&mesh.others[0]).await;
        mesh.restart_first(stop, Duration::ZERO).await;
        let use_at_once = async {
            // The others may report the old group until they know that its voter is dead.
            let _ = mesh.first.election(ELECTION).unwrap().campaign("first").await;
            sleep(Duration::from_secs(10)).await;
            assert!(next_token(&mesh.others[0]).await > before);
        };
        mesh.with_one_leader(use_at_once).await;
        assert!(mesh.nodes().any(leads));
        mesh.shut_down().await;
    }
}

#[tokio::test(start_paused = true)]
async fn first_node_founds_no_group_while_a_voter_with_a_disk_is_cut_off() {
    let folder = tempfile::tempdir().unwrap();
    let network = MemoryNetwork::new(3);
    let voter = Node::builder().in_memory(&network).data_dir(folder.path()).start().await.unwrap();
    voter.election(ELECTION).unwrap().campaign("voter").await.unwrap();
    let first = Node::builder().listen("10.9.0.1:4000").in_memory(&network).start().await.unwrap();
    voter.join(&addr_of(&first)).await.unwrap();
    first.election(ELECTION).unwrap().campaign("first").await.unwrap();

    network.partition_sides(&[first.node_id()], &[voter.node_id()]);
    let mesh = Mesh { network, first, others: vec![voter] };
    mesh.with_one_leader(sleep(Duration::from_secs(30))).await;
    assert!(mesh.first.members().len() == 1 && leads(&mesh.others[0]));
    mesh.shut_down().await;
}

#[tokio::test(start_paused = true)]
async fn group_of_a_first_node_that_was_cut_off_yields() {
    let folder = tempfile::tempdir().unwrap();
    let mut mesh = Mesh::start(3, Some(folder.path())).await;
    mesh.restart_first(Stop::Shutdown, Duration::from_secs(3)).await;
    let others: Vec<_> = mesh.others.iter().map(Node::node_id).collect();
    mesh.network.partition_sides(&[mesh.first.node_id()], &others);
    let leader = mesh.others.iter().find(|node| leads(node)).unwrap();
    let election = mesh.first.election(ELECTION).unwrap();
    election.campaign("first").await.unwrap();

    mesh.network.heal_all();
    wait_for_members(&mesh.nodes().collect::<Vec<_>>()).await;
    sleep(Duration::from_secs(1)).await;
    assert!(leads(leader) && !leads(&mesh.first));
    assert_eq!(election.get_leader().await.unwrap().unwrap().owner, leader.node_id());
    mesh.shut_down().await;
}

#[test]
fn killed_first_node_is_replaced_before_it_is_declared_dead() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let seed = reserve_addr().to_string();
    let process = runtime();
    let builder = || Node::builder().set("membership.suspect_timeout", "10m");
    let (killed, member, before) = process.block_on(async {
        let first = builder().listen(&seed).on_this_runtime().start().await.unwrap();
        let member = builder().listen("127.0.0.1:0").seed(&seed).start().await.unwrap();
        in_time("the member joins", member.arrived()).await;
        let before = next_token(&member).await;
        (first, member, before)
    });
    // Without its runtime, the node cannot close its connections.
    drop(process);
    drop(killed);
    runtime().block_on(async {
        let first = builder().listen(&seed).start().await.unwrap();
        in_time("the member dials its seed", first.joined()).await.unwrap();
        assert!(next_token(&first).await > before);
        member.shutdown().await;
    });
}

#[tokio::test(start_paused = true)]
async fn tokens_keep_growing_among_expected_founders_without_disks() {
    let network = MemoryNetwork::new(3);
    let clock = Arc::new(TokioClock::default());
    let start = async |number: usize| {
        // The system's date stands still while the paused clock advances.
        let injected = Injected { boot_clock: Some(clock.clone()), ..Injected::default() };
        let builder = Node::builder()
            .injected(injected)
            .in_memory(&network)
            .listen(&format!("10.9.0.{}:4000", number + 1));
        let builder = builder.seed(&format!("10.9.0.{}:4000", (number + 1) % 3 + 1));
        builder.set("platform.founders_expected", "3").start().await.unwrap()
    };
    let mut nodes = [start(0).await, start(1).await, start(2).await];
    sleep(Duration::from_secs(10)).await;
    let earlier = next_token(&nodes[0]).await;
    let founder = (0..3).min_by_key(|at| nodes[*at].node_id()).unwrap();
    nodes[founder].shutdown().await;
    nodes[founder] = start(founder).await;
    sleep(Duration::from_secs(20)).await;
    assert!(next_token(&nodes[(founder + 1) % 3]).await > earlier);
}

#[tokio::test(start_paused = true)]
async fn longest_duration_works_as_a_timeout() {
    let network = MemoryNetwork::new(4);
    let first = Node::builder().in_memory(&network).start().await.unwrap();
    let node = Node::builder().in_memory(&network).seed(&addr_of(&first)).start().await.unwrap();
    wait_for_members(&[&first, &node]).await;
    let mut subscription = first.subscribe("news").await.unwrap();
    tokio::spawn(async move { while subscription.recv().await.is_some() {} });
    let _echo = first.register("echo", |_| async { macula::reply("text") }).await.unwrap();
    sleep(Duration::from_secs(1)).await;

    assert!(node.lock("inventory").unwrap().acquire(Duration::MAX).await.unwrap().is_held());
    let message = || macula::Publish::new("news", "text").unwrap().wait(Duration::MAX);
    in_time("sending", node.publish_with(message())).await.unwrap();
    assert!(
        in_time("the acknowledgement", node.publish_acknowledged(message(), Duration::MAX))
            .await
            .unwrap()
            .is_complete()
    );
    node.call_with(macula::rpc::CallRequest::new("echo".parse().unwrap()).timeout(Duration::MAX))
        .await
        .unwrap();
}

/// Starts a node at the address `number`, which is the seed of the one before it.
async fn in_ring(network: &MemoryNetwork, number: usize, expected: usize, folder: Option<&Path>) -> Node {
    let address = |number: usize| format!("10.9.0.{}:4000", number % 3 + 1);
    let mut builder = Node::builder().in_memory(network).listen(&address(number)).seed(&address(number + 1));
    if let Some(folder) = folder {
        builder = builder.data_dir(folder);
    }
    builder.set("platform.founders_expected", expected.to_string()).start().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn only_expected_founder_without_a_disk_returns_to_its_group() {
    let network = MemoryNetwork::new(5);
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let first = in_ring(&network, 0, 1, None).await;
    let second = in_ring(&network, 1, 0, Some(folders[0].path())).await;
    let third = in_ring(&network, 2, 0, Some(folders[1].path())).await;
    let mut mesh = Mesh { network, first, others: vec![second, third] };
    sleep(Duration::from_secs(10)).await;
    mesh.others[0].election(ELECTION).unwrap().campaign("other").await.unwrap();
    sleep(Duration::from_secs(10)).await;

    mesh.first.shutdown().await;
    mesh.first = in_ring(&mesh.network, 0, 1, None).await;
    let use_at_once = async {
        let _ = mesh.first.election(ELECTION).unwrap().campaign("first").await;
        sleep(Duration::from_secs(10)).await;
    };
    mesh.with_one_leader(use_at_once).await;
    assert!(leads(&mesh.others[0]));
    mesh.shut_down().await;
}

#[tokio::test(start_paused = true)]
async fn only_node_with_a_disk_follows_the_new_group_of_a_first_node_without_one() {
    let folder = tempfile::tempdir().unwrap();
    let mut mesh = Mesh::start(1, Some(folder.path())).await;
    mesh.restart_first(Stop::Shutdown, Duration::ZERO).await;
    sleep(Duration::from_secs(10)).await;
    let earlier = next_token(&mesh.first).await;
    sleep(Duration::from_secs(10)).await;
    assert!(next_token(&mesh.others[0]).await > earlier);
    mesh.shut_down().await;
}

#[tokio::test(start_paused = true)]
async fn client_leaves_an_ended_group_whose_voter_it_has_never_met() {
    let folder = tempfile::tempdir().unwrap();
    let mut mesh = Mesh::start(1, Some(folder.path())).await;
    mesh.first.shutdown().await;
    // Only the learner remains to report the group, and it forgets the voter when it restarts.
    let learner = addr_of(&mesh.others[0]);
    mesh.others[0].shutdown().await;
    let builder = Node::builder().in_memory(&mesh.network).listen(&learner).seed(&addr_of(&mesh.first));
    mesh.others[0] = builder.data_dir(folder.path().join("0")).start().await.unwrap();
    let client = Node::builder().in_memory(&mesh.network).seed(&learner).start().await.unwrap();
    sleep(Duration::from_secs(2)).await;
    assert!(client.lock("inventory").unwrap().acquire(Duration::from_secs(2)).await.is_err());

    let builder = Node::builder().in_memory(&mesh.network).listen(&addr_of(&mesh.first));
    mesh.first = builder.start().await.unwrap();
    let earlier = next_token(&mesh.first).await;
    sleep(Duration::from_secs(60)).await;
    assert!(next_token(&client).await > earlier);
    mesh.shut_down().await;
}

#[tokio::test(start_paused = true)]
async fn expected_founder_with_a_disk_keeps_the_group_when_the_others_restart() {
    for with_disk in 0..3 {
        let network = MemoryNetwork::new(6);
        let folder = tempfile::tempdir().unwrap();
        let start = |number| in_ring(&network, number, 3, (number == with_disk).then(|| folder.path()));
        let mut nodes = [start(0).await, start(1).await, start(2).await];
        sleep(Duration::from_secs(10)).await;
        let mut token = next_token(&nodes[0]).await;
        for number in (0..3).filter(|number| *number != with_disk) {
            nodes[number].shutdown().await;
            nodes[number] = start(number).await;
            sleep(Duration::from_secs(20)).await;
            let earlier = std::mem::replace(&mut token, next_token(&nodes[number]).await);
            assert!(token > earlier);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn zero_timeout_takes_a_free_lock() {
    let node = Node::builder().in_memory(&MemoryNetwork::new(7)).start().await.unwrap();
    let lock = node.lock("inventory").unwrap();
    let _guard = lock.acquire(Duration::ZERO).await.unwrap();
    let refusal = lock.acquire(Duration::ZERO).await.unwrap_err();
    assert!(matches!(
        refusal,
        macula::Error::Coordination(macula::coordination::CoordinationError::Timeout(_))
    ));
}
