//! The write buffer of an MQTT connection.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::AsyncWrite;

/// Size from which a payload is shared between clients instead of copied. Below it, a copy is cheaper than an
/// extra write.
const SHARED_BYTES_MIN: usize = 8 * 1024;

/// Encoded packets that await writing. Holds no allocation while empty.
#[derive(Debug, Default)]
pub struct Outbox {
    /// Shared payloads, each preceded by the bytes that were buffered before it.
    ready: VecDeque<Bytes>,
    last: BytesMut,
    bytes: usize,
}

impl Outbox {
    /// Returns the number of buffered bytes.
    pub fn len(&self) -> usize {
        self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    pub(super) fn put(&mut self, bytes: &[u8]) {
        self.last.put_slice(bytes);
        self.bytes += bytes.len();
    }

    pub(super) fn put_payload(&mut self, payload: &Bytes) {
        if payload.len() < SHARED_BYTES_MIN {
            return self.put(payload);
        }
        self.ready.push_back(self.last.split().freeze());
        self.ready.push_back(payload.clone());
        self.bytes += payload.len();
    }

    /// Writes as much as the stream accepts. Returns `Ready` once everything is flushed.
    pub fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        stream: &mut (impl AsyncWrite + Unpin + ?Sized),
    ) -> Poll<io::Result<()>> {
        while self.bytes > 0 {
            let next = self.ready.front().map_or(&self.last[..], |front| &front[..]);
            let written = match next {
                [] => 0,
                next => match ready!(Pin::new(&mut *stream).poll_write(context, next))? {
                    0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                    written => written,
                },
            };
            self.written(written);
        }
        *self = Self::default();
        Pin::new(stream).poll_flush(context)
    }

    fn written(&mut self, written: usize) {
        self.bytes -= written;
        let Some(front) = self.ready.front_mut() else { return self.last.advance(written) };
        front.advance(written);
        if front.is_empty() {
            self.ready.pop_front();
        }
    }

    /// Removes and returns all buffered bytes.
    pub fn take(&mut self) -> BytesMut {
        let mut all = BytesMut::new();
        for chunk in std::mem::take(&mut self.ready) {
            all.extend_from_slice(&chunk);
        }
        all.extend_from_slice(&self.last);
        *self = Self::default();
        all
    }
}
