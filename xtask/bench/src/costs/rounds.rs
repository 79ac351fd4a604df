//! The counted work: two nodes in one process that take turns, so that batches do not depend on the machine's speed.
//!
//! The [program](crate::program) compiles this file too.

use bytes::Bytes;
use macula::{Call, Node, Publish, Reply};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::protocol::{report, text};

const TOPIC: &str = "bench.messages";
const PROCEDURE: &str = "bench.echo";

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Operation {
    Publish,
    PublishWith,
    Call,
}

/// Operations that all start before the first of them is awaited.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Round {
    pub(crate) operation: Operation,
    pub(crate) payload_bytes: usize,
    pub(crate) operations: u32,
}

/// Runs a [`Round`] repeatedly, and reports the number of wake-ups. `rounds` is the round and a count, as JSON.
#[tokio::main(worker_threads = 2)]
pub(crate) async fn run(rounds: &str) -> Result<(), String> {
    let (round, count) = serde_json::from_str(rounds).map_err(text)?;
    report(&repeat(round, count).await.map_err(text)?)
}

async fn repeat(round: Round, count: u32) -> Result<u64, Box<dyn std::error::Error>> {
    let sink = Node::builder().listen("127.0.0.1:0").start().await?;
    let mut messages = sink.subscribe(TOPIC).await?;
    sink.register(PROCEDURE, |call: Call| async move { Ok(Reply::new(call.payload)) }).await?.keep();
    let source =
        Node::builder().listen("127.0.0.1:0").seed(&sink.listen_addrs()[0].to_string()).start().await?;
    source.arrived().await;
    let payload = Bytes::from(vec![7; round.payload_bytes]);
    for _ in 0..count {
        match round.operation {
            Operation::Publish | Operation::PublishWith => {
                for _ in 0..round.operations {
                    let published = match round.operation {
                        Operation::PublishWith => {
                            source.publish_with(Publish::new(TOPIC, payload.clone())?).await?
                        }
                        _ => source.publish(TOPIC, payload.clone()).await?,
                    };
                    assert_eq!(published.peers, 1, "a round fits in the queues");
                }
                for _ in 0..round.operations {
                    messages.recv().await;
                }
            }
            Operation::Call if round.operations == 1 => _ = source.call(PROCEDURE, payload.clone()).await?,
            Operation::Call => {
                let calls: JoinSet<_> =
                    (0..round.operations).map(|_| source.call(PROCEDURE, payload.clone())).collect();
                for reply in calls.join_all().await {
                    reply?;
                }
            }
        }
    }
    Ok(wakeups(std::process::id()))
}

/// Returns how often the running threads of a process have gone to sleep.
pub(crate) fn wakeups(pid: u32) -> u64 {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let of_thread = |thread: std::fs::DirEntry| {
        let status = std::fs::read_to_string(thread.path().join("status")).ok()?;
        status
            .lines()
            .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:")?.trim().parse::<u64>().ok())
    };
    threads.filter_map(of_thread).sum()
}
