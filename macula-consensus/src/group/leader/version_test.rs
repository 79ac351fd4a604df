//! Groups in which some members run the first release.

use super::*;
use crate::objects::{ConsumerName, ConsumerOptions, GroupVersion, Objects, Refusal, Retention};

fn first_release() -> CoordinationConfig {
    CoordinationConfig { plant: Some(CoordinationBug::FirstVersion), ..CoordinationConfig::default() }
}

async fn append_fenced(mesh: &Mesh, at: usize, token: FencingToken) -> Result<LogOffset, CoordinationError> {
    mesh.log(at).append_fenced(token, "entry").await
}

#[tokio::test(start_paused = true)]
async fn fenced_appends_need_support_from_all_members() {
    let mut mesh = Mesh::new(40);
    mesh.add(CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() });
    mesh.add(CoordinationConfig::default());
    mesh.add(first_release());
    mesh.until(|mesh| mesh.hosts.iter().all(|host| votes(host) && host.voters() == 3)).await;
    let grant_status = mesh.election(1).campaign("till 2".into()).await.unwrap();
    let GrantStatus::Granted(old) = grant_status else { panic!("{grant_status:?}") };
    for at in 0..2 {
        let refused = append_fenced(&mesh, at, old).await;
        assert!(
            matches!(refused, Err(CoordinationError::Refused(Refusal::Version { .. }))),
            "node {at}: {refused:?}"
        );
        assert_eq!(mesh.log(at).append("entry").await.unwrap(), LogOffset(at as u64), "plain appends work");
    }
    mesh.stop(2).await;
    mesh.hosts[2].config = CoordinationConfig::default();
    mesh.start(2);
    wait_for_within(TIMEOUT, "the group upgrades", async || append_fenced(&mesh, 1, old).await).await;
    // Let a new election leader append, then try again with the old leader's stale token.
    mesh.election(1).resign().await.unwrap();
    let grant_status = mesh.election(0).campaign("till 1".into()).await.unwrap();
    let GrantStatus::Granted(new) = grant_status else { panic!("{grant_status:?}") };
    append_fenced(&mesh, 0, new).await.unwrap();
    let refused = append_fenced(&mesh, 1, old).await;
    assert!(matches!(refused, Err(CoordinationError::Refused(Refusal::Fenced { .. }))), "{refused:?}");
    mesh.log(1).append("without a token").await.unwrap();
    append_fenced(&mesh, 1, new).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn outdated_node_is_served_but_cannot_vote() {
    let mut mesh = Mesh::new(41);
    mesh.add(CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() });
    mesh.log(0).append("first").await.unwrap();
    let newest = Retention { entries: 100, ..Retention::default() };
    mesh.log(0).retain(newest).await.unwrap();
    assert_eq!(mesh.log(0).info().await.unwrap().unwrap().retention, newest);
    let version = |mesh: &Mesh| mesh.node(0).members()[0].with_objects(Objects::version);
    assert_eq!(version(&mesh), GroupVersion::SECOND, "retention does not need version 3");
    mesh.add(first_release());
    mesh.log(1).append("from the first release").await.unwrap();
    for _ in 0..2 {
        mesh.add(CoordinationConfig::default());
    }
    mesh.until(|mesh| mesh.hosts[0].voters() == 3).await;
    assert!(!votes(&mesh.hosts[1]));
    assert_eq!(mesh.log(1).append("still served").await.unwrap(), LogOffset(2));
}

#[tokio::test(start_paused = true)]
async fn consumers_need_support_from_all_members() {
    let mut mesh = Mesh::new(42);
    mesh.add(CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() });
    mesh.add(CoordinationConfig::default());
    mesh.add(first_release());
    mesh.until(|mesh| mesh.hosts.iter().all(|host| votes(host) && host.voters() == 3)).await;
    let name: ConsumerName = "shipping".parse().unwrap();
    let options = ConsumerOptions::default();
    let refused = mesh.log(0).open_consumer(&name, options).await;
    assert!(matches!(refused, Err(CoordinationError::Refused(Refusal::Version { .. }))), "{refused:?}");
    mesh.stop(2).await;
    mesh.hosts[2].config = CoordinationConfig::default();
    mesh.start(2);
    wait_for_within(TIMEOUT, "the group upgrades", async || mesh.log(0).open_consumer(&name, options).await)
        .await;
    assert_eq!(mesh.log(1).consumers().await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn made_up_tokens_do_not_fence_off_the_holder() {
    let mesh = Mesh::founded(42, 0).await;
    let guard = mesh.lock(0).acquire(TIMEOUT).await.unwrap();
    let held = guard.token();
    append_fenced(&mesh, 0, held).await.unwrap();
    for made_up in ["1798761600.123".into(), "0.1000000".into(), format!("0.{}", held.index.0 + 1)] {
        let refused = append_fenced(&mesh, 0, made_up.parse().unwrap()).await;
        assert!(matches!(refused, Err(CoordinationError::Refused(Refusal::TokenUnknown(_)))), "{refused:?}");
        append_fenced(&mesh, 0, held).await.unwrap();
    }
    assert_eq!(mesh.log(0).read(LogOffset(0)).await.unwrap().entries.len(), 4);
}
