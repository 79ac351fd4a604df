//! What was written since the last checkpoint: a file of records, each on the disk after a single sync.
//!
//! ```text
//!   record 12 │ record 13 │ older ones, which nobody needs │ … the middle … │ record 10 │ record 11 │ older ones
//!   a sector:  checksum, length, journal, number, batches …, zeros
//! ```
//!
//! The tables (`tables.rs`) say from which record on the journal counts. Records are numbered through, and found wherever they are in the
//! file: one half is written while a checkpoint gets what is in the other half to the tables. Where nothing was written yet there are real
//! zeros, so that a sync has to write the record alone and nothing of what the system notes about the file.
//!
//! Each half begins with a record of no batches, and the tables name only records that are on the disk already. So a journal without the
//! record that they name is damaged or another's, and one that is empty, zeroed or cut short is never taken for a new one.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use redb::StorageBackend;

use super::record::{Changes, batches, put_batch};
use super::{Batch, StoreError};

/// Records begin at a multiple of it: a disk writes as much at a time, so that a torn record leaves the one before it whole.
const SECTOR_BYTES: usize = 512;

/// Checksum, length, journal, number.
const HEADER_BYTES: usize = 4 + 4 + 8 + 8;

/// The room for a record is kept for the next one, unless it is larger.
const RECORD_KEPT_BYTES: usize = 256 * 1024;

/// The file is prepared so far behind the record that did not fit.
const GROWTH_BYTES: u64 = 256 * 1024;

/// A record, and all after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Start {
    /// Drawn by whoever began the journal, so that it is never taken for another's.
    pub journal: u64,
    /// Of the record.
    pub number: u64,
    /// The record is on the disk, in a file of at least so many bytes. 0: it may not be written yet.
    pub file_bytes: u64,
}

impl Start {
    /// Of a new journal.
    #[allow(clippy::disallowed_methods, reason = "nothing is decided by it but what belongs together")]
    pub(super) fn first() -> Self {
        Self { journal: rand::random(), number: 0, file_bytes: 0 }
    }
}

/// Where the records are, and who is told about them.
#[derive(Debug)]
pub(super) struct JournalFile {
    /// For whoever has to look at it.
    pub name: String,
    pub backend: Box<dyn StorageBackend>,
}

/// The journal, while it is written.
#[derive(Debug)]
pub(super) struct Journal {
    /// `None`: a store that is gone with its process needs no records, only checkpoints now and then.
    file: Option<JournalFile>,
    half_bytes: u64,
    halves: [Half; 2],
    /// Which of them is written.
    half: usize,
    /// The next record.
    next: Start,
    /// It, while it is made.
    record: Vec<u8>,
}

/// In bytes from its beginning.
#[derive(Clone, Copy, Debug, Default)]
struct Half {
    written: u64,
    /// So far the file is known to be there.
    prepared: u64,
}

impl Journal {
    /// Whatever is in the file must be in the tables, and they must say that it counts from `next` on.
    pub(super) fn begin(file: Option<JournalFile>, bytes_max: u64, next: Start) -> Self {
        let sector = SECTOR_BYTES as u64;
        let half_bytes = bytes_max / 2 / sector * sector;
        Self { file, half_bytes, halves: [Half::default(); 2], half: 0, next, record: Vec::new() }
    }

    /// The number of the next record: all before it are on the disk.
    pub(super) const fn end(&self) -> u64 {
        self.next.number
    }

    /// Whether there are any batches in the half that is written.
    pub(super) const fn is_needed(&self) -> bool {
        self.halves[self.half].written > SECTOR_BYTES as u64
    }

    /// Goes on in the other half, which nobody may need any more, and returns its first record.
    pub(super) fn turn(&mut self) -> io::Result<Start> {
        self.half = 1 - self.half;
        self.begin_half()
    }

    /// Begins the half that is written with a record that the tables can name: it is on the disk when this returns.
    pub(super) fn begin_half(&mut self) -> io::Result<Start> {
        self.halves[self.half].written = 0;
        let first = self.next;
        if !self.prepare(&[]) {
            return Ok(first);
        }
        let file_bytes = 2 * self.half_bytes;
        if let Some(file) = &self.file
            && file.backend.len()? < file_bytes
        {
            file.backend.set_len(file_bytes)?;
        }
        self.write()?;
        Ok(Start { file_bytes, ..first })
    }

    /// Makes a record of the batches; `false` if there is no room for it in this half.
    pub(super) fn prepare(&mut self, batches: &[Batch]) -> bool {
        self.record.clear();
        self.record.resize(HEADER_BYTES, 0);
        for batch in batches {
            put_batch(&mut self.record, batch.group, &batch.writes);
        }
        let length = self.record.len();
        self.record.resize(length.next_multiple_of(SECTOR_BYTES), 0);
        if self.halves[self.half].written + self.record.len() as u64 > self.half_bytes {
            // It may be a large one, and is not needed.
            self.record = Vec::new();
            return false;
        }
        let header = header(&self.record[HEADER_BYTES..length], self.next);
        self.record[..HEADER_BYTES].copy_from_slice(&header);
        true
    }

    /// Puts the prepared record on the disk. After an error nothing more may be written: nobody knows what is there.
    pub(super) fn write(&mut self) -> io::Result<()> {
        let half = &mut self.halves[self.half];
        let from = self.half as u64 * self.half_bytes;
        let end = half.written + self.record.len() as u64;
        if let Some(file) = &self.file {
            if end > half.prepared {
                let prepared = (end + GROWTH_BYTES).min(self.half_bytes);
                if file.backend.len()? < from + prepared {
                    file.backend.set_len(from + prepared)?;
                }
                file.backend.write(from + end, &vec![0; (prepared - end) as usize])?;
                half.prepared = prepared;
            }
            file.backend.write(from + half.written, &self.record)?;
            file.backend.sync_data()?;
        }
        half.written = end;
        self.next.number += 1;
        // One with an image in it is large, and rare.
        if self.record.capacity() > RECORD_KEPT_BYTES {
            self.record = Vec::new();
        }
        Ok(())
    }
}

/// What stands before the batches. The checksum is over all that follows it.
pub(super) fn header(body: &[u8], Start { journal, number, .. }: Start) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    // A record that is too long for it fits no journal.
    header[4..8].copy_from_slice(&(body.len() as u32).to_le_bytes());
    header[8..16].copy_from_slice(&journal.to_le_bytes());
    header[16..].copy_from_slice(&number.to_le_bytes());
    let checksum = checksum(&header[4..], body);
    header[..4].copy_from_slice(&checksum.to_le_bytes());
    header
}

fn checksum(header: &[u8], body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(header);
    hasher.update(body);
    hasher.finalize()
}

/// All that was written from `start` on, and the number of the record that comes next.
///
/// # Errors
/// [`StoreError::Damaged`] if a record cannot be read and a later one can: that one was only begun when this one was on the disk.
/// Without a later one it was torn, and nobody was told that it is there. The same if this is not the journal that the tables name.
pub(super) fn read(file: &JournalFile, start: Start) -> Result<(Vec<Changes>, Start), StoreError> {
    let content = content(file)?;
    let damaged = |why: String| StoreError::Damaged(format!("{}: {why}", file.name).into());
    if (content.len() as u64) < start.file_bytes {
        return Err(damaged(format!("it is cut short, to {} of {} bytes", content.len(), start.file_bytes)));
    }
    let records = records(&content, start);
    let is_there = match start.file_bytes {
        // Whatever was written last: a torn record names its journal all the same, or leaves what was there before.
        0 => start.number == 0 || sectors(&content).any(|at| names(&content, at, start.journal)),
        _ => !records.is_empty(),
    };
    if !is_there {
        return Err(damaged("what belongs to the tables beside it is not in it".into()));
    }
    let mut found = Vec::new();
    let mut next = Start { file_bytes: 0, ..start };
    for (number, (at, body)) in records {
        if number != next.number {
            let missing = next.number;
            let why = format!("record {missing} is not there or damaged, and {number} at byte {at} is whole");
            return Err(damaged(why));
        }
        let changes =
            batches(body).map_err(|cause| damaged(format!("record {number}, byte {at}: {cause}")))?;
        found.extend(changes);
        next.number += 1;
    }
    Ok((found, next))
}

/// Whether anything was ever kept with it.
pub(super) fn has_batches(file: &JournalFile) -> Result<bool, StoreError> {
    let content = content(file)?;
    Ok(sectors(&content).any(|at| record_at(&content, at).is_some_and(|(_, body)| !body.is_empty())))
}

fn content(file: &JournalFile) -> Result<Bytes, StoreError> {
    let failed = |cause: io::Error| StoreError::Failed(format!("{}: {cause}", file.name).into());
    let length = file.backend.len().map_err(failed)?;
    let mut content = vec![0; usize::try_from(length).unwrap_or(usize::MAX)];
    file.backend.read(0, &mut content).map_err(failed)?;
    Ok(content.into())
}

/// Where records may begin.
fn sectors(content: &Bytes) -> impl Iterator<Item = usize> + use<> {
    (0..content.len()).step_by(SECTOR_BYTES)
}

/// Whether a header begins there that is of this journal, whole or not.
fn names(content: &Bytes, at: usize, journal: u64) -> bool {
    content.get(at + 8..at + 16).is_some_and(|named| named == journal.to_le_bytes())
}

/// The records that count, by their numbers, with where they are and what is in them.
fn records(content: &Bytes, start: Start) -> BTreeMap<u64, (usize, Bytes)> {
    let mut records = BTreeMap::new();
    let mut at = 0;
    while at < content.len() {
        let mut end = at + 1;
        if names(content, at, start.journal)
            && let Some((number, body)) = record_at(content, at)
            && number >= start.number
        {
            end = at + HEADER_BYTES + body.len();
            records.insert(number, (at, body));
        }
        at = end.next_multiple_of(SECTOR_BYTES);
    }
    records
}

/// The number of the record that begins there, and what is in it; `None` if there is none that is whole.
fn record_at(content: &Bytes, at: usize) -> Option<(u64, Bytes)> {
    let (header, behind) = content.get(at..)?.split_first_chunk::<HEADER_BYTES>()?;
    let number = u64::from_le_bytes(*header[16..].first_chunk()?);
    let length = u32::from_le_bytes(*header[4..].first_chunk()?) as usize;
    let body = behind.get(..length)?;
    let is_whole = u32::from_le_bytes(*header.first_chunk()?) == checksum(&header[4..], body);
    is_whole.then(|| (number, content.slice_ref(body)))
}
