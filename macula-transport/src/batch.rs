//! Batching of outgoing frames. Small frames are copied into shared buffers, while large payloads are passed
//! by reference.

use bytes::{Bytes, BytesMut};
use macula_proto::{Frame, FrameDecoder, FrameKind, OpenSeries, Part, ProtoError};
use prost::Message;

/// Maximum size of a buffer of small frames. For each packet, quinn searches all unacknowledged buffers, so a busy
/// lane needs few and large ones.
const BUFFER_BYTES_MAX: usize = 64 * 1024;
/// Initial capacity of the first buffer when the previous batch was small, which is the common case.
const BUFFER_BYTES_MIN: usize = 1024;
/// Payloads of at least this size are passed by reference instead of being copied.
pub(crate) const COPY_BYTES_MAX: usize = 12 * 1024;

/// A sequence of encoded frames that are written together by
/// [`StreamTx::send_batch`](crate::StreamTx::send_batch).
///
/// Small frames are copied when they are added, so the thread that writes the batch never touches their
/// original allocations.
///
/// ```
/// use bytes::Bytes;
/// use macula_proto::{Frame, FrameKind, wire};
/// use macula_transport::FrameBatch;
///
/// let frame = Frame::new(FrameKind::CALL_PART, &wire::CallPart {}, Bytes::from_static(b"one"))?;
/// let mut batch = FrameBatch::default();
/// batch.push(frame.clone());
/// batch.push(frame.clone());
/// assert_eq!(batch.bytes(), 2 * frame.wire_len());
/// assert_eq!(batch.into_frames(), [frame.clone(), frame]);
/// # Ok::<(), macula_proto::ProtoError>(())
/// ```
#[derive(Debug, Default)]
pub struct FrameBatch {
    small: BytesMut,
    chunks: Vec<Bytes>,
    counts: Vec<Count>,
    /// The last frame in `small`, if further messages of the same series can be appended to it.
    open: Option<OpenSeries>,
    /// Whether the previous batch would have filled a good part of a large buffer.
    is_busy: bool,
}

/// Totals for the frames of one kind in a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Count {
    pub(crate) kind: FrameKind,
    pub(crate) frames: u64,
    pub(crate) bytes: usize,
}

impl FrameBatch {
    /// Appends a frame.
    pub fn push(&mut self, frame: Frame) {
        self.count(frame.kind(), 1, frame.wire_len());
        if frame.payload().len() >= COPY_BYTES_MAX {
            self.seal();
            let (head, payload) = frame.into_parts();
            self.chunks.extend([head, payload]);
        } else {
            self.open = None;
            self.make_room(frame.wire_len());
            frame.write_to(&mut self.small);
        }
    }

    /// Appends a new frame and returns its size on the wire. A small frame is encoded directly into the
    /// batch.
    ///
    /// # Errors
    /// As for [`Frame::new`]. The batch is unchanged on error.
    pub fn push_new(
        &mut self,
        kind: FrameKind,
        header: &impl Message,
        payload: Bytes,
    ) -> Result<usize, ProtoError> {
        if payload.len() >= COPY_BYTES_MAX {
            let frame = Frame::new(kind, header, payload)?;
            let wire_len = frame.wire_len();
            self.push(frame);
            return Ok(wire_len);
        }
        self.open = None;
        let wire_len = Frame::put(kind, header, &payload, |wire_len| {
            self.make_room(wire_len);
            &mut self.small
        })?;
        self.count(kind, 1, wire_len);
        Ok(wire_len)
    }

    /// Appends a message of a series. If it directly follows the previous message of that series, both share
    /// one frame.
    #[inline]
    pub fn push_part(&mut self, part: &Part<'_>) {
        if part.payload().len() >= COPY_BYTES_MAX {
            return self.push(Frame::from(*part));
        }
        let before = self.small.len();
        if let Some(open) = &mut self.open
            && open.takes(part, &self.small)
            && before + part.bytes_max() <= BUFFER_BYTES_MAX
        {
            open.push(part, &mut self.small);
            self.count(part.kind(), 0, self.small.len() - before);
            return;
        }
        self.make_room(part.bytes_max());
        let before = self.small.len();
        self.open = Some(part.begin(&mut self.small));
        self.count(part.kind(), 1, self.small.len() - before);
    }

    /// Takes all frames and leaves an empty batch, which will size its buffers for a similar load.
    pub(crate) fn take(&mut self) -> Self {
        let next = Self { is_busy: self.bytes() > BUFFER_BYTES_MAX / 4, ..Self::default() };
        std::mem::replace(self, next)
    }

    /// Returns whether the batch contains no frames.
    pub fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    /// Returns the total size on the wire, in bytes.
    pub fn bytes(&self) -> usize {
        self.counts.iter().map(|count| count.bytes).sum()
    }

    /// Decodes the batch back into individual frames.
    pub fn into_frames(self) -> Vec<Frame> {
        let mut decoder = FrameDecoder::default();
        let mut frames = Vec::new();
        for chunk in self.into_chunks() {
            decoder.feed(chunk);
            while let Ok(Some(frame)) = decoder.next_frame() {
                frames.push(frame);
            }
        }
        frames
    }

    /// Returns the totals per frame kind.
    pub(crate) fn counts(&self) -> &[Count] {
        &self.counts
    }

    /// Returns the encoded bytes, in order.
    pub(crate) fn into_chunks(mut self) -> Vec<Bytes> {
        self.seal();
        self.chunks
    }

    fn count(&mut self, kind: FrameKind, frames: u64, bytes: usize) {
        match self.counts.iter_mut().find(|count| count.kind == kind) {
            Some(count) => {
                count.frames += frames;
                count.bytes += bytes;
            }
            // A linear search is enough, because a lane carries few frame kinds.
            None => self.counts.push(Count { kind, frames, bytes }),
        }
    }

    /// Prepares `small` for `bytes` more bytes, starting a new buffer if necessary.
    fn make_room(&mut self, bytes: usize) {
        if self.small.len() + bytes > BUFFER_BYTES_MAX {
            self.seal();
        }
        if self.small.capacity() == 0 {
            let is_short = self.chunks.is_empty() && !self.is_busy;
            let room = if is_short { BUFFER_BYTES_MIN } else { BUFFER_BYTES_MAX };
            self.small.reserve(room.max(bytes));
        }
    }

    fn seal(&mut self) {
        self.open = None;
        if !self.small.is_empty() {
            self.chunks.push(std::mem::take(&mut self.small).freeze());
        }
    }
}

#[cfg(test)]
#[path = "batch_test.rs"]
mod tests;
