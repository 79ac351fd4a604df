//! Durable write throughput and restart time of shared state.

use std::path::Path;
use std::time::{Duration, Instant};

use macula::state::Counter;
use macula::{Error, Node};
use tokio::task::JoinSet;

const VALUE_BYTES: usize = 300;

/// Number of concurrent writes, which share transactions.
const CONCURRENCY: usize = 2_000;

/// Prints the rate of durable changes, and the time to restart a node that stores `values` values.
pub(super) async fn measure(values: usize) -> Result<(), String> {
    let folder = tempfile::tempdir().map_err(|cause| cause.to_string())?;
    let dir = folder.path().join("node");
    let node = start(&dir).await?;
    for clients in [1, 64] {
        let rate = rate(&node, clients).await.map_err(|error| error.to_string())?;
        println!("durable changes, {clients} concurrent: {rate:.0} per second");
    }
    for first in (0..values).step_by(CONCURRENCY) {
        write(&node, first..values.min(first + CONCURRENCY)).await.map_err(|error| error.to_string())?;
    }
    // A copy of the open database and its journal is equivalent to the files left by a crash.
    let killed = folder.path().join("killed");
    std::fs::create_dir(&killed).map_err(|cause| cause.to_string())?;
    for file in ["state.redb", "state.redb.journal"] {
        std::fs::copy(dir.join(file), killed.join(file)).map_err(|cause| cause.to_string())?;
    }
    node.shutdown().await;
    drop(node);
    for (how, dir) in [("a clean shutdown", dir), ("a crash", killed)] {
        let started = Instant::now();
        let node = start(&dir).await?;
        let took = started.elapsed();
        let last = node.state().lww(&name(values - 1)).await.map_err(|error| error.to_string())?;
        if last.get().is_none_or(|value| value.len() != VALUE_BYTES) {
            return Err("a value is missing after the restart".into());
        }
        println!("start with {values} values of {VALUE_BYTES} B, after {how}: {took:.2?}");
        node.shutdown().await;
    }
    Ok(())
}

pub(super) async fn start(dir: &Path) -> Result<Node, String> {
    let started = Instant::now();
    loop {
        match Node::builder().listen("127.0.0.1:0").data_dir(dir).start().await {
            // The previous node's thread may briefly still hold the directory lock.
            Err(error) if error.is_in_use() && started.elapsed() < Duration::from_secs(1) => {
                tokio::task::yield_now().await;
            }
            started => return started.map_err(|error| error.to_string()),
        }
    }
}

fn name(number: usize) -> String {
    format!("values.{number}")
}

async fn rate(node: &Node, clients: usize) -> Result<f64, Error> {
    const TIME: Duration = Duration::from_secs(3);
    let count = |counter: Counter| async move {
        let started = Instant::now();
        let mut changes = 0_u32;
        while started.elapsed() < TIME {
            counter.add(1).await?;
            changes += 1;
        }
        Ok::<_, Error>(f64::from(changes) / started.elapsed().as_secs_f64())
    };
    let mut counting = JoinSet::new();
    for client in 0..clients {
        counting.spawn(count(node.state().counter(&format!("counters.{client}")).await?));
    }
    counting.join_all().await.into_iter().sum()
}

async fn write(node: &Node, numbers: std::ops::Range<usize>) -> Result<(), Error> {
    let mut writing = JoinSet::new();
    for number in numbers {
        let state = node.state();
        writing.spawn(async move {
            let value = state.lww(&name(number)).await?;
            value.set(vec![b'x'; VALUE_BYTES]).await
        });
    }
    writing.join_all().await.into_iter().collect()
}
