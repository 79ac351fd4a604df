//! Opening a redb database and classifying its errors.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::panic::{self, AssertUnwindSafe};
use std::path::Path;

use redb::{Builder, Database, Error};

use super::{StoreFile, UNREADABLE_CODES};

/// Page cache size of a store whose content is also held in memory.
const RESIDENT_CACHE_BYTES: usize = 4 << 20;

/// Appended to errors that are caused by a full disk.
pub const FREE_SPACE_HINT: &str = ": free some space on that disk, and the node will resume \
                                          automatically";

/// Returns a builder for a database that is loaded into memory in full when it is opened.
///
/// The database uses a small page cache and verifies its checksums on open. Since the whole file is read
/// anyway, this detects corruption cheaply, and saves each commit a second sync.
pub fn verifying_builder() -> Builder {
    let mut builder = builder_with_cache(RESIDENT_CACHE_BYTES);
    builder.set_check_integrity_on_open(true);
    builder
}

/// Opens an existing database with the [`verifying_builder`].
///
/// # Errors
/// redb's error. An empty file counts as [damaged](is_damage).
pub fn open_verified(path: &Path) -> Result<Database, Error> {
    open_verified_with_cache(path, RESIDENT_CACHE_BYTES)
}

/// Like [`open_verified`], with a page cache of `cache_bytes`.
///
/// # Errors
/// As for [`open_verified`].
pub fn open_verified_with_cache(path: &Path, cache_bytes: usize) -> Result<Database, Error> {
    let file = File::options().read(true).write(true).open(path)?;
    if file.metadata()?.len() == 0 {
        return Err(io::Error::new(ErrorKind::InvalidData, "the database file is empty").into());
    }
    Ok(verifying_builder().set_cache_size(cache_bytes).create_with_backend(StoreFile::new(file)?)?)
}

/// Like [`open_verified`], but creates a database if the file is missing or empty.
///
/// # Errors
/// redb's error.
pub fn create_verified(path: &Path) -> Result<Database, Error> {
    let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
    Ok(verifying_builder().create_with_backend(StoreFile::new(file)?)?)
}

/// Returns a builder for a database with a page cache of `cache_bytes`.
pub fn builder_with_cache(cache_bytes: usize) -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(cache_bytes);
    builder
}

/// Returns whether an error from opening or reading a database means that its file is permanently unreadable.
///
/// Errors that an operator can fix, such as a full disk, missing permissions or another process's lock, are
/// not damage.
pub fn is_damage(error: &Error) -> bool {
    match error {
        // redb reports a truncated or foreign file as an I/O error without an OS error code.
        Error::Io(error) => error.raw_os_error().is_none_or(|code| UNREADABLE_CODES.contains(&code)),
        Error::DatabaseAlreadyOpen | Error::LockProtocolMismatch | Error::DatabaseClosed => false,
        _ => true,
    }
}

/// Returns whether a database operation has failed for lack of space.
pub fn is_disk_full(error: &Error) -> bool {
    matches!(error, Error::Io(cause) if is_out_of_space(cause))
}

/// Returns whether an error was caused by a full disk or an exhausted quota.
pub fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Runs a database operation, and catches the panics that redb raises on some corrupt pages.
///
/// # Errors
/// [`CorruptTables`] if `operation` panicked.
pub fn catch_corruption<R>(operation: impl FnOnce() -> R) -> Result<R, CorruptTables> {
    panic::catch_unwind(AssertUnwindSafe(operation)).map_err(|_| CorruptTables)
}

/// The error that [`catch_corruption`] returns in place of a panic.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("its tables are inconsistent")]
pub struct CorruptTables;
