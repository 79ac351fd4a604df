//! Tests of the memory limit and of garbage collection.

use std::sync::Arc;

use macula_proto::Name;

use super::*;
use crate::register::Register;
use crate::sealed::{Proofs, Written};
use crate::stamp::Stamp;

#[test]
fn full_node_accepts_deltas_that_do_not_grow_objects() {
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
    net.replica(full).table.bytes_max = 0;
    net.edit(author, &lamps, Edit::Remove(vec![text("hall")]));
    net.edit(author, &visits, Edit::Count(1));
    net.edit(author, &name, Edit::Write(text("lamp")));
    net.flow();
    assert_eq!(net.view(full, &lamps), Some(View::Set([text("kitchen")].into())));
    assert_eq!(net.view(full, &visits), Some(View::Counter(2)));
    assert_eq!(net.view(full, &name), None, "new objects are rejected even if they are small");
}

#[test]
fn full_node_accepts_smaller_state_after_partition() {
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
    net.replica(full).table.bytes_max = net.replica(full).table().bytes();
    net.edit(author, &lamps, Edit::Remove((0..50).map(element).collect()));
    net.edit(author, &lamps, Edit::Insert((200..220).map(element).collect()));
    net.heal();
    net.settle(100);
    let views = net.views(&lamps);
    assert!(views.len() == 2 && views[0] == views[1]);
    // Local writes that shrink an object are accepted too.
    assert!(net.edit(full, &picture, Edit::Write(vec![8; 4_000].into())));
}

#[test]
fn object_is_not_evicted_while_replicas_are_full() {
    let mut net = Net::new(7, 5);
    net.settle(5);
    let picture = id(Kind::Lww, "picture");
    let (replicas, others) = net.replicas(&picture);
    replicas.iter().for_each(|replica_node| net.replica(*replica_node).table.bytes_max = 0);
    net.edit(others[0], &picture, Edit::Write(vec![7; 10_000].into()));
    net.settle(600);
    assert!(net.view(others[0], &picture).is_some(), "the only copy must not be evicted");
    replicas.iter().for_each(|replica_node| net.replica(*replica_node).table.bytes_max = 1 << 20);
    net.settle(1_000);
    let keep = replicas.iter().filter(|replica_node| net.view(**replica_node, &picture).is_some());
    assert_eq!(keep.count(), replicas.len());
}

#[test]
fn large_expired_value_is_trimmed() {
    let mut net = Net::new(1, 9);
    let picture = id(Kind::Lww, "picture");
    let me = net.ids()[0];
    net.edit(me, &picture, Edit::Write(text("one that may come back")));
    net.edit(me, &picture, Edit::WriteFor(vec![7; 50_000].into(), Duration::from_secs(3)));
    net.settle(100);
    assert!(net.replica(me).table().bytes() > 50_000);
    net.pass(3_600);
    net.settle(100);
    assert!(net.replica(me).table().bytes() < 1_000);
    assert_eq!(net.view(me, &picture), Some(View::Lww(None)));
}

#[test]
fn expired_value_is_collected_early_unless_it_hides_an_older_one() {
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
fn expired_sealed_values_are_retained_like_tombstones() {
    let mut net = Net::new(1, 10);
    let me = net.ids()[0];
    let (clock, unix) = net.now;
    for (name, bytes) in [("long", 60_000), ("short", 500)] {
        let until = Some(UnixMillis(unix.0 + 1_000));
        let stamp = Stamp::at(unix, Actor::new(&me, 1));
        let value = Register::sealed(vec![7; bytes].into(), stamp, until);
        let change = Delta { epoch: Stamp::default(), part: DeltaPayload::Register(value) };
        net.replica(me)
            .put((clock, unix).into(), &id(Kind::Sealed, name), &change, Some(Durability::Synced))
            .unwrap();
    }
    net.pass(29 * 86_400);
    net.settle(70);
    let is_there = |net: &mut Net, name| net.replica(me).get(&id(Kind::Sealed, name)).is_some();
    assert!(is_there(&mut net, "long") && is_there(&mut net, "short"));
    net.pass(86_400);
    net.settle(70);
    assert!(!is_there(&mut net, "long") && !is_there(&mut net, "short"));
}

/// A mock verifier that reads each value as a timestamp: the time by which all earlier values have expired.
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
fn sealed_value_is_collected_early_if_it_hides_no_older_one() {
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
        let change = Delta { epoch: Stamp::default(), part: DeltaPayload::Register(value) };
        net.replica(me)
            .put((clock, unix).into(), &id(Kind::Sealed, name), &change, Some(Durability::Synced))
            .unwrap();
    }
    net.settle(3);
    // This node misses the expiry while it is offline.
    net.isolate(away);
    net.pass(400);
    net.kill(away);
    net.settle(70);
    let is_there = |net: &mut Net, name| net.replica(me).get(&id(Kind::Sealed, name)).is_some();
    assert!(!is_there(&mut net, "new") && is_there(&mut net, "old"));
    net.heal();
    net.settle(5);
    assert!(!is_there(&mut net, "new"), "the returning node must not resurrect the value");
}

/// Returns a mesh of a server with 100 kB for state, and a site that is no replica.
fn server_and_site() -> (Net, NodeId, NodeId) {
    let mut net = Net::new(2, 3);
    let server = net.ids()[0];
    let site = net.ids()[1];
    net.standby = Some(site);
    limit_site(&mut net, server, site);
    (net, server, site)
}

fn limit_site(net: &mut Net, server: NodeId, site: NodeId) {
    net.replica(server).table.bytes_max = 100_000;
    net.replica(server).sites = SiteShares(vec![vec![site]]);
    net.settle(5);
}

#[test]
fn site_cannot_fill_a_server_with_any_kind_of_data() {
    let writes: [fn(usize) -> (ObjectId, Edit); 4] = [
        |number| (id(Kind::Lww, &format!("reading.{number}")), Edit::Write(text(number))),
        |number| (id(Kind::Counter, &format!("count.{number}")), Edit::Count(1)),
        |number| (id(Kind::Set, "readings"), Edit::Insert(vec![text(number)])),
        |number| {
            (
                id(Kind::Map, "counts"),
                Edit::Field(number.to_string(), Kind::Counter, Box::new(Edit::Count(1))),
            )
        },
    ];
    for write in writes {
        let (mut net, server, site) = server_and_site();
        let lamp = id(Kind::Lww, "lamp");
        net.edit(site, &lamp, Edit::Write(text("on")));
        for (object, edit) in (0..800).map(write) {
            assert!(net.edit(site, &object, edit));
            net.flow();
        }
        net.settle(3);
        net.kill(server);
        net.start(server);
        limit_site(&mut net, server, site);

        let replica = net.replica(server);
        let bytes = replica.table.bytes();
        assert!((70_000..76_000).contains(&bytes), "{}: {bytes}", write(0).0);
        assert_eq!(replica.sites.largest(&replica.table).unwrap().bytes, bytes);
        assert!(net.edit(server, &id(Kind::Lww, "picture"), Edit::Write(vec![7; 20_000].into())));
        net.edit(site, &lamp, Edit::Write(text("off")));
        net.flow();
        assert_eq!(net.view(server, &lamp), Some(View::Lww(Some(text("off")))));
    }
}

#[test]
fn site_keeps_and_reports_refused_data_until_its_share_has_room() {
    let (mut net, server, site) = server_and_site();
    let first = id(Kind::Lww, "first");
    let second = id(Kind::Lww, "second");
    for object in [&first, &second] {
        net.edit(site, object, Edit::Write(vec![7; 45_000].into()));
        net.flow();
    }
    net.settle(400);
    assert_eq!(net.view(server, &second), None);
    assert_eq!(net.replica(site).follows.refused().count(), 1);

    net.delete(site, &first);
    net.settle(2_200);
    assert!(net.view(server, &second).is_some());
    assert_eq!(net.replica(site).follows.refused().count(), 0);
}
