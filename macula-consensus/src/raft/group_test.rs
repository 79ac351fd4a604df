//! Tests of multi-member groups on the in-memory network, under paused time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Frame, NodeId, UnixMillis};
use macula_testkit::{RunningNode, wait_for_within};
use macula_transport::memory::{Faults, MemoryConfig, MemoryNetwork, MemoryRx, MemoryTransport, MemoryTx};
use macula_transport::{Inbound, LaneId, PeerEvent, Transport};

use super::{Group, GroupError, GroupStatus, Timing, VoterId};
use crate::objects::{Answer, Command, LogName, LogOffset, Nonce, Request, WriterId, WriterSequence};
use crate::served::serve;
use crate::{GroupId, MemoryFaults, MemoryStore};

const GROUP: GroupId = GroupId(0xfeed);
const LOG: &str = "orders";

/// Timeout for each test step, in virtual time.
const TIMEOUT: Duration = Duration::from_secs(20);

struct Handler(Group<MemoryStore>);

impl Inbound<MemoryTransport> for Handler {
    fn on_peer(&self, _event: PeerEvent) {}
    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}
    async fn on_lane(&self, _from: NodeId, _lane: LaneId, _frame: Frame) {}
    async fn on_stream(&self, from: NodeId, first: Frame, tx: MemoryTx, rx: MemoryRx) {
        self.0.serve(from, first, tx, rx).await;
    }
}

/// A member whose disk survives restarts.
struct Member {
    number: u8,
    storage: u64,
    disk: MemoryStore,
    running: Option<RunningNode<Group<MemoryStore>>>,
}

struct Mesh {
    network: MemoryNetwork,
    members: Vec<Member>,
}

impl Member {
    fn group(&self) -> &Group<MemoryStore> {
        &self.running.as_ref().expect("the member runs").node
    }

    fn node(&self) -> NodeId {
        self.group().me().node
    }
}

impl Mesh {
    /// Starts `count` connected members without founding a group.
    async fn new(seed: u64, count: u8) -> Self {
        let network = MemoryNetwork::new(seed);
        network.set_faults(Faults::lan());
        let members = (1..=count)
            .map(|number| Member { number, storage: 1, disk: MemoryStore::default(), running: None })
            .collect();
        let mut mesh = Self { network, members };
        for at in 0..usize::from(count) {
            mesh.start(at).await;
        }
        mesh
    }

    /// Founds a group of `count` voters and waits for a leader.
    async fn founded(seed: u64, count: u8) -> Self {
        let mesh = Self::new(seed, count).await;
        let voters = mesh.members.iter().map(|member| member.group().me()).collect();
        mesh.members[0].group().found(voters).await.unwrap();
        mesh.leader().await;
        mesh
    }

    async fn start(&mut self, at: usize) {
        let member = &mut self.members[at];
        // A short dial timeout mimics the port-unreachable reply for a dead process.
        let config = MemoryConfig { dial_timeout: Duration::from_millis(20), ..member.number.into() };
        let transport = self.network.node(config);
        let me = VoterId { node: transport.local().id, storage: member.storage };
        self.network.introduce_all();
        let store = Arc::new(member.disk.clone());
        let group = Group::open(GROUP, me, transport.clone(), store, Timing::LAN).await.unwrap();
        let handler = Handler(group.clone());
        // The group spawns its own tasks.
        member.running =
            Some(RunningNode::spawn(group, |stop| serve(transport, handler, stop), |_| async {}));
    }

    /// Crashes a member, losing its unsynced writes.
    async fn kill(&mut self, at: usize) {
        let member = &mut self.members[at];
        let running = member.running.take().expect("the member runs");
        self.network.crash(running.node.me().node);
        running.kill(async |group: &Group<MemoryStore>| group.stop().await).await;
        member.disk.power_cut();
    }

    fn running(&self) -> impl Iterator<Item = (usize, &Member)> {
        self.members.iter().enumerate().filter(|(_, member)| member.running.is_some())
    }

    /// Waits for a leader with a quorum and returns its index.
    async fn leader(&self) -> usize {
        self.leader_among(&self.running().map(|(at, _)| at).collect::<Vec<_>>()).await
    }

    async fn leader_among(&self, among: &[usize]) -> usize {
        wait_for_within(TIMEOUT, "a leader is elected", async || {
            for at in among {
                let group = self.members[*at].group();
                if group.status().is_leader() && group.read_barrier().await.is_ok() {
                    return Ok(*at);
                }
            }
            Err("no leader has a quorum")
        })
        .await
    }

    async fn all_have(&self, applied: u64) {
        for (_, member) in self.running() {
            let there = member.group().wait_until(TIMEOUT, |status| status.applied >= Some(applied)).await;
            assert!(
                there.is_some(),
                "member {} does not catch up: {:?}",
                member.number,
                member.group().status()
            );
        }
    }
}

fn client_command(by: NodeId, request: Request) -> Command {
    Command::Asked { by, stamp: UnixMillis(1_000), request }
}

fn log_name() -> LogName {
    LOG.parse().unwrap()
}

#[tokio::test(start_paused = true)]
async fn heartbeats_are_no_role_changes() {
    let mesh = Mesh::founded(1, 3).await;
    let follower = mesh.members[(mesh.leader().await + 1) % 3].group();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut roles = follower.roles();
    assert!(tokio::time::timeout(Duration::from_secs(1), roles.changed()).await.is_err());
}

/// The engine's own election timer would campaign without a pre-vote.
#[tokio::test(start_paused = true)]
async fn follower_keeps_its_term_through_a_long_partition() {
    let mesh = Mesh::founded(2, 3).await;
    let leader = mesh.leader().await;
    let [one, other] = [1, 2].map(|step| &mesh.members[(leader + step) % 3]);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let term = one.group().status().term;
    mesh.network.partition_sides(&[one.node()], &[other.node(), mesh.members[leader].node()]);
    tokio::time::sleep(TIMEOUT).await;
    assert_eq!(one.group().status().term, term);
}

/// A client that appends numbered entries, retrying each until it is acknowledged.
struct Appender {
    by: NodeId,
    writer: WriterId,
    sequence: u64,
}

impl Appender {
    async fn open(mesh: &Mesh) -> Self {
        let by = mesh.members[0].group().me().node;
        let request = Request::OpenWriter { log: log_name(), nonce: Nonce(7) };
        match Self::insist(mesh, &client_command(by, request)).await {
            Answer::WriterOpened { writer, .. } => Self { by, writer, sequence: 0 },
            other => panic!("{other:?}"),
        }
    }

    /// Proposes a command on the current leader until it succeeds.
    async fn insist(mesh: &Mesh, command: &Command) -> Answer {
        let insisting = async {
            loop {
                let leader = mesh.leader().await;
                match mesh.members[leader].group().propose(command).await {
                    Ok(answer) => return answer,
                    Err(GroupError::NotLeader { .. } | GroupError::Unknown | GroupError::NoQuorum) => {}
                    Err(other) => panic!("{other}"),
                }
            }
        };
        tokio::time::timeout(TIMEOUT, insisting).await.expect("the command is committed")
    }

    /// Appends one entry, and returns its offset.
    async fn append(&mut self, mesh: &Mesh) -> u64 {
        self.sequence += 1;
        let request = Request::Append {
            log: log_name(),
            writer: self.writer,
            sequence: WriterSequence(self.sequence),
            entries: vec![entry(self.sequence - 1)],
        };
        match Self::insist(mesh, &client_command(self.by, request)).await {
            Answer::Appended { first, .. } => first.0,
            other => panic!("{other:?}"),
        }
    }
}

fn entry(number: u64) -> Bytes {
    Bytes::from(format!("entry {number}"))
}

/// Reads the whole log from one member.
fn entries(group: &Group<MemoryStore>) -> Vec<Bytes> {
    let Some(log) = group.with_objects(|objects| objects.log(&log_name())) else { return Vec::new() };
    let mut from = log.first;
    let mut entries = Vec::new();
    while from < log.next {
        let more = group.log_entries(log.id, from, log.next, 100).unwrap();
        from = LogOffset(more.last().expect("an entry is missing").offset.0 + 1);
        entries.extend(more.into_iter().map(|entry| entry.entry));
    }
    entries
}

#[tokio::test(start_paused = true)]
async fn members_agree_on_acknowledged_entries() {
    let mesh = Mesh::founded(1, 3).await;
    let mut appender = Appender::open(&mesh).await;
    for number in 0..50 {
        assert_eq!(appender.append(&mesh).await, number);
    }
    let leader = mesh.leader().await;
    let applied = mesh.members[leader].group().status().applied.unwrap();
    mesh.all_have(applied).await;
    let expected: Vec<_> = (0..50).map(entry).collect();
    let digests: BTreeSet<_> = mesh
        .members
        .iter()
        .map(|member| member.group().with_objects(crate::objects::Objects::digest))
        .collect();
    assert_eq!(digests.len(), 1, "the objects differ");
    for member in &mesh.members {
        assert_eq!(entries(member.group()), expected);
    }
}

/// Asserts that every running member has exactly the acknowledged entries, in order.
async fn all_have_what_was_acknowledged(mesh: &Mesh, appender: &Appender) {
    let leader = mesh.leader().await;
    mesh.all_have(mesh.members[leader].group().status().applied.unwrap()).await;
    let expected: Vec<_> = (0..appender.sequence).map(entry).collect();
    for (_, member) in mesh.running() {
        assert_eq!(entries(member.group()), expected, "member {}", member.number);
    }
}

#[tokio::test(start_paused = true)]
async fn acknowledged_entries_survive_successive_leader_crashes() {
    let mut mesh = Mesh::founded(2, 3).await;
    let mut appender = Appender::open(&mesh).await;
    for round in 0..6 {
        for number in 0..10 {
            assert_eq!(appender.append(&mesh).await, round * 15 + number);
        }
        let leader = mesh.leader().await;
        mesh.kill(leader).await;
        for number in 10..15 {
            assert_eq!(appender.append(&mesh).await, round * 15 + number);
        }
        mesh.start(leader).await;
    }
    all_have_what_was_acknowledged(&mesh, &appender).await;
}

#[tokio::test(start_paused = true)]
async fn acknowledged_entries_survive_a_crash_of_all_members() {
    let mut mesh = Mesh::founded(3, 3).await;
    let mut appender = Appender::open(&mesh).await;
    for round in 0..5 {
        for _ in 0..7 {
            appender.append(&mesh).await;
        }
        if round == 2 {
            let leader = mesh.leader().await;
            mesh.members[leader].group().write_image().await.unwrap();
        }
        for at in 0..3 {
            mesh.kill(at).await;
        }
        for at in 0..3 {
            mesh.start(at).await;
        }
    }
    all_have_what_was_acknowledged(&mesh, &appender).await;
}

#[tokio::test(start_paused = true)]
async fn test_detects_disks_that_fake_syncs() {
    let mut mesh = Mesh::founded(4, 3).await;
    let mut appender = Appender::open(&mesh).await;
    appender.append(&mesh).await;
    for member in &mesh.members {
        member.disk.set_faults(MemoryFaults { lies: true, ..MemoryFaults::default() });
    }
    appender.append(&mesh).await;
    for at in 0..3 {
        mesh.kill(at).await;
    }
    for at in 0..3 {
        mesh.start(at).await;
    }
    let leader = mesh.leader().await;
    let stored = entries(mesh.members[leader].group());
    assert_eq!(stored, [entry(0)], "the test must be able to observe the loss of an acknowledged entry");
}

#[tokio::test(start_paused = true)]
async fn lagging_member_gets_a_snapshot_with_log_entries() {
    let mut mesh = Mesh::founded(5, 3).await;
    let mut appender = Appender::open(&mesh).await;
    appender.append(&mesh).await;
    let leader = mesh.leader().await;
    let away = (leader + 1) % 3;
    mesh.kill(away).await;
    for _ in 0..40 {
        appender.append(&mesh).await;
    }
    mesh.give_logs_up().await;
    mesh.start(away).await;
    all_have_what_was_acknowledged(&mesh, &appender).await;
    let image = mesh.members[away].group().status().image;
    assert!(image.is_some(), "the member must have received a snapshot");
    // The member can also restart from the received snapshot.
    mesh.kill(away).await;
    mesh.start(away).await;
    appender.append(&mesh).await;
    all_have_what_was_acknowledged(&mesh, &appender).await;
}

#[tokio::test(start_paused = true)]
async fn returning_member_catches_up_quickly() {
    let mut mesh = Mesh::founded(11, 3).await;
    let mut appender = Appender::open(&mesh).await;
    for round in 0..5 {
        let leader = mesh.leader().await;
        let away = (leader + 1) % 3;
        mesh.kill(away).await;
        appender.append(&mesh).await;
        // The leader keeps retrying the absent member.
        tokio::time::sleep(Duration::from_millis(30_000 + round * 300)).await;
        let applied = mesh.members[leader].group().status().applied;
        mesh.start(away).await;
        let back = mesh.members[away].group();
        let there = back.wait_until(Duration::from_millis(300), |status| status.applied >= applied).await;
        assert!(there.is_some(), "round {round}: {:?}", back.status());
    }
}

#[tokio::test(start_paused = true)]
async fn partitioned_follower_does_not_depose_the_leader() {
    let mesh = Mesh::founded(6, 3).await;
    let leader = mesh.leader().await;
    let before = mesh.members[leader].group().status();
    let cut = mesh.members[(leader + 1) % 3].node();
    for round in 0..5 {
        let others: Vec<_> = mesh.members.iter().map(Member::node).filter(|node| *node != cut).collect();
        mesh.network.partition_sides(&[cut], &others);
        // Lasts many election timeouts.
        tokio::time::sleep(Duration::from_secs(3)).await;
        mesh.network.heal_all();
        // Lets the follower reconnect.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let after = mesh.members[leader].group().status();
        assert_eq!((after.term, after.leader), (before.term, before.leader), "round {round}");
    }
}

#[tokio::test(start_paused = true)]
async fn membership_changes_one_step_at_a_time() {
    let mut mesh = Mesh::new(7, 4).await;
    let first = mesh.members[0].group().me();
    mesh.members[0].group().found([first].into()).await.unwrap();
    let again = mesh.members[0].group().found([first].into()).await;
    assert!(matches!(again, Err(GroupError::Founded)), "{again:?}");
    let mut appender = Appender::open(&mesh).await;
    appender.append(&mesh).await;
    let group = mesh.members[0].group().clone();
    let ids: Vec<_> = mesh.members.iter().map(|member| member.group().me()).collect();
    for id in &ids[1..3] {
        group.add_learner(*id).await.unwrap();
    }
    let caught_up = |status: &GroupStatus| {
        ids[1..3].iter().all(|id| status.matched.get(id).copied().flatten() >= status.last)
    };
    group.wait_until(TIMEOUT, caught_up).await.expect("the learners catch up");
    group.set_voters(ids[..3].iter().copied().collect()).await.unwrap();
    let status = group.status();
    assert_eq!((status.voters.len(), status.is_changing), (3, false));
    // Replace a voter that is permanently lost.
    mesh.kill(1).await;
    group.add_learner(ids[3]).await.unwrap();
    let caught_up = |status: &GroupStatus| status.matched.get(&ids[3]).copied().flatten() >= status.last;
    group.wait_until(TIMEOUT, caught_up).await.expect("the replacement catches up");
    group.set_voters([ids[0], ids[2], ids[3]].into()).await.unwrap();
    assert!(!group.status().voters.contains(&ids[1]));
    appender.append(&mesh).await;
    all_have_what_was_acknowledged(&mesh, &appender).await;
}

#[tokio::test(start_paused = true)]
async fn leadership_transfer_is_fast() {
    let mesh = Mesh::founded(8, 3).await;
    for _ in 0..10 {
        let leader = mesh.leader().await;
        let group = mesh.members[leader].group();
        let to = (leader + 1) % 3;
        let successor = mesh.members[to].group().me();
        group
            .wait_until(TIMEOUT, |status| status.matched.get(&successor).copied().flatten() >= status.last)
            .await;
        let begun = tokio::time::Instant::now();
        group.transfer(successor, TIMEOUT).await.unwrap();
        assert!(begun.elapsed() <= Duration::from_millis(50), "{:?}", begun.elapsed());
        assert_eq!(mesh.leader().await, to);
    }
    let leader = mesh.leader().await;
    let follower = mesh.members[(leader + 1) % 3].group();
    let refused = follower.transfer(follower.me(), TIMEOUT).await;
    assert!(matches!(refused, Err(GroupError::NotLeader { leader: Some(_) })), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn disk_failure_stops_only_its_member() {
    let mut mesh = Mesh::founded(9, 3).await;
    let mut appender = Appender::open(&mesh).await;
    appender.append(&mesh).await;
    let failing = mesh.leader().await;
    mesh.members[failing].disk.set_faults(MemoryFaults { fails: true, ..MemoryFaults::default() });
    let others: Vec<_> = (0..3).filter(|at| *at != failing).collect();
    let refused = mesh.members[failing]
        .group()
        .propose(&client_command(appender.by, Request::DropLog { log: "x".parse().unwrap() }))
        .await;
    assert!(matches!(refused, Err(GroupError::Stopped(_))), "{refused:?}");
    assert!(mesh.members[failing].group().status().stopped.is_some());
    mesh.leader_among(&others).await;
    mesh.kill(failing).await;
    appender.append(&mesh).await;
    all_have_what_was_acknowledged(&mesh, &appender).await;
}

#[tokio::test(start_paused = true)]
async fn leader_survives_only_a_short_disk_stall() {
    let mesh = Mesh::founded(12, 3).await;
    let mut appender = Appender::open(&mesh).await;
    let leader = mesh.leader().await;
    let Member { disk, .. } = &mesh.members[leader];
    let term = mesh.members[leader].group().status().term;
    disk.set_faults(MemoryFaults { stalls: true, ..MemoryFaults::default() });
    // A short stall, as on a shared disk.
    tokio::time::sleep(Duration::from_secs(1)).await;
    disk.set_faults(MemoryFaults::default());
    appender.append(&mesh).await;
    assert_eq!(mesh.members[leader].group().status().term, term);
    disk.set_faults(MemoryFaults { stalls: true, ..MemoryFaults::default() });
    mesh.leader_among(&[(leader + 1) % 3, (leader + 2) % 3]).await;
    disk.set_faults(MemoryFaults::default());
    appender.append(&mesh).await;
    all_have_what_was_acknowledged(&mesh, &appender).await;
}

/// Notifications of earlier commits may still be in flight, and must not delay the next write.
#[tokio::test(start_paused = true)]
async fn write_takes_a_single_round_trip() {
    let mesh = Mesh::founded(13, 3).await;
    let group = mesh.members[mesh.leader().await].group();
    let latency = Duration::from_millis(15);
    mesh.network.set_faults(Faults { latency, ..Faults::default() });
    let drop = client_command(group.me().node, Request::DropLog { log: "x".parse().unwrap() });
    group.propose(&drop).await.unwrap();
    for pause in [0, 2, 5, 10, 20, 30] {
        // The client's pause between writes.
        tokio::time::sleep(Duration::from_millis(pause)).await;
        let begun = tokio::time::Instant::now();
        group.propose(&drop).await.unwrap();
        assert!(begun.elapsed() <= 2 * latency + Duration::from_millis(5), "{pause}: {:?}", begun.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn partitioned_leader_serves_no_reads_or_writes() {
    let mesh = Mesh::founded(10, 3).await;
    let old = mesh.leader().await;
    let others: Vec<_> = (0..3).filter(|at| *at != old).collect();
    let nodes: Vec<_> = others.iter().map(|at| mesh.members[*at].node()).collect();
    mesh.network.partition_sides(&[mesh.members[old].node()], &nodes);
    let group = mesh.members[old].group().clone();
    let by = group.me().node;
    let cut_off = tokio::spawn(async move {
        let drop = client_command(by, Request::DropLog { log: "x".parse().unwrap() });
        let read = tokio::time::timeout(TIMEOUT, group.read_barrier()).await;
        let written = tokio::time::timeout(TIMEOUT, group.propose(&drop)).await;
        (read, written)
    });
    let new = mesh.leader_among(&others).await;
    assert_ne!(new, old);
    let (read, written) = cut_off.await.unwrap();
    assert!(!matches!(read, Ok(Ok(()))), "{read:?}");
    assert!(!matches!(written, Ok(Ok(_))), "{written:?}");
}

/// An oversized entry could not be replicated and would block all later commits.
#[tokio::test(start_paused = true)]
async fn invalid_command_is_refused_before_it_is_proposed() {
    let mesh = Mesh::founded(21, 3).await;
    let group = mesh.members[mesh.leader().await].group();
    let append = |bytes: usize| {
        let writer = WriterId::default();
        let sequence = WriterSequence(1);
        let request =
            Request::Append { log: log_name(), writer, sequence, entries: vec![vec![0; bytes].into()] };
        client_command(group.me().node, request)
    };
    assert!(matches!(group.propose(&append(2 * 1024 * 1024)).await, Ok(Answer::Refused(_))));
    assert!(matches!(group.propose(&append(1)).await, Ok(Answer::Refused(_))), "the writer is unknown");
}

#[path = "disk_test.rs"]
mod disks;

#[path = "recovery_test.rs"]
mod recovering;
