//! Captured logs and consumers on whole nodes.

use std::fs;
use std::path::Path;

use macula::coordination::{CoordinationError, LogOffset, Refusal};
use macula::{Decode, Error, Log, Node, Publish};
use macula_testkit::{TIMEOUT, wait_for};

use crate::support::node;

async fn publish(node: &Node, text: &str) {
    let message = Publish::new("meter.hall", text.to_owned()).unwrap().header("unit", "kWh");
    node.publish_acknowledged(message, TIMEOUT).await.unwrap();
}

/// Waits until the log's captured messages are exactly `expected`.
async fn wait_for_messages(log: &Log, expected: &[&str]) {
    wait_for("the log has the messages", async || {
        let page = log.read(LogOffset(0)).await.map_err(|error| error.to_string())?;
        let texts: Vec<_> =
            page.entries.iter().map(|entry| entry.message().unwrap().text().unwrap()).collect();
        if texts == expected { Ok(()) } else { Err(format!("{texts:?}")) }
    })
    .await;
}

fn refusal<T: std::fmt::Debug>(outcome: Result<T, Error>) -> Refusal {
    match outcome {
        Err(Error::Coordination(CoordinationError::Refused(refusal))) => refusal,
        other => panic!("expected a refusal, got {other:?}"),
    }
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &target);
        } else if entry.path().is_file() {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

#[tokio::test]
async fn capture_resumes_after_a_restart_and_a_restored_subscription() {
    let folder = tempfile::tempdir().unwrap();
    let durable = folder.path().join("a").join("durable");
    let backup = folder.path().join("backup");
    let a = node("a", Some(folder.path()), None).await;
    a.log("readings").unwrap().capture("meter.#").await.unwrap();
    publish(&a, "1").await;
    a.shutdown().await;
    copy(&durable, &backup);

    let a = node("a", Some(folder.path()), None).await;
    publish(&a, "2").await;
    wait_for_messages(&a.log("readings").unwrap(), &["1", "2"]).await;
    a.shutdown().await;
    fs::remove_dir_all(&durable).unwrap();
    copy(&backup, &durable);

    // The next message reuses a sequence number that the log has already seen.
    let a = node("a", Some(folder.path()), None).await;
    publish(&a, "3").await;
    wait_for_messages(&a.log("readings").unwrap(), &["1", "2", "3"]).await;
    a.shutdown().await;
}

#[tokio::test]
async fn capture_can_be_stopped_and_ends_with_its_log() {
    let folder = tempfile::tempdir().unwrap();
    let a = node("a", Some(folder.path()), None).await;
    let log = a.log("readings").unwrap();
    log.capture("meter.#").await.unwrap();
    publish(&a, "1").await;
    wait_for_messages(&log, &["1"]).await;
    log.stop_capture().await.unwrap();
    assert_eq!(refusal(log.stop_capture().await), Refusal::CaptureUnknown);

    log.capture("meter.#").await.unwrap();
    publish(&a, "2").await;
    wait_for_messages(&log, &["1", "2"]).await;
    log.delete().await.unwrap();
    a.publish("meter.hall", "3").await.unwrap();
    macula_testkit::wait_until("the subscription is deleted", || a.operator().backlogs().is_empty()).await;
    assert_eq!(log.info().await.unwrap(), None);
    a.shutdown().await;
}

#[cfg(feature = "testing")]
mod in_memory {
    use std::sync::Arc;
    use std::time::Duration;

    use macula::NodeBuilder;
    use macula::coordination::{ConsumerOptions, HistoryQuery};
    use macula::pubsub::{PublicationTime, UnixMillis};
    use macula::testing::{Injected, MemoryNetwork};
    use macula_transport::TokioClock;
    use tokio::time::Instant;

    use super::*;
    use crate::support::{addr_of, wait_for_members};

    async fn pair(network: &MemoryNetwork, builder: impl Fn(&str) -> NodeBuilder) -> (Node, Node) {
        let a = builder("a").in_memory(network).start().await.unwrap();
        let b = builder("b").in_memory(network).set("platform.eligible", "false").seed(&addr_of(&a));
        let b = b.start().await.unwrap();
        wait_for_members(&[&a, &b]).await;
        (a, b)
    }

    #[tokio::test(start_paused = true)]
    async fn one_node_captures_messages_that_were_published_offline() {
        let folder = tempfile::tempdir().unwrap();
        let network = MemoryNetwork::new(1);
        let (a, b) = pair(&network, |name| Node::builder().data_dir(folder.path().join(name))).await;
        let log = a.log("readings").unwrap();
        log.capture("meter.#").await.unwrap();
        assert_eq!(refusal(b.log("readings").unwrap().capture("meter.#").await), Refusal::CaptureTaken);
        publish(&b, "1").await;
        network.partition(a.node_id(), b.node_id());
        b.publish("meter.hall", "2").await.unwrap();
        network.heal_all();
        publish(&b, "3").await;
        wait_for_messages(&log, &["1", "2", "3"]).await;

        let first = log.read(LogOffset(0)).await.unwrap().entries[0].message().unwrap();
        assert_eq!((first.topic.as_str(), first.publisher), ("meter.hall", b.node_id()));
        assert!(first.headers.iter().any(|(name, value)| name == "unit" && value == "kWh"));
        let info = log.capture_info().await.unwrap().unwrap();
        assert_eq!((info.owner, info.stored, info.missed), (a.node_id(), 3, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn history_selects_by_topic_and_time_whatever_the_order_of_arrival() {
        let folder = tempfile::tempdir().unwrap();
        let network = MemoryNetwork::new(1);
        let (a, b) = pair(&network, |name| Node::builder().data_dir(folder.path().join(name))).await;
        a.log("readings").unwrap().capture("meter.#").await.unwrap();
        let times: Vec<u64> = (400..700).chain(1..400).collect();
        for at in &times {
            let message = Publish::new(&format!("meter.{}", at % 2), "21.5").unwrap();
            let time = PublicationTime::uncertain(UnixMillis(*at));
            a.publish_with(message.time(Some(time))).await.unwrap();
        }
        let query =
            HistoryQuery::new("*.0").unwrap().since(UnixMillis(396)).until(UnixMillis(406)).page_entries(2);
        for node in [&a, &b] {
            let log = node.log("readings").unwrap();
            let mut found = Vec::new();
            let mut from = LogOffset(0);
            wait_for("the whole log has been searched", async || {
                let page = log.history(&query, from).await.unwrap();
                found.extend(page.entries.iter().map(|entry| entry.message().unwrap().time.unwrap().at.0));
                from = page.next;
                if from.0 == times.len() as u64 { Ok(()) } else { Err(format!("{from:?}")) }
            })
            .await;
            assert_eq!(found, [400, 402, 404, 396, 398]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn restored_capture_skips_nothing_if_it_restarts_again_while_offline() {
        let folder = tempfile::tempdir().unwrap();
        let durable = folder.path().join("b").join("durable");
        let backup = folder.path().join("backup");
        let network = MemoryNetwork::new(3);
        let builder = |name: &str| Node::builder().data_dir(folder.path().join(name));
        let (a, b) = pair(&network, builder).await;
        let restart = async || {
            let b = builder("b").in_memory(&network).set("platform.eligible", "false").seed(&addr_of(&a));
            b.start().await.unwrap()
        };
        let log = a.log("readings").unwrap();
        b.log("readings").unwrap().capture("meter.#").await.unwrap();
        copy(&durable, &backup);
        publish(&b, "1").await;
        wait_for_messages(&log, &["1"]).await;
        b.shutdown().await;
        fs::remove_dir_all(&durable).unwrap();
        copy(&backup, &durable);

        network.partition(a.node_id(), b.node_id());
        let b = restart().await;
        publish(&b, "2").await;
        b.shutdown().await;
        network.heal_all();
        let b = restart().await;
        wait_for_members(&[&a, &b]).await;
        wait_for_messages(&log, &["1", "2"]).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_capture_that_is_stopped_while_its_node_is_cut_off_passes_its_messages_on() {
        let folder = tempfile::tempdir().unwrap();
        let network = MemoryNetwork::new(4);
        let (a, b) = pair(&network, |name| Node::builder().data_dir(folder.path().join(name))).await;
        let [on_a, on_b] = [&a, &b].map(|node| node.log("readings").unwrap());
        on_b.capture("meter.#").await.unwrap();
        publish(&b, "1").await;
        wait_for_messages(&on_a, &["1"]).await;

        network.partition(a.node_id(), b.node_id());
        on_a.stop_capture().await.unwrap();
        on_b.capture("meter.#").await.unwrap_err();
        b.publish("meter.hall", "2").await.unwrap();
        network.heal_all();
        wait_for_members(&[&a, &b]).await;
        // tidy: allow(sleep): the clock is paused, and the stopped capture must not expire meanwhile
        tokio::time::sleep(Duration::from_secs(30)).await;
        on_a.capture("meter.#").await.unwrap();
        wait_for_messages(&on_a, &["1", "2"]).await;
    }

    #[tokio::test(start_paused = true)]
    async fn entry_is_redelivered_until_it_becomes_a_dead_letter() {
        let network = MemoryNetwork::new(2);
        // Consumer timeouts use the leader's wall clock, which by default ignores paused time.
        let clock = TokioClock::default();
        let injected = || Injected { boot_clock: Some(Arc::new(clock)), ..Injected::default() };
        let (a, b) = pair(&network, |_| Node::builder().injected(injected())).await;
        a.log("orders").unwrap().append_many(["chair", "table"]).await.unwrap();
        let [on_a, on_b] = [&a, &b].map(|node| node.log("orders").unwrap().consumer("shipping").unwrap());
        let minute = Duration::from_secs(60);
        let mut options = ConsumerOptions::default();
        options.timeout = Some(minute);
        options.attempts = Some(3);
        on_a.open(options).await.unwrap();
        assert_eq!(on_b.pull(1, minute).await.unwrap().jobs[0].payload, "chair");
        let table = on_a.pull(9, minute).await.unwrap().jobs;
        assert_eq!((table.len(), table[0].text().unwrap().as_str()), (1, "table"));
        on_a.acknowledge([table[0].receipt]).await.unwrap();

        network.partition(a.node_id(), b.node_id());
        let second = on_a.pull(1, minute / 2).await.unwrap().jobs;
        assert_eq!(second[0].receipt.attempt, 2, "the worker's session has ended");
        let started = Instant::now();
        let third = on_a.pull(1, minute * 2).await.unwrap().jobs;
        assert!(started.elapsed() > minute / 2 && third[0].receipt.attempt == 3, "the timeout has passed");
        on_a.fail([third[0].receipt]).await.unwrap();
        assert!(on_a.pull(1, minute).await.unwrap().jobs.is_empty());

        let dead = a.log("orders.shipping.dead").unwrap().read(LogOffset(0)).await.unwrap().entries;
        assert_eq!((dead.len(), dead[0].text().unwrap().as_str()), (1, "chair"));
        let info = on_a.info().await.unwrap();
        assert_eq!((info.position, info.lag, info.dead_letters), (LogOffset(2), 0, 1));
        on_a.delete().await.unwrap();
        assert_eq!(refusal(on_a.pull(1, minute).await), Refusal::ConsumerUnknown);
    }
}
