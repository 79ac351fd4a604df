//! Restart time and initial delivery time with many retained values.

use std::ops::Range;
use std::time::Instant;

use macula::pubsub::SubscribeOptions;
use macula::{Node, Publish};
use tokio::task::JoinSet;

use super::disk::start;
use crate::role::text;

const VALUE_BYTES: usize = 300;

/// Number of concurrent publishes, which share transactions.
const CONCURRENCY: usize = 2_000;

/// Prints the time to restart a node with `values` retained values, and the time for two successive
/// subscribers to receive them. Subscribers run on that node, on a new replica, and on a new node that stores
/// no state.
pub(super) async fn measure(values: usize) -> Result<(), String> {
    let folder = tempfile::tempdir().map_err(text)?;
    let dir = folder.path().join("keeper");
    let replica = start(&dir).await?;
    let started = Instant::now();
    for first in (0..values).step_by(CONCURRENCY) {
        publish(&replica, first..values.min(first + CONCURRENCY)).await?;
    }
    println!("{:.0} retained values per second", values as f64 / started.elapsed().as_secs_f64());
    replica.shutdown().await;
    drop(replica);

    let started = Instant::now();
    let replica = start(&dir).await?;
    println!("start with {values} retained values of {VALUE_BYTES} B: {:.2?}", started.elapsed());
    subscribe("that node", &replica, values).await?;
    let seed = replica.listen_addrs()[0].to_string();
    for (location, keeps) in [("a new replica", "true"), ("a new node without storage", "false")] {
        let new = Node::builder().listen("127.0.0.1:0").seed(&seed).set("state.keep", keeps);
        let new = new.start().await.map_err(text)?;
        subscribe(location, &new, values).await?;
        new.shutdown().await;
    }
    replica.shutdown().await;
    Ok(())
}

async fn publish(node: &Node, numbers: Range<usize>) -> Result<(), String> {
    let mut publishing = JoinSet::new();
    for number in numbers {
        let message = Publish::new(&format!("values.{number}"), vec![b'x'; VALUE_BYTES]).map_err(text)?;
        publishing.spawn(node.publish_retained(message));
    }
    publishing.join_all().await.into_iter().try_for_each(|published| published.map(drop).map_err(text))
}

async fn subscribe(location: &str, node: &Node, values: usize) -> Result<(), String> {
    for which in ["first", "second"] {
        let started = Instant::now();
        let subscribing = node.subscribe_with_retained(node.realm(), "#", SubscribeOptions::default());
        let mut subscription = subscribing.await.map_err(text)?;
        let found = subscription.retained();
        if found.queued != values {
            return Err(format!(
                "the {which} subscriber at {location} expected {values} values, got {found:?}"
            ));
        }
        let mut messages = Vec::with_capacity(values);
        while messages.len() < values && subscription.recv_many(&mut messages, values).await > 0 {}
        println!("{which} subscriber at {location}: all values after {:.2?}", started.elapsed());
    }
    Ok(())
}
