//! Following the advice of `check --production` makes a node pass.

#![cfg(target_os = "linux")]

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;

use macula_testkit::blocking::wait_until;
use serde_json::Value;

use crate::support::{NodeProcess, User};

/// Exit code and checks of one run.
struct Report(i32, Vec<Value>);

impl Report {
    fn of(user: &User, node: &str) -> Self {
        let outcome = user.ctl(&["--node", node, "check", "--production", "-o", "json"]);
        Self(outcome.code(), serde_json::from_str(&outcome.stdout()).unwrap())
    }

    /// Returns whether a check has this result, and mentions `advice` in its finding or fix.
    fn has(&self, name: &str, result: &str, advice: &str) -> bool {
        let is_advised = |check: &Value| check.to_string().contains(advice);
        self.1.iter().any(|check| check["check"] == name && check["result"] == result && is_advised(check))
    }

    #[track_caller]
    fn assert_has(&self, name: &str, result: &str, advice: &str) {
        assert!(self.has(name, result, advice), "no {name} {result} with `{advice}`: {:#?}", self.1);
    }
}

#[track_caller]
fn run(user: &User, args: &[&str]) -> String {
    let outcome = user.ctl(args);
    assert_eq!(outcome.code(), 0, "{args:?}: {}", outcome.stderr());
    outcome.stdout().trim().to_owned()
}

#[test]
fn node_passes_after_following_the_advice() {
    let user = User::new();
    // Temporary directories may be on tmpfs, which fails the check.
    let disk = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let data = |name: &str| disk.path().join(name).display().to_string();
    let first = user.start("node", &["--data-dir", &data("node")]);
    run(&user, &["log", "append", "orders", "a chair"]);
    wait_until("the group is listed", || Report::of(&user, "node").has("voters", "failure", ""));
    let report = Report::of(&user, "node");
    assert_eq!(report.0, 1);
    report.assert_has("access", "failure", "macula_ctl mesh create");
    report.assert_has("rights", "failure", "security.policy_file");
    report.assert_has("voters", "failure", "start more nodes");
    report.assert_has("seeds", "warning", "bootstrap.seeds");
    report.assert_has("mesh", "warning", "join");

    run(&user, &["mesh", "create", "home"]);
    let ticket = run(&user, &["invite", "--count", "2"]);
    let others = ["b", "c"].map(|name| {
        user.start(name, &["--data-dir", &data(name), "--join", &ticket, "--join", &first.addr()])
    });
    let policy = user.script("policy.toml", "[everybody]\nlog = [\"#\"]\n").display().to_string();
    run(&user, &["config", "set", "security.policy_file", &policy]);
    run(&user, &["check", "--production", "--wait", "50s"]);
    let report = Report::of(&user, "node");
    report.assert_has("renewal", "warning", "macula_ctl invite --authority");
    report.assert_has("settings", "warning", "start --config");
    report.assert_has("machines", "warning", "3 machines");

    let ticket = run(&user, &["invite", "--authority"]);
    run(&user, &["--node", "b", "mesh", "join", &ticket]);
    let [b, c] = others.each_ref().map(NodeProcess::addr);
    let file = user.home().join("macula.toml");
    fs::write(&file, format!("bootstrap.seeds = [{b:?}, {c:?}]\nsecurity.policy_file = {policy:?}\n"))
        .unwrap();
    run(&user, &["stop"]);
    assert_eq!(first.wait(), Some(0));
    let _again = user.start("node", &["--data-dir", &data("node"), "--config", file.to_str().unwrap()]);
    wait_until("all advice is followed", || {
        let report = Report::of(&user, "node");
        let mended = ["access", "rights", "renewal", "seeds", "gateway", "admin", "settings"];
        report.0 == 0
            && report.has("voters", "ok", "3 voters")
            && mended.iter().all(|name| report.has(name, "ok", ""))
    });
}

#[test]
fn check_covers_process_disk_and_ports() {
    let user = User::new();
    let memory = tempfile::tempdir_in("/dev/shm").unwrap();
    let start =
        ["start", "--listen", "127.0.0.1:0", "-o", "ndjson", "--data-dir", memory.path().to_str().unwrap()];
    let _node = user.launched("node", user.command_by(&["prlimit", "--nofile=2000"], &start));
    let report = Report::of(&user, "node");
    report.assert_has("data", "failure", "node.data_dir");
    report.assert_has("files", "ok", "");

    run(&user, &["config", "set", "gateway.mqtt", "0.0.0.0:0"]);
    let report = Report::of(&user, "node");
    report.assert_has("gateway", "warning", "gateway.mqtt_tls");
    report.assert_has("files", "warning", "LimitNOFILE=11024");
    assert_eq!(user.ctl(&["check", "--production", "127.0.0.1:9"]).code(), 2);
}

#[test]
fn node_of_an_earlier_release_is_reported() {
    let user = User::new();
    let socket = user.home().join("old.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    // Imitate the first release's response to an unknown route.
    std::thread::spawn(move || {
        let body = r#"{"error":{"code":"not_found","message":"no such page in the admin API"}}"#;
        for mut stream in listener.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            // A client that only probes the socket has already disconnected.
            let _ = write!(stream, "HTTP/1.1 404 Not Found\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        }
    });
    let outcome = user.ctl(&["--node", socket.to_str().unwrap(), "check", "--production"]);
    assert_eq!(outcome.code(), 1);
    assert!(outcome.stderr().contains("earlier release"), "{}", outcome.stderr());
}
