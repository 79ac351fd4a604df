//! The `play` command, which enters players and looks up their opponents in the ledger.

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use macula::{CallRequest, Election, Node};

use crate::host::{ELECTION, ENTER};
use crate::ledger::{Game, Reader};

/// Timeout for one call to the coordinator.
const ENTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay before retrying a failed call.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Enters `players` players, one per `interval`, and returns once they all have a game.
pub(crate) async fn play(
    node: &Node,
    name: &str,
    players: u32,
    interval: Duration,
) -> Result<(), Box<dyn Error>> {
    let names: Vec<String> = (0..players).map(|number| format!("{name}-{number}")).collect();
    let mut unmatched: BTreeSet<String> = names.iter().cloned().collect();
    let election = node.election(ELECTION)?;
    let entering = async {
        for player in &names {
            enter(&election, player).await;
            println!("{player} entered");
            tokio::time::sleep(interval).await;
        }
        std::future::pending::<()>().await;
    };
    let mut reader = Reader::new(node)?;
    let reading = async {
        while !unmatched.is_empty() {
            let Some(Game { number, players: [one, other] }) = reader.next().await? else { continue };
            for (player, against) in [(&one, &other), (&other, &one)] {
                if unmatched.remove(player) {
                    println!("{player} plays game {number} against {against}");
                }
            }
        }
        Ok(())
    };
    tokio::select! {
        done = reading => done,
        () = entering => Ok(()),
    }
}

/// Calls the coordinator until `player` is in the ledger. The call is idempotent, so it can fail over to the
/// next coordinator.
async fn enter(election: &Election, player: &str) {
    loop {
        let request = CallRequest::new(ENTER.parse().expect("valid procedure name"))
            .payload(player.to_owned())
            .timeout(ENTER_TIMEOUT)
            .idempotent(true);
        match election.call_with(request).await {
            Ok(_) => return,
            Err(error) => println!("{player} failed to enter, retrying: {error}"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
