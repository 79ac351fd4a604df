//! A byte stream that continues on a new stream of the transport when its path changes.

mod copy;
mod window;

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use macula_proto::wire::Forward;
use macula_proto::{Frame, FrameKind};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

pub use self::copy::copy_both_ways;
use self::window::{CHUNK_BYTES_MAX, Window};
use crate::{AnyRx, AnyTx, StreamRx as _, StreamTx as _};

/// Time for which a connection without a stream waits for the next one.
#[doc(hidden)]
pub const RESUME_TIMEOUT: Duration = Duration::from_secs(120);

/// The reason of a regular close. Peers compare it, so it is part of the protocol.
const REGULAR_CLOSE: &str = "the other side has closed the connection";

/// Time in which a service can read the last bytes of a caller that is gone.
const LINGER: Duration = Duration::from_secs(30);

/// Silence after which a half-closed connection ends. TCP does not tell whether its client is still listening.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(300);

/// Size below which a received chunk is copied, so that it does not keep a larger buffer alive.
const COPY_BYTES_MAX: usize = CHUNK_BYTES_MAX / 4;

/// A connection to a TCP service of another node.
///
/// It survives changes of the path, and outages of up to two minutes. Writes wait while the other side has yet to read 512 KiB.
/// `shutdown` ends only the sending direction. Dropping the stream ends both, after the written bytes have been sent.
/// If those are incomplete, use [`abort`](Self::abort) instead.
///
/// A connection that fails returns [`ErrorKind::ConnectionAborted`] with the cause, and never a premature end.
#[derive(Debug)]
pub struct ServiceStream(Arc<Pipe>);

/// The network's end of a [`ServiceStream`]. Dropping it aborts the connection.
#[doc(hidden)]
pub struct Carrier(Arc<Pipe>);

macula_proto::opaque_debug!(Carrier);

/// A stream of the transport, with the header of the peer's first frame.
#[doc(hidden)]
pub struct Leg {
    pub tx: AnyTx,
    pub rx: AnyRx,
    pub greeting: Forward,
}

macula_proto::opaque_debug!(Leg);

#[derive(Debug, Default)]
struct Pipe {
    state: Mutex<PipeState>,
    has_frames: Notify,
    /// Cancelled when the state gets its `failure`.
    failed: CancellationToken,
}

#[derive(Debug, Default)]
struct PipeState {
    window: Window,
    /// The reason to tell the peer after the last chunk, once the user has left.
    closed_here: Option<String>,
    /// The reason why nothing more will arrive or be sent.
    failure: Option<String>,
    has_read_end: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

#[doc(hidden)]
pub fn pair() -> (ServiceStream, Carrier) {
    let pipe = Arc::<Pipe>::default();
    (ServiceStream(pipe.clone()), Carrier(pipe))
}

#[doc(hidden)]
pub fn frame(header: &Forward, payload: Bytes) -> Frame {
    Frame::new(FrameKind::FORWARD, header, payload)
        .expect("names, reasons and chunks are far below the limits")
}

impl ServiceStream {
    /// Returns the number of bytes that have been written.
    pub fn written_bytes(&self) -> u64 {
        self.0.state.lock().window.written_bytes()
    }

    /// Returns the number of bytes that have arrived.
    pub fn received_bytes(&self) -> u64 {
        self.0.state.lock().window.received_bytes()
    }

    /// Waits until the site has closed the connection, which it does once both directions have ended.
    ///
    /// # Errors
    /// [`ErrorKind::ConnectionAborted`] if the site may not have passed all written bytes on to the service.
    pub fn closed(&self) -> impl Future<Output = io::Result<()>> + Send + use<> {
        let pipe = self.0.clone();
        async move {
            pipe.failed.cancelled().await;
            let state = pipe.state.lock();
            if state.is_closed_regularly() { Ok(()) } else { state.check() }
        }
    }

    /// Closes the connection without a regular end. The service gets a reset, and the site logs `reason`.
    pub fn abort(self, reason: &str) {
        self.0.close(reason);
    }

    /// Completes with a reason once the peer is gone, or has ended its direction and got nothing for a long time.
    #[doc(hidden)]
    pub fn abandoned(&self) -> impl Future<Output = String> + use<> {
        let pipe = self.0.clone();
        async move {
            let mut progress = (0, Instant::now());
            while timeout(LINGER, pipe.failed.cancelled()).await.is_err() {
                let window = &pipe.state.lock().window;
                if !window.is_awaited() || window.written_bytes() != progress.0 {
                    progress = (window.written_bytes(), Instant::now());
                } else if progress.1.elapsed() >= HALF_CLOSED_TIMEOUT {
                    return "the service has been silent since the caller's last byte".into();
                }
            }
            if pipe.state.lock().must_linger() {
                sleep(LINGER).await;
            }
            pipe.state.lock().failure.clone().unwrap_or_default()
        }
    }
}

impl AsyncRead for ServiceStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.0.state.lock();
        let Some(bytes) = state.window.read(buffer.remaining()) else {
            state.check()?;
            state.reader = Some(context.waker().clone());
            return Poll::Pending;
        };
        state.has_read_end |= bytes.is_empty() && buffer.remaining() > 0;
        buffer.put_slice(&bytes);
        while let Some(more) = state.window.read(buffer.remaining()).filter(|more| !more.is_empty()) {
            buffer.put_slice(&more);
        }
        if state.window.must_report() {
            self.0.has_frames.notify_one();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ServiceStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut state = self.0.state.lock();
        state.check()?;
        if state.window.is_shut_down() {
            return Poll::Ready(Err(ErrorKind::BrokenPipe.into()));
        }
        if !state.window.has_room() {
            state.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES_MAX)];
        if !chunk.is_empty() {
            state.window.write(Bytes::copy_from_slice(chunk));
            self.0.has_frames.notify_one();
        }
        Poll::Ready(Ok(chunk.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.state.lock();
        if !state.window.is_shut_down() && state.closed_here.is_some() {
            return Poll::Ready(state.check());
        }
        state.window.write(Bytes::new());
        self.0.has_frames.notify_one();
        Poll::Ready(Ok(()))
    }
}

impl Drop for ServiceStream {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        if state.closed_here.is_none() {
            state.window.write(Bytes::new());
            state.closed_here = Some(REGULAR_CLOSE.into());
        }
        self.0.has_frames.notify_one();
    }
}

impl Carrier {
    /// Returns the header of this side's first frame on a new stream.
    pub fn greeting(&self) -> Forward {
        self.0.state.lock().window.greeting()
    }

    /// Exchanges frames until the stream fails or both sides have closed. Cancel-safe, if the next call has a new stream.
    pub async fn carry(&self, Leg { tx, rx, greeting }: Leg) {
        // An invalid greeting may be an outdated one that has been overtaken.
        if self.0.state.lock().window.on_greeting(&greeting).is_ok() {
            self.0.state.lock().wake();
            let _ = tokio::try_join!(self.send(tx), self.receive(rx));
        }
    }

    /// Returns whether the connection needs no further stream.
    pub fn is_closed(&self) -> bool {
        self.0.state.lock().failure.is_some()
    }

    /// Aborts the connection, unless its user has closed it.
    pub fn abort(&self, reason: &str) {
        self.0.close(reason);
    }

    pub fn fail(&self, reason: &str) {
        let mut state = self.0.state.lock();
        state.failure.get_or_insert_with(|| printable(reason.as_bytes()));
        state.wake();
        self.0.failed.cancel();
        self.0.has_frames.notify_one();
    }

    async fn send(&self, mut tx: AnyTx) -> Result<(), ()> {
        loop {
            let next = self.0.state.lock().next_frame();
            let Some((header, payload)) = next else {
                self.0.has_frames.notified().await;
                continue;
            };
            tx.send(frame(&header, payload)).await.map_err(drop)?;
            if !header.closed.is_empty() {
                return tx.finish().map_err(drop);
            }
        }
    }

    async fn receive(&self, mut rx: AnyRx) -> Result<(), ()> {
        while !self.is_closed() {
            let frame = rx.recv().await.map_err(drop)?.ok_or(())?;
            let header: Forward = frame.header().map_err(drop)?;
            let payload = match frame.into_payload() {
                small if small.len() < COPY_BYTES_MAX => Bytes::copy_from_slice(&small),
                large => large,
            };
            let applied = self.0.state.lock().window.on_frame(&header, payload);
            match applied {
                Ok(()) if header.closed.is_empty() => self.0.state.lock().wake(),
                Ok(()) => self.fail(&header.closed),
                Err(_) => self.fail("one side has violated the protocol"),
            }
        }
        Ok(())
    }
}

impl Drop for Carrier {
    fn drop(&mut self) {
        self.fail("the connection between the nodes was lost");
    }
}

impl Pipe {
    fn close(&self, reason: &str) {
        let mut state = self.state.lock();
        // On the wire, an empty reason is no close.
        let reason = Some(printable(reason.as_bytes())).filter(|reason| !reason.is_empty());
        state.closed_here.get_or_insert_with(|| reason.unwrap_or_else(|| "aborted".into()));
        state.wake();
        self.has_frames.notify_one();
    }
}

impl PipeState {
    /// Returns the next frame. A side that learns of the peer's close confirms it with its own.
    fn next_frame(&mut self) -> Option<(Forward, Bytes)> {
        let close = |closed| (Forward { closed, ..Forward::default() }, Bytes::new());
        match &self.failure {
            Some(reason) => Some(close(format!("closed: {reason}"))),
            None => self.window.next_frame().or_else(|| self.closed_here.clone().map(close)),
        }
    }

    fn check(&self) -> io::Result<()> {
        let reason = self.closed_here.as_deref().or(self.failure.as_deref());
        reason.map_or(Ok(()), |reason| Err(io::Error::new(ErrorKind::ConnectionAborted, reason)))
    }

    fn is_closed_regularly(&self) -> bool {
        self.failure.as_deref() == Some(REGULAR_CLOSE)
    }

    /// Returns whether the user may still be passing on the complete data of a peer that is gone.
    fn must_linger(&self) -> bool {
        self.is_closed_regularly() || self.window.has_peer_ended() && !self.has_read_end
    }

    fn wake(&mut self) {
        [self.reader.take(), self.writer.take()].into_iter().flatten().for_each(Waker::wake);
    }
}

/// Maximum length of a peer's reason that is passed on.
const REASON_CHARS_MAX: usize = 512;

/// Makes a peer's text fit for one line of a message.
#[doc(hidden)]
pub fn printable(reason: &[u8]) -> String {
    let reason = String::from_utf8_lossy(reason);
    reason.chars().filter(|character| !character.is_control()).take(REASON_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_aborted_connection_lingers_only_for_complete_unread_data() {
        for (is_end, is_read, lingers) in [(false, false, false), (true, false, true), (true, true, false)] {
            let (mut stream, carrier) = pair();
            let header = Forward { is_end, ..Forward::default() };
            stream.0.state.lock().window.on_frame(&header, Bytes::new()).unwrap();
            if is_read {
                tokio::io::AsyncReadExt::read_u8(&mut stream).await.unwrap_err();
            }
            carrier.fail("gone");
            assert_eq!(timeout(LINGER / 2, stream.abandoned()).await.is_err(), lingers);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_half_closed_connection_ends_when_it_is_silent() {
        let (stream, _carrier) = pair();
        assert!(timeout(10 * HALF_CLOSED_TIMEOUT, stream.abandoned()).await.is_err());
        let end = Forward { is_end: true, ..Forward::default() };
        stream.0.state.lock().window.on_frame(&end, Bytes::new()).unwrap();
        assert!(timeout(2 * HALF_CLOSED_TIMEOUT, stream.abandoned()).await.is_ok());
    }
}
