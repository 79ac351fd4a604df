//! Notices that either node of a connection stops in order.

use std::time::Duration;

use macula_membership::MemberState;
use macula_proto::NodeId;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::layers::AnyMembership;
use crate::node::core::Core;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// One connection's view of its two nodes. This node's shutdown waits briefly for it to be dropped.
pub(super) struct Departures {
    is_stopping: watch::Receiver<bool>,
    membership: AnyMembership,
    /// `None` if the peer has connected before the news of its return has arrived.
    peer: Option<NodeId>,
}

impl Departures {
    pub(super) fn new(core: &Core, peer: NodeId) -> Self {
        Self {
            is_stopping: core.is_forwarding_stopped.subscribe(),
            membership: core.membership.clone(),
            peer: Some(peer).filter(|peer| !has_left(&core.membership, peer)),
        }
    }

    /// Completes when this node shuts down.
    pub(super) async fn own(&self) {
        let _ = self.is_stopping.clone().wait_for(|is_stopping| *is_stopping).await;
    }

    /// Completes when the peer has left the mesh. Its last frames may have been lost, and older releases send none.
    pub(super) async fn of_peer(&self) {
        while !self.peer.is_some_and(|peer| has_left(&self.membership, &peer)) {
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn has_left(membership: &AnyMembership, peer: &NodeId) -> bool {
    membership.gone().get(peer) == Some(&MemberState::Left)
}
