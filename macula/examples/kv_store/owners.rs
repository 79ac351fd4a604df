//! Key placement by rendezvous hashing.
//!
//! A key belongs to the three nodes that rank first for it. When a node joins or leaves, only that node's
//! keys move.

use macula::directory::Key;
use macula::{Error, Node, NodeId, Realm};

/// Replication factor.
pub(crate) const COPIES: usize = 3;

/// Procedure that every storage node registers.
pub(crate) const REPLICA: &str = "kv.replica";

/// Returns the storage nodes currently listed in the directory.
pub(crate) async fn holders(node: &Node) -> Result<Vec<NodeId>, Error> {
    Ok(node.operator().providers(REPLICA).await?.iter().map(|provider| provider.contact.id).collect())
}

/// Returns the owners of `key` among `holders`, in rank order.
pub(crate) fn owners(key: &str, holders: &[NodeId]) -> Vec<NodeId> {
    let score = |holder: &NodeId| Key::derive("kv-owner", &Realm::default(), &format!("{holder}/{key}"));
    let mut scored: Vec<_> = holders.iter().map(|holder| (score(holder), *holder)).collect();
    scored.sort_unstable();
    scored.into_iter().take(COPIES).map(|(_, holder)| holder).collect()
}
