//! The journal of small writes that have not been folded into the database yet.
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

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use macula_storage::journal::SECTOR_BYTES;
use macula_storage::snapshot::{FileId, change_in_place};
use macula_storage::sync_directory;
use macula_transport::sys::{private_options, read_exact_at, sync_data, write_all_at};
use redb::StorageBackend;

/// Size of the file. It bounds the duration of a fold, and the memory for the changes that await it.
const JOURNAL_BYTES: usize = 256 << 10;

/// Unit in which the file is filled. After larger writes, Linux caches it in larger units, and counts a whole
/// unit as written for each record.
const PAGE_BYTES: usize = 4_096;

type Record<'a> = macula_storage::journal::Record<'a, 4>;

/// The random id that ties the records between two folds to the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct JournalId(pub(super) [u8; 8]);

impl JournalId {
    #[allow(clippy::disallowed_methods, reason = "the random number is only an identifier")]
    pub(super) fn random() -> Self {
        Self(rand::random())
    }
}

/// Whether opening the journal creates a missing file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OpenMode {
    Existing,
    Create,
}

type Backend = Box<dyn StorageBackend>;
type OpenFn = Box<dyn Fn(OpenMode) -> io::Result<Backend> + Send + Sync>;

pub(super) struct Journal {
    open: OpenFn,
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
    /// Creates the journal in the file at `path`, without opening it.
    pub(super) fn at(path: PathBuf) -> Self {
        Self::opened_by(Box::new(move |mode| Ok(Box::new(JournalFile::open(&path, mode)?))))
    }

    pub(super) fn opened_by(open: OpenFn) -> Self {
        Self { open, file: None, next: None, has_unsynced: false }
    }

    /// Returns the bodies of the records of `journal`, which are durable afterwards.
    pub(super) fn replay(&self, journal: JournalId) -> io::Result<Vec<Bytes>> {
        let file = match (self.open)(OpenMode::Existing) {
            Err(cause) if cause.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            opened => opened?,
        };
        let mut content = vec![0; file.len()?.min(JOURNAL_BYTES as u64) as usize];
        file.read(0, &mut content)?;
        let bodies = bodies(&content.into(), journal);
        if !bodies.is_empty() {
            // A process that was killed may have left records in the page cache.
            file.sync_data()?;
        }
        Ok(bodies)
    }

    /// Starts `journal` at the beginning of the file. The database must contain all earlier records.
    pub(super) fn restart(&mut self, journal: JournalId) -> io::Result<()> {
        self.next = None;
        self.has_unsynced = false;
        if self.file.is_none() {
            let file = (self.open)(OpenMode::Create)?;
            file.set_len(0)?;
            for offset in (0..JOURNAL_BYTES).step_by(PAGE_BYTES) {
                file.write(offset as u64, &[0; PAGE_BYTES])?;
            }
            file.sync_data()?;
            self.file = Some(file);
        }
        self.next = Some(Position { journal, number: 0, offset: 0 });
        Ok(())
    }

    /// Writes a record, which survives the end of the process but not yet a power loss. Returns `false` if the
    /// journal is full or not started.
    pub(super) fn append(&mut self, body: &[u8]) -> io::Result<bool> {
        let (Some(file), Some(next)) = (&self.file, &mut self.next) else { return Ok(false) };
        let end = next.offset + Record::HEADER_BYTES + body.len();
        if end > JOURNAL_BYTES {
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
    pub(super) fn sync(&mut self) -> io::Result<()> {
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
    pub(super) const fn stop(&mut self) {
        self.next = None;
    }

    /// Closes the file without syncing it.
    pub(super) fn close(&mut self) {
        self.file = None;
        self.next = None;
        self.has_unsynced = false;
    }

    /// Empties and closes the file. The database must contain all records.
    pub(super) fn clear(&mut self) {
        if let Some(file) = &self.file {
            // Records that remain are ignored, since the database names another journal.
            let _ = file.set_len(0);
        }
        self.close();
    }
}

/// Returns the bodies of the consecutive records of `journal`.
fn bodies(content: &Bytes, journal: JournalId) -> Vec<Bytes> {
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
        bodies.push(content.slice_ref(record.body));
    }
    if (end.next_multiple_of(SECTOR_BYTES)..content.len())
        .step_by(SECTOR_BYTES)
        .any(|offset| read(offset).is_some())
    {
        tracing::warn!(
            record = bodies.len(),
            "the journal of shared state has a gap; later changes will be restored if another node has them"
        );
    }
    bodies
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
            macula_transport::file::adopt(path);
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
