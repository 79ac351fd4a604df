//! Matchmaking with leader election, fencing tokens and a replicated log.
//!
//! An elected coordinator pairs players from different nodes. It can be killed at any time without losing a
//! player or matching one twice.
//!
//! ```text
//!   play ── arcade.enter, called on the election leader ──► coordinator ── Enter, Match ──► ledger (a log of three hosts)
//!     ▲                                                                                       │
//!     └──────────────────────── players look up their matches ────────────────────────────────┘
//! ```
//!
//! See `README.md` for usage and an explanation of the guarantees.

mod check;
mod host;
mod ledger;
mod player;

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand};
use macula::Node;

/// Time to wait for a seed before continuing without peers.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Matchmaking with an elected coordinator and a replicated ledger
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
    /// Replicate the ledger, and match players when elected coordinator
    Host {
        /// Data directory for this host's replica of the ledger
        #[arg(long)]
        data: PathBuf,
    },
    /// Add players and wait until each has a game
    Play {
        /// Prefix of the player names, to which a number is appended
        #[arg(long)]
        name: String,
        /// Number of players
        #[arg(long, default_value_t = 1)]
        players: u32,
        /// Interval between players, in milliseconds
        #[arg(long, default_value_t = 100)]
        every: u64,
    },
    /// Verify that no player is in two games
    Check,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let mut builder = Node::builder().name("arcade").listen(&args.listen);
    if let Role::Host { data } = &args.role {
        builder = builder.data_dir(data);
    }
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
            Role::Host { .. } => host::host(&node).await,
            Role::Play { name, players, every } => {
                player::play(&node, name, *players, Duration::from_millis(*every)).await
            }
            Role::Check => check::check(&node).await,
        }
    };
    let outcome = tokio::select! {
        outcome = work => outcome,
        _ = tokio::signal::ctrl_c() => Ok(()),
    };
    node.shutdown().await;
    outcome
}
