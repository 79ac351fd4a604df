use macula_membership::{Incarnation, MemberState};
use macula_proto::{Contact, NETWORK_TAG, Timestamp};

use super::*;

const HOME: &str = "private site=198.51.100.1";

fn member(number: u8, addr: &str, network: &str) -> Member {
    let contact = Contact { id: NodeId::from_bytes([number; 32]), addrs: vec![addr.parse().unwrap()] };
    Member {
        contact: Arc::new(contact),
        state: MemberState::Alive,
        incarnation: Incarnation(0),
        tags: Arc::new([(NETWORK_TAG.to_owned(), network.to_owned())].into()),
        instance: 0,
        since: Timestamp::ZERO,
    }
}

#[test]
fn only_replicas_outside_nats_make_a_majority() {
    for (network, live, expected) in [("public", 2, true), ("public", 8, false), (HOME, 2, false)] {
        let gone: Vec<_> = (0..8).map(|number| member(number, "203.0.113.1:1", network)).collect();
        let failed: Vec<_> = gone.iter().map(Member::id).collect();
        assert_eq!(is_minority(live, &failed, &gone), expected, "{network}, {live} live");
    }
}

#[test]
fn neighbours_do_not_confirm_that_a_node_is_public() {
    let me = member(0, "[2001:db8:1::1]:1", "public");
    let neighbours = [
        member(1, "[2001:db8:1::2]:1", "public"),
        member(2, "[2001:db8:1::3]:1", HOME),
        member(3, "192.168.1.4:1", HOME),
        member(4, "192.168.1.5:1", "local"),
    ];
    assert!(!reaches_other_site(&me, neighbours.iter()));
    let server = member(5, "[2001:db8:2::1]:1", "public");
    let other_home = member(6, "192.168.1.4:1", "private site=198.51.100.2");
    for remote in [server, other_home] {
        assert!(reaches_other_site(&me, neighbours.iter().chain([&remote])));
    }
}
