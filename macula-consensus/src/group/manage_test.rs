//! Membership changes made by an operator.

use super::*;
use crate::objects::limits::APPEND_BYTES_MAX;

impl Mesh {
    async fn manage(&self, at: usize, change: Manage) {
        self.node(at).manage(&Realm::default(), change).await.unwrap();
    }

    fn id(&self, at: usize) -> NodeId {
        self.node(at).me()
    }
}

#[tokio::test(start_paused = true)]
async fn leadership_transfers_to_the_requested_voter() {
    let mesh = Mesh::founded(40, 3).await;
    mesh.until(|mesh| mesh.hosts.iter().filter(|host| votes(host)).count() == 3).await;
    let voters: Vec<usize> = (0..4).filter(|at| votes(&mesh.hosts[*at])).collect();
    // Send the request from every node, including the non-voter.
    for (requester, to) in (0..4).zip(voters.iter().cycle()) {
        mesh.manage(requester, Manage::Transfer(Some(mesh.id(*to)))).await;
        mesh.until(|mesh| mesh.group_leader() == Some(*to)).await;
    }
    let before = mesh.group_leader();
    mesh.manage(0, Manage::Transfer(None)).await;
    mesh.until(|mesh| mesh.group_leader().is_some()).await;
    assert_ne!(mesh.group_leader(), before);
}

#[tokio::test(start_paused = true)]
async fn removed_voter_stays_a_client_until_added_again() {
    let mut mesh = Mesh::founded(41, 2).await;
    mesh.until(|mesh| mesh.hosts.iter().all(votes)).await;
    mesh.log(0).append("before").await.unwrap();
    let voters = |mesh: &Mesh| mesh.hosts.iter().filter(|host| votes(host)).count();
    for removed in [(mesh.group_leader().unwrap() + 1) % 3, mesh.group_leader().unwrap()] {
        mesh.manage(0, Manage::Remove(mesh.id(removed))).await;
        let left = mesh.until(|mesh| mesh.hosts[removed].member().is_none());
        assert!(
            tokio::time::timeout(Duration::from_millis(500), left).await.is_ok(),
            "the removed node was not notified"
        );
        // The removal must survive a leader change.
        mesh.manage(0, Manage::Transfer(None)).await;
        // Long enough for the removed node to offer itself several times.
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert_eq!(voters(&mesh), 2);
        // The removal must also survive a restart of the removed node.
        mesh.stop(removed).await;
        mesh.manage((removed + 1) % 3, Manage::Transfer(None)).await;
        mesh.start(removed);
        // Long enough for the restarted node to offer itself several times.
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert_eq!(voters(&mesh), 2);
        mesh.log(removed).append("by a client").await.unwrap();

        mesh.manage(removed, Manage::Add(mesh.id(removed))).await;
        mesh.until(|mesh| mesh.hosts.iter().all(votes)).await;
    }
    assert_eq!(mesh.log(0).read(LogOffset(0)).await.unwrap().entries.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn barred_voter_is_replaced() {
    let mesh = Mesh::founded(49, 3).await;
    mesh.until(|mesh| mesh.hosts.iter().filter(|host| votes(host)).count() == 3).await;
    let leader = mesh.group_leader().unwrap();
    for barred in [(0..4).find(|at| *at != leader && votes(&mesh.hosts[*at])).unwrap(), leader] {
        *mesh.membership.barred.lock() = [mesh.id(barred)].into();
        let others = |mesh: &Mesh| (0..4).filter(|at| *at != barred && votes(&mesh.hosts[*at])).count();
        mesh.until(|mesh| others(mesh) == 3).await;
        mesh.log(barred).append("by a client").await.unwrap();
    }
}

/// Leadership moves before the leader that received the invitation can act on it.
#[tokio::test(start_paused = true)]
async fn invitation_survives_a_leader_change() {
    let mesh = Mesh::founded(48, 3).await;
    mesh.until(|mesh| mesh.hosts.iter().filter(|host| votes(host)).count() == 3).await;
    let client = (0..4).find(|at| !votes(&mesh.hosts[*at])).unwrap();
    mesh.manage(client, Manage::Add(mesh.id(client))).await;
    mesh.manage(client, Manage::Transfer(None)).await;
    mesh.until(|mesh| mesh.hosts.iter().all(votes)).await;
    // The old invitation must not undo a later removal.
    mesh.manage(client, Manage::Remove(mesh.id(client))).await;
    mesh.manage(client, Manage::Transfer(None)).await;
    // Long enough for the removed node to offer itself several times.
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert!(!votes(&mesh.hosts[client]));
}

#[tokio::test(start_paused = true)]
async fn rejoined_member_still_receives_changes() {
    let mesh = Mesh::founded(42, 2).await;
    mesh.until(|mesh| mesh.hosts.iter().all(votes)).await;
    let at = (mesh.group_leader().unwrap() + 1) % 3;
    let other = (at + 1) % 3;
    let seen = mesh.election(at);
    mesh.election(other).campaign("first".into()).await.unwrap();
    mesh.until(|_| seen.leader().is_some()).await;
    mesh.node(at).abandon(&Realm::default()).await.unwrap();
    mesh.until(|mesh| mesh.hosts.iter().all(votes)).await;
    mesh.election(other).resign().await.unwrap();
    mesh.until(|_| seen.leader().is_none()).await;
    seen.campaign("second".into()).await.unwrap();
    mesh.until(|_| seen.is_leader()).await;
}

#[tokio::test(start_paused = true)]
async fn oversized_append_is_refused_without_blocking() {
    let mesh = Mesh::founded(43, 3).await;
    for at in 0..4 {
        let log = mesh.log(at);
        for bytes in [APPEND_BYTES_MAX + 1, 1024 * 1024 - 1, 3 * 1024 * 1024] {
            let refused = log.append(vec![0; bytes]).await;
            assert!(matches!(refused, Err(CoordinationError::Refused(_))), "{bytes}: {refused:?}");
        }
        log.append(vec![0; APPEND_BYTES_MAX]).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn sole_voter_cannot_abandon_the_only_group() {
    let mesh = Mesh::founded(45, 0).await;
    let refused = mesh.node(0).abandon(&Realm::default()).await;
    assert!(matches!(refused, Err(CoordinationError::Unwilling(_))), "{refused:?}");
    let removed = mesh.node(0).manage(&Realm::default(), Manage::Remove(mesh.id(0))).await;
    assert!(matches!(removed, Err(CoordinationError::Unwilling(_))), "{removed:?}");
    mesh.log(0).append("goes on").await.unwrap();
}

/// The followers pass the leader's quorum check, then die before the membership change reaches their disks.
#[tokio::test(start_paused = true)]
async fn unconfirmed_change_is_reported_as_pending() {
    let mut mesh = Mesh::founded(43, 2).await;
    mesh.until(|mesh| mesh.hosts.iter().all(votes)).await;
    let leader = mesh.group_leader().unwrap();
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    // Lets the promotion of the last voter finish.
    tokio::time::sleep(Duration::from_secs(1)).await;
    for other in others {
        mesh.hosts[other].disk.set_sync_time(Duration::from_secs(60));
    }
    let last = mesh.hosts[leader].member().unwrap().last;
    let node = mesh.node(leader).clone();
    let removed = Manage::Remove(mesh.id(others[0]));
    let removal = tokio::spawn(async move { node.manage(&Realm::default(), removed).await });
    mesh.until(|mesh| mesh.hosts[leader].member().is_some_and(|member| member.last > last)).await;
    for other in others {
        mesh.kill(other).await;
    }
    let error = removal.await.unwrap().unwrap_err().to_string();
    assert!(
        error.contains("may still apply the change") && error.contains("2 of its 3 voters are silent"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn removal_is_refused_without_a_remaining_quorum() {
    let mut mesh = Mesh::founded(47, 2).await;
    mesh.until(|mesh| mesh.hosts.iter().all(votes)).await;
    let leader = mesh.group_leader().unwrap();
    let dead = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let absent = mesh.id(dead);
    // The failure detector has not noticed yet.
    mesh.kill(dead).await;
    let refused = mesh.node(leader).manage(&Realm::default(), Manage::Remove(mesh.id(other))).await;
    let error = refused.unwrap_err().to_string();
    assert!(error.contains(&format!("remove node {} first", absent.short())), "{error}");
    mesh.log(leader).append("goes on").await.unwrap();
    let status = mesh.hosts[leader].member().unwrap();
    assert!(status.voters.len() == 3 && !status.is_changing, "{status:?}");
}

/// The target of the transfer is dead, so another voter wins the election.
#[tokio::test(start_paused = true)]
async fn transfer_to_a_dead_voter_fails() {
    let mut mesh = Mesh::founded(46, 2).await;
    mesh.until(|mesh| mesh.hosts.iter().all(votes)).await;
    let leader = mesh.group_leader().unwrap();
    let dead = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let id = mesh.id(dead);
    let next = mesh.id(other);
    mesh.kill(dead).await;
    let begun = Instant::now();
    let told = mesh.node(other).manage(&Realm::default(), Manage::Transfer(Some(id))).await;
    assert!(begun.elapsed() <= Duration::from_secs(1), "{:?}", begun.elapsed());
    let error = told.unwrap_err();
    assert!(matches!(error, CoordinationError::Unreachable(_)), "{error:?}");
    let expected = format!("node {} did not take over; node {} leads", id.short(), next.short());
    assert!(error.to_string().ends_with(&expected), "{error}");
    assert_eq!(mesh.group_leader(), Some(other));
}

#[path = "leader/version_test.rs"]
mod versions;
