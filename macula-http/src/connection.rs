//! Serves HTTP/1 on one connection and detects client disconnects.
//!
//! A fully received request is processed even if the client has closed the connection, and a client that
//! closed only its sending side (`nc -N`, socat) still gets the response. RPC calls and streaming responses,
//! however, must end when the client disconnects.
//!
//! TCP reports both a half-close and a full close as end of file (EOF), and only a write can tell them apart.
//! After EOF, the connection is therefore probed with bytes that do not change the response: padding in a
//! streaming response, or the first bytes of the upcoming status line.

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::{StatusCode, Version};
use axum::response::{IntoResponse as _, Response};
use hyper::body::{Body as HttpBody, Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use crate::failure::Failure;
use crate::stream::{SHUTDOWN_GRACE, Stream};

/// Window after the start of a call in which an EOF is taken to mean that the client half-closed the
/// connection right after sending its request.
const EARLY_EOF_WINDOW: Duration = Duration::from_millis(250);

/// Delay before probing a client that half-closed the connection right after its request. Probes split the
/// status line, which simple clients cannot handle, so this delay is longer than the default call timeout.
const CALL_GRACE: Duration = Duration::from_secs(6);

/// Bounds of the interval between probes, which doubles each time.
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(10);
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// Number of probes sent after EOF before a streaming response continues with real data. This avoids losing a
/// message by writing it to a closed connection.
const PROBES_BEFORE_DATA: usize = 3;

/// Common prefix of all HTTP/1 responses.
const STATUS_LINE_START: &[u8] = b"HTTP/1.";

/// Maximum number of bytes that are read ahead while looking for the end of file.
const READ_AHEAD_BYTES_MAX: usize = 4_096;

/// Serves HTTP on a connection that was not accepted by a [`Port`](crate::Port), such as a Unix socket
/// connection.
///
/// Runs until the client disconnects or `stop` is cancelled. `extension` is inserted into every request.
pub async fn serve_local<E: Clone + Send + Sync + 'static>(
    stream: Box<dyn Stream>,
    extension: E,
    router: Router,
    stop: CancellationToken,
) {
    let mut http = http1::Builder::new();
    http.header_read_timeout(None);
    let prepare = move |request: &mut Request<Incoming>| {
        request.extensions_mut().insert(extension.clone());
        Ok(())
    };
    serve(http, stream, prepare, router, stop, Arc::default()).await;
}

/// Serves requests until the client disconnects, or until `stop` is cancelled and the current response is
/// complete. `prepare` runs on each request before routing.
///
/// Sets `resets_on_close` while only a reset could tell the client that a response is incomplete.
pub(crate) async fn serve(
    mut http: http1::Builder,
    stream: Box<dyn Stream>,
    prepare: impl Fn(&mut Request<Incoming>) -> Result<(), Failure> + Send + 'static,
    router: Router,
    stop: CancellationToken,
    resets_on_close: Arc<AtomicBool>,
) {
    let connection = Connection::new(stream, resets_on_close);
    let shared = connection.clone();
    let service = service_fn(move |mut request: Request<Incoming>| {
        shared.0.io.lock().is_unframed = request.version() == Version::HTTP_10;
        let prepared = prepare(&mut request);
        request.extensions_mut().insert(shared.clone());
        let connection = shared.clone();
        let router = router.clone();
        async move {
            let response = match prepared {
                Ok(()) => router.oneshot(request).await?,
                Err(failure) => failure.into_response(),
            };
            Ok::<_, Infallible>(connection.begin_response(response))
        }
    });
    let io = TokioIo::new(connection.clone());
    let mut served = pin!(http.half_close(true).serve_connection(io, service).with_upgrades());
    tokio::select! {
        // Poll hyper first, so that a probe never overtakes a response.
        biased;
        _ = served.as_mut() => {}
        () = connection.client_gone() => {}
        () = stop.cancelled() => {
            served.as_mut().graceful_shutdown();
            let _ = timeout(SHUTDOWN_GRACE, served).await;
        }
    }
    connection.enter(Phase::Upgraded);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Requests run to completion even if the client disconnects.
    Requests,
    /// The handler is cancelled if the client disconnects.
    Call,
    /// A response of unknown length is being sent.
    Streaming,
    /// The connection was closed or upgraded to another protocol.
    Upgraded,
}

/// A client's byte stream, shared between hyper and the disconnect detection.
#[derive(Clone)]
pub(crate) struct Connection(Arc<Shared>);

struct Shared {
    io: Mutex<Io>,
    phase: watch::Sender<Phase>,
    resets_on_close: Arc<AtomicBool>,
}

struct Io {
    stream: Box<dyn Stream>,
    /// Bytes of the next request that hyper has not read yet.
    read_ahead: Vec<u8>,
    /// Number of bytes of the next response that were already sent as probes.
    sent_ahead: usize,
    /// Whether all earlier responses have been written.
    is_flushed: bool,
    /// Whether the next frame of the streaming response is padding.
    is_probe_due: bool,
    /// Whether the streaming response withholds data and sends only padding.
    is_data_held: bool,
    /// Whether the next write is the response to an upgrade.
    is_upgrade_due: bool,
    /// Whether the end of the connection marks the end of a streaming response, as in HTTP/1.0.
    is_unframed: bool,
}

impl Connection {
    fn new(stream: Box<dyn Stream>, resets_on_close: Arc<AtomicBool>) -> Self {
        let io = Io {
            stream,
            read_ahead: Vec::new(),
            sent_ahead: 0,
            is_flushed: true,
            is_probe_due: false,
            is_data_held: false,
            is_upgrade_due: false,
            is_unframed: false,
        };
        Self(Arc::new(Shared {
            io: Mutex::new(io),
            phase: watch::Sender::new(Phase::Requests),
            resets_on_close,
        }))
    }

    /// Marks the current handler for cancellation if the client disconnects.
    pub(crate) fn begin_call(&self) {
        self.enter(Phase::Call);
    }

    fn enter(&self, phase: Phase) {
        self.0.phase.send_if_modified(|current| std::mem::replace(current, phase) != phase);
    }

    fn begin_response(&self, response: Response) -> Response {
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            self.0.io.lock().is_upgrade_due = true;
        }
        if response.body().size_hint().exact().is_some() {
            self.enter(Phase::Requests);
            return response;
        }
        // Pad server-sent events with an empty comment, and JSON streams with whitespace.
        let content_type = response.headers().get("content-type");
        let padding = if content_type.is_some_and(|kind| kind == "text/event-stream") { ":\n" } else { " " };
        self.enter(Phase::Streaming);
        response.map(|body| Body::new(ProbedBody { body, padding, connection: self.clone() }))
    }

    /// Resolves when the client disconnects during a call or a streaming response.
    async fn client_gone(&self) {
        let mut phases = self.0.phase.subscribe();
        loop {
            let phase = *phases.borrow_and_update();
            let gone = async {
                match phase {
                    Phase::Call => self.watch_call().await,
                    Phase::Streaming => self.watch_stream().await,
                    Phase::Requests | Phase::Upgraded => pending().await,
                }
            };
            tokio::select! {
                biased;
                _ = phases.changed() => {}
                _ = gone => return,
            }
        }
    }

    async fn watch_call(&self) -> io::Result<Infallible> {
        sleep(EARLY_EOF_WINDOW).await;
        let is_early = timeout(Duration::ZERO, self.end_of_file()).await.is_ok();
        self.end_of_file().await;
        let began = Instant::now();
        while is_early && began.elapsed() < CALL_GRACE {
            poll_fn(|context| self.poll_probe_call(context, false)).await?;
            sleep(EARLY_EOF_WINDOW).await;
        }
        let mut interval = PROBE_INTERVAL_MIN;
        loop {
            poll_fn(|context| self.poll_probe_call(context, true)).await?;
            sleep(interval).await;
            interval = PROBE_INTERVAL_MAX.min(interval * 2);
        }
    }

    /// Probes the connection during a call, and fails if it is closed. The probe is the next byte of the
    /// status line if `may_send` is set, and an empty write otherwise.
    fn poll_probe_call(&self, context: &mut Context<'_>, may_send: bool) -> Poll<io::Result<()>> {
        let may_send = may_send && *self.0.phase.borrow() == Phase::Call;
        let mut io = self.0.io.lock();
        // Even an empty write fails on a closed Unix socket, and on a TCP connection that was reset.
        let next = STATUS_LINE_START.get(io.sent_ahead..=io.sent_ahead);
        let probe = next.filter(|_| may_send && io.is_flushed).unwrap_or_default();
        let written = ready!(Pin::new(&mut *io.stream).poll_write(context, probe))?;
        io.sent_ahead += written;
        Pin::new(&mut *io.stream).poll_flush(context)
    }

    /// Probes the connection after EOF during a streaming response. Never resolves, because hyper itself
    /// closes the connection when writing a probe fails.
    async fn watch_stream(&self) -> io::Result<Infallible> {
        self.end_of_file().await;
        let mut interval = PROBE_INTERVAL_MIN;
        let mut probes = 0;
        loop {
            probes += 1;
            {
                let mut io = self.0.io.lock();
                io.is_probe_due = true;
                io.is_data_held = probes <= PROBES_BEFORE_DATA;
            }
            // hyper runs in the same task, so yielding makes it poll the body and send the probe.
            tokio::task::yield_now().await;
            sleep(interval).await;
            interval = PROBE_INTERVAL_MAX.min(interval * 2);
        }
    }

    /// Resolves when nothing more can be read. Cancel-safe.
    async fn end_of_file(&self) {
        poll_fn(|context| {
            let mut io = self.0.io.lock();
            while io.read_ahead.len() < READ_AHEAD_BYTES_MAX {
                let mut bytes = [0; 256];
                let mut read = ReadBuf::new(&mut bytes);
                let result = ready!(Pin::new(&mut *io.stream).poll_read(context, &mut read));
                // TLS reports an end of file without `close_notify` as an error.
                if result.is_err() || read.filled().is_empty() {
                    return Poll::Ready(());
                }
                io.read_ahead.extend_from_slice(read.filled());
            }
            Poll::Pending
        })
        .await;
    }

    /// Suppresses write errors between requests, so that requests which the client pipelined before
    /// disconnecting still run.
    fn unless_between_requests<T>(&self, error: io::Error, success: T) -> io::Result<T> {
        if *self.0.phase.borrow() == Phase::Requests { Ok(success) } else { Err(error) }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut io = self.0.io.lock();
        if io.read_ahead.is_empty() {
            return Pin::new(&mut *io.stream).poll_read(context, into);
        }
        let count = io.read_ahead.len().min(into.remaining());
        into.put_slice(io.read_ahead.drain(..count).as_slice());
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = || parts.iter().map(|part| part.len()).sum::<usize>();
        let mut io = self.0.io.lock();
        io.is_flushed = false;
        if io.sent_ahead > 0 {
            let skipped = io.sent_ahead.min(length());
            io.sent_ahead -= skipped;
            return Poll::Ready(Ok(skipped));
        }
        let head = parts.first().filter(|_| io.is_upgrade_due).and_then(|head| respell_upgrade(head));
        let stream = Pin::new(&mut *io.stream);
        let written = ready!(match head {
            Some(head) => stream.poll_write(context, &head),
            None => stream.poll_write_vectored(context, parts),
        });
        io.is_upgrade_due = false;
        Poll::Ready(written.or_else(|error| self.unless_between_requests(error, length())))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.io.lock().stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut io = self.0.io.lock();
        let flushed = ready!(Pin::new(&mut *io.stream).poll_flush(context));
        io.is_flushed = true;
        Poll::Ready(flushed.or_else(|error| self.unless_between_requests(error, ())))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.io.lock().stream).poll_shutdown(context)
    }
}

/// Returns a copy of an upgrade's response that spells the subprotocol header as RFC 6455 does, if it has one.
///
/// Python's `gql` finds the header in no other spelling, and hyper can only write lower case or `Sec-Websocket-…`.
fn respell_upgrade(head: &[u8]) -> Option<Vec<u8>> {
    const NAME: &[u8] = b"\r\nSec-WebSocket-Protocol:";
    if !head.starts_with(b"HTTP/1.1 101 ") {
        return None;
    }
    let start = head.windows(NAME.len()).position(|window| window.eq_ignore_ascii_case(NAME))?;
    Some([&head[..start], NAME, &head[start + NAME.len()..]].concat())
}

/// A streaming response that sends padding when its connection is probed.
struct ProbedBody {
    body: Body,
    padding: &'static str,
    connection: Connection,
}

impl HttpBody for ProbedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        {
            let mut io = self.connection.0.io.lock();
            if std::mem::take(&mut io.is_probe_due) {
                return Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(self.padding.as_bytes())))));
            }
            if io.is_data_held {
                return Poll::Pending;
            }
        }
        let frame = Pin::new(&mut self.body).poll_frame(context);
        let Shared { io, resets_on_close, .. } = &*self.connection.0;
        resets_on_close.store(io.lock().is_unframed && !matches!(frame, Poll::Ready(None)), Relaxed);
        frame
    }
}

impl Drop for ProbedBody {
    fn drop(&mut self) {
        self.connection.0.io.lock().is_probe_due = false;
        self.connection.enter(Phase::Requests);
    }
}

#[cfg(test)]
#[path = "connection_test.rs"]
mod tests;
