//! A web shop made of services that discover and call each other without a proxy, registry or load balancer.
//!
//! ```text
//!   orders ──► shop.order ──► prices.of         nearest, replies cached for a second
//!              (several)      (several)
//!                       └───► payments.charge   least loaded, never run twice
//!                             (several)
//!   watch ──► mesh.health of every instance
//! ```
//!
//! See `README.md` for usage.

mod instance;
mod orders;
mod services;
#[path = "../shared/typed.rs"]
mod typed;
mod watch;

use std::error::Error;
use std::time::Duration;

use clap::{Parser, Subcommand};
use macula::Node;

/// Time to wait for a seed before continuing without peers.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A web shop made of services that call each other directly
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
    /// Run the service that looks up prices
    Prices,
    /// Run the service that charges each order at most once
    Payments,
    /// Run the service that accepts orders and calls the other two
    Shop,
    /// Place orders and print a summary
    Orders {
        /// Number of orders
        #[arg(long, default_value_t = 100)]
        count: u64,
        /// Orders per second
        #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1_000))]
        rate: u32,
    },
    /// Print the health of every instance once per second
    Watch,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let mut builder = Node::builder().name("service").listen(&args.listen);
    for seed in &args.join {
        builder = builder.seed(seed);
    }
    let node = builder.start().await?;
    println!("listening on port {}", node.listen_addrs()[0].port());
    if !args.join.is_empty() && tokio::time::timeout(JOIN_TIMEOUT, node.joined()).await.is_err() {
        println!("no seed has responded yet; retrying in the background");
    }
    let work = async {
        match args.role {
            Role::Prices => services::prices(&node).await,
            Role::Payments => services::payments(&node).await,
            Role::Shop => services::shop(&node).await,
            Role::Orders { count, rate } => orders::place(&node, count, rate).await,
            Role::Watch => watch::watch(&node).await,
        }
    };
    let outcome = tokio::select! {
        outcome = work => outcome,
        _ = tokio::signal::ctrl_c() => Ok(()),
    };
    // A graceful shutdown lets running calls finish, so their callers see no errors.
    node.shutdown().await;
    outcome
}
