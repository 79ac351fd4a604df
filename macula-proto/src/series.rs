//! Series: messages whose headers differ in nothing but a number that grows by one, many of them in one frame.
//!
//! ```text
//!   length │ kind │ header length │ header of the first │ ( length │ payload )*
//! ```
//!
//! Whoever sends them encodes the header once, whoever reads them looks at it once; each further message costs its payload
//! and one to four bytes.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::limits::{HEADER_BYTES_MAX, PAYLOAD_BYTES_MAX, SERIES_BYTES_MAX};
use crate::{Frame, FrameKind, ProtoError, varint};

/// The tag of the number's field, and the longest varint of protobuf.
const NUMBER_BYTES_MAX: usize = 11;

/// The length field of a frame that grows has room for any.
const LENGTH_BYTES: usize = 4;

/// What messages of a series have in common. Cheap to clone.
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
pub struct Series(Arc<Common>);

#[derive(Debug)]
struct Common {
    kinds: SeriesKinds,
    /// The encoded header up to the number's value.
    before: Box<[u8]>,
    after: Box<[u8]>,
}

/// How frames of a series are called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SeriesKinds {
    /// One with a single message, without a length before its payload.
    pub one: FrameKind,
    /// One with any number of them.
    pub many: FrameKind,
}

/// One message of a series.
#[derive(Clone, Copy, Debug)]
pub struct Part<'a> {
    series: &'a Series,
    number: u64,
    payload: &'a Bytes,
}

/// A frame of [many](SeriesKinds::many) messages on its way, to be shared by all whom it goes to.
#[derive(Debug)]
pub struct SeriesBuilder<'a> {
    series: &'a Series,
    first: u64,
    payloads: BytesMut,
}

/// A frame that takes further messages, at the end of a buffer.
#[derive(Debug)]
pub struct OpenSeries {
    series: Series,
    /// Where the frame begins.
    at: usize,
    next: u64,
}

impl Series {
    /// A series whose header has a varint field with this number between encoded fields `before` and `after`.
    ///
    /// # Errors
    /// [`ProtoError::HeaderTooLong`].
    pub fn new(kinds: SeriesKinds, before: &[u8], field: u8, after: &[u8]) -> Result<Self, ProtoError> {
        let bytes = before.len() + NUMBER_BYTES_MAX + after.len();
        if bytes > HEADER_BYTES_MAX {
            return Err(ProtoError::HeaderTooLong(bytes as u64));
        }
        // Wire type 0 is a varint.
        let before = [before, &[field << 3]].concat().into();
        Ok(Self(Arc::new(Common { kinds, before, after: after.into() })))
    }

    /// A frame of [many](SeriesKinds::many) messages from this number on; `payloads` are those of a [built](SeriesBuilder::finish) one.
    ///
    /// # Errors
    /// [`ProtoError::PayloadTooLong`].
    pub fn frame(&self, first: u64, payloads: Bytes) -> Result<Frame, ProtoError> {
        let Common { kinds, before, after } = &*self.0;
        let (number, bytes) = protobuf_varint(first);
        Frame::with_header(kinds.many, &[before, &number[..bytes], after], payloads)
    }

    /// A frame for messages from this number on, whose payloads have some `bytes` in all.
    pub fn builder(&self, first: u64, bytes: usize) -> SeriesBuilder<'_> {
        SeriesBuilder { series: self, first, payloads: BytesMut::with_capacity(bytes.min(SERIES_BYTES_MAX)) }
    }

    /// One of its messages.
    ///
    /// # Errors
    /// [`ProtoError::PayloadTooLong`].
    pub fn part<'a>(&'a self, number: u64, payload: &'a Bytes) -> Result<Part<'a>, ProtoError> {
        if payload.len() > PAYLOAD_BYTES_MAX {
            return Err(ProtoError::PayloadTooLong(payload.len()));
        }
        Ok(Part { series: self, number, payload })
    }
}

impl SeriesBuilder<'_> {
    /// Whether there is room for a payload of so many bytes.
    pub fn takes(&self, bytes: usize) -> bool {
        let Common { before, after, .. } = &*self.series.0;
        let head = 3 * LENGTH_BYTES + before.len() + NUMBER_BYTES_MAX + after.len();
        head + self.payloads.len() + LENGTH_BYTES + bytes <= SERIES_BYTES_MAX
    }

    /// Adds the next message, for which there [is room](Self::takes).
    pub fn push(&mut self, payload: &[u8]) {
        varint::put(&mut self.payloads, payload.len() as u64);
        self.payloads.put_slice(payload);
    }

    /// The frame.
    pub fn finish(self) -> Frame {
        let frame = self.series.frame(self.first, self.payloads.freeze());
        frame.expect("lengths were checked when the series was made, and for each payload")
    }
}

impl Part<'_> {
    /// What the message is about.
    pub const fn payload(&self) -> &Bytes {
        self.payload
    }

    /// The kind of frame that it shares with others.
    pub fn kind(&self) -> FrameKind {
        self.series.0.kinds.many
    }

    /// The most bytes that it takes in a frame with others, or as the first of one.
    pub fn bytes_max(&self) -> usize {
        let Common { before, after, .. } = &*self.series.0;
        // Length, kind and header length of the frame, and the length of the payload.
        4 * LENGTH_BYTES + before.len() + NUMBER_BYTES_MAX + after.len() + self.payload.len()
    }

    /// Begins a frame for this message and those that follow it, at the end of `out`.
    pub fn begin(&self, out: &mut BytesMut) -> OpenSeries {
        let Common { kinds, before, after } = &*self.series.0;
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

/// The message by itself.
impl From<Part<'_>> for Frame {
    fn from(part: Part<'_>) -> Self {
        let Common { kinds, before, after } = &*part.series.0;
        let (number, bytes) = protobuf_varint(part.number);
        Self::with_header(kinds.one, &[before, &number[..bytes], after], part.payload.clone())
            .expect("lengths were checked when series and part were made")
    }
}

impl OpenSeries {
    /// Whether this message is the next one of the frame, and there is room for it.
    pub fn takes(&self, part: &Part<'_>, out: &BytesMut) -> bool {
        part.number == self.next
            && Arc::ptr_eq(&self.series.0, &part.series.0)
            && out.len() - self.at + part.bytes_max() <= SERIES_BYTES_MAX
    }

    /// Adds a message that it [takes](Self::takes). `out` is the buffer in which the frame was begun, and the frame is the last
    /// thing there.
    pub fn push(&mut self, part: &Part<'_>, out: &mut BytesMut) {
        varint::put(out, part.payload.len() as u64);
        out.put_slice(part.payload);
        self.next = part.number.wrapping_add(1);
        let body = out.len() - self.at - LENGTH_BYTES;
        // RFC 9000 §16 allows more bytes than a number needs.
        let length = 0x8000_0000 | u32::try_from(body).expect("a series is far shorter than 2^30 bytes");
        out[self.at..self.at + LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
    }
}

/// Takes the next message's payload from those of a frame of [many](SeriesKinds::many); `None` if it is not whole.
pub fn next_payload(payloads: &mut Bytes) -> Option<Bytes> {
    let at = first_payload(payloads)?;
    let mut payload = payloads.split_to(at.end);
    payload.advance(at.start);
    Some(payload)
}

/// Where the next message's payload is; what follows it begins at its end. `None` if it is not whole.
pub fn first_payload(payloads: &[u8]) -> Option<Range<usize>> {
    let (length, start) = varint::get(payloads)?;
    let end = usize::try_from(length).ok()?.checked_add(start)?;
    (end <= payloads.len()).then_some(start..end)
}

/// A number as protobuf writes it, and how many bytes of the array that takes.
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
        fn what_is_added_to_an_open_frame_is_read_from_it(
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
        fn a_frame_that_is_built_at_once_says_the_same(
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
        fn garbage_has_payloads_or_none(mut bytes in prop::collection::vec(any::<u8>(), 0..50).prop_map(Bytes::from)) {
            while !bytes.is_empty() {
                let before = bytes.len();
                let Some(payload) = next_payload(&mut bytes) else { break };
                prop_assert!(payload.len() < before - bytes.len());
            }
        }
    }

    #[test]
    fn a_frame_takes_only_the_next_message_of_its_series_and_does_not_outgrow_its_limit() {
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
