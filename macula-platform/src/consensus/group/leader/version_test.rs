//! Groups some of whose members run the first release.

use super::*;
use crate::consensus::objects::{GroupVersion, Objects, Refusal, Retention};

fn first_release() -> CoordinationConfig {
    CoordinationConfig { plant: Some(Plant::FirstVersion), ..CoordinationConfig::default() }
}

async fn append_fenced(mesh: &Mesh, at: usize, token: FencingToken) -> Result<LogOffset, CoordinationError> {
    mesh.log(at).append_fenced(token, "entry").await
}

#[tokio::test(start_paused = true)]
async fn tokens_count_once_all_members_know_them_and_are_refused_before() {
    let mut mesh = Mesh::new(40);
    mesh.add(CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() });
    mesh.add(CoordinationConfig::default());
    mesh.add(first_release());
    mesh.until(|mesh| mesh.places.iter().all(|place| votes(place) && place.voters() == 3)).await;
    let standing = mesh.election(1).campaign("till 2".into()).await.unwrap();
    let Standing::Granted(old) = standing else { panic!("{standing:?}") };
    for at in 0..2 {
        let refused = append_fenced(&mesh, at, old).await;
        assert!(
            matches!(refused, Err(CoordinationError::Refused(Refusal::Version { .. }))),
            "node {at}: {refused:?}"
        );
        assert_eq!(mesh.log(at).append("entry").await.unwrap(), LogOffset(at as u64), "all else works");
    }
    mesh.stop(2).await;
    mesh.places[2].config = CoordinationConfig::default();
    mesh.start(2);
    let updated = async {
        while append_fenced(&mesh, 1, old).await.is_err() {
            // tidy: allow(sleep): paused time; asks again
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(PATIENCE, updated).await.expect("all members know tokens");
    // Another leads, has appended, and the one before does not know it yet.
    mesh.election(1).resign().await.unwrap();
    let standing = mesh.election(0).campaign("till 1".into()).await.unwrap();
    let Standing::Granted(new) = standing else { panic!("{standing:?}") };
    append_fenced(&mesh, 0, new).await.unwrap();
    let refused = append_fenced(&mesh, 1, old).await;
    assert!(matches!(refused, Err(CoordinationError::Refused(Refusal::Fenced { .. }))), "{refused:?}");
    mesh.log(1).append("without a token").await.unwrap();
    append_fenced(&mesh, 1, new).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn who_knows_less_than_the_members_is_served_and_is_none() {
    let mut mesh = Mesh::new(41);
    mesh.add(CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() });
    mesh.log(0).append("first").await.unwrap();
    let newest = Retention { entries: 100, ..Retention::default() };
    mesh.log(0).retain(newest).await.unwrap();
    assert_eq!(mesh.log(0).info().await.unwrap().unwrap().retention, newest);
    let version = |mesh: &Mesh| mesh.node(0).members()[0].look(Objects::version);
    assert_eq!(version(&mesh), GroupVersion::NEWEST);
    mesh.add(first_release());
    mesh.log(1).append("from the first release").await.unwrap();
    for _ in 0..2 {
        mesh.add(CoordinationConfig::default());
    }
    mesh.until(|mesh| mesh.places[0].voters() == 3).await;
    assert!(!votes(&mesh.places[1]));
    assert_eq!(mesh.log(1).append("still served").await.unwrap(), LogOffset(2));
}
