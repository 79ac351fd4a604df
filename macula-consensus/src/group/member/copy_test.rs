//! Nodes whose disks were rolled back or swapped.

use macula_testkit::scaled;

use super::*;
use crate::objects::limits::TTL_MAX;

impl Mesh {
    /// Waits until all members have applied the same entries.
    async fn until_caught_up(&self) {
        let applied = |host: &TestHost| host.member().and_then(|member| member.applied);
        self.until(|mesh| mesh.hosts.iter().all(|host| applied(host) == applied(&mesh.hosts[0]))).await;
    }

    async fn token(&self, at: usize) -> FencingToken {
        let guard = self.lock(at).acquire(TTL_MAX + TIMEOUT).await.unwrap();
        let token = guard.token();
        guard.release().await.unwrap();
        token
    }

    async fn append_all(&self, at: usize, entries: &[&'static str]) {
        for entry in entries {
            self.log(at).append(*entry).await.unwrap();
        }
    }

    /// Kills the nodes and waits for the failure detector to notice.
    async fn down(&mut self, nodes: &[usize]) {
        for at in nodes {
            self.kill(*at).await;
        }
        // Lets the failure detector notice.
        tokio::time::sleep(Duration::from_secs(6)).await;
    }

    fn is_member(&self, at: usize) -> bool {
        self.hosts[at].member().is_some()
    }
}

#[tokio::test(start_paused = true)]
async fn restored_voter_waits_until_committed_entries_are_available() {
    let mut mesh = Mesh::three_voters(60, 0).await;
    mesh.append_all(0, &["before"]).await;
    mesh.until_caught_up().await;
    let backup = mesh.hosts[0].disk.copy();
    mesh.kill(2).await;
    mesh.append_all(1, &["one", "two"]).await;
    let token = mesh.token(1).await;
    mesh.down(&[0, 1]).await;
    mesh.hosts[0].disk = backup;
    mesh.start(0);
    mesh.start(2);
    // The restored node and node 2 would form a quorum that lacks the last entries.
    let refused = mesh.log(2).append("too early").await;
    assert!(matches!(refused, Err(CoordinationError::Unavailable { .. })), "{refused:?}");
    assert!(!mesh.is_member(0));
    let (_, why) = mesh.node(0).troubles().pop().unwrap();
    assert!(why.to_string().contains("a copy") && why.to_string().contains("raft recover"), "{why}");
    mesh.start(1);
    mesh.until(|mesh| mesh.hosts.iter().all(|host| votes(host) && host.voters() == 3)).await;
    assert!(mesh.node(0).troubles().is_empty());
    let expected = ["before", "one", "two"].map(Bytes::from);
    assert_eq!(mesh.read_all(0).await[..3], expected);
    assert!(mesh.token(0).await > token);
}

#[tokio::test(start_paused = true)]
async fn fully_restored_group_resumes_with_larger_tokens() {
    let mut mesh = Mesh::three_voters(61, 0).await;
    mesh.append_all(0, &["kept"]).await;
    mesh.until_caught_up().await;
    let backups: Vec<_> = mesh.hosts.iter().map(|host| host.disk.copy()).collect();
    mesh.append_all(1, &["later than the backup"]).await;
    let token = mesh.token(1).await;
    mesh.down(&[0, 1, 2]).await;
    for (at, backup) in backups.into_iter().enumerate() {
        mesh.hosts[at].disk = backup;
    }
    mesh.start(0);
    mesh.start(1);
    // The two restored voters must wait, because the third voter may have newer entries.
    // Long enough for the two voters to resume if they were going to.
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(!mesh.is_member(0) && !mesh.is_member(1));
    mesh.start(2);
    mesh.until(|mesh| mesh.group_leader().is_some()).await;
    assert_eq!(mesh.read_all(0).await, [Bytes::from("kept")]);
    assert!(mesh.token(2).await > token);
    // A confirmed copy stays trusted after the next restart.
    mesh.down(&[0]).await;
    mesh.start(0);
    mesh.until(|mesh| mesh.hosts.iter().all(votes)).await;
    assert_eq!(mesh.hosts[0].voters(), 3);
}

#[tokio::test(start_paused = true)]
async fn copies_missing_committed_entries_wait_for_an_operator() {
    let mut mesh = Mesh::three_voters(62, 0).await;
    mesh.append_all(0, &["kept"]).await;
    mesh.until_caught_up().await;
    let backups = [0, 1].map(|at| mesh.hosts[at].disk.copy());
    mesh.append_all(0, &["on all"]).await;
    mesh.until_caught_up().await;
    // Lets the last voter learn that the entry is committed.
    tokio::time::sleep(Duration::from_secs(1)).await;
    mesh.append_all(0, &["on all, too"]).await;
    mesh.until_caught_up().await;
    mesh.down(&[0, 1, 2]).await;
    for (at, backup) in backups.into_iter().enumerate() {
        mesh.hosts[at].disk = backup;
    }
    for at in 0..3 {
        mesh.start(at);
    }
    let committed = |mesh: &Mesh| {
        let troubles = mesh.node(0).troubles();
        troubles.iter().any(|(_, why)| why.to_string().contains("acknowledged entries are missing"))
    };
    mesh.until(committed).await;
    assert!(mesh.group_leader().is_none());
    let old = mesh.node(0).part_at_rest(&Realm::default()).and_then(|part| part.last);
    let newest = mesh.hosts[2].member().and_then(|member| member.last);
    assert!(old.is_some() && old < newest, "the status must show the longest log: {old:?}, {newest:?}");
    // Recover from the longest log. The other nodes may hold unique data, so they wait for an explicit
    // `abandon`.
    mesh.node(2).recover(&Realm::default(), true).await.unwrap();
    for at in 0..2 {
        mesh.until(|mesh| {
            mesh.kinship(at) == Some(GroupLineage::Newer) && mesh.node(at).troubles().is_empty()
        })
        .await;
        let status = mesh.hosts[at].member().unwrap();
        assert!(status.stopped.is_some(), "{status:?}");
        assert!(mesh.node(at).has_part(&Realm::default()));
        mesh.node(at).abandon(&Realm::default()).await.unwrap();
    }
    mesh.until(|mesh| mesh.hosts.iter().all(|host| votes(host) && host.voters() == 3)).await;
    assert_eq!(mesh.read_all(0).await, ["kept", "on all", "on all, too"].map(Bytes::from));
}

#[tokio::test(start_paused = true)]
async fn restored_sole_voter_resumes_with_larger_tokens() {
    let mut mesh = Mesh::founded(63, 0).await;
    mesh.append_all(0, &["kept"]).await;
    let backup = mesh.hosts[0].disk.copy();
    let token = mesh.token(0).await;
    mesh.down(&[0]).await;
    mesh.hosts[0].disk = backup;
    mesh.start(0);
    assert!(mesh.token(0).await > token);
    assert_eq!(mesh.read_all(0).await, [Bytes::from("kept")]);
}

#[tokio::test(start_paused = true)]
async fn restored_voters_wait_for_leases_granted_since_the_backup() {
    for voters in [&[0][..], &[0, 1, 2]] {
        let mut mesh = match voters.len() {
            1 => Mesh::founded(63, 0).await,
            _ => Mesh::three_voters(63, 0).await,
        };
        mesh.append_all(0, &["kept"]).await;
        mesh.until_caught_up().await;
        let backups: Vec<_> = mesh.hosts.iter().map(|host| host.disk.copy()).collect();
        mesh.token(0).await;
        let last_renewal = Instant::now();
        mesh.down(voters).await;
        for (at, backup) in backups.into_iter().enumerate() {
            mesh.hosts[at].disk = backup;
            mesh.start(at);
        }
        mesh.until(|mesh| mesh.group_leader().is_some()).await;
        mesh.append_all(0, &["new"]).await;
        assert!(last_renewal.elapsed() < TTL_MAX, "logs must not wait");
        mesh.token(0).await;
        assert!(last_renewal.elapsed() >= TTL_MAX, "{voters:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn restored_sole_voter_rewinds_the_readers_of_lost_entries() {
    let mut mesh = Mesh::founded(63, 0).await;
    mesh.add(CoordinationConfig { eligible: false, ..CoordinationConfig::default() });
    mesh.append_all(0, &["kept"]).await;
    let backup = mesh.hosts[0].disk.copy();
    mesh.append_all(0, &["lost"]).await;
    let mut tail = mesh.log(1).tail(LogOffset(1));
    assert_eq!(tail.next().await.unwrap().entry, "lost");
    mesh.down(&[0]).await;
    mesh.hosts[0].disk = backup;
    mesh.start(0);
    mesh.append_all(0, &["new", "newer"]).await;
    let rewound = tail.next().await;
    assert!(matches!(rewound, Err(CoordinationError::LogRewound { from: LogOffset(1), .. })), "{rewound:?}");
    assert_eq!(tail.next().await.unwrap().entry, "new");
}

#[tokio::test(start_paused = true)]
async fn copy_from_before_growth_does_not_form_its_own_group() {
    let mut mesh = Mesh::founded(64, 0).await;
    mesh.append_all(0, &["alone"]).await;
    let backup = mesh.hosts[0].disk.copy();
    mesh.add(CoordinationConfig::default());
    mesh.add(CoordinationConfig::default());
    mesh.until(|mesh| mesh.hosts.iter().all(|host| votes(host) && host.voters() == 3)).await;
    mesh.append_all(0, &["together"]).await;
    mesh.down(&[0]).await;
    mesh.hosts[0].disk = backup;
    mesh.start(0);
    mesh.until(|mesh| mesh.hosts.iter().all(|host| votes(host) && host.voters() == 3)).await;
    assert_eq!(mesh.read_all(0).await, ["alone", "together"].map(Bytes::from));
}

#[tokio::test(start_paused = true)]
async fn operator_can_recover_from_the_last_copy() {
    let mut mesh = Mesh::three_voters(65, 0).await;
    mesh.append_all(0, &["kept"]).await;
    mesh.until_caught_up().await;
    let backup = mesh.hosts[0].disk.copy();
    mesh.down(&[0, 1, 2]).await;
    mesh.hosts[0].disk = backup;
    mesh.start(0);
    mesh.until(|mesh| !mesh.node(0).troubles().is_empty()).await;
    mesh.node(0).recover(&Realm::default(), false).await.unwrap();
    mesh.until(|mesh| votes(&mesh.hosts[0])).await;
    assert_eq!(mesh.read_all(0).await, [Bytes::from("kept")]);
}

#[tokio::test(start_paused = true)]
async fn swapped_disks_are_reported_and_work_once_swapped_back() {
    let mut mesh = Mesh::three_voters(66, 0).await;
    mesh.append_all(0, &["kept"]).await;
    mesh.until_caught_up().await;
    let names = [0, 1].map(|at| mesh.node(at).me().to_string());
    let swap = |mesh: &mut Mesh| {
        let first = mesh.hosts[0].disk.clone();
        let second = mesh.hosts[1].disk.clone();
        (mesh.hosts[0].disk, mesh.hosts[1].disk) = (second, first);
    };
    mesh.down(&[0, 1, 2]).await;
    swap(&mut mesh);
    for at in 0..3 {
        mesh.start(at);
    }
    for (at, owner) in [(0, &names[1]), (1, &names[0])] {
        let is_told =
            |mesh: &Mesh| mesh.node(at).troubles().iter().any(|(_, why)| why.to_string().contains(owner));
        mesh.until(is_told).await;
    }
    mesh.down(&[0, 1]).await;
    swap(&mut mesh);
    for at in 0..2 {
        mesh.start(at);
    }
    mesh.until(|mesh| mesh.group_leader().is_some()).await;
    assert_eq!(mesh.read_all(0).await, [Bytes::from("kept")]);
}

/// The store itself cannot detect that the whole disk was restored from a snapshot.
#[tokio::test(start_paused = true)]
async fn peers_detect_a_rolled_back_machine_snapshot() {
    for (seed, is_started_again) in [(67, true), (68, false)] {
        let mut mesh = Mesh::three_voters(seed, 0).await;
        mesh.append_all(0, &["before"]).await;
        // Lets the voters exchange their start markers.
        tokio::time::sleep(Duration::from_secs(5)).await;
        mesh.until_caught_up().await;
        let leader = mesh.group_leader().unwrap();
        let old = (leader + 1) % 3;
        let other = (leader + 2) % 3;
        let snapshot = mesh.hosts[old].disk.snapshot();
        if is_started_again {
            mesh.down(&[old]).await;
            mesh.start(old);
            mesh.until(|mesh| mesh.is_member(old)).await;
        }
        mesh.kill(other).await;
        mesh.append_all(leader, &["one", "two"]).await;
        // The other follower lacks the last entries, but remembers the last start marker.
        let gone = if is_started_again { vec![old, leader] } else { vec![old] };
        mesh.down(&gone).await;
        mesh.hosts[old].disk = snapshot;
        mesh.start(old);
        mesh.start(other);
        mesh.until(|mesh| !mesh.node(old).troubles().is_empty() || mesh.hosts[old].voters() == 3).await;
        if is_started_again {
            let refused = mesh.log(other).append("too early").await;
            assert!(matches!(refused, Err(CoordinationError::Unavailable { .. })), "{refused:?}");
            mesh.start(leader);
        }
        mesh.until(|mesh| mesh.hosts.iter().all(|host| votes(host) && host.voters() == 3)).await;
        assert_eq!(mesh.read_all(old).await, ["before", "one", "two"].map(Bytes::from));
    }
}

#[tokio::test(start_paused = true)]
async fn former_leader_without_its_disk_is_served_immediately() {
    let mut mesh = Mesh::three_voters(69, 0).await;
    let leader = mesh.group_leader().unwrap();
    mesh.kill(leader).await;
    mesh.hosts[leader].disk = MemoryStore::default();
    mesh.start(leader);
    let begun = Instant::now();
    mesh.log(leader).append("served").await.unwrap();
    assert!(begun.elapsed() <= Duration::from_secs(2), "{:?}", begun.elapsed());
}

/// After the restore, the last entry exists only on the old leader, which has not recorded it as committed.
#[tokio::test(start_paused = true)]
async fn resumed_copy_does_not_elect_a_shorter_log() {
    for seed in 70..scaled(72, 74) {
        let mut mesh = Mesh::three_voters(seed, 0).await;
        mesh.append_all(0, &["before"]).await;
        mesh.until_caught_up().await;
        let leader = mesh.group_leader().unwrap();
        let old = (leader + 1) % 3;
        let other = (leader + 2) % 3;
        let backup = mesh.hosts[old].disk.copy();
        mesh.kill(other).await;
        mesh.append_all(leader, &["acknowledged"]).await;
        mesh.down(&[old, leader]).await;
        mesh.hosts[old].disk = backup;
        (0..3).for_each(|at| mesh.start(at));
        mesh.until(|mesh| mesh.hosts.iter().all(|host| votes(host) && host.voters() == 3)).await;
        let kept = ["before", "acknowledged"].map(Bytes::from);
        assert_eq!(mesh.read_all(other).await, kept, "seed {seed}");
    }
}

/// Only the dead leader knows which entries the rolled-back voter acknowledged, but one other voter also has
/// the last entry.
#[tokio::test(start_paused = true)]
async fn undetected_copy_does_not_elect_a_leader_missing_commits() {
    let mut mesh = Mesh::new(75);
    for at in 0..5 {
        let founding = if at == 0 { Founding::Alone } else { Founding::Others };
        mesh.add(CoordinationConfig { founding, voters: 5, ..CoordinationConfig::default() });
    }
    mesh.until(|mesh| mesh.hosts.iter().all(|host| votes(host) && host.voters() == 5)).await;
    mesh.append_all(0, &["before"]).await;
    // Lets the voters exchange their start markers.
    tokio::time::sleep(Duration::from_secs(5)).await;
    mesh.until_caught_up().await;
    let leader = mesh.group_leader().unwrap();
    let [old, other, behind, also_behind] = [1, 2, 3, 4].map(|next| (leader + next) % 5);
    let snapshot = mesh.hosts[old].disk.snapshot();
    for at in [behind, also_behind] {
        mesh.kill(at).await;
    }
    mesh.append_all(leader, &["acknowledged"]).await;
    // Lets the followers learn that the entry is committed.
    tokio::time::sleep(Duration::from_secs(1)).await;
    mesh.down(&[old, leader]).await;
    mesh.hosts[old].disk = snapshot;
    // The voter that has the entry can reach only the rolled-back voter, which could form a quorum with the
    // two lagging voters.
    for at in [behind, also_behind] {
        mesh.start(at);
        mesh.network.partition(mesh.node(other).me(), mesh.node(at).me());
    }
    mesh.start(old);
    // Long enough for many elections.
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(mesh.group_leader(), None);
    mesh.network.heal_all();
    mesh.until(|mesh| mesh.group_leader().is_some()).await;
    assert_eq!(mesh.read_all(behind).await, ["before", "acknowledged"].map(Bytes::from));
}

/// The leader dies, one follower is rolled back, and the other was offline, so committed entries are lost.
/// The old leader then returns with a log that conflicts with the new leader's.
#[tokio::test(start_paused = true)]
async fn contradicted_voter_rejoins_as_a_new_voter() {
    let mut mesh = Mesh::three_voters(76, 0).await;
    mesh.append_all(0, &["before"]).await;
    // Lets the voters exchange their start markers.
    tokio::time::sleep(Duration::from_secs(5)).await;
    mesh.until_caught_up().await;
    let first = mesh.group_leader().unwrap();
    let old = (first + 1) % 3;
    let behind = (first + 2) % 3;
    let snapshot = mesh.hosts[old].disk.snapshot();
    mesh.kill(behind).await;
    mesh.append_all(first, &["lost", "lost as well"]).await;
    // Lets the commit position reach the disks.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let before = mesh.hosts[first].member().unwrap().me;
    mesh.down(&[old, first]).await;
    mesh.hosts[old].disk = snapshot;
    mesh.start(old);
    mesh.start(behind);
    mesh.append_all(behind, &["goes on"]).await;
    mesh.start(first);
    // The old leader keeps its voter id until it hears from the new leader.
    mesh.until(|mesh| mesh.hosts[first].member().is_some_and(|member| member.me != before)).await;
    mesh.until(|mesh| mesh.hosts.iter().all(|host| votes(host) && host.voters() == 3)).await;
    // Reads are served by the leader, so rotate leadership to check every replica.
    for at in [first, old, behind] {
        let lead = Manage::Transfer(Some(mesh.node(at).me()));
        mesh.node(at).manage(&Realm::default(), lead).await.unwrap();
        assert_eq!(mesh.read_all(at).await, ["before", "goes on"].map(Bytes::from), "node {at}");
    }
}

#[tokio::test(start_paused = true)]
async fn copy_of_an_abandoned_replica_does_not_taint_a_new_one() {
    let mut mesh = Mesh::three_voters(77, 0).await;
    mesh.node(2).abandon(&Realm::default()).await.unwrap();
    let copy = mesh.hosts[2].disk.copy();
    mesh.down(&[2]).await;
    mesh.hosts[2].disk = copy;
    mesh.start(2);
    mesh.until(|mesh| mesh.hosts.iter().all(|host| votes(host) && host.voters() == 3)).await;
    let voter = mesh.hosts[2].member().unwrap().me;
    mesh.down(&[2]).await;
    mesh.start(2);
    mesh.until(|mesh| mesh.is_member(2)).await;
    assert_eq!(mesh.hosts[2].member().unwrap().me, voter);
}
