//! An embedded node and `macula_ctl` see each other's changes to every kind of state object.

#![cfg(target_os = "linux")]

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use macula::state::{Changes, Edit, Kind, StateError, View};
use macula::{Error, Node};
use macula_testkit::in_time;

use crate::support::{NodeProcess, User};
use crate::typed::{ctl_prints, eventually_prints};

/// Starts a node process and an embedded node in the same mesh.
async fn both(user: &User) -> (NodeProcess, Node) {
    let process = user.start("node", &[]);
    let program = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    program.join(&process.addr()).await.unwrap();
    user.wait_for_members("node", 2);
    (process, program)
}

/// Waits until an object has the value `wanted`.
async fn becomes<T: PartialEq + Debug>(changes: &mut Changes<T>, wanted: T) {
    let waiting = async { while changes.next().await.unwrap() != wanted {} };
    in_time(&format!("the value {wanted:?}"), waiting).await;
}

#[tokio::test]
async fn registers_and_counters() {
    let user = User::new();
    let (_process, program) = both(&user).await;
    let state = program.state();

    let colour = state.lww("lamp.colour").await.unwrap();
    let mut colours = colour.changes();
    ctl_prints(&user, "state set lamp.colour red", 0, &[]);
    becomes(&mut colours, Some(Bytes::from("red"))).await;
    colour.clear().await.unwrap();
    assert_eq!(colour.get(), None);
    colour.set_for("green", Duration::from_secs(3_600)).await.unwrap();
    eventually_prints(&user, "state get lamp.colour", 0, &["green"]);

    let title = state.mv("page.title").await.unwrap();
    let mut titles = title.changes();
    title.set("draft").await.unwrap();
    eventually_prints(&user, "state get page.title", 0, &["draft"]);
    ctl_prints(&user, "state set page.title final", 0, &["changed page.title"]);
    becomes(&mut titles, vec![Bytes::from("final")]).await;
    title.clear().await.unwrap();
    assert_eq!(title.get(), Vec::<Bytes>::new());

    let visits = state.counter("page.visits").await.unwrap();
    let mut counts = visits.changes();
    visits.add(2).await.unwrap();
    ctl_prints(&user, "state incr page.visits", 0, &[]);
    becomes(&mut counts, 3).await;
    let unkept = visits.clone().on_replicas(4).add(1).await;
    assert!(matches!(unkept, Err(Error::State(StateError::TooFewKeepers { wanted: 4, .. }))), "{unkept:?}");
    program.shutdown().await;
}

#[tokio::test]
async fn sets_and_maps() {
    let user = User::new();
    let (_process, program) = both(&user).await;
    let state = program.state();

    let guests = state.set("party.guests").await.unwrap();
    let mut lists = guests.changes();
    guests.add_all(["ann", "bob"]).await.unwrap();
    assert!(guests.add_all(["cy".to_owned(), "x".repeat(5_000)]).await.is_err());
    assert!(!guests.contains("cy"), "the change is atomic");
    eventually_prints(&user, "state get party.guests", 0, &["ann bob"]);
    ctl_prints(&user, "state remove party.guests ann", 0, &["removed 1 element"]);
    becomes(&mut lists, BTreeSet::from([Bytes::from("bob")])).await;
    guests.remove("bob").await.unwrap();
    eventually_prints(&user, "state get party.guests", 0, &["none"]);

    let house = state.map("house").await.unwrap();
    let mut fields = house.changes();
    let hall = house.map("hall");
    hall.lww("lamp").set("on").await.unwrap();
    hall.mv("note").set("wet").await.unwrap();
    hall.set("guests").add("ann").await.unwrap();
    house.shared().edit(Edit::Field("rings".into(), Kind::Counter, Box::new(Edit::Count(2)))).await.unwrap();
    let shown = ["hall/guests set ann", "hall/lamp lww on", "hall/note mv wet", "rings counter 2"];
    eventually_prints(&user, "state get house", 0, &shown);
    house.remove("hall").await.unwrap();
    ctl_prints(&user, "state incr house --field rings", 0, &["3"]);
    becomes(&mut fields, [(("rings".to_owned(), Kind::Counter), View::Counter(3))].into()).await;
    assert_eq!((house.fields().len(), house.counter("rings").value()), (1, 3));
    program.shutdown().await;
}
