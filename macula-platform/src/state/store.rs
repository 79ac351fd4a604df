//! Shared state on the disk: one redb file for all realms of a node.
//!
//! ```text
//!   heads   realm, object          ──▶ its life, and a register, a counter, or what was seen of its rows
//!   rows    realm, object, row     ──▶ what is in the row
//! ```
//!
//! Everything is in memory as well, and other nodes have copies. So an object that cannot be read is dropped, and a file that is damaged as a
//! whole is put aside when a node starts, and written anew while it runs. What the system refuses is tried again: nothing here keeps a node
//! from doing the rest of its work.
//!
//! The store holds some room on the disk, in a file of its own. It gives that up for changes that remove something: else a disk that is full of
//! shared state would never get empty.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::ops::Bound;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use macula_proto::Realm;
use parking_lot::Mutex;
use redb::{Builder, Database, Error, ReadableDatabase as _, TableDefinition};

use super::codec::{Decode, Encode, Garbage, Reader};
use super::context::Context;
use super::counter::Counter;
use super::holdings::SaveNumber;
use super::object::{Content, Kind, Object, ObjectId};
use super::register::Register;
use super::rows::{Key, Row, Rows};
use super::stamp::Stamp;
#[cfg(test)]
use crate::storage::disk::{Disk, TABLES};
use crate::storage::{Ground, beside, ground_beside, sync_folder};

const HEADS: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("heads");
const ROWS: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("rows");

/// What the database may keep in memory: all objects are there already.
const CACHE_BYTES: usize = 4 << 20;

/// So much room is held for changes that remove something, where the disk has several times as much.
const SPARE_BYTES: u64 = 1 << 20;
const SPARE_PART: u64 = 4;

/// Where the file is made: it gets its name once it is whole.
const NEW: &str = ".new";

/// Where a file goes that cannot be read. It takes the place of the one before.
const DAMAGED: &str = ".damaged";

/// Most objects that cannot be read and that the log names.
const NAMED_MAX: usize = 100;

/// What the disk has of a realm.
#[derive(Debug, Default)]
pub(crate) struct Loaded {
    pub(crate) objects: Vec<(ObjectId, Object)>,
    /// Objects that are there and cannot be read, and why.
    pub(crate) damaged: BTreeMap<ObjectId, &'static str>,
    /// Entries that belong to no object that has a name here. They stay: a later version may have written them.
    unknown: usize,
}

/// What is written of an object.
#[derive(Debug)]
pub(crate) struct Saved {
    pub(crate) id: ObjectId,
    /// The first change that is not on the disk yet.
    pub(crate) since: SaveNumber,
    /// Nothing stays of what was there.
    pub(crate) is_new: bool,
    /// `None`: the object is gone.
    pub(crate) head: Option<Head>,
    /// Rows that are different; `None` for those that are gone.
    pub(crate) rows: Vec<(Key, Option<Bytes>)>,
}

#[derive(Debug)]
pub(crate) struct Head {
    pub(crate) life: Stamp,
    pub(crate) content: Bytes,
}

impl Saved {
    /// About how many bytes it has.
    pub(crate) fn bytes(&self) -> usize {
        let row = |(key, row): &(Key, Option<Bytes>)| key.len() + row.as_ref().map_or(0, Bytes::len);
        let head = self.head.as_ref().map_or(0, |head| head.content.len());
        64 + head + self.rows.iter().map(row).sum::<usize>()
    }
}

/// Why shared state cannot be kept, or read.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{path}: {cause}{way_out}", path = path.display())]
pub(crate) struct StateStoreError {
    path: PathBuf,
    cause: String,
    way_out: &'static str,
}

/// Where shared state outlives the process; nowhere, if there is no file.
#[derive(Debug, Default)]
pub struct StateStore(Option<Home>);

/// Opens the database; makes it if there is none.
type Open = Box<dyn Fn(&Path) -> Result<Database, Error> + Send + Sync>;

struct Home {
    path: PathBuf,
    open: Open,
    /// `None`: it is opened when it is needed next.
    database: Mutex<Option<Database>>,
    /// The number of the file that was opened or made last.
    file: Mutex<Option<u64>>,
    /// What is to take its place, as far as it is written.
    new: Mutex<Option<Database>>,
    /// The file may lack something that was written to it.
    is_lost: AtomicBool,
    /// The disk has no room for what was to be written last.
    is_full: AtomicBool,
    spare: Box<dyn Ground>,
}

impl StateStore {
    /// One that keeps nothing.
    pub fn in_memory() -> Self {
        Self::default()
    }

    /// In this file, which is opened or made when it is first read.
    pub fn at(path: &Path) -> Self {
        Self::opened_by(path, Box::new(open), Box::new(ground_beside(path, SPARE_BYTES)))
    }

    fn opened_by(path: &Path, open: Open, spare: Box<dyn Ground>) -> Self {
        let database = Mutex::default();
        let file = Mutex::default();
        let new = Mutex::default();
        let is_lost = AtomicBool::default();
        let is_full = AtomicBool::default();
        Self(Some(Home { path: path.to_owned(), open, database, file, new, is_lost, is_full, spare }))
    }

    /// On a disk with faults, which outlives whoever uses it.
    #[cfg(test)]
    pub(crate) fn on_disk(disk: &Disk) -> Self {
        let file = disk.file(TABLES);
        let open = move |_: &Path| -> Result<Database, Error> {
            let is_new = redb::StorageBackend::len(&file)? == 0;
            let database = builder().create_with_backend(file.clone())?;
            if is_new {
                write(&database, &[])?;
            }
            Ok(database)
        };
        Self::opened_by(Path::new("disk"), Box::new(open), Box::new(disk.clone()))
    }

    /// Whether it outlives the process.
    pub const fn is_durable(&self) -> bool {
        self.0.is_some()
    }

    /// All objects of a realm. The log names those that cannot be read. If the file cannot be read at all, it is put aside.
    pub(crate) fn load(&self, realm: &Realm) -> Result<Loaded, StateStoreError> {
        let Some(home) = &self.0 else { return Ok(Loaded::default()) };
        let load = || home.with(|database| read(database, &prefix(realm)));
        let loaded = load().or_else(|cause| {
            if !is_damage(&cause) {
                return Err(cause);
            }
            let aside = beside(&home.path, DAMAGED);
            fs::rename(&home.path, &aside)?;
            tracing::error!(
                file = %home.path.display(), aside = %aside.display(), %cause,
                "shared state cannot be read, and was put aside; taking it over from other nodes"
            );
            // Perhaps of other realms that were read before.
            home.is_lost.store(true, Relaxed);
            load()
        });
        loaded.inspect(|loaded| loaded.log(realm)).map_err(|cause| home.failed(&cause))
    }

    /// Writes what changed, all or nothing, and returns when it is on the disk. It blocks.
    pub(crate) fn save(&self, changes: &[(Realm, Vec<Saved>)]) -> Result<(), StateStoreError> {
        let Some(home) = &self.0 else { return Ok(()) };
        if home.is_displaced() {
            home.is_lost.store(true, Relaxed);
            return Err(home.failed(&Error::Io(ErrorKind::NotFound.into())));
        }
        home.with(|database| write(database, changes)).map_err(|cause| home.refused(&cause))?;
        if home.is_full.swap(false, Relaxed) {
            home.shrink();
        }
        home.hold_spare();
        Ok(())
    }

    /// The same for changes that leave less than there was: for these there is some room on a full disk, too.
    pub(crate) fn save_removals(&self, changes: &[(Realm, Vec<Saved>)]) -> Result<(), StateStoreError> {
        let Some(home) = self.0.as_ref().filter(|home| !home.is_displaced()) else {
            return self.save(changes);
        };
        let save = || home.with(|database| write(database, changes));
        let saved = save().or_else(|cause| match is_full(&cause) && home.give_spare() {
            true => save(),
            false => Err(cause),
        });
        saved.map_err(|cause| home.refused(&cause))
    }

    /// Whether there was no room for the last changes.
    pub(crate) fn is_full(&self) -> bool {
        self.0.as_ref().is_some_and(|home| home.is_full.load(Relaxed))
    }

    /// Closes the file. It blocks.
    pub(crate) fn close(&self) {
        if let Some(home) = &self.0 {
            *home.database.lock() = None;
            if home.new.lock().take().is_some() {
                discard(&home.path);
            }
        }
    }

    /// Whether the file may lack something that was written to it: then [`replace`](Self::replace) it.
    pub(crate) fn is_lost(&self) -> bool {
        self.0.as_ref().is_some_and(|home| home.is_lost.load(Relaxed))
    }

    /// Writes a part of everything into a new file, which takes the place of the one that is there after the last part. It blocks. After a
    /// failure, the next part is the first one of another file.
    pub(crate) fn replace(&self, part: &[(Realm, Vec<Saved>)], is_last: bool) -> Result<(), StateStoreError> {
        let Some(home) = &self.0 else { return Ok(()) };
        *home.database.lock() = None;
        home.add_to_new(part, is_last).map_err(|cause| {
            discard(&home.path);
            home.failed(&cause)
        })
    }
}

impl Loaded {
    /// Leaves out an object of which something cannot be read: without some of its rows, it would have the others removed everywhere. `key`
    /// begins with its name.
    fn leave_out(&mut self, key: &[u8], Garbage(cause): Garbage) {
        match ObjectId::decode(&mut Reader(Bytes::copy_from_slice(key))) {
            Ok(id) => _ = self.damaged.entry(id).or_insert(cause),
            Err(_) => self.unknown += 1,
        }
    }

    fn log(&self, realm: &Realm) {
        for (object, cause) in self.damaged.iter().take(NAMED_MAX) {
            tracing::error!(
                %realm, %object, cause,
                "this node's disk has a shared object that cannot be read: dropped it there; it comes back if another node has it"
            );
        }
        let more = self.damaged.len().saturating_sub(NAMED_MAX);
        if more > 0 {
            tracing::error!(%realm, more, "dropped more shared objects that cannot be read");
        }
        if self.unknown > 0 {
            let entries = self.unknown;
            tracing::warn!(%realm, entries, "left entries on the disk that belong to no kind of shared object known here");
        }
    }
}

impl Home {
    /// Has the database used. After a failure it is opened anew: it refuses everything then.
    fn with<R>(&self, act: impl FnOnce(&mut Database) -> Result<R, Error>) -> Result<R, Error> {
        let mut database = self.database.lock();
        let mut open = match database.take() {
            Some(open) => open,
            None => {
                let open = (self.open)(&self.path)?;
                *self.file.lock() = file_number(&self.path);
                open
            }
        };
        let done = act(&mut open)?;
        *database = Some(open);
        Ok(done)
    }

    fn add_to_new(&self, part: &[(Realm, Vec<Saved>)], is_last: bool) -> Result<(), Error> {
        let mut new = self.new.lock();
        let database = match new.take() {
            Some(begun) => begun,
            None => begin(&self.path)?,
        };
        write(&database, part)?;
        if !is_last {
            *new = Some(database);
            return Ok(());
        }
        finish(&self.path, database)?;
        *self.file.lock() = file_number(&self.path);
        self.is_lost.store(false, Relaxed);
        Ok(())
    }

    /// Whether the file was deleted, moved or replaced since it was opened.
    fn is_displaced(&self) -> bool {
        self.file.lock().is_some_and(|file| file_number(&self.path) != Some(file))
    }

    /// Changes could not be written.
    fn refused(&self, cause: &Error) -> StateStoreError {
        // What is refused for lack of room was not written. After other failures the system may take for written what is on no disk.
        let what = if is_full(cause) { &self.is_full } else { &self.is_lost };
        what.store(true, Relaxed);
        self.failed(cause)
    }

    /// Gives back to the disk what was removed.
    fn shrink(&self) {
        if let Err(cause) = self.with(|database| Ok(database.compact()?)) {
            tracing::debug!(%cause, "the file of shared state could not be compacted");
        }
    }

    /// Holds room for changes that remove something, if there is enough for others, too.
    fn hold_spare(&self) {
        let wanted = self.spare.wanted();
        if self.spare.held() < wanted
            && self.spare.free().is_ok_and(|free| free / SPARE_PART >= wanted)
            && let Err(cause) = self.spare.hold(wanted)
        {
            tracing::debug!(%cause, "no room is held for removing shared state from a full disk");
        }
    }

    /// Gives it up; `false` if there is none.
    fn give_spare(&self) -> bool {
        self.spare.held() > 0 && self.spare.hold(0).is_ok()
    }

    fn failed(&self, cause: &Error) -> StateStoreError {
        let kind = if let Error::Io(cause) = cause { Some(cause.kind()) } else { None };
        let way_out = match kind {
            _ if is_full(cause) => ": free some space on that disk, and the node continues by itself",
            Some(ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => {
                ": have the node's user read and write it, and the node continues by itself"
            }
            _ => "",
        };
        StateStoreError { path: self.path.clone(), cause: cause.to_string(), way_out }
    }
}

impl std::fmt::Debug for Home {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Home({})", self.path.display())
    }
}

fn file_number(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|file| file.ino())
}

fn is_full(cause: &Error) -> bool {
    let is_full =
        |cause: &io::Error| matches!(cause.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
    matches!(cause, Error::Io(cause) if is_full(cause))
}

/// Whether it cannot be read, however often it is tried.
fn is_damage(cause: &Error) -> bool {
    /// A disk that has lost a sector.
    const EIO: i32 = 5;
    match cause {
        // What is no database, or was cut short, has no number of the system's.
        Error::Io(cause) => cause.raw_os_error().is_none_or(|number| number == EIO),
        other => {
            !matches!(other, Error::DatabaseAlreadyOpen | Error::LockProtocolMismatch | Error::DatabaseClosed)
        }
    }
}

fn builder() -> Builder {
    let mut builder = Builder::new();
    // All of it is read anyway, so this finds what a disk has damaged, and spares each commit a second sync.
    builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
    builder
}

fn open(path: &Path) -> Result<Database, Error> {
    if !fs::exists(path)? {
        let made = begin(path).and_then(|new| finish(path, new));
        made.inspect_err(|_| discard(path))?;
    }
    Ok(builder().open(path)?)
}

/// Makes a file that has no name yet, and nothing in it.
fn begin(path: &Path) -> Result<Database, Error> {
    let new = beside(path, NEW);
    // An earlier try may have left something.
    if fs::exists(&new)? {
        fs::remove_file(&new)?;
    }
    let database = builder().create(&new)?;
    macula_transport::file::adopt(&new);
    write(&database, &[])?;
    Ok(database)
}

/// Gives it its name.
fn finish(path: &Path, new: Database) -> Result<(), Error> {
    new.close()?;
    fs::rename(beside(path, NEW), path)?;
    Ok(sync_folder(path)?)
}

/// Removes one that gets no name: it takes room that others need.
fn discard(path: &Path) {
    let _ = fs::remove_file(beside(path, NEW));
}

fn prefix(realm: &Realm) -> Vec<u8> {
    Bytes::copy_from_slice(realm.as_str().as_bytes()).to_bytes().into()
}

/// All keys that begin so.
fn under(prefix: &[u8]) -> (Bound<Vec<u8>>, Bound<Vec<u8>>) {
    let mut end = prefix.to_vec();
    while end.last() == Some(&u8::MAX) {
        end.pop();
    }
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    (Bound::Included(prefix.to_vec()), if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end) })
}

fn write(database: &Database, changes: &[(Realm, Vec<Saved>)]) -> Result<(), Error> {
    let transaction = database.begin_write()?;
    {
        let mut heads = transaction.open_table(HEADS)?;
        let mut rows = transaction.open_table(ROWS)?;
        for (realm, saved) in changes {
            let realm = prefix(realm);
            for Saved { id, is_new, head, rows: changed, .. } in saved {
                let mut key = realm.clone();
                id.encode(&mut key);
                if *is_new {
                    let (from, until) = under(&key);
                    let range = (from.as_ref().map(Vec::as_slice), until.as_ref().map(Vec::as_slice));
                    rows.retain_in::<&[u8], _>(range, |_, _| false)?;
                }
                match head {
                    None => drop(heads.remove(key.as_slice())?),
                    Some(Head { life, content }) => {
                        let mut value = life.to_bytes().to_vec();
                        value.extend_from_slice(content);
                        heads.insert(key.as_slice(), value.as_slice())?;
                    }
                }
                for (row, value) in changed {
                    let key = [&key, row.as_ref()].concat();
                    match value {
                        None => drop(rows.remove(key.as_slice())?),
                        Some(value) => drop(rows.insert(key.as_slice(), value.as_ref())?),
                    }
                }
            }
        }
    }
    transaction.commit()?;
    Ok(())
}

/// The objects of a realm: those of both tables are in the same order.
fn read(database: &Database, realm: &[u8]) -> Result<Loaded, Error> {
    let transaction = database.begin_read()?;
    let heads = transaction.open_table(HEADS)?;
    let rows = transaction.open_table(ROWS)?;
    let (from, until) = under(realm);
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
    let mut row = next_row()?;
    for entry in heads.range::<&[u8]>(range)? {
        let (key, head) = entry?;
        let key = key.value();
        let mut own = Vec::new();
        while let Some((at, value)) = row.take_if(|(at, _)| at.as_slice() < key || at.starts_with(key)) {
            match at.strip_prefix(key) {
                Some(row) => own.push((Bytes::copy_from_slice(row), value)),
                None => loaded.leave_out(&at[realm.len()..], HEADLESS),
            }
            row = next_row()?;
        }
        let id = &key[realm.len()..];
        match read_object(id, head.value(), own) {
            Ok(object) => loaded.objects.push(object),
            Err(cause) => loaded.leave_out(id, cause),
        }
    }
    while let Some((at, _)) = row {
        loaded.leave_out(&at[realm.len()..], HEADLESS);
        row = next_row()?;
    }
    Ok(loaded)
}

const HEADLESS: Garbage = Garbage("rows without the rest of their object");

pub(super) fn read_object(
    id: &[u8],
    head: &[u8],
    rows: Vec<(Key, Bytes)>,
) -> Result<(ObjectId, Object), Garbage> {
    let id = ObjectId::from_bytes(Bytes::copy_from_slice(id))?;
    let row = |(key, row)| Ok::<_, Garbage>((key, Row::from_bytes(row)?));
    let rows = rows.into_iter().map(row).collect::<Result<_, _>>()?;
    let object = restore(id.kind, Bytes::copy_from_slice(head), rows)?;
    Ok((id, object))
}

pub(super) fn restore(kind: Kind, head: Bytes, rows: Vec<(Key, Row)>) -> Result<Object, Garbage> {
    let mut from = Reader(head);
    let life = Stamp::decode(&mut from)?;
    let content = match kind {
        Kind::Lww | Kind::Sealed => Content::Register(Register::decode(&mut from)?),
        Kind::Counter => Content::Counter(Counter::decode(&mut from)?),
        Kind::Mv | Kind::Set | Kind::Map => Content::Rows(Rows::restore(Context::decode(&mut from)?, rows)),
    };
    from.end()?;
    Ok(Object::restore(life, content))
}

#[cfg(test)]
#[path = "store_test.rs"]
mod tests;
