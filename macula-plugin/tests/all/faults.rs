//! Guests that misbehave on a running node, and crashes of the node.

use std::time::Duration;

use macula::Publish;
use macula::pubsub::durable::Delivery;
use macula::pubsub::{PublicationTime, UnixMillis};
use macula_testkit::{in_time, wait_until};

use crate::support::{FAULTS, Host, builder, counted, counter, faulty, forwarder, next, next_stored, spec};

#[tokio::test]
async fn each_fault_is_logged_counted_and_sent_to_the_error_topic() {
    let dir = tempfile::tempdir().unwrap();
    let host = Host::start(builder(dir.path(), "a")()).await;
    let mut outputs = host.node.subscribe("out.*").await.unwrap();
    let mut options = spec("raw.t", "out.ok");
    options.errors = Some("out.failed".into());
    host.run("bad", faulty(), options).await;
    for (index, (payload, kind, text)) in FAULTS.into_iter().enumerate() {
        host.node.publish("raw.t", payload).await.unwrap();
        let failed = next(&mut outputs).await;
        assert_eq!((failed.topic.as_str(), &failed.payload[..]), ("out.failed", payload.as_bytes()));
        assert_eq!(failed.headers.get("plugin-topic").unwrap(), "raw.t");
        assert!(String::from_utf8_lossy(failed.headers.get("plugin-error").unwrap()).contains(text));

        let count = FAULTS[..=index].iter().filter(|fault| fault.1 == kind).count();
        host.wait_metric(&format!(r#"macula_plugin_errors_total{{plugin="bad",kind="{kind}"}} {count}"#))
            .await;
        host.wait_warning(text).await;
        assert!(host.plugins.logs("bad", None).await.unwrap().last().unwrap().text.contains(text));

        host.node.publish("raw.t", "a").await.unwrap();
        assert_eq!(next(&mut outputs).await.topic.as_str(), "out.ok");
    }
    host.node.shutdown().await;
}

#[tokio::test]
async fn plugins_that_feed_each_other_are_stopped_after_one_round() {
    let dir = tempfile::tempdir().unwrap();
    let host = Host::start(builder(dir.path(), "a")()).await;
    host.run("ping", forwarder(""), spec("left", "right")).await;
    host.run("pong", forwarder(""), spec("right", "left")).await;
    host.store("left", "ball").await;
    host.wait_metric(r#"macula_plugin_errors_total{plugin="ping",kind="loop"} 1"#).await;
    host.wait_warning("feed each other in a loop: ping,pong,ping").await;
    assert!(host.plugins.statuses().values().all(|status| status.counts.unwrap().inputs == 1));
    host.node.shutdown().await;
}

#[tokio::test]
async fn a_plugin_does_not_receive_its_own_outputs() {
    let dir = tempfile::tempdir().unwrap();
    let host = Host::start(builder(dir.path(), "a")()).await;
    let mut outputs = host.node.subscribe("raw.out").await.unwrap();
    host.run("counter", counter(), spec("raw.#", "raw.out")).await;
    for expected in 1..=3 {
        host.node.publish("raw.t", "x").await.unwrap();
        assert_eq!(counted(&next(&mut outputs).await.payload), (expected, "x".into()));
    }
    assert_eq!(host.plugins.problems(), []);
    host.node.shutdown().await;
}

#[tokio::test]
async fn a_stuck_plugin_delays_no_publisher_and_its_losses_are_counted() {
    let dir = tempfile::tempdir().unwrap();
    let host = Host::start(builder(dir.path(), "a")()).await;
    host.run("stuck", faulty(), spec("raw.t", "out")).await;
    let payload = bytes::Bytes::from(vec![b'l'; 4096]);
    for _ in 0..3000 {
        let message = Publish::new("raw.t", payload.clone()).unwrap();
        assert!(
            host.node.publish_acknowledged(message, Duration::from_secs(30)).await.unwrap().is_complete()
        );
    }
    host.wait_status("stuck", |status| status.counts.unwrap().dropped > 0).await;
    host.node.shutdown().await;
}

#[tokio::test]
async fn messages_that_trap_wait_for_those_of_other_topics_and_survive_a_restart() {
    const LOOPS: u64 = 100;
    let dir = tempfile::tempdir().unwrap();
    let node = builder(dir.path(), "a");
    let host = Host::start(node()).await;
    let mut archive = host.archive("out").await;
    let mut options = spec("raw.*", "out");
    options.durable = true;
    host.run("bad", faulty(), options).await;
    for _ in 0..LOOPS {
        host.store("raw.attic", "loop").await;
    }
    host.store("raw.attic", "b").await;
    host.store("raw.boiler", "a").await;
    // Each output is the previous input that has passed.
    assert_eq!(next_stored(&mut archive).await, "-");
    let errors = host.plugins.statuses()["bad"].counts.unwrap().errors;
    assert!(errors < LOOPS / 2, "{errors}");
    host.wait_status("bad", |status| status.counts.unwrap().errors > errors).await;
    drop(archive);
    host.node.shutdown().await;

    let host = Host::start(node().set("plugins.fuel_max", "10000")).await;
    let mut archive = host.archive("out").await;
    assert_eq!(next_stored(&mut archive).await, "a");
    host.store("raw.boiler", "c").await;
    assert_eq!(next_stored(&mut archive).await, "b");
    host.node.shutdown().await;
}

#[tokio::test]
async fn a_step_that_was_interrupted_before_its_checkpoint_is_not_stored_twice() {
    let dir = tempfile::tempdir().unwrap();
    let host = Host::start(builder(dir.path(), "a")()).await;
    let mut archive = host.archive("out").await;
    let mut options = spec("raw.t", "out");
    options.durable = true;
    host.run("counter", counter(), options).await;

    // The journal cannot be created, so the step fails after it has published.
    let journal = dir.path().join("a/plugins/counter.journal");
    std::fs::create_dir(&journal).unwrap();
    host.store("raw.t", "first").await;
    assert_eq!(counted(&next_stored(&mut archive).await), (1, "first".into()));
    host.wait_warning("disk error").await;
    std::fs::remove_dir(&journal).unwrap();

    host.store("raw.t", "second").await;
    assert_eq!(counted(&next_stored(&mut archive).await), (2, "second".into()));
    assert_eq!(host.plugins.statuses()["counter"].counts.unwrap().inputs, 3);
    host.node.shutdown().await;
}

#[tokio::test]
async fn a_durable_plugin_waits_for_a_full_subscriber_and_keeps_the_order() {
    let dir = tempfile::tempdir().unwrap();
    let host = Host::start(builder(dir.path(), "a")().set("durable.backlog_bytes_max", "64KiB")).await;
    let mut archive = host.archive("out").await;
    let mut options = spec("raw.t", "out");
    options.durable = true;
    host.run("copy", forwarder(""), options).await;
    let payload = |number: usize| format!("{number:4000}");
    let count = 24;
    let waiting =
        || host.node.operator().backlogs().iter().find(|it| it.name == "_plugin.copy").unwrap().messages;
    for number in 0..count {
        host.store("raw.t", payload(number)).await;
        if number < count / 2 {
            wait_until("the plugin has taken the message", || waiting() == 0).await;
        }
    }
    host.wait_warning("waiting to publish on `out`").await;
    for number in 0..count {
        assert_eq!(next_stored(&mut archive).await, payload(number));
    }
    host.node.shutdown().await;
}

#[tokio::test]
async fn the_output_for_a_late_message_has_its_time() {
    let dir = tempfile::tempdir().unwrap();
    let host = Host::start(builder(dir.path(), "a")()).await;
    let mut archive = host.archive("out").await;
    let mut options = spec("raw.t", "out");
    options.durable = true;
    host.run("copy", forwarder(""), options).await;
    let time = Some(PublicationTime::uncertain(UnixMillis(1_500)));
    host.node.publish_with(Publish::new("raw.t", "21.5").unwrap().time(time)).await.unwrap();
    let Ok(Delivery::Message(output)) = in_time("the output", archive.recv()).await else {
        panic!("no output")
    };
    assert_eq!(output.time, time);
    host.node.shutdown().await;
}
