//! The commands that a new user tries first. The `docs` module runs the README itself.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::support::{User, alive};
use serde_json::json;

#[cfg(target_os = "linux")]
#[test]
fn two_nodes_meet_publish_and_call() {
    let user = User::new();
    let a = user.start("node", &[]);
    let b = user.start("b", &["--join", &a.addr()]);
    user.wait_for_members("node", 2);
    user.wait_for_members("b", 2);
    let members = user.json(&["members"]);
    assert!(alive(&members).contains(&b.id()));

    let mut sub = user.stream(
        &["--node", "b", "subscribe", "be.cortexiq.home.*", "-o", "ndjson"],
        "subscribed to be.cortexiq.home.*",
    );
    let published = user.json(&["publish", "be.cortexiq.home.kitchen", r#"{"foo":"bar"}"#]);
    let reached = json!({
        "peers": 1, "local": 0, "dropped": 0, "failed": 0, "unnamed": 0, "groups": 0, "unserved": 0,
        "by_trees": 0
    });
    assert_eq!(published, reached);
    let message = sub.json();
    assert_eq!(message["topic"], "be.cortexiq.home.kitchen");
    assert_eq!(message["payload"], json!({ "foo": "bar" }));
    assert_eq!(message["publisher"], a.id());
    let subscriptions = user.json(&["--node", "b", "subscriptions"]);
    assert_eq!(subscriptions[0]["pattern"], "be.cortexiq.home.*");

    let add = user.script("add.sh", "#!/bin/sh\nset -- $(tr -cs 0-9 ' ')\nexpr $1 + $2\n");
    let _serving = user.stream(
        &["--node", "b", "serve", "be.cortexiq.test.add", "--exec", add.to_str().unwrap()],
        "serving be.cortexiq.test.add",
    );
    let called = user.ctl(&["call", "be.cortexiq.test.add", r#"{"a":1,"b":2}"#]);
    assert_eq!((called.code(), called.stdout().trim()), (0, "3"), "{}", called.stderr());
    let registrations = user.json(&["--node", "b", "registrations"]);
    assert_eq!(registrations[0]["procedure"], "be.cortexiq.test.add");

    let table = user.ctl(&["routing-table"]);
    assert!(table.stdout().contains(&b.id()[..10]), "{}", table.stdout());
    assert_eq!(user.ctl(&["stop"]).code(), 0);
    assert_eq!(a.wait(), Some(0));
    user.wait_for_members("b", 1);
}

#[test]
fn running_node_joins_and_leaves() {
    let user = User::new();
    let a = user.start("a", &[]);
    let _b = user.start("b", &[]);
    let joined = user.json(&["--node", "b", "join", &a.addr()]);
    assert_eq!(joined["members"], 2);
    assert_eq!(joined["seed"], a.id());
    user.wait_for_members("a", 2);
    assert_eq!(user.ctl(&["--node", "b", "leave"]).code(), 0);
    user.wait_for_members("a", 1);
}

#[test]
fn node_is_selected_by_name_address_socket_or_context() {
    let user = User::new();
    let a = user.start("a", &[]);
    for choice in ["a".to_owned(), a.addr(), a.socket().display().to_string()] {
        assert_eq!(user.json(&["--node", &choice, "status"])["id"], a.id(), "{choice}");
    }
    let nobody = user.ctl(&["status"]);
    assert_eq!(nobody.code(), 3);
    assert!(nobody.stderr().contains("select one of these with --node: a"), "{}", nobody.stderr());
    assert_eq!(user.ctl(&["context", "set", "a"]).code(), 0);
    assert_eq!(user.json(&["status"])["name"], "a");
    assert_eq!(user.json(&["nodes"])[0]["name"], "a");
}

#[cfg(unix)]
#[test]
fn admin_socket_is_private() {
    use crate::support::mode;
    let user = User::new();
    let a = user.start("a", &[]);
    assert_eq!(mode(&a.socket()), 0o600);
    assert_eq!(mode(a.socket().parent().unwrap()), 0o700);
}

#[test]
fn errors_have_hints_and_exit_codes() {
    let user = User::new();
    let a = user.start("node", &[]);
    for (args, code, expected) in [
        (&["publish", "a..b", "x"][..], 2, "empty segment"),
        (&["subscribe", "a.b*"], 2, "b*"),
        (&["call", "nobody.home"], 4, "no node offers procedure"),
        (&["join", "nowhere"], 2, "nowhere"),
        (&["config", "get", "quic.idle_timout"], 4, "did you mean `quic.idle_timeout`"),
        (&["config", "set", "node.name", "x"], 2, "cannot be changed while the node runs"),
        (&["config", "set", "rpc.default_timeout", "never"], 2, "rpc.default_timeout"),
        (&["serve", "x.y", "--exec", "./missing.sh"], 2, "missing.sh"),
        (&["--node", "other", "status"], 3, "no node `other` is running"),
        (&["nonsense"], 2, "unrecognized subcommand"),
    ] {
        let outcome = user.ctl(args);
        assert_eq!(outcome.code(), code, "{args:?}: {}", outcome.stderr());
        assert!(outcome.stderr().contains(expected), "{args:?}: {}", outcome.stderr());
        assert_eq!(outcome.stdout(), "", "{args:?}");
    }
    let second = user.ctl(&["start", "--name", "node", "--listen", "127.0.0.1:0"]);
    assert_eq!(second.code(), 9, "{}", second.stderr());
    let taken = user.ctl(&["start", "--name", "c", "--listen", &a.addr()]);
    assert_eq!(taken.code(), 9, "{}", taken.stderr());
    assert!(taken.stderr().contains(&a.addr()), "{}", taken.stderr());
}

#[test]
fn configuration_and_log_level_change_at_run_time() {
    let user = User::new();
    let _node = user.start("node", &[]);
    assert_eq!(user.ctl(&["config", "set", "rpc.default_timeout", "250ms"]).code(), 0);
    assert_eq!(user.ctl(&["config", "get", "rpc.default_timeout"]).stdout().trim(), "\"250ms\"");
    assert_eq!(user.ctl(&["log", "debug"]).code(), 0);
    let entries = user.json(&["config", "list"]);
    let level = entries.as_array().unwrap().iter().find(|entry| entry["key"] == "log.level").unwrap();
    assert_eq!(level["value"], "debug");
    assert_eq!(level["source"], "changed at run time");
}

#[cfg(unix)]
#[test]
fn signals_stop_a_node_gracefully() {
    let user = User::new();
    let a = user.start("a", &[]);
    let b = user.start("b", &["--join", &a.addr()]);
    user.wait_for_members("a", 2);
    b.signal("TERM");
    assert_eq!(b.wait(), Some(0));
    let members =
        user.wait_for(&["--node", "a", "members", "--all"], "without b", |members| alive(members).len() == 1);
    assert!(members.to_string().contains("\"left\""), "the node left instead of dying: {members:#}");
}

#[cfg(target_os = "linux")]
#[test]
fn failing_program_is_a_handler_error() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let fails = user.script("fails.sh", "#!/bin/sh\necho no such room >&2\nexit 3\n");
    let _serving = user.stream(&["serve", "x.fails", "--exec", fails.to_str().unwrap()], "serving x.fails");
    let called = user.ctl(&["call", "x.fails"]);
    assert_eq!(called.code(), 7);
    assert!(called.stderr().contains("no such room"), "{}", called.stderr());
    let slow = user.script("slow.sh", "#!/bin/sh\nexec sleep 60\n");
    let _serving = user.stream(&["serve", "x.slow", "--exec", slow.to_str().unwrap()], "serving x.slow");
    assert_eq!(user.ctl(&["call", "x.slow", "--timeout", "300ms"]).code(), 5);
}

#[test]
fn dev_runs_a_mesh_and_prints_the_console_address() {
    let user = User::new();
    let mut command = user.command(&["dev", "--nodes", "3", "--alone"]);
    let mut dev = command.stderr(File::create(user.log("dev")).unwrap()).spawn().unwrap();
    let printed = user.wait_for_log("dev", "Ctrl-C");
    user.wait_for_members("dev1", 3);

    let link = printed.lines().find_map(|line| line.strip_prefix("web console: http://")).unwrap();
    let (addr, _code) = link.split_once("/#code=").unwrap();
    let mut browser = TcpStream::connect(addr).unwrap();
    write!(browser, "GET / HTTP/1.0\r\nHost: {addr}\r\n\r\n").unwrap();
    let mut status = String::new();
    BufReader::new(browser).read_line(&mut status).unwrap();
    assert_eq!(user.ctl(&["stop", "--all"]).code(), 0);
    assert!(dev.wait().unwrap().success());
    assert!(status.contains(" 200 "), "{status}");
}

#[test]
fn start_announces_the_node_before_its_log() {
    let user = User::new();
    let mut command = user.command(&["start", "--listen", "127.0.0.1:0"]);
    let mut node = command.stderr(File::create(user.log("node")).unwrap()).spawn().unwrap();
    let started = Instant::now();
    user.wait_for_log("node", " listens on ");
    let startup = started.elapsed();
    let log = user.wait_for_log("node", "node is up");
    node.kill().unwrap();
    node.wait().unwrap();
    // The log is held back for two seconds at most, which a loaded machine may exceed.
    assert!(log.starts_with("node `node` ") || startup >= Duration::from_secs(2), "{log}");
}

#[test]
fn help_topics_are_printed() {
    let user = User::new();
    let topic = user.ctl(&["help", "exit-codes"]);
    assert!(topic.code() == 0 && topic.stdout().starts_with("Exit codes:"), "{topic:?}");
    assert_eq!(user.ctl(&["help", "no-such-topic"]).code(), 2);
}
