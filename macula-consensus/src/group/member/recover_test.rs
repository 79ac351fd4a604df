//! Recovery from a lost quorum.

use super::*;
use crate::group::session::feed::Interest;
use crate::objects::limits::TTL_MAX;
use crate::objects::{LogIndex, Refusal};

impl Mesh {
    /// Starts a mesh with three voters and `clients` further nodes.
    async fn three_voters(seed: u64, clients: u8) -> Self {
        let mesh = Self::founded(seed, 2 + clients).await;
        mesh.until(|mesh| mesh.hosts.iter().filter(|host| votes(host)).count() == 3).await;
        mesh
    }

    fn voter_indices(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|at| votes(&self.hosts[*at])).collect()
    }

    /// Kills the nodes without waiting for the failure detector.
    async fn lose(&mut self, nodes: &[usize]) {
        for at in nodes {
            self.kill(*at).await;
        }
    }

    async fn read_all(&self, at: usize) -> Vec<Bytes> {
        let page = self.log(at).read(LogOffset(0)).await.unwrap();
        page.entries.into_iter().map(|entry| entry.entry).collect()
    }

    fn kinship(&self, at: usize) -> Option<GroupLineage> {
        Some(self.hosts[at].status()?.foreign?.kinship)
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_keeps_entries_and_raises_tokens() {
    let mut mesh = Mesh::three_voters(40, 0).await;
    let survivor = 1;
    let others = [0, 2];
    for number in 0..20 {
        mesh.log(number % 3).append(format!("entry {number}")).await.unwrap();
    }
    let guard = mesh.lock(survivor).acquire(TIMEOUT).await.unwrap();
    let token = guard.token();
    let before = mesh.hosts[survivor].status().unwrap().group.unwrap();
    // Wait until the survivor has the last entry.
    mesh.until(|mesh| {
        let applied = |host: &TestHost| host.member().and_then(|member| member.applied);
        mesh.hosts.iter().all(|host| applied(host) == applied(&mesh.hosts[0]))
    })
    .await;
    mesh.lose(&others).await;
    let begun = Instant::now();
    let recovered = mesh.node(survivor).recover(&Realm::default(), false).await.unwrap();
    assert_eq!((recovered.replaced, recovered.lost.len()), (before, 2));
    assert_ne!(recovered.group, before);
    let status = mesh.hosts[survivor].status().unwrap();
    assert!(status.recovering && status.member.unwrap().is_leader());
    let expected: Vec<_> = (0..20).map(|number| Bytes::from(format!("entry {number}"))).collect();
    assert_eq!(mesh.read_all(survivor).await, expected);
    assert_eq!(mesh.log(survivor).append("goes on").await.unwrap(), LogOffset(20), "logs are not paused");
    assert!(!guard.is_held(), "a recovery must end all sessions");
    // The lost nodes rejoin during the grant pause. Any new leader restarts the wait.
    for at in others {
        mesh.hosts[at].disk = MemoryStore::default();
        mesh.start(at);
    }
    mesh.until(|mesh| mesh.hosts.iter().filter(|host| votes(host) && host.voters() == 3).count() == 3).await;
    // A clock jump must not shorten the pause.
    *mesh.clock.ahead.lock() = TTL_MAX;
    let early = mesh.lock(others[0]).acquire(Duration::from_secs(5)).await.map(|guard| guard.token());
    let is_told = |why: &str| why.contains("recovered from a lost quorum");
    assert!(matches!(&early, Err(CoordinationError::Unavailable { why, .. }) if is_told(why)), "{early:?}");
    let now_or_never = mesh.lock(others[0]).try_lock(LockMode::Exclusive).await.map(|guard| guard.token());
    assert!(matches!(now_or_never, Err(CoordinationError::Refused(Refusal::Recovering))), "{now_or_never:?}");
    let again = mesh.lock(others[0]).acquire(TTL_MAX * 2).await.unwrap();
    assert!(begun.elapsed() >= TTL_MAX, "{:?}", begun.elapsed());
    assert!(again.is_held(), "the lease must count from the attempt that opened the session");
    assert!(again.token() > token, "{} after {token}", again.token());
    assert_eq!(again.token().epoch, recovered.epoch);
    assert!(!mesh.hosts[survivor].status().unwrap().recovering);
    assert_eq!(mesh.read_all(others[1]).await.len(), 21);
}

#[tokio::test(start_paused = true)]
async fn tail_detects_entries_lost_in_a_recovery() {
    let mut mesh = Mesh::three_voters(41, 1).await;
    let voters = mesh.voter_indices();
    let client = (0..4).find(|at| !voters.contains(at)).unwrap();
    let leader = mesh.group_leader().unwrap();
    let survivor = voters.iter().copied().find(|at| *at != leader).unwrap();
    let others: Vec<_> = voters.iter().copied().filter(|at| *at != survivor).collect();
    let log = mesh.log(client);
    let mut tail = log.tail(LogOffset(0));
    for number in 0..5 {
        log.append(format!("known {number}")).await.unwrap();
        tail.next().await.unwrap();
    }
    // Lets the last entry reach the survivor.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let ids: Vec<_> = others.iter().map(|at| mesh.node(*at).me()).collect();
    mesh.network.partition_sides(&[mesh.node(survivor).me()], &ids);
    for number in 5..8 {
        log.append(format!("lost {number}")).await.unwrap();
        tail.next().await.unwrap();
    }
    mesh.lose(&others).await;
    let recovered = mesh.node(survivor).recover(&Realm::default(), false).await.unwrap();
    // Reuse the writer whose last appends were lost, and the tail that read them.
    assert_eq!(log.append("another").await.unwrap(), LogOffset(5));
    match tail.next().await {
        Err(CoordinationError::LogRewound { from, epoch, .. }) => {
            assert_eq!((from, epoch), (LogOffset(5), recovered.epoch));
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(tail.next().await.unwrap().entry, Bytes::from("another"));
    let info = log.info().await.unwrap().unwrap();
    assert_eq!(info.recovered.len(), 1);
    assert_eq!(
        mesh.hosts[client].status().unwrap().group,
        Some(recovered.group),
        "clients follow the recovery"
    );
    assert_eq!(mesh.kinship(client), None);
}

#[tokio::test(start_paused = true)]
async fn superseded_members_stop_serving_and_are_reported() {
    let mut mesh = Mesh::three_voters(42, 0).await;
    mesh.log(0).append("kept").await.unwrap();
    // Lets the entry reach all voters.
    tokio::time::sleep(Duration::from_secs(1)).await;
    mesh.lose(&[1, 2]).await;
    let recovered = mesh.node(0).recover(&Realm::default(), false).await.unwrap();
    // Restart both lost voters, which would give the old group a quorum again.
    mesh.start(1);
    mesh.start(2);
    mesh.until(|mesh| mesh.kinship(0) == Some(GroupLineage::Older)).await;
    mesh.until(|mesh| (1..3).all(|at| mesh.kinship(at) == Some(GroupLineage::Newer))).await;
    mesh.until(|mesh| {
        (1..3).all(|at| mesh.hosts[at].member().is_some_and(|member| member.stopped.is_some()))
    })
    .await;
    let refused = mesh.log(1).append("to the old one").await;
    assert!(matches!(refused, Err(CoordinationError::Unwilling(_))), "{refused:?}");
    let again = mesh.node(1).recover(&Realm::default(), false).await;
    assert!(matches!(again, Err(CoordinationError::Unwilling(_))), "{again:?}");
    for at in 1..3 {
        assert_eq!(mesh.node(at).abandon(&Realm::default()).await.unwrap(), recovered.replaced);
    }
    mesh.until(|mesh| mesh.hosts.iter().all(|host| votes(host) && host.voters() == 3)).await;
    mesh.until(|mesh| mesh.hosts.iter().all(|host| host.status().unwrap().foreign.is_none())).await;
    assert_eq!(mesh.read_all(2).await, [Bytes::from("kept")]);
    // The recovered group keeps its new id across a restart.
    mesh.kill(0).await;
    mesh.start(0);
    mesh.until(|mesh| {
        mesh.hosts[0].status().unwrap().group == Some(recovered.group) && votes(&mesh.hosts[0])
    })
    .await;
    mesh.log(0).append("after a restart").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn live_group_is_recovered_only_by_force() {
    let mut mesh = Mesh::three_voters(43, 0).await;
    let refused = mesh.node(1).recover(&Realm::default(), false).await;
    assert!(matches!(refused, Err(CoordinationError::Unwilling(_))), "it has a leader: {refused:?}");
    // Two voters are running but have lost their disks.
    mesh.log(0).append("kept").await.unwrap();
    // Lets the entry reach all voters.
    tokio::time::sleep(Duration::from_secs(1)).await;
    for at in [1, 2] {
        mesh.kill(at).await;
        mesh.hosts[at].disk = MemoryStore::default();
    }
    // Lets the failure detector notice.
    tokio::time::sleep(Duration::from_secs(6)).await;
    mesh.start(1);
    mesh.start(2);
    let refused = mesh.node(0).recover(&Realm::default(), false).await;
    assert!(
        matches!(&refused, Err(CoordinationError::Unwilling(why)) if why.contains("3 of the 3")),
        "{refused:?}"
    );
    mesh.node(0).recover(&Realm::default(), true).await.unwrap();
    mesh.until(|mesh| mesh.hosts.iter().all(|host| votes(host) && host.voters() == 3)).await;
    assert_eq!(mesh.read_all(1).await, [Bytes::from("kept")]);
    let stranger = mesh.node(0).recover(&"elsewhere".parse().unwrap(), true).await;
    assert!(matches!(stranger, Err(CoordinationError::NotInRealm(_))));
}

#[tokio::test(start_paused = true)]
async fn recovery_undone_by_power_loss_leaves_the_old_group() {
    let mut mesh = Mesh::three_voters(44, 0).await;
    mesh.log(0).append("kept").await.unwrap();
    // Lets the entry reach all voters.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let before = mesh.hosts[0].status().unwrap().group;
    mesh.lose(&[1, 2]).await;
    let disk = mesh.hosts[0].disk.clone();
    disk.set_faults(crate::MemoryFaults { lies: true, ..Default::default() });
    mesh.node(0).recover(&Realm::default(), false).await.unwrap();
    mesh.log(0).append("lost with the power").await.unwrap();
    mesh.kill(0).await;
    disk.set_faults(crate::MemoryFaults::default());
    for at in 0..3 {
        mesh.start(at);
    }
    mesh.until(|mesh| mesh.group_leader().is_some()).await;
    assert!(mesh.hosts.iter().all(|host| host.status().unwrap().group == before));
    assert_eq!(mesh.read_all(0).await, [Bytes::from("kept")]);
    assert_eq!(mesh.log(1).append("goes on").await.unwrap(), LogOffset(1));
}

#[tokio::test(start_paused = true)]
async fn recovery_keeps_uncommitted_entries_and_fails_atomically() {
    let mut mesh = Mesh::three_voters(45, 0).await;
    let leader = mesh.group_leader().unwrap();
    let others: Vec<_> = (0..3).filter(|at| *at != leader).collect();
    let log = mesh.log(leader);
    log.append("committed").await.unwrap();
    // Kill the followers, so that the next entry reaches only the leader's disk.
    for at in &others {
        mesh.kill(*at).await;
    }
    let appending = tokio::spawn(async move { log.append("perhaps").await });
    let last = mesh.hosts[leader].member().unwrap().last;
    mesh.until(|mesh| mesh.hosts[leader].member().is_some_and(|member| member.last > last)).await;
    // Lets the failure detector notice.
    tokio::time::sleep(Duration::from_secs(6)).await;
    let disk = mesh.hosts[leader].disk.clone();
    disk.set_faults(crate::MemoryFaults { fails: true, ..Default::default() });
    let failed = mesh.node(leader).recover(&Realm::default(), false).await;
    assert!(matches!(failed, Err(CoordinationError::Store(_))), "{failed:?}");
    disk.set_faults(crate::MemoryFaults::default());
    // The disk failure may have stopped the engine. Wait for it to restart.
    mesh.until(|mesh| mesh.hosts[leader].member().is_some_and(|member| member.stopped.is_none())).await;
    let recovered = mesh.node(leader).recover(&Realm::default(), false).await.unwrap();
    assert!(recovered.uncertain > 0);
    assert!(LogIndex(recovered.last) > LogIndex(last.unwrap()));
    assert_eq!(mesh.read_all(leader).await[..2], [Bytes::from("committed"), Bytes::from("perhaps")]);
    // The entry is appended exactly once, whether or not the caller saw a reply.
    match appending.await.unwrap() {
        Ok(offset) => assert_eq!(offset, LogOffset(1)),
        Err(
            CoordinationError::Unavailable { .. } | CoordinationError::Refused(Refusal::WriterUnknown(_)),
        ) => {}
        Err(other) => panic!("{other}"),
    }
    assert_eq!(mesh.read_all(leader).await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn client_finds_the_new_leader_before_timing_out() {
    let mut mesh = Mesh::three_voters(46, 1).await;
    let voters = mesh.voter_indices();
    let client = (0..4).find(|at| !voters.contains(at)).unwrap();
    let log = mesh.log(client);
    log.append("before").await.unwrap();
    let leader = mesh.group_leader().unwrap();
    mesh.kill(leader).await;
    let died = Instant::now();
    log.append("after").await.unwrap();
    assert!(died.elapsed() <= Duration::from_millis(900), "{:?}", died.elapsed());
}

#[tokio::test(start_paused = true)]
async fn watch_streams_per_node_are_limited() {
    use macula_transport::{StreamRx as _, StreamTx as _};
    let mesh = Mesh::three_voters(47, 1).await;
    let at = mesh.voter_indices()[0];
    let group = mesh.hosts[at].status().unwrap().group.unwrap();
    let transport = mesh.network.node(200);
    mesh.network.introduce_all();
    let interest = Interest::default();
    let first = interest.to_frames(&Realm::default(), group).unwrap().remove(0);
    let mut open = Vec::new();
    for _ in 0..4 {
        open.push(transport.stream(mesh.node(at).me(), first.clone()).await.unwrap());
    }
    let (_tx, mut fifth) = transport.stream(mesh.node(at).me(), first.clone()).await.unwrap();
    assert!(fifth.recv().await.is_err(), "the fifth stream must be refused");
    for (mut tx, _) in open.drain(..) {
        tx.finish().unwrap();
    }
    // Lets the member notice that the streams have ended.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let (_tx, mut again) = transport.stream(mesh.node(at).me(), first).await.unwrap();
    let reported = tokio::time::timeout(Duration::from_secs(1), again.recv()).await;
    assert!(reported.is_err(), "the stream must stay open");
}

#[path = "copy_test.rs"]
mod copies;

#[path = "damage_test.rs"]
mod damage;
