//! Persistence of shared state, in one redb file for all realms of a node.
//!
//! ```text
//!   heads   realm, object        ──▶ epoch, and a register, a counter or the causal context of its rows
//!   rows    realm, object, row   ──▶ content of the row
//!   journal (empty key)          ──▶ id of the journal that continues the database
//!           realm, object        ──▶ nothing; the journal's records of this object are obsolete
//! ```
//!
//! Small writes go to a [journal](Journal), and their patches stay in memory. The first write that does not
//! fit in it *folds* them into the database, in the same transaction. Opening the store writes nothing.
//!
//! All objects are also held in memory and replicated on other nodes. An unreadable object is therefore
//! dropped, and a damaged file is quarantined at startup and rewritten in the background. Failed writes are
//! retried, and no error here stops the node.
//!
//! The store reserves some disk space in a separate file and releases it for deletions. Otherwise, a disk
//! that shared state has filled could never be emptied.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use macula_files::sys::FileId;
use macula_proto::Realm;
use macula_proto::sort::CollectTree as _;
use macula_storage::journal::{Journal, JournalId, Record, SECTOR_BYTES};
use macula_storage::{
    Compactor, FREE_SPACE_HINT, SpareSpace, catch_corruption, commit_staged, create_verified, discard_staged,
    is_damage, is_disk_full, open_verified_with_cache, quarantine, staging_path, with_suffix,
};
use parking_lot::{Mutex, MutexGuard};
use redb::{
    Database, Error, ReadableDatabase as _, ReadableTable as _, ReadableTableMetadata as _, TableDefinition,
    TableError, WriteTransaction,
};

use super::codec::{Decode, DecodeError, Encode, Reader};
use super::context::CausalContext;
use super::counter::Counter;
use super::object::{Object, ObjectId};
use super::patches::{Patch, Patches};
use super::register::Register;
use super::rows::Rows;
use super::stamp::Stamp;
use crate::content::{Content, Kind};
use crate::outbox::Durability;
use crate::row::{Key, Row};
use crate::saved::{Saved, prefix};

#[cfg(test)]
use macula_storage::disk::{Disk, JOURNAL, TABLES};

/// Size of the page cache. The file is read only once, since all objects are in memory.
const CACHE_BYTES: usize = 512 << 10;

const HEADS: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("heads");
const ROWS: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("rows");
const JOURNAL_MARKS: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("journal");

/// The key of the journal's id in [`JOURNAL_MARKS`].
const JOURNAL_ID_KEY: &[u8] = &[];

/// Size of the journal. A fold rewrites every changed object, so it must be rare compared with their changes.
const JOURNAL_BYTES: usize = 512 << 10;

/// Size of the part of the journal that release 0.3.0 replays. Changes whose sync is awaited stay within it.
const AWAITED_BYTES_MAX: usize = 256 << 10;

/// Disk space reserved so that deletions succeed on a full disk.
const SPARE_BYTES: u64 = 1 << 20;

/// Maximum number of unreadable objects that are logged individually.
const LOGGED_OBJECTS_MAX: usize = 100;

/// The stored objects of one realm.
#[derive(Debug, Default)]
pub(crate) struct Loaded {
    pub(crate) objects: Vec<(ObjectId, Object)>,
    /// Objects that could not be decoded, each with the reason.
    pub(crate) damaged: BTreeMap<ObjectId, &'static str>,
    /// Number of entries whose object id could not be decoded. They are left in place, since a later version
    /// may have written them.
    unknown: usize,
}

/// An error from reading or writing the shared state file.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{path}: {cause}{hint}", path = path.display())]
pub(crate) struct StateStoreError {
    path: PathBuf,
    cause: String,
    hint: &'static str,
}

/// Storage for shared state: a file, or nothing if the state is only held in memory.
#[derive(Debug, Default)]
pub struct StateStore(Option<StateFile>);

/// Opens the database, creating it if necessary.
type OpenFn = Box<dyn Fn(&Path) -> Result<Database, Error> + Send + Sync>;

struct StateFile {
    path: PathBuf,
    open: OpenFn,
    /// Locked before `database`.
    unfolded: Mutex<Unfolded>,
    /// `None` if the database must be opened before its next use.
    database: Mutex<Option<Database>>,
    /// The file that was last opened or created.
    file: Mutex<Option<FileId>>,
    /// The replacement database, while it is being written.
    new: Mutex<Option<Database>>,
    /// Whether the file may lack data that was written to it.
    is_lost: AtomicBool,
    /// Whether the last write failed for lack of space.
    is_full: AtomicBool,
    spare: SpareSpace,
    /// Locked after `database`.
    compactor: Mutex<Compactor>,
}

/// The changes that the database lacks.
struct Unfolded {
    journal: Journal,
    /// The content of the journal.
    patches: Patches,
    /// The used size of the journal.
    bytes: usize,
    /// Whether `patches` includes the records of an earlier run.
    is_replayed: bool,
}

impl Unfolded {
    /// Forgets the journal, because its database is closed or replaced.
    fn reset(&mut self) {
        self.journal.close();
        self.patches = Patches::default();
        self.is_replayed = false;
    }
}

impl StateStore {
    /// Creates a store that persists nothing.
    pub fn in_memory() -> Self {
        Self::default()
    }

    /// Creates a store backed by the file at `path`, which is opened or created on the first read. Its
    /// journal is a second file, whose name has the suffix `.journal`.
    pub fn at(path: &Path) -> Self {
        let journal = Journal::at(with_suffix(path, ".journal")).with_bytes(JOURNAL_BYTES);
        Self::opened_by(path, Box::new(open), journal, SpareSpace::beside(path, SPARE_BYTES))
    }

    fn opened_by(path: &Path, open: OpenFn, journal: Journal, spare: SpareSpace) -> Self {
        let unfolded =
            Mutex::new(Unfolded { journal, patches: Patches::default(), bytes: 0, is_replayed: false });
        let database = Mutex::default();
        let file = Mutex::default();
        let new = Mutex::default();
        let is_lost = AtomicBool::default();
        let is_full = AtomicBool::default();
        let compactor = Mutex::new(Compactor::new(path));
        let path = path.to_owned();
        Self(Some(StateFile {
            path,
            open,
            unfolded,
            database,
            file,
            new,
            is_lost,
            is_full,
            spare,
            compactor,
        }))
    }

    /// Creates a store on a simulated disk.
    #[cfg(test)]
    pub(crate) fn on_disk(disk: &Disk) -> Self {
        let file = disk.file(TABLES);
        let open = move |_: &Path| -> Result<Database, Error> {
            let is_new = redb::StorageBackend::len(&file)? == 0;
            let database = macula_storage::verifying_builder().create_with_backend(file.clone())?;
            if is_new {
                write(&database, &[], |_| Ok(()))?;
            }
            Ok(database)
        };
        let journal = disk.file(JOURNAL);
        let journal = Journal::opened_by(Box::new(move |_| Ok(Box::new(journal.clone()))));
        Self::opened_by(Path::new("disk"), Box::new(open), journal, SpareSpace::new(disk.clone()))
    }

    /// Returns whether the store persists data across restarts.
    pub const fn is_durable(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the directory for a realm's blobs, or `None` if the store persists nothing.
    pub(super) fn blob_directory(&self, realm: &Realm) -> Option<PathBuf> {
        Some(self.0.as_ref()?.path.with_extension("blobs").join(realm.to_string()))
    }

    /// Loads all objects of a realm, and logs those that are unreadable. A damaged file is quarantined.
    pub(crate) fn load(&self, realm: &Realm) -> Result<Loaded, StateStoreError> {
        let Some(state_file) = &self.0 else { return Ok(Loaded::default()) };
        let load = || {
            let unfolded = state_file.unfolded()?;
            state_file.with(|database| read(database, &prefix(realm), &unfolded.patches))
        };
        let loaded = load().or_else(|cause| {
            if !is_damage(&cause) {
                return Err(cause);
            }
            let aside = quarantine(&state_file.path)?;
            state_file.unfolded.lock().reset();
            tracing::error!(
                file = %state_file.path.display(), aside = %aside.display(), %cause,
                "cannot read the shared state file; it was set aside, and the state will be fetched from other nodes"
            );
            // The file may also have held realms that were loaded earlier.
            state_file.is_lost.store(true, Relaxed);
            load()
        });
        loaded.inspect(|loaded| loaded.log(realm)).map_err(|cause| state_file.failed(&cause))
    }

    /// Writes the changes atomically. Blocks until they and all earlier ones are on disk.
    pub(crate) fn save(&self, changes: &[(Realm, Vec<Saved>)]) -> Result<(), StateStoreError> {
        self.put(changes, Durability::Synced)
    }

    /// Writes the changes atomically, and blocks until they and all earlier ones have this `durability`.
    pub(crate) fn put(
        &self,
        changes: &[(Realm, Vec<Saved>)],
        durability: Durability,
    ) -> Result<(), StateStoreError> {
        self.put_within(changes, durability, AWAITED_BYTES_MAX)
    }

    /// Like [`put`](Self::put), if nothing waits for a sync.
    pub(crate) fn put_unawaited(
        &self,
        changes: &[(Realm, Vec<Saved>)],
        durability: Durability,
    ) -> Result<(), StateStoreError> {
        self.put_within(changes, durability, JOURNAL_BYTES)
    }

    fn put_within(
        &self,
        changes: &[(Realm, Vec<Saved>)],
        durability: Durability,
        journal_bytes_max: usize,
    ) -> Result<(), StateStoreError> {
        let Some(state_file) = &self.0 else { return Ok(()) };
        if state_file.is_displaced() {
            state_file.is_lost.store(true, Relaxed);
            return Err(state_file.failed(&Error::Io(ErrorKind::NotFound.into())));
        }
        state_file
            .put(changes, durability, journal_bytes_max)
            .map_err(|cause| state_file.write_failed(&cause))
    }

    /// Like [`save`](Self::save), for changes that only remove data. If the disk is full, the reserved space
    /// is released and the write is retried.
    pub(crate) fn save_removals(&self, changes: &[(Realm, Vec<Saved>)]) -> Result<(), StateStoreError> {
        let Some(state_file) = self.0.as_ref().filter(|state_file| !state_file.is_displaced()) else {
            return self.save(changes);
        };
        let removals = Patches::of(changes);
        let save = || state_file.commit_apart(&removals);
        let saved = save().or_else(|cause| match is_disk_full(&cause) && state_file.spare.release() {
            true => save(),
            false => Err(cause),
        });
        saved.map_err(|cause| state_file.write_failed(&cause))?;
        state_file.compactor.lock().changed();
        // The other changes may fail again, which closes the database.
        self.shrink();
        Ok(())
    }

    /// Returns whether [`shrink`](Self::shrink) may have anything to do.
    pub(crate) fn may_shrink(&self) -> bool {
        let compactor = self.0.as_ref().and_then(|state_file| state_file.compactor.try_lock());
        compactor.is_some_and(|compactor| !compactor.is_settled())
    }

    /// Returns the space of deleted objects to the disk, if that is worthwhile. Blocks on disk I/O.
    pub(crate) fn shrink(&self) {
        let Some(state_file) = &self.0 else { return };
        let mut database = state_file.database.lock();
        let mut compactor = state_file.compactor.lock();
        let Some(mut open) = database.take_if(|open| compactor.is_due(open)) else { return };
        let compacted = guard(|| {
            compactor.compact(&mut open)?;
            *database = Some(open);
            Ok(())
        });
        match compacted {
            Ok(()) => state_file.spare.refill(),
            Err(cause) => {
                tracing::debug!(%cause, "failed to compact the shared state file");
                // Reopen the file for another attempt, which then has some space.
                if is_disk_full(&cause) && state_file.spare.release() {
                    *database = guard(|| (state_file.open)(&state_file.path)).ok();
                }
            }
        }
    }

    /// Returns whether the last write failed for lack of space.
    pub(crate) fn is_full(&self) -> bool {
        self.0.as_ref().is_some_and(|state_file| state_file.is_full.load(Relaxed))
    }

    /// Folds the journal if possible, and closes the files. Blocks on disk I/O.
    pub(crate) fn close(&self) {
        if let Some(state_file) = &self.0 {
            state_file.close_journal();
            state_file.close_database();
            if state_file.new.lock().take().is_some() {
                discard_staged(&state_file.path);
            }
        }
    }

    /// Returns whether the file may lack data that was written to it, in which case the caller must
    /// [`replace`](Self::replace) it.
    pub(crate) fn is_lost(&self) -> bool {
        self.0.as_ref().is_some_and(|state_file| state_file.is_lost.load(Relaxed))
    }

    /// Writes one part of the complete state to a new file, which replaces the current one after the last
    /// part.
    ///
    /// After an error, the next call starts another file. Blocks on disk I/O.
    pub(crate) fn replace(&self, part: &[(Realm, Vec<Saved>)], is_last: bool) -> Result<(), StateStoreError> {
        let Some(state_file) = &self.0 else { return Ok(()) };
        state_file.unfolded.lock().reset();
        state_file.close_database();
        guard(|| state_file.add_to_new(part, is_last)).map_err(|cause| {
            discard_staged(&state_file.path);
            state_file.failed(&cause)
        })
    }
}

impl Loaded {
    /// Marks the object whose id is the prefix of `key` as damaged. It must be dropped entirely, because its
    /// missing rows would otherwise replicate as deletions.
    fn mark_damaged(&mut self, key: &[u8], DecodeError(cause): DecodeError) {
        match ObjectId::decode(&mut Reader(Bytes::copy_from_slice(key))) {
            Ok(id) => _ = self.damaged.entry(id).or_insert(cause),
            Err(_) => self.unknown += 1,
        }
    }

    /// Decodes the object `id` from its stored `head` and `rows`, after applying its patch.
    fn add(&mut self, id: &[u8], head: Option<&[u8]>, rows: Vec<(Key, Bytes)>, patch: Option<&Patch>) {
        let (head, rows) = match patch {
            Some(patch) => (patch.head.as_deref(), patch.apply_to(rows)),
            None => (head, rows),
        };
        match head.map(|head| read_object(id, head, rows)) {
            Some(Ok(object)) => self.objects.push(object),
            Some(Err(cause)) => self.mark_damaged(id, cause),
            None => {}
        }
    }

    fn log(&self, realm: &Realm) {
        for (object, cause) in self.damaged.iter().take(LOGGED_OBJECTS_MAX) {
            tracing::error!(
                %realm, %object, cause,
                "dropped an unreadable shared object from this node's disk; it will be restored if another node has it"
            );
        }
        let more = self.damaged.len().saturating_sub(LOGGED_OBJECTS_MAX);
        if more > 0 {
            tracing::error!(%realm, more, "dropped further unreadable shared objects");
        }
        if self.unknown > 0 {
            let entries = self.unknown;
            tracing::warn!(%realm, entries, "ignored stored entries of an unknown kind of shared object");
        }
    }
}

impl StateFile {
    /// Runs `act` on the database, opening it if necessary. An error closes it, because redb rejects all
    /// operations after a failure.
    fn with<R>(&self, act: impl FnOnce(&mut Database) -> Result<R, Error>) -> Result<R, Error> {
        let mut database = self.database.lock();
        guard(|| {
            let mut open = match database.take() {
                Some(open) => open,
                None => {
                    let open = (self.open)(&self.path)?;
                    *self.file.lock() = FileId::at(&self.path).ok();
                    open
                }
            };
            let done = act(&mut open)?;
            *database = Some(open);
            Ok(done)
        })
    }

    /// Locks the unfolded changes, and replays the journal on first use.
    fn unfolded(&self) -> Result<MutexGuard<'_, Unfolded>, Error> {
        let mut unfolded = self.unfolded.lock();
        if !unfolded.is_replayed {
            unfolded.patches = self.with(|database| replay(database, &unfolded.journal))?;
            unfolded.is_replayed = true;
        }
        Ok(unfolded)
    }

    fn put(
        &self,
        changes: &[(Realm, Vec<Saved>)],
        durability: Durability,
        journal_bytes_max: usize,
    ) -> Result<(), Error> {
        let mut unfolded = self.unfolded()?;
        let patches = Patches::of(changes);
        let mut append = || {
            let Unfolded { journal, bytes, .. } = &mut *unfolded;
            let mut is_appended = patches.is_empty() && *bytes <= journal_bytes_max;
            if !patches.is_empty() && self.suits_journal(changes) {
                let body = patches.to_bytes();
                *bytes += Record::<4>::HEADER_BYTES + body.len();
                is_appended = *bytes <= journal_bytes_max && journal.append(&body)?;
            }
            if is_appended && durability == Durability::Synced {
                journal.sync()?;
                *bytes = bytes.next_multiple_of(SECTOR_BYTES);
            }
            Ok::<_, std::io::Error>(is_appended)
        };
        match append() {
            Ok(true) => unfolded.patches.extend(patches),
            Ok(false) => self.fold_and_restart(&mut unfolded, &patches)?,
            Err(cause) => {
                tracing::debug!(%cause, "failed to write the journal of shared state");
                unfolded.journal.close();
                // The journal's records may not be on the disk, so only a fold can save them.
                self.fold_and_restart(&mut unfolded, &patches)
                    .inspect_err(|_| self.is_lost.store(true, Relaxed))?;
            }
        }
        Ok(())
    }

    /// Returns whether changes should go to the journal. Deletions do not, so that their space is freed.
    fn suits_journal(&self, changes: &[(Realm, Vec<Saved>)]) -> bool {
        let all = || changes.iter().flat_map(|(_, saved)| saved);
        all().all(|saved| !saved.is_new)
            && all().map(Saved::bytes).sum::<usize>() <= Journal::WRITE_BYTES_MAX
            && self.has_room_for_journal()
    }

    fn has_room_for_journal(&self) -> bool {
        self.spare.free_bytes().is_none_or(|free| free >= Journal::FREE_BYTES_MIN)
    }

    fn fold_and_restart(&self, unfolded: &mut Unfolded, later: &Patches) -> Result<(), Error> {
        let next = self.fold(unfolded, later)?;
        unfolded.bytes = 0;
        self.compactor.lock().changed();
        self.is_full.store(false, Relaxed);
        self.spare.refill();
        if !self.has_room_for_journal() {
            unfolded.journal.clear();
        } else if let Err(cause) = unfolded.journal.restart(next) {
            tracing::debug!(%cause, "failed to create the journal of shared state");
        }
        Ok(())
    }

    /// Commits the journal's content and `later`. Returns the id of the next journal.
    ///
    /// After an error, the journal is synced and accepts no records, since the commit may have taken effect.
    fn fold(&self, unfolded: &mut Unfolded, later: &Patches) -> Result<JournalId, Error> {
        unfolded.journal.stop();
        let next = JournalId::random();
        let name_journal = |transaction: &WriteTransaction| {
            let mut marks = transaction.open_table(JOURNAL_MARKS)?;
            marks.retain(|key, _| key == JOURNAL_ID_KEY)?;
            marks.insert(JOURNAL_ID_KEY, next.0.as_slice())?;
            Ok(())
        };
        let folded = self.with(|database| write(database, &[&unfolded.patches, later], name_journal));
        if folded.is_err() && unfolded.journal.sync().is_err() {
            self.is_lost.store(true, Relaxed);
        }
        folded?;
        unfolded.patches = Patches::default();
        Ok(next)
    }

    /// Commits `later` and folds only the objects that it changes, since the disk may lack space for the others.
    fn commit_apart(&self, later: &Patches) -> Result<(), Error> {
        let mut unfolded = self.unfolded()?;
        unfolded.journal.stop();
        unfolded.journal.sync().inspect_err(|_| self.is_lost.store(true, Relaxed))?;
        let journalled = later.0.keys().filter_map(|key| unfolded.patches.0.get_key_value(key));
        let earlier = Patches(journalled.map(|(key, patch)| (key.clone(), patch.clone())).collect());
        let mark_obsolete = |transaction: &WriteTransaction| {
            for key in earlier.0.keys() {
                transaction.open_table(JOURNAL_MARKS)?.insert(key.as_ref(), [].as_slice())?;
            }
            Ok(())
        };
        self.with(|database| write(database, &[&earlier, later], mark_obsolete))?;
        unfolded.patches.0.retain(|key, _| !earlier.0.contains_key(key));
        Ok(())
    }

    /// Folds and empties the journal, so that the database is complete by itself. A journal that cannot be folded
    /// is replayed at the next start.
    fn close_journal(&self) {
        let mut unfolded = self.unfolded.lock();
        let is_intact = !self.is_lost.load(Relaxed) && !self.is_displaced();
        if is_intact && (unfolded.patches.is_empty() || self.fold(&mut unfolded, &Patches::default()).is_ok())
        {
            unfolded.journal.clear();
        }
        unfolded.reset();
    }

    fn close_database(&self) {
        let mut database = self.database.lock();
        // Closing writes to the file, so it can also hit a corrupt page. The next open detects that.
        let _ = catch_corruption(|| drop(database.take()));
    }

    fn add_to_new(&self, part: &[(Realm, Vec<Saved>)], is_last: bool) -> Result<(), Error> {
        let mut new = self.new.lock();
        let database = match new.take() {
            Some(begun) => begun,
            None => create_staged(&self.path)?,
        };
        write(&database, &[&Patches::of(part)], |_| Ok(()))?;
        if !is_last {
            *new = Some(database);
            return Ok(());
        }
        install_staged(&self.path, database)?;
        *self.file.lock() = FileId::at(&self.path).ok();
        self.is_lost.store(false, Relaxed);
        Ok(())
    }

    /// Returns whether the file was deleted, moved or replaced since it was opened.
    fn is_displaced(&self) -> bool {
        self.file.lock().is_some_and(|file| FileId::at(&self.path).ok() != Some(file))
    }

    /// Records a failed write and returns its error.
    fn write_failed(&self, cause: &Error) -> StateStoreError {
        // A full disk rejects the write cleanly. After other failures, the kernel may report data as written
        // that never reached the disk.
        let what = if is_disk_full(cause) { &self.is_full } else { &self.is_lost };
        what.store(true, Relaxed);
        self.failed(cause)
    }

    fn failed(&self, cause: &Error) -> StateStoreError {
        let kind = if let Error::Io(cause) = cause { Some(cause.kind()) } else { None };
        let hint = match kind {
            _ if is_disk_full(cause) => FREE_SPACE_HINT,
            Some(ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => {
                ": give the node's user read and write access to it, and the node will resume automatically"
            }
            _ => "",
        };
        StateStoreError { path: self.path.clone(), cause: cause.to_string(), hint }
    }
}

impl std::fmt::Debug for StateFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "StateFile({})", self.path.display())
    }
}

/// Runs a database operation, converting redb's panics on corrupt pages to errors.
///
/// Checksums are only verified when the file is opened, so redb can still read a page that was corrupted
/// later.
fn guard<R>(operation: impl FnOnce() -> Result<R, Error>) -> Result<R, Error> {
    catch_corruption(operation).map_err(|cause| Error::Corrupted(cause.to_string()))?
}

fn open(path: &Path) -> Result<Database, Error> {
    if !fs::exists(path)? {
        let made = create_staged(path).and_then(|new| install_staged(path, new));
        made.inspect_err(|_| discard_staged(path))?;
    }
    open_verified_with_cache(path, CACHE_BYTES)
}

/// Creates an empty database in a temporary file, which is later renamed to `path`.
fn create_staged(path: &Path) -> Result<Database, Error> {
    let new = staging_path(path);
    // Remove leftovers of an earlier attempt.
    if fs::exists(&new)? {
        fs::remove_file(&new)?;
    }
    let database = create_verified(&new)?;
    macula_files::adopt(&new);
    write(&database, &[], |_| Ok(()))?;
    Ok(database)
}

/// Closes the staged database and renames it to `path`.
fn install_staged(path: &Path, new: Database) -> Result<(), Error> {
    new.close()?;
    Ok(commit_staged(path)?)
}

/// Returns the range of all keys that start with `prefix`.
fn prefix_range(prefix: &[u8]) -> (Bound<Vec<u8>>, Bound<Vec<u8>>) {
    let mut end = prefix.to_vec();
    while end.last() == Some(&u8::MAX) {
        end.pop();
    }
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    (Bound::Included(prefix.to_vec()), if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end) })
}

/// Commits the layers of `patches` in order, together with the changes that `mark` makes.
fn write(
    database: &Database,
    patches: &[&Patches],
    mark: impl FnOnce(&WriteTransaction) -> Result<(), Error>,
) -> Result<(), Error> {
    let transaction = database.begin_write()?;
    {
        let mut heads = transaction.open_table(HEADS)?;
        let mut rows = transaction.open_table(ROWS)?;
        for (key, Patch { is_new, head, rows: changed }) in patches.iter().flat_map(|patches| &patches.0) {
            let key = key.as_ref();
            if *is_new && !rows.is_empty()? {
                let (from, until) = prefix_range(key);
                let range = (from.as_ref().map(Vec::as_slice), until.as_ref().map(Vec::as_slice));
                rows.retain_in::<&[u8], _>(range, |_, _| false)?;
            }
            match head {
                None => drop(heads.remove(key)?),
                Some(head) => drop(heads.insert(key, head.as_ref())?),
            }
            for (row, value) in changed {
                let key = [key, row.as_ref()].concat();
                match value {
                    None => drop(rows.remove(key.as_slice())?),
                    Some(value) => drop(rows.insert(key.as_slice(), value.as_ref())?),
                }
            }
        }
    }
    mark(&transaction)?;
    transaction.commit()?;
    Ok(())
}

/// Returns the changes that are in the database's journal and have not been folded.
fn replay(database: &Database, journal: &Journal) -> Result<Patches, Error> {
    let mut patches = Patches::default();
    let marks = match database.begin_read()?.open_table(JOURNAL_MARKS) {
        Err(TableError::TableDoesNotExist(_)) => return Ok(patches),
        opened => opened?,
    };
    let id = marks.get(JOURNAL_ID_KEY)?.and_then(|id| id.value().try_into().ok());
    let Some(id) = id.map(JournalId) else { return Ok(patches) };
    let replay = journal.replay(id)?;
    if replay.has_gap {
        tracing::warn!(
            record = replay.bodies.len(),
            "the journal of shared state has a gap; later changes will be restored if another node has them"
        );
    }
    for body in replay.bodies {
        let record = Patches::from_bytes(body.into())
            .map_err(|cause| Error::Corrupted(format!("journal: {cause}")))?;
        patches.extend(record);
    }
    for mark in marks.iter()? {
        patches.0.remove(mark?.0.value());
    }
    Ok(patches)
}

/// Reads the objects of a realm by merging the two tables, which are sorted in the same order, and applies
/// the journal's `patches`.
fn read(database: &Database, realm: &[u8], patches: &Patches) -> Result<Loaded, Error> {
    let transaction = database.begin_read()?;
    let heads = transaction.open_table(HEADS)?;
    let rows = transaction.open_table(ROWS)?;
    let (from, until) = prefix_range(realm);
    let range = (from.as_ref().map(Vec::as_slice), until.as_ref().map(Vec::as_slice));
    let mut rows = rows.range::<&[u8]>(range)?;
    let mut next_row = || match rows.next() {
        Some(entry) => {
            let (key, row) = entry?;
            Ok::<_, Error>(Some((key.value().to_vec(), Bytes::copy_from_slice(row.value()))))
        }
        None => Ok(None),
    };
    let mut loaded = Loaded::default();
    let of_realm = patches.0.iter().filter(|(key, _)| key.starts_with(realm));
    let mut patches: BTreeMap<&[u8], &Patch> =
        of_realm.map(|(key, patch)| (key.as_ref(), patch)).collect_tree();
    let mut row = next_row()?;
    for entry in heads.range::<&[u8]>(range)? {
        let (key, head) = entry?;
        let key = key.value();
        let mut own = Vec::new();
        while let Some((at, value)) = row.take_if(|(at, _)| at.as_slice() < key || at.starts_with(key)) {
            match at.strip_prefix(key) {
                Some(row) => own.push((Bytes::copy_from_slice(row), value)),
                None => loaded.mark_damaged(&at[realm.len()..], HEADLESS),
            }
            row = next_row()?;
        }
        loaded.add(&key[realm.len()..], Some(head.value()), own, patches.remove(key));
    }
    while let Some((at, _)) = row {
        loaded.mark_damaged(&at[realm.len()..], HEADLESS);
        row = next_row()?;
    }
    for (key, patch) in patches {
        let id = &key[realm.len()..];
        if !ObjectId::from_bytes(Bytes::copy_from_slice(id)).is_ok_and(|id| loaded.damaged.contains_key(&id))
        {
            loaded.add(id, None, Vec::new(), Some(patch));
        }
    }
    Ok(loaded)
}

const HEADLESS: DecodeError = DecodeError("rows without an object head");

pub(super) fn read_object(
    id: &[u8],
    head: &[u8],
    rows: Vec<(Key, Bytes)>,
) -> Result<(ObjectId, Object), DecodeError> {
    let id = ObjectId::from_bytes(Bytes::copy_from_slice(id))?;
    let row = |(key, row)| Ok::<_, DecodeError>((key, Row::from_bytes(row)?));
    let rows = rows.into_iter().map(row).collect::<Result<_, _>>()?;
    let object = restore(id.kind, Bytes::copy_from_slice(head), rows)?;
    Ok((id, object))
}

pub(super) fn restore(kind: Kind, head: Bytes, rows: Vec<(Key, Row)>) -> Result<Object, DecodeError> {
    let mut from = Reader(head);
    let epoch = Stamp::decode(&mut from)?;
    let content = match kind {
        Kind::Lww | Kind::Sealed => Content::Register(Register::decode(&mut from)?),
        Kind::Counter => Content::Counter(Counter::decode(&mut from)?),
        Kind::Mv | Kind::Set | Kind::Map => {
            Content::Rows(Rows::restore(CausalContext::decode(&mut from)?, rows))
        }
    };
    from.end()?;
    Ok(Object::restore(epoch, content))
}

#[cfg(test)]
#[path = "store_test.rs"]
mod tests;
