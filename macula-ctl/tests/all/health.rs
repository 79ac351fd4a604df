//! Health probes and metrics scraping.

use std::io::{Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::support::{NodeProcess, User, connect_admin};

/// Sends an HTTP/1.0 GET request to the admin socket, and returns the status, headers and body.
fn get(node: &NodeProcess, path: &str, accept: &str) -> (u16, String, String) {
    let mut stream = connect_admin(&node.socket());
    write!(stream, "GET {path} HTTP/1.0\r\nHost: n\r\nAccept: {accept}\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, head.to_lowercase(), body.to_owned())
}

#[test]
fn probes_report_readiness() {
    let user = User::new();
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let seed = silent.local_addr().unwrap().to_string();
    let waiting = user.start("waiting", &["--join", &seed]);
    let probe = |path: &str| {
        let (status, _, body) = get(&waiting, path, "*/*");
        (status, serde_json::from_str::<Value>(&body).unwrap())
    };
    assert_eq!(probe("/health/live"), (200, json!({ "live": true })));
    assert_eq!(probe("/health/ready"), (503, json!({ "ready": false })));
    let (status, health) = probe("/health");
    assert_eq!((status, &health["ready"]), (200, &json!(false)), "{health}");
    assert!(health["checks"].as_array().unwrap().iter().any(|check| check["name"] == "listener"), "{health}");
    let ready = ["--node", "waiting", "health", "--ready"];
    let refused = user.ctl(&ready);
    assert_eq!(refused.code(), 1);
    assert!(refused.stderr().contains("has not joined its mesh yet"), "{}", refused.stderr());
    assert_eq!(user.ctl(&["--node", "waiting", "health", "--live"]).stdout(), "live\n");

    let first = user.start("first", &[]);
    assert_eq!(user.ctl(&["--node", "waiting", "seeds", "add", &first.addr()]).code(), 0);
    assert_eq!(user.ctl(&[&ready[..], &["--wait", "30s"]].concat()).stdout(), "ready\n");
    assert_eq!(probe("/health/ready"), (200, json!({ "ready": true })));
    assert_eq!(user.ctl(&["--node", "nobody", "health", "--wait", "1s"]).code(), 3);
}

#[test]
fn metrics_format_is_negotiated() {
    let user = User::new();
    let node = user.start("node", &[]);
    let (_, head, open) = get(&node, "/metrics", "*/*");
    assert!(head.contains("application/openmetrics-text") && open.ends_with("# EOF\n"), "{head}");
    let (_, head, plain) = get(&node, "/metrics", "text/plain");
    assert!(head.contains("text/plain; version=0.0.4") && !plain.contains("# EOF"), "{head}");
    assert!(plain.contains("# TYPE macula_pubsub_published_total counter\n"), "{plain}");
    assert_eq!(get(&node, "/metrics?format=none", "*/*").0, 400);
    let reported = user.ctl(&["metrics", "--format", "prometheus"]).stdout();
    assert!(reported.contains("# TYPE macula_pubsub_published_total counter\n"), "{reported}");
}

/// Validates the metrics and the alert rules with Prometheus' own checker.
#[cfg(target_os = "linux")]
#[test]
#[ignore = "needs promtool"]
fn metrics_and_alert_rules_are_valid_needs_promtool() {
    let user = User::new();
    let node = user.start("node", &[]);
    let (_, _, plain) = get(&node, "/metrics", "text/plain");
    let input = tempfile::tempfile().map(|mut file| {
        file.write_all(plain.as_bytes()).and_then(|()| file.rewind()).unwrap();
        file
    });
    let check = Command::new("promtool").args(["check", "metrics"]).stdin(input.unwrap()).output();
    let check = check.expect("promtool is installed");
    assert!(check.status.success(), "{}", String::from_utf8_lossy(&check.stderr));
    for args in [["check", "rules", "alerts.yml"], ["test", "rules", "alerts_test.yml"]] {
        let checked = Command::new("promtool").args(args).current_dir(folder()).output().unwrap();
        assert!(checked.status.success(), "{args:?}: {}", String::from_utf8_lossy(&checked.stderr));
    }
}

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/monitoring")
}
