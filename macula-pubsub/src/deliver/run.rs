//! Messages that came in one frame: they differ in nothing but number and payload.

use bytes::Bytes;
use macula_proto::{first_payload, next_payload};

use crate::sizes::Sizes;

/// One or more messages that follow each other. Cloning it shares their payloads.
#[derive(Debug, Clone)]
pub(crate) struct Run {
    /// The number of the first.
    pub(crate) sequence: u64,
    /// How many there are.
    pub(crate) messages: usize,
    /// Of their payloads.
    pub(crate) bytes: usize,
    /// As in the frame: each after its length, if it `is_series`.
    payloads: Bytes,
    is_series: bool,
}

impl Run {
    /// Reads the messages of a frame, up to the first that is not whole. Returns also their sizes, and whether that is all of the frame.
    pub(crate) fn read(sequence: u64, payloads: Bytes, is_series: bool) -> (Self, Sizes, bool) {
        let mut messages = 0;
        let mut bytes = 0;
        let mut end = 0;
        let mut sizes = Sizes::default();
        if !is_series {
            (messages, bytes, end) = (1, payloads.len(), payloads.len());
            sizes.observe(bytes);
        }
        while end < payloads.len()
            && let Some(payload) = first_payload(&payloads[end..])
        {
            (messages, bytes, end) = (messages + 1, bytes + payload.len(), end + payload.end);
            sizes.observe(payload.len());
        }
        let is_whole = end == payloads.len();
        (Self { sequence, messages, bytes, payloads, is_series }, sizes, is_whole)
    }

    /// Takes the payload of the first message, which there must be.
    pub(crate) fn next_payload(&mut self) -> Bytes {
        let payload = match self.is_series {
            true => next_payload(&mut self.payloads).expect("its messages were counted"),
            false => std::mem::take(&mut self.payloads),
        };
        self.sequence = self.sequence.wrapping_add(1);
        self.messages -= 1;
        self.bytes -= payload.len();
        payload
    }
}
