//! Limits the gossip of subscriptions to the nodes that could publish to them.

use std::fmt::Debug;

use macula_proto::NodeId;

/// Tells which nodes never exchange messages, and therefore need not know each other's subscriptions.
///
/// All nodes should give the same answers, or their comparisons become more expensive. The methods are called with locks
/// held, and must return quickly.
pub trait Visibility: Debug + Send + Sync + 'static {
    /// Returns whether the subscriptions of `owner` are withheld from `peer`.
    fn is_hidden_from(&self, owner: &NodeId, peer: &NodeId) -> bool;

    /// Returns a counter that changes whenever a hidden node may have become visible.
    fn generation(&self) -> u64;

    /// Returns whether `node` is a site, to whose backlogs [`Limits::sites_may_refuse`](crate::Limits::sites_may_refuse)
    /// applies. By default, no node is.
    fn is_site(&self, _node: &NodeId) -> bool {
        false
    }
}

/// A [`Visibility`] under which every node learns all subscriptions.
#[derive(Debug)]
pub(crate) struct AllVisible;

impl Visibility for AllVisible {
    fn is_hidden_from(&self, _owner: &NodeId, _peer: &NodeId) -> bool {
        false
    }

    fn generation(&self) -> u64 {
        0
    }
}
