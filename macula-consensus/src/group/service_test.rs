//! Tests of complete nodes on the in-memory network, under paused time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Clock, Frame, NodeId, Realm, Timestamp, UnixMillis};
use macula_testkit::{RunningNode, scaled, wait_for_within};
use macula_transport::memory::{Faults, MemoryNetwork, MemoryRx, MemoryTransport, MemoryTx};
use macula_transport::{Inbound, LaneId, PeerEvent, TokioClock, Transport};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::*;
use crate::MemoryStore;
use crate::objects::limits::TTL_MIN;
use crate::objects::{FencingToken, GrantStatus, LockMode, LogOffset};
use crate::served::serve;

/// Timeout for each test step, in virtual time.
const TIMEOUT: Duration = Duration::from_secs(30);

type Node = Coordination<MemoryTransport, MemoryStore>;

struct Handler(Node);

impl Inbound<MemoryTransport> for Handler {
    fn on_peer(&self, _event: PeerEvent) {}
    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}
    async fn on_lane(&self, _from: NodeId, _lane: LaneId, _frame: Frame) {}
    async fn on_stream(&self, from: NodeId, first: Frame, tx: MemoryTx, rx: MemoryRx) {
        self.0.on_stream(from, first, tx, rx).await;
    }
}

#[path = "membership_test.rs"]
mod membership;

use membership::{FakeMembership, FakePeers};

/// A clock shared by all nodes, which tests can move forward.
#[derive(Clone, Default)]
struct JumpingClock {
    clock: TokioClock,
    ahead: Arc<Mutex<Duration>>,
}

impl Clock for JumpingClock {
    fn now(&self) -> Timestamp {
        self.clock.now() + *self.ahead.lock()
    }

    fn unix(&self) -> UnixMillis {
        self.clock.unix()
    }
}

struct TestHost {
    number: u8,
    config: CoordinationConfig,
    disk: MemoryStore,
    running: Option<RunningNode<Node>>,
}

struct Mesh {
    network: MemoryNetwork,
    clock: JumpingClock,
    membership: FakeMembership,
    hosts: Vec<TestHost>,
    /// Realms of the nodes started from now on.
    realms: Vec<Realm>,
    /// Seed, changed on every node start.
    draw: u64,
}

impl Mesh {
    fn new(seed: u64) -> Self {
        let network = MemoryNetwork::new(seed);
        network.set_faults(Faults::lan());
        Self {
            network,
            clock: JumpingClock::default(),
            membership: FakeMembership::default(),
            hosts: Vec::new(),
            realms: vec![Realm::default()],
            draw: seed,
        }
    }

    /// Starts one founder and `joining` further nodes.
    async fn founded(seed: u64, joining: u8) -> Self {
        let mut mesh = Self::new(seed);
        mesh.add(CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() });
        for _ in 0..joining {
            mesh.add(CoordinationConfig::default());
        }
        let voters = usize::from(joining + 1).min(3);
        mesh.until(|mesh| mesh.hosts.iter().any(|host| votes(host) && host.voters() == voters)).await;
        mesh
    }

    fn add(&mut self, config: CoordinationConfig) {
        let number = self.hosts.len() as u8 + 1;
        self.hosts.push(TestHost { number, config, disk: MemoryStore::default(), running: None });
        self.start(usize::from(number) - 1);
    }

    fn start(&mut self, at: usize) {
        self.start_idle(at);
        self.node(at).need();
    }

    /// Starts a node without triggering group discovery.
    fn start_idle(&mut self, at: usize) {
        self.draw += 1_000;
        let host = &mut self.hosts[at];
        let transport = self.network.node(host.number);
        let me = transport.local().id;
        self.network.introduce_all();
        {
            let mut membership = self.membership.roster.lock();
            membership.known.insert(me);
            membership.gone.remove(&me);
            membership.left.remove(&me);
        }
        let environment = CoordinationEnvironment {
            transport: transport.clone(),
            store: Arc::new(host.disk.clone()),
            peers: Arc::new(FakePeers { me, membership: self.membership.clone() }),
            clock: Arc::new(self.clock.clone()),
            gate: Arc::new(self.membership.clone()),
            seed: self.draw,
        };
        let node = Node::new(environment, self.realms.clone(), &host.config);
        let handler = Handler(node.clone());
        let layer = node.clone();
        let run = |stop| async move { layer.run(stop).await };
        host.running = Some(RunningNode::spawn(node, |stop| serve(transport, handler, stop), run));
    }

    /// Crashes a node. The failure detector notices five seconds later.
    async fn kill(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        let running = host.running.take().expect("the node should be running");
        self.network.crash(running.node.me());
        let node = running.kill(async |node: &Node| node.crash().await).await;
        host.disk.power_cut();
        let membership = self.membership.clone();
        let id = node.me();
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_secs(5)).await; // The failure detector's delay.
            membership.roster.lock().gone.insert(id);
        });
    }

    /// Stops a node gracefully.
    async fn stop(&mut self, at: usize) {
        self.hosts[at].running.take().expect("the node should be running").stop().await;
    }

    /// Waits for `condition`, and prints the status of all nodes if it times out.
    async fn until(&self, condition: impl Fn(&Self) -> bool) {
        let statuses =
            || self.hosts.iter().flat_map(|host| &host.running).map(|running| running.node.status());
        let check = async || if condition(self) { Ok(()) } else { Err(statuses().collect::<Vec<_>>()) };
        wait_for_within(TIMEOUT, "the expected state of the mesh", check).await;
    }

    async fn until_three_vote(&self) {
        self.until(|mesh| mesh.hosts.iter().all(|host| votes(host) && host.voters() == 3)).await;
    }

    /// Waits until node `at` sees at least `count` requests for the lock, including the holder's.
    async fn until_requested(&self, at: usize, count: usize) {
        wait_for_within(TIMEOUT, "the lock requests are queued", async || {
            let requests = self.lock(at).requests().await.unwrap().len();
            if requests >= count { Ok(()) } else { Err(requests) }
        })
        .await;
    }

    fn node(&self, at: usize) -> &Node {
        &self.hosts[at].running.as_ref().expect("the node should be running").node
    }

    fn election(&self, at: usize) -> Election<MemoryTransport, MemoryStore> {
        self.node(at).election(&Realm::default(), "matchmaking".parse().unwrap()).unwrap()
    }

    fn lock(&self, at: usize) -> Lock<MemoryTransport, MemoryStore> {
        self.node(at).lock(&Realm::default(), "inventory".parse().unwrap()).unwrap()
    }

    fn log(&self, at: usize) -> Log<MemoryTransport, MemoryStore> {
        self.node(at).log(&Realm::default(), "orders".parse().unwrap()).unwrap()
    }

    /// Returns the index of the group's leader.
    fn group_leader(&self) -> Option<usize> {
        let leads = |host: &TestHost| host.member().is_some_and(|member| member.is_leader());
        self.hosts.iter().position(leads)
    }
}

impl TestHost {
    fn status(&self) -> Option<RealmStatus> {
        self.running.as_ref()?.node.status().pop()
    }

    fn member(&self) -> Option<crate::GroupStatus> {
        self.status()?.member
    }

    fn voters(&self) -> usize {
        self.member().map_or(0, |member| member.voters.len())
    }
}

fn votes(host: &TestHost) -> bool {
    host.member().is_some_and(|member| member.voters.contains(&member.me) && !member.is_changing)
}

#[tokio::test(start_paused = true)]
async fn mesh_settles_on_three_voters_and_serves_clients() {
    let mesh = Mesh::founded(1, 4).await;
    mesh.until(|mesh| mesh.hosts.iter().filter(|host| votes(host)).count() == 3).await;
    let groups: BTreeSet<_> = mesh.hosts.iter().filter_map(|host| host.status()?.group).collect();
    assert_eq!(groups.len(), 1, "all know the same group");
    for at in 0..5 {
        let offset = mesh.log(at).append(format!("from {at}")).await.unwrap();
        assert_eq!(offset, LogOffset(at as u64), "node {at}");
    }
}

#[tokio::test(start_paused = true)]
async fn late_joiners_are_served_as_clients() {
    for seed in 20..22 {
        let mesh = Mesh::founded(seed, 4).await;
        let begun = Instant::now();
        // Keep appending until the surplus nodes have dropped their replicas.
        while begun.elapsed() < Duration::from_secs(3) {
            for at in 0..5 {
                let started = Instant::now();
                mesh.log(at).append("entry").await.unwrap();
                assert!(
                    started.elapsed() < Duration::from_millis(500),
                    "seed {seed}, node {at}: {:?}",
                    started.elapsed()
                );
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn election_fails_over_when_the_leader_dies() {
    let mut mesh = Mesh::founded(3, 3).await;
    for at in 0..4 {
        let grant_status = mesh.election(at).campaign(Bytes::from(format!("node {at}"))).await.unwrap();
        match at {
            0 => assert!(matches!(grant_status, GrantStatus::Granted(_))),
            _ => assert_eq!(grant_status, GrantStatus::Waiting { ahead: at as u64 - 1 }),
        }
    }
    let elections: Vec<_> = (0..4).map(|at| mesh.election(at)).collect();
    mesh.until(|_| elections[0].is_leader()).await;
    let first = elections[0].token().unwrap();
    assert_eq!(elections[3].get_members().await.unwrap().len(), 4);
    // Failover happens shortly after the dead leader's lease expires, and not before.
    mesh.kill(0).await;
    let died = Instant::now();
    mesh.until(|_| elections[1..].iter().any(Election::is_leader)).await;
    let took = died.elapsed();
    assert!(took >= Duration::from_millis(650) && took <= Duration::from_millis(2_000), "{took:?}");
    assert!(elections[1].is_leader(), "candidates are served in order");
    assert!(elections[1].token().unwrap() > first);
    let leader = elections[3].get_leader().await.unwrap().unwrap();
    assert_eq!(leader.value, Bytes::from("node 1"));
}

/// Short leases need replies sooner than the regular heartbeats would provide.
#[tokio::test(start_paused = true)]
async fn short_leases_stay_valid_on_a_live_node() {
    let mut mesh = Mesh::founded(5, 2).await;
    mesh.add(CoordinationConfig { session_ttl: TTL_MIN, ..CoordinationConfig::default() });
    let election = mesh.election(3);
    election.campaign(Bytes::new()).await.unwrap();
    mesh.until(|_| election.is_leader()).await;
    for _ in 0..3_000 {
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert!(election.is_leader());
    }
}

#[tokio::test(start_paused = true)]
async fn resignation_hands_over_immediately() {
    let mesh = Mesh::founded(4, 2).await;
    let elections: Vec<_> = (0..3).map(|at| mesh.election(at)).collect();
    for election in &elections {
        election.campaign(Bytes::new()).await.unwrap();
    }
    mesh.until(|_| elections[0].is_leader()).await;
    let heard = Arc::new(Mutex::new(Vec::new()));
    let noted = heard.clone();
    let callback =
        elections[1].register_callback(move |view| noted.lock().push((view.is_leader, Instant::now())));
    let begun = Instant::now();
    elections[0].resign().await.unwrap();
    assert!(!elections[0].is_leader());
    mesh.until(|_| heard.lock().last().is_some_and(|(leads, _)| *leads)).await;
    let took = heard.lock().last().unwrap().1 - begun;
    assert!(took <= Duration::from_millis(50), "{took:?}");
    elections[0].campaign(Bytes::new()).await.unwrap();
    assert!(!elections[0].is_leader(), "it rejoins at the back of the queue");
    elections[1].resign().await.unwrap();
    mesh.until(|_| elections[2].is_leader()).await;
    elections[2].resign().await.unwrap();
    mesh.until(|_| elections[0].is_leader()).await;
    assert!(elections[1].unregister_callback(callback));
    assert!(!elections[1].unregister_callback(callback));
}

#[tokio::test(start_paused = true)]
async fn lock_is_fair_and_released_with_its_session() {
    let mut mesh = Mesh::founded(5, 3).await;
    let guard = mesh.lock(3).acquire(TIMEOUT).await.unwrap();
    assert!(guard.is_held());
    let busy = mesh.lock(1).try_lock(LockMode::Exclusive).await;
    assert!(matches!(busy, Err(CoordinationError::Busy)));
    let late = mesh.lock(1).acquire(Duration::from_millis(300)).await;
    assert!(matches!(late, Err(CoordinationError::Timeout(_))));
    let waiting: Vec<_> = (0..2)
        .map(|at| {
            let lock = mesh.lock(at);
            tokio::spawn(async move { lock.acquire(TIMEOUT).await.map(|guard| guard.token()) })
        })
        .collect();
    mesh.until(|mesh| mesh.node(0).status()[0].member.is_some()).await;
    mesh.until_requested(2, 3).await;
    let token = guard.token();
    // When the holder dies, the lock passes to the waiters.
    let lock = mesh.lock(3);
    drop(lock);
    mesh.kill(3).await;
    for waiter in waiting {
        assert!(waiter.await.unwrap().unwrap() > token);
    }
    guard.lost().await;
    assert!(!guard.is_held());
    let shared = mesh.lock(0).acquire_shared(TIMEOUT).await.unwrap();
    let also = mesh.lock(1).acquire_shared(TIMEOUT).await.unwrap();
    assert!(shared.is_held() && also.is_held());
    shared.release().await.unwrap();
    also.release().await.unwrap();
    drop(mesh.lock(2).try_lock(LockMode::Exclusive).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn tail_delivers_each_entry_once_across_failover() {
    let mut mesh = Mesh::founded(6, 3).await;
    mesh.until(|mesh| mesh.hosts.iter().filter(|host| votes(host)).count() == 3).await;
    let client = (0..4).find(|at| !votes(&mesh.hosts[*at])).unwrap();
    let mut tail = mesh.log(client).tail(LogOffset(0));
    let reading = tokio::spawn(async move {
        let mut entries = Vec::new();
        while entries.len() < 60 {
            match tail.next().await {
                Ok(entry) => entries.push(entry.entry),
                Err(CoordinationError::Unavailable { .. }) => {}
                Err(other) => panic!("{other}"),
            }
        }
        entries
    });
    let log = mesh.log(client);
    for number in 0..60 {
        if number == 20 {
            let leader = mesh.group_leader().unwrap();
            mesh.kill(leader).await;
            log.append(format!("entry {number}")).await.unwrap();
            mesh.start(leader);
            continue;
        }
        log.append(format!("entry {number}")).await.unwrap();
    }
    let expected: Vec<_> = (0..60).map(|number| Bytes::from(format!("entry {number}"))).collect();
    assert_eq!(reading.await.unwrap(), expected);
}

#[tokio::test(start_paused = true)]
async fn rival_groups_are_detected_and_one_can_be_abandoned() {
    let mut mesh = Mesh::new(7);
    let ids: Vec<_> = (1..=2u8).map(|number| mesh.network.node(number).local().id).collect();
    mesh.network.partition(ids[0], ids[1]);
    for _ in 0..2 {
        mesh.add(CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() });
    }
    mesh.until(|mesh| mesh.hosts.iter().all(|host| host.status().unwrap().group.is_some())).await;
    mesh.log(0).append("kept").await.unwrap();
    mesh.log(1).append("given up").await.unwrap();
    mesh.network.heal_all();
    mesh.until(|mesh| mesh.hosts.iter().all(|host| host.status().unwrap().foreign.is_some())).await;
    let groups: Vec<_> = mesh.hosts.iter().map(|host| host.status().unwrap().group.unwrap()).collect();
    assert_ne!(groups[0], groups[1]);
    let mut tail = mesh.log(1).tail(LogOffset(0));
    assert_eq!(tail.next().await.unwrap().entry, Bytes::from("given up"));
    let mut before = FencingToken::default();
    for _ in 0..20 {
        before = mesh.lock(1).acquire(TIMEOUT).await.unwrap().token();
    }
    assert_eq!(mesh.node(1).abandon(&Realm::default()).await.unwrap(), groups[1]);
    mesh.until(|mesh| mesh.hosts[1].status().unwrap().group == Some(groups[0])).await;
    let page = mesh.log(1).read(LogOffset(0)).await.unwrap();
    assert_eq!(page.entries[0].entry, Bytes::from("kept"));
    let replaced = tail.next().await;
    assert!(
        matches!(replaced, Err(CoordinationError::LogRewound { from: LogOffset(0), .. })),
        "{replaced:?}"
    );
    assert_eq!(tail.next().await.unwrap().entry, Bytes::from("kept"));
    // Resources may have seen the abandoned group's tokens, so new ones must be larger.
    for at in 0..2 {
        let token = mesh.lock(at).acquire(TIMEOUT).await.unwrap().token();
        assert!(token > before, "{token} after {before}");
        before = token;
    }
}

#[tokio::test(start_paused = true)]
async fn voter_without_its_disk_rejoins_with_a_new_id() {
    let mut mesh = Mesh::founded(8, 2).await;
    mesh.until(|mesh| mesh.hosts.iter().filter(|host| votes(host)).count() == 3).await;
    mesh.log(0).append("before").await.unwrap();
    let lost = (0..3).find(|at| mesh.group_leader() != Some(*at) && *at != 0).unwrap();
    let before = mesh.hosts[lost].member().unwrap().me;
    mesh.kill(lost).await;
    mesh.hosts[lost].disk = MemoryStore::default();
    mesh.start(lost);
    mesh.until(|mesh| votes(&mesh.hosts[lost])).await;
    let after = mesh.hosts[lost].member().unwrap();
    assert_eq!(after.me.node, before.node);
    assert_ne!(after.me.storage, before.storage);
    assert!(!after.voters.contains(&before));
    assert_eq!(after.voters.len(), 3);
    mesh.log(lost).append("after").await.unwrap();
}

/// A restarted member that did not know its voters would assume that it was never admitted, and would delete
/// its replica if the group was recovered without it.
#[tokio::test(start_paused = true)]
async fn restarted_member_knows_its_voters_immediately() {
    let mut mesh = Mesh::founded(49, 0).await;
    let before = mesh.hosts[0].member().unwrap();
    mesh.kill(0).await;
    let transport = mesh.network.node(1);
    let disk = Arc::new(mesh.hosts[0].disk.clone());
    let timing = crate::Timing::LAN;
    let group = crate::Group::open(before.group, before.me, transport, disk, timing).await.unwrap();
    let status = group.status();
    assert_eq!((status.voters, status.last.is_some()), ([before.me].into(), true));
    group.stop().await;
}

#[tokio::test(start_paused = true)]
async fn graceful_stop_hands_over_elections() {
    let mut mesh = Mesh::founded(9, 2).await;
    mesh.until(|mesh| mesh.hosts.iter().filter(|host| votes(host)).count() == 3).await;
    let leader = mesh.group_leader().unwrap();
    let other = (leader + 1) % 3;
    mesh.election(leader).campaign(Bytes::new()).await.unwrap();
    let election = mesh.election(other);
    election.campaign(Bytes::new()).await.unwrap();
    let begun = Instant::now();
    let stopping = mesh.stop(leader);
    stopping.await;
    mesh.until(|_| election.is_leader()).await;
    assert!(begun.elapsed() <= Duration::from_millis(300), "{:?}", begun.elapsed());
    mesh.log(other).append("goes on").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn graceful_leader_stop_barely_delays_writes() {
    // Use many seeds, since a retry goes to the stopping leader only in some runs.
    for seed in 40..scaled(44, 52) {
        let mut mesh = Mesh::founded(seed, 3).await;
        mesh.until(|mesh| mesh.hosts.iter().filter(|host| votes(host)).count() == 3).await;
        let client = mesh.hosts.iter().position(|host| !votes(host)).unwrap();
        let log = mesh.log(client);
        let longest = tokio::spawn(async move {
            let mut longest = Duration::ZERO;
            for _ in 0..40 {
                let begun = Instant::now();
                log.append("goes on").await.unwrap();
                longest = longest.max(begun.elapsed());
            }
            longest
        });
        let leader = mesh.group_leader().unwrap();
        tokio::time::sleep(Duration::from_millis(30 + seed % 7)).await;
        mesh.stop(leader).await;
        let longest = longest.await.unwrap();
        assert!(longest <= Duration::from_millis(50), "seed {seed}: {longest:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn at_most_one_leader_under_repeated_partitions() {
    for seed in 20..22 {
        let mesh = Mesh::founded(seed, 3).await;
        let elections: Vec<_> = (0..4).map(|at| mesh.election(at)).collect();
        for election in &elections {
            election.campaign(Bytes::new()).await.unwrap();
        }
        let ids: Vec<_> = (0..4).map(|at| mesh.node(at).me()).collect();
        let mut changes = 0;
        let mut last = None;
        for step in 0..2_400u32 {
            if step % 600 == 100 {
                let cut = ids[(step / 600) as usize % 4];
                let others: Vec<_> = ids.iter().filter(|id| **id != cut).copied().collect();
                mesh.network.partition_sides(&[cut], &others);
            }
            if step % 600 == 400 {
                mesh.network.heal_all();
            }
            let leaders: Vec<_> = elections.iter().filter_map(Election::token).collect();
            assert!(leaders.len() <= 1, "seed {seed}, step {step}: {leaders:?}");
            if let Some(token) = leaders.first() {
                assert!(last.is_none_or(|last| last <= *token), "tokens only grow");
                changes += u32::from(last != Some(*token));
                last = Some(*token);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(changes >= 2, "seed {seed}: the leader changed {changes} times only");
    }
}

#[path = "trouble_test.rs"]
mod trouble;

#[path = "wire/forwarding_test.rs"]
mod forwarding;

#[path = "manage_test.rs"]
mod managing;

#[path = "session/leave_test.rs"]
mod leaving;

#[path = "member/recover_test.rs"]
mod recovery;

#[path = "member/founding_test.rs"]
mod founding;

#[path = "member/yielding_test.rs"]
mod yielding;

#[path = "member/former_test.rs"]
mod former;

#[path = "admin_test.rs"]
mod administration;

#[path = "sites_test.rs"]
mod sites;

#[path = "admission_test.rs"]
mod admission;

#[path = "queue_test.rs"]
mod queues;

#[path = "quiet_test.rs"]
mod quiet;
