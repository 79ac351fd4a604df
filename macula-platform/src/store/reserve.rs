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

use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, StatVfs, fallocate, statvfs};
use rustix::io::Errno;

use super::file;
use super::region::Region;

/// Holds the room, beside the tables.
const RESERVE: &str = ".reserve";

/// A write that finds no room gets so much, in bytes: what is given up, others may take.
const PIECE_BYTES: u64 = 256 * 1024;

/// So many times what the journal holds is enough to get that to the tables.
const JOURNALS: u64 = 2;

/// To remove a large log, the tables have to note each of its pages: this part of their length is enough for it.
const PART_OF_TABLES: u64 = 512;

/// A journal takes no larger part of a disk.
const JOURNAL_PART_OF_DISK: u64 = 16;

/// Where room is held.
pub(crate) trait Ground: std::fmt::Debug + Send + Sync + 'static {
    /// How much there should be, in bytes.
    fn wanted(&self) -> u64;
    /// How much there is.
    fn held(&self) -> u64;
    /// Holds so much; as much as before after an error.
    fn hold(&self, bytes: u64) -> io::Result<()>;
    /// What anybody may take of the disk, in bytes.
    fn free(&self) -> io::Result<u64>;
}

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

/// Room in a file beside these tables: for small tables so much, in bytes.
pub(crate) fn ground_beside(tables: &Path, least: u64) -> impl Ground + use<> {
    Beside { file: file::beside(tables, RESERVE), tables: tables.to_owned(), least }
}

/// How long a journal may get beside these tables, in bytes.
pub(super) fn journal_bytes_max(tables: &Path) -> u64 {
    let disk = disk_of(tables).map_or(u64::MAX, |disk| disk.f_blocks.saturating_mul(disk.f_frsize));
    disk / JOURNAL_PART_OF_DISK
}

fn disk_of(file: &Path) -> io::Result<StatVfs> {
    Ok(statvfs(file::folder(file))?)
}

/// Held by a file to which nothing is ever written.
#[derive(Debug)]
struct Beside {
    file: PathBuf,
    tables: PathBuf,
    least: u64,
}

fn length(file: &Path) -> u64 {
    fs::metadata(file).map_or(0, |found| found.len())
}

impl Ground for Beside {
    fn wanted(&self) -> u64 {
        self.least + length(&self.tables) / PART_OF_TABLES
    }

    fn held(&self) -> u64 {
        length(&self.file)
    }

    fn hold(&self, bytes: u64) -> io::Result<()> {
        let held = self.held();
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(&self.file)?;
        macula_transport::file::adopt(&self.file);
        if bytes <= held {
            return file.set_len(bytes);
        }
        match fallocate(&file, FallocateFlags::empty(), 0, bytes) {
            // This file system holds nothing for anybody.
            Err(Errno::OPNOTSUPP) => file.set_len(bytes),
            Err(cause) => {
                file.set_len(held)?;
                Err(cause.into())
            }
            Ok(()) => Ok(()),
        }
    }

    fn free(&self) -> io::Result<u64> {
        let disk = disk_of(&self.file)?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
    }
}
