//! Buffered I/O between a client's stream and its [state machine](super::machine).

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use macula_http::Stream;
use macula_http::progress::Progress;
use macula_mqtt::codec::{Fault, Frame, Framer, Outbox};
use tokio::io::ReadBuf;
use tokio::time::Instant;

/// Room for the topic and properties. A packet is truncated if it exceeds the largest payload by more than this.
pub(super) const PACKET_OVERHEAD_BYTES: usize = 256 * 1024;

/// Maximum number of bytes per read.
const READ_BYTES: usize = 32 * 1024;

/// Write backlog at which incoming packets are no longer handled.
const OUT_BYTES_MAX: usize = 64 * 1024;

/// Number of bytes read ahead during a write backlog, so that a client's pings still count while it receives
/// a large message.
const READ_AHEAD_BYTES_MAX: usize = 16 * 1024;

/// The byte stream of an MQTT connection. Holds no buffers while idle.
pub(super) struct Transport {
    stream: Box<dyn Stream>,
    framer: Framer,
    pending: BytesMut,
    pub(super) out: Outbox,
    /// Whether output remains to be written or flushed.
    is_writing: bool,
    /// Whether all complete packets have been taken from `pending`.
    is_drained: bool,
    /// Whether read-ahead has reached the end of the stream. Earlier packets may still be unhandled.
    is_at_end: bool,
    progress: Progress,
}

impl Transport {
    pub(super) fn new(stream: Box<dyn Stream>, progress: Progress) -> Self {
        let framer = Framer::default();
        let pending = BytesMut::new();
        let out = Outbox::default();
        Self { stream, framer, pending, out, is_writing: false, is_drained: true, is_at_end: false, progress }
    }

    /// Returns the next complete packet, if there is one.
    pub(super) fn frame(&mut self, bytes_max: usize) -> Result<Option<Frame>, Fault> {
        let frame = self.framer.next(&mut self.pending, bytes_max);
        if self.pending.is_empty() {
            self.pending = BytesMut::new();
        }
        self.is_drained = matches!(frame, Ok(None));
        frame
    }

    /// Returns when the client last sent a byte.
    pub(super) fn last_read(&self) -> Instant {
        self.progress.last_read()
    }

    /// Returns whether [`Self::turn`] would read from the stream.
    pub(super) fn can_read(&self) -> bool {
        if self.has_room() {
            self.is_drained
        } else {
            !self.is_at_end && self.pending.len() < READ_AHEAD_BYTES_MAX
        }
    }

    /// Returns whether the write backlog is below its limit.
    pub(super) fn has_room(&self) -> bool {
        self.out.len() < OUT_BYTES_MAX
    }

    /// Writes pending output, and reads if `may_read` is set. Cancel-safe.
    ///
    /// Returns once bytes were read, all output was written, or there is room to handle packets that were
    /// read ahead.
    pub(super) fn turn(&mut self, may_read: bool) -> impl Future<Output = io::Result<()>> {
        poll_fn(move |context| {
            self.is_writing |= !self.out.is_empty();
            let has_written = self.is_writing && self.poll_write(context)?.is_ready();
            self.is_writing &= !has_written;
            let has_read = may_read && self.can_read() && self.poll_read(context)?.is_ready();
            let has_packets = may_read && self.has_room() && !self.is_drained;
            if has_read || has_written || has_packets { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
    }

    /// Returns `false` if the next packet is known to have a type other than `kind`.
    pub(super) fn may_begin_with(&self, kind: u8) -> bool {
        self.pending.first().is_none_or(|first| *first >> 4 == kind)
    }

    /// Writes and flushes all pending output.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        poll_fn(|context| self.out.poll_write(context, &mut *self.stream)).await
    }

    /// Discards the output if the client has closed the stream. Its last packets, such as a DISCONNECT that cancels its will,
    /// can still be read, and the end of the stream follows them.
    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match ready!(self.out.poll_write(context, &mut *self.stream)) {
            Err(error)
                if matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) =>
            {
                self.out = Outbox::default();
                Poll::Ready(Ok(()))
            }
            written => Poll::Ready(written),
        }
    }

    /// Reads into a stack buffer, so that an idle connection needs no heap buffer.
    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut room = [MaybeUninit::uninit(); READ_BYTES];
        let mut read = ReadBuf::uninit(&mut room);
        ready!(Pin::new(&mut *self.stream).poll_read(context, &mut read))?;
        if read.filled().is_empty() {
            self.is_at_end = true;
            return Poll::Ready(if self.has_room() {
                Err(io::ErrorKind::UnexpectedEof.into())
            } else {
                Ok(())
            });
        }
        self.pending.extend_from_slice(read.filled());
        self.is_drained = false;
        self.progress.record();
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use macula_mqtt::codec::{Reason, Version};
    use tokio::io::{AsyncWriteExt as _, copy, duplex, sink};

    use super::*;

    #[tokio::test]
    async fn last_packet_is_read_although_a_write_has_failed() {
        let (near, mut client) = duplex(1024);
        let mut transport = Transport::new(Box::new(near), Progress::default());
        client.write_all(b"\xe0\0").await.unwrap();
        drop(client);
        transport.out.refuse(Version::V5, Reason::ServerBusy, "any packet will do");
        transport.turn(true).await.unwrap();
        assert!(matches!(transport.frame(2), Ok(Some(_))));
        assert!(matches!(transport.frame(2), Ok(None)));
        assert!(transport.turn(true).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn reads_continue_during_write_backlog() {
        const IDLE: Duration = Duration::from_secs(60);
        let (near, mut client) = duplex(1024);
        let mut transport = Transport::new(Box::new(near), Progress::default());
        while transport.out.len() < 2 * OUT_BYTES_MAX {
            transport.out.refuse(Version::V5, Reason::ServerBusy, "any packet will do");
        }
        tokio::time::advance(IDLE).await;
        assert!(transport.turn(true).now_or_never().is_none());
        assert!(transport.can_read() && transport.last_read().elapsed() >= IDLE, "silence is noticed");

        client.write_all(b"\xc0\0").await.unwrap();
        client.shutdown().await.unwrap();
        assert!(matches!(transport.turn(true).now_or_never(), Some(Ok(()))));
        assert!(!transport.has_room() && transport.last_read().elapsed() < IDLE);

        tokio::spawn(async move { copy(&mut client, &mut sink()).await });
        while !transport.has_room() {
            transport.turn(true).await.unwrap();
        }
        assert!(
            matches!(transport.frame(2), Ok(Some(_))),
            "the ping is handled before the end of the stream"
        );
    }
}
