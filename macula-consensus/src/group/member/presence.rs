//! Whether this node is in the mesh, as far as its groups are concerned.

use tokio::sync::watch;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    TakesPart,
    Leaving,
    Out,
}

/// Whether this node participates in the group, is leaving, or has left.
#[derive(Debug, Default)]
pub(crate) struct MeshPresence(watch::Sender<Phase>);

impl MeshPresence {
    /// Returns whether the node has left and sends no more requests.
    pub(crate) fn is_out(&self) -> bool {
        *self.0.borrow() == Phase::Out
    }

    /// Returns whether the node is in the process of leaving.
    pub(crate) fn is_leaving(&self) -> bool {
        *self.0.borrow() == Phase::Leaving
    }

    pub(crate) async fn until(&self, is_so: impl Fn(Phase) -> bool) {
        // Cannot fail, because `self` owns the sender.
        let _ = self.0.subscribe().wait_for(|phase| is_so(*phase)).await;
    }

    /// Moves to `to` if the phase is still `from`.
    pub(crate) fn advance(&self, from: Phase, to: Phase) {
        self.0.send_if_modified(|phase| *phase == from && std::mem::replace(phase, to) != to);
    }

    pub(crate) fn resume(&self) {
        self.0.send_if_modified(|phase| std::mem::take(phase) != Phase::TakesPart);
    }
}
