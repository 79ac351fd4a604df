//! Computes encoded message sizes without encoding, because the simulator measures millions of messages.

use macula_proto::{Frame, FrameKind};
use prost::encoding::encoded_len_varint;
use prost::{Message as _, length_delimiter_len};

use crate::codec::ENTRY_BYTES;
use crate::{BucketDigest, Packet, SyncMessage, Update};

const ID_BYTES: usize = 32;

impl Packet {
    /// Returns the size in bytes of the frame produced by [`to_frame`](Self::to_frame).
    pub fn wire_len(&self) -> usize {
        let target = if self.target.is_some() { delimited(ID_BYTES) } else { 0 };
        let header = number(self.sequence) + target + updates(&self.updates);
        Frame::wire_len_with(self.kind.to_frame_kind(), header, 0)
    }
}

impl SyncMessage {
    /// Returns the size in bytes of the frame produced by [`to_frame`](Self::to_frame).
    pub fn wire_len(&self) -> usize {
        let content = match self {
            Self::Buckets(hashes) => delimited(hashes.len() * 8),
            Self::Digest { buckets, last } => buckets.iter().map(bucket).sum::<usize>() + flag(*last),
            Self::Exchange { updates: list, wants, last } => {
                let wants = if wants.is_empty() { 0 } else { delimited(wants.len() * ID_BYTES) };
                updates(list) + wants + flag(*last)
            }
            Self::Supply { updates: list, last } => updates(list) + flag(*last),
        };
        Frame::wire_len_with(FrameKind::SWIM_SYNC, content + number(self.step().into()), 0)
    }
}

impl Update {
    /// Returns the size of the protobuf message in bytes.
    fn encoded_len(&self) -> usize {
        match self {
            Self::Statement(statement) => delimited(statement.signed().encoded_len()),
            Self::Suspect(accusation) | Self::Dead(accusation) => {
                delimited(accusation.signed().encoded_len())
            }
            Self::Doubt(doubt) => delimited(delimited(ID_BYTES) + number(doubt.incarnation.0)),
        }
    }
}

fn updates(updates: &[Update]) -> usize {
    updates.iter().map(|update| delimited(update.encoded_len())).sum()
}

fn bucket(bucket: &BucketDigest) -> usize {
    let entries = bucket.entries.len() * ENTRY_BYTES;
    let entries = if entries == 0 { 0 } else { delimited(entries) };
    delimited(number(bucket.index.into()) + flag(bucket.complete) + entries)
}

/// Returns the size of a length-delimited field, including its one-byte tag and length prefix.
fn delimited(bytes: usize) -> usize {
    1 + length_delimiter_len(bytes) + bytes
}

/// Returns the size of a varint field including its tag. Protobuf omits fields that are zero.
const fn number(number: u64) -> usize {
    if number == 0 { 0 } else { 1 + encoded_len_varint(number) }
}

const fn flag(flag: bool) -> usize {
    if flag { 2 } else { 0 }
}
