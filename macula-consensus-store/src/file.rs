//! Atomic creation of the store's file, and opening of an existing one.
//!
//! ```text
//!   groups.redb.new ── created, synced ── renamed ──▶ groups.redb
//! ```
//!
//! A crash or a full disk during creation leaves an invalid database. The file is therefore created under a
//! staging name, and any file found under that name is overwritten.
//!
//! The marker `groups.redb.made` records that the store once existed. If the store is missing while the
//! marker or a used journal exists, it counts as lost: a voter that silently started with an empty store
//! would drop entries that it has acknowledged. Another file reserves disk space (see `reserve.rs`).

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

use macula_files::adopt;
use macula_files::sys::{rename, sync_all};
use macula_storage::{StoreFile, commit_staged, discard_staged, staging_path, sync_directory, with_suffix};
use redb::{Database, DatabaseError, StorageError};

use crate::StoreError;
use crate::journal::{JournalFile, has_batches};
use crate::location::StoreLocation;
use crate::options::{StoreOptions, builder};
use crate::region::Region;
use crate::staleness::record_generation;

/// Appended to an open error if the journal is missing.
pub(crate) const NO_JOURNAL: &str = "; the journal holds the latest acknowledged writes";

/// Appended to an open error if the file is not a valid store.
pub(crate) const NO_STORE: &str = "; the file is damaged or is not a store";

/// Suffix of the marker which records that the store was created.
const MARKER_SUFFIX: &str = ".made";

/// Content of the marker, for operators.
const MARKER_TEXT: &str = "This node stores elections, locks and logs in the file of the same name without `.made`, \
    and in its journal.\nTo reset them, stop the node and move away all files that start with that name.\n";

const COPY_BUFFER_BYTES: usize = 1 << 20;

/// Returns whether the store exists, or an error if it existed and has been lost.
pub(crate) fn exists(location: &StoreLocation) -> Result<bool, StoreError> {
    let path = &location.path;
    let lost = |why: &str| {
        let text = format!("{} {why}: this node has lost its data as a voter", path.display());
        Err(StoreError::Damaged(text.into()))
    };
    match fs::metadata(path) {
        Ok(found) if found.len() > 0 => Ok(true),
        Ok(_) => lost("is empty"),
        Err(cause) if cause.kind() != ErrorKind::NotFound => Err(open_error(path, &cause)),
        Err(_) if existed_before(location)? => lost("is missing, although it existed before"),
        Err(_) => Ok(false),
    }
}

fn existed_before(location: &StoreLocation) -> Result<bool, StoreError> {
    let exists = |path: &Path| fs::exists(path).map_err(|cause| open_error(path, &cause));
    if exists(&with_suffix(&location.path, MARKER_SUFFIX))? {
        return Ok(true);
    }
    Ok(exists(&location.journal())? && has_batches(&journal(location, true)?)?)
}

/// Opens an existing database file.
pub(crate) fn open(location: &StoreLocation, options: StoreOptions) -> Result<Database, StoreError> {
    let path = &location.path;
    let file =
        OpenOptions::new().read(true).write(true).open(path).map_err(|cause| open_error(path, &cause))?;
    // redb would initialize an empty file as a new database.
    if file.metadata().is_ok_and(|found| found.len() == 0) {
        return Err(open_error(path, &format_args!("it is empty{NO_STORE}")));
    }
    let backend = StoreFile::new(file).map_err(|cause| open_error(path, &cause))?;
    let database = builder(options).create_with_backend(Region::with_reserve(&location.reserve, backend));
    let database = database.map_err(|cause| match cause {
        // An I/O error without an OS error code means that redb rejected the content.
        DatabaseError::Storage(StorageError::Io(io)) if io.raw_os_error().is_none() => {
            open_error(path, &format_args!("{io}{NO_STORE}"))
        }
        other => open_error(path, &other),
    })?;
    if let Err(cause) = create_marker(path) {
        tracing::debug!(path = %path.display(), %cause, "failed to create the store's marker file");
    }
    Ok(database)
}

pub(crate) fn create_marker(path: &Path) -> io::Result<()> {
    let made = with_suffix(path, MARKER_SUFFIX);
    if !fs::exists(&made)? {
        // tidy: allow(in-place): the file is new
        fs::write(&made, MARKER_TEXT)?;
        adopt(&made);
    }
    Ok(())
}

/// Prepares the file for reopening after a failed write.
///
/// After a failed sync, the kernel may serve pages from its cache that never reached the disk. In that case
/// the content is copied to a new file, which is synced and replaces the old one. A write that was merely
/// rejected needs no copy.
pub(crate) fn renew(location: StoreLocation, options: StoreOptions) -> Result<StoreLocation, StoreError> {
    if !location.reserve.is_unsynced.load(Relaxed) {
        return Ok(location);
    }
    let path = &location.path;
    let new = staging_path(&location.path);
    let renew = || {
        has_room_for_copy(&location).map_err(|cause| open_error(path, &cause))?;
        copy(path, &new).map_err(|cause| open_error(path, &cause))?;
        adopt(&new);
        let file =
            OpenOptions::new().read(true).write(true).open(&new).map_err(|cause| open_error(path, &cause))?;
        let backend = StoreFile::new(file).map_err(|cause| open_error(path, &cause))?;
        let database =
            builder(options).create_with_backend(backend).map_err(|cause| open_error(path, &cause))?;
        record_generation(&new, &database)?;
        drop(database);
        commit_staged(path).map_err(|cause| open_error(path, &cause))
    };
    if let Err(cause) = renew() {
        discard_staged(path);
        return Err(cause);
    }
    location.reserve.is_unsynced.store(false, Relaxed);
    Ok(StoreLocation { is_own: true, ..location })
}

fn has_room_for_copy(location: &StoreLocation) -> io::Result<()> {
    let needed = macula_storage::allocated_bytes(&fs::metadata(&location.path)?);
    let free = location.reserve.free()?;
    if free >= needed {
        return Ok(());
    }
    let needed = needed.div_ceil(1 << 20);
    Err(io::Error::other(format!(
        "a write to the disk failed, so the whole file must be written again, which needs {needed} MiB of free space"
    )))
}

/// Copies and syncs a file. [`fs::copy`] is unsuitable because it may share disk blocks between the two
/// files.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let mut from = File::open(from)?;
    // tidy: allow(in-place): the copy is renamed once it is complete
    let mut to = File::create(to)?;
    let mut buffer = vec![0; COPY_BUFFER_BYTES];
    let mut length = 0;
    loop {
        let read = from.read(&mut buffer)?;
        length += read as u64;
        match &buffer[..read] {
            [] => {
                to.set_len(length)?;
                return sync_all(&to);
            }
            // Keep the copy sparse.
            zeros if zeros.iter().all(|byte| *byte == 0) => {
                to.seek(SeekFrom::Start(length))?;
            }
            bytes => to.write_all(bytes)?,
        }
    }
}

/// Creates the database file, and lets `start` initialize it before it gets its final name.
pub(crate) fn make<O>(
    location: &StoreLocation,
    options: StoreOptions,
    start: impl FnOnce(Database) -> Result<O, StoreError>,
) -> Result<O, StoreError> {
    let path = &location.path;
    let new = staging_path(&location.path);
    let file = open_staging_file(&new, path).map_err(|cause| open_error(path, &cause))?;
    let backend = StoreFile::new(file).map_err(|cause| open_error(path, &cause))?;
    let database = builder(options).create_with_backend(Region::with_reserve(&location.reserve, backend));
    let database = database.map_err(|cause| open_error(path, &cause))?;
    let started = start(database).map_err(|cause| open_error(path, &cause))?;
    let named = rename(&new, path).and_then(|()| create_marker(path)).and_then(|()| sync_directory(path));
    named.map_err(|cause| open_error(path, &cause))?;
    Ok(started)
}

/// Opens the journal, which is protected by the lock on the database file. A missing journal is created,
/// unless `is_needed` is set because it should hold data.
pub(crate) fn journal(location: &StoreLocation, is_needed: bool) -> Result<JournalFile, StoreError> {
    let journal = location.journal();
    let open_error = |cause: &dyn std::fmt::Display| open_error(&journal, cause);
    let mut how = OpenOptions::new();
    let file = how.read(true).write(true).create(!is_needed).truncate(false).open(&journal);
    let file = file.map_err(|cause| {
        let is_gone = is_needed && cause.kind() == ErrorKind::NotFound;
        let why = if is_gone { NO_JOURNAL } else { "" };
        open_error(&format_args!("{cause}{why}"))
    })?;
    adopt(&journal);
    // Sync even if the journal existed, since an earlier attempt may have stopped right after creating it.
    sync_directory(&location.path).map_err(|cause| open_error(&cause))?;
    let handle = file.try_clone().map_err(|cause| open_error(&cause))?;
    let backend = StoreFile::new(file).map_err(|cause| open_error(&cause))?;
    Ok(JournalFile {
        handle: Some(handle),
        name: journal.display().to_string(),
        backend: Box::new(Region::with_reserve(&location.reserve, backend)),
    })
}

/// Opens an empty file at the staging path `new`, discarding any leftovers.
///
/// Another process may be doing the same, and may have renamed the file since it was opened here. The file is
/// therefore truncated only while it is locked and no store exists at `path`.
fn open_staging_file(new: &Path, path: &Path) -> io::Result<File> {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(new)?;
    adopt(new);
    file.try_lock().map_err(|cause| match cause {
        TryLockError::WouldBlock => io::Error::other("another process is creating it"),
        TryLockError::Error(cause) => cause,
    })?;
    if fs::metadata(path).is_ok_and(|found| found.len() > 0) {
        return Err(io::Error::other("another process has just created it"));
    }
    file.set_len(0)?;
    // redb takes its own lock, and fails if this one remains. Wine reports an error although it has released the lock.
    let _ = file.unlock();
    Ok(file)
}

pub(crate) fn open_error(path: &Path, cause: &(impl std::fmt::Display + ?Sized)) -> StoreError {
    StoreError::Open { path: path.display().to_string(), cause: cause.to_string() }
}
