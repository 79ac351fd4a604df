//! Detects clients at different gateways that have the same identifier, and keep disconnecting each other.

use std::collections::BTreeMap;
use std::time::Duration;

use macula::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::delivery::SessionName;

/// Number of moves in a streak at which it is reported.
const REPORTED_MOVES_MIN: u32 = 3;

/// Time without a move that ends a streak.
const QUIET_PERIOD: Duration = Duration::from_secs(600);

/// Maximum number of clients that are tracked.
const CLIENTS_MAX: usize = 256;

/// The recent occasions on which another gateway has taken over a client that was connected here.
#[derive(Default)]
pub(super) struct Moves(Mutex<BTreeMap<SessionName, MoveStreak>>);

#[derive(Clone, Copy)]
pub(crate) struct MoveStreak {
    pub(super) moves: u32,
    pub(super) gateway: NodeId,
    last_at: Instant,
}

impl Moves {
    pub(super) fn record(&self, name: &SessionName, gateway: NodeId) {
        let mut all = self.0.lock();
        all.retain(|_, streak| streak.last_at.elapsed() < QUIET_PERIOD);
        let moves = all.remove(name).map_or(1, |streak| streak.moves.saturating_add(1));
        if all.len() < CLIENTS_MAX {
            all.insert(name.clone(), MoveStreak { moves, gateway, last_at: Instant::now() });
        }
    }

    /// Returns the client that moves most often, if any keeps moving.
    pub(super) fn worst(&self) -> Option<(SessionName, MoveStreak)> {
        let all = self.0.lock();
        let current = all
            .iter()
            .filter(|(_, it)| it.moves >= REPORTED_MOVES_MIN && it.last_at.elapsed() < QUIET_PERIOD);
        current.max_by_key(|(_, streak)| streak.moves).map(|(name, streak)| (name.clone(), *streak))
    }
}
