//! Encoding of batches in journal records.
//!
//! ```text
//!   record = batch*
//!   batch  = group id, number of changes, change*
//!   change = kind, numeric fields, length-prefixed bytes
//! ```

use bytes::{Buf as _, BufMut as _, Bytes, TryGetError};

use crate::{GroupId, Slot, Write};

/// A batch without its completion callback.
pub(crate) type Changes = (GroupId, Vec<Write>);

/// An error from decoding a record whose checksum is valid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecordError {
    #[error("unexpected end of record")]
    Short(#[from] TryGetError),
    #[error("unknown change kind {0}")]
    Kind(u8),
    #[error("unknown slot {0}")]
    Slot(u8),
}

/// Tags of the changes. They are part of the file format and must never be reassigned.
mod kind {
    pub(crate) const SET: u8 = 0;
    pub(crate) const APPEND: u8 = 1;
    pub(crate) const TRUNCATE: u8 = 2;
    pub(crate) const PURGE: u8 = 3;
    pub(crate) const LOG_PUT: u8 = 4;
    pub(crate) const LOG_TRIM: u8 = 5;
    pub(crate) const FORGET: u8 = 6;
}

/// Appends a batch to a record.
pub(crate) fn put_batch(record: &mut Vec<u8>, group: GroupId, writes: &[Write]) {
    record.put_u128_le(group.0);
    record.put_u32_le(count(writes.len()));
    for write in writes {
        put_write(record, write);
    }
}

fn put_write(record: &mut Vec<u8>, write: &Write) {
    match write {
        Write::Set(slot, value) => {
            record.put_slice(&[kind::SET, *slot as u8]);
            put_bytes(record, value);
        }
        Write::Append(index, entry) => {
            record.put_u8(kind::APPEND);
            record.put_u64_le(*index);
            put_bytes(record, entry);
        }
        Write::Truncate(from) => {
            record.put_u8(kind::TRUNCATE);
            record.put_u64_le(*from);
        }
        Write::Purge(through) => {
            record.put_u8(kind::PURGE);
            record.put_u64_le(*through);
        }
        Write::LogPut { log, offset, entry } => {
            record.put_u8(kind::LOG_PUT);
            record.put_u128_le(*log);
            record.put_u64_le(*offset);
            put_bytes(record, entry);
        }
        Write::LogTrim { log, below } => {
            record.put_u8(kind::LOG_TRIM);
            record.put_u128_le(*log);
            record.put_u64_le(*below);
        }
        Write::Forget => record.put_u8(kind::FORGET),
    }
}

fn put_bytes(record: &mut Vec<u8>, bytes: &[u8]) {
    record.put_u32_le(count(bytes.len()));
    record.put_slice(bytes);
}

/// Converts a length to `u32`, saturating on overflow. The journal is far smaller than 4 GiB, so a record
/// with a saturated length is never written.
fn count(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}

/// Decodes the batches of a record.
pub(crate) fn batches(mut record: Bytes) -> Result<Vec<Changes>, RecordError> {
    let mut batches = Vec::new();
    while !record.is_empty() {
        let group = GroupId(record.try_get_u128_le()?);
        let count = record.try_get_u32_le()?;
        // The count is untrusted, so it is not used to preallocate.
        let mut writes = Vec::new();
        for _ in 0..count {
            writes.push(write(&mut record)?);
        }
        batches.push((group, writes));
    }
    Ok(batches)
}

fn write(record: &mut Bytes) -> Result<Write, RecordError> {
    Ok(match record.try_get_u8()? {
        kind::SET => Write::Set(slot(record.try_get_u8()?)?, bytes(record)?),
        kind::APPEND => Write::Append(record.try_get_u64_le()?, bytes(record)?),
        kind::TRUNCATE => Write::Truncate(record.try_get_u64_le()?),
        kind::PURGE => Write::Purge(record.try_get_u64_le()?),
        kind::LOG_PUT => Write::LogPut {
            log: record.try_get_u128_le()?,
            offset: record.try_get_u64_le()?,
            entry: bytes(record)?,
        },
        kind::LOG_TRIM => Write::LogTrim { log: record.try_get_u128_le()?, below: record.try_get_u64_le()? },
        kind::FORGET => Write::Forget,
        other => return Err(RecordError::Kind(other)),
    })
}

fn bytes(record: &mut Bytes) -> Result<Bytes, RecordError> {
    let length = record.try_get_u32_le()? as usize;
    if length > record.len() {
        return Err(TryGetError { requested: length, available: record.len() }.into());
    }
    Ok(record.split_to(length))
}

fn slot(number: u8) -> Result<Slot, RecordError> {
    let known = [Slot::Vote, Slot::Committed, Slot::Purged, Slot::Image, Slot::Part];
    known.into_iter().find(|slot| *slot as u8 == number).ok_or(RecordError::Slot(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> (Vec<Changes>, Bytes) {
        let entry = || Bytes::from_static(b"entry");
        let first = vec![
            Write::Set(Slot::Part, entry()),
            Write::Append(1 << 40, entry()),
            Write::Truncate(3),
            Write::Purge(u64::MAX),
        ];
        let log = 7 << 100;
        let second = vec![
            Write::LogPut { log, offset: 9, entry: Bytes::new() },
            Write::LogTrim { log, below: 8 },
            Write::Forget,
        ];
        let all = vec![(GroupId(1), first), (GroupId(u128::MAX), second), (GroupId(2), Vec::new())];
        let mut record = Vec::new();
        all.iter().for_each(|(group, writes)| put_batch(&mut record, *group, writes));
        (all, record.into())
    }

    #[test]
    fn every_kind_of_change_round_trips() {
        let (all, record) = record();
        assert_eq!(batches(record).unwrap(), all);
    }

    #[test]
    fn malformed_record_is_rejected() {
        let (_, record) = record();
        let whole: Vec<usize> =
            (0..record.len()).filter(|end| batches(record.slice(..*end)).is_ok()).collect();
        assert_eq!(whole.len(), 3, "only cuts between batches are valid: {whole:?}");
        let mut unknown = record.to_vec();
        unknown[20] = 99;
        assert!(matches!(batches(unknown.into()), Err(RecordError::Kind(99))));
        let mut unknown = record.to_vec();
        unknown[21] = 99;
        assert!(matches!(batches(unknown.into()), Err(RecordError::Slot(99))));
    }
}
