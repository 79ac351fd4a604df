//! `check --production` with real nodes: from failing to passing by its own advice.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;

use serde_json::Value;

use crate::support::{NodeProcess, User};

/// The exit code, and the checks.
struct Report(i32, Vec<Value>);

impl Report {
    fn of(user: &User, node: &str) -> Self {
        let outcome = user.ctl(&["--node", node, "check", "--production", "-o", "json"]);
        Self(outcome.code(), serde_json::from_str(&outcome.stdout()).unwrap())
    }

    /// Whether a check has this result, and says this in its finding or its mend.
    fn has(&self, name: &str, result: &str, advice: &str) -> bool {
        let is_advised = |check: &Value| check.to_string().contains(advice);
        self.1.iter().any(|check| check["check"] == name && check["result"] == result && is_advised(check))
    }

    #[track_caller]
    fn says(&self, name: &str, result: &str, advice: &str) {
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
fn a_node_passes_once_its_operator_has_followed_the_advice() {
    let user = User::new();
    // Temporary folders may be in memory, which fails the check.
    let disk = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let data = |name: &str| disk.path().join(name).display().to_string();
    let first = user.start("node", &["--data-dir", &data("node")]);
    run(&user, &["log", "append", "orders", "a chair"]);
    user.until("the group is listed", || Report::of(&user, "node").has("voters", "failure", ""));
    let report = Report::of(&user, "node");
    assert_eq!(report.0, 1);
    report.says("access", "failure", "macula_ctl mesh create");
    report.says("rights", "failure", "security.policy_file");
    report.says("voters", "failure", "start more nodes");
    report.says("seeds", "warning", "bootstrap.seeds");
    report.says("mesh", "warning", "join");

    run(&user, &["mesh", "create", "home"]);
    let ticket = run(&user, &["invite", "--count", "2"]);
    let others = ["b", "c"].map(|name| {
        user.start(name, &["--data-dir", &data(name), "--join", &ticket, "--join", &first.addr()])
    });
    let policy = user.script("policy.toml", "[everybody]\nlog = [\"#\"]\n").display().to_string();
    run(&user, &["config", "set", "security.policy_file", &policy]);
    run(&user, &["check", "--production", "--wait", "50s"]);
    let report = Report::of(&user, "node");
    report.says("renewal", "warning", "macula_ctl invite --authority");
    report.says("settings", "warning", "start --config");
    report.says("machines", "warning", "3 machines");

    let ticket = run(&user, &["invite", "--authority"]);
    run(&user, &["--node", "b", "mesh", "join", &ticket]);
    let [b, c] = others.each_ref().map(NodeProcess::addr);
    let file = user.home().join("macula.toml");
    fs::write(&file, format!("bootstrap.seeds = [{b:?}, {c:?}]\nsecurity.policy_file = {policy:?}\n"))
        .unwrap();
    run(&user, &["stop"]);
    assert_eq!(first.wait(), Some(0));
    let _again = user.start("node", &["--data-dir", &data("node"), "--config", file.to_str().unwrap()]);
    user.until("all advice is followed", || {
        let report = Report::of(&user, "node");
        let mended = ["access", "rights", "renewal", "seeds", "gateway", "admin", "settings"];
        report.0 == 0
            && report.has("voters", "ok", "3 voters")
            && mended.iter().all(|name| report.has(name, "ok", ""))
    });
}

#[test]
fn the_check_looks_at_the_process_its_disk_and_its_ports() {
    let user = User::new();
    let memory = tempfile::tempdir_in("/dev/shm").unwrap();
    let start =
        ["start", "--listen", "127.0.0.1:0", "-o", "ndjson", "--data-dir", memory.path().to_str().unwrap()];
    let _node = user.launched("node", user.command_by(&["prlimit", "--nofile=2000"], &start));
    let report = Report::of(&user, "node");
    report.says("data", "failure", "node.data_dir");
    report.says("files", "ok", "");

    run(&user, &["config", "set", "gateway.mqtt", "0.0.0.0:0"]);
    let report = Report::of(&user, "node");
    report.says("gateway", "warning", "gateway.mqtt_tls");
    report.says("files", "warning", "LimitNOFILE=11024");
    assert_eq!(user.ctl(&["check", "--production", "127.0.0.1:9"]).code(), 2);
}

#[test]
fn a_node_of_an_earlier_release_is_named_as_such() {
    let user = User::new();
    let socket = user.home().join("old.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    // As the first release answers for a route that it lacks.
    std::thread::spawn(move || {
        let body = r#"{"error":{"code":"not_found","message":"no such page in the admin API"}}"#;
        for mut stream in listener.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            // A client that only looks whether anybody listens is gone already.
            let _ = write!(stream, "HTTP/1.1 404 Not Found\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        }
    });
    let outcome = user.ctl(&["--node", socket.to_str().unwrap(), "check", "--production"]);
    assert_eq!(outcome.code(), 1);
    assert!(outcome.stderr().contains("earlier release"), "{}", outcome.stderr());
}
