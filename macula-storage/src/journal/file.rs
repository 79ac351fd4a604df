//! A journal of small writes that have not been folded into their database yet.
//!
//! ```text
//!   file:    record 0 │ record 1 │ gap │ record 2 │ obsolete records or zeros
//!   record:  checksum, length, journal id, number, body
//! ```
//!
//! A database commit writes about six pages, and a synced record one. Records that are not synced share a page.
//!
//! The database names the journal that continues it, and each fold starts a new one in the same file. Replay
//! ends at the first missing record, so it always yields a state that was once written. The file is filled with
//! zeros in advance, so that a sync need not update its size.

use std::fmt;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use macula_files::sys::{private_options, read_exact_at, sync_data, write_all_at};
use redb::StorageBackend;

use super::record::SECTOR_BYTES;
use crate::file::sync_directory;
use crate::snapshot::{FileId, change_in_place};

/// Size of the file, unless the store chooses another.
const DEFAULT_BYTES: usize = 256 << 10;

/// Unit in which the file is filled. After larger writes, Linux caches it in larger units, and counts a whole
/// unit as written for each record.
const PAGE_BYTES: usize = 4_096;

type Record<'a> = super::record::Record<'a, 4>;

/// The random id that ties the records between two folds to the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JournalId(pub [u8; 8]);

impl JournalId {
    /// Creates the id of a new journal.
    #[allow(clippy::disallowed_methods, reason = "the random number is only an identifier")]
    pub fn random() -> Self {
        Self(rand::random())
    }
}

/// Whether opening the journal creates a missing file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// A missing file is an error.
    Existing,
    /// A missing file is created.
    Create,
}

type Backend = Box<dyn StorageBackend>;
type OpenFn = Box<dyn Fn(OpenMode) -> io::Result<Backend> + Send + Sync>;

/// The records that were found in a journal.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Replay {
    /// The bodies up to the first missing record.
    pub bodies: Vec<Vec<u8>>,
    /// Whether further records follow the missing one.
    pub has_gap: bool,
    /// Whether the file exists and has its full size.
    pub is_file_complete: bool,
}

/// A file of fixed size, to which a store appends the changes between two commits of its database.
pub struct Journal {
    open: OpenFn,
    bytes: usize,
    /// The file, once it has been filled with zeros.
    file: Option<Backend>,
    /// The position of the next record, or `None` if the journal accepts none until it is restarted.
    next: Option<Position>,
    has_unsynced: bool,
}

#[derive(Clone, Copy, Debug)]
struct Position {
    journal: JournalId,
    number: u32,
    offset: usize,
}

impl Journal {
    /// Maximum size of a write that should go to the journal.
    pub const WRITE_BYTES_MAX: usize = 32 << 10;

    /// Free space below which a store should bypass the journal, so that it accepts no changes that cannot be folded.
    pub const FREE_BYTES_MIN: u64 = 16 << 20;

    /// Creates the journal in the file at `path`, without opening it.
    pub fn at(path: PathBuf) -> Self {
        Self::opened_by(Box::new(move |mode| Ok(Box::new(JournalFile::open(&path, mode)?))))
    }

    /// Creates a journal in the storage that `open` returns.
    pub fn opened_by(open: OpenFn) -> Self {
        Self { open, bytes: DEFAULT_BYTES, file: None, next: None, has_unsynced: false }
    }

    /// Sets the size of the file, which bounds the duration of a fold and the memory for the changes that await it.
    #[must_use]
    pub const fn with_bytes(mut self, bytes: usize) -> Self {
        self.bytes = bytes;
        self
    }

    /// Returns the records of `journal`, which are durable afterwards.
    pub fn replay(&self, journal: JournalId) -> io::Result<Replay> {
        let file = match (self.open)(OpenMode::Existing) {
            Err(cause) if cause.kind() == ErrorKind::NotFound => return Ok(Replay::default()),
            opened => opened?,
        };
        let mut content = vec![0; file.len()?.min(self.bytes as u64) as usize];
        file.read(0, &mut content)?;
        let replay = parse(&content, journal, self.bytes);
        if !replay.bodies.is_empty() {
            // A process that was killed may have left records in the page cache.
            file.sync_data()?;
        }
        Ok(replay)
    }

    /// Starts `journal` at the beginning of the file. The database must contain all earlier records.
    pub fn restart(&mut self, journal: JournalId) -> io::Result<()> {
        self.next = None;
        self.has_unsynced = false;
        if self.file.is_none() {
            let file = (self.open)(OpenMode::Create)?;
            file.set_len(0)?;
            for offset in (0..self.bytes).step_by(PAGE_BYTES) {
                file.write(offset as u64, &[0; PAGE_BYTES])?;
            }
            file.sync_data()?;
            self.file = Some(file);
        }
        self.next = Some(Position { journal, number: 0, offset: 0 });
        Ok(())
    }

    /// Returns whether the journal accepts records.
    pub const fn is_started(&self) -> bool {
        self.next.is_some()
    }

    /// Writes a record, which survives the end of the process but not yet a power loss. Returns `false` if the
    /// journal is full or not started.
    pub fn append(&mut self, body: &[u8]) -> io::Result<bool> {
        let (Some(file), Some(next)) = (&self.file, &mut self.next) else { return Ok(false) };
        let end = next.offset + Record::HEADER_BYTES + body.len();
        if end > self.bytes {
            return Ok(false);
        }
        let header = Record::new(u64::from_le_bytes(next.journal.0), next.number.into(), body).header();
        file.write(next.offset as u64, &[&header, body].concat())?;
        next.number += 1;
        next.offset = end;
        self.has_unsynced = true;
        Ok(true)
    }

    /// Makes all records durable.
    pub fn sync(&mut self) -> io::Result<()> {
        if let Some(file) = self.file.as_ref().filter(|_| self.has_unsynced) {
            file.sync_data()?;
        }
        self.has_unsynced = false;
        if let Some(next) = &mut self.next {
            next.offset = next.offset.next_multiple_of(SECTOR_BYTES);
        }
        Ok(())
    }

    /// Refuses further records until the next [`restart`](Self::restart).
    pub const fn stop(&mut self) {
        self.next = None;
    }

    /// Closes the file without syncing it.
    pub fn close(&mut self) {
        self.file = None;
        self.next = None;
        self.has_unsynced = false;
    }

    /// Empties and closes the file. The database must contain all records.
    pub fn clear(&mut self) {
        if let Some(file) = &self.file {
            // Records that remain are ignored, since the database names another journal.
            let _ = file.set_len(0);
        }
        self.close();
    }
}

impl fmt::Debug for Journal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Journal").field("next", &self.next).finish_non_exhaustive()
    }
}

/// Finds the consecutive records of `journal` in a file whose full size is `bytes`.
fn parse(content: &[u8], journal: JournalId, bytes: usize) -> Replay {
    let read =
        |offset| Record::read(content, offset).filter(|record| record.journal.to_le_bytes() == journal.0);
    let mut bodies = Vec::new();
    let mut end: usize = 0;
    loop {
        let next_at =
            |offset| Some((offset, read(offset).filter(|record| record.number == bodies.len() as u64)?));
        // The first record after a sync starts a sector.
        let Some((offset, record)) = next_at(end).or_else(|| next_at(end.next_multiple_of(SECTOR_BYTES)))
        else {
            break;
        };
        end = offset + Record::HEADER_BYTES + record.body.len();
        bodies.push(record.body.to_vec());
    }
    let mut rest = (end.next_multiple_of(SECTOR_BYTES)..content.len()).step_by(SECTOR_BYTES);
    let has_gap = rest.any(|offset| read(offset).is_some());
    Replay { bodies, has_gap, is_file_complete: content.len() == bytes }
}

/// A file whose writes fail once it has been deleted or replaced. The database's lock protects it.
#[derive(Debug)]
struct JournalFile {
    file: File,
    path: PathBuf,
    id: FileId,
}

impl JournalFile {
    fn open(path: &Path, mode: OpenMode) -> io::Result<Self> {
        let creates = mode == OpenMode::Create;
        let file = private_options().read(true).write(true).create(creates).truncate(false).open(path)?;
        if creates {
            macula_files::adopt(path);
            sync_directory(path)?;
        }
        Ok(Self { id: FileId::of(&file)?, file, path: path.to_owned() })
    }
}

impl StorageBackend for JournalFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        read_exact_at(&self.file, out, offset)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        change_in_place(self.id, length..u64::MAX, || self.file.set_len(length))
    }

    fn sync_data(&self) -> io::Result<()> {
        sync_data(&self.file)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        if FileId::at(&self.path)? != self.id {
            return Err(ErrorKind::NotFound.into());
        }
        change_in_place(self.id, offset..offset + data.len() as u64, || {
            write_all_at(&self.file, data, offset)
        })
    }
}
