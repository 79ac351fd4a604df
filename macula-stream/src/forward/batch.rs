//! The wire encoding of a batch: length-delimited entries, optionally deflated, in one or more frames.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use macula_proto::limits::{LARGE_PAYLOAD_BYTES_MAX, PAYLOAD_BYTES_MAX};
use macula_proto::{Frame, FrameKind, decode, wire};
use macula_transport::StreamRx;
use prost::Message as _;

use super::SessionError;

/// Target batch size. Kept small so that a slow, unreliable link can still make progress.
pub(super) const BATCH_BYTES: usize = 64 * 1024;
/// Maximum size of a batch before compression, which leaves room for a message of the maximum size.
pub(super) const BATCH_BYTES_MAX: usize = LARGE_PAYLOAD_BYTES_MAX + PAYLOAD_BYTES_MAX;
/// Maximum number of entries accepted in a batch. The sender's byte limit keeps valid batches below this.
const ENTRIES_MAX: usize = 4_096;
/// The fastest level would make a backlog of readings 60 % larger.
const DEFLATE_LEVEL: u8 = 6;

pub(crate) struct Batch {
    bytes: Bytes,
    is_deflated: bool,
}

impl Batch {
    pub(super) fn encode(entries: &[wire::DurableEntry]) -> Self {
        let mut bytes = Vec::with_capacity(entries.iter().map(|entry| entry.message.len() + 32).sum());
        for entry in entries {
            entry.encode_length_delimited(&mut bytes).expect("a vector grows as needed");
        }
        Self::uncompressed(bytes.into())
    }

    pub(crate) const fn uncompressed(bytes: Bytes) -> Self {
        Self { bytes, is_deflated: false }
    }

    /// Compresses the batch, unless that would enlarge it.
    pub(super) fn deflate(self) -> Self {
        let deflated = miniz_oxide::deflate::compress_to_vec(&self.bytes, DEFLATE_LEVEL);
        if deflated.len() < self.bytes.len() {
            Self { bytes: deflated.into(), is_deflated: true }
        } else {
            self
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.bytes.len()
    }

    /// `sent` is the time since the stream was opened, if the receiver needs it.
    pub(super) fn into_frames(mut self, sent: Option<Duration>) -> Result<Vec<Frame>, SessionError> {
        let sent_ms = sent.map_or(0, |sent| (sent.as_millis() as u64).max(1));
        let mut frames = Vec::new();
        while !self.bytes.is_empty() {
            let part = self.bytes.split_to(self.bytes.len().min(PAYLOAD_BYTES_MAX));
            let header = wire::DurableBatch {
                is_deflated: self.is_deflated,
                continues: !self.bytes.is_empty(),
                sent_ms,
            };
            frames.push(Frame::new(FrameKind::DURABLE_BATCH, &header, part)?);
        }
        Ok(frames)
    }

    /// Receives the next batch with the time at which it was [sent](Self::into_frames), or returns `None` at the end of the stream.
    pub(super) async fn receive(
        rx: &mut impl StreamRx,
    ) -> Result<Option<(Self, Option<Duration>)>, SessionError> {
        // Copied, because stored messages would otherwise pin the transport's buffers.
        let mut bytes = BytesMut::new();
        while let Some(frame) = rx.recv().await? {
            if frame.kind() != FrameKind::DURABLE_BATCH
                || bytes.len() + frame.payload().len() > BATCH_BYTES_MAX
            {
                return Err(SessionError::Protocol);
            }
            let header: wire::DurableBatch = frame.header()?;
            bytes.extend_from_slice(frame.payload());
            if !header.continues {
                let sent = (header.sent_ms > 0).then(|| Duration::from_millis(header.sent_ms));
                return Ok(Some((Self { bytes: bytes.freeze(), is_deflated: header.is_deflated }, sent)));
            }
        }
        Ok(None)
    }

    /// Returns the entries, or `None` if the batch is malformed.
    pub(crate) fn decode(self) -> Option<Vec<wire::DurableEntry>> {
        let mut bytes = match self.is_deflated {
            true => {
                miniz_oxide::inflate::decompress_to_vec_with_limit(&self.bytes, BATCH_BYTES_MAX).ok()?.into()
            }
            false => self.bytes,
        };
        let mut entries = Vec::new();
        while !bytes.is_empty() {
            let length = prost::decode_length_delimiter(&mut bytes).ok()?;
            if length > bytes.len() || entries.len() >= ENTRIES_MAX {
                return None;
            }
            entries.push(decode(bytes.split_to(length)).ok()?);
        }
        Some(entries)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>, is_deflated: bool) {
            let entries = Batch { bytes: bytes.into(), is_deflated }.decode();
            prop_assert!(entries.is_none_or(|entries| entries.len() <= ENTRIES_MAX));
        }
    }

    #[test]
    fn a_batch_that_inflates_beyond_the_limit_is_rejected() {
        let inflated = |bytes| {
            let entry = wire::DurableEntry { message: vec![0; bytes].into(), ..Default::default() };
            let batch = Batch::encode(&[entry]).deflate();
            assert!(batch.is_deflated);
            batch.decode().map(|entries| entries[0].message.len())
        };
        assert_eq!(inflated(LARGE_PAYLOAD_BYTES_MAX), Some(LARGE_PAYLOAD_BYTES_MAX));
        assert_eq!(inflated(BATCH_BYTES_MAX), None);
    }
}
