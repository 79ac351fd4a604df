//! Byte-level liveness tracking, so that a peer in the middle of a large message does not appear idle.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, timeout_at};

use crate::stream::Stream;

/// The time at which bytes last arrived on a connection. Clones share it.
#[derive(Clone, Debug)]
pub struct Progress(Arc<Mutex<Instant>>);

impl Default for Progress {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }
}

impl Progress {
    /// Returns a stream whose reads count as progress.
    pub fn watch(&self, stream: Box<dyn Stream>) -> Box<dyn Stream> {
        let progress = self.clone();
        observe(stream, move |_| {
            progress.record();
            Ok(())
        })
    }

    /// Records that bytes arrived just now.
    pub fn record(&self) {
        *self.0.lock() = Instant::now();
    }

    /// Returns the time at which bytes last arrived.
    pub fn last_read(&self) -> Instant {
        *self.0.lock()
    }

    /// Waits for `read`, however long it takes. Returns `None` once no byte has arrived for `idle_timeout`.
    pub async fn unless_idle<T>(&self, idle_timeout: Duration, read: impl Future<Output = T>) -> Option<T> {
        let mut read = pin!(read);
        loop {
            let last_read = self.last_read();
            match timeout_at(last_read + idle_timeout, &mut read).await {
                Ok(output) => return Some(output),
                Err(_) if self.last_read() == last_read => return None,
                Err(_) => {}
            }
        }
    }
}

/// Wraps `stream` to call `on_read` with the size of each non-empty read. An error from `on_read` fails the
/// read.
pub fn observe(
    stream: Box<dyn Stream>,
    on_read: impl Fn(usize) -> io::Result<()> + Send + Unpin + 'static,
) -> Box<dyn Stream> {
    Box::new(Observed { stream, on_read })
}

struct Observed<F> {
    stream: Box<dyn Stream>,
    on_read: F,
}

impl<F: Fn(usize) -> io::Result<()> + Unpin> AsyncRead for Observed<F> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        ready!(Pin::new(&mut *self.stream).poll_read(context, into))?;
        Poll::Ready(match into.filled().len() - before {
            0 => Ok(()),
            bytes => (self.on_read)(bytes),
        })
    }
}

impl<F: Unpin> AsyncWrite for Observed<F> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_shutdown(context)
    }
}
