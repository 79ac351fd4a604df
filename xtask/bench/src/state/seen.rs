//! Propagation latency of a change among in-process nodes that are connected over QUIC.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use macula::Node;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::quantile;
use crate::role::text;

/// Interval between changes, which keeps them from queueing.
const PAUSE: Duration = Duration::from_millis(20);

/// Timeout for a change to reach all nodes.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for the mesh to form.
const MESH_TIMEOUT: Duration = Duration::from_secs(120);

async fn mesh(count: usize) -> Result<Vec<Node>, String> {
    let start =
        |name: usize| Node::builder().name(&format!("n{name}")).listen("127.0.0.1:0").on_this_runtime();
    let first = start(0).start().await.map_err(text)?;
    let seed = first.listen_addrs()[0].to_string();
    let mut nodes = vec![first];
    for name in 1..count {
        nodes.push(start(name).seed(&seed).start().await.map_err(text)?);
    }
    let gathered = async {
        while nodes.iter().any(|node| node.members().len() < count) {
            sleep(Duration::from_millis(200)).await;
        }
        // Replica placement is recomputed once per second.
        sleep(Duration::from_secs(3)).await;
    };
    timeout(MESH_TIMEOUT, gathered).await.map_err(|_| "the mesh did not form in time")?;
    Ok(nodes)
}

/// Waits until `nodes` nodes have seen change `number`, and returns their latencies.
async fn until_seen(
    seen: &mut mpsc::Receiver<(u64, Instant)>,
    number: u64,
    nodes: usize,
    started: Instant,
) -> Option<Vec<Duration>> {
    let mut took = Vec::new();
    while took.len() < nodes {
        let (seen, at) = seen.recv().await?;
        if seen == number {
            took.push(at.duration_since(started));
        }
    }
    Some(took)
}

pub(super) async fn measure(count: usize, changes: u64) -> Result<(), String> {
    let nodes = mesh(count.max(2)).await?;
    let opened = nodes.iter().map(|node| {
        let state = node.state();
        async move { state.lww("bench").await.map_err(text) }
    });
    let registers = try_join_all(opened).await?;
    let (sees, mut seen) = mpsc::channel(registers.len());
    for register in &registers {
        let mut changes = register.changes();
        let sees = sees.clone();
        tokio::spawn(async move {
            while let Some(value) = changes.next().await {
                let number = value.and_then(|value| std::str::from_utf8(&value).ok()?.parse().ok());
                let Some(number) = number else { continue };
                if sees.send((number, Instant::now())).await.is_err() {
                    // The benchmark has finished.
                    return;
                }
            }
        });
    }
    let mut each = Vec::new();
    let mut last = Vec::new();
    for number in 1..=changes {
        let author = &registers[number as usize * 7 % registers.len()];
        let started = Instant::now();
        author.set(number.to_string()).await.map_err(text)?;
        let took =
            timeout(PROPAGATION_TIMEOUT, until_seen(&mut seen, number, registers.len(), started)).await;
        let took = took.ok().flatten().ok_or("a change did not reach all nodes in time")?;
        last.extend(took.iter().max());
        each.extend(took);
        sleep(PAUSE).await;
    }
    each.sort_unstable();
    last.sort_unstable();
    let millis = |all: &[Duration], percent| quantile(all, percent).as_secs_f64() * 1e3;
    println!(
        "a change on {count} nodes: {:.1} ms to the last node (p99 {:.1}), {:.1} ms per node (p99 {:.1})",
        millis(&last, 50),
        millis(&last, 99),
        millis(&each, 50),
        millis(&each, 99),
    );
    Ok(())
}
