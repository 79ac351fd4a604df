//! Write-ahead journal of the batches since the last checkpoint. Each record needs a single sync.
//!
//! ```text
//!   file:    record 12 │ record 13 │ obsolete records │ … midpoint … │ record 10 │ record 11 │ obsolete
//!   record:  checksum, length, journal id, number, batches …, zero padding
//! ```
//!
//! The tables (`tables.rs`) store the number of the first record to replay. Records are numbered
//! consecutively and may be anywhere in the file, because one half is written while a checkpoint flushes the
//! other. Unused space is filled with zeros in advance, so that a sync does not have to update file metadata.
//! A small record never crosses a page boundary, so that its sync writes a single page.
//!
//! Each half starts with an empty record, and the tables only refer to records that are already durable. A
//! journal that lacks the referenced record is therefore damaged or belongs to another store, and an empty,
//! zeroed or truncated file is never mistaken for a new journal.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;

use bytes::Bytes;
use macula_storage::evict_cached_pages;
use macula_storage::journal::{SECTOR_BYTES, journal_id_at};
use redb::StorageBackend;

use crate::record::{Changes, batches, put_batch};
use crate::{Batch, StoreError};

pub(crate) type Record<'a> = macula_storage::journal::Record<'a, 8>;

/// Largest record buffer that is reused for the next record.
const RECORD_BUFFER_MAX: usize = 256 * 1024;

/// Number of bytes to zero-fill past a record that extends the initialized area.
const GROWTH_BYTES: u64 = 256 * 1024;

/// The unit in which file systems write to their device.
const PAGE_BYTES: u64 = 4096;

/// Position of a record in a journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct JournalPosition {
    /// Random id that distinguishes this journal from others.
    pub journal: u64,
    /// Sequence number of the record.
    pub number: u64,
    /// Minimum file size if the record is durable, or 0 if it may not have been written yet.
    pub file_bytes: u64,
}

impl JournalPosition {
    /// Returns the first position of a new journal.
    #[allow(clippy::disallowed_methods, reason = "the random number is only an identifier")]
    pub(crate) fn first() -> Self {
        Self { journal: rand::random(), number: 0, file_bytes: 0 }
    }
}

/// The storage behind a journal.
#[derive(Debug)]
pub(crate) struct JournalFile {
    /// Name to use in error messages.
    pub name: String,
    pub backend: Box<dyn StorageBackend>,
    /// The backend's file, if it has one.
    pub handle: Option<File>,
}

/// The writing side of the journal.
#[derive(Debug)]
pub(crate) struct Journal {
    /// `None` for an in-memory store, which only uses the journal to schedule checkpoints.
    file: Option<JournalFile>,
    half_bytes: u64,
    halves: [Half; 2],
    /// Index of the active half.
    half: usize,
    /// Position of the next record.
    next: JournalPosition,
    /// Buffer in which the next record is assembled.
    record: Vec<u8>,
}

/// Byte offsets within one half of the journal.
#[derive(Clone, Copy, Debug, Default)]
struct Half {
    written: u64,
    /// End of the area that has been initialized.
    prepared: u64,
}

impl Journal {
    /// Starts writing at `next`. The tables must already contain all earlier records, and refer to `next` as
    /// the replay position.
    pub(crate) fn begin(file: Option<JournalFile>, bytes_max: u64, next: JournalPosition) -> Self {
        let sector = SECTOR_BYTES as u64;
        let half_bytes = bytes_max / 2 / sector * sector;
        Self { file, half_bytes, halves: [Half::default(); 2], half: 0, next, record: Vec::new() }
    }

    /// Returns the number of the next record. All earlier records are durable.
    pub(crate) const fn end(&self) -> u64 {
        self.next.number
    }

    /// Returns whether the active half contains any batches.
    pub(crate) const fn is_needed(&self) -> bool {
        self.halves[self.half].written > SECTOR_BYTES as u64
    }

    /// Switches to the other half, which must be fully checkpointed, and returns the position of its first
    /// record.
    pub(crate) fn turn(&mut self) -> io::Result<JournalPosition> {
        self.half = 1 - self.half;
        self.begin_half()
    }

    /// Starts the active half with an empty record that the tables can refer to. The record is durable on
    /// return.
    pub(crate) fn begin_half(&mut self) -> io::Result<JournalPosition> {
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
        Ok(JournalPosition { file_bytes, ..first })
    }

    /// Encodes `batches` as the next record. Returns `false` if it does not fit in the active half.
    pub(crate) fn prepare(&mut self, batches: &[Batch]) -> bool {
        self.record.clear();
        self.record.resize(Record::HEADER_BYTES, 0);
        for batch in batches {
            put_batch(&mut self.record, batch.group, &batch.writes);
        }
        let length = self.record.len();
        self.record.resize(length.next_multiple_of(SECTOR_BYTES), 0);
        if self.halves[self.half].written + self.record.len() as u64 > self.half_bytes {
            // Release the buffer, which may be large.
            self.record = Vec::new();
            return false;
        }
        let header =
            Record::new(self.next.journal, self.next.number, &self.record[Record::HEADER_BYTES..length])
                .header();
        self.record[..Record::HEADER_BYTES].copy_from_slice(&header);
        true
    }

    /// Writes and syncs the prepared record. After an error, the file's content is undefined and it must not
    /// be written again.
    pub(crate) fn write(&mut self) -> io::Result<()> {
        let half = &mut self.halves[self.half];
        let from = self.half as u64 * self.half_bytes;
        let page_end = |at: u64| ((from + at).next_multiple_of(PAGE_BYTES) - from).min(self.half_bytes);
        let length = self.record.len() as u64;
        let next_page = page_end(half.written);
        let needs_new_page = half.written + length > next_page;
        let is_moved = needs_new_page && length <= PAGE_BYTES && next_page + length <= self.half_bytes;
        let start = if is_moved { next_page } else { half.written };
        let end = start + length;
        if let Some(file) = &self.file {
            if needs_new_page {
                file.handle.iter().for_each(evict_cached_pages);
                // The kernel would have to read a page that is only partly overwritten.
                self.record.resize((page_end(end) - start) as usize, 0);
            }
            if end > half.prepared {
                let prepared = page_end(end + GROWTH_BYTES);
                if file.backend.len()? < from + prepared {
                    file.backend.set_len(from + prepared)?;
                }
                let unused = start + self.record.len() as u64;
                file.backend.write(from + unused, &vec![0; (prepared - unused) as usize])?;
                half.prepared = prepared;
            }
            file.backend.write(from + start, &self.record)?;
            file.backend.sync_data()?;
        }
        half.written = end;
        self.next.number += 1;
        // Records that contain a snapshot are large and rare, so their buffer is not worth keeping.
        if self.record.capacity() > RECORD_BUFFER_MAX {
            self.record = Vec::new();
        }
        Ok(())
    }
}

/// Returns all batches from `start` on, and the position after the last record.
///
/// An unreadable last record is ignored, because it was torn by a crash and never acknowledged.
///
/// # Errors
/// [`StoreError::Damaged`] if an unreadable record is followed by a valid one, which proves that it was once
/// durable, or if this is not the journal that the tables refer to.
pub(crate) fn read(
    file: &JournalFile,
    start: JournalPosition,
) -> Result<(Vec<Changes>, JournalPosition), StoreError> {
    let content = content(file)?;
    let damaged = |why: String| StoreError::Damaged(format!("{}: {why}", file.name).into());
    if (content.len() as u64) < start.file_bytes {
        return Err(damaged(format!("truncated to {} of {} bytes", content.len(), start.file_bytes)));
    }
    let records = records(&content, start);
    let exists = match start.file_bytes {
        // The record may have been torn, but some sector must still carry the journal id: a torn write either
        // stores the id or leaves the previous record, which has it too.
        0 => {
            start.number == 0
                || sectors(&content).any(|at| journal_id_at(&content, at) == Some(start.journal))
        }
        _ => !records.is_empty(),
    };
    if !exists {
        return Err(damaged("the journal lacks the record that the database refers to".into()));
    }
    let mut found = Vec::new();
    let mut next = JournalPosition { file_bytes: 0, ..start };
    for (number, (at, body)) in records {
        if number != next.number {
            let missing = next.number;
            let why =
                format!("record {missing} is missing or damaged, but record {number} at byte {at} is intact");
            return Err(damaged(why));
        }
        let changes =
            batches(body).map_err(|cause| damaged(format!("record {number}, byte {at}: {cause}")))?;
        found.extend(changes);
        next.number += 1;
    }
    Ok((found, next))
}

/// Returns whether any valid record in the file contains a batch.
pub(crate) fn has_batches(file: &JournalFile) -> Result<bool, StoreError> {
    let content = content(file)?;
    Ok(sectors(&content).any(|at| Record::read(&content, at).is_some_and(|record| !record.body.is_empty())))
}

fn content(file: &JournalFile) -> Result<Bytes, StoreError> {
    let failed = |cause: io::Error| StoreError::Failed(format!("{}: {cause}", file.name).into());
    let length = file.backend.len().map_err(failed)?;
    let mut content = vec![0; usize::try_from(length).unwrap_or(usize::MAX)];
    file.backend.read(0, &mut content).map_err(failed)?;
    Ok(content.into())
}

/// Returns the offsets at which a record can start.
fn sectors(content: &Bytes) -> impl Iterator<Item = usize> + use<> {
    (0..content.len()).step_by(SECTOR_BYTES)
}

/// Returns the offset and body of each valid record from `start` on, keyed by record number.
fn records(content: &Bytes, start: JournalPosition) -> BTreeMap<u64, (usize, Bytes)> {
    let mut records = BTreeMap::new();
    let mut at = 0;
    while at < content.len() {
        let mut end = at + 1;
        if journal_id_at(content, at) == Some(start.journal)
            && let Some(Record { number, body, .. }) = Record::read(content, at)
            && number >= start.number
        {
            end = at + Record::HEADER_BYTES + body.len();
            records.insert(number, (at, content.slice_ref(body)));
        }
        at = end.next_multiple_of(SECTOR_BYTES);
    }
    records
}
