//! Notices that either node of a connection stops in order, or that the peer is revoked.

use std::time::Duration;

use macula_membership::MemberState;
use macula_proto::NodeId;
use macula_trust::NodeStatus;
use macula_trust::gossip::TrustStore;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::layers::AnyMembership;
use crate::node::core::Core;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// One connection's view of its two nodes. This node's shutdown waits briefly for it to be dropped.
pub(super) struct Departures {
    is_stopping: watch::Receiver<bool>,
    membership: AnyMembership,
    trust_store: TrustStore,
    peer: NodeId,
    /// Whether the peer has connected before the news of its return has arrived.
    is_returning: bool,
}

impl Departures {
    pub(super) fn new(core: &Core, peer: NodeId) -> Self {
        Self {
            is_stopping: core.is_forwarding_stopped.subscribe(),
            membership: core.membership.clone(),
            trust_store: core.peer_view.trust_store.clone(),
            peer,
            is_returning: has_left(&core.membership, &peer),
        }
    }

    /// Completes when this node shuts down.
    pub(super) async fn own(&self) {
        let _ = self.is_stopping.clone().wait_for(|is_stopping| *is_stopping).await;
    }

    /// Completes when the peer has gone for good, and returns a phrase that says how. Its last frames may have been lost, and
    /// older releases send none.
    pub(super) async fn of_peer(&self) -> &'static str {
        loop {
            if self.trust_store.status(&self.peer) == NodeStatus::Revoked {
                return "is revoked";
            }
            if !self.is_returning && has_left(&self.membership, &self.peer) {
                return "has stopped";
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn has_left(membership: &AnyMembership, peer: &NodeId) -> bool {
    membership.gone().get(peer) == Some(&MemberState::Left)
}
