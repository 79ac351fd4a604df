//! The counting process, which resumes its share of the increments after a restart.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use futures_util::future::try_join_all;
use macula::Node;
use macula::state::{Counter, Map};
use tokio::io::{AsyncBufReadExt as _, BufReader, stdin};
use tokio::time::sleep;

use crate::role::{print_line, report, text};

/// Number of concurrent increments, which share a disk sync.
pub(super) const BATCH: u64 = 256;

/// Time for the updates of a killed incarnation to finish propagating, after which its count is final.
const SETTLED: Duration = Duration::from_secs(3);

/// Arguments of a counting process.
#[derive(Args)]
pub(crate) struct CounterArgs {
    #[arg(long)]
    dir: PathBuf,
    #[arg(long)]
    listen: SocketAddr,
    #[arg(long)]
    join: Vec<String>,
    /// Map field that only this process increments
    #[arg(long)]
    field: String,
    /// Number of increments to make
    #[arg(long)]
    share: u64,
    /// Number of nodes in the mesh
    #[arg(long)]
    nodes: usize,
}

/// Prints the recovered count, the count after each batch, and `done`. Then prints the sum of all fields for
/// each line of input.
pub(crate) async fn run(counting: CounterArgs) -> Result<(), String> {
    let builder = Node::builder()
        .name(&counting.field)
        .listen(&counting.listen.to_string())
        .data_dir(&counting.dir)
        .set("platform.eligible", false)
        .set("admin.socket", counting.dir.join("admin").display().to_string())
        .on_this_runtime();
    let node = counting.join.iter().fold(builder, |builder, seed| builder.seed(seed));
    let node = node.start().await.map_err(text)?;
    while node.members().len() < counting.nodes {
        sleep(Duration::from_millis(50)).await;
    }
    sleep(SETTLED).await;
    let map = node.state().map("bench").await.map_err(text)?;
    let counter = map.counter(&counting.field);
    report(&counter.value())?;
    let mut orders = BufReader::new(stdin()).lines();
    // Wait for the parent to verify the recovered count.
    orders.next_line().await.map_err(text)?;
    count(&counter, counting.share).await?;
    print_line("done");
    while let Ok(Some(_)) = orders.next_line().await {
        report(&total(&map))?;
    }
    Ok(())
}

async fn count(counter: &Counter, share: u64) -> Result<(), String> {
    let mut counted = u64::try_from(counter.value()).map_err(text)?;
    while counted < share {
        let some = BATCH.min(share - counted);
        try_join_all((0..some).map(|_| counter.add(1))).await.map_err(text)?;
        counted += some;
        report(&counted)?;
    }
    Ok(())
}

fn total(map: &Map) -> i64 {
    let counted = map.fields().into_values().map(|view| match view {
        macula::state::View::Counter(value) => value,
        _ => 0,
    });
    counted.sum()
}
