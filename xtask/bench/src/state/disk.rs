//! What the disk makes of shared state: changes that are waited for, and restarts with many values.

use std::path::Path;
use std::time::{Duration, Instant};

use macula::{Counter, Error, Node};
use tokio::task::JoinSet;

const VALUE_BYTES: usize = 300;

/// Values that are written at the same time, and so share transactions.
const AT_ONCE: usize = 2_000;

/// Prints how many changes a second clients get, each of which waits for the disk, and how long a node takes to start with so many values.
pub(super) async fn measure(values: usize) -> Result<(), String> {
    let folder = tempfile::tempdir().map_err(|cause| cause.to_string())?;
    let place = folder.path().join("node");
    let node = start(&place).await?;
    for clients in [1, 64] {
        let rate = rate(&node, clients).await.map_err(|error| error.to_string())?;
        println!("changes that wait for the disk, {clients} at a time: {rate:.0} a second");
    }
    for first in (0..values).step_by(AT_ONCE) {
        write(&node, first..values.min(first + AT_ONCE)).await.map_err(|error| error.to_string())?;
    }
    // What a process that is killed leaves.
    let killed = folder.path().join("killed");
    std::fs::create_dir(&killed).map_err(|cause| cause.to_string())?;
    std::fs::copy(place.join("state.redb"), killed.join("state.redb")).map_err(|cause| cause.to_string())?;
    node.shutdown().await;
    drop(node);
    for (how, place) in [("in order", place), ("by a kill", killed)] {
        let begun = Instant::now();
        let node = start(&place).await?;
        let took = begun.elapsed();
        let last = node.state().lww(&name(values - 1)).await.map_err(|error| error.to_string())?;
        if last.get().is_none_or(|value| value.len() != VALUE_BYTES) {
            return Err("a value is missing after the restart".into());
        }
        println!("start with {values} values of {VALUE_BYTES} B, after an end {how}: {took:.2?}");
        node.shutdown().await;
    }
    Ok(())
}

pub(super) async fn start(place: &Path) -> Result<Node, String> {
    let begun = Instant::now();
    loop {
        match Node::builder().listen("127.0.0.1:0").data_dir(place).start().await {
            // The thread of the node before may still hold the directory for a moment.
            Err(error) if error.is_in_use() && begun.elapsed() < Duration::from_secs(1) => {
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
        let begun = Instant::now();
        let mut changes = 0_u32;
        while begun.elapsed() < TIME {
            counter.add(1).await?;
            changes += 1;
        }
        Ok::<_, Error>(f64::from(changes) / begun.elapsed().as_secs_f64())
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
