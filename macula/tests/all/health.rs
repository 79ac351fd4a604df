//! Health checks of a running node detect faults and recover afterwards.

use std::fs;
use std::net::UdpSocket;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use macula::{Call, Health, HealthReport, Node, Verdict};

/// Time after which a test gives up waiting.
const TIMEOUT: Duration = Duration::from_secs(30);

fn verdict(report: &HealthReport, name: &str) -> Verdict {
    report.checks.iter().find(|check| check.name == name).unwrap().verdict
}

/// Polls the node's health report until `condition` holds.
async fn wait_for_report(node: &Node, what: &str, condition: impl Fn(&HealthReport) -> bool) -> HealthReport {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let report = node.health_report().await;
        if condition(&report) {
            return report;
        }
        assert!(Instant::now() < deadline, "timed out waiting until {what}: {report:#?}");
        tokio::time::sleep(Duration::from_millis(5)).await; // tidy: allow(sleep): there is no event for changes in health
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_task_degrades_health_until_restarted() {
    let node =
        Node::builder().listen("127.0.0.1:0").set("supervision.restarts_max", "100").start().await.unwrap();
    wait_for_report(&node, "it is ready", HealthReport::is_ready).await;
    assert_eq!(node.health(), Health::Healthy);
    for (check, task) in [
        ("listener", "transport"),
        ("membership", "membership"),
        ("routing_table", "directory"),
        ("pubsub", "pubsub"),
        ("rpc", "rpc"),
    ] {
        // Each failure lengthens the restart backoff, until a report catches the task while it is down.
        let is_down = |report: &HealthReport| {
            node.kill_task(task);
            verdict(report, check) > Verdict::Ok
        };
        let report = wait_for_report(&node, &format!("{check} is down"), is_down).await;
        assert!(report.is_live() && matches!(report.health(), Health::Degraded(_)), "{report:?}");
        assert!(
            report.checks.iter().all(|check| check.mend.is_some() == (check.verdict > Verdict::Ok)),
            "{report:?}"
        );
        wait_for_report(&node, &format!("{check} is back"), |report| verdict(report, check) == Verdict::Ok)
            .await;
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_is_ready_only_while_in_its_mesh() {
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let first = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    let seed = silent.local_addr().unwrap().to_string();
    let node = Node::builder().listen("127.0.0.1:0").seed(&seed).start().await.unwrap();
    let alone = node.health_report().await;
    assert!(alone.is_live() && !alone.is_ready(), "{alone:?}");
    assert!(alone.not_ready.unwrap().contains("not joined"));

    node.add_seed(&first.listen_addrs()[0].to_string()).unwrap();
    wait_for_report(&node, "it has joined", HealthReport::is_ready).await;
    node.leave().await.unwrap();
    let left = node.health_report().await;
    assert!(!left.is_ready() && verdict(&left, "mesh") == Verdict::Warning, "{left:?}");
    node.join(&first.listen_addrs()[0].to_string()).await.unwrap();
    wait_for_report(&node, "it is back", |report| {
        report.is_ready() && verdict(report, "mesh") == Verdict::Ok
    })
    .await;
    node.shutdown().await;
    first.shutdown().await;
}

#[test]
fn blocked_handler_runtime_is_reported() {
    let program = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (node, _offer) = program
        .block_on(program.spawn(async {
            let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
            let offer = node.register("double", |_call: Call| async { macula::reply("") }).await.unwrap();
            (node, offer)
        }))
        .unwrap();
    let (resume, blocked) = mpsc::sync_channel::<()>(1);
    program.spawn(async move { blocked.recv() });
    let observer = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let report = observer.block_on(node.health_report());
    assert_eq!(verdict(&report, "rpc"), Verdict::Warning, "{report:?}");
    assert_eq!(verdict(&report, "pubsub"), Verdict::Ok, "the node has a thread of its own");
    resume.send(()).unwrap();
    observer
        .block_on(wait_for_report(&node, "it answers again", |report| verdict(report, "rpc") == Verdict::Ok));
    observer.block_on(node.shutdown());
}

#[tokio::test]
async fn invalid_policy_is_reported_until_corrected() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("policy.toml");
    let good = "[everybody]\nsubscribe = [\"#\"]\n";
    fs::write(&file, good).unwrap();
    let builder = Node::builder().listen("127.0.0.1:0").set("security.policy_file", file.to_str().unwrap());
    let node = builder.start().await.unwrap();
    assert_eq!(verdict(&node.health_report().await, "policy"), Verdict::Ok);
    fs::write(&file, "[everybody\n").unwrap();
    wait_for_report(&node, "it is broken", |report| verdict(report, "policy") == Verdict::Warning).await;
    fs::write(&file, good).unwrap();
    wait_for_report(&node, "it is corrected", |report| verdict(report, "policy") == Verdict::Ok).await;
    node.shutdown().await;
}
