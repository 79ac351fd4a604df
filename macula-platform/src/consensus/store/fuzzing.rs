//! The decoders of the store, as fuzzing calls them. The input gets a checksum that matches, as fuzzing would never guess one.

use bytes::Bytes;
use redb::StorageBackend as _;
use redb::backends::InMemoryBackend;

use super::journal::{self, JournalFile, Start};
use super::record::{Changes, batches, put_batch};
use super::runs::Place;
use super::{GroupId, frame};

const START: Start = Start { journal: 0, number: 0, file_bytes: 0 };

/// Whether bytes are a record of the journal.
///
/// # Panics
/// If the record has another encoding than it came in, or a journal with it holds something else.
pub fn journal_record(input: &[u8]) -> bool {
    let _ = read_journal(input);
    let record = batches(Bytes::copy_from_slice(input)).ok();
    assert_eq!(read_journal(&[&journal::header(input, START), input].concat()), record);
    let Some(record) = record else { return false };
    let mut again = Vec::new();
    record.iter().for_each(|(group, writes)| put_batch(&mut again, *group, writes));
    assert_eq!(again, input);
    true
}

/// Whether bytes are a row of a log's table.
///
/// # Panics
/// If its entries are longer than it is.
pub fn log_row(input: &[u8]) -> bool {
    let place = Place { group: GroupId(1), log: 2 };
    let _ = place.open(3, input);
    let Ok(entries) = place.open(3, &frame::seal(&place.sealed(3), input)) else { return false };
    assert!(entries.iter().map(|(_, entry)| 4 + entry.len()).sum::<usize>() <= input.len());
    true
}

fn read_journal(content: &[u8]) -> Option<Vec<Changes>> {
    let backend = InMemoryBackend::new();
    backend.set_len(content.len() as u64).and_then(|()| backend.write(0, content)).expect("it is in memory");
    let file = JournalFile { name: String::new(), backend: Box::new(backend) };
    journal::read(&file, START).ok().map(|(changes, _)| changes)
}
