//! Damages, empties and removes each file that restricts a node, which must keep refusing what it refused.

#![cfg(target_os = "linux")]

use std::fs;
use std::path::Path;

use crate::certificates::{certified, follow};
use crate::gateway::{Device, mqtt};
use crate::gateway_tls::{TlsDevice, follow_manual};
use crate::support::{NodeProcess, User};
use crate::typed::{ctl_prints, eventually_prints, prints};

const POLICY: &str = "[role.authority]\nadmin = 'operator'\n[everybody]\npublish = ['meter.#']\n";

/// The files of a gateway that admits only its users, and has revoked the certificate `anna.pem`.
const GATEWAY_FILES: [(&str, &str); 3] = [
    ("gateway.users_file", "users"),
    ("gateway.client_ca_file", "ca.pem"),
    ("gateway.client_crl_file", "revoked.pem"),
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Damaged,
    Emptied,
    Removed,
}

const FAULTS: [Fault; 3] = [Fault::Damaged, Fault::Emptied, Fault::Removed];

/// Runs `check` while the file at `path` has the fault, and then puts the file back.
fn with_fault(path: &Path, fault: Fault, check: impl FnOnce()) {
    eprintln!("{}: {fault:?}", path.display());
    let good = fs::read(path).unwrap();
    match fault {
        Fault::Damaged => fs::write(path, [&good[..good.len() / 3], &[0xff; 64]].concat()),
        Fault::Emptied => fs::write(path, ""),
        Fault::Removed => fs::remove_file(path),
    }
    .unwrap();
    check();
    fs::write(path, good).unwrap();
}

fn stop(user: &User, node: NodeProcess) {
    user.json(&["--node", &node.name, "stop"]);
    node.wait();
}

fn create_gateway_files(user: &User) {
    follow_manual(user, "-CAkey");
    follow_manual(user, "-gencrl");
    prints(user, "echo secret | macula_ctl user add bert --file users", 0, &[]);
}

/// Checks the restrictions that both tests give the default node.
fn assert_refuses(user: &User) {
    ctl_prints(user, "publish meter.hall 1", 0, &[]);
    ctl_prints(user, "publish door.front open", 6, &[]);
    assert_eq!(user.json(&["config", "get", "admin.remote"])["value"], "off");
    for login in [None, Some(("default", "secret"))] {
        assert_ne!(Device::connect(&mqtt(user, "node"), "device", login).1, 0, "{login:?}");
    }
    assert_ne!(TlsDevice::connect(user, "phone", "-cert anna.pem -key anna.key").1, 0);
    let addr = user.json(&["status"])["listen"][0].as_str().unwrap().to_owned();
    for node in ["stranger", "thief"] {
        assert_ne!(user.ctl(&["--node", node, "join", &addr]).code(), 0, "{node}");
    }
}

#[test]
#[ignore = "needs openssl"]
fn member_of_a_mesh_survives_the_loss_of_any_restricting_file_needs_openssl() {
    let user = User::new();
    let home = user.home();
    create_gateway_files(&user);
    let files = GATEWAY_FILES.map(|(key, file)| format!("{key} = '{file}'\n")).concat();
    let config = home.join("macula.toml");
    fs::write(&config, format!("gateway.mqtt = '127.0.0.1:0'\ngateway.anonymous = 'never'\n{files}"))
        .unwrap();
    let data = home.join("data");
    let options = ["--config", config.to_str().unwrap(), "--data-dir", data.to_str().unwrap()];

    let server = user.start("server", &[]);
    ctl_prints(&user, "--node server mesh create field", 0, &[]);
    let ticket = user.ctl(&["--node", "server", "invite", "--count", "2"]).stdout();
    stop(&user, user.start("thief", &["--join", ticket.trim()]));
    let node = user.start("node", &[&options[..], &["--join", ticket.trim()]].concat());
    ctl_prints(&user, "config set security.policy_from_mesh true admin.remote off --save", 0, &[]);
    fs::write(home.join("policy.toml"), POLICY).unwrap();
    ctl_prints(&user, "--node server authz deploy policy.toml --force", 0, &[]);
    ctl_prints(&user, "--node server cert revoke thief", 0, &[]);
    eventually_prints(&user, "publish door.front open", 6, &[]);
    eventually_prints(&user, "sites --cached", 0, &["revoked"]);
    // No peer may repair the node, or tell the thief of its revocation.
    stop(&user, server);
    stop(&user, node);
    let _others = ["stranger", "thief"].map(|name| user.start(name, &[]));

    let own = [
        "saved-config.json",
        "policy.deployed",
        "notices",
        "mesh/node.pem",
        "mesh/authorities.pem",
        "mesh/closed",
    ];
    let named = GATEWAY_FILES.map(|(_, file)| home.join(file));
    for path in own.map(|file| data.join(file)).into_iter().chain(named).chain([config.clone()]) {
        for fault in FAULTS {
            with_fault(&path, fault, || {
                if path == config && fault != Fault::Emptied {
                    let start = user.ctl(&[&["start", "--listen", "127.0.0.1:0"], &options[..]].concat());
                    return assert_eq!(start.code(), 2, "{}", start.stderr());
                }
                let node = user.start("node", &options);
                assert_refuses(&user);
                stop(&user, node);
            });
        }
    }
}

#[test]
#[ignore = "needs openssl"]
fn saved_setting_survives_the_loss_of_the_file_that_it_names_needs_openssl() {
    let user = User::new();
    let home = user.home();
    create_gateway_files(&user);
    fs::write(home.join("policy.toml"), POLICY).unwrap();
    let authority = home.join("authority");
    fs::create_dir(&authority).unwrap();
    follow("openssl req -x509", &authority);
    fs::write(authority.join("revoked.pem"), "").unwrap();
    let thief = certified(&user, "thief");
    fs::copy(thief.join("node.pem"), authority.join("node.pem")).unwrap();
    follow("-revoke", &authority);
    certified(&user, "node");
    // Only the saved values make a node verify its peers.
    let start = |name: &str| {
        let config = home.join(name).join("node.toml");
        fs::write(&config, "[quic]\ncert_file = 'node.pem'\nkey_file = 'node.key'\n").unwrap();
        user.start(name, &["--config", config.to_str().unwrap()])
    };

    let node = start("node");
    // The node falls back to this file if it forgets `gateway.users_file`.
    prints(&user, "echo secret | macula_ctl user add default", 0, &[]);
    let files = [
        ("security.policy_file", "policy.toml"),
        ("quic.ca_file", "node/authority.pem"),
        ("quic.crl_file", "node/revoked.pem"),
    ];
    let files = [files, GATEWAY_FILES].concat();
    let named: Vec<String> = files.iter().map(|(key, file)| format!("{key} ~/{file}")).collect();
    let others = "admin.remote off gateway.mqtt 127.0.0.1:0 gateway.anonymous never";
    ctl_prints(&user, &format!("config set --save {} {others}", named.join(" ")), 0, &[]);
    stop(&user, node);
    stop(&user, start("node"));
    let _others = [user.start("stranger", &[]), start("thief")];

    for (_, file) in files {
        for fault in FAULTS {
            with_fault(&home.join(file), fault, || {
                let node = start("node");
                assert_refuses(&user);
                // An empty users file is valid.
                if (file, fault) != ("users", Fault::Emptied) {
                    let health = user.ctl(&["health"]).stdout();
                    assert!(health.contains(file), "{health}");
                }
                stop(&user, node);
            });
        }
    }
}
