//! A peer-to-peer whiteboard, stored in a replicated map that all nodes can edit concurrently.
//!
//! See `README.md` for usage.

#[path = "../shared/typed.rs"]
mod typed;

use std::collections::BTreeMap;
use std::error::Error;

use clap::Parser;
use macula::Node;
use macula::state::{Kind, View};

use crate::typed::stdin_lines;

/// A shared whiteboard. Type `TITLE TEXT` to write a note, `TITLE` to erase it, or `/quit` to exit
#[derive(Parser)]
struct Args {
    /// UDP address to listen on
    #[arg(long, default_value = "[::]:0")]
    listen: String,
    /// Address of a running node, as host:port (repeatable)
    #[arg(long)]
    join: Vec<String>,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let mut builder = Node::builder().listen(&args.listen);
    for seed in &args.join {
        builder = builder.seed(seed);
    }
    let node = builder.start().await?;
    println!("listening on port {}", node.listen_addrs()[0].port());

    let board = node.state().map("whiteboard").await?;
    let mut changes = board.changes();
    let mut input = stdin_lines();
    loop {
        tokio::select! {
            Some(notes) = changes.next() => show(&notes),
            line = input.recv() => {
                let Some(line) = line.filter(|line| line != "/quit") else { break };
                let changed = match line.split_once(' ') {
                    Some((title, text)) => board.lww(title).set(text.to_owned()),
                    None => board.remove(&line),
                };
                if let Err(error) = changed.await {
                    println!("* {error}");
                }
            }
        }
    }
    node.shutdown().await;
    Ok(())
}

fn show(notes: &BTreeMap<(String, Kind), View>) {
    println!("--- the whiteboard");
    for ((title, _), note) in notes {
        if let View::Lww(Some(text)) = note {
            println!("{}: {}", sanitize(title), sanitize(&String::from_utf8_lossy(text)));
        }
    }
}

/// Replaces control characters, so that peers cannot inject terminal escape sequences.
fn sanitize(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect()
}
