//! The `host` command, which replicates the ledger and matches players while it is the coordinator.

use std::error::Error;
use std::time::Duration;

use macula::coordination::FencingToken;
use macula::{Call, Election, HandlerError, Log, Node, Registration, Reply};

use crate::ledger::{Entry, LEDGER, Reader};

/// Name of the election that chooses the coordinator.
pub(crate) const ELECTION: &str = "arcade.coordinator";

/// Procedure that adds a player to the ledger.
pub(crate) const ENTER: &str = "arcade.enter";

/// Delay before retrying while the consensus group is unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Campaigns for the coordinator role, and matches players whenever it wins. Runs until the process exits.
pub(crate) async fn host(node: &Node) -> Result<(), Box<dyn Error>> {
    let election = node.election(ELECTION)?;
    let _enter = register_enter(node).await?;
    println!("ready");
    loop {
        if let Err(error) = election.campaign("").await {
            println!("campaign failed, retrying: {error}");
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        let token = wait_for_leadership(&election).await;
        let reason = match coordinate(node, token).await {
            Ok(()) => "another host took over".into(),
            Err(error) => error.to_string(),
        };
        // Resign even if the lease is still valid. The outcome of the last write may be unknown, and only a
        // new token invalidates that write.
        println!("coordinator stepped down: {reason}");
        if let Err(error) = election.resign().await {
            println!("failed to resign: {error}");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

async fn wait_for_leadership(election: &Election) -> FencingToken {
    let mut changes = election.changes();
    loop {
        changes.next().await;
        if let Some(token) = election.token() {
            return token;
        }
    }
}

/// Matches players as they arrive. Returns when another host becomes the coordinator.
///
/// Checking for leadership before a write would not help, because the process could be paused between the
/// check and the write. Instead, a write is valid only if no newer `Lead` entry precedes it in the log. This
/// is safe because the coordinator follows three rules:
///
/// 1. It reads its own `Lead` entry, and therefore all earlier matches, before making a match.
/// 2. It reads back its last write before making the next match.
/// 3. If the outcome of a write is unknown, it stops and obtains a new token, which invalidates that write
///    should it arrive late.
async fn coordinate(node: &Node, token: FencingToken) -> Result<(), Box<dyn Error>> {
    let log = node.log(LEDGER)?;
    let mut reader = Reader::new(node)?;
    let mut read_through = write(&log, &[Entry::Lead { token: token.to_string() }]).await?;
    println!("coordinator elected with token {token}");
    loop {
        reader.next().await?;
        let ledger = &reader.ledger;
        if ledger.token > token {
            return Ok(());
        }
        if ledger.next < read_through {
            continue;
        }
        let game = |players| Entry::Match { token: token.to_string(), players };
        let games: Vec<_> = ledger.pairs().into_iter().take(GAMES_MAX).map(game).collect();
        if !games.is_empty() {
            read_through = write(&log, &games).await?;
        }
    }
}

/// Maximum number of games per append.
const GAMES_MAX: usize = 512;

/// Appends `entries` atomically, and returns the offset after the last one.
async fn write(log: &Log, entries: &[Entry]) -> Result<u64, Box<dyn Error>> {
    let mut bytes = Vec::new();
    for entry in entries {
        bytes.push(entry.to_bytes()?.into());
    }
    Ok(log.append_all(bytes).await?.0 + entries.len() as u64)
}

/// Registers the procedure that adds a player to the ledger. Every host offers it, but players call it on the
/// current coordinator.
async fn register_enter(node: &Node) -> Result<Registration, Box<dyn Error>> {
    let log = node.log(LEDGER)?;
    let enter = move |call: Call| {
        let log = log.clone();
        async move {
            let player = String::from_utf8(call.payload.to_vec())?;
            let entry = Entry::Enter { player }.to_bytes()?;
            log.append(entry).await?;
            Ok::<_, HandlerError>(Reply::new("entered"))
        }
    };
    Ok(node.register(ENTER, enter).await?)
}
