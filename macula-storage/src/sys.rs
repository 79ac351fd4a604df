//! Disk space, locks and error codes, which differ between operating systems.

use std::fs::{File, Metadata};
use std::io;
use std::ops::Bound;

/// The system's error codes for unreadable data: `EIO`, or `ERROR_CRC`, `ERROR_IO_DEVICE` and `ERROR_FILE_CORRUPT`.
pub const UNREADABLE_CODES: &[i32] = if cfg!(windows) { &[23, 1_117, 1_392] } else { &[5] };

/// The system's error code for a full disk: `ENOSPC` or `ERROR_DISK_FULL`.
pub const DISK_FULL_CODE: i32 = if cfg!(windows) { 112 } else { 28 };

/// Returns the disk space of a file, which is less than its length if it is sparse.
pub fn allocated_bytes(file: &Metadata) -> u64 {
    #[cfg(unix)]
    {
        /// The unit of `st_blocks`.
        const BLOCK_BYTES: u64 = 512;
        std::os::unix::fs::MetadataExt::blocks(file) * BLOCK_BYTES
    }
    // Files are sparse only on request.
    #[cfg(windows)]
    file.len()
}

/// Extends a file to `bytes`, and allocates their space if the file system can.
pub(crate) fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    #[cfg(unix)]
    {
        use rustix::fs::{FallocateFlags, fallocate};
        use rustix::io::Errno;
        match fallocate(file, FallocateFlags::empty(), 0, bytes) {
            // The two codes differ on macOS.
            Err(cause) if [Errno::OPNOTSUPP, Errno::NOTSUP].contains(&cause) => file.set_len(bytes),
            allocated => Ok(allocated?),
        }
    }
    #[cfg(windows)]
    file.set_len(bytes)
}

/// Drops a file's clean pages from the page cache, on Linux.
///
/// Large writes and readahead leave folios of up to 2 MiB there. A small write then dirties a whole folio, which some
/// file systems write back in full.
pub fn evict_cached_pages(file: &File) {
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
    #[cfg(not(target_os = "linux"))]
    let _ = file;
}

/// Returns the start of the range to lock in place of one that begins at `start`.
///
/// Locks are mandatory on Windows, so a lock on a database's content would keep a snapshot from reading it. redb's
/// range extends to its lock bytes at 2^62, and the part beyond any content excludes other processes just as well.
pub(crate) const fn lock_start(start: Bound<u64>) -> Bound<u64> {
    match start {
        Bound::Unbounded if cfg!(windows) => Bound::Included(1 << 61),
        start => start,
    }
}
