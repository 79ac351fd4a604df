//! Nodes with damaged stores.

use super::*;

impl Mesh {
    /// Kills a node, corrupts its disk and restarts it.
    async fn damage(&mut self, at: usize) {
        self.kill(at).await;
        // Lets the failure detector notice.
        tokio::time::sleep(Duration::from_secs(6)).await;
        self.hosts[at].disk.spoil();
        self.start(at);
    }

    fn trouble(&self, at: usize) -> String {
        self.node(at).troubles().pop().map(|(_, why)| why.to_string()).unwrap_or_default()
    }

    fn me(&self, at: usize) -> crate::VoterId {
        self.hosts[at].member().unwrap().me
    }

    /// Makes a member's engine panic and waits until the panic is recorded.
    async fn panic(&self, at: usize) {
        let member = self.node(at).default_client().agent.member().unwrap();
        member.group.panic().await;
        self.until(|_| member.group.panicked().is_some()).await;
        assert!(member.group.status().stopped.unwrap().contains("panicked"));
    }

    async fn until_it_runs(&self, at: usize) {
        let runs = |member: crate::GroupStatus| member.stopped.is_none();
        self.until(|mesh| votes(&mesh.hosts[at]) && mesh.hosts[at].member().is_some_and(runs)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn damaged_voter_is_served_and_rejoins_with_a_new_id() {
    for seed in 80..83 {
        let mut mesh = Mesh::three_voters(seed, 0).await;
        mesh.log(0).append("before").await.unwrap();
        let at = seed as usize % 3;
        let before = mesh.me(seed as usize % 3);
        mesh.damage(at).await;
        let begun = Instant::now();
        mesh.lock(at).acquire(TIMEOUT).await.unwrap().release().await.unwrap();
        assert!(begun.elapsed() <= Duration::from_secs(2), "seed {seed}: {:?}", begun.elapsed());
        mesh.until_three_vote().await;
        let after = mesh.hosts[at].member().unwrap();
        assert!(after.me.node == before.node && !after.voters.contains(&before), "{after:?}");
        assert!(mesh.hosts[at].disk.has_aside());
        assert_eq!(mesh.read_all(at).await, [Bytes::from("before")]);
        assert_eq!(mesh.trouble(at), "");
    }
}

#[tokio::test(start_paused = true)]
async fn damaged_store_is_kept_without_a_quorum() {
    let mut mesh = Mesh::three_voters(83, 0).await;
    mesh.log(0).append("before").await.unwrap();
    mesh.kill(1).await;
    mesh.damage(0).await;
    let refused = mesh.log(0).append("too early").await.unwrap_err().to_string();
    assert!(
        refused.contains("this node is not participating") && refused.contains("a bit flipped"),
        "{refused}"
    );
    mesh.until(|mesh| mesh.trouble(0).contains("macula_ctl raft recover")).await;
    assert!(!mesh.hosts[0].disk.has_aside());
    mesh.start(1);
    mesh.until_three_vote().await;
    assert_eq!(mesh.read_all(0).await, [Bytes::from("before")]);
}

#[tokio::test(start_paused = true)]
async fn damaged_sole_voter_reports_the_remedy_and_founds_nothing() {
    let mut mesh = Mesh::founded(84, 0).await;
    mesh.log(0).append("before").await.unwrap();
    mesh.damage(0).await;
    let refused = mesh.log(0).append("again").await;
    assert!(matches!(&refused, Err(CoordinationError::Store(_))), "{refused:?}");
    mesh.until(|mesh| mesh.trouble(0).contains("only a backup")).await;
    assert_eq!(mesh.hosts[0].status().unwrap().group, None);
    assert!(!mesh.hosts[0].disk.has_aside());
}

#[tokio::test(start_paused = true)]
async fn second_corruption_needs_an_operator_and_shows_as_silent() {
    let mut mesh = Mesh::three_voters(85, 1).await;
    let voters = mesh.voter_indices();
    let at = voters[1];
    // Make the client ineligible, since a replacement would hide the silent voter.
    let client = (0..4).find(|at| !voters.contains(at)).unwrap();
    mesh.until(|mesh| mesh.hosts[client].member().is_none()).await;
    mesh.hosts[client].config.eligible = false;
    mesh.stop(client).await;
    mesh.start(client);
    for is_first in [true, false] {
        mesh.damage(at).await;
        if is_first {
            mesh.until(|mesh| votes(&mesh.hosts[at]) && mesh.hosts[at].voters() == 3).await;
        }
    }
    mesh.until(|mesh| mesh.trouble(at).contains("aside already")).await;
    mesh.log(at).append("served all the same").await.unwrap();
    for other in 0..4 {
        let status = mesh.node(other).fetch_status().await.pop().unwrap();
        let silent: Vec<_> = status.silent.iter().map(|voter| voter.node).collect();
        assert_eq!(silent, [mesh.node(at).me()], "as {other} sees it: {status:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn leader_with_an_unreadable_log_steps_aside() {
    let mesh = Mesh::three_voters(86, 0).await;
    for entry in ["one", "two"] {
        mesh.log(0).append(entry).await.unwrap();
    }
    mesh.until(|mesh| mesh.group_leader().is_some()).await;
    let leader = mesh.group_leader().unwrap();
    let before = mesh.me(leader);
    mesh.hosts[leader].disk.spoil_logs();
    let begun = Instant::now();
    for at in 0..3 {
        assert_eq!(mesh.read_all(at).await[0], Bytes::from("one"));
    }
    assert!(begun.elapsed() <= Duration::from_secs(5), "{:?}", begun.elapsed());
    mesh.until(|mesh| votes(&mesh.hosts[leader]) && mesh.me(leader) != before).await;
    assert!(mesh.hosts[leader].disk.has_aside());
    assert_eq!(mesh.trouble(leader), "");
}

#[tokio::test(start_paused = true)]
async fn sole_voter_continues_with_readable_data() {
    let mesh = Mesh::founded(87, 0).await;
    for entry in ["one", "two"] {
        mesh.log(0).append(entry).await.unwrap();
    }
    mesh.hosts[0].disk.spoil_logs();
    let unread = mesh.log(0).read(LogOffset(0)).await.unwrap_err().to_string();
    assert!(unread.contains("a bit flipped"), "{unread}");
    assert!(mesh.trouble(0).contains("only a backup"), "{}", mesh.trouble(0));
    mesh.lock(0).acquire(TIMEOUT).await.unwrap().release().await.unwrap();
    assert_eq!(mesh.log(0).append("three").await.unwrap(), LogOffset(2));
}

#[tokio::test(start_paused = true)]
async fn multi_realm_store_is_not_replaced() {
    let mut mesh = Mesh::three_voters(88, 0).await;
    mesh.realms.push("elsewhere".parse().unwrap());
    mesh.damage(1).await;
    mesh.log(1).append("served").await.unwrap();
    let why = |mesh: &Mesh| mesh.node(1).troubles().first().map(|(_, why)| why.to_string());
    mesh.until(|mesh| why(mesh).is_some_and(|why| why.contains("groups of other realms"))).await;
    assert!(!mesh.hosts[1].disk.has_aside());
}

#[tokio::test(start_paused = true)]
async fn panicked_engine_restarts_once_then_rejoins_with_a_new_id() {
    let mesh = Mesh::three_voters(89, 0).await;
    mesh.log(0).append("before").await.unwrap();
    for at in [0, mesh.group_leader().unwrap()] {
        let before = mesh.me(at);
        mesh.panic(at).await;
        mesh.until_it_runs(at).await;
        assert_eq!(mesh.me(at), before);
        // Outlasts the period in which a second panic counts as repeated.
        tokio::time::sleep(Duration::from_secs(61)).await;
    }
    let before = mesh.me(1);
    mesh.panic(1).await;
    mesh.until_it_runs(1).await;
    mesh.panic(1).await;
    mesh.until(|mesh| votes(&mesh.hosts[1]) && mesh.me(1) != before).await;
    mesh.until_three_vote().await;
    assert!(mesh.hosts[1].disk.has_aside());
    assert_eq!(mesh.trouble(1), "");
    assert_eq!(mesh.read_all(1).await, [Bytes::from("before")]);
}

#[tokio::test(start_paused = true)]
async fn sole_voter_restarts_after_repeated_panics() {
    let mesh = Mesh::founded(90, 0).await;
    mesh.log(0).append("before").await.unwrap();
    mesh.panic(0).await;
    mesh.until_it_runs(0).await;
    mesh.panic(0).await;
    mesh.until(|mesh| mesh.trouble(0).contains("panicked")).await;
    // The engine must not restart during this time.
    tokio::time::sleep(Duration::from_secs(50)).await;
    assert!(mesh.trouble(0).contains("restarts after a minute"), "{}", mesh.trouble(0));
    mesh.until_it_runs(0).await;
    assert!(!mesh.hosts[0].disk.has_aside());
    assert_eq!(mesh.read_all(0).await, [Bytes::from("before")]);
}
