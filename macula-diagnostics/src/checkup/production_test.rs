use macula_transport::{Identity, QuicConfig};

use super::AnonymousAccess::{Always, Local, Never};
use super::*;
use crate::Severity::{self, Failure, Warning};

/// Returns a deployment that passes every check.
fn sound() -> Deployment {
    Deployment {
        is_closed: true,
        policy_rules: Some(4),
        anonymous_may_publish: false,
        renewal: by_mesh(2, false),
        disk: disk(StorageKind::Persistent, 1024),
        groups: vec![("home".into(), 3)],
        voters_wanted: 3,
        machines: 3,
        seeds: 2,
        has_multicast: false,
        gateway: GatewayFacts {
            listeners: Vec::new(),
            has_certificate: false,
            has_local_proxy: false,
            clients_max: 10_000,
        },
        admin_addr: None,
        has_admin_certificate: false,
        files_max: Some(65_536),
        buffer_bytes: Some(UDP_BUFFER_BYTES),
        unsaved_keys: Vec::new(),
    }
}

fn by_mesh(holders: usize, is_locked: bool) -> Option<Renewal> {
    Some(Renewal::ByMesh { until: "2030-01-31".into(), holders, is_locked })
}

fn disk(storage: StorageKind, free_mib: u64) -> Option<DataDisk> {
    Some(DataDisk { path: "data".into(), storage, free_bytes: Some(free_mib * MIB) })
}

fn with_listener(key: &'static str, addr: &str, anonymous: AnonymousAccess) -> Deployment {
    let mut deployment = sound();
    let listener =
        GatewayListener { key, addr: addr.parse().unwrap(), is_encrypted: key.ends_with("_tls"), anonymous };
    deployment.gateway.listeners.push(listener);
    deployment
}

fn problems(deployment: &Deployment) -> Vec<CheckupFinding> {
    evaluate(deployment).into_iter().filter(Finding::is_problem).collect()
}

/// Asserts that there is exactly one problem, and that its advice contains `advice`.
#[track_caller]
fn assert_problem(deployment: &Deployment, subject: Subject, severity: Severity, advice: &str) {
    let problems = problems(deployment);
    let [problem] = &problems[..] else { panic!("expected exactly one problem: {problems:?}") };
    assert_eq!((problem.subject, problem.severity), (subject, severity), "{problem:?}");
    assert!(problem.advice.as_ref().unwrap().contains(advice), "{problem:?}");
}

#[test]
fn sound_deployment_has_no_problems() {
    assert_eq!(problems(&sound()), []);
    let renewal = Some(Renewal::ByOperator { until: "2030-01-31".into() });
    assert_eq!(problems(&Deployment { renewal, groups: Vec::new(), ..sound() }), []);
}

#[test]
fn key_on_one_node_needs_a_backup() {
    let subjects = |holders, is_locked, backup| {
        let deployment = Deployment { renewal: by_mesh(holders, is_locked), ..sound() };
        let findings = evaluate_with_backup(&deployment, backup).into_iter();
        findings.filter(Finding::is_problem).map(|finding| finding.subject).collect::<Vec<_>>()
    };
    assert_eq!(subjects(1, false, KeyBackup::Missing), [Subject::Renewal, Subject::Backup]);
    assert_eq!(subjects(0, true, KeyBackup::Missing), [Subject::Renewal, Subject::Backup]);
    assert_eq!(subjects(1, true, KeyBackup::Missing), [Subject::Renewal]);
    assert_eq!(subjects(1, false, KeyBackup::Taken), []);
    assert_eq!(subjects(2, false, KeyBackup::Missing), []);
}

#[test]
fn open_mesh_fails_with_advice_on_closing_it() {
    let external = Some(Renewal::ByOperator { until: "2030-01-31".into() });
    for (renewal, advice) in
        [(None, "mesh create"), (by_mesh(2, false), "mesh close"), (external, "quic.ca_file")]
    {
        assert_problem(
            &Deployment { is_closed: false, renewal, ..sound() },
            Subject::Access,
            Failure,
            advice,
        );
    }
}

#[test]
fn missing_policy_fails_and_permissive_policy_warns() {
    let missing = Deployment { policy_rules: None, ..sound() };
    assert_problem(&missing, Subject::Rights, Failure, "security.policy_file");
    let permissive = Deployment { anonymous_may_publish: true, ..sound() };
    assert_problem(&permissive, Subject::Rights, Warning, "[everybody]");
}

#[test]
fn renewal_needs_more_than_one_key_holder() {
    for (renewal, severity, advice) in [
        (by_mesh(0, false), Failure, "mesh import"),
        (by_mesh(1, false), Warning, "invite --authority"),
        (by_mesh(0, true), Warning, "cert unlock"),
    ] {
        assert_problem(&Deployment { renewal, ..sound() }, Subject::Renewal, severity, advice);
    }
}

#[test]
fn data_needs_persistent_storage_with_free_space() {
    for (disk, severity, advice) in [
        (None, Failure, "node.data_dir"),
        (disk(StorageKind::Memory, 4096), Failure, "node.data_dir"),
        (disk(StorageKind::Container, 4096), Warning, "volume"),
        (disk(StorageKind::Temporary, 4096), Warning, "node.data_dir"),
        (disk(StorageKind::Temporary, 31), Failure, "free some space"),
        (disk(StorageKind::Persistent, 32), Warning, "free some space"),
        (disk(StorageKind::Persistent, 1023), Warning, "free some space"),
    ] {
        assert_problem(&Deployment { disk, ..sound() }, Subject::Data, severity, advice);
    }
}

#[test]
fn too_few_voters_fail_unless_configured() {
    for (voters, voters_wanted, severity, advice) in [
        (1, 3, Failure, "start more nodes"),
        (2, 3, Failure, "start more nodes"),
        (1, 1, Warning, "platform.voters"),
        (3, 5, Warning, "start more nodes"),
    ] {
        let groups = vec![("home".into(), 5), ("shop".into(), voters)];
        assert_problem(&Deployment { groups, voters_wanted, ..sound() }, Subject::Voters, severity, advice);
    }
}

#[test]
fn too_few_machines_or_seeds_warn() {
    assert_problem(&Deployment { machines: 2, ..sound() }, Subject::Machines, Warning, "3 machines");
    for seeds in [0, 1] {
        assert_problem(&Deployment { seeds, ..sound() }, Subject::Seeds, Warning, "bootstrap.seeds");
        assert_eq!(problems(&Deployment { seeds, has_multicast: true, ..sound() }), []);
    }
}

#[test]
fn exposed_gateway_needs_passwords_and_tls() {
    assert_eq!(problems(&with_listener("gateway.mqtt", "127.0.0.1:1883", Never)), []);
    let plain = with_listener("gateway.mqtt_ws", "[::]:1883", Never);
    assert_problem(&plain, Subject::Gateway, Warning, "gateway.mqtt_tls");

    let mut encrypted = with_listener("gateway.mqtt_tls", "0.0.0.0:8883", Never);
    assert_problem(&encrypted, Subject::Gateway, Warning, "gateway.cert_file");
    encrypted.gateway.has_certificate = true;
    assert_eq!(problems(&encrypted), []);
    encrypted.gateway.listeners[0].anonymous = Always;
    assert_problem(&encrypted, Subject::Gateway, Warning, "gateway.anonymous");
    let unrestricted = problems(&Deployment { policy_rules: None, ..encrypted });
    assert_eq!((unrestricted[1].subject, unrestricted[1].severity), (Subject::Gateway, Failure));
}

#[test]
fn anonymous_loopback_listener_does_not_expose_the_others() {
    let mut deployment = with_listener("gateway.listeners", "127.0.0.1:1883", Always);
    deployment
        .gateway
        .listeners
        .extend(with_listener("gateway.mqtt_tls", "[::]:8883", Never).gateway.listeners);
    deployment.gateway.has_certificate = true;
    assert_problem(&deployment, Subject::Gateway, Warning, "security.trusted_proxies");
}

#[test]
fn exposed_admin_listener_needs_certificate() {
    let at = |addr: &str| Deployment { admin_addr: Some(addr.parse().unwrap()), ..sound() };
    assert_problem(&at("0.0.0.0:8443"), Subject::Admin, Warning, "admin.https_cert_file");
    assert_eq!(problems(&Deployment { has_admin_certificate: true, ..at("0.0.0.0:8443") }), []);
    assert_eq!(problems(&at("127.0.0.1:8080")), []);
}

#[test]
fn loopback_listener_warns_if_proxy_could_admit_anonymous_clients() {
    let loopback = |anonymous| with_listener("gateway.http", "127.0.0.1:8081", anonymous);
    for anonymous in [Local, Always] {
        assert_problem(&loopback(anonymous), Subject::Gateway, Warning, "security.trusted_proxies");
    }
    let mut proxied = loopback(Local);
    proxied.gateway.has_local_proxy = true;
    assert_eq!(problems(&proxied), []);
    proxied.gateway.listeners[0].anonymous = Always;
    let unrestricted = problems(&Deployment { policy_rules: None, ..proxied });
    assert_eq!((unrestricted[1].subject, unrestricted[1].severity), (Subject::Gateway, Failure));
}

#[test]
fn low_system_limits_warn() {
    assert_eq!(problems(&Deployment { files_max: Some(1024), ..sound() }), []);
    assert_problem(
        &Deployment { files_max: Some(256), ..sound() },
        Subject::Files,
        Warning,
        "ulimit -n 1024",
    );
    let mut gateway =
        Deployment { files_max: Some(4096), ..with_listener("gateway.mqtt", "127.0.0.1:1883", Never) };
    assert_problem(&gateway, Subject::Files, Warning, "LimitNOFILE=11024");
    gateway.gateway.clients_max = 3000;
    assert_eq!(problems(&gateway), []);

    let small_buffers = Deployment { buffer_bytes: Some(425_984), ..sound() };
    assert_problem(
        &small_buffers,
        Subject::Buffers,
        Warning,
        if cfg!(target_os = "linux") { "rmem_max=4194304" } else { "restart" },
    );
    let transport = QuicConfig::new(Identity::generate(), "127.0.0.1:0".parse().unwrap());
    assert_eq!(transport.socket_buffer_bytes, UDP_BUFFER_BYTES);
}

#[test]
fn unsaved_settings_warn() {
    let deployment = Deployment { unsaved_keys: vec!["security.policy_file"], ..sound() };
    assert_problem(&deployment, Subject::Settings, Warning, "start --config");
}

fn addrs(text: &str) -> Vec<SocketAddr> {
    text.split_whitespace().map(|addr| addr.parse().unwrap()).collect()
}

#[test]
fn members_that_share_an_address_share_a_machine() {
    let machines = |members: &[&str]| {
        let members: Vec<_> = members.iter().copied().map(addrs).collect();
        count_machines(members.iter().map(Vec::as_slice))
    };
    assert_eq!(machines(&["127.0.0.1:1", "127.0.0.2:2"]), 1);
    assert_eq!(machines(&["192.0.2.1:1 [2001:db8::1]:1", "[2001:db8::1]:2", "127.0.0.1:3"]), 1);
    assert_eq!(machines(&["192.0.2.1:1", "192.0.2.2:1", "192.0.2.2:2", "192.0.2.3:1"]), 3);
}

#[test]
fn seed_count_excludes_own_node_and_counts_dual_stack_once() {
    let others =
        |seeds| count_seed_nodes(&BTreeSet::from_iter(addrs(seeds)), &addrs("192.0.2.1:4000 [::]:4000"));
    assert_eq!(others("192.0.2.1:4000 127.0.0.1:4000"), 0);
    assert_eq!(others("192.0.2.2:4000 [2001:db8::2]:4000"), 1);
    assert_eq!(others("192.0.2.1:4000 192.0.2.2:4000 127.0.0.1:4001"), 2);
}
