//! Tells apart the machines that have one key, because a card was cloned or moved.

use std::net::SocketAddr;
use std::sync::Arc;

use macula_proto::{NodeId, wire};

use crate::Refusal;

const HOST_NAME_CHARS_MAX: usize = 32;

/// The machine on which a node runs, as its hello describes it.
///
/// A card begins a new *epoch* whenever it finds itself on other hardware or under another host name. The description is not
/// authenticated beyond the key, so it guards against mistakes and not against a thief.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Board {
    /// The ids of the card's last epochs, which end with the current one. Empty if the node does not describe its machine.
    pub lineage: Vec<u64>,
    /// A value that stays the same for as long as the hardware does.
    pub hardware: u64,
    /// The host name, if sites are named after theirs. Otherwise empty.
    pub host_name: String,
}

/// A peer's process that has completed its hello.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Arrival<'a> {
    /// The peer's id.
    pub peer: NodeId,
    /// The machine of the process.
    pub board: &'a Board,
    /// The source of its packets, unless they are relayed or tunnelled.
    pub address: Option<SocketAddr>,
    /// The machine of another process with the key, which has just responded to a ping.
    pub rival: Option<&'a Board>,
}

/// The decision about an [`Arrival`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BoardVerdict {
    /// The process is admitted unless it has a rival.
    Undecided,
    /// The process is admitted, and replaces any rival.
    Admit,
    /// The process is refused with [`Refusal::Cloned`](crate::Refusal::Cloned).
    Refuse,
    /// The process is refused for now, because the board from which it was copied may be about to connect.
    Defer,
}

impl BoardVerdict {
    pub(super) fn refusal(self) -> Option<Refusal> {
        match self {
            Self::Undecided | Self::Admit => None,
            Self::Refuse => Some(Refusal::Cloned),
            Self::Defer => {
                Some(Refusal::Policy("this card has moved, and waits briefly for its former board".into()))
            }
        }
    }
}

/// A function that decides about arrivals. It must not block.
pub type BoardCheck = Arc<dyn Fn(Arrival<'_>) -> BoardVerdict + Send + Sync>;

impl Board {
    /// Maximum length of a lineage.
    pub const EPOCHS_MAX: usize = 8;

    /// Returns the id of the current epoch.
    pub fn epoch(&self) -> Option<u64> {
        self.lineage.last().copied()
    }

    /// Returns whether `other` was copied from this board.
    pub(crate) fn is_ancestor_of(&self, other: &Self) -> bool {
        self.epoch().is_some_and(|epoch| other.lineage.iter().rev().skip(1).any(|earlier| *earlier == epoch))
    }

    pub(super) fn from_wire(hello: &wire::HelloBody) -> Self {
        let (epochs, _) = hello.lineage.as_chunks();
        let newest = &epochs[epochs.len().saturating_sub(Self::EPOCHS_MAX)..];
        let is_plain = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        Self {
            lineage: newest.iter().map(|epoch| u64::from_be_bytes(*epoch)).collect(),
            hardware: hello.hardware,
            host_name: hello.host_name.chars().filter(is_plain).take(HOST_NAME_CHARS_MAX).collect(),
        }
    }
}
