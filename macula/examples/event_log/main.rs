//! A durable event log with a work queue. Published events are captured in a replicated log, and workers share
//! the job of processing them.
//!
//! ```text
//!   publish ── outbox ──► capture ──► log `events` ── consumer ──► work, work, …
//! ```
//!
//! See `README.md` for usage and guarantees.

#[path = "../shared/typed.rs"]
mod typed;

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand};
use macula::coordination::{Consumer, ConsumerOptions, CoordinationError};
use macula::{Decode, Name, Node, Publish};

const LOG: &str = "events";

/// Time to wait for a seed before continuing without peers.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Time to wait for the capturing node before an event is left in the outbox.
const ACK_TIMEOUT: Duration = Duration::from_secs(2);

/// Time that one pull waits for an event.
const PULL_WAIT: Duration = Duration::from_secs(30);

/// A durable event log with a work queue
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
    /// Store published events in the log
    Capture {
        /// Topic pattern to store; `*` matches one segment, `#` zero or more
        #[arg(long, default_value = "events.#")]
        topics: String,
        /// Data directory, which holds the log
        #[arg(long)]
        data: PathBuf,
    },
    /// Publish each line of stdin
    Publish {
        /// Topic to publish to
        #[arg(long, default_value = "events.test")]
        topic: String,
        /// Data directory, which holds the outbox
        #[arg(long)]
        data: PathBuf,
    },
    /// Process events, together with the other workers of the same name
    Work {
        /// Consumer name
        #[arg(long = "as", default_value = "printer")]
        name: String,
    },
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let mut builder = Node::builder().name("event-log").listen(&args.listen);
    builder = match &args.role {
        Role::Capture { data, .. } => builder.data_dir(data),
        // Publishers come and go, so the log must not depend on their votes.
        Role::Publish { data, .. } => builder.data_dir(data).set("platform.eligible", "false"),
        Role::Work { .. } => builder,
    };
    for seed in &args.join {
        builder = builder.seed(seed);
    }
    let node = builder.start().await?;
    println!("listening on port {}", node.listen_addrs()[0].port());
    if !args.join.is_empty() && tokio::time::timeout(JOIN_TIMEOUT, node.joined()).await.is_err() {
        println!("no seed has responded yet; retrying in the background");
    }
    let role = async {
        match &args.role {
            Role::Capture { topics, .. } => capture(&node, topics).await,
            Role::Publish { topic, .. } => publish(&node, topic).await,
            Role::Work { name } => work(&node, name).await,
        }
    };
    let outcome = tokio::select! {
        outcome = role => outcome,
        _ = tokio::signal::ctrl_c() => Ok(()),
    };
    node.shutdown().await;
    outcome
}

async fn capture(node: &Node, topics: &str) -> Result<(), Box<dyn Error>> {
    node.log(LOG)?.capture(topics).await?;
    println!("capturing {topics}");
    std::future::pending().await
}

async fn publish(node: &Node, topic: &str) -> Result<(), Box<dyn Error>> {
    // A node stores events only for the captures that it has heard of. It remembers them across restarts.
    let name: Name = topic.parse()?;
    if !node.operator().has_durable_subscribers(&node.realm(), &name) {
        println!("waiting for a capture of {topic}");
    }
    while !node.operator().has_durable_subscribers(&node.realm(), &name) {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let mut lines = typed::stdin_lines();
    while let Some(line) = lines.recv().await {
        node.publish_acknowledged(Publish::new(topic, line.clone())?, ACK_TIMEOUT).await?;
        println!("published {line}");
    }
    Ok(())
}

async fn work(node: &Node, name: &str) -> Result<(), Box<dyn Error>> {
    let consumer = node.log(LOG)?.consumer(name)?;
    consumer.open(ConsumerOptions::default()).await?;
    println!("working as {name}");
    loop {
        match process_next(&consumer).await {
            Err(macula::Error::Coordination(CoordinationError::Unavailable { .. })) => {
                println!("waiting for the log");
            }
            outcome => outcome?,
        }
    }
}

/// Prints the next event. An event that is not text fails, and ends up in the dead-letter log.
async fn process_next(consumer: &Consumer) -> Result<(), macula::Error> {
    for job in consumer.pull(1, PULL_WAIT).await?.jobs {
        if let (Some(message), Ok(text)) = (job.entry.message(), job.text()) {
            // Escaping keeps publishers from injecting terminal control sequences.
            println!("{} {} {}", job.entry.offset, message.topic, text.escape_debug());
            consumer.acknowledge([job.receipt]).await?;
        } else {
            consumer.fail([job.receipt]).await?;
        }
    }
    Ok(())
}
