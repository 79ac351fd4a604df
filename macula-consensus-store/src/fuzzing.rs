//! Fuzzing entry points for the store's decoders. They add a valid checksum, which a fuzzer could not guess.

use bytes::Bytes;
use redb::StorageBackend as _;
use redb::backends::InMemoryBackend;

use crate::journal::{self, JournalFile, JournalPosition};
use crate::memtable::LogKey;
use crate::record::{Changes, batches, put_batch};
use crate::{GroupId, frame};

const START: JournalPosition = JournalPosition { journal: 0, number: 0, file_bytes: 0 };

/// Returns whether `input` decodes as a journal record.
///
/// # Panics
/// If the record does not re-encode to `input`, or reads back differently from a journal.
pub fn journal_record(input: &[u8]) -> bool {
    let _ = read_journal(input);
    let record = batches(Bytes::copy_from_slice(input)).ok();
    assert_eq!(
        read_journal(&[&journal::Record::new(START.journal, START.number, input).header(), input].concat()),
        record
    );
    let Some(record) = record else { return false };
    let mut again = Vec::new();
    record.iter().for_each(|(group, writes)| put_batch(&mut again, *group, writes));
    assert_eq!(again, input);
    true
}

/// Returns whether `input` decodes as a row of log entries.
///
/// # Panics
/// If the decoded entries are longer than `input`.
pub fn log_row(input: &[u8]) -> bool {
    let key = LogKey { group: GroupId(1), log: 2 };
    let _ = key.open(3, input);
    let Ok(entries) = key.open(3, &frame::seal(&key.sealed(3), input)) else { return false };
    assert!(entries.iter().map(|(_, entry)| 4 + entry.len()).sum::<usize>() <= input.len());
    true
}

fn read_journal(content: &[u8]) -> Option<Vec<Changes>> {
    let backend = InMemoryBackend::new();
    backend
        .set_len(content.len() as u64)
        .and_then(|()| backend.write(0, content))
        .expect("in-memory writes succeed");
    let file = JournalFile { name: String::new(), backend: Box::new(backend), handle: None };
    journal::read(&file, START).ok().map(|(changes, _)| changes)
}
