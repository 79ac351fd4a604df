//! Deterministic snapshots of the objects.

mod read;
mod write;

use bytes::Bytes;
use macula_proto::wire::object_record::Kind;
use macula_proto::{decode, wire};
use prost::Message;
use sha2::{Digest, Sha256};

use super::codec::{CodecError, split_one};
use super::group_version::GroupVersion;
use super::limits::Limits;
use super::machine::Objects;

/// An error from decoding a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// A record is malformed.
    #[error("record {record}: {cause}")]
    Record {
        /// Index of the record, starting at 0.
        record: usize,
        /// The decoding error.
        cause: CodecError,
    },
    /// A record is out of order or violates an invariant.
    #[error("record {record} breaks a rule: {rule}")]
    Rule {
        /// Index of the record, starting at 0.
        record: usize,
        /// The violated invariant.
        rule: &'static str,
    },
    /// The snapshot's group version is not supported.
    #[error("unsupported snapshot version {}: this release supports versions up to {}", .0, GroupVersion::NEWEST)]
    Version(u32),
    /// The snapshot is truncated.
    #[error("the snapshot is truncated")]
    CutShort,
    /// The snapshot differs from the canonical encoding of its state.
    #[error("the snapshot is not in canonical form")]
    NotCanonical,
}

impl Objects {
    /// Encodes the whole state. Equal states give equal bytes.
    pub fn encode(&self) -> Vec<u8> {
        write::Writer::default().write(self)
    }

    /// Restores a state from the output of [`encode`](Self::encode).
    ///
    /// # Errors
    /// [`SnapshotError`] for any other input. A restored state satisfies all invariants.
    pub fn decode(bytes: &[u8]) -> Result<Self, SnapshotError> {
        Self::decode_with_limits(bytes, Limits::ALL)
    }

    /// Like [`decode`](Self::decode), with custom limits for later commands. For tests.
    ///
    /// # Errors
    /// See [`decode`](Self::decode).
    pub fn decode_with_limits(bytes: &[u8], limits: Limits) -> Result<Self, SnapshotError> {
        let mut reader = read::Reader::new(limits);
        let mut rest = Bytes::copy_from_slice(bytes);
        for record in 0.. {
            let Some(kind) = next_record(&mut rest, record)? else { break };
            reader.read(record, kind)?;
        }
        let objects = reader.finish()?;
        if objects.encode() == bytes { Ok(objects) } else { Err(SnapshotError::NotCanonical) }
    }

    /// Returns the SHA-256 hash of the output of [`encode`](Self::encode).
    pub fn digest(&self) -> [u8; 32] {
        Sha256::digest(self.encode()).into()
    }
}

fn next_record(rest: &mut Bytes, record: usize) -> Result<Option<Kind>, SnapshotError> {
    if rest.is_empty() {
        return Ok(None);
    }
    let bytes = split_one(rest).ok_or(SnapshotError::CutShort)?;
    let wrong = |cause| SnapshotError::Record { record, cause };
    let read: wire::ObjectRecord = decode(bytes).map_err(|cause| wrong(cause.into()))?;
    read.kind.map(Some).ok_or_else(|| wrong(CodecError::Kind("a record")))
}

/// Appends a length-delimited record.
fn put_record(out: &mut Vec<u8>, kind: Kind) {
    let record = wire::ObjectRecord { kind: Some(kind) };
    out.extend_from_slice(&record.encode_length_delimited_to_vec());
}

#[cfg(test)]
#[path = "snapshot_test.rs"]
mod tests;
