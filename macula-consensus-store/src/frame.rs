//! Checksums for stored values. Each value is prefixed with a CRC-32 of its key and content.

use std::sync::Arc;

use bytes::Bytes;

use crate::StoreError;

const CHECKSUM_BYTES: usize = 4;

/// Prefixes `value` with its checksum, which also covers `key` to detect a value stored under the wrong
/// key.
pub(crate) fn seal(key: &[u64], value: &[u8]) -> Vec<u8> {
    let mut sealed = Vec::with_capacity(CHECKSUM_BYTES + value.len());
    sealed.extend(checksum(key, value).to_le_bytes());
    sealed.extend(value);
    sealed
}

/// Verifies the checksum and returns the value.
pub(crate) fn open(key: &[u64], sealed: &[u8]) -> Result<Bytes, StoreError> {
    let (stored, value) = sealed.split_first_chunk::<CHECKSUM_BYTES>().ok_or_else(|| damaged(key))?;
    if u32::from_le_bytes(*stored) != checksum(key, value) {
        return Err(damaged(key));
    }
    Ok(Bytes::copy_from_slice(value))
}

fn checksum(key: &[u64], value: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    for number in key {
        hasher.update(&number.to_le_bytes());
    }
    hasher.update(value);
    hasher.finalize()
}

fn damaged(key: &[u64]) -> StoreError {
    StoreError::Damaged(Arc::from(format!("the value at {key:?} does not match its checksum")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corruption_and_wrong_key_are_detected() {
        let sealed = seal(&[7, 1], b"value");
        assert_eq!(open(&[7, 1], &sealed).unwrap(), b"value".as_slice());
        assert!(open(&[7, 2], &sealed).is_err(), "a wrong key must be detected");
        for at in 0..sealed.len() {
            let mut torn = sealed.clone();
            torn[at] ^= 0x10;
            assert!(open(&[7, 1], &torn).is_err(), "bit at {at}");
        }
        assert!(open(&[7, 1], &sealed[..3]).is_err());
    }
}
