//! A replicated key-value store. Each value is stored on three nodes, and is replicated again when one of
//! them fails.
//!
//! ```text
//!   kv.get, kv.put ──► coordinator (any node) ──► kv.replica at the owners of the key: rendezvous hashing over
//!                                                 the providers of `kv.replica` in the directory
//! ```
//!
//! See `README.md` for usage and guarantees.

mod coordinator;
mod owners;
mod repair;
mod replica;
mod store;
#[path = "../shared/typed.rs"]
mod typed;

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use macula::{Call, Decode, HandlerError, Json, Node, Reply};
use serde::{Deserialize, Serialize};

use crate::coordinator::Coordinator;
use crate::store::Store;
use crate::typed::stdin_lines;

/// Time to wait for a seed before continuing without peers.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

const HELP: &str = "put KEY VALUE · get KEY · delete KEY · where KEY · status · quit";

/// A node of a replicated key-value store
#[derive(Parser)]
struct Args {
    /// UDP address to listen on
    #[arg(long, default_value = "[::]:0")]
    listen: String,
    /// Address of a running node, as host:port (repeatable)
    #[arg(long)]
    join: Vec<String>,
}

/// Arguments of `kv.put`. Omitting the value deletes the key.
#[derive(Serialize, Deserialize)]
struct Put {
    key: String,
    value: Option<String>,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let mut builder = Node::builder().name("kv-store").listen(&args.listen);
    for seed in &args.join {
        builder = builder.seed(seed);
    }
    let node = builder.start().await?;
    println!("listening on port {}", node.listen_addrs()[0].port());
    println!("this is node {}", node.node_id().short());
    if !args.join.is_empty() && tokio::time::timeout(JOIN_TIMEOUT, node.joined()).await.is_err() {
        println!("no seed has responded yet; retrying in the background");
    }
    let store = Arc::new(Store::new(node.node_id()));
    let _replica = replica::register(&node, &store).await?;
    let coordinator = Arc::new(Coordinator::new(node.clone(), store.clone()));
    let _access = register(&node, &coordinator).await?;
    let repair = tokio::spawn(repair::run(node.clone(), store));
    println!("ready: {HELP}");

    let mut input = stdin_lines();
    loop {
        let line = tokio::select! {
            line = input.recv() => line,
            _ = tokio::signal::ctrl_c() => None,
        };
        let Some(line) = line.filter(|line| line != "quit") else { break };
        match answer(&coordinator, &line).await {
            Ok(answer) => println!("{answer}"),
            Err(error) => println!("error: {error}"),
        }
    }
    repair.abort();
    node.shutdown().await;
    Ok(())
}

async fn answer(coordinator: &Coordinator, line: &str) -> Result<String, Box<dyn Error>> {
    let words: Vec<&str> = line.trim().splitn(3, ' ').collect();
    Ok(match words[..] {
        ["put", key, value] => {
            format!("stored on {} nodes", coordinator.put(key, Some(value.to_owned())).await?)
        }
        ["delete", key] => format!("deleted on {} nodes", coordinator.put(key, None).await?),
        ["get", key] => match coordinator.get(key).await? {
            Some(value) => format!("{key} = {value}"),
            None => format!("{key} not found"),
        },
        ["where", key] => {
            let copies = coordinator.copies(key).await?;
            format!("{key} has {} copies: {}", copies.len(), copies.join(", "))
        }
        ["status"] => coordinator.status().await?,
        _ => HELP.into(),
    })
}

/// Registers `kv.get` and `kv.put`, so that other programs can use the store through any node.
async fn register(
    node: &Node,
    coordinator: &Arc<Coordinator>,
) -> Result<[macula::Registration; 2], macula::Error> {
    let reads = coordinator.clone();
    let writes = coordinator.clone();
    let get = move |call: Call| {
        let reads = reads.clone();
        async move { json_reply(reads.get(&call.text()?).await) }
    };
    let put = move |call: Call| {
        let writes = writes.clone();
        async move {
            let Json(Put { key, value }) = call.decode::<Json<Put>>()?;
            json_reply(writes.put(&key, value).await)
        }
    };
    Ok([node.register("kv.get", get).await?, node.register("kv.put", put).await?])
}

fn json_reply(outcome: Result<impl Serialize, coordinator::StoreError>) -> Result<Reply, HandlerError> {
    macula::reply(Json(outcome?))
}
