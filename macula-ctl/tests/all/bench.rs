//! `bench` against a running node reports consistent counts.

use crate::support;
use crate::support::User;
use serde_json::Value;

#[allow(clippy::unwrap_used)]
fn is_ordered(latency: &Value) -> bool {
    let at = |name: &str| latency[name].as_f64().unwrap();
    let quantiles = ["min", "p50", "p90", "p99", "p99_9", "max"].map(at);
    quantiles.is_sorted() && quantiles[0] > 0.0
}

#[test]
fn messages_are_counted_at_publishers_and_subscribers() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let nodes = ["--publishers", "2", "--subscribers", "2"];
    for together in ["1", "50"] {
        let messages = ["--messages", "2001", "--size", "64", "--together", together];
        let report = user.json(&[&["bench", "pubsub"][..], &nodes, &messages].concat());
        assert_eq!((&report["published"], &report["dropped"]), (&2001.into(), &0.into()), "{report:#}");
        assert_eq!((&report["copies"], &report["lost"]), (&4002.into(), &0.into()), "{report:#}");
        assert_eq!(report["delivered"], 4002, "{report:#}");
        assert!(report["delivered_per_second"].as_f64().unwrap() > 0.0, "{report:#}");
        assert!(is_ordered(&report["latency_us"]), "{report:#}");
    }
    user.wait_for_members("node", 1);
}

#[test]
fn publishers_reach_external_subscribers() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let _printing = user.stream(&["subscribe", "load.test", "--queue", "100000"], "subscribed to load.test");
    let report =
        user.json(&["bench", "pubsub", "--subscribers", "0", "--messages", "50", "--topic", "load.test"]);
    assert_eq!((&report["published"], &report["copies"]), (&50.into(), &50.into()), "{report:#}");
    assert_eq!((&report["delivered"], &report["latency_us"]), (&0.into(), &Value::Null), "{report:#}");
    assert_eq!((&report["lost"], &report["stopped"]), (&Value::Null, &false.into()), "{report:#}");
}

#[test]
fn impossible_run_is_rejected() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let outcome = user.ctl(&["bench", "pubsub", "--publishers", "0"]);
    assert_eq!(outcome.code(), 2, "{}", outcome.stderr());
    assert!(outcome.stderr().contains("--topic"), "{}", outcome.stderr());
}

#[cfg(unix)]
#[test]
fn interrupted_run_prints_partial_results() {
    let user = User::new();
    let _node = user.start("node", &[]);
    for signal in ["INT", "TERM"] {
        let topic = format!("load.{signal}");
        let mut printing = user.stream(&["subscribe", &topic], "subscribed");
        let endless = ["bench", "pubsub", "--messages", "1000000000", "--rate", "200", "--topic", &topic];
        let bench = user.command(&[&endless[..], &["-o", "json"]].concat()).spawn().unwrap();
        // Skip the empty probe messages.
        while printing.line() == topic {}
        support::send_signal(signal, bench.id());
        let ended = bench.wait_with_output().unwrap();
        let printed = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.success() && printed.contains("stopped early"), "{signal}: {printed}");
        let report: Value = serde_json::from_slice(&ended.stdout).unwrap();
        assert_eq!(report["stopped"], true, "{report:#}");
        let counted = ["published", "delivered"].map(|what| report[what].as_u64().unwrap());
        assert!(counted.iter().all(|count| (1..1_000_000).contains(count)), "{report:#}");
        user.wait_for_members("node", 1);
    }
}

#[test]
fn calls_and_their_failures_are_counted() {
    let user = User::new();
    let node = user.start("node", &[]);
    let report = user.json(&["bench", "rpc", "--calls", "200", "--in-flight", "8", "--join", &node.addr()]);
    assert_eq!((&report["answered"], &report["failed"]), (&200.into(), &serde_json::json!({})), "{report:#}");
    assert!(is_ordered(&report["latency_us"]), "{report:#}");
    let shown = user.ctl(&["bench", "rpc", "--calls", "20"]);
    assert!(shown.stdout().contains("20 calls of 64 bytes by 1 caller,"), "{}", shown.stdout());
}

#[test]
fn lookups_are_counted_without_a_mesh() {
    let user = User::new();
    let report = user.json(&["bench", "lookup", "--lookups", "30", "--in-flight", "3", "--alone"]);
    assert_eq!((&report["done"], &report["failed"]), (&30.into(), &0.into()), "{report:#}");
    assert!(report["questions_mean"].as_f64().unwrap() >= 1.0, "{report:#}");
    assert!(is_ordered(&report["latency_us"]), "{report:#}");
    let without = user.ctl(&["bench", "lookup"]);
    assert_eq!(without.code(), 3, "no node runs: {}", without.stderr());
}

#[test]
fn entries_and_locks_are_counted() {
    let user = User::new();
    let _node = user.start("node", &[]);
    for command in [
        &["bench", "log", "--writers", "33", "--entries", "101"][..],
        &["bench", "lock", "--clients", "4", "--locks", "1", "--times", "101"][..],
    ] {
        let report = user.json(command);
        assert_eq!((&report["done"], &report["failed"]), (&101.into(), &serde_json::json!({})), "{report:#}");
        assert!(report["done_per_second"].as_f64().unwrap() > 0.0, "{report:#}");
        assert!(is_ordered(&report["latency_us"]), "{report:#}");
    }
    let logs = user.json(&["log", "list"]);
    assert_eq!(logs, serde_json::json!([]), "the benchmark deletes its logs");
}
