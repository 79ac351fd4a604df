//! Decides from which gateways a session's new owner fetches messages.

use std::collections::BTreeSet;

use macula::NodeId;

/// The new owner's copy of the session before the handover.
#[derive(Clone, Copy, Default)]
pub(crate) struct OwnCopy {
    /// The previous owner, if this copy was a replica.
    pub(crate) followed: Option<NodeId>,
    /// Whether it was an up-to-date replica.
    pub(crate) is_complete: bool,
    /// Whether it has dropped messages for lack of room.
    pub(crate) has_dropped: bool,
}

/// A copy of the session that another gateway has reported.
#[derive(Clone, Copy)]
pub(crate) struct FoundCopy {
    pub(crate) gateway: NodeId,
    pub(crate) is_replica: bool,
    /// Whether it belongs to an owner that lacks nothing.
    pub(crate) is_settled: bool,
    pub(crate) has_spill: bool,
}

/// The work that remains after the new owner has merged the snapshots of a session.
pub(crate) struct HandoverPlan {
    /// The gateways whose backlogs the publishers have to send.
    pub(crate) adopted: BTreeSet<NodeId>,
    /// The gateways that may have further messages.
    pub(crate) holders: Vec<NodeId>,
    /// Whether the new owner pauses its spill for the holders' older messages. Otherwise it pauses its queue.
    pub(crate) has_spill: bool,
    /// Whether an owner that lacked nothing has answered.
    pub(crate) has_owner: bool,
    /// The owner whose messages the new one has already received as its replica.
    mirrored: Option<NodeId>,
}

impl HandoverPlan {
    pub(crate) fn new(own: OwnCopy, found: &[FoundCopy]) -> Self {
        let has_owner = found.iter().any(|copy| copy.is_settled);
        // The owner may have yet to receive the messages for which this replica had no room.
        let needs_replicas = !has_owner || own.has_dropped;
        let mut sources = found.iter().filter(|copy| needs_replicas || !copy.is_replica);
        let holders: Vec<NodeId> = sources.clone().map(|copy| copy.gateway).collect();
        Self {
            adopted: holders.iter().copied().chain(own.followed).collect(),
            holders,
            has_spill: sources.any(|copy| copy.has_spill || own.has_dropped),
            has_owner,
            mirrored: own.followed.filter(|_| own.is_complete && !own.has_dropped),
        }
    }

    /// Omits the holders of which only messages in transit are missing, given that the merge has added no subscription.
    /// `is_at_home` means that the new owner has also served the client last.
    pub(crate) fn skip_known_holders(&mut self, is_at_home: bool) {
        self.holders.retain(|holder| !is_at_home && Some(*holder) != self.mirrored);
    }
}

#[cfg(test)]
#[path = "handover_test.rs"]
mod tests;
