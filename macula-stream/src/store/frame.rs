//! The framing of records in a log file.
//!
//! ```text
//!   length │ CRC-32 of the length │ CRC-32 of the record │ record        (integers: 4 bytes, little-endian)
//! ```
//!
//! Corrupt data is skipped by scanning for the next valid frame. The checksums are seeded with a random salt,
//! stored in the file name, so that a frame embedded in a message payload is not mistaken for a real one.

use std::io;

use prost::Message as _;

use super::disk::Disk;
use super::record::{Change, Record};

pub(super) const FRAME_HEADER_BYTES: usize = 12;
/// Minimum number of bytes per read.
const CHUNK_BYTES: usize = 128 * 1024;

/// Identifies a log file's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogFileContent {
    pub(super) number: u64,
    pub(super) salt: u32,
}

/// Reads the records of a log file in order.
pub(super) struct Scanner<'a> {
    disk: &'a dyn Disk,
    file: LogFileContent,
    /// Position of the next frame in the file.
    pub(super) position: u64,
    /// Whether the last call to [`next`](Self::next) skipped corrupt data.
    pub(super) has_skipped: bool,
    chunk: Vec<u8>,
    chunk_position: u64,
    /// Whether `chunk` extends to the end of the file.
    is_last_chunk: bool,
}

impl LogFileContent {
    pub(super) fn parse(name: &str) -> Option<Self> {
        let (number, salt) = name.strip_suffix(".log")?.split_once('-')?;
        let file = Self { number: number.parse().ok()?, salt: u32::from_str_radix(salt, 16).ok()? };
        (file.name() == name).then_some(file)
    }

    pub(super) fn name(self) -> String {
        format!("{:010}-{:08x}.log", self.number, self.salt)
    }

    /// Appends a framed record to `out`.
    pub(super) fn frame(self, record: &[u8], out: &mut Vec<u8>) {
        let length = (record.len() as u32).to_le_bytes();
        out.extend(length);
        out.extend(self.checksum(&length));
        out.extend(self.checksum(record));
        out.extend(record);
    }

    fn checksum(self, bytes: &[u8]) -> [u8; 4] {
        let mut hasher = crc32fast::Hasher::new_with_initial(self.salt);
        hasher.update(bytes);
        hasher.finalize().to_le_bytes()
    }
}

impl<'a> Scanner<'a> {
    pub(super) fn new(disk: &'a dyn Disk, file: LogFileContent, position: u64) -> Self {
        Self {
            disk,
            file,
            position,
            has_skipped: false,
            chunk: Vec::new(),
            chunk_position: position,
            is_last_chunk: false,
        }
    }

    /// Returns the next valid record, or `None` at the end of the file.
    pub(super) fn next(&mut self) -> io::Result<Option<Change>> {
        let file = self.file;
        self.has_skipped = false;
        while let Some(header) = self.peek(FRAME_HEADER_BYTES)? {
            let length = [header[0], header[1], header[2], header[3]];
            let frame_bytes = FRAME_HEADER_BYTES.saturating_add(u32::from_le_bytes(length) as usize);
            // No record is empty, and the checksum would make preallocated zeros slow to skip.
            if length != [0; 4]
                && header[4..8] == file.checksum(&length)
                && let Some(frame) = self.peek(frame_bytes)?
                && let (header, record) = frame.split_at(FRAME_HEADER_BYTES)
                && header[8..] == file.checksum(record)
                && let Ok(Record { change: Some(change) }) = Record::decode(record)
            {
                self.position += frame_bytes as u64;
                return Ok(Some(change));
            }
            self.has_skipped = true;
            self.position += 1;
        }
        Ok(None)
    }

    /// Returns `bytes` bytes from the current position, or `None` if the file ends before that.
    fn peek(&mut self, bytes: usize) -> io::Result<Option<&[u8]>> {
        let mut start = (self.position - self.chunk_position) as usize;
        if start.saturating_add(bytes) > self.chunk.len() && !self.is_last_chunk {
            let wanted = bytes.max(CHUNK_BYTES);
            self.chunk = self.disk.read(&self.file.name(), self.position, wanted)?;
            self.chunk_position = self.position;
            self.is_last_chunk = self.chunk.len() < wanted;
            start = 0;
        }
        Ok(self.chunk.get(start..start.saturating_add(bytes)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::disk::Directory;
    use super::*;

    /// Erased flash memory reads as ones, which is a length that overflows `usize` on a 32-bit machine.
    #[test]
    fn a_record_is_found_after_erased_bytes_at_any_position() {
        // NTFS would fill a gap of 5 GiB with zeros.
        let position = if cfg!(windows) { 5 << 10 } else { 5 << 30 };
        let folder = tempfile::tempdir().unwrap();
        let disk = Directory(folder.path().to_owned());
        let file = LogFileContent { number: 1, salt: 7 };
        let mut bytes = vec![0xff; 100];
        file.frame(&Change::Padding(vec![1, 2, 3]).to_record(), &mut bytes);
        disk.create(&file.name()).unwrap();
        disk.write(&file.name(), position, &bytes).unwrap();

        let mut scanner = Scanner::new(&disk, file, position);
        assert!(matches!(scanner.next().unwrap(), Some(Change::Padding(found)) if found == [1, 2, 3]));
        assert!(scanner.has_skipped);
        assert_eq!(disk.list().unwrap(), [(file.name(), scanner.position)]);
        assert_eq!(scanner.position, position + bytes.len() as u64);
    }
}
