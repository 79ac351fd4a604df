//! Use of reserved disk space to keep the store working on a full disk.
//!
//! When a write fails for lack of space, part of the reserve is released and the write is retried. The store
//! then reports a full disk, and application logs accept no new entries. Reading and trimming logs, locks and
//! elections keep working. The reserve is refilled once trimming or deleting other files has freed enough
//! space.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use macula_storage::{ReservedSpace, disk_space, reserve_file_for};
use parking_lot::Mutex;

/// Number of reserved bytes released after each failed write. It is small because other programs may take the
/// freed space.
const RELEASE_BYTES: u64 = 256 * 1024;

/// Size of the reserve as a multiple of the journal's size. This is enough to checkpoint a full journal.
const JOURNAL_FACTOR: u64 = 2;

/// Divisor of the disk size that gives the maximum journal size.
const JOURNAL_DISK_DIVISOR: u64 = 16;

#[derive(Debug)]
pub(crate) struct Reserve {
    space: Box<dyn ReservedSpace>,
    /// Held while the reserve is resized.
    changing: Mutex<()>,
    is_depleted: AtomicBool,
    /// Set after a failed sync, when reads may return data that is not on disk.
    pub is_unsynced: AtomicBool,
}

impl Reserve {
    pub(crate) fn new(space: impl ReservedSpace) -> Arc<Self> {
        Arc::new(Self {
            space: Box::new(space),
            changing: Mutex::default(),
            is_depleted: AtomicBool::default(),
            is_unsynced: AtomicBool::default(),
        })
    }

    /// Creates the reserve of a file-backed store. It holds no space until the first [`fill`](Self::fill).
    pub(crate) fn beside(tables: &Path, journal_bytes_max: u64) -> Arc<Self> {
        Self::new(reserve_file_for(tables, JOURNAL_FACTOR * journal_bytes_max))
    }

    /// Returns whether reserved space is in use, which indicates a full disk.
    pub(crate) fn is_depleted(&self) -> bool {
        self.is_depleted.load(Relaxed)
    }

    pub(crate) fn free(&self) -> io::Result<u64> {
        self.space.free()
    }

    /// Restores the reserve to its full size if the disk has enough space, plus a margin.
    pub(crate) fn fill(&self) {
        let _changing = self.changing.lock();
        let wanted = self.space.wanted();
        let held = self.space.held();
        if held < wanted {
            let has_room = self.space.free().is_ok_and(|free| free >= wanted - held + wanted / 4);
            if !has_room || self.space.hold(wanted).is_err() {
                // A partly filled reserve means that an earlier run released some of it.
                if held > 0 {
                    self.mark_depleted();
                }
                return;
            }
        }
        if self.is_depleted.swap(false, Relaxed) {
            tracing::info!("the disk has free space again: logs accept entries");
        }
    }

    /// Releases part of the reserve. Returns `false` if it is exhausted.
    pub(crate) fn release(&self) -> bool {
        self.mark_depleted();
        let _changing = self.changing.lock();
        let held = self.space.held();
        // Keep one byte, so that the next run can tell an exhausted reserve from a missing one.
        let left = held.saturating_sub(RELEASE_BYTES).max(1);
        left < held && self.space.hold(left).is_ok() && self.space.held() < held
    }

    fn mark_depleted(&self) {
        if !self.is_depleted.swap(true, Relaxed) {
            tracing::warn!(
                "the disk is full: logs accept no entries, but locks and elections still work. To free space, delete \
                 other files, or remove entries with `macula_ctl log retain` or `log delete`"
            );
        }
    }
}

/// Returns the maximum journal size for the disk that holds `tables`, in bytes.
pub(crate) fn journal_bytes_max(tables: &Path) -> u64 {
    let disk = disk_space(tables).map_or(u64::MAX, |disk| disk.total_bytes);
    disk / JOURNAL_DISK_DIVISOR
}
