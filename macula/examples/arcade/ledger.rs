//! The ledger, a replicated log of players, coordinators and matches.
//!
//! ```text
//!   Enter anna   Lead 0.17   Enter bert   Match 0.17: anna, bert   Lead 0.42   Match 0.17: …
//!                   │                          valid                   │         void: 0.42 leads from here on
//!                   └── only token 0.17 is valid ──────────────────────┘
//! ```
//!
//! The state is a deterministic function of the log, so all readers agree on which matches are valid.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::time::Duration;

use macula::Node;
use macula::coordination::{CoordinationError, FencingToken, LogOffset, LogTail};
use serde::{Deserialize, Serialize};

/// Name of the replicated log.
pub(crate) const LEDGER: &str = "arcade.ledger";

/// Delay before retrying while the consensus group is unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// An entry in the ledger.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Entry {
    /// A player's request for a game. Duplicates are ignored.
    Enter { player: String },
    /// The start of a coordinator's term. Later matches with a smaller token are void.
    Lead { token: String },
    /// A pairing of two players.
    Match { token: String, players: [String; 2] },
}

impl Entry {
    pub(crate) fn to_bytes(&self) -> Result<Vec<u8>, serde_json::Error> {
        serde_json::to_vec(self)
    }
}

/// A valid match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Game {
    /// Offset of the match in the ledger.
    pub(crate) number: u64,
    pub(crate) players: [String; 2],
}

/// The state that results from applying a prefix of the ledger.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ledger {
    /// Fencing token of the current coordinator.
    pub(crate) token: FencingToken,
    /// Players without a game, in order of arrival.
    pub(crate) waiting: Vec<String>,
    pub(crate) entered: BTreeSet<String>,
    /// Game numbers by player. More than one game for a player indicates a bug.
    pub(crate) games: BTreeMap<String, Vec<u64>>,
    /// Number of coordinator terms.
    pub(crate) coordinators: u64,
    /// Number of matches that were ignored because of a stale token.
    pub(crate) void: u64,
    /// Offset of the next entry to apply.
    pub(crate) next: u64,
}

impl Ledger {
    /// Applies an entry, and returns the new game if the entry is a valid match.
    pub(crate) fn read(&mut self, offset: LogOffset, entry: &[u8]) -> Result<Option<Game>, Box<dyn Error>> {
        self.next = offset.0 + 1;
        match serde_json::from_slice(entry)? {
            Entry::Enter { player } => {
                if self.entered.insert(player.clone()) {
                    self.waiting.push(player);
                }
            }
            Entry::Lead { token } => {
                let token = token.parse()?;
                if token > self.token {
                    self.token = token;
                    self.coordinators += 1;
                }
            }
            Entry::Match { token, players } => {
                // A paused or partitioned coordinator may keep writing after it has been replaced.
                if token.parse::<FencingToken>()? != self.token {
                    self.void += 1;
                    return Ok(None);
                }
                self.waiting.retain(|player| !players.contains(player));
                for player in &players {
                    self.games.entry(player.clone()).or_default().push(offset.0);
                }
                return Ok(Some(Game { number: offset.0, players }));
            }
        }
        Ok(None)
    }

    /// Pairs up the waiting players in order of arrival.
    pub(crate) fn pairs(&self) -> Vec<[String; 2]> {
        self.waiting.as_chunks().0.to_vec()
    }
}

/// A reader that follows the ledger and applies each entry.
pub(crate) struct Reader {
    tail: LogTail,
    pub(crate) ledger: Ledger,
}

impl Reader {
    /// Creates a reader that starts at the first entry.
    pub(crate) fn new(node: &Node) -> Result<Self, macula::Error> {
        Ok(Self { tail: node.log(LEDGER)?.tail(LogOffset(0)), ledger: Ledger::default() })
    }

    /// Waits for the next entry and applies it, retrying while the consensus group is unavailable.
    pub(crate) async fn next(&mut self) -> Result<Option<Game>, Box<dyn Error>> {
        loop {
            match self.tail.next().await {
                Ok(entry) => return self.ledger.read(entry.offset, &entry.entry),
                Err(macula::Error::Coordination(
                    CoordinationError::Unavailable { .. } | CoordinationError::NoGroup { .. },
                )) => tokio::time::sleep(RETRY_DELAY).await,
                Err(other) => return Err(other.into()),
            }
        }
    }
}
