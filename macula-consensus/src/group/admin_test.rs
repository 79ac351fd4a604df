//! Requests that affect another node, from operators and from ordinary nodes.

use super::*;
use crate::objects::{ConsumerOptions, Nonce, Retention};

const NEWEST: Retention = Retention { entries: 1, bytes: u64::MAX, age: None };

/// Starts three voters that are not operators, and an operator with the index 3.
async fn voters_and_operator(seed: u64) -> Mesh {
    let mut mesh = Mesh::founded(seed, 2).await;
    mesh.until_three_vote().await;
    *mesh.membership.ordinary.lock() = (0..3).map(|at| mesh.node(at).me()).collect();
    mesh.add(CoordinationConfig::default());
    mesh
}

#[track_caller]
fn assert_forbidden<T: std::fmt::Debug>(result: Result<T, CoordinationError>) {
    assert!(matches!(result, Err(CoordinationError::Forbidden(_))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn only_its_node_or_an_operator_changes_a_captured_log() {
    let mesh = voters_and_operator(90).await;
    let leader = mesh.group_leader().unwrap();
    let owner = (leader + 1) % 3;
    let follower = (leader + 2) % 3;
    let archive = mesh.log(owner);
    for allowed in [owner, 3] {
        archive.open_capture(Nonce(1), 0, Some("#".into())).await.unwrap();
        for ordinary in [leader, follower] {
            let log = mesh.log(ordinary);
            assert_forbidden(log.close_capture(false).await);
            assert_forbidden(log.retain(NEWEST).await);
            assert_forbidden(log.delete().await);
            assert!(!log.close_capture(true).await.unwrap());
            log.append("entry").await.unwrap();
        }
        assert_eq!(archive.read(LogOffset(0)).await.unwrap().entries.len(), 2);

        let log = mesh.log(allowed);
        log.retain(NEWEST).await.unwrap();
        assert!(log.close_capture(false).await.unwrap());
        archive.open_capture(Nonce(2), 0, Some("#".into())).await.unwrap();
        log.delete().await.unwrap();
    }

    archive.append("not captured").await.unwrap();
    mesh.log(follower).retain(NEWEST).await.unwrap();
    mesh.log(follower).delete().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn site_cannot_delete_a_consumer_of_another_nodes_capture() {
    let mesh = voters_and_operator(94).await;
    mesh.membership.roster.lock().sites.insert(mesh.node(1).me());
    let billing = "billing".parse().unwrap();
    mesh.log(0).open_capture(Nonce(1), 0, Some("#".into())).await.unwrap();
    mesh.log(0).open_consumer(&billing, ConsumerOptions::default()).await.unwrap();
    assert_forbidden(mesh.log(1).delete_consumer(&billing).await);
    assert!(mesh.log(2).delete_consumer(&billing).await.unwrap());
    mesh.log(1).open_consumer(&billing, ConsumerOptions::default()).await.unwrap();
    assert!(mesh.log(1).delete_consumer(&billing).await.unwrap(), "the site has created this one");
}

#[tokio::test(start_paused = true)]
async fn only_the_node_itself_or_an_operator_removes_a_member() {
    let mesh = voters_and_operator(91).await;
    let leader = mesh.group_leader().unwrap();
    let follower = (leader + 1) % 3;
    let remove = async |by: usize, at: usize| {
        mesh.node(by).manage(&Realm::default(), Manage::Remove(mesh.node(at).me())).await
    };
    assert_forbidden(remove(follower, leader).await);
    assert_forbidden(remove(leader, follower).await);
    assert_eq!(mesh.group_leader(), Some(leader));

    remove(follower, follower).await.unwrap();
    mesh.until(|mesh| votes(&mesh.hosts[3])).await;
    wait_for_within(TIMEOUT, "the leader is removed", async || remove(3, leader).await).await;
    mesh.until(|mesh| mesh.hosts[leader].member().is_none()).await;
}

#[tokio::test(start_paused = true)]
async fn only_an_operator_adds_transfers_or_recovers() {
    let mut mesh = voters_and_operator(92).await;
    let realm = Realm::default();
    let leader = mesh.group_leader().unwrap();
    let follower = (leader + 1) % 3;
    let id = mesh.node(follower).me();
    for change in
        [Manage::Add(id), Manage::Add(mesh.node(3).me()), Manage::Transfer(Some(id)), Manage::Transfer(None)]
    {
        assert_forbidden(mesh.node(follower).manage(&realm, change).await);
    }
    assert_forbidden(mesh.node(follower).recover(&realm, true).await);
    assert_eq!(mesh.group_leader(), Some(leader));

    mesh.node(3).manage(&realm, Manage::Transfer(Some(id))).await.unwrap();
    mesh.stop(follower).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(mesh.group_leader().is_some(), "any leader hands over when it stops");
}

#[tokio::test(start_paused = true)]
async fn members_and_clients_ignore_a_recovery_at_an_ordinary_node() {
    let mut mesh = Mesh::founded(93, 2).await;
    mesh.until_three_vote().await;
    mesh.add(CoordinationConfig { eligible: false, ..CoordinationConfig::default() });
    mesh.log(3).append("before").await.unwrap();
    let group = mesh.hosts[0].status().unwrap().group;
    // The node does not refuse the recovery itself, like one of an older release.
    let ordinary = mesh.node(2).me();
    mesh.network.partition_sides(&[ordinary], &[0, 1, 3].map(|at| mesh.node(at).me()));
    mesh.node(2).recover(&Realm::default(), true).await.unwrap();
    *mesh.membership.ordinary.lock() = [ordinary].into();
    mesh.network.heal_all();
    tokio::time::sleep(TIMEOUT).await;
    for at in [0, 1, 3] {
        mesh.log(at).append("after").await.unwrap();
        assert_eq!(mesh.hosts[at].status().unwrap().group, group);
    }
    assert_eq!(mesh.hosts[0].status().unwrap().foreign.unwrap().kinship, GroupLineage::Stranger);
}
