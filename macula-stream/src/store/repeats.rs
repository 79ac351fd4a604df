//! Tracks the entries that a power cut would deliver again to the proxy and to queue groups.
//!
//! Their later messages may [never be written](super::unlogged), and would not be repeated with them.

use super::record::{ReaderId, State};

/// The queues of the proxy and of groups that are not empty on the disk.
#[derive(Default)]
pub(super) struct SyncedQueues {
    synced: Vec<SyncedQueue>,
    /// The queues as of the sync that is in progress.
    syncing: Vec<SyncedQueue>,
}

struct SyncedQueue {
    reader: ReaderId,
    is_group: bool,
    /// The ordinals of the cursor and of the last entry.
    cursor: u64,
    tail: u64,
}

impl SyncedQueues {
    /// Returns the queues of a state that was read from the disk.
    pub(super) fn recovered(state: &State) -> Self {
        let mut queues = Self::default();
        queues.begin_sync(state);
        queues.end_sync();
        queues
    }

    /// Records that `state` is about to be synced.
    pub(super) fn begin_sync(&mut self, state: &State) {
        self.syncing.clear();
        for (id, reader) in &state.readers {
            let destination = &reader.destination;
            if destination.is_local() && !destination.awaits_sync() && !reader.is_drained() {
                self.syncing.push(SyncedQueue {
                    reader: *id,
                    is_group: !destination.group.is_empty(),
                    cursor: reader.progress.cursor.ordinal,
                    tail: reader.tail.ordinal,
                });
            }
        }
    }

    /// Records that the sync has succeeded.
    pub(super) fn end_sync(&mut self) {
        self.synced = std::mem::take(&mut self.syncing);
    }

    /// Returns the ordinal of the proxy's last entry, or 0.
    pub(super) fn proxy_tail(&self) -> u64 {
        self.iter().filter(|queue| !queue.is_group).map(|queue| queue.tail).max().unwrap_or(0)
    }

    /// Returns whether a reader has a queue here that begins before the ordinal `cursor`.
    pub(super) fn is_behind(&self, id: ReaderId, cursor: u64) -> bool {
        self.iter().any(|queue| queue.reader == id && queue.cursor < cursor)
    }

    fn iter(&self) -> impl Iterator<Item = &SyncedQueue> {
        self.synced.iter().chain(&self.syncing)
    }
}
