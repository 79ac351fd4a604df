//! Runs of messages that arrived in one frame and differ only in sequence number and payload.

use bytes::Bytes;
use macula_proto::{first_payload, next_payload};

use crate::sizes::Sizes;

/// One or more consecutive messages. Clones share the payloads.
#[derive(Debug, Clone)]
pub(crate) struct Run {
    /// Sequence number of the first message.
    pub(crate) sequence: u64,
    /// Number of messages.
    pub(crate) messages: usize,
    /// Total payload size.
    pub(crate) bytes: usize,
    /// The payloads as encoded in the frame, each prefixed by its length if `is_series` is set.
    payloads: Bytes,
    is_series: bool,
}

impl Run {
    /// Parses the messages in a frame, stopping at the first truncated one. Returns the run, the payload
    /// sizes, and whether the whole frame was consumed.
    pub(crate) fn read(sequence: u64, payloads: Bytes, is_series: bool) -> (Self, Sizes, bool) {
        let mut messages = 0;
        let mut bytes = 0;
        let mut end = 0;
        let mut sizes = Sizes::default();
        if !is_series {
            messages = 1;
            bytes = payloads.len();
            end = payloads.len();
            sizes.observe(bytes);
        }
        while end < payloads.len()
            && let Some(payload) = first_payload(&payloads[end..])
        {
            messages += 1;
            bytes += payload.len();
            end += payload.end;
            sizes.observe(payload.len());
        }
        let is_whole = end == payloads.len();
        (Self { sequence, messages, bytes, payloads, is_series }, sizes, is_whole)
    }

    /// Removes the first message and returns its payload. The run must not be empty.
    #[inline]
    pub(crate) fn next_payload(&mut self) -> Bytes {
        let payload = match self.is_series {
            true => next_payload(&mut self.payloads).expect("payloads were validated when the run was read"),
            false => std::mem::take(&mut self.payloads),
        };
        self.sequence = self.sequence.wrapping_add(1);
        self.messages -= 1;
        self.bytes -= payload.len();
        payload
    }
}
