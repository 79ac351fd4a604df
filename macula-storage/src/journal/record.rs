//! The records of all write-ahead journals.
//!
//! ```text
//!   CRC-32 of the rest (4) │ length of the body (4) │ journal id (8) │ record number (4 or 8) │ body
//! ```
//!
//! Integers are little-endian. Each store decides where its records go, and what a missing one means.

/// Disks write whole sectors, so a torn record that starts at a multiple of this size cannot damage the previous one.
pub const SECTOR_BYTES: usize = 512;

/// Position of the record number in a header.
const NUMBER_AT: usize = 16;

/// A record whose number is stored in `NUMBER_BYTES` bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record<'a, const NUMBER_BYTES: usize> {
    /// Random id of the journal, which tells its records from obsolete ones in the same file.
    pub journal: u64,
    /// Position among the journal's records.
    pub number: u64,
    /// The content, which must be shorter than 4 GiB.
    pub body: &'a [u8],
}

impl<'a, const NUMBER_BYTES: usize> Record<'a, NUMBER_BYTES> {
    /// Size of everything before the body.
    pub const HEADER_BYTES: usize = NUMBER_AT + NUMBER_BYTES;

    /// Creates a record.
    pub const fn new(journal: u64, number: u64, body: &'a [u8]) -> Self {
        Self { journal, number, body }
    }

    /// Returns the record at `offset`, or `None` if it is incomplete or does not match its checksum.
    pub fn read(file: &'a [u8], offset: usize) -> Option<Self> {
        let (header, rest) = file.get(offset..)?.split_at_checked(Self::HEADER_BYTES)?;
        let body = rest.get(..u32::from_le_bytes(*header[4..].first_chunk()?) as usize)?;
        let mut number = [0; 8];
        number[..NUMBER_BYTES].copy_from_slice(&header[NUMBER_AT..]);
        let record = Self::new(journal_id_at(file, offset)?, u64::from_le_bytes(number), body);
        (record.header() == header).then_some(record)
    }

    /// Encodes the bytes that precede the body.
    pub fn header(&self) -> Vec<u8> {
        let length = (self.body.len() as u32).to_le_bytes();
        let mut header =
            [&[0; 4][..], &length, &self.journal.to_le_bytes(), &self.number.to_le_bytes()[..NUMBER_BYTES]]
                .concat();
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&header[4..]);
        hasher.update(self.body);
        header[..4].copy_from_slice(&hasher.finalize().to_le_bytes());
        header
    }
}

/// Returns the journal id of the header at `offset`, without verifying the checksum.
pub fn journal_id_at(file: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*file.get(offset + 8..)?.first_chunk()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_have_the_stored_layout() {
        assert_eq!(
            Record::<4>::new(7, 2, b"abc").header(),
            [37, 201, 165, 191, 3, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0]
        );
        assert_eq!(
            Record::<8>::new(7, 2, b"abc").header(),
            [35, 183, 114, 220, 3, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0]
        );
    }

    #[test]
    fn a_torn_or_changed_record_is_not_read() {
        let record = Record::<4>::new(7, 2, b"abc");
        let file = [&record.header(), record.body].concat();
        assert_eq!(Record::read(&file, 0), Some(record));
        for at in 0..file.len() {
            let mut changed = file.clone();
            changed[at] ^= 1;
            assert_eq!(Record::<4>::read(&changed, 0), None, "byte {at}");
            assert_eq!(Record::<4>::read(&file[..at], 0), None, "byte {at}");
        }
    }
}
