//! Shared state between nodes that talk QUIC, on disks.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use macula::{Access, Action, Changes, Decode, Error, Forbidden, Gate, Health, StateError};

use crate::mesh::{PATIENCE, all_know, builder, node};

async fn until<T: PartialEq + std::fmt::Debug>(changes: &mut Changes<T>, wanted: T) {
    let mut last = None;
    let is_so = async {
        while last.as_ref() != Some(&wanted) {
            last = Some(changes.next().await.expect("the node runs"));
        }
    };
    let came = tokio::time::timeout(PATIENCE, is_so).await;
    assert!(came.is_ok(), "{last:?} does not become {wanted:?}");
}

fn names(names: &[&'static str]) -> BTreeSet<Bytes> {
    names.iter().copied().map(Bytes::from).collect()
}

#[tokio::test]
async fn what_nodes_share_is_seen_by_others_and_outlives_all_of_them() {
    let folder = tempfile::tempdir().unwrap();
    live(folder.path()).await;
    for name in ["state-a", "state-b"] {
        let again = node(name, Some(folder.path()), None).await;
        assert_eq!(again.state().set("present").await.unwrap().members(), names(&["bob", "eve"]), "{name}");
        assert_eq!(again.state().counter("visits").await.unwrap().value(), 5, "{name}");
        again.shutdown().await;
    }
}

/// The first life of these nodes.
async fn live(folder: &Path) {
    let data = Some(folder);
    let a = node("state-a", data, None).await;
    let b = node("state-b", data, None).await;
    b.join(&a.listen_addrs()[0].to_string()).await.unwrap();
    let c = node("state-c", None, Some(&a)).await;

    let present = a.state().set("present").await.unwrap();
    let visits = a.state().counter("visits").await.unwrap();
    present.add("ada").await.unwrap();
    let at_c = c.state().set("present").await.unwrap();
    let mut seen = at_c.changes();
    let mut counted = b.state().counter("visits").await.unwrap().changes();
    until(&mut seen, names(&["ada"])).await;
    at_c.add_all(["bob", "eve"]).await.unwrap();
    present.remove("ada").await.unwrap();
    let at_b = b.state().set("present").await.unwrap();
    for seen in [&mut seen, &mut at_b.changes(), &mut present.changes()] {
        until(seen, names(&["bob", "eve"])).await;
    }

    // What is under way when a node ends gets to the others.
    all_know(&[&a, &b, &c]).await;
    visits.add(2).await.unwrap();
    let last = tokio::spawn(async move { visits.add(3).await });
    until(&mut a.state().counter("visits").await.unwrap().changes(), 5).await;
    a.shutdown().await;
    until(&mut counted, 5).await;
    // Its disk may have been slower than its end.
    let _ = last.await.unwrap();

    c.shutdown().await;
    assert_eq!(seen.next().await, None, "its node is over");
    b.shutdown().await;
}

#[tokio::test]
async fn a_change_is_on_as_many_disks_as_wanted_or_nothing_has_changed() {
    let folder = tempfile::tempdir().unwrap();
    let data = Some(folder.path());
    let a = node("copies-a", data, None).await;
    let b = node("copies-b", data, Some(&a)).await;
    let memory = node("copies-c", None, Some(&a)).await;
    all_know(&[&a, &b, &memory]).await;
    for author in [&a, &memory] {
        let visits = author.state().counter("visits").await.unwrap();
        let before = visits.value();
        let possible = if author.data_dir().is_some() { 1 } else { 2 };
        visits.clone().on_keepers(possible).add(1).await.unwrap();
        let refusal = visits.clone().on_keepers(possible + 1).add(1).await.unwrap_err();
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
async fn a_node_without_room_says_so_and_still_lets_things_be_deleted() {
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
    let health = lone.health();
    assert!(matches!(&health, Health::Degraded(why) if why.contains("% of the 2 MiB")), "{health:?}");
    notes.remove("note 0").await.unwrap();
    notes.shared().delete().await.unwrap();
    notes.lww("short").set("there is room again").await.unwrap();
    assert_eq!(notes.lww("short").get().unwrap().text().unwrap(), "there is room again");
    assert_eq!(lone.health(), Health::Healthy);
    lone.shutdown().await;
}

#[tokio::test]
async fn nodes_of_which_none_keeps_shared_state_say_so() {
    let unwilling = |name, seed| builder(name, None, seed).set("state.keep", "false").start();
    let a = unwilling("unkept-a", None).await.unwrap();
    let b = unwilling("unkept-b", Some(&a)).await.unwrap();
    all_know(&[&a, &b]).await;
    let visits = a.state().counter("visits").await.unwrap();
    visits.add(1).await.unwrap();
    assert_eq!(b.state().counter("visits").await.unwrap().value(), 0);
    let health = a.health();
    assert!(matches!(&health, Health::Degraded(why) if why.contains("`state.keep`")), "{health:?}");
    let refusal = visits.on_keepers(1).add(1).await.unwrap_err().to_string();
    assert!(refusal.contains("`state.keep`"), "{refusal}");
    b.shutdown().await;
    a.shutdown().await;
}

/// Nobody may use one object.
struct Secretive;

impl Gate for Secretive {
    fn check(&self, access: Access<'_>) -> Result<(), Forbidden> {
        match access.action {
            Action::Share(name) if name.as_str() == "secret" => Err(access.forbidden()),
            _ => Ok(()),
        }
    }
}

#[tokio::test]
async fn a_node_asks_its_gate_about_itself_too() {
    let node = builder("gate", None, None).gate(Arc::new(Secretive)).start().await.unwrap();
    let refused = node.state().counter("secret").await.err().unwrap();
    assert!(matches!(refused, Error::State(StateError::Forbidden(_))), "{refused}");
    node.state().counter("visits").await.unwrap().add(1).await.unwrap();
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_node_has_everything_after_the_others_stop_or_leave() {
    let last = node("last", None, None).await;
    let mut others = Vec::new();
    for number in 0..7 {
        others.push(builder(&format!("other-{number}"), None, Some(&last)).start().await.unwrap());
    }
    all_know(&others.iter().chain([&last]).collect::<Vec<_>>()).await;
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
        assert_eq!(other.handover_failure(), None);
    }
    assert_eq!(last.state().status().unwrap().objects, 40);
    last.shutdown().await;
    assert_eq!(last.handover_failure(), None, "a lone node has nothing to report");
}

#[tokio::test]
async fn the_last_keeper_reports_that_the_remaining_members_lose_its_data() {
    let keeper = node("keeper", None, None).await;
    let reader = builder("reader", None, Some(&keeper)).set("state.keep", "false").start().await.unwrap();
    all_know(&[&keeper, &reader]).await;
    keeper.state().lww("key").await.unwrap().set("value").await.unwrap();
    keeper.shutdown().await;
    let failure = keeper.handover_failure().unwrap();
    assert_eq!((failure.objects, failure.cause), (1, macula::HandoverCause::NoSuccessor));
}

#[tokio::test]
async fn health_warns_of_missing_replicas_after_a_crash() {
    let survivor = node("survivor", None, None).await;
    let crashing = node("crashing", None, Some(&survivor)).await;
    all_know(&[&survivor, &crashing]).await;
    survivor.state().lww("key").await.unwrap().set("value").await.unwrap();
    drop(crashing);
    let warns =
        || matches!(survivor.health(), Health::Degraded(why) if why.contains("too few replicas of 1 object"));
    let warned = async {
        while !warns() {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await; // tidy: allow(sleep): health has no events
        }
    };
    tokio::time::timeout(PATIENCE, warned).await.expect("health warns");
    assert!(survivor.metrics().contains("macula_state_objects_under_replicated 1"));
    survivor.shutdown().await;
    assert_eq!(survivor.handover_failure().unwrap().cause, macula::HandoverCause::Unreachable);
}
