//! A program and `macula_ctl` share objects of each kind: what one of them changes, the other one sees.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use macula::{Changes, Edit, Error, Kind, Node, StateError, View};
use tokio::time::timeout;

use crate::support::{NodeProcess, PATIENCE, User};
use crate::typed::{says, soon_says};

/// A node in a process, and the one of a program in its mesh, which has a thread of its own.
async fn both(user: &User) -> (NodeProcess, Node) {
    let process = user.start("node", &[]);
    let program = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    program.join(&process.addr()).await.unwrap();
    user.wait_for_members("node", 2);
    (process, program)
}

/// Follows an object until this is in it.
async fn becomes<T: PartialEq + Debug>(changes: &mut Changes<T>, wanted: T) {
    let waiting = async { while changes.next().await.unwrap() != wanted {} };
    timeout(PATIENCE, waiting).await.unwrap_or_else(|_| panic!("it never became {wanted:?}"));
}

#[tokio::test]
async fn registers_and_counters() {
    let user = User::new();
    let (_process, program) = both(&user).await;
    let state = program.state();

    let colour = state.lww("lamp.colour").await.unwrap();
    let mut colours = colour.changes();
    says(&user, "state set lamp.colour red", 0, &[]);
    becomes(&mut colours, Some(Bytes::from("red"))).await;
    colour.clear().await.unwrap();
    assert_eq!(colour.get(), None);
    colour.set_for("green", Duration::from_secs(3_600)).await.unwrap();
    soon_says(&user, "state get lamp.colour", 0, &["green"]);

    let title = state.mv("page.title").await.unwrap();
    let mut titles = title.changes();
    title.set("draft").await.unwrap();
    soon_says(&user, "state get page.title", 0, &["draft"]);
    says(&user, "state set page.title final", 0, &["changed page.title"]);
    becomes(&mut titles, vec![Bytes::from("final")]).await;
    title.clear().await.unwrap();
    assert_eq!(title.get(), Vec::<Bytes>::new());

    let visits = state.counter("page.visits").await.unwrap();
    let mut counts = visits.changes();
    visits.add(2).await.unwrap();
    says(&user, "state incr page.visits", 0, &[]);
    becomes(&mut counts, 3).await;
    let unkept = visits.clone().on_keepers(4).add(1).await;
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
    assert!(!guests.contains("cy"), "all of them, or none");
    soon_says(&user, "state get party.guests", 0, &["ann bob"]);
    says(&user, "state remove party.guests ann", 0, &["removed 1 element"]);
    becomes(&mut lists, BTreeSet::from([Bytes::from("bob")])).await;
    guests.remove("bob").await.unwrap();
    soon_says(&user, "state get party.guests", 0, &["none"]);

    let house = state.map("house").await.unwrap();
    let mut fields = house.changes();
    let hall = house.map("hall");
    hall.lww("lamp").set("on").await.unwrap();
    hall.mv("note").set("wet").await.unwrap();
    hall.set("guests").add("ann").await.unwrap();
    house.shared().edit(Edit::Field("rings".into(), Kind::Counter, Box::new(Edit::Count(2)))).await.unwrap();
    let shown = ["hall/guests set ann", "hall/lamp lww on", "hall/note mv wet", "rings counter 2"];
    soon_says(&user, "state get house", 0, &shown);
    house.remove("hall").await.unwrap();
    says(&user, "state incr house --field rings", 0, &["3"]);
    becomes(&mut fields, [(("rings".to_owned(), Kind::Counter), View::Counter(3))].into()).await;
    assert_eq!((house.fields().len(), house.counter("rings").value()), (1, 3));
    program.shutdown().await;
}
