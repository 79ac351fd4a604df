//! Reads a program's output from a pipe that other processes may keep open.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::sys::program::{Pipe, unread_bytes};

/// A program's output, which ends at EOF or after the bytes that were buffered when the program exited. EOF
/// alone is not enough, because a background service started by the program inherits the pipe.
pub(super) struct ProgramOutput<P> {
    pipe: P,
    ended: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Number of bytes left to read, set when the program exits.
    left: Option<usize>,
}

impl<P> ProgramOutput<P> {
    /// Wraps `pipe`. The caller cancels `ended` when the program exits.
    pub(super) fn new(pipe: P, ended: &CancellationToken) -> Self {
        Self { pipe, ended: Box::pin(ended.clone().cancelled_owned()), left: None }
    }
}

impl<P: AsyncRead + Pipe + Unpin> AsyncRead for ProgramOutput<P> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.left.is_none() && this.ended.as_mut().poll(context).is_ready() {
            this.left = Some(unread_bytes(&this.pipe)?);
        }
        let Some(left) = this.left else { return Pin::new(&mut this.pipe).poll_read(context, buffer) };
        let room = left.min(buffer.remaining());
        if room == 0 {
            return Poll::Ready(Ok(()));
        }
        let mut last = ReadBuf::new(buffer.initialize_unfilled_to(room));
        ready!(Pin::new(&mut this.pipe).poll_read(context, &mut last))?;
        let read = last.filled().len();
        buffer.advance(read);
        // A read of zero bytes means EOF.
        this.left = Some(if read == 0 { 0 } else { left - read });
        Poll::Ready(Ok(()))
    }
}

#[cfg(all(test, unix))]
#[path = "program_output_test.rs"]
mod tests;
