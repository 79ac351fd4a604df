//! A durable event log. A recorder writes published events to disk. Followers replay them from any offset
//! over a streaming call, and then receive new events live.
//!
//! ```text
//!   publish ── acknowledged ──► recorder: file ── log.read (streaming call) ──► follow, from any offset
//! ```
//!
//! See `README.md` for usage and guarantees.

mod file;
mod follower;
mod publisher;
mod recorder;
#[path = "../shared/typed.rs"]
mod typed;

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand};
use macula::Node;
use serde::{Deserialize, Serialize};

/// Time to wait for a seed before continuing without peers.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A durable event log with replay
#[derive(Parser)]
struct Args {
    #[command(subcommand)]
    role: Role,
    /// UDP address to listen on
    #[arg(long, global = true, default_value = "[::]:0")]
    listen: String,
    /// Address of a running node, as host:port (repeatable)
    #[arg(long, global = true)]
    join: Vec<String>,
}

#[derive(Subcommand)]
enum Role {
    /// Record published events in a file
    Keep {
        /// Topic pattern to record; `*` matches one segment, `#` zero or more
        #[arg(long, default_value = "events.#")]
        topics: String,
        /// Path of the log file, created if missing
        #[arg(long)]
        file: PathBuf,
    },
    /// Print stored events, then new ones as they arrive
    Follow {
        /// Offset of the first event to print
        #[arg(long, default_value_t = 0)]
        from: u64,
    },
    /// Publish each line of stdin and wait until it is stored
    Publish {
        /// Topic to publish to
        #[arg(long, default_value = "events.test")]
        topic: String,
    },
}

/// An event, as stored in the file and sent to followers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Event {
    /// Position in the log. Offsets start at zero and have no gaps.
    offset: u64,
    topic: String,
    /// Id chosen by the publisher. Retries use the same id, so duplicates can be detected.
    id: String,
    text: String,
}

/// Message header that carries the event id.
const ID_HEADER: &str = "event-id";

/// Procedure that streams the log.
const READ: &str = "log.read";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let mut builder = Node::builder().name("event-log").listen(&args.listen);
    for seed in &args.join {
        builder = builder.seed(seed);
    }
    let node = builder.start().await?;
    println!("listening on port {}", node.listen_addrs()[0].port());
    if !args.join.is_empty() && tokio::time::timeout(JOIN_TIMEOUT, node.joined()).await.is_err() {
        println!("no seed has responded yet; retrying in the background");
    }
    let work = async {
        match &args.role {
            Role::Keep { topics, file } => recorder::record(&node, topics, file).await,
            Role::Follow { from } => follower::follow(&node, *from).await,
            Role::Publish { topic } => publisher::publish(&node, topic).await,
        }
    };
    let outcome = tokio::select! {
        outcome = work => outcome,
        _ = tokio::signal::ctrl_c() => Ok(()),
    };
    node.shutdown().await;
    outcome
}
