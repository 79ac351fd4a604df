//! Whole nodes whose disks were put back to an earlier state, or moved to others.

use super::*;

impl Mesh {
    /// All have what was committed up to now.
    async fn until_level(&self) {
        let applied = |place: &Place| place.member().and_then(|member| member.applied);
        self.until(|mesh| mesh.places.iter().all(|place| applied(place) == applied(&mesh.places[0]))).await;
    }

    async fn token(&self, at: usize) -> FencingToken {
        let guard = self.lock(at).acquire(PATIENCE).await.unwrap();
        let token = guard.token();
        guard.release().await.unwrap();
        token
    }

    async fn append_all(&self, at: usize, entries: &[&'static str]) {
        for entry in entries {
            self.log(at).append(*entry).await.unwrap();
        }
    }

    /// They are gone for so long that everybody knows, and may come back.
    async fn down(&mut self, nodes: &[usize]) {
        for at in nodes {
            self.kill(*at).await;
        }
        // tidy: allow(sleep): paused time; membership notices
        tokio::time::sleep(Duration::from_secs(6)).await;
    }

    fn is_member(&self, at: usize) -> bool {
        self.places[at].member().is_some()
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_copy_of_a_voter_votes_only_once_all_is_there_again() {
    let mut mesh = Mesh::three_voters(60, 0).await;
    mesh.append_all(0, &["before"]).await;
    mesh.until_level().await;
    let backup = mesh.places[0].disk.copy();
    mesh.kill(2).await;
    mesh.append_all(1, &["one", "two"]).await;
    let token = mesh.token(1).await;
    mesh.down(&[0, 1]).await;
    mesh.places[0].disk = backup;
    mesh.start(0);
    mesh.start(2);
    // Together they would be a majority that never heard of the last entries.
    let refused = mesh.log(2).append("too early").await;
    assert!(matches!(refused, Err(CoordinationError::Unavailable { .. })), "{refused:?}");
    assert!(!mesh.is_member(0));
    let (_, why) = mesh.node(0).troubles().pop().unwrap();
    assert!(why.to_string().contains("a copy") && why.to_string().contains("raft recover"), "{why}");
    mesh.start(1);
    mesh.until(|mesh| mesh.places.iter().all(|place| votes(place) && place.voters() == 3)).await;
    assert!(mesh.node(0).troubles().is_empty());
    let expected = ["before", "one", "two"].map(Bytes::from);
    assert_eq!(mesh.read_all(0).await[..3], expected);
    assert!(mesh.token(0).await > token);
}

#[tokio::test(start_paused = true)]
async fn a_group_whose_disks_were_all_copied_goes_on_with_larger_tokens() {
    let mut mesh = Mesh::three_voters(61, 0).await;
    mesh.append_all(0, &["kept"]).await;
    mesh.until_level().await;
    let backups: Vec<_> = mesh.places.iter().map(|place| place.disk.copy()).collect();
    mesh.append_all(1, &["later than the backup"]).await;
    let token = mesh.token(1).await;
    mesh.down(&[0, 1, 2]).await;
    for (at, backup) in backups.into_iter().enumerate() {
        mesh.places[at].disk = backup;
    }
    mesh.start(0);
    mesh.start(1);
    // The third one may have more than they.
    // tidy: allow(sleep): paused time; they could have gone on long ago
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(!mesh.is_member(0) && !mesh.is_member(1));
    mesh.start(2);
    mesh.until(|mesh| mesh.group_leader().is_some()).await;
    assert_eq!(mesh.read_all(0).await, [Bytes::from("kept")]);
    assert!(mesh.token(2).await > token);
    // What was trusted once is not doubted at the next start.
    mesh.down(&[0]).await;
    mesh.start(0);
    mesh.until(|mesh| mesh.places.iter().all(votes)).await;
    assert_eq!(mesh.places[0].voters(), 3);
}

#[tokio::test(start_paused = true)]
async fn copies_that_lack_what_was_committed_wait_for_an_operator() {
    let mut mesh = Mesh::three_voters(62, 0).await;
    mesh.append_all(0, &["kept"]).await;
    mesh.until_level().await;
    let backups = [0, 1].map(|at| mesh.places[at].disk.copy());
    mesh.append_all(0, &["on all"]).await;
    mesh.until_level().await;
    // tidy: allow(sleep): paused time; the last voter hears that it is committed
    tokio::time::sleep(Duration::from_secs(1)).await;
    mesh.append_all(0, &["on all, too"]).await;
    mesh.until_level().await;
    mesh.down(&[0, 1, 2]).await;
    for (at, backup) in backups.into_iter().enumerate() {
        mesh.places[at].disk = backup;
    }
    for at in 0..3 {
        mesh.start(at);
    }
    let committed = |mesh: &Mesh| {
        let troubles = mesh.node(0).troubles();
        troubles.iter().any(|(_, why)| why.to_string().contains("a majority of its voters lacks"))
    };
    mesh.until(committed).await;
    assert!(mesh.group_leader().is_none());
    let old = mesh.node(0).part_at_rest(&Realm::default()).and_then(|part| part.last);
    let newest = mesh.places[2].member().and_then(|member| member.last);
    assert!(old.is_some() && old < newest, "operators see who has most: {old:?}, {newest:?}");
    // That one goes on. What the others have may be all that is left of something else, so they wait until they are told to join it.
    mesh.node(2).recover(&Realm::default(), true).await.unwrap();
    for at in 0..2 {
        mesh.until(|mesh| mesh.kinship(at) == Some(Kinship::Newer) && mesh.node(at).troubles().is_empty())
            .await;
        let status = mesh.places[at].member().unwrap();
        assert!(status.stopped.is_some(), "{status:?}");
        assert!(mesh.node(at).has_part(&Realm::default()));
        mesh.node(at).abandon(&Realm::default()).await.unwrap();
    }
    mesh.until(|mesh| mesh.places.iter().all(|place| votes(place) && place.voters() == 3)).await;
    assert_eq!(mesh.read_all(0).await, ["kept", "on all", "on all, too"].map(Bytes::from));
}

#[tokio::test(start_paused = true)]
async fn the_only_voter_goes_on_with_a_copy_and_larger_tokens() {
    let mut mesh = Mesh::founded(63, 0).await;
    mesh.append_all(0, &["kept"]).await;
    let backup = mesh.places[0].disk.copy();
    let token = mesh.token(0).await;
    mesh.down(&[0]).await;
    mesh.places[0].disk = backup;
    mesh.start(0);
    assert!(mesh.token(0).await > token);
    assert_eq!(mesh.read_all(0).await, [Bytes::from("kept")]);
}

#[tokio::test(start_paused = true)]
async fn a_copy_from_before_the_others_were_let_in_does_not_lead_a_group_of_its_own() {
    let mut mesh = Mesh::founded(64, 0).await;
    mesh.append_all(0, &["alone"]).await;
    let backup = mesh.places[0].disk.copy();
    mesh.add(CoordinationConfig::default());
    mesh.add(CoordinationConfig::default());
    mesh.until(|mesh| mesh.places.iter().all(|place| votes(place) && place.voters() == 3)).await;
    mesh.append_all(0, &["together"]).await;
    mesh.down(&[0]).await;
    mesh.places[0].disk = backup;
    mesh.start(0);
    mesh.until(|mesh| mesh.places.iter().all(|place| votes(place) && place.voters() == 3)).await;
    assert_eq!(mesh.read_all(0).await, ["alone", "together"].map(Bytes::from));
}

#[tokio::test(start_paused = true)]
async fn the_last_copy_goes_on_if_an_operator_says_so() {
    let mut mesh = Mesh::three_voters(65, 0).await;
    mesh.append_all(0, &["kept"]).await;
    mesh.until_level().await;
    let backup = mesh.places[0].disk.copy();
    mesh.down(&[0, 1, 2]).await;
    mesh.places[0].disk = backup;
    mesh.start(0);
    mesh.until(|mesh| !mesh.node(0).troubles().is_empty()).await;
    mesh.node(0).recover(&Realm::default(), false).await.unwrap();
    mesh.until(|mesh| votes(&mesh.places[0])).await;
    assert_eq!(mesh.read_all(0).await, [Bytes::from("kept")]);
}

#[tokio::test(start_paused = true)]
async fn disks_that_were_swapped_are_named_and_work_once_they_are_back() {
    let mut mesh = Mesh::three_voters(66, 0).await;
    mesh.append_all(0, &["kept"]).await;
    mesh.until_level().await;
    let names = [0, 1].map(|at| mesh.node(at).me().to_string());
    let swap = |mesh: &mut Mesh| {
        let first = mesh.places[0].disk.clone();
        let second = mesh.places[1].disk.clone();
        (mesh.places[0].disk, mesh.places[1].disk) = (second, first);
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

/// Of a machine's whole disk: the store does not notice.
#[tokio::test(start_paused = true)]
async fn an_old_snapshot_of_a_machine_is_noticed_by_the_other_voters() {
    for (seed, is_started_again) in [(67, true), (68, false)] {
        let mut mesh = Mesh::three_voters(seed, 0).await;
        mesh.append_all(0, &["before"]).await;
        // tidy: allow(sleep): paused time; they tell each other when they were started
        tokio::time::sleep(Duration::from_secs(5)).await;
        mesh.until_level().await;
        let leader = mesh.group_leader().unwrap();
        let old = (leader + 1) % 3;
        let other = (leader + 2) % 3;
        let snapshot = mesh.places[old].disk.snapshot();
        if is_started_again {
            mesh.down(&[old]).await;
            mesh.start(old);
            mesh.until(|mesh| mesh.is_member(old)).await;
        }
        mesh.kill(other).await;
        mesh.append_all(leader, &["one", "two"]).await;
        // The one that knows nothing of the last entries knows of the last start.
        let gone = if is_started_again { vec![old, leader] } else { vec![old] };
        mesh.down(&gone).await;
        mesh.places[old].disk = snapshot;
        mesh.start(old);
        mesh.start(other);
        mesh.until(|mesh| !mesh.node(old).troubles().is_empty() || mesh.places[old].voters() == 3).await;
        if is_started_again {
            let refused = mesh.log(other).append("too early").await;
            assert!(matches!(refused, Err(CoordinationError::Unavailable { .. })), "{refused:?}");
            mesh.start(leader);
        }
        mesh.until(|mesh| mesh.places.iter().all(|place| votes(place) && place.voters() == 3)).await;
        assert_eq!(mesh.read_all(old).await, ["before", "one", "two"].map(Bytes::from));
    }
}

#[tokio::test(start_paused = true)]
async fn who_led_and_lost_its_disk_is_served_by_the_next_leader_at_once() {
    let mut mesh = Mesh::three_voters(69, 0).await;
    let leader = mesh.group_leader().unwrap();
    mesh.kill(leader).await;
    mesh.places[leader].disk = MemoryStore::default();
    mesh.start(leader);
    let begun = Instant::now();
    mesh.log(leader).append("served").await.unwrap();
    assert!(begun.elapsed() <= Duration::from_secs(2), "{:?}", begun.elapsed());
}

/// The last entry is on the leader's disk alone then, which does not know yet that it was committed.
#[tokio::test(start_paused = true)]
async fn a_copy_that_is_trusted_helps_nobody_to_lead_who_has_less() {
    for seed in 70..74 {
        let mut mesh = Mesh::three_voters(seed, 0).await;
        mesh.append_all(0, &["before"]).await;
        mesh.until_level().await;
        let leader = mesh.group_leader().unwrap();
        let old = (leader + 1) % 3;
        let other = (leader + 2) % 3;
        let backup = mesh.places[old].disk.copy();
        mesh.kill(other).await;
        mesh.append_all(leader, &["acknowledged"]).await;
        mesh.down(&[old, leader]).await;
        mesh.places[old].disk = backup;
        (0..3).for_each(|at| mesh.start(at));
        mesh.until(|mesh| mesh.places.iter().all(|place| votes(place) && place.voters() == 3)).await;
        let kept = ["before", "acknowledged"].map(Bytes::from);
        assert_eq!(mesh.read_all(other).await, kept, "seed {seed}");
    }
}

/// The leader is gone, which alone knows what the copy acknowledged; but another voter has it as well.
#[tokio::test(start_paused = true)]
async fn a_copy_that_nobody_notices_helps_nobody_to_lead_without_what_is_committed() {
    let mut mesh = Mesh::new(75);
    for at in 0..5 {
        let founding = if at == 0 { Founding::Alone } else { Founding::Others };
        mesh.add(CoordinationConfig { founding, voters: 5, ..CoordinationConfig::default() });
    }
    mesh.until(|mesh| mesh.places.iter().all(|place| votes(place) && place.voters() == 5)).await;
    mesh.append_all(0, &["before"]).await;
    // tidy: allow(sleep): paused time; they tell each other when they were started
    tokio::time::sleep(Duration::from_secs(5)).await;
    mesh.until_level().await;
    let leader = mesh.group_leader().unwrap();
    let [old, other, behind, also_behind] = [1, 2, 3, 4].map(|next| (leader + next) % 5);
    let snapshot = mesh.places[old].disk.snapshot();
    for at in [behind, also_behind] {
        mesh.kill(at).await;
    }
    mesh.append_all(leader, &["acknowledged"]).await;
    // tidy: allow(sleep): paused time; the others hear that it is committed
    tokio::time::sleep(Duration::from_secs(1)).await;
    mesh.down(&[old, leader]).await;
    mesh.places[old].disk = snapshot;
    // The one that has it reaches the copy alone, which is a majority together with those that are behind.
    for at in [behind, also_behind] {
        mesh.start(at);
        mesh.network.partition(mesh.node(other).me(), mesh.node(at).me());
    }
    mesh.start(old);
    // tidy: allow(sleep): paused time; they could have elected a leader many times
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(mesh.group_leader(), None);
    mesh.network.heal_all();
    mesh.until(|mesh| mesh.group_leader().is_some()).await;
    assert_eq!(mesh.read_all(behind).await, ["before", "acknowledged"].map(Bytes::from));
}

/// One voter died, the disk of the second was put back, and the third was off.
#[tokio::test(start_paused = true)]
async fn who_alone_has_what_was_committed_joins_the_group_that_went_on_without() {
    let mut mesh = Mesh::three_voters(76, 0).await;
    mesh.append_all(0, &["before"]).await;
    // tidy: allow(sleep): paused time; they tell each other when they were started
    tokio::time::sleep(Duration::from_secs(5)).await;
    mesh.until_level().await;
    let first = mesh.group_leader().unwrap();
    let old = (first + 1) % 3;
    let behind = (first + 2) % 3;
    let snapshot = mesh.places[old].disk.snapshot();
    mesh.kill(behind).await;
    mesh.append_all(first, &["lost", "lost as well"]).await;
    // tidy: allow(sleep): paused time; it is known to be committed
    tokio::time::sleep(Duration::from_secs(1)).await;
    let before = mesh.places[first].member().unwrap().me;
    mesh.down(&[old, first]).await;
    mesh.places[old].disk = snapshot;
    mesh.start(old);
    mesh.start(behind);
    mesh.append_all(behind, &["goes on"]).await;
    mesh.start(first);
    // Until it hears the leader it takes itself for the voter that it was.
    mesh.until(|mesh| mesh.places[first].member().is_some_and(|member| member.me != before)).await;
    mesh.until(|mesh| mesh.places.iter().all(|place| votes(place) && place.voters() == 3)).await;
    // Whoever leads answers with what it has itself.
    for at in [first, old, behind] {
        let lead = Manage::Transfer(Some(mesh.node(at).me()));
        mesh.node(at).manage(&Realm::default(), lead).await.unwrap();
        assert_eq!(mesh.read_all(at).await, ["before", "goes on"].map(Bytes::from), "node {at}");
    }
}

#[tokio::test(start_paused = true)]
async fn who_joins_anew_after_a_part_was_copied_that_it_had_given_up_is_not_doubted() {
    let mut mesh = Mesh::three_voters(77, 0).await;
    mesh.node(2).abandon(&Realm::default()).await.unwrap();
    let copy = mesh.places[2].disk.copy();
    mesh.down(&[2]).await;
    mesh.places[2].disk = copy;
    mesh.start(2);
    mesh.until(|mesh| mesh.places.iter().all(|place| votes(place) && place.voters() == 3)).await;
    let voter = mesh.places[2].member().unwrap().me;
    mesh.down(&[2]).await;
    mesh.start(2);
    mesh.until(|mesh| mesh.is_member(2)).await;
    assert_eq!(mesh.places[2].member().unwrap().me, voter);
}
