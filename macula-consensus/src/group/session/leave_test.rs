//! Nodes that leave the mesh and return.

use super::*;

impl Mesh {
    /// Leaves the mesh as a real node does: hands everything over, then announces the departure.
    async fn leave(&self, at: usize) {
        self.node(at).leave_mesh().await;
        let mut membership = self.membership.roster.lock();
        let id = self.node(at).me();
        membership.gone.insert(id);
        membership.left.insert(id);
    }

    fn rejoin(&self, at: usize) {
        {
            let mut membership = self.membership.roster.lock();
            let id = self.node(at).me();
            membership.gone.remove(&id);
            membership.left.remove(&id);
        }
        self.node(at).return_to_mesh();
    }

    async fn entries(&self, at: usize) -> usize {
        self.log(at).read(LogOffset(0)).await.unwrap().entries.len()
    }
}

#[tokio::test(start_paused = true)]
async fn leaving_releases_locks_and_vote_until_rejoin() {
    let mesh = Mesh::founded(80, 2).await;
    mesh.until_three_vote().await;
    mesh.log(0).append("before").await.unwrap();
    for leads in [false, true] {
        let leader = mesh.group_leader().unwrap();
        let at = if leads { leader } else { (leader + 1) % 3 };
        let other = (at + 1) % 3;
        let guard = mesh.lock(at).acquire(TIMEOUT).await.unwrap();
        let begun = Instant::now();
        mesh.leave(at).await;
        assert!(!guard.is_held());
        mesh.lock(other).acquire(TIMEOUT).await.unwrap().release().await.unwrap();
        assert!(begun.elapsed() <= Duration::from_secs(1), "leads: {leads}: {:?}", begun.elapsed());
        mesh.until(|mesh| mesh.hosts[other].voters() == 2).await;
        assert!(mesh.node(at).has_left(&Realm::default()) && mesh.hosts[at].member().is_none());
        let refused = mesh.log(at).append("from outside").await;
        assert!(matches!(refused, Err(CoordinationError::Left(_))), "{refused:?}");
        let refused = mesh.lock(at).try_lock(LockMode::Exclusive).await.err();
        assert!(matches!(refused, Some(CoordinationError::Left(_))), "{refused:?}");

        mesh.rejoin(at);
        mesh.until_three_vote().await;
        mesh.lock(at).acquire(TIMEOUT).await.unwrap().release().await.unwrap();
    }
    assert_eq!(mesh.entries(1).await, 1);
}

#[tokio::test(start_paused = true)]
async fn last_voter_keeps_the_group_until_the_others_return() {
    let mesh = Mesh::founded(81, 2).await;
    mesh.until_three_vote().await;
    let last = mesh.group_leader().unwrap();
    let others = [(last + 1) % 3, (last + 2) % 3];
    for at in others {
        mesh.leave(at).await;
    }
    mesh.log(last).append("two have left").await.unwrap();
    mesh.leave(last).await;
    mesh.log(last).append("all have left").await.unwrap();
    (0..3).for_each(|at| mesh.rejoin(at));
    mesh.until_three_vote().await;
    assert_eq!(mesh.entries(others[0]).await, 2);
}

#[tokio::test(start_paused = true)]
async fn sole_voter_hands_the_group_to_a_learner() {
    let mut mesh = Mesh::founded(82, 0).await;
    mesh.add(CoordinationConfig::default());
    mesh.log(0).append("alone").await.unwrap();
    mesh.until(|mesh| mesh.hosts[0].member().is_some_and(|member| member.learners.len() == 1)).await;
    mesh.leave(0).await;
    assert_eq!(mesh.entries(1).await, 1);
    mesh.log(1).append("by the other").await.unwrap();
    mesh.rejoin(0);
    assert_eq!(mesh.entries(0).await, 2);
}

#[tokio::test(start_paused = true)]
async fn client_permanently_replaces_a_departed_voter() {
    let mesh = Mesh::founded(83, 3).await;
    mesh.until(|mesh| mesh.hosts.iter().filter(|host| votes(host)).count() == 3).await;
    let leaving =
        (mesh.group_leader().unwrap()..).map(|at| at % 4).skip(1).find(|at| votes(&mesh.hosts[*at]));
    let leaving = leaving.unwrap();
    let client = (0..4).find(|at| !votes(&mesh.hosts[*at])).unwrap();
    mesh.log(leaving).append("before").await.unwrap();
    mesh.leave(leaving).await;
    mesh.until(|mesh| votes(&mesh.hosts[client]) && mesh.hosts[client].voters() == 3).await;
    mesh.rejoin(leaving);
    assert_eq!(mesh.entries(leaving).await, 1);
    mesh.until(|mesh| mesh.hosts[leaving].member().is_none()).await;
    assert!(votes(&mesh.hosts[client]));
}

#[tokio::test(start_paused = true)]
async fn departing_voter_keeps_its_vote_if_another_is_dead() {
    let mut mesh = Mesh::founded(84, 2).await;
    mesh.until_three_vote().await;
    let leader = mesh.group_leader().unwrap();
    let dead = (leader + 1) % 3;
    let leaving = (leader + 2) % 3;
    // The failure detector has not noticed yet.
    mesh.kill(dead).await;
    mesh.leave(leaving).await;
    mesh.rejoin(leaving);
    mesh.log(leader).append("goes on").await.unwrap();
    assert_eq!(mesh.hosts[leader].voters(), 3);
}

#[tokio::test(start_paused = true)]
async fn client_is_promoted_first_if_another_voter_is_dead() {
    for (seed, leads) in [(85, false), (86, true)] {
        let mut mesh = Mesh::founded(seed, 4).await;
        let three_vote = |mesh: &Mesh| mesh.hosts.iter().filter(|host| votes(host)).count() == 3;
        mesh.until(three_vote).await;
        let leader = mesh.group_leader().unwrap();
        let (others, clients): (Vec<_>, Vec<_>) =
            (0..5).filter(|at| *at != leader).partition(|at| votes(&mesh.hosts[*at]));
        mesh.log(leader).append("before").await.unwrap();
        // The failure detector has not noticed yet.
        mesh.kill(others[0]).await;
        mesh.leave(if leads { leader } else { others[1] }).await;
        mesh.log(clients[0]).append("goes on").await.unwrap();
        mesh.until(three_vote).await;
        assert_eq!(mesh.entries(clients[1]).await, 2, "leads: {leads}");
    }
}
