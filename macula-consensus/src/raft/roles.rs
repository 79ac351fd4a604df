//! Notifications of a member's role, its leader and the membership.

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;

use super::types::Types;

type Receiver = WatchReceiverOf<Types, RaftServerMetrics<Types>>;

/// The stream of role changes returned by [`Group::roles`](crate::Group::roles).
pub struct Roles {
    receiver: Receiver,
    current: RaftServerMetrics<Types>,
}

impl Roles {
    pub(super) fn new(receiver: Receiver) -> Self {
        Self { current: without_contact(&receiver), receiver }
    }

    /// Waits for the next change. Returns `false` once the member has stopped.
    ///
    /// # Cancel safety
    /// This method is cancel safe: a change is never missed.
    pub async fn changed(&mut self) -> bool {
        while self.receiver.changed().await.is_ok() {
            let latest = without_contact(&self.receiver);
            if latest != self.current {
                self.current = latest;
                return true;
            }
        }
        false
    }

    pub(super) const fn current(&self) -> &RaftServerMetrics<Types> {
        &self.current
    }
}

impl std::fmt::Debug for Roles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Roles").field("state", &self.current.state).finish_non_exhaustive()
    }
}

/// Returns the metrics without the time of the last contact with the leader, which changes with every heartbeat.
fn without_contact(receiver: &Receiver) -> RaftServerMetrics<Types> {
    RaftServerMetrics { last_leader_contact: None, ..receiver.borrow_watched().clone() }
}
