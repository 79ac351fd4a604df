//! One end of a forwarded connection, as a state machine without I/O.
//!
//! Each direction is a sequence of chunks, which an empty one ends. The sender keeps a chunk until the peer has consumed it,
//! so the connection can continue on another stream. That also bounds what the receiver buffers, which can therefore always
//! read its stream: a stalled connection takes nothing from the flow control window that it shares with messages.

use std::collections::VecDeque;

use bytes::Bytes;
use macula_proto::wire::Forward;

/// Maximum size of a chunk.
pub(super) const CHUNK_BYTES_MAX: usize = 32 * 1024;

/// Cost of the unconsumed chunks at which a sender waits.
const WINDOW_BYTES: usize = 512 * 1024;

/// Cost of a chunk beyond its length.
const CHUNK_OVERHEAD_BYTES: usize = 256;

/// The peer has exceeded the window, or has counted chunks that do not exist.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ProtocolViolation;

#[derive(Debug, Default)]
pub(super) struct Window {
    outgoing: Chunks,
    /// Number of chunks that the peer has, or that are on their way on the current stream.
    sent: u64,
    incoming: Chunks,
    /// Number of bytes of the first incoming chunk that have been read.
    read_bytes: usize,
    /// Cost of the consumed chunks of which the peer has not been told.
    unreported_cost: usize,
}

/// The unconsumed chunks of one direction.
#[derive(Debug, Default)]
struct Chunks {
    queue: VecDeque<Bytes>,
    cost: usize,
    consumed: u64,
    total_bytes: u64,
    has_ended: bool,
}

impl Window {
    pub(super) const fn has_room(&self) -> bool {
        self.outgoing.cost < WINDOW_BYTES
    }

    pub(super) const fn is_shut_down(&self) -> bool {
        self.outgoing.has_ended
    }

    /// Queues a chunk, unless this direction has ended. Only the empty one needs no [room](Self::has_room).
    pub(super) fn write(&mut self, chunk: Bytes) {
        self.outgoing.push(chunk);
    }

    /// Returns up to `bytes_max` bytes, which are empty at the end, or `None` if more have yet to arrive.
    pub(super) fn read(&mut self, bytes_max: usize) -> Option<Bytes> {
        let chunk = self.incoming.queue.front()?;
        let bytes = chunk.slice(self.read_bytes..chunk.len().min(self.read_bytes + bytes_max));
        self.read_bytes += bytes.len();
        if self.read_bytes == chunk.len() && !chunk.is_empty() {
            self.read_bytes = 0;
            self.unreported_cost += self.incoming.pop();
        }
        Some(bytes)
    }

    pub(super) const fn must_report(&self) -> bool {
        self.unreported_cost >= WINDOW_BYTES / 4
    }

    /// Returns the header and the payload of the next frame to send.
    pub(super) fn next_frame(&mut self) -> Option<(Forward, Bytes)> {
        let chunk = self.outgoing.queue.get((self.sent - self.outgoing.consumed) as usize).cloned();
        if chunk.is_none() && !self.must_report() {
            return None;
        }
        self.sent += u64::from(chunk.is_some());
        self.unreported_cost = 0;
        let is_end = chunk.as_ref().is_some_and(Bytes::is_empty);
        Some((
            Forward { consumed: self.incoming.consumed, is_end, ..Forward::default() },
            chunk.unwrap_or_default(),
        ))
    }

    pub(super) fn on_frame(&mut self, header: &Forward, payload: Bytes) -> Result<(), ProtocolViolation> {
        let bytes_max = if self.incoming.cost < WINDOW_BYTES { CHUNK_BYTES_MAX } else { 0 };
        if header.consumed > self.sent || payload.len() > bytes_max {
            return Err(ProtocolViolation);
        }
        while self.outgoing.consumed < header.consumed {
            self.outgoing.pop();
        }
        if header.is_end || !payload.is_empty() {
            self.incoming.push(payload);
        }
        Ok(())
    }

    /// Returns the header of the first frame on a new stream.
    pub(super) fn greeting(&self) -> Forward {
        Forward { received: self.incoming.count(), consumed: self.incoming.consumed, ..Forward::default() }
    }

    /// Continues after the chunks that the peer has, according to its [greeting](Self::greeting).
    pub(super) fn on_greeting(&mut self, greeting: &Forward) -> Result<(), ProtocolViolation> {
        if !(self.outgoing.consumed..=self.outgoing.count()).contains(&greeting.received) {
            return Err(ProtocolViolation);
        }
        self.sent = greeting.received;
        self.on_frame(greeting, Bytes::new())
    }

    pub(super) const fn has_peer_ended(&self) -> bool {
        self.incoming.has_ended
    }

    /// Returns whether the peer has ended its direction, and this side is free to send.
    pub(super) const fn is_awaited(&self) -> bool {
        self.incoming.has_ended && self.has_room()
    }

    pub(super) const fn written_bytes(&self) -> u64 {
        self.outgoing.total_bytes
    }

    pub(super) const fn received_bytes(&self) -> u64 {
        self.incoming.total_bytes
    }
}

impl Chunks {
    fn push(&mut self, chunk: Bytes) {
        if !self.has_ended {
            self.has_ended = chunk.is_empty();
            self.cost += chunk.len() + CHUNK_OVERHEAD_BYTES;
            self.total_bytes += chunk.len() as u64;
            self.queue.push_back(chunk);
        }
    }

    /// Consumes the first chunk, and returns its cost.
    fn pop(&mut self) -> usize {
        let cost = self.queue.pop_front().map_or(0, |chunk| chunk.len() + CHUNK_OVERHEAD_BYTES);
        self.cost -= cost;
        self.consumed += 1;
        cost
    }

    fn count(&self) -> u64 {
        self.consumed + self.queue.len() as u64
    }
}

#[cfg(test)]
#[path = "window_test.rs"]
mod tests;
