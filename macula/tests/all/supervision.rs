//! Task supervision and graceful shutdown. Subscriptions and registrations survive the restart of any task.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use macula::{Call, Decode, Json, Node, Subscription};
use macula_testkit::{in_time, wait_for, wait_until};

use crate::support::{builder, loopback, wait_for_members};

async fn node(name: &str, seed: Option<&Node>) -> Node {
    builder(name, None, seed)
        // The tests kill every task within a few seconds, and some more than once.
        .set("supervision.restarts_max", "100")
        .start()
        .await
        .unwrap()
}

async fn pair() -> (Node, Node) {
    let a = node("a", None).await;
    let b = node("b", Some(&a)).await;
    wait_for_members(&[&a, &b]).await;
    (a, b)
}

fn restarts(node: &Node) -> BTreeMap<String, u64> {
    node.operator().tasks().iter().map(|task| (task.name.to_string(), task.restarts)).collect()
}

fn restarts_counted(node: &Node, task: &str) -> u64 {
    let line = format!("macula_supervisor_task_restarts_total{{task=\"{task}\"}} ");
    let metrics = node.operator().metrics();
    let value = metrics.lines().find_map(|text| text.strip_prefix(&line));
    value.map_or(0, |value| value.parse().unwrap())
}

/// Publishes `mark` until `sub` receives it, and returns the number of attempts.
async fn publish_until_delivered(from: &Node, sub: &mut Subscription, mark: &str) -> u32 {
    let mut sent = 0;
    wait_for(mark, async || {
        sent += 1;
        // Publishing may fail while one of the node's tasks is down.
        let _ = from.publish("room.one", mark.to_owned()).await;
        while let Ok(Some(message)) = tokio::time::timeout(Duration::from_millis(200), sub.recv()).await {
            if message.text().unwrap() == mark {
                return Ok(sent);
            }
        }
        Err("not delivered")
    })
    .await
}

async fn assert_call_succeeds(node: &Node, what: &str) {
    let reply = wait_for(what, async || node.call("double", Json(21)).await).await;
    assert_eq!(reply.decode::<Json<i64>>().unwrap(), Json(42));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_restart_individually_and_transparently() {
    let (a, b) = pair().await;
    let mut at_b = b.subscribe("room.*").await.unwrap();
    let mut at_a = a.subscribe("room.*").await.unwrap();
    let double = |call: Call| async move {
        let Json(n) = call.decode::<Json<i64>>()?;
        macula::reply(Json(n * 2))
    };
    let _registration = b.register("double", double).await.unwrap();
    assert_call_succeeds(&a, "a reply before any restart").await;

    let tasks: Vec<String> = restarts(&b).into_keys().collect();
    assert_eq!(tasks.len(), 16, "{tasks:?}");
    for node in [&b, &a] {
        for task in &tasks {
            let before = restarts(node);
            assert!(node.operator().kill_task(task), "{task} should be running");
            let what = format!("{task} of {} restarts", node.name());
            wait_until(&what, || restarts(node)[task] > before[task]).await;
            let sent = publish_until_delivered(&a, &mut at_b, &format!("a to b after {what}")).await
                + publish_until_delivered(&b, &mut at_a, &format!("b to a after {what}")).await;
            assert_call_succeeds(&a, &what).await;
            let mut expected = before;
            *expected.get_mut(task).unwrap() += 1;
            assert_eq!(restarts(node), expected, "only {task} was restarted");
            assert_eq!(restarts_counted(node, task), 1, "{task}");
            assert_eq!(node.operator().health(), macula::diagnostics::Health::Healthy);
            println!("{what}: {sent} publications until one arrived on each side");
        }
    }
    wait_for_members(&[&a, &b]).await;
    // Subscriptions made after the restarts also work.
    let mut more = b.subscribe("other").await.unwrap();
    wait_for("the new subscription receives a message", async || {
        a.publish("other", "x").await.unwrap();
        let received = tokio::time::timeout(Duration::from_millis(200), more.recv()).await;
        received.ok().flatten().ok_or("not delivered")
    })
    .await;
    a.shutdown().await;
    wait_until("b sees a leave", || b.members().len() == 1).await;
    b.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exceeding_the_restart_limit_makes_the_node_unhealthy() {
    let lone = loopback()
        .set("supervision.restarts_max", "2")
        .set("supervision.restart_window", "1m")
        .start()
        .await
        .unwrap();
    for failures in 0..3 {
        wait_until("bridge runs again", || restarts(&lone)["bridge"] == failures).await;
        wait_until("bridge is killed", || lone.operator().kill_task("bridge")).await;
    }
    wait_until("the supervisor gives up", || {
        lone.operator().health() != macula::diagnostics::Health::Healthy
    })
    .await;
    assert!(
        matches!(lone.operator().health(), macula::diagnostics::Health::Unhealthy(why) if why.contains("bridge"))
    );
    let report = lone.operator().health_report().await;
    assert!(!report.is_live() && !report.is_ready(), "the node should need a restart: {report:?}");
    assert!(!lone.operator().kill_task("bridge"), "the task should stay down");
    assert!(!lone.operator().kill_task("no such task"));
    lone.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_handler_does_not_block_shutdown() {
    let (a, b) = pair().await;
    let (entered, mut handler_started) = tokio::sync::mpsc::channel::<()>(1);
    let hang = move |_call: Call| {
        let entered = entered.clone();
        async move {
            let _ = entered.send(()).await;
            std::future::pending::<()>().await;
            macula::reply("never")
        }
    };
    let _registration = b.register("hang", hang).await.unwrap();
    let caller = tokio::spawn({
        let a = a.clone();
        async move {
            let request = macula::CallRequest::new("hang".parse().unwrap()).timeout(Duration::from_secs(120));
            a.call_with(request).await
        }
    });
    handler_started.recv().await.unwrap();
    let started = Instant::now();
    b.shutdown().await;
    let took = started.elapsed();
    assert!(took < Duration::from_secs(15), "{took:?}");
    let error = in_time("the call ends", caller).await.unwrap().unwrap_err();
    println!("shutdown took {took:?}; the call failed with: {error}");
    wait_until("a sees b leave", || a.members().len() == 1).await;
    assert!(
        b.publish("x", "y").await.is_err() || b.subscribe("x").await.is_err(),
        "the node should be closed"
    );
    a.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_announces_departure_and_drains_calls() {
    let (a, b) = pair().await;
    let (entered, mut handler_started) = tokio::sync::mpsc::channel::<()>(1);
    let (release, released) = tokio::sync::watch::channel(false);
    let slow = move |_call: Call| {
        let entered = entered.clone();
        let mut released = released.clone();
        async move {
            let _ = entered.send(()).await;
            let _ = released.wait_for(|released| *released).await;
            macula::reply("done")
        }
    };
    let _registration = b.register("slow", slow).await.unwrap();
    let caller = tokio::spawn({
        let a = a.clone();
        async move { a.call("slow", "").await }
    });
    handler_started.recv().await.unwrap();
    let mut events = a.member_events();
    let shutdown = tokio::spawn({
        let b = b.clone();
        async move { b.shutdown().await }
    });
    // The departure is announced while the handler is still running.
    loop {
        match in_time("a membership event", events.recv()).await.unwrap() {
            macula::membership::Event::Left(member) if member.contact.id == b.node_id() => break,
            _ => {}
        }
    }
    assert!(!shutdown.is_finished());
    // The handler's reply is still delivered.
    release.send(true).unwrap();
    assert_eq!(caller.await.unwrap().unwrap().payload, "done");
    in_time("the shutdown", shutdown).await.unwrap();
    // A second shutdown returns immediately.
    in_time("the second shutdown", b.shutdown()).await;
    a.shutdown().await;
}
