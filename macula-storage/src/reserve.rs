//! Disk space that a store reserves, so that it can still delete data when the disk is full.

use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

use macula_files::sys::DiskSpace;

use super::{file, sys};

/// Suffix of the reserve file.
const RESERVE_SUFFIX: &str = ".reserve";

/// Divisor of the database size that gives the extra reserve space. Deleting a large log needs the extra
/// space to record the freed pages.
const DATABASE_SIZE_DIVISOR: u64 = 512;

/// Free space that a [`SpareSpace`] requires before it is reserved, as a multiple of its size.
const SPARE_FREE_FACTOR: u64 = 4;

/// Disk space that a store releases all at once, so that a deletion succeeds on a full disk.
#[derive(Debug)]
pub struct SpareSpace(Box<dyn ReservedSpace>);

impl SpareSpace {
    /// Creates a reserve of at least `min_bytes` for the database at `path`. It holds no space until it is filled.
    pub fn beside(path: &Path, min_bytes: u64) -> Self {
        Self::new(reserve_file_for(path, min_bytes))
    }

    /// Creates a reserve in any kind of space.
    pub fn new(space: impl ReservedSpace) -> Self {
        Self(Box::new(space))
    }

    /// Reserves the space, provided that enough remains free for other files.
    pub fn refill(&self) {
        let wanted = self.0.wanted();
        if self.0.held() < wanted {
            self.refill_leaving(wanted * (SPARE_FREE_FACTOR - 1));
        }
    }

    /// Reserves the space if `free_bytes` remain free beside it. Returns whether the disk has room for both.
    pub fn refill_leaving(&self, free_bytes: u64) -> bool {
        let wanted = self.0.wanted();
        let missing = wanted.saturating_sub(self.0.held());
        if self.0.free().is_ok_and(|free| free < missing + free_bytes) {
            return false;
        }
        if missing > 0
            && let Err(cause) = self.0.hold(wanted)
        {
            tracing::debug!(%cause, "failed to reserve disk space for deletions");
        }
        true
    }

    /// Returns the free space on the disk, if it is known.
    pub fn free_bytes(&self) -> Option<u64> {
        self.0.free().ok()
    }

    /// Releases the space. Returns `false` if none was reserved.
    pub fn release(&self) -> bool {
        self.0.held() > 0 && self.0.hold(0).is_ok()
    }
}

/// Disk space that can be reserved and released.
pub trait ReservedSpace: std::fmt::Debug + Send + Sync + 'static {
    /// Returns the target size of the reserve, in bytes.
    fn wanted(&self) -> u64;
    /// Returns the current size of the reserve, in bytes.
    fn held(&self) -> u64;
    /// Resizes the reserve. On error, its size is unchanged.
    fn hold(&self, bytes: u64) -> io::Result<()>;
    /// Returns the free space available to unprivileged users, in bytes.
    fn free(&self) -> io::Result<u64>;
}

/// Returns a reserve of at least `min_bytes` bytes, held in a file next to the database at `tables`.
pub fn reserve_file_for(tables: &Path, min_bytes: u64) -> impl ReservedSpace + use<> {
    ReserveFile { file: file::with_suffix(tables, RESERVE_SUFFIX), tables: tables.to_owned(), min_bytes }
}

/// Measures the file system that holds `file`.
pub fn disk_space(file: &Path) -> io::Result<DiskSpace> {
    DiskSpace::of(file::parent_directory(file))
}

/// Returns the space on the disk of `file` that is available to unprivileged users.
pub(super) fn free_bytes(file: &Path) -> io::Result<u64> {
    Ok(disk_space(file)?.free_bytes)
}

/// A reserve held by a preallocated file that is never written.
#[derive(Debug)]
struct ReserveFile {
    file: PathBuf,
    tables: PathBuf,
    min_bytes: u64,
}

fn length(file: &Path) -> u64 {
    fs::metadata(file).map_or(0, |found| found.len())
}

impl ReservedSpace for ReserveFile {
    fn wanted(&self) -> u64 {
        self.min_bytes + length(&self.tables) / DATABASE_SIZE_DIVISOR
    }

    fn held(&self) -> u64 {
        length(&self.file)
    }

    fn hold(&self, bytes: u64) -> io::Result<()> {
        let held = self.held();
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(&self.file)?;
        macula_files::adopt(&self.file);
        if bytes <= held {
            return file.set_len(bytes);
        }
        sys::allocate(&file, bytes).or_else(|cause| {
            file.set_len(held)?;
            Err(cause)
        })
    }

    fn free(&self) -> io::Result<u64> {
        free_bytes(&self.file)
    }
}
