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
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn bytes_arrive_once_and_in_order_although_streams_are_lost() {
        let data = Bytes::from_iter((0..4 * WINDOW_BYTES).map(|at| (at % 251) as u8));
        for seed in 0..50 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut ends = [Window::default(), Window::default()];
            let mut in_flight = [VecDeque::new(), VecDeque::new()];
            let mut unwritten = [data.clone(), data.slice(..1_000)];
            let mut read = [Vec::new(), Vec::new()];
            for _ in 0..10_000 {
                let at = rng.random_range(0..2);
                let bytes = rng.random_range(1..=CHUNK_BYTES_MAX);
                match rng.random_range(0..81) {
                    0..20 if ends[at].has_room() => {
                        ends[at].write(unwritten[at].split_to(bytes.min(unwritten[at].len())));
                    }
                    0..40 => in_flight[1 - at].extend(ends[at].next_frame()),
                    40..60 => read[at].extend_from_slice(&ends[at].read(bytes).unwrap_or_default()),
                    60..80 => {
                        if let Some((header, payload)) = in_flight[at].pop_front() {
                            ends[at].on_frame(&header, payload).unwrap();
                        }
                    }
                    _ => {
                        in_flight = Default::default();
                        for at in [0, 1] {
                            let greeting = ends[1 - at].greeting();
                            ends[at].on_greeting(&greeting).unwrap();
                        }
                    }
                }
            }
            assert!(read[1] == data && read[0] == data[..1_000], "seed {seed}");
            assert_eq!(ends.map(|mut end| end.read(1)), [Some(Bytes::new()), Some(Bytes::new())]);
        }
    }

    #[test]
    fn a_peer_cannot_exceed_the_window_or_invent_chunks() {
        let mut end = Window::default();
        assert!(end.on_frame(&Forward { consumed: 1, ..Forward::default() }, Bytes::new()).is_err());
        assert!(end.on_greeting(&Forward { received: 1, ..Forward::default() }).is_err());
        let chunk = Bytes::from(vec![0; CHUNK_BYTES_MAX]);
        let accepted = (0..100).filter(|_| end.on_frame(&Forward::default(), chunk.clone()).is_ok()).count();
        assert_eq!(accepted, WINDOW_BYTES / CHUNK_BYTES_MAX);
    }
}
