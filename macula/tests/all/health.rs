//! Health checks of a running node detect faults and recover afterwards.

use std::fs;
use std::net::UdpSocket;
use std::sync::mpsc;

use macula::diagnostics::{Health, HealthReport, Verdict};
use macula::{Call, Node};
use macula_testkit::wait_for;

use crate::support::{addr_of, loopback};

fn verdict(report: &HealthReport, name: &str) -> Verdict {
    report.checks.iter().find(|check| check.name == name).unwrap().verdict
}

/// Polls the node's health report until `condition` holds.
async fn wait_for_report(node: &Node, what: &str, condition: impl Fn(&HealthReport) -> bool) -> HealthReport {
    wait_for(what, async || {
        let report = node.operator().health_report().await;
        if condition(&report) { Ok(report) } else { Err(report) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_task_degrades_health_until_restarted() {
    let node = loopback().set("supervision.restarts_max", "100").start().await.unwrap();
    wait_for_report(&node, "the node is ready", HealthReport::is_ready).await;
    assert_eq!(node.operator().health(), Health::Healthy);
    for (check, task) in [
        ("listener", "transport"),
        ("membership", "membership"),
        ("routing_table", "directory"),
        ("pubsub", "pubsub"),
        ("rpc", "rpc"),
    ] {
        // Each kill lengthens the restart backoff, so a report eventually catches the task while it is down.
        let is_down = |report: &HealthReport| {
            node.operator().kill_task(task);
            verdict(report, check) > Verdict::Ok
        };
        let report = wait_for_report(&node, &format!("{check} is down"), is_down).await;
        assert!(report.is_live() && matches!(report.health(), Health::Degraded(_)), "{report:?}");
        assert!(
            report.checks.iter().all(|check| check.mend.is_some() == (check.verdict > Verdict::Ok)),
            "{report:?}"
        );
        wait_for_report(&node, &format!("{check} has recovered"), |report| {
            verdict(report, check) == Verdict::Ok
        })
        .await;
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_is_ready_only_while_in_its_mesh() {
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let first = loopback().start().await.unwrap();
    let seed = silent.local_addr().unwrap().to_string();
    let node = loopback().seed(&seed).start().await.unwrap();
    let alone = node.operator().health_report().await;
    assert!(alone.is_live() && !alone.is_ready(), "{alone:?}");
    assert!(alone.not_ready.unwrap().contains("not joined"));

    node.operator().add_seed(&addr_of(&first)).unwrap();
    wait_for_report(&node, "the node has joined", HealthReport::is_ready).await;
    node.leave().await.unwrap();
    let left = node.operator().health_report().await;
    assert!(!left.is_ready() && verdict(&left, "mesh") == Verdict::Warning, "{left:?}");
    node.join(&addr_of(&first)).await.unwrap();
    wait_for_report(&node, "the node has rejoined", |report| {
        report.is_ready() && verdict(report, "mesh") == Verdict::Ok
    })
    .await;
    node.shutdown().await;
    first.shutdown().await;
}

#[test]
fn blocked_handler_runtime_is_reported() {
    let program = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (node, _registration) = program
        .block_on(program.spawn(async {
            let node = loopback().start().await.unwrap();
            let offer = node.register("double", |_call: Call| async { macula::reply("") }).await.unwrap();
            (node, offer)
        }))
        .unwrap();
    let (resume, blocked) = mpsc::sync_channel::<()>(1);
    program.spawn(async move { blocked.recv() });
    let observer = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let report = observer.block_on(node.operator().health_report());
    assert_eq!(verdict(&report, "rpc"), Verdict::Warning, "{report:?}");
    assert_eq!(verdict(&report, "pubsub"), Verdict::Ok, "the node's own thread should be unaffected");
    resume.send(()).unwrap();
    observer.block_on(wait_for_report(&node, "the handler runtime responds again", |report| {
        verdict(report, "rpc") == Verdict::Ok
    }));
    observer.block_on(node.shutdown());
}

#[tokio::test]
async fn invalid_policy_is_reported_until_corrected() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("policy.toml");
    let good = "[everybody]\nsubscribe = [\"#\"]\n";
    fs::write(&file, good).unwrap();
    let builder = loopback().set("security.policy_file", file.to_str().unwrap());
    let node = builder.start().await.unwrap();
    assert_eq!(verdict(&node.operator().health_report().await, "policy"), Verdict::Ok);
    fs::write(&file, "[everybody\n").unwrap();
    wait_for_report(&node, "the policy is reported as invalid", |report| {
        verdict(report, "policy") == Verdict::Warning
    })
    .await;
    fs::write(&file, good).unwrap();
    wait_for_report(&node, "the policy is valid again", |report| verdict(report, "policy") == Verdict::Ok)
        .await;
    node.shutdown().await;
}
