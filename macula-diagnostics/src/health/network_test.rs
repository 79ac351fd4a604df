//! Network checks on described meshes.

use super::*;

const CLOUD: &str = "203.0.113.1:4000";
const LAN: &str = "192.168.1.2:4000";
const HOME: &str = "private site=198.51.100.1";
const OTHER_HOME: &str = "private site=198.51.100.2";

/// Describes a settled member. An empty `tag` stands for an older release.
fn member(name: &str, tag: &str, addr: &str) -> MemberPosition {
    MemberPosition {
        name: name.into(),
        is_settled: true,
        info: (!tag.is_empty()).then(|| NetworkInfo::from_tag(tag)),
        addrs: vec![addr.parse().unwrap()],
        ..MemberPosition::default()
    }
}

fn connected(member: MemberPosition, remote: &str) -> MemberPosition {
    let path = PeerPath::direct(std::time::Duration::from_millis(1));
    let connection = ConnectionFacts { remote: remote.parse().unwrap(), path, relay: None };
    MemberPosition { connection: Some(connection), ..member }
}

/// Returns the facts of the first member.
fn mesh(members: impl Into<Vec<MemberPosition>>) -> NetworkFacts {
    let mut facts = NetworkFacts { members: members.into(), ..NetworkFacts::default() };
    facts.members[0].is_self = true;
    facts.status.info = facts.members[0].info.clone().unwrap();
    facts
}

fn separated(facts: &NetworkFacts) -> Option<String> {
    let finding = compatibility(facts);
    finding.is_problem().then(|| finding.message.split_once(": ").unwrap().1.to_owned())
}

#[test]
fn missing_relay_matters_only_with_members_in_other_sites() {
    let warns = |other| reachability(&mesh([member("pi", HOME, LAN), other])).is_problem();
    assert!(!warns(member("laptop", HOME, LAN)));
    assert!(!warns(member("restarted", "local", LAN)));
    assert!(warns(member("van", OTHER_HOME, LAN)));
    assert!(warns(member("cloud", "public", CLOUD)));

    let mut facts = mesh([member("pi", HOME, LAN), connected(member("cloud", "public relay", CLOUD), CLOUD)]);
    facts.relays = vec!["cloud".into()];
    assert_eq!(reachability(&facts).to_string(), "private, reachable through cloud; 1 direct path");
}

#[test]
fn connected_member_is_not_listed_as_unable_to_reach_this_node() {
    let west = connected(member("west", OTHER_HOME, LAN), "198.51.100.2:4000");
    let finding =
        reachability(&mesh([member("east", HOME, LAN), west.clone(), member("van", OTHER_HOME, LAN)]));
    assert!(finding.message.ends_with("cannot reach it: van"), "{finding}");

    let finding = reachability(&mesh([member("east", HOME, LAN), west]));
    assert!(finding.is_problem() && finding.message.ends_with("current connections last"), "{finding}");
}

#[test]
fn relay_warns_at_its_limits() {
    let warns = |reservations, reservations_max, is_throttled| {
        let mut status = NetworkStatus::default();
        status.reservations = reservations;
        status.reservations_max = reservations_max;
        status.is_relay_throttled = is_throttled;
        relay(&status).is_problem()
    };
    assert!(!warns(0, 0, false) && !warns(1, 2, false));
    assert!(warns(2, 2, false) && warns(1, 2, true));
}

#[test]
fn public_node_names_the_pairs_in_different_sites() {
    let facts = mesh([
        member("cloud", "public relay", CLOUD),
        member("pi", HOME, LAN),
        member("van", OTHER_HOME, LAN),
        connected(member("old-home", "", LAN), "198.51.100.1:4000"),
        connected(member("old-shop", "", LAN), "198.51.100.3:4000"),
        member("old-server", "", "203.0.113.2:4000"),
    ]);
    let expected = "old-home cannot talk to van, old-shop; old-shop cannot talk to pi, van";
    assert_eq!(separated(&facts).unwrap(), expected);
}

#[test]
fn private_node_judges_older_members_by_its_connections() {
    let with = |old| mesh([member("pi", HOME, LAN), member("van", OTHER_HOME, LAN), old]);
    let old = member("old", "", LAN);
    assert_eq!(separated(&with(connected(old.clone(), LAN))).unwrap(), "old cannot talk to van");
    assert_eq!(separated(&with(old.clone())).unwrap(), "old cannot talk to pi");
    assert_eq!(separated(&with(MemberPosition { is_settled: false, ..old })), None);

    let mut facts = with(member("old", "", CLOUD));
    assert_eq!(separated(&facts), None);
    facts.status.is_udp_blocked = true;
    assert_eq!(separated(&facts).unwrap(), "old cannot talk to pi");
}

#[test]
fn older_members_on_one_network_are_no_problem() {
    let facts = mesh([member("a", "local", LAN), member("b", "", "10.0.0.2:4000"), member("c", "", LAN)]);
    assert_eq!(separated(&facts), None);
    assert!(facts.members[1..].iter().all(|member| facts.is_routable(member)));
}

#[test]
fn only_members_that_can_be_dialled_are_routable() {
    let facts = mesh([
        member("cloud", "public", CLOUD),
        member("pi", HOME, LAN),
        member("old-home", "", LAN),
        member("old-server", "", CLOUD),
        member("server", "public", CLOUD),
    ]);
    let routable = facts.members.iter().filter(|member| facts.is_routable(member));
    assert_eq!(routable.map(|member| &*member.name).collect::<Vec<_>>(), ["old-server", "server"]);
}

#[test]
fn list_of_pairs_is_bounded() {
    let mut members = vec![member("cloud", "public", CLOUD)];
    members.extend((0..100).map(|n| member(&format!("new{n}"), HOME, LAN)));
    members.extend((0..100).map(|n| member(&format!("old{n}"), "", "10.0.0.2:4000")));
    let text = separated(&mesh(members)).unwrap();
    assert_eq!(text.matches("new7 and 92 more").count(), NAMED_MAX, "{text}");
    assert!(text.ends_with("; and more"), "{text}");
}
