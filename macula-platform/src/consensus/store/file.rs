//! The store's file: there with a whole database in it, or not there.
//!
//! ```text
//!   groups.redb.new ── made, synced ── renamed ──▶ groups.redb
//! ```
//!
//! A process that is killed while it makes the file, or a disk that is full then, leaves something that is no database and never
//! becomes one. So that is done under another name, and whatever is found there is made anew.
//!
//! A third file beside the store and its journal says that they were made. A node that finds it, or a journal that was used, and no store
//! has lost one: a voter that began with an empty one as if nothing had happened would take back what it acknowledged. A fourth one
//! only holds room on the disk (`reserve.rs`).

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use macula_transport::file::adopt;
use redb::backends::FileBackend;
use redb::{Database, DatabaseError, StorageError};

use super::StoreError;
use super::aside::{NO_JOURNAL, NO_STORE};
use super::doubt::note_birth;
use super::journal::{JournalFile, has_batches};
use super::redb::StoreOptions;
use super::reserve::Reserve;
use super::tables::builder;
use crate::storage::{beside, sync_folder};

/// Where the file is made.
pub(super) const NEW: &str = ".new";

/// What says that the file was made.
const MADE: &str = ".made";

/// For people who look at it.
const MADE_TEXT: &str = "This node keeps elections, locks and logs in the file that is named like this one without `.made`, and in the \
                         journal beside it.\nTo have it forget them, stop it and move away together all files that begin like it.\n";

pub(super) const JOURNAL: &str = ".journal";

/// In bytes.
const COPIED_AT_ONCE: usize = 1 << 20;

/// Where a store is kept.
#[derive(Clone, Debug)]
pub(super) struct Home {
    /// The name of its file.
    pub path: PathBuf,
    /// Where the file is at the moment: it gets its name once it is whole.
    pub file: PathBuf,
    /// This process has written all of it.
    pub is_own: bool,
    /// For when the disk is full.
    pub reserve: Arc<Reserve>,
}

impl Home {
    /// Of a file that was there.
    pub(super) fn found(path: &Path, reserve: Arc<Reserve>) -> Self {
        Self { path: path.to_owned(), file: path.to_owned(), is_own: false, reserve }
    }

    /// The same while the file is [made](make), and has another name.
    pub(super) fn unnamed(self) -> Self {
        Self { file: beside(&self.path, NEW), is_own: true, ..self }
    }

    pub(super) fn journal(&self) -> PathBuf {
        beside(&self.path, JOURNAL)
    }
}

/// Whether there is a store; an error if there was one.
pub(super) fn is_there(home: &Home) -> Result<bool, StoreError> {
    let path = &home.path;
    let lost = |why: &str| {
        let text = format!("{} {why}: this node has lost its data as a voter", path.display());
        Err(StoreError::Damaged(text.into()))
    };
    match fs::metadata(path) {
        Ok(found) if found.len() > 0 => Ok(true),
        Ok(_) => lost("is empty"),
        Err(cause) if cause.kind() != ErrorKind::NotFound => Err(refused(path, &cause)),
        Err(_) if was_there(home)? => lost("is missing, although it has existed"),
        Err(_) => Ok(false),
    }
}

fn was_there(home: &Home) -> Result<bool, StoreError> {
    let exists = |path: &Path| fs::exists(path).map_err(|cause| refused(path, &cause));
    if exists(&beside(&home.path, MADE))? {
        return Ok(true);
    }
    Ok(exists(&home.journal())? && has_batches(&journal(home, true)?)?)
}

/// Opens a file that is there.
pub(super) fn open(home: &Home, options: StoreOptions) -> Result<Database, StoreError> {
    let path = &home.path;
    let file = OpenOptions::new().read(true).write(true).open(path).map_err(|cause| refused(path, &cause))?;
    // It would become a new one.
    if file.metadata().is_ok_and(|found| found.len() == 0) {
        return Err(refused(path, &format_args!("it is empty{NO_STORE}")));
    }
    let backend = FileBackend::new(file).map_err(|cause| refused(path, &cause))?;
    let database = builder(options).create_with_backend(home.reserve.back(backend));
    let database = database.map_err(|cause| match cause {
        // What the system refuses has its number.
        DatabaseError::Storage(StorageError::Io(io)) if io.raw_os_error().is_none() => {
            refused(path, &format_args!("{io}{NO_STORE}"))
        }
        other => refused(path, &other),
    })?;
    if let Err(cause) = note_made(path) {
        tracing::debug!(path = %path.display(), %cause, "that the store exists could not be noted");
    }
    Ok(database)
}

pub(super) fn note_made(path: &Path) -> io::Result<()> {
    let made = beside(path, MADE);
    if !fs::exists(&made)? {
        fs::write(&made, MADE_TEXT)?;
        adopt(&made);
    }
    Ok(())
}

/// Where to go on with a file after a write failed.
///
/// After a failed sync the system takes what it could not write for written: it is read, and is on no disk. So all that is found
/// is written to another file, which takes the place of this one once it is synced. A write that was refused has done no harm.
pub(super) fn renew(home: Home, options: StoreOptions) -> Result<Home, StoreError> {
    if !home.reserve.is_unsynced.load(Relaxed) {
        return Ok(home);
    }
    let path = &home.path;
    let new = beside(&home.path, NEW);
    let renew = || {
        has_room_for_copy(&home).map_err(|cause| refused(path, &cause))?;
        copy(path, &new).map_err(|cause| refused(path, &cause))?;
        adopt(&new);
        let database = builder(options).open(&new).map_err(|cause| refused(path, &cause))?;
        note_birth(&new, &database)?;
        drop(database);
        fs::rename(&new, path).and_then(|()| sync_folder(path)).map_err(|cause| refused(path, &cause))
    };
    if let Err(cause) = renew() {
        // On a full disk it takes room that others need.
        let _ = fs::remove_file(&new);
        return Err(cause);
    }
    home.reserve.is_unsynced.store(false, Relaxed);
    Ok(Home { is_own: true, ..home })
}

fn has_room_for_copy(home: &Home) -> io::Result<()> {
    /// What the system counts.
    const BLOCK_BYTES: u64 = 512;
    let needed = fs::metadata(&home.path)?.blocks() * BLOCK_BYTES;
    let free = home.reserve.free()?;
    if free >= needed {
        return Ok(());
    }
    let needed = needed.div_ceil(1 << 20);
    Err(io::Error::other(format!(
        "a write to the disk failed, so the whole file must be written again, which needs {needed} MiB of free space"
    )))
}

/// Not [`fs::copy`]: that may have both files share what is on the disk.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let mut from = File::open(from)?;
    let mut to = File::create(to)?;
    let mut buffer = vec![0; COPIED_AT_ONCE];
    let mut length = 0;
    loop {
        let read = from.read(&mut buffer)?;
        length += read as u64;
        match &buffer[..read] {
            [] => {
                to.set_len(length)?;
                return to.sync_all();
            }
            // Where nothing was written yet, the copy needs no room either.
            zeros if zeros.iter().all(|byte| *byte == 0) => {
                to.seek(SeekFrom::Start(length))?;
            }
            bytes => to.write_all(bytes)?,
        }
    }
}

/// Makes the file, and has `start` write to it what has to be there before anybody finds it.
pub(super) fn make<O>(
    home: &Home,
    options: StoreOptions,
    start: impl FnOnce(Database) -> Result<O, StoreError>,
) -> Result<O, StoreError> {
    let path = &home.path;
    let new = beside(&home.path, NEW);
    let file = emptied(&new, path).map_err(|cause| refused(path, &cause))?;
    let backend = FileBackend::new(file).map_err(|cause| refused(path, &cause))?;
    let database = builder(options).create_with_backend(home.reserve.back(backend));
    let database = database.map_err(|cause| refused(path, &cause))?;
    let started = start(database).map_err(|cause| refused(path, &cause))?;
    let named = fs::rename(&new, path).and_then(|()| note_made(path)).and_then(|()| sync_folder(path));
    named.map_err(|cause| refused(path, &cause))?;
    Ok(started)
}

/// Opens the journal of the file, which has that one locked; makes it unless there is something in it that `is_needed`.
pub(super) fn journal(home: &Home, is_needed: bool) -> Result<JournalFile, StoreError> {
    let journal = home.journal();
    let refused = |cause: &dyn std::fmt::Display| refused(&journal, cause);
    let mut how = OpenOptions::new();
    let file = how.read(true).write(true).create(!is_needed).truncate(false).open(&journal);
    let file = file.map_err(|cause| {
        let is_gone = is_needed && cause.kind() == ErrorKind::NotFound;
        let why = if is_gone { NO_JOURNAL } else { "" };
        refused(&format_args!("{cause}{why}"))
    })?;
    adopt(&journal);
    // An earlier try may have made it and come no further.
    sync_folder(&home.path).map_err(|cause| refused(&cause))?;
    let backend = FileBackend::new(file).map_err(|cause| refused(&cause))?;
    Ok(JournalFile { name: journal.display().to_string(), backend: Box::new(home.reserve.back(backend)) })
}

/// An empty file under the name `new`, whatever an earlier try left there.
///
/// Another process may do the same at this moment, and have given its file the final name since it was opened here: a file is
/// emptied only by who has it locked, and while there is none under the final name.
fn emptied(new: &Path, path: &Path) -> io::Result<File> {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(new)?;
    adopt(new);
    file.try_lock().map_err(|cause| match cause {
        TryLockError::WouldBlock => io::Error::other("another process is making it"),
        TryLockError::Error(cause) => cause,
    })?;
    if fs::metadata(path).is_ok_and(|found| found.len() > 0) {
        return Err(io::Error::other("another process has made it meanwhile"));
    }
    file.set_len(0)?;
    // The database locks it itself.
    file.unlock()?;
    Ok(file)
}

pub(super) fn refused(path: &Path, cause: &(impl std::fmt::Display + ?Sized)) -> StoreError {
    StoreError::Open { path: path.display().to_string(), cause: cause.to_string() }
}
