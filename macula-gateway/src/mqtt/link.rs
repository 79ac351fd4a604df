//! The bytes between a client and its [machine](super::machine).

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::BytesMut;
use tokio::io::ReadBuf;

use super::codec::{Fault, Frame, Framer, Outbox};
use crate::listen::Stream;
use crate::progress::Progress;

/// Longest packet that is read as a whole: a payload of 1 MiB, with topic and properties.
pub(super) const PACKET_BYTES_MAX: usize = macula::PAYLOAD_BYTES_MAX + 256 * 1024;

/// How much is read at once, in bytes.
const READ_BYTES: usize = 32 * 1024;

/// While more bytes than this wait to be written to a client, none of its packets is handled.
const OUT_BYTES_MAX: usize = 64 * 1024;

/// How much is read meanwhile, so that the pings of a client count while it receives a large message.
const READ_AHEAD_BYTES_MAX: usize = 16 * 1024;

/// A client's connection. While nothing is under way, it has no buffers.
pub(super) struct Link {
    stream: Box<dyn Stream>,
    framer: Framer,
    pending: BytesMut,
    pub(super) out: Outbox,
    /// Something is not written yet, or not flushed.
    is_writing: bool,
    /// All packets have been taken that have come as a whole.
    is_drained: bool,
    /// Reading ahead has reached the end of the stream. The packets before it are still to be handled.
    is_at_end: bool,
    progress: Progress,
}

impl Link {
    pub(super) fn new(stream: Box<dyn Stream>, progress: Progress) -> Self {
        let framer = Framer::default();
        let pending = BytesMut::new();
        let out = Outbox::default();
        Self { stream, framer, pending, out, is_writing: false, is_drained: true, is_at_end: false, progress }
    }

    /// The next packet that has come as a whole.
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
        self.progress.last_read().into_std()
    }

    /// Whether [`Self::turn`] would notice further bytes of the client.
    pub(super) fn can_read(&self) -> bool {
        if self.has_room() {
            self.is_drained
        } else {
            !self.is_at_end && self.pending.len() < READ_AHEAD_BYTES_MAX
        }
    }

    /// Whether more may be written.
    pub(super) fn has_room(&self) -> bool {
        self.out.len() < OUT_BYTES_MAX
    }

    /// Writes what waits, and reads if `may_read`. Returns once something is read, all is written, or there is room to handle packets
    /// that were read ahead. Cancel-safe.
    pub(super) async fn turn(&mut self, may_read: bool) -> io::Result<()> {
        poll_fn(|context| {
            self.is_writing |= !self.out.is_empty();
            let has_written = self.is_writing && self.out.poll_write(context, &mut *self.stream)?.is_ready();
            self.is_writing &= !has_written;
            let has_read = may_read && self.can_read() && self.poll_read(context)?.is_ready();
            let has_packets = may_read && self.has_room() && !self.is_drained;
            if has_read || has_written || has_packets { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
        .await
    }

    /// Whether the next packet begins with this byte, as far as is known.
    pub(super) fn may_begin_with(&self, first: u8) -> bool {
        self.pending.first().is_none_or(|found| *found == first)
    }

    /// Writes all that waits.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        poll_fn(|context| self.out.poll_write(context, &mut *self.stream)).await
    }

    /// Reads by way of the stack, so that a silent client has no buffer.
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
    use tokio::io::{AsyncWriteExt as _, copy, duplex, sink};

    use super::super::codec::{Reason, Version};
    use super::*;

    #[tokio::test]
    async fn a_client_is_heard_while_it_receives_slowly() {
        const IDLE: Duration = Duration::from_secs(60);
        let (near, mut client) = duplex(1024);
        let progress = Progress::default();
        let mut link = Link::new(Box::new(near), progress.clone());
        while link.out.len() < 2 * OUT_BYTES_MAX {
            link.out.refuse(Version::V5, Reason::ServerBusy, "any packet will do");
        }
        progress.backdate(IDLE);
        assert!(link.turn(true).now_or_never().is_none());
        assert!(link.can_read() && link.last_read().elapsed() >= IDLE, "silence is noticed");

        client.write_all(b"\xc0\0").await.unwrap();
        client.shutdown().await.unwrap();
        assert!(matches!(link.turn(true).now_or_never(), Some(Ok(()))));
        assert!(!link.has_room() && link.last_read().elapsed() < IDLE);

        tokio::spawn(async move { copy(&mut client, &mut sink()).await });
        while !link.has_room() {
            link.turn(true).await.unwrap();
        }
        assert!(matches!(link.frame(2), Ok(Some(_))), "the ping is handled before the end of the stream");
    }
}
