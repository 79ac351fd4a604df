//! Files in which a node saves its peers for its next run.

pub(crate) mod peers;
pub(crate) mod table;

pub use peers::{KnownPeer, PEERS_MAX, PeersFile};
pub use table::{SavedTable, TableFile};

/// The files that a [`Joiner`](crate::Joiner) loads at startup and updates while it runs.
#[derive(Clone, Debug)]
pub struct SavedFiles {
    /// Recently seen members.
    pub peers: PeersFile,
    /// Saved routing table entries.
    pub table: TableFile,
}
