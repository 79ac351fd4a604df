//! Room on the disk that a store holds, for when there is no other.
//!
//! ```text
//!            a write finds no room: it gets a piece, and is made again
//!   whole ──────────────────────────────────────────────────────────────▶ short: logs take no entries, all else goes on
//!     ▲                                                                     │
//!     └─── there is room for all of it: logs were shortened, or other files were removed
//! ```
//!
//! So whoever reads or shortens logs, holds a lock or stands for election does not notice that the disk is full.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;

use super::region::Region;
use crate::storage::{Ground, disk_of, ground_beside};

/// A write that finds no room gets so much, in bytes: what is given up, others may take.
const PIECE_BYTES: u64 = 256 * 1024;

/// So many times what the journal holds is enough to get that to the tables.
const JOURNALS: u64 = 2;

/// A journal takes no larger part of a disk.
const JOURNAL_PART_OF_DISK: u64 = 16;

#[derive(Debug)]
pub(super) struct Reserve {
    ground: Box<dyn Ground>,
    /// Held while the reserve grows or shrinks.
    changing: Mutex<()>,
    is_short: AtomicBool,
    /// A sync failed: what is read from now on may be on no disk.
    pub is_unsynced: AtomicBool,
}

impl Reserve {
    pub(super) fn new(ground: impl Ground) -> Arc<Self> {
        Arc::new(Self {
            ground: Box::new(ground),
            changing: Mutex::default(),
            is_short: AtomicBool::default(),
            is_unsynced: AtomicBool::default(),
        })
    }

    /// Of a store in files. Nothing is held before the first [`fill`](Self::fill).
    pub(super) fn beside(tables: &Path, journal_bytes_max: u64) -> Arc<Self> {
        Self::new(ground_beside(tables, JOURNALS * journal_bytes_max))
    }

    /// Whether the disk is full.
    pub(super) fn is_short(&self) -> bool {
        self.is_short.load(Relaxed)
    }

    pub(super) fn free(&self) -> io::Result<u64> {
        self.ground.free()
    }

    /// Takes back what was given, if there is room for all of it and a little more.
    pub(super) fn fill(&self) {
        let _changing = self.changing.lock();
        let wanted = self.ground.wanted();
        let held = self.ground.held();
        if held < wanted {
            let has_room = self.ground.free().is_ok_and(|free| free >= wanted - held + wanted / 4);
            if !has_room || self.ground.hold(wanted).is_err() {
                // Some of it was given before this process began.
                if held > 0 {
                    self.note_short();
                }
                return;
            }
        }
        if self.is_short.swap(false, Relaxed) {
            tracing::info!("the disk has room again: logs accept entries");
        }
    }

    /// Gives up a piece; `false` if there is none.
    pub(super) fn give(&self) -> bool {
        self.note_short();
        let _changing = self.changing.lock();
        let held = self.ground.held();
        // What stays tells the next start that some was given.
        let left = held.saturating_sub(PIECE_BYTES).max(1);
        left < held && self.ground.hold(left).is_ok() && self.ground.held() < held
    }

    fn note_short(&self) {
        if !self.is_short.swap(true, Relaxed) {
            tracing::warn!(
                "the disk is full: logs accept no entries, and all else goes on. To free space, remove other files, or entries with \
                 `macula_ctl log retain` or `log delete`"
            );
        }
    }

    /// Has a file take from the reserve what the disk refuses it.
    pub(super) fn back<B>(self: &Arc<Self>, file: B) -> Region<B> {
        Region::backed(file, self.clone())
    }
}

/// How long a journal may get beside these tables, in bytes.
pub(super) fn journal_bytes_max(tables: &Path) -> u64 {
    let disk = disk_of(tables).map_or(u64::MAX, |disk| disk.f_blocks.saturating_mul(disk.f_frsize));
    disk / JOURNAL_PART_OF_DISK
}
