//! Shared state over QUIC, with and without persistence.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use macula::authorization::{Access, Action, Forbidden, Gate};
use macula::diagnostics::Health;
use macula::state::{Changes, StateError};
use macula::{Decode, Error};
use macula_testkit::{TIMEOUT, wait_until};

use crate::support::{addr_of, builder, node, wait_for_members};

async fn wait_for_value<T: PartialEq + std::fmt::Debug>(changes: &mut Changes<T>, wanted: T) {
    let mut last = None;
    let reached = async {
        while last.as_ref() != Some(&wanted) {
            last = Some(changes.next().await.expect("the node is running"));
        }
    };
    let outcome = tokio::time::timeout(TIMEOUT, reached).await;
    assert!(outcome.is_ok(), "timed out waiting for {wanted:?}; last value: {last:?}");
}

fn names(names: &[&'static str]) -> BTreeSet<Bytes> {
    names.iter().copied().map(Bytes::from).collect()
}

#[tokio::test]
async fn state_is_replicated_and_survives_a_full_restart() {
    let folder = tempfile::tempdir().unwrap();
    populate(folder.path()).await;
    for name in ["state-a", "state-b"] {
        let again = node(name, Some(folder.path()), None).await;
        assert_eq!(again.state().set("present").await.unwrap().members(), names(&["bob", "eve"]), "{name}");
        assert_eq!(again.state().counter("visits").await.unwrap().value(), 5, "{name}");
        again.shutdown().await;
    }
}

/// Starts three nodes, edits shared state on them, and shuts them down.
async fn populate(folder: &Path) {
    let data = Some(folder);
    let a = node("state-a", data, None).await;
    let b = node("state-b", data, None).await;
    b.join(&addr_of(&a)).await.unwrap();
    let c = node("state-c", None, Some(&a)).await;

    let present = a.state().set("present").await.unwrap();
    let visits = a.state().counter("visits").await.unwrap();
    present.add("ada").await.unwrap();
    let at_c = c.state().set("present").await.unwrap();
    let mut seen = at_c.changes();
    let mut counted = b.state().counter("visits").await.unwrap().changes();
    wait_for_value(&mut seen, names(&["ada"])).await;
    at_c.add_all(["bob", "eve"]).await.unwrap();
    present.remove("ada").await.unwrap();
    let at_b = b.state().set("present").await.unwrap();
    for seen in [&mut seen, &mut at_b.changes(), &mut present.changes()] {
        wait_for_value(seen, names(&["bob", "eve"])).await;
    }

    // A change that is in progress during shutdown still reaches the other nodes.
    wait_for_members(&[&a, &b, &c]).await;
    visits.add(2).await.unwrap();
    let last = tokio::spawn(async move { visits.add(3).await });
    wait_for_value(&mut a.state().counter("visits").await.unwrap().changes(), 5).await;
    a.shutdown().await;
    wait_for_value(&mut counted, 5).await;
    // The call may fail if the node shut down before the disk write finished.
    let _ = last.await.unwrap();

    c.shutdown().await;
    assert_eq!(seen.next().await, None, "the stream should end with its node");
    b.shutdown().await;
}

#[tokio::test]
async fn write_is_rejected_without_enough_persistent_replicas() {
    let folder = tempfile::tempdir().unwrap();
    let data = Some(folder.path());
    let a = node("copies-a", data, None).await;
    let b = node("copies-b", data, Some(&a)).await;
    let memory = node("copies-c", None, Some(&a)).await;
    wait_for_members(&[&a, &b, &memory]).await;
    for author in [&a, &memory] {
        let visits = author.state().counter("visits").await.unwrap();
        let before = visits.value();
        let possible = if author.operator().data_dir().is_some() { 1 } else { 2 };
        visits.clone().on_replicas(possible).add(1).await.unwrap();
        let refusal = visits.clone().on_replicas(possible + 1).add(1).await.unwrap_err();
        assert!(
            matches!(refusal, Error::State(StateError::TooFewKeepers { possible: there, .. }) if there == possible)
        );
        assert_eq!(visits.value(), before + 1, "{refusal}");
    }
    b.shutdown().await;
    memory.shutdown().await;
    a.shutdown().await;
}

#[tokio::test]
async fn full_node_rejects_writes_but_allows_deletes() {
    let lone = builder("full", None, None).set("state.memory_max", "2MiB").start().await.unwrap();
    let notes = lone.state().map("notes").await.unwrap();
    let mut written = 0;
    let refusal = loop {
        match notes.lww(&format!("note {written}")).set(vec![7; 60_000]).await {
            Ok(()) => written += 1,
            Err(refusal) => break refusal,
        }
    };
    assert!((30..40).contains(&written), "{written}");
    assert!(refusal.to_string().contains("raise `state.memory_max`"), "{refusal}");
    let health = lone.operator().health();
    assert!(matches!(&health, Health::Degraded(why) if why.contains("% of the 2 MiB")), "{health:?}");
    notes.remove("note 0").await.unwrap();
    notes.shared().delete().await.unwrap();
    notes.lww("short").set("there is room again").await.unwrap();
    assert_eq!(notes.lww("short").get().unwrap().text().unwrap(), "there is room again");
    assert_eq!(lone.operator().health(), Health::Healthy);
    lone.shutdown().await;
}

#[tokio::test]
async fn mesh_without_replicas_reports_degraded_health() {
    let without_storage = |name, seed| builder(name, None, seed).set("state.keep", "false").start();
    let a = without_storage("unkept-a", None).await.unwrap();
    let b = without_storage("unkept-b", Some(&a)).await.unwrap();
    wait_for_members(&[&a, &b]).await;
    let visits = a.state().counter("visits").await.unwrap();
    visits.add(1).await.unwrap();
    assert_eq!(b.state().counter("visits").await.unwrap().value(), 0);
    let health = a.operator().health();
    assert!(matches!(&health, Health::Degraded(why) if why.contains("`state.keep`")), "{health:?}");
    let refusal = visits.on_replicas(1).add(1).await.unwrap_err().to_string();
    assert!(refusal.contains("`state.keep`"), "{refusal}");
    b.shutdown().await;
    a.shutdown().await;
}

/// A gate that forbids access to the object `secret`.
struct DenySecretObject;

impl Gate for DenySecretObject {
    fn check(&self, access: Access<'_>) -> Result<(), Forbidden> {
        match access.action {
            Action::Share(name) if name.as_str() == "secret" => Err(access.forbidden()),
            _ => Ok(()),
        }
    }
}

#[tokio::test]
async fn gate_applies_to_local_access() {
    let node = builder("gate", None, None).gate(Arc::new(DenySecretObject)).start().await.unwrap();
    let refused = node.state().counter("secret").await.err().unwrap();
    assert!(matches!(refused, Error::State(StateError::Forbidden(_))), "{refused}");
    node.state().counter("visits").await.unwrap().add(1).await.unwrap();
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_node_has_all_objects_after_the_others_leave() {
    let last = node("last", None, None).await;
    let mut others = Vec::new();
    for number in 0..7 {
        others.push(builder(&format!("other-{number}"), None, Some(&last)).start().await.unwrap());
    }
    wait_for_members(&others.iter().chain([&last]).collect::<Vec<_>>()).await;
    for number in 0..40 {
        others[0].state().lww(&format!("key.{number}")).await.unwrap().set("value").await.unwrap();
    }
    others[0].leave().await.unwrap();
    others[1].shutdown().await;
    let mut stops = tokio::task::JoinSet::new();
    for other in &others[2..] {
        let other = other.clone();
        stops.spawn(async move { other.shutdown().await });
    }
    stops.join_all().await;
    for other in &others {
        assert_eq!(other.operator().handover_failure(), None);
    }
    assert_eq!(last.state().status().unwrap().objects, 40);
    last.shutdown().await;
    assert_eq!(last.operator().handover_failure(), None, "a lone node has nothing to report");
}

#[tokio::test]
async fn last_replica_reports_failed_handover() {
    let replica = node("replica", None, None).await;
    let reader = builder("reader", None, Some(&replica)).set("state.keep", "false").start().await.unwrap();
    wait_for_members(&[&replica, &reader]).await;
    replica.state().lww("key").await.unwrap().set("value").await.unwrap();
    replica.shutdown().await;
    let failure = replica.operator().handover_failure().unwrap();
    assert_eq!((failure.objects, failure.cause), (1, macula::state::HandoverCause::NoSuccessor));
}

#[tokio::test]
async fn health_warns_of_missing_replicas_after_a_crash() {
    let survivor = node("survivor", None, None).await;
    let crashing = node("crashing", None, Some(&survivor)).await;
    wait_for_members(&[&survivor, &crashing]).await;
    survivor.state().lww("key").await.unwrap().set("value").await.unwrap();
    drop(crashing);
    let warns = || matches!(survivor.operator().health(), Health::Degraded(why) if why.contains("too few replicas of 1 object"));
    wait_until("health reports the missing replica", warns).await;
    assert!(survivor.operator().metrics().contains("macula_state_objects_under_replicated 1"));
    survivor.shutdown().await;
    assert_eq!(
        survivor.operator().handover_failure().unwrap().cause,
        macula::state::HandoverCause::Unreachable
    );
}
