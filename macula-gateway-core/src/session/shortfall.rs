//! Tracks the messages for which a replica had no room. They are lost only if the session's next owner lacks them too.

use std::collections::BTreeMap;

use macula::pubsub::durable::DropReason;
use serde::{Deserialize, Serialize};

use super::spill_copy::BacklogSize;
use super::state::SessionState;
use crate::message::{Position, Routed};

/// Maximum number of dropped messages that a replica remembers individually.
const KEYS_MAX: usize = 4_096;

/// The messages that a replica lacks and the client has yet to complete.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub(super) struct Shortfall {
    /// The positions of dropped messages, by key.
    dropped: BTreeMap<u64, Option<Position>>,
    /// Number of further dropped messages.
    unlisted: u64,
    /// Number of messages that did not fit when the owner's spill was last copied.
    pub(super) uncopied: u64,
}

impl Shortfall {
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn len(&self) -> u64 {
        (self.dropped.len() as u64).saturating_add(self.unlisted).saturating_add(self.uncopied)
    }

    /// Records that the owner has completed a message that is not in the replica's queue.
    pub(super) fn complete(&mut self, message: u64) {
        if self.dropped.remove(&message).is_none() {
            let count = if self.unlisted > 0 { &mut self.unlisted } else { &mut self.uncopied };
            *count = count.saturating_sub(1);
        }
    }
}

impl SessionState {
    /// Remembers a message for which there was no room, if this is a replica.
    pub(super) fn add_to_shortfall(&mut self, message: &Routed) {
        let Some(replica) = self.replica.as_deref_mut() else { return };
        if replica.shortfall.dropped.len() < KEYS_MAX {
            replica.shortfall.dropped.insert(message.key(), message.position);
        } else {
            replica.shortfall.unlisted += 1;
        }
    }

    /// Raises a replica's shortfall to the difference from the owner's backlog, since it is forgotten on a restart.
    ///
    /// A replica that has room lacks only messages that are still on their way.
    pub(super) fn estimate_shortfall(&mut self, owner: BacklogSize) {
        if self.spill.bytes() < self.spill.bytes_max() / 2 {
            return;
        }
        let lacking = owner.messages().saturating_sub(self.backlog());
        let shortfall = &mut self.replica().shortfall;
        shortfall.uncopied += lacking.saturating_sub(shortfall.len());
    }

    /// Counts the messages that this gateway, the owner, lacks because it took the backlog from a replica.
    pub(super) fn count_shortfall(&mut self, shortfall: Shortfall) {
        let is_lost = |(key, position): &(u64, Option<Position>)| {
            !self.queue.has_had(*key) && !position.is_some_and(|it| self.queue.has_completed(it))
        };
        let dropped = shortfall.dropped.into_iter().filter(is_lost).count() as u64;
        self.record_loss(dropped.saturating_add(shortfall.unlisted), DropReason::Full);
        self.lose_acknowledged(shortfall.uncopied as usize, DropReason::Full);
    }
}
