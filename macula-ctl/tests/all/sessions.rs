//! Nodes and commands across login sessions, closed terminals and resource limits.

#![cfg(target_os = "linux")]

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::process::Stdio;
use std::time::{Duration, Instant};

use crate::support::{NodeProcess, User, send_signal};
use macula_testkit::blocking::wait_until;
use serde_json::{Value, json};

const START: [&str; 6] = ["start", "--listen", "127.0.0.1:0", "-o", "ndjson", "--name"];

/// Starts a node with these environment variables unset.
fn start_without(user: &User, name: &str, variables: &[&str]) -> NodeProcess {
    let mut start = user.command(&[&START[..], &[name]].concat());
    start.arg("--data-dir").arg(user.home().join(name));
    variables.iter().for_each(|variable| _ = start.env_remove(variable));
    user.launched(name, start)
}

#[test]
fn node_is_found_from_any_session() {
    let user = User::new();
    let sessions: [&[&str]; 3] = [&[], &["XDG_RUNTIME_DIR"], &["XDG_RUNTIME_DIR", "HOME"]];
    let names = ["login", "service", "bare"];
    let nodes: Vec<_> =
        names.iter().zip(sessions).map(|(name, without)| start_without(&user, name, without)).collect();
    for without in [sessions[0], sessions[1]] {
        let ask = |args: &[&str]| {
            let mut command = user.command(&[args, &["-o", "json"]].concat());
            without.iter().for_each(|variable| _ = command.env_remove(variable));
            let printed = command.output().unwrap();
            serde_json::from_slice::<Value>(&printed.stdout)
                .unwrap_or_else(|_| panic!("{args:?}: {printed:?}"))
        };
        for (name, node) in names.iter().zip(&nodes) {
            assert_eq!(ask(&["--node", name, "status"])["id"], node.id(), "{name} without {without:?}");
        }
        let listed = ask(&["nodes"]);
        let listed: Vec<_> = listed.as_array().unwrap().iter().map(|row| row["name"].clone()).collect();
        assert_eq!(listed, ["bare", "login", "service"], "each node is listed once");
    }
    drop(nodes);
    let refused = user.ctl(&["--node", "service", "status"]);
    assert_eq!(refused.code(), 3, "a stale socket is not a running node: {}", refused.stderr());
    let _again = start_without(&user, "service", &[]);
    assert_eq!(user.json(&["--node", "service", "status"])["name"], "service");
}

#[test]
fn nodes_with_custom_sockets_are_listed() {
    let user = User::new();
    let start = |name: &str| {
        let data = user.home().join(name);
        let mut start = user.command(&[&START[..], &["edge"]].concat());
        start.env_remove("HOME").env("MACULA_ADMIN_SOCKET", data.join("s")).env("MACULA_NODE_DATA_DIR", data);
        user.launched(name, start)
    };
    let nodes = [start("one"), start("two")];
    let listed = user.json(&["nodes"]);
    let listed: Vec<_> = listed.as_array().unwrap().iter().map(|row| (&row["name"], &row["id"])).collect();
    assert_eq!(listed, [(&json!("edge"), &json!(nodes[0].id())), (&json!("edge-2"), &json!(nodes[1].id()))]);
    assert_eq!(user.json(&["--node", "edge-2", "status"])["id"], nodes[1].id());
    let usual = user.start("edge", &[]);
    let listed = user.json(&["nodes"]);
    assert_eq!((&listed[0]["name"], &listed[0]["id"]), (&json!("edge"), &json!(usual.id())));
    assert_eq!(listed[1]["name"], listed[1]["socket"], "only the socket path selects this node");
    for node in listed.as_array().unwrap() {
        assert_eq!(user.json(&["--node", node["name"].as_str().unwrap(), "status"])["id"], node["id"]);
    }

    let mut near = user.command(&[&START[..], &["near"]].concat());
    near.current_dir(user.home()).env("MACULA_ADMIN_SOCKET", "n.sock");
    let near = user.launched("near", near);
    assert_eq!(user.json(&["--node", near.socket().to_str().unwrap(), "status"])["id"], near.id());
}

#[test]
fn socket_path_may_have_the_maximum_length() {
    let user = User::new();
    let path = |bytes: usize| {
        let room = bytes - user.home().as_os_str().len() - 1;
        user.home().join("s".repeat(room)).display().to_string()
    };
    let start = [&START[..], &["a"]].concat();
    let _node = user.launch("a", &start, &[("MACULA_ADMIN_SOCKET", &path(107))]);
    assert_eq!(user.json(&["--node", "a", "status"])["name"], "a", "the name also selects it");
    assert_eq!(user.json(&["nodes"])[0]["name"], "a");
    let too_long =
        user.command(&[&START[..], &["b"]].concat()).env("MACULA_ADMIN_SOCKET", path(108)).output();
    let printed = String::from_utf8(too_long.unwrap().stderr).unwrap();
    assert!(printed.contains("108 bytes") && printed.contains("`admin.socket`"), "{printed}");
}

#[test]
fn hangup_stops_commands_unless_ignored() {
    let user = User::new();
    let node = user.launched(
        "node",
        user.command_by(&["env", "--default-signal=HUP"], &[&START[..], &["node"]].concat()),
    );
    let ran = user.home().join("ran");
    let ended = user.home().join("ended");
    let text = format!("#!/bin/sh\ntouch {}\nsleep 2\ntouch {}\n", ran.display(), ended.display());
    let job = user.script("job.sh", &text);
    let serve = ["serve", "x.job", "--exec", job.to_str().unwrap()];
    let serving = user.streamed(user.command_by(&["env", "--default-signal=HUP"], &serve), "serving");
    // Ignore signals like `nohup` or a background job in a script.
    let deaf = user.command_by(&["env", "--ignore-signal=HUP,INT,QUIT"], &["subscribe", "a.b"]);
    let staying = user.streamed(deaf, "subscribed");
    let mut calling = user.command(&["call", "x.job", "--timeout", "30s"]).spawn().unwrap();
    wait_until("the program runs", || ran.exists());
    let started = Instant::now();
    ["HUP", "INT", "QUIT"].iter().for_each(|signal| staying.signal(signal));
    serving.signal("HUP");
    assert_eq!(serving.wait(), Some(0));
    assert_eq!(calling.wait().unwrap().code(), Some(10), "the call fails");
    wait_until("the program would have finished", || started.elapsed() > Duration::from_secs(3));
    assert!(!ended.exists(), "the program was killed");
    assert_eq!(user.json(&["subscriptions"])[0]["pattern"], "a.b", "ignored signals stay ignored");
    node.signal("HUP");
    assert_eq!(node.wait(), Some(0));
    assert_eq!(staying.wait(), Some(3));
}

#[test]
fn background_service_does_not_delay_the_result() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let script = user.script("restart.sh", "#!/bin/sh\nsleep 1000 &\necho restarted\n");
    let serve = ["serve", "x.restart", "--stream", "--exec", script.to_str().unwrap()];
    let serving = user.stream(&serve, "serving");
    for way in [&[][..], &["--stream"]] {
        let started = Instant::now();
        let called = user.ctl(&[&["call", "x.restart", "--timeout", "50s"], way].concat());
        assert_eq!((called.code(), called.stdout().trim()), (0, "restarted"), "{}", called.stderr());
        assert!(started.elapsed() < Duration::from_secs(20), "{:?}", started.elapsed());
    }
    serving.signal("TERM");
    let (_, printed) = serving.end();
    assert_eq!(printed.matches("killed what the program left running").count(), 1, "{printed}");

    // Output that is piped through another process arrives in full.
    let through = user.script("tee.sh", "#!/bin/bash\nexec > >(cat)\necho all\n");
    let _serving = user.stream(&["serve", "x.tee", "--exec", through.to_str().unwrap()], "serving");
    assert_eq!(user.ctl(&["call", "x.tee"]).stdout().trim(), "all");
}

#[test]
fn lost_lock_lost_node_and_failed_program_are_distinguished() {
    let user = User::new();
    let mut node = user.start("node", &[]);
    assert_eq!(user.ctl(&["lock", "run", "q", "--", "sh", "-c", "exit 5"]).code(), 5);
    let held = user.home().join("held");
    let program = format!("touch {}; exec sleep 1000", held.display());
    for (signal, code, expected) in
        [("STOP", 11, "the lock was lost, so sh was killed"), ("KILL", 12, "lost with its node")]
    {
        let holding = user.command(&["lock", "run", "q", "--", "sh", "-c", &program]).spawn().unwrap();
        wait_until("the lock is held", || held.exists());
        node.signal(signal);
        let ended = holding.wait_with_output().unwrap();
        let printed = String::from_utf8_lossy(&ended.stderr);
        assert_eq!(ended.status.code(), Some(code), "{printed}");
        assert!(printed.contains(expected), "{printed}");
        std::fs::remove_file(&held).unwrap();
        node.kill();
        node = user.start("node", &[]);
    }
}

#[test]
fn interrupted_append_reports_its_progress() {
    let user = User::new();
    let _node = user.start("node", &[]);
    for (signal, code) in [("TERM", 143), ("INT", 130)] {
        let args = ["log", "append", signal, "-o", "ndjson"];
        let mut append = user.command(&args).stdin(Stdio::piped()).spawn().unwrap();
        let mut lines = append.stdin.take().unwrap();
        writeln!(lines, "one\ntwo").unwrap();
        wait_until("both entries are appended", || {
            user.ctl(&["log", "read", signal]).stdout().contains("two")
        });
        send_signal(signal, append.id());
        let ended = append.wait_with_output().unwrap();
        assert_eq!(ended.status.code(), Some(code));
        assert_eq!(
            serde_json::from_slice::<Value>(&ended.stdout).unwrap(),
            json!({ "first": 0, "count": 2 })
        );
        let printed = String::from_utf8(ended.stderr).unwrap();
        assert!(printed.contains("appended 2 entries from offset 0 on"), "{printed}");
    }
}

#[test]
fn node_survives_running_out_of_file_descriptors() {
    let user = User::new();
    let limited = ["sh", "-c", "ulimit -n 48; exec \"$0\" \"$@\""];
    let node = user.launched("node", user.command_by(&limited, &[&START[..], &["node"]].concat()));
    // A client briefly needs more than one descriptor, so it can be rejected before the shortage is permanent.
    let mut clients = Vec::new();
    let mut health = String::new();
    wait_until("a client and the status both name the limit", || {
        let mut client = user.command(&["subscribe", "a.b"]).stderr(Stdio::piped()).spawn().unwrap();
        let mut stderr = BufReader::new(client.stderr.as_mut().unwrap());
        let mut printed = String::new();
        stderr.read_line(&mut printed).unwrap();
        if printed.contains("subscribed to") {
            clients.push(client);
            return false;
        }
        stderr.read_to_string(&mut printed).unwrap();
        assert_eq!(client.wait().unwrap().code(), Some(8), "{printed}");
        health = user.json(&["status"])["health"].as_str().unwrap().to_owned();
        printed.contains("48 open files") && health.contains("its limit of 48 open files")
    });
    assert!(!health.contains(['\\', '\n']), "{health}");
    let log = user.wait_for_log("node", "serving only one client at a time");
    assert_eq!(log.matches("serving only one client at a time").count(), 1, "{log}");
    for client in &mut clients {
        client.kill().unwrap();
        client.wait().unwrap();
    }
    user.wait_for(&["status"], "a healthy node", |status| status["health"] == "healthy");
    drop(node);
}

#[test]
fn soft_open_file_limit_is_raised() {
    let user = User::new();
    let limited = ["sh", "-c", "ulimit -S -n 64; exec \"$0\" \"$@\""];
    let node = user.launched("node", user.command_by(&limited, &[&START[..], &["node"]].concat()));
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", node.pid())).unwrap();
    let limit = limits.lines().find(|line| line.starts_with("Max open files")).unwrap();
    assert_ne!(limit.split_whitespace().nth(3), Some("64"), "{limit}");
}
