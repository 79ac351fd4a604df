//! What takes room, and for how long.

use std::sync::Arc;

use macula_proto::Name;

use super::*;
use crate::state::register::Register;
use crate::state::sealed::{Proofs, Written};

#[test]
fn a_node_without_room_takes_in_what_takes_none() {
    let mut net = Net::new(2, 12);
    net.settle(5);
    let author = net.ids()[0];
    let full = net.ids()[1];
    let lamps = id(Kind::Set, "lamps");
    let visits = id(Kind::Counter, "visits");
    let name = id(Kind::Lww, "name");
    net.edit(author, &lamps, Edit::Insert(vec![text("hall"), text("kitchen")]));
    net.edit(author, &visits, Edit::Count(1));
    net.flow();
    net.replica(full).bytes_max = 0;
    net.edit(author, &lamps, Edit::Remove(vec![text("hall")]));
    net.edit(author, &visits, Edit::Count(1));
    net.edit(author, &name, Edit::Write(text("lamp")));
    net.flow();
    assert_eq!(net.view(full, &lamps), Some(View::Set([text("kitchen")].into())));
    assert_eq!(net.view(full, &visits), Some(View::Counter(2)));
    assert_eq!(net.view(full, &name), None, "many short ones take room, too");
}

#[test]
fn a_full_node_that_was_away_takes_in_what_is_smaller_than_before() {
    let mut net = Net::new(2, 14);
    net.settle(5);
    let author = net.ids()[0];
    let full = net.ids()[1];
    let lamps = id(Kind::Set, "lamps");
    let picture = id(Kind::Lww, "picture");
    let element = |number: usize| text(format!("{number:0200}"));
    net.edit(author, &lamps, Edit::Insert((0..100).map(element).collect()));
    net.edit(full, &picture, Edit::Write(vec![7; 5_000].into()));
    net.settle(3);
    net.isolate(full);
    net.replica(full).bytes_max = net.replica(full).holdings().bytes();
    net.edit(author, &lamps, Edit::Remove((0..50).map(element).collect()));
    net.edit(author, &lamps, Edit::Insert((200..220).map(element).collect()));
    net.heal();
    net.settle(100);
    let views = net.views(&lamps);
    assert!(views.len() == 2 && views[0] == views[1]);
    // The same goes for what changes there.
    assert!(net.edit(full, &picture, Edit::Write(vec![8; 4_000].into())));
}

#[test]
fn a_node_whose_keepers_have_no_room_keeps_what_it_has() {
    let mut net = Net::new(7, 5);
    net.settle(5);
    let picture = id(Kind::Lww, "picture");
    let (keepers, others) = net.keepers(&picture);
    keepers.iter().for_each(|keeper| net.replica(*keeper).bytes_max = 0);
    net.edit(others[0], &picture, Edit::Write(vec![7; 10_000].into()));
    net.settle(600);
    assert!(net.view(others[0], &picture).is_some(), "it is the only one who has it");
    keepers.iter().for_each(|keeper| net.replica(*keeper).bytes_max = 1 << 20);
    net.settle(1_000);
    let keep = keepers.iter().filter(|keeper| net.view(**keeper, &picture).is_some());
    assert_eq!(keep.count(), keepers.len());
}

#[test]
fn a_long_value_takes_no_room_once_it_is_over() {
    let mut net = Net::new(1, 9);
    let picture = id(Kind::Lww, "picture");
    let me = net.ids()[0];
    net.edit(me, &picture, Edit::Write(text("one that may come back")));
    net.edit(me, &picture, Edit::WriteFor(vec![7; 50_000].into(), Duration::from_secs(3)));
    net.settle(100);
    assert!(net.replica(me).holdings().bytes() > 50_000);
    net.pass(3_600);
    net.settle(100);
    assert!(net.replica(me).holdings().bytes() < 1_000);
    assert_eq!(net.view(me, &picture), Some(View::Lww(None)));
}

#[test]
fn a_value_with_a_lifetime_is_soon_forgotten_unless_an_older_one_could_come_back() {
    let mut net = Net::new(3, 16);
    net.settle(5);
    let author = net.ids()[0];
    let away = net.ids()[2];
    let for_a_minute = |value: &str| Edit::WriteFor(text(value), Duration::from_secs(60));
    let new = id(Kind::Lww, "new");
    let cleared = id(Kind::Lww, "cleared");
    let old = id(Kind::Lww, "old");
    net.edit(author, &old, Edit::Write(text("for ever")));
    net.settle(3);
    net.isolate(away);
    for name in [&new, &cleared, &old] {
        net.edit(author, name, for_a_minute("1"));
        net.edit(author, name, for_a_minute("2"));
    }
    net.edit(author, &cleared, Edit::Clear);
    net.pass(600);
    net.settle(70);
    let left = |net: &mut Net, name| net.replica(author).get(name).is_some();
    assert!(!left(&mut net, &new) && !left(&mut net, &cleared) && left(&mut net, &old));
    net.heal();
    net.settle(70);
    assert_eq!(net.views(&old), vec![View::Lww(None); 3]);
    assert!(net.views(&new).is_empty());
}

#[test]
fn sealed_values_that_are_over_are_remembered_as_long_as_deleted_objects() {
    let mut net = Net::new(1, 10);
    let me = net.ids()[0];
    let (clock, unix) = net.now;
    for (name, bytes) in [("long", 60_000), ("short", 500)] {
        let until = Some(UnixMillis(unix.0 + 1_000));
        let stamp = Stamp::at(unix, Actor::new(&me, 1));
        let value = Register::sealed(vec![7; bytes].into(), stamp, until);
        let change = Change { life: Stamp::default(), part: Part::Register(value) };
        net.replica(me).put((clock, unix).into(), &id(Kind::Sealed, name), &change).unwrap();
    }
    net.pass(29 * 86_400);
    net.settle(70);
    let is_there = |net: &mut Net, name| net.replica(me).get(&id(Kind::Sealed, name)).is_some();
    assert!(is_there(&mut net, "long") && is_there(&mut net, "short"));
    net.pass(86_400);
    net.settle(70);
    assert!(!is_there(&mut net, "long") && !is_there(&mut net, "short"));
}

/// Says of all values that nothing older is left once they are over.
struct NothingOlder;

impl Proofs for NothingOlder {
    fn written(&self, _realm: &Realm, _name: &Name, _value: &Bytes) -> Option<Written> {
        None
    }

    fn gone_by(&self, value: &Bytes) -> Option<UnixMillis> {
        std::str::from_utf8(value).ok()?.parse().ok().map(UnixMillis)
    }
}

#[test]
fn sealed_values_are_soon_forgotten_after_which_nothing_older_can_come_back() {
    let mut net = Net::new(3, 17);
    net.settle(3);
    let me = net.ids()[0];
    let away = net.ids()[2];
    let (clock, unix) = net.now;
    let until = UnixMillis(unix.0 + 60_000);
    for node in net.ids() {
        net.replica(node).sealed = Sealed::by(Arc::new(NothingOlder));
    }
    for (name, value) in [("new", until.0.to_string()), ("old", "unknown".into())] {
        let value = Register::sealed(value.into(), Stamp::at(unix, Actor::new(&me, 1)), Some(until));
        let change = Change { life: Stamp::default(), part: Part::Register(value) };
        net.replica(me).put((clock, unix).into(), &id(Kind::Sealed, name), &change).unwrap();
    }
    net.settle(3);
    // It does not notice that time goes by.
    net.isolate(away);
    net.pass(400);
    net.kill(away);
    net.settle(70);
    let is_there = |net: &mut Net, name| net.replica(me).get(&id(Kind::Sealed, name)).is_some();
    assert!(!is_there(&mut net, "new") && is_there(&mut net, "old"));
    net.heal();
    net.settle(5);
    assert!(!is_there(&mut net, "new"), "others may still have it");
}
