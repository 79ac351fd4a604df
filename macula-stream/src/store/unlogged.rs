//! Keeps the newest entries for gateways and for a site's servers out of the files, since most are soon acknowledged.
//!
//! A publisher that needs a guarantee waits until its entry is acknowledged or synced, so a crash may lose it until then. Once all its
//! readers have passed it, the log needs only their positions, and only the latest. Any other record, and any sync, first
//! writes those positions and the remaining entries. Every prefix of the log thus stays a consistent state.

mod logging;

use super::record::{Progress, ReaderId, Tally};

/// The entries that are part of the state, but have no record in the buffer.
#[derive(Default)]
pub(super) struct UnloggedEntries {
    /// Oldest first. Their indexes are consecutive, and end with the log's last one.
    entries: Vec<UnloggedEntry>,
    bytes: u64,
}

struct UnloggedEntry {
    index: u64,
    record: Vec<u8>,
    positions: Vec<ReaderPosition>,
}

/// The state of a reader that has acknowledged an entry, and has no later one.
struct ReaderPosition {
    reader: ReaderId,
    progress: Progress,
    tally: Tally,
}

impl UnloggedEntries {
    /// Returns whether all entries after `index` are unlogged.
    pub(super) fn has_all_after(&self, index: u64) -> bool {
        self.entries.first().is_some_and(|first| index + 1 >= first.index)
    }
}
