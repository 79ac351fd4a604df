//! This node's state as a member of one tree.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};

use super::tree::Tree;
use super::wire::TreeContent;
use crate::send::link::Link;

/// This node's state in one tree.
pub(super) struct Member {
    pub(super) tree: Tree<TreeContent>,
    /// Cached outgoing links to neighbours.
    pub(super) senders: BTreeMap<NodeId, Arc<Link>>,
    pub(super) is_announced: bool,
    /// Time to stay linked before announcing membership.
    pub(super) announce_delay: Duration,
    pub(super) leaves_at: Option<Timestamp>,
    pub(super) reviewed_at: Timestamp,
    /// Earliest time of the next directory lookup for peers.
    pub(super) next_discovery: Timestamp,
    pub(super) last_hops: u32,
    /// Number of links at the previous maintenance pass.
    pub(super) links: usize,
}
