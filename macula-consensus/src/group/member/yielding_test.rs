//! Founders that have forgotten their group, and the second groups that they found.

use tokio::time::sleep;

use super::*;
use crate::objects::{Command, Nonce, Request};

/// Time within which two groups that can reach each other must have become one.
const MERGE_TIME: Duration = Duration::from_secs(15);

fn founder() -> CoordinationConfig {
    CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() }
}

fn client() -> CoordinationConfig {
    CoordinationConfig { eligible: false, ..CoordinationConfig::default() }
}

impl Mesh {
    /// Starts two sets of nodes that cannot reach each other. The first node of each founds a group, and all nodes campaign.
    async fn split(seed: u64, one: &[CoordinationConfig], other: &[CoordinationConfig]) -> Self {
        let mut mesh = Self::new(seed);
        let numbers = 1..=(one.len() + other.len()) as u8;
        let ids: Vec<_> = numbers.map(|number| mesh.network.node(number).local().id).collect();
        mesh.network.partition_sides(&ids[..one.len()], &ids[one.len()..]);
        for config in one.iter().chain(other) {
            mesh.add(config.clone());
        }
        sleep(TIMEOUT).await;
        for at in 0..ids.len() {
            mesh.election(at).campaign(Bytes::new()).await.unwrap();
        }
        mesh.until(|mesh| mesh.leaders().len() == 2).await;
        mesh
    }

    fn group_of(&self, at: usize) -> Option<crate::GroupId> {
        self.hosts[at].status().unwrap().group
    }

    fn leaders(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|at| self.election(*at).is_leader()).collect()
    }

    /// Heals the network, and returns the group in which all nodes then elect one leader.
    async fn merge(&self) -> crate::GroupId {
        self.network.heal_all();
        sleep(MERGE_TIME).await;
        let group = self.group_of(0);
        for at in 0..self.hosts.len() {
            assert_eq!(self.group_of(at), group, "node {at}");
        }
        assert_eq!(self.leaders().len(), 1);
        assert_eq!(self.election(0).get_members().await.unwrap().len(), self.hosts.len());
        self.until(|mesh| mesh.hosts.iter().all(|host| host.status().unwrap().foreign.is_none())).await;
        group.unwrap()
    }
}

fn trio() -> [CoordinationConfig; 3] {
    [founder(), CoordinationConfig::default(), CoordinationConfig::default()]
}

#[tokio::test(start_paused = true)]
async fn lone_founder_yields_to_more_voters_and_tokens_keep_growing() {
    for eligible in [true, false] {
        let mesh = Mesh::split(1, &trio(), &[CoordinationConfig { eligible, ..founder() }]).await;
        let established = mesh.group_of(0);
        let leader = mesh.leaders()[0];
        let mut before = FencingToken::default();
        for _ in 0..50 {
            before = mesh.lock(3).acquire(TIMEOUT).await.unwrap().token();
        }
        let guard = mesh.lock(3).acquire(TIMEOUT).await.unwrap();
        assert_eq!(Some(mesh.merge().await), established);
        assert_eq!(mesh.leaders(), [leader]);
        assert!(!guard.is_held());
        assert!(mesh.lock(1).acquire(TIMEOUT).await.unwrap().token() > before);
    }
}

#[tokio::test(start_paused = true)]
async fn voters_and_clients_follow_a_group_with_logs() {
    let mut larger = trio().to_vec();
    larger.push(client());
    for seed in 0..scaled(3, 20) {
        let mesh = Mesh::split(seed, &larger, &[founder()]).await;
        mesh.log(4).append("kept").await.unwrap();
        let with_logs = mesh.group_of(4);
        assert_eq!(Some(mesh.merge().await), with_logs, "seed {seed}");
        assert_eq!(mesh.log(3).read(LogOffset(0)).await.unwrap().entries[0].entry, "kept");
    }
}

#[tokio::test(start_paused = true)]
async fn one_of_two_equal_groups_survives() {
    for seed in 0..scaled(3, 20) {
        Mesh::split(seed, &[founder()], &[founder()]).await.merge().await;
        Mesh::split(seed, &trio(), &trio()).await.merge().await;
    }
}

#[tokio::test(start_paused = true)]
async fn idle_client_follows_its_voter() {
    let mut mesh = Mesh::split(2, &trio(), &[founder(), client()]).await;
    // End the client's session, whose keep-alives would be redirected.
    mesh.stop(4).await;
    mesh.start(4);
    mesh.until(|mesh| mesh.group_of(4) == mesh.group_of(3)).await;
    let established = mesh.group_of(0);
    mesh.network.heal_all();
    mesh.until(|mesh| mesh.group_of(4) == established).await;
}

#[tokio::test(start_paused = true)]
async fn group_does_not_yield_to_a_site_or_an_ordinary_node() {
    for is_site in [true, false] {
        let mesh = Mesh::split(3, &[founder()], &[founder()]).await;
        mesh.log(1).append("bait").await.unwrap();
        let other = mesh.node(1).me();
        match is_site {
            true => mesh.membership.roster.lock().sites.insert(other),
            false => mesh.membership.ordinary.lock().insert(other),
        };
        let before = mesh.group_of(0);
        mesh.network.heal_all();
        sleep(MERGE_TIME).await;
        let status = mesh.hosts[0].status().unwrap();
        assert!(status.group == before && status.foreign.is_some(), "{status:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn group_does_not_yield_to_one_without_a_quorum() {
    let mut mesh = Mesh::split(4, &trio(), &[founder()]).await;
    let before = mesh.group_of(3);
    mesh.kill(1).await;
    mesh.kill(2).await;
    mesh.network.heal_all();
    sleep(MERGE_TIME).await;
    assert_eq!(mesh.group_of(3), before);
    mesh.start(1);
    mesh.until(|mesh| mesh.group_of(3) == mesh.group_of(0)).await;
}

#[tokio::test(start_paused = true)]
async fn append_during_the_merge_is_kept_wherever_it_lands() {
    for step in 0..scaled(6, 30) {
        let mesh = Mesh::split(5, &trio(), &[founder()]).await;
        mesh.network.heal_all();
        while mesh.hosts[3].status().unwrap().foreign.is_none() {
            sleep(Duration::from_millis(1)).await;
        }
        sleep(Duration::from_millis(step)).await;
        mesh.log(3).append("kept").await.unwrap();
        sleep(MERGE_TIME).await;
        assert_eq!(mesh.log(3).read(LogOffset(0)).await.unwrap().entries[0].entry, "kept", "step {step}");
    }
}

#[tokio::test(start_paused = true)]
async fn unapplied_entry_for_a_log_counts_as_data() {
    let mesh = Mesh::founded(6, 0).await;
    let group = mesh.node(0).members().remove(0);
    let may_add_data =
        |applied| crate::raft::recovery::may_add_data(&mesh.hosts[0].disk, group.id(), applied);
    mesh.election(0).campaign(Bytes::new()).await.unwrap();
    assert!(!may_add_data(None).unwrap());
    let applied = group.status().applied;
    let request = Request::OpenWriter { log: "orders".parse().unwrap(), nonce: Nonce(1) };
    group.propose(&Command::Asked { by: mesh.node(0).me(), stamp: UnixMillis(0), request }).await.unwrap();
    assert!(may_add_data(applied).unwrap());
}

#[tokio::test(start_paused = true)]
async fn wiped_founder_waits_for_silent_members() {
    let mut mesh = Mesh::founded(7, 2).await;
    mesh.until_three_vote().await;
    let established = mesh.group_of(1);
    mesh.stop(0).await;
    mesh.hosts[0].disk = MemoryStore::default();
    mesh.start(0);
    mesh.network.partition_sides(&[mesh.node(0).me()], &[mesh.node(1).me(), mesh.node(2).me()]);
    sleep(Duration::from_secs(3)).await;
    assert_eq!(mesh.group_of(0), None);
    mesh.network.heal_all();
    mesh.until(|mesh| mesh.group_of(0).is_some()).await;
    assert_eq!(mesh.group_of(0), established);
}
