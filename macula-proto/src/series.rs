//! Batching of messages whose headers differ only in a consecutive sequence number.
//!
//! ```text
//!   length │ kind │ header length │ header of the first │ ( length │ payload )*
//! ```
//!
//! The sender encodes the header once and the receiver decodes it once. Each additional message costs its
//! payload plus one to four bytes.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::limits::{HEADER_BYTES_MAX, PAYLOAD_BYTES_MAX, SERIES_BYTES_MAX};
use crate::{Frame, FrameKind, ProtoError, varint};

/// Maximum size of the sequence number field: its tag and the longest protobuf varint.
const NUMBER_BYTES_MAX: usize = 11;

/// Size of the length field in a frame that is still being appended to. Four bytes fit any frame length.
const LENGTH_BYTES: usize = 4;

/// The header shared by the messages of a series. Cheap to clone.
///
/// ```
/// use bytes::Bytes;
/// use macula_proto::{Frame, FrameKind, Series, SeriesKinds, wire};
/// use prost::Message as _;
///
/// let before = wire::Publish { topic: "home.kitchen".into(), ..Default::default() }.encode_to_vec();
/// let kinds = SeriesKinds { one: FrameKind::PUBLISH, many: FrameKind::PUBLISH_SERIES };
/// let kitchen = Series::new(kinds, &before, 5, &[])?;
/// let frame = Frame::from(kitchen.part(300, &Bytes::from_static(b"21.5"))?);
/// assert_eq!(frame.header::<wire::Publish>()?.sequence, 300);
/// # Ok::<(), macula_proto::ProtoError>(())
/// ```
#[derive(Clone, Debug)]
pub struct Series(Arc<SharedHeader>);

#[derive(Debug)]
struct SharedHeader {
    kinds: SeriesKinds,
    /// The encoded header up to the value of the sequence number.
    before: Box<[u8]>,
    after: Box<[u8]>,
}

/// The frame kinds that a series uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SeriesKinds {
    /// Kind of a frame with a single message, whose payload has no length prefix.
    pub one: FrameKind,
    /// Kind of a frame with any number of length-prefixed payloads.
    pub many: FrameKind,
}

/// One message of a series.
#[derive(Clone, Copy, Debug)]
pub struct Part<'a> {
    series: &'a Series,
    number: u64,
    payload: &'a Bytes,
}

/// Builder for a [batch frame](SeriesKinds::many) that can be shared by all recipients.
#[derive(Debug)]
pub struct SeriesBuilder<'a> {
    series: &'a Series,
    first: u64,
    payloads: BytesMut,
}

/// A batch frame at the end of a buffer, to which more messages can be appended.
#[derive(Debug)]
pub struct OpenSeries {
    series: Series,
    /// Offset of the frame in the buffer.
    at: usize,
    next: u64,
}

impl Series {
    /// Creates a series. Its header consists of the encoded fields in `before`, then the sequence number as a
    /// varint with protobuf field number `field`, then the encoded fields in `after`.
    ///
    /// # Errors
    /// Returns [`ProtoError::HeaderTooLong`] if the header could exceed the limit.
    pub fn new(kinds: SeriesKinds, before: &[u8], field: u8, after: &[u8]) -> Result<Self, ProtoError> {
        let bytes = before.len() + NUMBER_BYTES_MAX + after.len();
        if bytes > HEADER_BYTES_MAX {
            return Err(ProtoError::HeaderTooLong(bytes as u64));
        }
        // Wire type 0 is a varint.
        let before = [before, &[field << 3]].concat().into();
        Ok(Self(Arc::new(SharedHeader { kinds, before, after: after.into() })))
    }

    /// Creates a [batch frame](SeriesKinds::many) whose sequence numbers start at `first`. `payloads` must be
    /// the payload of a frame from [`SeriesBuilder::finish`].
    ///
    /// # Errors
    /// Returns [`ProtoError::PayloadTooLong`] if `payloads` exceeds the limit.
    pub fn frame(&self, first: u64, payloads: Bytes) -> Result<Frame, ProtoError> {
        let SharedHeader { kinds, before, after } = &*self.0;
        let (number, bytes) = protobuf_varint(first);
        Frame::with_header(kinds.many, &[before, &number[..bytes], after], payloads)
    }

    /// Starts a batch frame at sequence number `first`. `bytes` is the expected total size of the payloads.
    pub fn builder(&self, first: u64, bytes: usize) -> SeriesBuilder<'_> {
        SeriesBuilder { series: self, first, payloads: BytesMut::with_capacity(bytes.min(SERIES_BYTES_MAX)) }
    }

    /// Creates the message with the given sequence number and payload.
    ///
    /// # Errors
    /// Returns [`ProtoError::PayloadTooLong`] if `payload` exceeds the limit.
    #[inline]
    pub fn part<'a>(&'a self, number: u64, payload: &'a Bytes) -> Result<Part<'a>, ProtoError> {
        if payload.len() > PAYLOAD_BYTES_MAX {
            return Err(ProtoError::PayloadTooLong(payload.len()));
        }
        Ok(Part { series: self, number, payload })
    }
}

impl SeriesBuilder<'_> {
    /// Returns whether a payload of `bytes` bytes still fits.
    #[inline]
    pub fn takes(&self, bytes: usize) -> bool {
        let SharedHeader { before, after, .. } = &*self.series.0;
        let head = 3 * LENGTH_BYTES + before.len() + NUMBER_BYTES_MAX + after.len();
        head + self.payloads.len() + LENGTH_BYTES + bytes <= SERIES_BYTES_MAX
    }

    /// Appends the next message. Check with [`takes`](Self::takes) that it fits.
    #[inline]
    pub fn push(&mut self, payload: &[u8]) {
        varint::put(&mut self.payloads, payload.len() as u64);
        self.payloads.put_slice(payload);
    }

    /// Builds the frame.
    pub fn finish(self) -> Frame {
        let frame = self.series.frame(self.first, self.payloads.freeze());
        frame.expect("lengths were checked when the series was made, and for each payload")
    }
}

impl Part<'_> {
    /// Returns the message's payload.
    pub const fn payload(&self) -> &Bytes {
        self.payload
    }

    /// Returns the kind of the batch frames of this series.
    pub fn kind(&self) -> FrameKind {
        self.series.0.kinds.many
    }

    /// Returns an upper bound on the bytes that this message adds to a batch frame, including the frame's
    /// header in case this is the first message.
    #[inline]
    pub fn bytes_max(&self) -> usize {
        let SharedHeader { before, after, .. } = &*self.series.0;
        // Four varints: the frame's length, kind and header length, and the payload's length.
        4 * LENGTH_BYTES + before.len() + NUMBER_BYTES_MAX + after.len() + self.payload.len()
    }

    /// Starts a batch frame with this message at the end of `out`.
    pub fn begin(&self, out: &mut BytesMut) -> OpenSeries {
        let SharedHeader { kinds, before, after } = &*self.series.0;
        let at = out.len();
        let (number, number_bytes) = protobuf_varint(self.number);
        out.put_bytes(0, LENGTH_BYTES);
        varint::put(out, u64::from(kinds.many.0));
        varint::put(out, (before.len() + number_bytes + after.len()) as u64);
        out.put_slice(before);
        out.put_slice(&number[..number_bytes]);
        out.put_slice(after);
        let mut open = OpenSeries { series: self.series.clone(), at, next: self.number };
        open.push(self, out);
        open
    }
}

/// Encodes the message as a frame of its own.
impl From<Part<'_>> for Frame {
    fn from(part: Part<'_>) -> Self {
        let SharedHeader { kinds, before, after } = &*part.series.0;
        let (number, bytes) = protobuf_varint(part.number);
        Self::with_header(kinds.one, &[before, &number[..bytes], after], part.payload.clone())
            .expect("lengths were checked when the series and the part were constructed")
    }
}

impl OpenSeries {
    /// Returns whether `part` is the next message of this series and fits in the frame.
    #[inline]
    pub fn takes(&self, part: &Part<'_>, out: &BytesMut) -> bool {
        part.number == self.next
            && Arc::ptr_eq(&self.series.0, &part.series.0)
            && out.len() - self.at + part.bytes_max() <= SERIES_BYTES_MAX
    }

    /// Appends a message that [`takes`](Self::takes) has accepted. `out` must be the buffer in which the
    /// frame was started, and the frame must still be at its end.
    #[inline]
    pub fn push(&mut self, part: &Part<'_>, out: &mut BytesMut) {
        varint::put(out, part.payload.len() as u64);
        out.put_slice(part.payload);
        self.next = part.number.wrapping_add(1);
        let body = out.len() - self.at - LENGTH_BYTES;
        // RFC 9000 §16 permits a varint to be longer than necessary.
        let length = 0x8000_0000 | u32::try_from(body).expect("a series is far shorter than 2^30 bytes");
        out[self.at..self.at + LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
    }
}

/// Removes and returns the next message's payload from the body of a [batch frame](SeriesKinds::many).
/// Returns `None` if the data is truncated.
#[inline]
pub fn next_payload(payloads: &mut Bytes) -> Option<Bytes> {
    let at = first_payload(payloads)?;
    let mut payload = payloads.split_to(at.end);
    payload.advance(at.start);
    Some(payload)
}

/// Returns the byte range of the first message's payload in the body of a batch frame, or `None` if the data
/// is truncated. The next entry starts at the end of the range.
#[inline]
pub fn first_payload(payloads: &[u8]) -> Option<Range<usize>> {
    let (length, start) = varint::get(payloads)?;
    let end = usize::try_from(length).ok()?.checked_add(start)?;
    (end <= payloads.len()).then_some(start..end)
}

/// Encodes a protobuf varint and returns the buffer and the number of bytes used.
fn protobuf_varint(mut rest: u64) -> ([u8; 10], usize) {
    let mut bytes = [0; 10];
    let mut at = 0;
    while rest >= 0x80 {
        bytes[at] = rest as u8 | 0x80;
        (rest, at) = (rest >> 7, at + 1);
    }
    bytes[at] = rest as u8;
    (bytes, at + 1)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;
    use crate::{FrameDecoder, wire};

    const KINDS: SeriesKinds = SeriesKinds { one: FrameKind::PUBLISH, many: FrameKind::PUBLISH_SERIES };

    fn series() -> Series {
        let before = wire::Publish { topic: "a.b".into(), epoch: 9, ..wire::Publish::default() };
        let after = wire::Publish { content_type: "text".into(), ..wire::Publish::default() };
        Series::new(KINDS, &before.encode_to_vec(), 5, &after.encode_to_vec()).unwrap()
    }

    fn payloads_of(frame: &Frame) -> Vec<Bytes> {
        let mut rest = frame.payload().clone();
        let mut next = || (!rest.is_empty()).then(|| next_payload(&mut rest).unwrap());
        std::iter::from_fn(&mut next).collect()
    }

    proptest! {
        #[test]
        fn open_series_round_trips(
            first in 0..u64::MAX / 2,
            payloads in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..100), 1..20),
        ) {
            let series = series();
            let mut out = BytesMut::from(&b"before"[..]);
            let payloads: Vec<Bytes> = payloads.into_iter().map(Bytes::from).collect();
            let mut open = series.part(first, &payloads[0]).unwrap().begin(&mut out);
            for (number, payload) in (first..).zip(&payloads).skip(1) {
                let part = series.part(number, payload).unwrap();
                prop_assert!(open.takes(&part, &out));
                open.push(&part, &mut out);
            }
            let mut decoder = FrameDecoder::default();
            decoder.feed(out.freeze().slice(6..));
            let frame = decoder.next_frame().unwrap().unwrap();
            let header: wire::Publish = frame.header().unwrap();
            prop_assert_eq!((header.sequence, header.epoch, &*header.content_type), (first, 9, "text"));
            prop_assert_eq!(frame.kind(), FrameKind::PUBLISH_SERIES);
            prop_assert_eq!(payloads_of(&frame), payloads);
            prop_assert_eq!(decoder.pending_bytes(), 0);
        }

        #[test]
        fn built_series_round_trips(
            first in 1..u64::MAX / 2,
            payloads in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..100), 1..20),
        ) {
            let series = series();
            let mut builder = series.builder(first, 0);
            for payload in &payloads {
                prop_assert!(builder.takes(payload.len()));
                builder.push(payload);
            }
            let frame = builder.finish();
            let header: wire::Publish = frame.header().unwrap();
            prop_assert_eq!((header.sequence, header.epoch, &*header.content_type), (first, 9, "text"));
            prop_assert_eq!(payloads_of(&frame), payloads);
        }

        #[test]
        fn arbitrary_payloads_parse_without_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..50).prop_map(Bytes::from)) {
            while !bytes.is_empty() {
                let before = bytes.len();
                let Some(payload) = next_payload(&mut bytes) else { break };
                prop_assert!(payload.len() < before - bytes.len());
            }
        }
    }

    #[test]
    fn batch_accepts_only_consecutive_messages_within_its_limit() {
        let one = series();
        let other = series();
        let mut out = BytesMut::new();
        let payload = Bytes::from(vec![0; 1000]);
        let mut open = one.part(7, &payload).unwrap().begin(&mut out);
        assert!(!open.takes(&one.part(9, &payload).unwrap(), &out), "a number is missing");
        assert!(!open.takes(&other.part(8, &payload).unwrap(), &out));
        let mut number = 8;
        while let part = one.part(number, &payload).unwrap()
            && open.takes(&part, &out)
        {
            open.push(&part, &mut out);
            number += 1;
        }
        assert!((SERIES_BYTES_MAX - 2000..=SERIES_BYTES_MAX).contains(&out.len()), "{}", out.len());

        let mut builder = one.builder(7, 0);
        while builder.takes(payload.len()) {
            builder.push(&payload);
        }
        let bytes = builder.finish().wire_len();
        assert!((SERIES_BYTES_MAX - 2000..=SERIES_BYTES_MAX).contains(&bytes), "{bytes}");
    }
}
