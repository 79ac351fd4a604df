//! JSON logs and trace export.

#![cfg(target_os = "linux")]

use serde_json::Value;

use crate::support::User;

#[test]
fn json_log_has_one_document_per_line() {
    let user = User::new();
    let node = user.start("node", &["--log-format", "json"]);
    user.wait_for_log("node", "node is up");
    node.signal("TERM");
    let id = node.id();
    assert_eq!(node.wait(), Some(0));
    let log = std::fs::read_to_string(user.log("node")).unwrap();
    let lines: Vec<Value> = log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let up = lines.iter().find(|line| line["message"] == "node is up").unwrap();
    assert!(up["level"] == "INFO" && up["id"] == id, "{up}");
}

#[cfg(feature = "otel")]
#[test]
fn collector_receives_message_spans() {
    use std::io::Read as _;

    let user = User::new();
    let collector = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", collector.local_addr().unwrap());
    let args = ["start", "--name", "edge-7", "--listen", "127.0.0.1:0", "-o", "ndjson"];
    let node = user.launch("edge-7", &args, &[("MACULA_LOG_TRACES", &url)]);
    user.json(&["--node", "edge-7", "publish", "home.temp", "21"]);
    node.signal("TERM");

    // The node flushes its spans on shutdown.
    let mut request = Vec::new();
    let mut sent = collector.accept().unwrap().0;
    let has = |request: &[u8], words: &str| request.windows(words.len()).any(|part| part == words.as_bytes());
    while !has(&request, "publish home.temp") {
        let mut part = [0; 4_096];
        let read = sent.read(&mut part).unwrap();
        assert_ne!(read, 0, "{}", request.escape_ascii());
        request.extend(&part[..read]);
    }
    assert!(
        request.starts_with(b"POST /v1/traces ") && has(&request, "edge-7"),
        "{}",
        request.escape_ascii()
    );
}
