//! A node's life from `start` to `restore`, with nothing but `macula_ctl`, so that it runs on every operating system.

use std::fs::{self, File};

use macula_testkit::blocking::wait_until;
use macula_testkit::mqtt::{Client, Options};
use macula_testkit::process::Process;
use macula_testkit::{TIMEOUT, reserve_addr};

use crate::support::User;

#[test]
fn data_survives_a_restart_a_kill_and_a_restore() {
    let user = User::with_relaxed_timing();
    let mqtt = reserve_addr().to_string();
    let node = user.start("node", &[]);
    let id = node.id();
    user.json(&["config", "set", "gateway.mqtt", &mqtt, "--save"]);
    user.json(&["log", "append", "orders", "first"]);

    let mut states = user.stream(&["subscribe", "lamp.state", "-o", "ndjson"], "subscribed");
    let mut lamp = Client::connect(&mqtt, "lamp", Options::PERSISTENT).unwrap();
    lamp.subscribe("lamp/set", 1).unwrap();
    assert!(lamp.publish("lamp/state", b"bright", false).unwrap());
    assert_eq!(states.json()["payload"], "bright");
    drop((states, lamp));
    user.json(&["publish", "lamp.set", "off", "--ack"]);

    user.json(&["restart"]);
    let mut lamp = Client::connect(&mqtt, "lamp", Options::PERSISTENT).unwrap();
    assert!(lamp.has_session);
    assert_eq!(lamp.receive().unwrap(), ("lamp/set".into(), "off".into()));
    user.json(&["log", "append", "orders", "second"]);

    node.kill();
    wait_until("the node is gone", || user.ctl(&["status"]).code() == 3);
    let node = user.start("node", &[]);
    let backup = user.home().join("node.backup");
    user.json(&["backup", backup.to_str().unwrap()]);
    user.json(&["stop"]);
    assert_eq!(node.wait(), Some(0));

    let heir = User::with_relaxed_timing();
    heir.json(&["restore", backup.to_str().unwrap(), "--alone"]);
    let restored = heir.start("node", &[]);
    assert_eq!(restored.id(), id);
    let entries = heir.json(&["log", "read", "orders"]);
    let payloads: Vec<_> = entries.as_array().unwrap().iter().map(|entry| &entry["payload"]).collect();
    assert_eq!(payloads, ["first", "second"]);
}

#[test]
fn node_is_found_by_name_address_and_socket() {
    let user = User::new();
    let socket = user.home().join("own.sock");
    let socket = socket.to_str().unwrap();
    let start = ["start", "--name", "edge", "--listen", "127.0.0.1:0", "-o", "ndjson"];
    let node = user.launch("edge", &start, &[("MACULA_ADMIN_SOCKET", socket)]);
    for selector in ["edge", &node.addr(), socket] {
        assert_eq!(user.json(&["--node", selector, "status"])["id"], node.id(), "{selector}");
    }
    assert_eq!(user.json(&["nodes"]).as_array().unwrap().len(), 1);
    user.json(&["context", "set", socket]);
    assert_eq!(user.json(&["status"])["name"], "edge");

    let mut second = user.command(&["start", "--name", "other", "--listen", "127.0.0.1:0"]);
    assert_eq!(second.env("MACULA_ADMIN_SOCKET", socket).output().unwrap().status.code(), Some(9));
    user.json(&["stop", "--all"]);
    assert_eq!(node.wait(), Some(0));
    assert!(!fs::exists(socket).unwrap());
}

#[test]
fn dev_mesh_runs_programs_and_cleans_up() {
    let user = User::with_relaxed_timing();
    let mut command = user.command(&["dev", "--nodes", "2", "--alone"]);
    let mut dev = Process::spawn(command.stderr(File::create(user.log("dev")).unwrap())).unwrap();
    let printed = user.wait_for_log("dev", "Ctrl-C");
    let data = printed.split("the nodes' data is in ").nth(1).unwrap().split(',').next().unwrap();
    user.wait_for_members("dev1", 2);

    let version = user.ctl(&["--version"]).stdout();
    let serve = ["--node", "dev1", "serve", "version", "--exec", user.program(), "--", "--version"];
    let _serving = user.stream(&serve, "serving");
    wait_until("the call is answered", || {
        user.ctl(&["--node", "dev2", "call", "version"]).stdout() == version
    });
    let locked =
        |argument| user.ctl(&["--node", "dev2", "lock", "run", "job", "--", user.program(), argument]);
    assert_eq!(locked("--version").stdout(), version);
    assert_eq!(locked("--no-such-option").code(), 2);

    user.json(&["stop", "--all"]);
    assert!(dev.wait(TIMEOUT).unwrap().success());
    assert!(!fs::exists(data).unwrap(), "{data} was left behind");
}
