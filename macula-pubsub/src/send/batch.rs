//! Messages that share a header, and their frames.

use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Frame, FrameKind, ProtoError, Series, SeriesKinds, wire};
use macula_transport::Outgoing;
use prost::Message as _;

use crate::message::Content;

/// Messages that share a header and are sent unchanged to every subscriber.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Batch<'a> {
    /// The first message. Its payload is ignored in favour of `payload`.
    pub(crate) content: &'a Content,
    pub(crate) wait: Duration,
    /// A single payload or, if `is_multiple` is set, a series of length-prefixed ones.
    pub(crate) payload: &'a Bytes,
    pub(crate) is_multiple: bool,
}

impl Batch<'_> {
    /// Encodes the batch with its full header, assigning it the alias `number` unless that is 0.
    pub(crate) fn frame(&self, number: u32) -> Result<Frame, ProtoError> {
        let header = wire::Publish { number, ..self.content.to_header(self.wait) };
        let kind = if self.is_multiple { FrameKind::PUBLISH_SERIES } else { FrameKind::PUBLISH };
        Frame::new(kind, &header, self.payload.clone())
    }

    /// Encodes the batch with the short `header` that refers to its topic alias.
    #[inline]
    pub(crate) fn under<'a>(&'a self, header: &'a Series) -> Result<Outgoing<'a>, ProtoError> {
        Ok(if self.is_multiple {
            Outgoing::Frame(header.frame(self.content.sequence, self.payload.clone())?)
        } else {
            Outgoing::Part(header.part(self.content.sequence, self.payload)?)
        })
    }
}

/// Builds the short header that refers to the alias `number`.
pub(crate) fn alias_header(number: u32) -> Result<Series, ProtoError> {
    let kinds = SeriesKinds { one: FrameKind::PUBLISH, many: FrameKind::PUBLISH_SERIES };
    let number = wire::Publish { number, ..wire::Publish::default() };
    // The sequence number (field 5) is encoded first, followed by the alias.
    Series::new(kinds, &[], 5, &number.encode_to_vec())
}
