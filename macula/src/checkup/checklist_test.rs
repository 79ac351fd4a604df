use std::collections::BTreeSet;
use std::path::Path;

use macula_transport::{Identity, QuicConfig};

use super::super::setup;
use super::*;
use crate::OpenDoor;
use crate::Verdict::{self, Failure, Warning};
use crate::config::RawConfig;

/// A node against which nothing can be said.
fn sound() -> Setup {
    Setup {
        is_closed: true,
        policy_rules: Some(4),
        anybody_publishes: false,
        renewal: by_mesh(2, false),
        disk: disk(Medium::Lasting, 1024),
        groups: vec![("home".into(), 3)],
        machines: 3,
        seeds: 2,
        doors: Vec::new(),
        files_max: Some(65_536),
        buffer_bytes: Some(BUFFER_BYTES),
        unsaved: Vec::new(),
    }
}

fn by_mesh(holders: usize, is_locked: bool) -> Option<Renewal> {
    Some(Renewal::ByMesh { until: "2030-01-31".into(), holders, is_locked })
}

fn disk(medium: Medium, room_mib: u64) -> Option<Disk> {
    Some(Disk { path: "data".into(), medium, room_bytes: Some(room_mib * MIB) })
}

fn with_door(key: &'static str, addr: &str) -> Setup {
    Setup { doors: vec![OpenDoor::new(key, addr.parse().unwrap())], ..sound() }
}

/// The checks that are not ok.
fn findings(setup: &Setup, keys: &[(&str, &str)]) -> Vec<Check> {
    let config =
        keys.iter().fold(RawConfig::new(), |raw, (key, value)| raw.set(key, *value)).build().unwrap();
    checklist(setup, &config).into_iter().filter(|check| check.verdict > Verdict::Ok).collect()
}

/// There is one finding, and its mend names `advice`.
#[track_caller]
fn finds(setup: &Setup, keys: &[(&str, &str)], subject: Subject, verdict: Verdict, advice: &str) {
    let found = findings(setup, keys);
    let [check] = &found[..] else { panic!("not one finding: {found:?}") };
    assert_eq!((check.subject, check.verdict), (subject, verdict), "{check:?}");
    assert!(check.mend.as_ref().unwrap().contains(advice), "{check:?}");
}

#[test]
fn a_sound_node_has_no_findings() {
    assert_eq!(findings(&sound(), &[]), []);
    let renewal = Some(Renewal::ByOperator { until: "2030-01-31".into() });
    assert_eq!(findings(&Setup { renewal, groups: Vec::new(), ..sound() }, &[]), []);
}

#[test]
fn an_open_mesh_fails_with_the_next_step_towards_a_closed_one() {
    let external = Some(Renewal::ByOperator { until: "2030-01-31".into() });
    for (renewal, advice) in
        [(None, "mesh create"), (by_mesh(2, false), "mesh close"), (external, "quic.ca_file")]
    {
        finds(&Setup { is_closed: false, renewal, ..sound() }, &[], Subject::Access, Failure, advice);
    }
}

#[test]
fn a_policy_is_needed_and_one_that_forbids_little_is_noticed() {
    finds(&Setup { policy_rules: None, ..sound() }, &[], Subject::Rights, Failure, "security.policy_file");
    finds(&Setup { anybody_publishes: true, ..sound() }, &[], Subject::Rights, Warning, "[everybody]");
}

#[test]
fn certificates_are_renewed_by_more_than_one_node() {
    for (renewal, verdict, advice) in [
        (by_mesh(0, false), Failure, "mesh import"),
        (by_mesh(1, false), Warning, "invite --authority"),
        (by_mesh(0, true), Warning, "cert unlock"),
    ] {
        finds(&Setup { renewal, ..sound() }, &[], Subject::Renewal, verdict, advice);
    }
}

#[test]
fn data_has_to_last_and_needs_room() {
    for (disk, verdict, advice) in [
        (None, Failure, "node.data_dir"),
        (disk(Medium::Memory, 4096), Failure, "node.data_dir"),
        (disk(Medium::Container, 4096), Warning, "volume"),
        (disk(Medium::Temporary, 4096), Warning, "node.data_dir"),
        (disk(Medium::Temporary, 31), Failure, "free some space"),
        (disk(Medium::Lasting, 32), Warning, "free some space"),
        (disk(Medium::Lasting, 1023), Warning, "free some space"),
    ] {
        finds(&Setup { disk, ..sound() }, &[], Subject::Data, verdict, advice);
    }
}

#[test]
fn too_few_voters_fail_unless_they_were_chosen() {
    let of = |voters| Setup { groups: vec![("home".into(), 5), ("shop".into(), voters)], ..sound() };
    finds(&of(1), &[], Subject::Voters, Failure, "start more nodes");
    finds(&of(2), &[], Subject::Voters, Failure, "start more nodes");
    finds(&of(1), &[("platform.voters", "1")], Subject::Voters, Warning, "platform.voters");
    finds(&of(3), &[("platform.voters", "5")], Subject::Voters, Warning, "start more nodes");
}

#[test]
fn no_single_machine_or_seed_is_relied_on() {
    finds(&Setup { machines: 2, ..sound() }, &[], Subject::Machines, Warning, "3 machines");
    for seeds in [0, 1] {
        finds(&Setup { seeds, ..sound() }, &[], Subject::Seeds, Warning, "bootstrap.seeds");
        assert_eq!(findings(&Setup { seeds, ..sound() }, &[("bootstrap.multicast", "true")]), []);
    }
}

#[test]
fn ports_that_other_machines_reach_need_passwords_and_tls() {
    let anonymous = ("gateway.anonymous", "always");
    let certified = ("gateway.cert_file", "cert.pem");
    let never = ("gateway.anonymous", "never");
    assert_eq!(findings(&with_door("gateway.mqtt", "127.0.0.1:1883"), &[never]), []);
    finds(
        &with_door("gateway.mqtt_ws", "[::]:1883"),
        &[never],
        Subject::Gateway,
        Warning,
        "gateway.mqtt_tls",
    );

    let encrypted = || with_door("gateway.mqtt_tls", "0.0.0.0:8883");
    assert_eq!(findings(&encrypted(), &[certified, never]), []);
    finds(&encrypted(), &[never], Subject::Gateway, Warning, "gateway.cert_file");
    finds(&encrypted(), &[certified, anonymous], Subject::Gateway, Warning, "gateway.anonymous");
    let unchecked = findings(&Setup { policy_rules: None, ..encrypted() }, &[certified, anonymous]);
    assert_eq!((unchecked[1].subject, unchecked[1].verdict), (Subject::Gateway, Failure));

    let public = ("admin.http", "0.0.0.0:8443");
    finds(&sound(), &[public], Subject::Admin, Warning, "admin.https_cert_file");
    assert_eq!(findings(&sound(), &[public, ("admin.https_cert_file", "cert.pem")]), []);
    assert_eq!(findings(&sound(), &[("admin.http", "8080")]), []);
}

#[test]
fn a_loopback_port_is_not_ok_if_a_proxy_could_let_in_anonymous_clients() {
    let setup = with_door("gateway.http", "127.0.0.1:8081");
    let always = ("gateway.anonymous", "always");
    let local_proxy = ("security.trusted_proxies", "127.0.0.0/8");
    for keys in [&[][..], &[always], &[("security.trusted_proxies", "192.0.2.1")]] {
        finds(&setup, keys, Subject::Gateway, Warning, "security.trusted_proxies");
    }
    assert_eq!(findings(&setup, &[local_proxy]), []);
    let unchecked = findings(&Setup { policy_rules: None, ..setup }, &[local_proxy, always]);
    assert_eq!((unchecked[1].subject, unchecked[1].verdict), (Subject::Gateway, Failure));
}

#[test]
fn limits_of_the_system_are_compared_with_what_the_node_needs() {
    assert_eq!(findings(&Setup { files_max: Some(1024), ..sound() }, &[]), []);
    finds(&Setup { files_max: Some(256), ..sound() }, &[], Subject::Files, Warning, "ulimit -n 1024");
    let gateway = Setup { files_max: Some(4096), ..with_door("gateway.mqtt", "127.0.0.1:1883") };
    let never = ("gateway.anonymous", "never");
    finds(&gateway, &[never], Subject::Files, Warning, "LimitNOFILE=11024");
    assert_eq!(findings(&gateway, &[never, ("gateway.clients_max", "3000")]), []);

    finds(
        &Setup { buffer_bytes: Some(425_984), ..sound() },
        &[],
        Subject::Buffers,
        Warning,
        "rmem_max=4194304",
    );
    let transport = QuicConfig::new(Identity::generate(), "127.0.0.1:0".parse().unwrap());
    assert_eq!(transport.socket_buffer_bytes, BUFFER_BYTES);
}

#[test]
fn what_a_restart_would_undo_is_noticed() {
    let setup = Setup { unsaved: vec!["security.policy_file"], ..sound() };
    finds(&setup, &[], Subject::Settings, Warning, "start --config");
}

fn addrs(text: &str) -> Vec<SocketAddr> {
    text.split_whitespace().map(|addr| addr.parse().unwrap()).collect()
}

#[test]
fn members_that_share_an_address_share_a_machine() {
    let machines = |members: &[&str]| {
        let members: Vec<_> = members.iter().copied().map(addrs).collect();
        setup::machines(members.iter().map(Vec::as_slice))
    };
    assert_eq!(machines(&["127.0.0.1:1", "127.0.0.2:2"]), 1);
    assert_eq!(machines(&["192.0.2.1:1 [2001:db8::1]:1", "[2001:db8::1]:2", "127.0.0.1:3"]), 1);
    assert_eq!(machines(&["192.0.2.1:1", "192.0.2.2:1", "192.0.2.2:2", "192.0.2.3:1"]), 3);
}

#[test]
fn a_node_is_no_seed_of_its_own_and_both_families_count_once() {
    let others =
        |seeds| setup::other_nodes(&BTreeSet::from_iter(addrs(seeds)), &addrs("192.0.2.1:4000 [::]:4000"));
    assert_eq!(others("192.0.2.1:4000 127.0.0.1:4000"), 0);
    assert_eq!(others("192.0.2.2:4000 [2001:db8::2]:4000"), 1);
    assert_eq!(others("192.0.2.1:4000 192.0.2.2:4000 127.0.0.1:4001"), 2);
}

#[test]
fn the_file_system_says_more_than_the_path() {
    for (path, file_system, medium) in [
        ("/var/lib/macula", Some(0xef53), Medium::Lasting),
        ("/tmpl", None, Medium::Lasting),
        ("/var/tmp/macula", Some(0xef53), Medium::Temporary),
        ("/var/tmp/macula", Some(0x0102_1994), Medium::Memory),
        ("/data", Some(0x794c_7630), Medium::Container),
    ] {
        assert_eq!(Medium::of(Path::new(path), file_system), medium, "{path}");
    }
}
