//! Decides whether a node with a [fleet ticket](super::Invite::fleet) gets the scope that it asks for.

use std::net::IpAddr;

use macula_proto::{NodeId, UnixMillis};
use serde::{Deserialize, Serialize};

use super::invite::FleetTerms;
use super::refused::Refused;

/// Maximum number of waiting boards that are listed. The least recent one makes room.
const WAITING_MAX: usize = 1_024;

/// Maximum length of a recorded name.
pub(super) const NAME_CHARS_MAX: usize = 32;

/// The names that a machine has unless it was given one.
const DEFAULT_NAMES: [&str; 2] = ["node", "localhost"];

/// A node that has presented a fleet ticket, and needs an operator's decision.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WaitingBoard {
    /// The node's id.
    pub id: NodeId,
    /// The scope that it asks for.
    pub name: String,
    /// The source of its last request.
    pub address: IpAddr,
    /// The time of that request.
    pub at: UnixMillis,
    /// Whether another node has the name. Otherwise the board only lacks an approval.
    pub is_name_taken: bool,
    /// Whether its release keeps its messages if it enrols under another name.
    pub can_be_renamed: bool,
}

/// An operator's decision about a board.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BoardDecision {
    /// The board may enrol.
    Approve,
    /// A new board may take this one's name.
    Replace,
    /// The earlier decisions no longer apply.
    Cancel,
}

/// The decisions of operators, as pairs of a node's id and a scope.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Decisions {
    /// The nodes that may enrol under a name.
    pub(super) approved: Vec<(String, String)>,
    /// The nodes whose names may go to new ones.
    pub(super) replaced: Vec<(String, String)>,
    /// The nodes that enrol under another name than they ask for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) renamed: Vec<(String, String)>,
}

impl Decisions {
    pub(super) fn record(&mut self, entry: (String, String), decision: BoardDecision) {
        for list in [&mut self.approved, &mut self.replaced] {
            list.retain(|(id, _)| *id != entry.0);
        }
        match decision {
            BoardDecision::Approve => self.approved.push(entry),
            BoardDecision::Replace => self.replaced.push(entry),
            BoardDecision::Cancel => {}
        }
    }

    /// Returns the name that an operator has given to a waiting board.
    pub(super) fn name_for(&self, node: NodeId) -> Option<&str> {
        let node = node.to_string();
        self.renamed.iter().find(|(id, _)| *id == node).map(|(_, name)| name.as_str())
    }

    /// Admits `node` under `name`, which uses up its approval. `holders` are the nodes that have the name.
    pub(super) fn admit(
        &mut self,
        terms: FleetTerms,
        node: NodeId,
        name: &str,
        holders: &[NodeId],
    ) -> Result<(), Refused> {
        if !is_site_name(name) {
            let rule =
                "a site needs a name of its own, made of letters, digits, `_` and `-`: see `scope.name_from`";
            return Err(Refused::Other(rule.into()));
        }
        let entry = |id: &NodeId| (id.to_string(), name.to_owned());
        if holders.iter().any(|holder| *holder != node && !self.replaced.contains(&entry(holder))) {
            return Err(Refused::NameTaken);
        }
        let own = entry(&node);
        if terms.needs_approval && !self.approved.contains(&own) {
            return Err(Refused::Unapproved);
        }
        self.approved.retain(|approved| *approved != own);
        Ok(())
    }
}

pub(super) fn is_site_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-');
    (1..=NAME_CHARS_MAX).contains(&name.len())
        && name.chars().all(is_allowed)
        && !DEFAULT_NAMES.contains(&name)
}

/// Records the outcome of a board's request in the list of waiting ones.
pub(super) fn note_request(waiting: &mut Vec<WaitingBoard>, board: WaitingBoard, refused: Option<&Refused>) {
    waiting.retain(|known| known.id != board.id);
    if matches!(refused, Some(Refused::NameTaken | Refused::Unapproved)) {
        if waiting.len() >= WAITING_MAX {
            waiting.remove(0);
        }
        waiting.push(WaitingBoard { is_name_taken: refused == Some(&Refused::NameTaken), ..board });
    }
}
