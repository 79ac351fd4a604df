//! Shared state between real processes: all kinds, partitions and usage errors.

use macula_testkit::blocking::wait_until;
use serde_json::{Value, json};

use crate::support::{NodeProcess, User};

/// Starts a mesh of three nodes.
fn mesh(user: &User) -> [NodeProcess; 3] {
    let a = user.start("a", &[]);
    let b = user.start("b", &["--join", &a.addr()]);
    let c = user.start("c", &["--join", &a.addr()]);
    ["a", "b", "c"].iter().for_each(|name| user.wait_for_members(name, 3));
    [a, b, c]
}

/// Runs a `state` command that must succeed, and returns its output.
fn state(user: &User, node: &str, args: &[&str]) -> String {
    let outcome = user.ctl(&[&["--node", node, "state"], args].concat());
    assert_eq!(outcome.code(), 0, "{args:?}: {}", outcome.stderr());
    outcome.stdout().trim_end().to_owned()
}

/// Repeats a `state` command until it prints `expected`.
fn until(user: &User, node: &str, args: &[&str], expected: &str) {
    wait_until(&format!("{node} {args:?} {expected}"), || {
        let outcome = user.ctl(&[&["--node", node, "state"], args].concat());
        outcome.stdout().trim_end() == expected
    });
}

#[test]
fn changes_merge_after_a_partition() {
    let user = User::new();
    let nodes = mesh(&user);
    // Nodes need a moment to discover each other as replicas.
    wait_until("two other nodes have it on their disks", || {
        user.ctl(&["--node", "a", "state", "set", "greeting", "hello", "--keepers", "2"]).code() == 0
    });
    state(&user, "b", &["add", "present", "ada", "ben"]);
    assert_eq!(state(&user, "c", &["incr", "visits", "--by", "5"]), "5");
    until(&user, "c", &["get", "present"], "ada\nben");
    until(&user, "a", &["get", "visits"], "5");

    assert_eq!(user.ctl(&["--node", "c", "leave"]).code(), 0);
    for (node, plan) in [("c", "walk"), ("a", "swim")] {
        state(&user, node, &["set", "greeting", node]);
        state(&user, node, &["set", "plan", plan, "--kind", "mv"]);
        state(&user, node, &["incr", "visits"]);
        assert_eq!(
            state(&user, node, &["get", "visits"]),
            "6",
            "the partition hides the other side's change"
        );
    }
    state(&user, "a", &["remove", "present", "ada", "ben"]);
    state(&user, "c", &["add", "present", "ben"]);
    assert_eq!(user.ctl(&["--node", "c", "join", &nodes[0].addr()]).code(), 0);
    for node in ["a", "b", "c"] {
        until(&user, node, &["get", "greeting"], "a");
        until(&user, node, &["get", "plan"], "swim\nwalk");
        until(&user, node, &["get", "visits"], "7");
        until(&user, node, &["get", "present"], "ben");
    }
}

#[cfg(unix)]
#[test]
fn paused_node_catches_up() {
    let user = User::new();
    let nodes = mesh(&user);
    state(&user, "c", &["set", "room", "green", "--field", "colour"]);
    nodes[2].signal("STOP");
    state(&user, "a", &["set", "greeting", "hello"]);
    state(&user, "b", &["incr", "visits", "--by", "-2"]);
    nodes[2].signal("CONT");
    until(&user, "c", &["get", "greeting"], "hello");
    until(&user, "c", &["get", "visits"], "-2");
    until(&user, "a", &["get", "room", "--field", "colour"], "green");
}

#[test]
fn state_survives_killing_every_node() {
    let user = User::new();
    let nodes = mesh(&user);
    state(&user, "a", &["set", "greeting", "hello"]);
    state(&user, "a", &["incr", "visits"]);
    nodes.into_iter().for_each(NodeProcess::kill);
    let _a = user.start("a", &[]);
    assert_eq!(state(&user, "a", &["get", "greeting"]), "hello");
    assert_eq!(state(&user, "a", &["incr", "visits"]), "2");
}

#[test]
fn each_kind_is_changed_shown_watched_and_deleted() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let mut watch = user.stream(&["state", "watch", "room"], "watching room");
    for (line, reported) in [
        ("set room green --field colour", &["colour  green"][..]),
        ("add room ceiling desk --field lamps", &["lamps  + ceiling", "lamps  + desk"]),
        ("remove room desk --field lamps", &["lamps  - desk"]),
        ("incr room --field hall --field visits", &["hall/visits  1"]),
        ("delete room --field colour", &["colour  (nothing)"]),
    ] {
        state(&user, "node", &line.split(' ').collect::<Vec<_>>());
        reported.iter().for_each(|reported| assert_eq!(watch.line(), *reported, "{line}"));
    }

    state(&user, "node", &["set", "plan", "one", "--kind", "mv"]);
    state(&user, "node", &["set", "plan", "two"]);
    assert_eq!(state(&user, "node", &["get", "plan"]), "two", "the object keeps its kind");
    let all = user.json(&["state", "list"]);
    let kinds: Vec<_> = all.as_array().unwrap().iter().map(|row| (&row["name"], &row["kind"])).collect();
    assert_eq!(kinds, [(&json!("plan"), &json!("mv")), (&json!("room"), &json!("map"))]);
    assert_eq!(user.json(&["state", "get", "room", "--field", "lamps"])["elements"][0]["payload"], "ceiling");
    state(&user, "node", &["delete", "room"]);
    assert_eq!(user.ctl(&["state", "get", "room"]).code(), 4);
    assert_eq!(watch.line(), "hall/visits  (nothing)");
}

#[test]
fn binary_values_are_preserved_and_escaped() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let picture: Vec<u8> = (0..=255).cycle().take(60_000).collect();
    assert_eq!(user.ctl_with(&["state", "set", "picture", "-"], &picture).code(), 0);
    let mut raw = user.command(&["state", "get", "picture", "--raw"]);
    assert!(raw.output().unwrap().stdout == picture, "byte for byte");
    state(&user, "node", &["set", "bell", "\u{7}ding\u{1b}[2J"]);
    assert_eq!(state(&user, "node", &["get", "bell"]), "\\u{7}ding\\u{1b}[2J");
    assert_eq!(user.json(&["state", "get", "bell"])["payload"], "\u{7}ding\u{1b}[2J");
    let listed = state(&user, "node", &["list"]);
    assert!(listed.contains("(58 KiB)") && listed.contains("\\u{7}ding"), "{listed}");

    assert_eq!(user.ctl_with(&["state", "add", "present", "-"], b"ada\r\nben\r\nada\n").code(), 0);
    assert_eq!(state(&user, "node", &["get", "present"]), "ada\nben");
    state(&user, "node", &["set", "cold", "-3.5"]);
    assert_eq!(state(&user, "node", &["get", "cold"]), "-3.5");
}

#[test]
fn value_expires() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let mut watch = user.stream(&["state", "watch", "here", "-o", "ndjson"], "watching here");
    state(&user, "node", &["set", "here", "ada", "--for", "1s"]);
    assert_eq!(watch.json()["payload"], "ada");
    assert_eq!(watch.json(), json!({ "kind": "lww", "path": [], "gone": true }));
    assert_eq!(user.ctl(&["state", "get", "here"]).code(), 4);
    assert_eq!(user.json(&["state", "list"]), Value::Array(Vec::new()));
}

#[test]
fn mistakes_are_explained() {
    let user = User::new();
    let _node = user.start("node", &[]);
    state(&user, "node", &["set", "greeting", "hello"]);
    state(&user, "node", &["set", "room", "green", "--field", "colour"]);
    let long = "x".repeat(65_537);
    for (args, code, expected) in [
        (&["incr", "greeting"][..], 9, "`greeting` is a register (lww), not a counter"),
        (&["set", "greeting", "x", "--field", "colour"], 9, "not a map"),
        (&["add", "room", "x", "--field", "colour"], 9, "`colour` is a register (lww), not a set"),
        (&["get", "greting"], 4, "there is no shared state `greting`"),
        (&["delete", "greting"], 4, "there is no shared state `greting`"),
        (&["get", "room", "--field", "size"], 4, "there is no field `size` in `room`"),
        (&["set", "greeting", "-"], 2, "at most 65536"),
        (&["set", "a b", "x"], 2, "a b"),
        (&["set", "greeting", "x", "--realm", "acme"], 2, "not in realm `acme`"),
        (&["incr", "visits", "--by", "two"], 2, "two"),
    ] {
        let outcome = user.ctl_with(&[&["state"], args].concat(), long.as_bytes());
        assert_eq!(outcome.code(), code, "{args:?}: {}", outcome.stderr());
        assert!(outcome.stderr().contains(expected), "{args:?}: {}", outcome.stderr());
    }
    assert_eq!(state(&user, "node", &["get", "greeting"]), "hello", "failed commands changed nothing");
}

#[test]
fn stop_and_leave_warn_of_unreplicated_data() {
    let user = User::new();
    let keeper = user.start("keeper", &[]);
    let start =
        ["start", "--name", "reader", "--listen", "127.0.0.1:0", "-o", "ndjson", "--join", &keeper.addr()];
    let reader = user.launch("reader", &start, &[("MACULA_STATE_KEEP", "false")]);
    user.wait_for_members("keeper", 2);
    state(&user, "keeper", &["set", "greeting", "hello"]);

    let left = user.json(&["--node", "keeper", "leave"]);
    assert_eq!((&left["left"], &left["handover_failure"]["objects"]), (&json!(true), &json!(1)));

    assert_eq!(user.ctl(&["--node", "keeper", "join", &reader.addr()]).code(), 0);
    let stopped = user.ctl(&["--node", "keeper", "stop"]);
    assert_eq!(stopped.code(), 0);
    assert!(stopped.stderr().contains("warning: could not hand over 1 "), "{}", stopped.stderr());
    user.wait_for_log("keeper", "could not hand over 1 ");
}
