//! The send queue of a multiplexed stream.

use bytes::Bytes;
use macula_proto::{Frame, FrameKind, ProtoError};
use macula_transport::FrameBatch;
use prost::Message;

/// Frames queued for one stream.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    batch: FrameBatch,
    /// Bytes that have been queued but not sent.
    bytes: usize,
    added: u64,
    taken: u64,
}

/// A batch of frames to write at once.
pub(super) struct OutgoingBatch {
    pub(super) batch: FrameBatch,
    pub(super) bytes: usize,
}

impl Outbox {
    /// Queues a frame and returns its sequence number.
    pub(super) fn push(&mut self, frame: Frame) -> u64 {
        self.bytes += frame.wire_len();
        self.batch.push(frame);
        self.added += 1;
        self.added
    }

    /// Encodes a frame directly into the queue and returns its sequence number.
    pub(super) fn push_new(
        &mut self,
        kind: FrameKind,
        header: &impl Message,
        payload: Bytes,
    ) -> Result<u64, ProtoError> {
        self.bytes += self.batch.push_new(kind, header, payload)?;
        self.added += 1;
        Ok(self.added)
    }

    /// Takes all queued frames.
    pub(super) fn take(&mut self) -> Option<OutgoingBatch> {
        if self.batch.is_empty() {
            return None;
        }
        self.taken = self.added;
        let batch = std::mem::take(&mut self.batch);
        Some(OutgoingBatch { bytes: batch.bytes(), batch })
    }

    /// Accounts for bytes that are queued elsewhere, until they are reported as [`sent`](Self::sent).
    pub(super) fn reserve(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    /// Records that `bytes` have been sent.
    pub(super) fn sent(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    /// Returns the number of bytes that have been queued but not sent.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batch.is_empty()
    }

    /// Returns whether the `nth` frame was handed to the stream and may therefore have arrived.
    pub(super) const fn was_taken(&self, nth: u64) -> bool {
        nth <= self.taken
    }
}

#[cfg(test)]
mod tests {
    use macula_proto::wire;

    use super::*;

    #[test]
    fn outbox_tracks_taken_frames_and_sent_bytes() {
        let frame = Frame::new(FrameKind::CALL_PART, &wire::CallPart {}, Bytes::from(vec![0; 50])).unwrap();
        let mut outbox = Outbox::default();
        assert!(outbox.take().is_none());
        let first = outbox.push(frame.clone());
        let bytes = frame.wire_len();
        assert!(!outbox.was_taken(first));
        let outgoing = outbox.take().unwrap();
        let payload = frame.payload().clone();
        let second = outbox.push_new(FrameKind::CALL_PART, &wire::CallPart {}, payload).unwrap();
        assert!(outbox.was_taken(first) && !outbox.was_taken(second));
        assert_eq!((outgoing.bytes, outbox.bytes()), (bytes, 2 * bytes));
        outbox.sent(outgoing.bytes);
        assert_eq!(outbox.bytes(), bytes);
    }
}
