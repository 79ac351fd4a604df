//! Tests of which nodes get a copy of the group, and of members that lose the right to theirs.

use tokio::time::sleep;

use super::*;
use crate::objects::{ConsumerOptions, Objects, Refusal, Retention};

/// Time within which the leader makes any change that it is going to make.
const SETTLING: Duration = Duration::from_secs(20);

impl Mesh {
    /// Starts public servers, of which the first founds the group, and then sites.
    async fn fleet(seed: u64, servers: usize, sites: usize) -> Self {
        let mut mesh = Self::new(seed);
        for at in 0..servers + sites {
            mesh.add_to_fleet(at >= servers, if at == 0 { Founding::Alone } else { Founding::Others });
        }
        mesh.log(servers + sites - 1).append("first").await.unwrap();
        sleep(SETTLING).await;
        mesh
    }

    fn add_to_fleet(&mut self, is_site: bool, founding: Founding) {
        let at = self.hosts.len();
        self.add(CoordinationConfig { founding, ..CoordinationConfig::default() });
        if is_site {
            self.locate(at, &format!("private site=198.51.100.{at}"));
            self.membership.roster.lock().sites.insert(self.node(at).me());
        } else {
            self.locate(at, "public");
        }
    }

    async fn give_votes(&self, nodes: &[usize]) {
        for at in nodes {
            self.node(0).manage(&Realm::default(), Manage::Add(self.node(*at).me())).await.unwrap();
            self.until(|mesh| votes(&mesh.hosts[*at])).await;
        }
    }

    /// Returns the running nodes that have a replica.
    fn copies(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|at| self.hosts[*at].member().is_some()).collect()
    }

    /// Bars `nodes`, and checks that the next entry is stored without reaching them.
    async fn assert_evicts(&self, nodes: &[usize]) {
        let replicas: Vec<_> = nodes.iter().flat_map(|at| self.node(*at).members()).collect();
        assert_eq!(replicas.len(), nodes.len());
        *self.membership.barred.lock() = nodes.iter().map(|at| self.node(*at).me()).collect();
        self.log(0).append("secret").await.unwrap();
        let stored = self.node(0).members()[0].with_objects(Objects::last_index);
        self.until(|mesh| mesh.copies() == [0]).await;
        for replica in replicas {
            assert!(replica.status().last < Some(stored.0), "{:?}", replica.status());
        }
        assert_eq!(self.log(0).read(LogOffset(0)).await.unwrap().entries[0].entry, "first");
    }
}

#[tokio::test(start_paused = true)]
async fn sites_get_no_copy_unless_there_is_no_server() {
    assert_eq!(Mesh::fleet(1, 1, 3).await.copies(), [0]);
    assert_eq!(Mesh::fleet(2, 2, 2).await.copies(), [0, 1]);
    Mesh::fleet(3, 0, 3).await.until_three_vote().await;
}

#[tokio::test(start_paused = true)]
async fn sites_see_no_vacancy() {
    let mesh = Mesh::fleet(4, 1, 1).await;
    let changes = mesh.node(1).default_client().agent.changes();
    mesh.log(1).append("second").await.unwrap();
    assert!(!changes.has_changed().unwrap(), "a change makes the site offer itself again");
}

#[tokio::test(start_paused = true)]
async fn site_leaves_founding_to_the_server() {
    for server in 0..2 {
        let mut mesh = Mesh::new(5);
        (0..2).for_each(|at| mesh.add_to_fleet(at != server, Founding::Alone));
        mesh.log(1 - server).append("first").await.unwrap();
        assert_eq!(mesh.copies(), [server]);
    }
}

#[tokio::test(start_paused = true)]
async fn site_hands_its_group_to_the_first_server() {
    let mut mesh = Mesh::fleet(6, 0, 2).await;
    mesh.add_to_fleet(false, Founding::Others);
    mesh.until(|mesh| mesh.copies() == [2]).await;
    assert_eq!(mesh.log(0).append("second").await.unwrap(), LogOffset(1));
}

#[tokio::test(start_paused = true)]
async fn sites_keep_their_votes_through_outages_until_they_are_removed() {
    let mut mesh = Mesh::fleet(7, 1, 3).await;
    mesh.give_votes(&[1, 2]).await;
    for absent in [0, 1] {
        mesh.kill(absent).await;
        sleep(SETTLING).await;
        assert!(!mesh.copies().contains(&3));
        mesh.start(absent);
        sleep(SETTLING * 2).await;
        mesh.until_voters(&[0, 1, 2]).await;
    }
    for site in [1, 2] {
        mesh.node(0).manage(&Realm::default(), Manage::Remove(mesh.node(site).me())).await.unwrap();
        sleep(SETTLING).await;
    }
    assert_eq!(mesh.copies(), [0]);
}

#[tokio::test(start_paused = true)]
async fn learner_that_becomes_a_site_loses_its_copy() {
    let mesh = Mesh::fleet(8, 2, 0).await;
    mesh.membership.roster.lock().sites.insert(mesh.node(1).me());
    mesh.until(|mesh| mesh.copies() == [0]).await;
}

#[tokio::test(start_paused = true)]
async fn barred_learner_receives_nothing_more() {
    let mesh = Mesh::fleet(9, 2, 0).await;
    mesh.assert_evicts(&[1]).await;
    let added = mesh.node(0).manage(&Realm::default(), Manage::Add(mesh.node(1).me())).await;
    assert!(matches!(added, Err(CoordinationError::Unwilling(_))), "{added:?}");
}

#[tokio::test(start_paused = true)]
async fn barred_majority_leaves_the_group_to_the_server() {
    let mesh = Mesh::fleet(10, 1, 2).await;
    mesh.give_votes(&[1, 2]).await;
    sleep(SETTLING).await;
    mesh.assert_evicts(&[1, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn barred_leader_passes_on_the_entries_that_the_server_lacks() {
    let mesh = Mesh::fleet(11, 1, 2).await;
    mesh.give_votes(&[1, 2]).await;
    mesh.network.partition_sides(&[mesh.node(0).me()], &[mesh.node(1).me(), mesh.node(2).me()]);
    mesh.log(1).append("without the server").await.unwrap();
    mesh.network.heal_all();
    mesh.assert_evicts(&[1, 2]).await;
    assert_eq!(mesh.log(0).read(LogOffset(0)).await.unwrap().entries.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn barred_voter_is_evicted_while_a_server_is_down() {
    let mut mesh = Mesh::fleet(12, 2, 1).await;
    mesh.give_votes(&[2]).await;
    mesh.until_three_vote().await;
    mesh.kill(1).await;
    sleep(SETTLING).await;
    mesh.assert_evicts(&[2]).await;
}

#[tokio::test(start_paused = true)]
async fn site_cannot_fill_the_disk_with_its_logs() {
    let mesh = Mesh::fleet(77, 1, 2).await;
    let log = |at: usize, name: &str| mesh.node(at).log(&Realm::default(), name.parse().unwrap()).unwrap();
    mesh.hosts[0].disk.set_free_bytes(10_000);
    log(1, "van.a").append(vec![0; 40_000]).await.unwrap();
    for name in ["van.a", "van.b"] {
        let refused = log(1, name).append("more").await;
        assert!(matches!(refused, Err(CoordinationError::Refused(Refusal::DiskFull))), "{refused:?}");
    }
    log(2, "shop").append("entry").await.unwrap();

    log(0, "van.a").retain(Retention { entries: 10, ..Retention::default() }).await.unwrap();
    assert!(log(1, "van.a").append("more").await.is_err(), "a limit that frees nothing must not help");
    log(0, "van.a").delete().await.unwrap();
    log(1, "van.a").append("more").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn site_cannot_take_all_consumers() {
    let mesh = Mesh::fleet(78, 1, 2).await;
    let open = async |at: usize, number: usize| {
        let log =
            mesh.node(at).log(&Realm::default(), format!("log-{}", number / 50).parse().unwrap()).unwrap();
        log.open_consumer(&format!("run-{number}").parse().unwrap(), ConsumerOptions::default())
            .await
            .map(drop)
    };
    for number in 0..200 {
        open(1, number).await.unwrap();
    }
    assert!(matches!(open(1, 200).await, Err(CoordinationError::Refused(Refusal::Full { .. }))));
    open(1, 0).await.unwrap();
    open(2, 200).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn site_keeps_its_copy_through_an_upgrade_until_it_is_removed() {
    let mut mesh = Mesh::fleet(20, 2, 0).await;
    mesh.stop(0).await;
    mesh.membership.roster.lock().sites.insert(mesh.node(1).me());
    mesh.start(0);
    sleep(SETTLING).await;
    mesh.add_to_fleet(false, Founding::Others);
    mesh.log(2).append("second").await.unwrap();
    sleep(SETTLING * 3).await;
    assert_eq!(mesh.copies(), [0, 1, 2]);
    assert!(!votes(&mesh.hosts[1]));
    mesh.node(0).manage(&Realm::default(), Manage::Remove(mesh.node(1).me())).await.unwrap();
    mesh.until(|mesh| mesh.copies() == [0, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn no_node_uses_a_sites_own_group_during_an_outage() {
    let mut mesh = Mesh::fleet(21, 1, 3).await;
    mesh.give_votes(&[1, 2]).await;
    mesh.log(3).append("second").await.unwrap();
    let others = [0, 1, 3].map(|at| mesh.node(at).me());
    mesh.network.partition_sides(&[mesh.node(2).me()], &others);
    mesh.node(2).recover(&Realm::default(), true).await.unwrap();
    *mesh.membership.ordinary.lock() = [1, 2, 3].map(|at| mesh.node(at).me()).into();
    mesh.network.heal_all();
    let own_entries = mesh.log(2).read(LogOffset(0)).await.unwrap().entries;
    for absent in [0, 1] {
        mesh.kill(absent).await;
        sleep(SETTLING).await;
        for at in [1 - absent, 3] {
            assert!(mesh.log(at).append("without a majority").await.is_err(), "at {at}");
        }
        mesh.start(absent);
        sleep(SETTLING).await;
        mesh.log(3).append("afterwards").await.unwrap();
    }
    assert_eq!(mesh.log(2).read(LogOffset(0)).await.unwrap().entries, own_entries);
}

#[tokio::test(start_paused = true)]
async fn returning_server_stops_after_a_recovery_at_the_second_one() {
    let mut mesh = Mesh::fleet(22, 2, 0).await;
    mesh.kill(0).await;
    sleep(SETTLING).await;
    mesh.node(1).recover(&Realm::default(), false).await.unwrap();
    *mesh.membership.ordinary.lock() = [mesh.node(1).me()].into();
    mesh.start(0);
    sleep(SETTLING).await;
    assert!(mesh.log(0).append("late").await.is_err());
}

#[tokio::test(start_paused = true)]
async fn rebuilt_server_founds_a_group_with_larger_tokens() {
    let mut mesh = Mesh::fleet(23, 1, 2).await;
    let token = mesh.lock(1).acquire(TIMEOUT).await.unwrap().token();
    let known = mesh.node(2).default_client().agent.known().unwrap();
    sleep(SETTLING).await;
    mesh.kill(0).await;
    sleep(SETTLING).await;
    mesh.add_to_fleet(false, Founding::Alone);
    // An idle site still reports the old group.
    mesh.node(3).default_client().agent.learn(mesh.node(2).me(), &known);
    assert_eq!(mesh.log(3).append("first again").await.unwrap(), LogOffset(0));
    assert!(mesh.lock(2).acquire(TIMEOUT * 3).await.unwrap().token() > token);
}
