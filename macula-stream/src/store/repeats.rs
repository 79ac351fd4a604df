//! Tracks the entries that a power cut would deliver again to the proxy and to queue groups.
//!
//! Their later messages may [never be written](super::held), and would not be repeated with them.

use super::ledger::Ledger;
use super::record::ReaderId;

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
    /// Records that the sync has succeeded.
    pub(super) fn end_sync(&mut self) {
        self.synced = std::mem::take(&mut self.syncing);
    }

    fn iter(&self) -> impl Iterator<Item = &SyncedQueue> {
        self.synced.iter().chain(&self.syncing)
    }
}

impl Ledger {
    /// Records that the present state is about to be synced.
    pub(super) fn begin_sync(&mut self) {
        self.synced_queues.syncing.clear();
        for (id, reader) in &self.state.readers {
            let destination = &reader.destination;
            if destination.is_local() && !destination.awaits_sync() && !reader.is_drained() {
                self.synced_queues.syncing.push(SyncedQueue {
                    reader: *id,
                    is_group: !destination.group.is_empty(),
                    cursor: reader.progress.cursor.ordinal,
                    tail: reader.tail.ordinal,
                });
            }
        }
    }

    /// Returns the ordinal of the last entry that the proxy would get after a power cut, or 0.
    pub(crate) fn repeatable_for_proxy(&self) -> u64 {
        self.synced_queues.iter().filter(|queue| !queue.is_group).map(|queue| queue.tail).max().unwrap_or(0)
    }

    /// Returns whether a power cut would undo acknowledgements of a group.
    pub(crate) fn may_repeat(&self, id: ReaderId) -> bool {
        let Some(cursor) = self.reader(id).map(|reader| reader.progress.cursor.ordinal) else { return false };
        self.synced_queues.iter().any(|queue| queue.reader == id && queue.cursor < cursor)
    }
}
