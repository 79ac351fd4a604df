//! Voters that return after they and the other voters they know have been replaced.

use super::*;
use crate::group::session::client::Client;
use crate::group::wire::message::{Outcome, RequestBody};

/// The roles in a group of three voters among six nodes.
struct Roles {
    leader: usize,
    followers: Vec<usize>,
    clients: Vec<usize>,
}

impl Mesh {
    async fn with_spares(seed: u64) -> (Self, Roles) {
        let mesh = Self::founded(seed, 5).await;
        let members = |mesh: &Self| mesh.hosts.iter().filter(|host| host.member().is_some()).count();
        mesh.until(|mesh| members(mesh) == 3 && mesh.voting().len() == 3).await;
        mesh.log(0).append("before").await.unwrap();
        let leader = mesh.group_leader().unwrap();
        let (followers, clients) = (0..6).filter(|at| *at != leader).partition(|at| votes(&mesh.hosts[*at]));
        (mesh, Roles { leader, followers, clients })
    }

    fn voting(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|at| votes(&self.hosts[*at])).collect()
    }

    /// Replaces voter `old` with node `new` by running operator commands on `new`.
    async fn replace(&self, old: NodeId, new: usize) {
        let realm = Realm::default();
        let node = self.node(new);
        node.manage(&realm, Manage::Add(node.me())).await.unwrap();
        self.until(|mesh| votes(&mesh.hosts[new])).await;
        // The removal is refused while another membership change is in progress.
        let remove = async || node.manage(&realm, Manage::Remove(old)).await;
        wait_for_within(TIMEOUT, "the old voter is removed", remove).await;
    }

    fn isolate(&self, at: usize) {
        let me = self.node(at).me();
        let others: Vec<_> =
            self.membership.roster.lock().known.iter().filter(|node| **node != me).copied().collect();
        self.network.partition_sides(&[me], &others);
    }

    /// Restarts a node and keeps it isolated until it has missed its leader's heartbeats.
    async fn start_late(&mut self, at: usize) {
        self.start(at);
        self.isolate(at);
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(self.hosts[at].member().is_some());
        self.network.heal_all();
    }

    async fn must_become_client(&self, at: usize) {
        self.until(|mesh| mesh.hosts[at].member().is_none()).await;
        self.log(at).append("after").await.unwrap();
        assert_eq!(self.log(at).read(LogOffset(0)).await.unwrap().entries[0].entry, "before");
    }
}

/// Stops one follower and replaces both followers. Returns the index of the stopped follower.
async fn without_followers(mesh: &mut Mesh, cast: &Roles) -> usize {
    let stopped = mesh.node(cast.followers[0]).me();
    mesh.stop(cast.followers[0]).await;
    mesh.replace(stopped, cast.clients[0]).await;
    mesh.replace(mesh.node(cast.followers[1]).me(), cast.clients[1]).await;
    mesh.until(|mesh| mesh.hosts[cast.followers[1]].member().is_none()).await;
    cast.followers[0]
}

#[tokio::test(start_paused = true)]
async fn former_voter_reaches_the_leader_without_heartbeats() {
    let (mut mesh, cast) = Mesh::with_spares(90).await;
    let former = without_followers(&mut mesh, &cast).await;
    mesh.start_late(former).await;
    mesh.must_become_client(former).await;
}

#[tokio::test(start_paused = true)]
async fn former_voter_sends_non_idempotent_requests_directly() {
    let (mut mesh, cast) = Mesh::with_spares(91).await;
    let former = without_followers(&mut mesh, &cast).await;
    mesh.start_late(former).await;
    let me = mesh.node(former).me();
    let leader = mesh.node(cast.leader).me();
    // Make every possible forwarder unreachable.
    for at in [cast.followers[1], cast.clients[0], cast.clients[1]] {
        mesh.network.partition(me, mesh.node(at).me());
    }
    let Client { agent, messenger, .. } = &**mesh.node(former).default_client();
    assert!(agent.has_lost_leader(&leader));
    let asking = messenger.call_leader(leader, RequestBody::Manage(Manage::Transfer(Some(leader))));
    let reply = tokio::time::timeout(Duration::from_secs(1), asking).await.unwrap().unwrap();
    assert_eq!(reply.outcome, Outcome::Done);
}

#[tokio::test(start_paused = true)]
async fn partitioned_former_voter_uses_the_current_voters() {
    let (mut mesh, cast) = Mesh::with_spares(92).await;
    let former = without_followers(&mut mesh, &cast).await;
    mesh.start_late(former).await;
    mesh.network.partition(mesh.node(former).me(), mesh.node(cast.leader).me());
    mesh.must_become_client(former).await;
}

#[tokio::test(start_paused = true)]
async fn former_voter_finds_a_leader_that_was_a_client() {
    for (seed, are_stopped) in [(93, false), (94, true)] {
        let (mut mesh, cast) = Mesh::with_spares(seed).await;
        let former = without_followers(&mut mesh, &cast).await;
        mesh.replace(mesh.node(cast.leader).me(), cast.clients[2]).await;
        if are_stopped {
            for at in [cast.leader, cast.followers[1]] {
                let id = mesh.node(at).me();
                mesh.stop(at).await;
                mesh.membership.roster.lock().gone.insert(id);
            }
        }
        mesh.start_late(former).await;
        mesh.must_become_client(former).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_removed_itself_does_not_lead_after_a_restart() {
    let (mut mesh, Roles { leader, clients, .. }) = Mesh::with_spares(95).await;
    // Make the leader remove itself, as happens if leadership is transferred to a node that is leaving.
    mesh.node(leader).default_client().participant.withdraw().await;
    // Keep the old leader from learning of the next one.
    mesh.isolate(leader);
    mesh.stop(leader).await;
    mesh.node(clients[0]).manage(&Realm::default(), Manage::Add(mesh.node(clients[0]).me())).await.unwrap();
    mesh.until(|mesh| mesh.voting().len() == 3).await;
    mesh.start_late(leader).await;
    let status = mesh.hosts[leader].member().unwrap();
    assert!(!status.voters.contains(&status.me) && !status.is_leader(), "{status:?}");
    mesh.must_become_client(leader).await;
}

#[tokio::test(start_paused = true)]
async fn replaced_leader_steps_down_after_a_partition() {
    let (mesh, Roles { leader, followers, clients }) = Mesh::with_spares(96).await;
    mesh.isolate(leader);
    mesh.log(followers[0]).append("meanwhile").await.unwrap();
    for (old, new) in [leader, followers[0], followers[1]].into_iter().zip(clients) {
        mesh.replace(mesh.node(old).me(), new).await;
    }
    mesh.until(|mesh| followers.iter().all(|at| mesh.hosts[*at].member().is_none())).await;
    assert!(mesh.hosts[leader].member().unwrap().is_leader(), "the isolated leader still believes it leads");
    mesh.network.heal_all();
    mesh.must_become_client(leader).await;
}
