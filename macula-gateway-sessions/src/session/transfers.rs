//! Serializes and cancels the [transfers](super::transfer) to one session.

use std::sync::Arc;

use macula::NodeId;
use tokio::sync::Mutex;

/// The lock that each transfer holds while it runs.
pub(super) type Turn = Arc<Mutex<()>>;

#[derive(Default)]
pub(super) struct Transfers {
    turn: Option<Turn>,
    /// The gateways whose spills precede this one's, until they have been fetched.
    awaited: Vec<NodeId>,
}

impl Transfers {
    pub(super) const NONE: Self = Self { turn: None, awaited: Vec::new() };

    pub(super) fn turn(&mut self) -> Turn {
        self.turn.get_or_insert_default().clone()
    }

    /// Cancels the transfers that are running or waiting for their turn.
    pub(super) fn cancel(&mut self) {
        self.turn = None;
    }

    pub(super) fn is_valid(&self, turn: &Turn) -> bool {
        self.turn.as_ref().is_some_and(|current| Arc::ptr_eq(current, turn))
    }

    pub(super) fn is_running(&self) -> bool {
        self.turn.as_ref().is_some_and(|turn| turn.try_lock().is_err())
    }

    pub(super) fn awaited(&self) -> &[NodeId] {
        &self.awaited
    }

    pub(super) fn await_spills(&mut self, holders: &[NodeId]) {
        self.awaited.extend(holders);
    }

    pub(super) fn spills_fetched(&mut self, holders: &[NodeId]) {
        self.awaited.retain(|id| !holders.contains(id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cancelled_transfer_does_not_hold_up_the_next() {
        let mut transfers = Transfers::NONE;
        let first = transfers.turn();
        let _running = first.try_lock().unwrap();
        assert!(transfers.is_running() && transfers.turn().try_lock().is_err());
        transfers.cancel();
        let next = transfers.turn();
        assert!(transfers.is_valid(&next) && !transfers.is_valid(&first) && !transfers.is_running());
    }
}
