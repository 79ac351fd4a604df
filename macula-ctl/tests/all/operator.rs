//! Behaviour and messages that operators see when something goes wrong.

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use crate::support::{User, send_signal};
use macula_testkit::blocking::wait_until;
#[cfg(unix)]
use rustix::io::ioctl_fionbio;
use serde_json::{Value, json};

#[cfg(unix)]
#[test]
fn hung_node_is_reported_and_hides_no_others() {
    let user = User::new();
    let _a = user.start("a", &[]);
    let b = user.start("b", &[]);
    b.signal("STOP");
    let started = Instant::now();
    let nodes = user.json(&["nodes"]);
    let states: Vec<_> = nodes.as_array().unwrap().iter().map(|row| (&row["name"], &row["state"])).collect();
    assert_eq!(states, [(&json!("a"), &json!("running")), (&json!("b"), &json!("not answering"))]);
    assert_eq!(nodes[1]["pid"], b.pid());
    let status = user.ctl(&["--node", "b", "status"]);
    assert_eq!(status.code(), 3, "{}", status.stderr());
    assert!(status.stderr().contains("does not answer"), "{}", status.stderr());
    assert!(status.stderr().contains("kill -CONT"), "{}", status.stderr());
    let later = "it may still carry out the request";
    assert!(!status.stderr().contains(later), "{}", status.stderr());
    let set = user.ctl(&["--node", "b", "tags", "set", "late=yes"]);
    assert!(set.code() == 3 && set.stderr().contains(later), "{}", set.stderr());
    assert!(started.elapsed() < Duration::from_secs(30), "{:?}", started.elapsed());
    b.signal("CONT");
    let done = json!([{ "name": "late", "value": "yes" }]);
    user.wait_for(&["--node", "b", "tags", "list"], "the delayed change", |tags| *tags == done);
    assert_eq!(user.json(&["--node", "b", "status"])["name"], "b");
}

#[test]
fn start_takes_name_instead_of_node() {
    let user = User::new();
    for args in [&["--node", "zz", "start"][..], &["start", "-n", "zz"]] {
        let start = user.ctl(args);
        assert_eq!(start.code(), 2, "{args:?}: {}", start.stderr());
        assert!(start.stderr().contains("`start --name NAME` to name a new one"), "{}", start.stderr());
    }
    assert!(!user.ctl(&["start", "--help"]).stdout().contains("--node"));
    assert!(user.ctl(&["stop", "--help"]).stdout().contains("--node"));
    // `MACULA_NODE` may be set for other commands.
    let args = ["start", "--listen", "127.0.0.1:0", "-o", "ndjson"];
    let _node = user.launch("node", &args, &[("MACULA_NODE", "zz")]);
    assert_eq!(user.json(&["status"])["name"], "node");
    assert!(
        user.command(&["status"]).env("MACULA_NODE", "").status().unwrap().success(),
        "an empty MACULA_NODE is ignored"
    );
}

#[test]
fn local_commands_reject_the_node_option() {
    let user = User::new();
    for (args, expected) in [
        (&["--node", "a", "nodes"][..], "`nodes` lists all"),
        (&["dev", "--node", "a"], "`dev` starts nodes of its own"),
        (&["--node", "a", "context", "show"], "`context set NAME`"),
        (&["-n", "a", "completions", "bash"], "does not contact a node"),
        (&["-n", "a", "bench", "lookup", "--alone"], "already select the mesh"),
    ] {
        let refused = user.ctl(args);
        assert_eq!((refused.code(), refused.stdout()), (2, String::new()), "{args:?}: {}", refused.stderr());
        assert!(refused.stderr().contains(expected), "{args:?}: {}", refused.stderr());
    }
    let nodes = user.command(&["nodes", "-o", "json"]).env("MACULA_NODE", "a").output().unwrap();
    assert!(nodes.status.success(), "MACULA_NODE is ignored");
}

#[test]
fn first_start_is_quiet_and_a_lost_key_warns() {
    let user = User::new();
    let node = user.start("node", &[]);
    assert_eq!(user.ctl(&["log", "append", "orders", "one chair"]).code(), 0);
    assert_eq!((user.ctl(&["stop"]).code(), node.wait()), (0, Some(0)));
    let key = user.home().join(".local/state").join("macula").join("node").join("node.key");
    let first = user.wait_for_log("node", "created a new identity");
    assert!(first.contains(key.to_str().unwrap()), "{first}");
    assert!(!first.contains("WARN") && !first.contains("ERROR"), "{first}");
    std::fs::remove_file(&key).unwrap();
    let _node = user.start("node", &[]);
    let second = user.wait_for_log("node", "its key file is missing");
    assert!(second.contains("WARN"), "{second}");
}

#[test]
fn join_failure_is_explained() {
    let user = User::new();
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let silent = silent.local_addr().unwrap().to_string();
    let _a = user.start("a", &["--join", &silent, "--join", "[::1]:4000"]);
    let waits = |status: &Value| status["join_failure"].as_str().is_some_and(|why| why.contains(&silent));
    user.wait_for(&["--node", "a", "status"], "said", waits);
    let shown = user.ctl(&["--node", "a", "status"]).stdout();
    assert!(shown.contains("alone; keeps trying to join. Last failure: no connection to"), "{shown}");
    let other = user.ctl(&["--node", "a", "join", "[::1]:4000"]);
    assert_eq!(other.code(), 10, "{}", other.stderr());
    assert!(
        other.stderr().contains("IPv6 addresses cannot be reached from 127.0.0.1:"),
        "{}",
        other.stderr()
    );
    assert!(other.stderr().contains("--listen [::]:PORT"), "{}", other.stderr());
}

#[test]
fn node_that_is_its_own_seed_logs_it_once() {
    let user = User::new();
    let node = user.start("node", &[]);
    assert_eq!(user.ctl(&["seeds", "add", &node.addr()]).code(), 0);
    let lines = |what: &str| {
        let log = std::fs::read_to_string(user.log("node")).unwrap();
        log.lines().filter(|line| line.contains(what)).count()
    };
    wait_until("the message is logged", || lines("this node is its own seed") > 0);
    // The seed is retried within seconds.
    let up = user.json(&["status"])["uptime_s"].as_u64().unwrap();
    user.wait_for(&["status"], "6 s more uptime", |status| status["uptime_s"].as_u64() >= Some(up + 6));
    assert_eq!((lines("this node is its own seed"), lines("could not join")), (1, 0));
}

#[cfg(target_os = "linux")]
#[test]
fn long_call_waits_while_the_node_is_alive() {
    let user = User::new();
    let _node = user.start("node", &[]);
    // Longer than it takes to detect a hung node.
    let slow = user.script("slow.sh", "#!/bin/sh\nsleep 7\necho 42\n");
    let _serving = user.stream(&["serve", "x.slow", "--exec", slow.to_str().unwrap()], "serving x.slow");
    let called = user.ctl(&["call", "x.slow", "--timeout", "50s"]);
    assert_eq!((called.code(), called.stdout().trim()), (0, "42"), "{}", called.stderr());
}

#[cfg(target_os = "linux")]
#[test]
fn control_characters_never_reach_the_terminal() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let evil = "red\u{1b}[31m\r\u{9b}2J\tend\nnext";
    let mut table = user.stream(&["subscribe", "a.b", "--count", "1"], "subscribed");
    let mut exact = user.stream(&["subscribe", "a.b", "--count", "1", "-o", "ndjson"], "subscribed");
    assert_eq!(user.ctl(&["publish", "a.b", evil]).code(), 0);
    assert_eq!(table.line(), "a.b  red\\u{1b}[31m\\r\\u{9b}2J\tend\\nnext");
    assert_eq!(exact.json()["payload"], evil);

    let echo = user.script("echo.sh", "#!/bin/sh\ncat\n");
    let _serving = user.stream(&["serve", "x.echo", "--exec", echo.to_str().unwrap()], "serving");
    assert_eq!(user.ctl(&["call", "x.echo", evil]).stdout(), "red\\u{1b}[31m\\r\\u{9b}2J\tend\nnext\n");
    assert_eq!(user.ctl(&["call", "x.echo", evil, "--raw"]).stdout(), evil);
    assert_eq!(user.json(&["call", "x.echo", evil])["payload"], evil);
    assert_eq!(user.ctl(&["call", "x.echo", evil, "--raw", "-o", "json"]).code(), 2);

    let fails = user.script("fails.sh", "#!/bin/sh\nprintf '\\033]0;pwned\\007' >&2\nexit 1\n");
    let _serving = user.stream(&["serve", "x.fails", "--exec", fails.to_str().unwrap()], "serving");
    let called = user.ctl(&["call", "x.fails"]);
    assert!(called.stderr().contains("\\u{1b}]0;pwned\\u{7}"), "{}", called.stderr());
    assert!(!called.stderr().contains('\u{1b}'), "{:?}", called.stderr());
}

#[cfg(target_os = "linux")]
#[test]
fn binary_results_are_written_unchanged() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let bytes = user.script("bytes.sh", "#!/bin/sh\nprintf '\\000\\377\\033x'\n");
    let _serving = user.stream(&["serve", "x.bytes", "--exec", bytes.to_str().unwrap()], "serving");
    let raw = user.command(&["call", "x.bytes", "--raw"]).output().unwrap();
    assert_eq!(raw.stdout, b"\x00\xff\x1bx", "{:?}", raw.stderr);
}

#[cfg(unix)]
#[test]
fn dev_nodes_stop_singly_or_together_on_a_signal() {
    let user = User::new();
    let mut dev = user.command(&["dev", "--nodes", "12", "-o", "ndjson"]).spawn().unwrap();
    wait_until("all nodes are running", || user.json(&["nodes"]).as_array().unwrap().len() == 12);
    assert_eq!(user.ctl(&["--node", "dev2", "stop"]).code(), 0);
    assert_eq!(user.json(&["nodes"]).as_array().unwrap().len(), 11, "the other nodes keep running");
    let mut second = user.command(&["dev", "--nodes", "2", "--alone", "-o", "ndjson"]).spawn().unwrap();
    wait_until("a second `dev` is running", || user.json(&["nodes"]).as_array().unwrap().len() == 13);
    assert_eq!(user.ctl(&["stop", "dev2", "dev13"]).code(), 0);
    assert!(second.wait().unwrap().success());
    send_signal("TERM", dev.id());
    let ended = Instant::now();
    wait_until("the process has ended", || dev.try_wait().unwrap().is_some());
    assert!(ended.elapsed() < Duration::from_secs(30), "{:?}", ended.elapsed());
    let printed = dev.wait_with_output().unwrap();
    assert!(printed.status.success());
    let printed = String::from_utf8_lossy(&printed.stderr).into_owned();
    assert!(printed.contains("stopping 11 nodes"), "{printed}");
}

#[test]
fn nodes_are_stopped_by_name_or_all_at_once() {
    let user = User::new();
    let [a, b, c] = ["a", "b", "c"].map(|name| user.start(name, &[]));
    let mut dev = user.command(&["dev", "--nodes", "2", "-o", "ndjson"]).spawn().unwrap();
    wait_until("all nodes are running", || user.json(&["nodes"]).as_array().unwrap().len() == 5);
    assert_eq!(user.ctl(&["stop", "a", "nosuch"]).code(), 3);
    assert_eq!(user.json(&["nodes"]).as_array().unwrap().len(), 5, "a mistyped name stops no node");
    assert_eq!(user.ctl(&["--node", "a", "stop", "b"]).code(), 2);
    let stopped = user.ctl(&["stop", "b", &a.addr()]);
    assert_eq!((stopped.code(), a.wait(), b.wait()), (0, Some(0), Some(0)), "{}", stopped.stderr());
    let stopped = user.json(&["stop", "--all"]);
    let names: Vec<_> = stopped.as_array().unwrap().iter().map(|node| &node["node"]).collect();
    assert_eq!(names, ["c", "dev1", "dev2"]);
    assert_eq!((c.wait(), dev.wait().unwrap().code()), (Some(0), Some(0)));
    assert!(user.ctl(&["stop", "--all"]).stderr().contains("no node is running"));
}

#[test]
fn context_is_validated_on_save_and_named_on_failure() {
    let user = User::new();
    let shown = |user: &User| user.json(&["context", "show"]);
    assert_eq!(shown(&user), json!({ "node": "node", "source": "default" }));
    assert!(user.ctl(&["context", "show"]).stderr().contains("`node`"));
    for wrong in ["../../etc", "two words", "..", "host:port"] {
        let set = user.ctl(&["context", "set", wrong]);
        assert_eq!(set.code(), 2, "{wrong}: {}", set.stderr());
    }
    let set = user.ctl(&["context", "set", "nosuch"]);
    assert_eq!(set.code(), 0, "{}", set.stderr());
    assert!(set.stderr().contains("no node `nosuch` is running"), "{}", set.stderr());
    assert_eq!(shown(&user), json!({ "node": "nosuch", "source": "saved" }));
    let status = user.ctl(&["status"]);
    assert_eq!(status.code(), 3);
    assert!(status.stderr().contains("context set"), "{}", status.stderr());
    assert_eq!(user.ctl(&["context", "clear"]).code(), 0);
    assert!(!user.ctl(&["status"]).stderr().contains("context set"));
}

#[cfg(target_os = "linux")]
#[test]
fn failed_start_reports_cause_and_fix() {
    let user = User::new();
    let a = user.start("a", &[]);
    let shared = user.home().join("shared");
    let shared = shared.to_str().unwrap();
    let _b = user.start("b", &["--data-dir", shared]);
    let file = user.script("file", "");
    let file = file.to_str().unwrap();
    let any = "127.0.0.1:0";
    for (args, code, expected, hints) in [
        (&["--name", "c", "--listen", &a.addr()][..], 9, "taken", "--listen"),
        (&["--name", "c", "--listen", any, "--data-dir", shared], 9, "in use", "--data-dir"),
        (&["--name", "a", "--listen", any], 9, "in use", "--node a status"),
        (
            &["--name", "c", "--listen", any, "--data-dir", file],
            1,
            file,
            "a file is where the directory should be",
        ),
        (&["--name", "bad name", "--listen", any], 2, "--name \"bad name\"", "reference/configuration.md"),
        (&["--name", "c", "--listen", any, "--join", "foo"], 2, "--join", "reference/configuration.md"),
    ] {
        let outcome = user.ctl(&[&["start"], args].concat());
        assert_eq!(outcome.code(), code, "{args:?}: {}", outcome.stderr());
        let printed = outcome.stderr();
        let (error, hint) = printed.split_once("  try: ").unwrap_or_else(|| panic!("{args:?}: {printed}"));
        assert!(error.contains(expected), "{args:?}: {printed}");
        assert!(hint.contains(hints), "{args:?}: {printed}");
        assert!(!printed.contains("program:"), "{args:?}: {printed}");
    }
}

#[test]
fn json_configuration_has_typed_values() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let value = |key: &str| user.json(&["config", "get", key])["value"].clone();
    assert_eq!(value("rpc.default_timeout"), "5s");
    assert_eq!(value("node.name"), "node");
    assert_eq!(value("bootstrap.seeds"), json!([]));
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let silent = silent.local_addr().unwrap().to_string();
    assert_eq!(user.ctl(&["seeds", "add", &silent]).code(), 0);
    let seeds = user.json(&["config", "get", "bootstrap.seeds"]);
    assert_eq!((&seeds["value"], &seeds["source"]), (&json!([silent]), &json!("changed at run time")));
    let entries = user.json(&["config", "list"]);
    let values: Vec<_> = entries.as_array().unwrap().iter().map(|entry| &entry["value"]).collect();
    assert!(values.iter().any(|value| value.is_number()) && values.contains(&&Value::Null));
    assert_eq!(user.ctl(&["config", "get", "rpc.default_timeout"]).stdout(), "\"5s\"\n");
    for (args, code, expected) in [
        (&["metrics", "-o", "json"][..], 2, "text format"),
        (&["config", "get", "no.key"], 4, "error: unknown key `no.key`"),
        (&["publish", "a.b", "x", "--realm", "NO PE"], 2, "realms look like"),
        (&["call", "a.b", "--timeout", "0s"], 2, "duration"),
        (&["call", "a.b", "--timeout", "1h"], 4, "no node offers"),
        (&["seeds", "add", &silent], 0, "is a seed"),
        (&["seeds", "remove", &silent], 0, "is no longer a seed"),
    ] {
        let outcome = user.ctl(args);
        assert_eq!(outcome.code(), code, "{args:?}: {}", outcome.stderr());
        assert!(outcome.stderr().contains(expected), "{args:?}: {}", outcome.stderr());
    }
}

#[test]
fn node_does_not_join_itself() {
    let user = User::new();
    let a = user.start("a", &[]);
    let itself = |user: &User| {
        let joined = user.ctl(&["--node", "a", "join", &a.addr()]);
        assert_eq!(joined.code(), 2, "{}", joined.stderr());
        assert!(joined.stderr().contains("itself"), "{}", joined.stderr());
    };
    itself(&user);
    let _b = user.start("b", &["--join", &a.addr()]);
    user.wait_for_members("a", 2);
    itself(&user);
}

#[cfg(target_os = "linux")]
#[test]
fn provider_crash_differs_from_a_missing_node() {
    let user = User::new();
    let a = user.start("a", &[]);
    let b = user.start("b", &["--join", &a.addr()]);
    user.wait_for_members("a", 2);
    let ran = user.home().join("ran");
    let text = format!("#!/bin/sh\ntouch {}\nsleep 1000\n", ran.display());
    let slow = user.script("slow.sh", &text);
    let serve = ["--node", "b", "serve", "x.slow", "--exec", slow.to_str().unwrap()];
    let _serving = user.stream(&serve, "serving x.slow");
    let calling = user.command(&["--node", "a", "call", "x.slow", "--timeout", "50s"]).spawn().unwrap();
    wait_until("the program runs", || ran.exists());
    b.kill();
    let called = calling.wait_with_output().unwrap();
    let printed = String::from_utf8_lossy(&called.stderr);
    assert_eq!(called.status.code(), Some(10), "{printed}");
    assert!(printed.contains("the handler may have run"), "{printed}");
}

#[test]
fn errors_are_printed_once_with_their_exit_code() {
    let user = User::new();
    let other = user.start("other", &["--realm", "another"]);
    let _node = user.start("node", &[]);
    let addr = other.addr();
    let said_once = format!("no connection to {addr}: no realm in common");
    let bad_end = "b".repeat(52);
    for (args, code, part) in [
        (&["join", addr.as_str()][..], 10, said_once.as_str()),
        (&["lookup", &bad_end], 2, "an id ends with `a` or `q`"),
        (&["lookup", "short"], 2, "52 characters a-z, 2-7"),
        (&["lookup"], 2, "<KEY|--topic <TOPIC>|--procedure <PROCEDURE>>"),
        (&["lookup", "--topic", "a.b", "--procedure", "a.b"], 2, "cannot be used with"),
        (&["config", "set", "routing.k", "7"], 2, "cannot be changed while the node runs"),
        (&["dev", "--nodes", "1", "--log-level", "zzz"], 2, "--log-level \"zzz\": expected a level"),
        (&["log", "read", "x", "--from", "-1"], 2, "invalid value '-1'"),
        (&["tags", "set", "a=1", "a=2"], 0, "`a` is given twice"),
    ] {
        let outcome = user.ctl(args);
        assert_eq!(outcome.code(), code, "{args:?}: {}", outcome.stderr());
        assert!(outcome.stderr().contains(part), "{args:?}: {}", outcome.stderr());
    }
}

#[test]
fn save_failure_and_multi_seed_join_are_logged_once() {
    let user = User::new();
    let a = user.start("a", &[]);
    let b = user.start("b", &["--join", &a.addr()]);
    user.wait_for_members("a", 2);
    user.wait_for_members("b", 2);
    let data = user.home().join("data");
    let in_the_way = data.join("peers.json");
    std::fs::create_dir_all(&in_the_way).unwrap();
    let c = ["--data-dir", data.to_str().unwrap(), "--join", &a.addr(), "--join", &b.addr()];
    let _c = user.start("c", &c);
    user.wait_for_members("c", 3);
    let lines = |what: &str| {
        let log = std::fs::read_to_string(user.log("c")).unwrap();
        log.lines().filter(|line| line.contains(what)).map(str::to_owned).collect::<Vec<_>>()
    };
    wait_until("the failure is logged", || !lines("could not be saved").is_empty());
    // Each change triggers a save within a second.
    let mut change = 0;
    let until_up = |seconds: u64| {
        user.wait_for(&["--node", "c", "status"], "up", |status| status["uptime_s"].as_u64() >= Some(seconds))
    };
    let up = until_up(0)["uptime_s"].as_u64().unwrap();
    for n in 1..=4 {
        change += 1;
        assert_eq!(user.ctl(&["--node", "a", "tags", "set", &format!("n={change}")]).code(), 0);
        until_up(up + n);
    }
    std::fs::remove_dir(&in_the_way).unwrap();
    wait_until("the file is saved", || {
        change += 1;
        user.ctl(&["--node", "a", "tags", "set", &format!("n={change}")]);
        in_the_way.is_file()
    });
    wait_until("the recovery is logged", || !lines("saved after earlier failures").is_empty());
    let warned = lines("could not be saved");
    assert!(warned.len() == 1 && warned[0].contains(in_the_way.to_str().unwrap()), "{warned:#?}");
    let joined = lines("joined");
    assert_eq!(joined.len(), 1, "{joined:#?}");
}

#[test]
fn voter_reports_a_deleted_data_directory() {
    let user = User::new();
    let _a = user.start("a", &[]);
    user.json(&["--node", "a", "log", "append", "orders", "one chair"]);
    std::fs::remove_dir_all(user.home().join(".local/state/macula/a")).unwrap();
    user.wait_for(&["--node", "a", "status"], "unhealthy", |status| {
        status["health"].to_string().contains("groups.redb was deleted")
    });
}

#[test]
fn damaged_store_is_reported_without_a_panic() {
    let user = User::new();
    let node = user.start("node", &[]);
    user.json(&["log", "append", "orders", "one chair"]);
    assert_eq!((user.ctl(&["stop"]).code(), node.wait()), (0, Some(0)));
    let tables = user.home().join(".local/state/macula/node/groups.redb");
    let mut pages = std::fs::read(&tables).unwrap();
    pages[4_096..].fill(0);
    std::fs::write(&tables, pages).unwrap();
    let _node = user.start("node", &[]);
    let log = user.wait_for_log("node", "the store is damaged");
    assert!(!log.contains("panicked"), "{log}");
}

#[cfg(target_os = "linux")]
#[test]
fn unread_log_does_not_block_the_node() {
    let user = User::new();
    let (mut log, mut unread) = std::io::pipe().unwrap();
    ioctl_fionbio(&unread, true).unwrap();
    while unread.write_all(&[b'\n'; 4_096]).is_ok() {}
    ioctl_fionbio(&unread, false).unwrap();
    let start = user.command(&["start", "--name", "node", "--listen", "127.0.0.1:0", "-o", "ndjson"]);
    let node = user.launched_with(unread, "node", start);
    assert_eq!(user.json(&["status"])["health"], "healthy");
    let reading = std::thread::spawn(move || {
        let mut printed = String::new();
        log.read_to_string(&mut printed).unwrap();
        printed
    });
    assert_eq!(user.ctl(&["stop"]).code(), 0);
    assert_eq!(node.wait(), Some(0));
    let printed = reading.join().unwrap();
    assert!(printed.contains("created a new identity"), "{}", printed.trim());
}

#[cfg(unix)]
#[test]
fn deleted_admin_socket_is_recreated() {
    let user = User::new();
    let node = user.start("node", &[]);
    // systemd does this when the user's last session ends.
    std::fs::remove_dir_all(user.home().join("run")).unwrap();
    wait_until("the node is reachable again", || user.ctl(&["--node", "node", "status"]).code() == 0);
    let log = user.wait_for_log("node", "deleted the admin socket");
    assert_eq!(log.matches("deleted the admin socket").count(), 1, "{log}");
    let socket = node.socket();
    assert_eq!(user.ctl(&["stop"]).code(), 0);
    assert_eq!(node.wait(), Some(0));
    assert!(!socket.exists());
}

#[test]
fn missing_founder_is_explained() {
    let user = User::new();
    let first = user.start("first", &[]);
    let _node = user.start("node", &["--join", &first.addr()]);
    first.kill();
    let lock = ["--node", "node", "lock", "run", "inventory", "--", "true"];
    let _waits = user.stream(&lock, "platform.founders");
    user.wait_for(&["--node", "node", "status"], "the problem in its health", |status| {
        status["health"].to_string().contains("platform.founders")
    });
}
