//! Splits the incoming byte stream into packets.

use bytes::{Buf, Bytes, BytesMut};

use super::{Fault, Reason};

/// An undecoded packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// First byte of the fixed header: packet type and flags.
    pub(super) first: u8,
    /// Variable header and payload.
    pub(super) body: Bytes,
    /// Whether this is an oversized PUBLISH that was truncated.
    pub(super) is_cut: bool,
}

impl Frame {
    /// Returns the size without the fixed header and any truncated bytes.
    pub const fn bytes(&self) -> usize {
        self.body.len()
    }
}

/// Finds packet boundaries. An oversized PUBLISH is truncated, so that it can be rejected without closing the
/// connection.
#[derive(Debug, Default)]
pub struct Framer {
    /// Number of bytes of an oversized PUBLISH that remain to be discarded.
    skipped: usize,
}

const RESERVED: u8 = 0;
const PUBLISH: u8 = 3;

impl Framer {
    /// Removes the next complete packet from `pending`. Never allocates based on the declared length.
    ///
    /// # Errors
    /// Fails if the packet type is reserved, or if the Remaining Length is malformed or exceeds `bytes_max` in a
    /// packet other than PUBLISH.
    pub fn next(&mut self, pending: &mut BytesMut, bytes_max: usize) -> Result<Option<Frame>, Fault> {
        self.skip(pending);
        if pending.first().is_some_and(|first| *first >> 4 == RESERVED) {
            return Err(Fault::protocol("packet type 0 is reserved"));
        }
        let Some((header, length)) = header(pending)? else { return Ok(None) };
        let first = pending[0];
        let is_cut = length > bytes_max;
        if is_cut && first >> 4 != PUBLISH {
            return Err(Fault { reason: Reason::PacketTooLarge, why: "packet too large" });
        }
        let retained_len = length.min(bytes_max);
        if pending.len() < header + retained_len {
            return Ok(None);
        }
        pending.advance(header);
        let body = pending.split_to(retained_len).freeze();
        self.skipped = length - retained_len;
        self.skip(pending);
        Ok(Some(Frame { first, body, is_cut }))
    }

    fn skip(&mut self, pending: &mut BytesMut) {
        let now = self.skipped.min(pending.len());
        pending.advance(now);
        self.skipped -= now;
    }
}

/// Returns the fixed header's size and the Remaining Length, or `None` if the header is incomplete.
fn header(pending: &[u8]) -> Result<Option<(usize, usize)>, Fault> {
    let mut length = 0;
    for (at, byte) in pending.iter().skip(1).take(4).enumerate() {
        length |= usize::from(byte & 0x7F) << (7 * at);
        if byte & 0x80 == 0 {
            return Ok(Some((at + 2, length)));
        }
    }
    match pending.len() {
        0..5 => Ok(None),
        _ => Err(Fault::malformed("remaining length is longer than 4 bytes")),
    }
}
