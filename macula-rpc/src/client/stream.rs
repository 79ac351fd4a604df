//! Streaming responses and streaming requests.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_core::Stream;
use macula_proto::erase::{FutureSlot, boxed};
use macula_proto::limits::PAYLOAD_BYTES_MAX;
use macula_transport::StreamTx;
use macula_transport::runtime::{anywhere, enter_if_none};
use tokio::sync::{Mutex, mpsc};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::client::limits::{CallLimits, Expiry};
use crate::client::responses::{Event, ResponseSource};
use crate::client::tracker::AttemptTracker;
use crate::metrics::CallRecord;
use crate::server::running::Running;
use crate::{CallError, Reply, message};

/// The streamed response of a call.
///
/// A slow reader applies backpressure to the handler, and dropping the stream stops the handler. The call's
/// deadline covers the whole response, not each part.
///
/// As a [`Stream`], it yields the parts, and ends before the [`reply`](Self::reply) or after an error.
#[must_use = "dropping it cancels the call"]
pub struct ResultStream {
    /// Shared with `waiting`.
    responses: Option<Arc<Mutex<Box<dyn ResponseSource>>>>,
    waiting: FutureSlot<Result<Event, CallError>>,
    /// The event that was received during provider selection.
    first: Option<Event>,
    limits: Arc<CallLimits>,
    tracker: AttemptTracker,
    record: CallRecord,
    end: Option<Result<Reply, CallError>>,
}

impl ResultStream {
    pub(crate) fn new(
        responses: Box<dyn ResponseSource>,
        first: Option<Event>,
        limits: CallLimits,
        tracker: AttemptTracker,
        record: CallRecord,
    ) -> Self {
        let responses = Some(Arc::new(Mutex::new(responses)));
        Self {
            responses,
            waiting: FutureSlot::empty(),
            first,
            limits: Arc::new(limits),
            tracker,
            record,
            end: None,
        }
    }

    /// Returns the next part of the response, or `None` once the handler has finished and its
    /// [`reply`](Self::reply) is available.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is dropped before it completes, no part is lost.
    ///
    /// # Errors
    /// Returns the call's error. Later calls return the same error.
    pub async fn next(&mut self) -> Result<Option<Reply>, CallError> {
        // The timer of an abandoned wait may belong to another runtime.
        self.waiting.clear();
        poll_fn(|cx| self.poll_part(cx)).await
    }

    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Reply>, CallError>> {
        let _runtime = enter_if_none();
        loop {
            let Some(responses) = &self.responses else {
                return Poll::Ready(match &self.end {
                    Some(Err(error)) => Err(error.clone()),
                    _ => Ok(None),
                });
            };
            let event = match self.first.take() {
                Some(event) => Ok(event),
                // Check the deadline here, because a stream that is always ready would starve the timer.
                None if self.limits.remaining().is_zero() => Err(self.limits.out_of_time()),
                None => ready!(self.waiting.poll(cx, || {
                    let responses = responses.clone();
                    let limits = self.limits.clone();
                    boxed(
                        async move { limits.within(async { Ok(responses.lock().await.next().await) }).await },
                    )
                })),
            };
            match event {
                Ok(Event::Accepted) => {}
                Ok(Event::Progress(part)) => return Poll::Ready(Ok(Some(part))),
                Ok(Event::Done { outcome, load, .. }) => {
                    self.tracker.answered(load);
                    let end = outcome.map_err(|ended| self.tracker.error(ended));
                    self.over(end);
                }
                Err(error) => self.over(Err(error)),
            }
        }
    }

    /// Waits for the handler's final reply, discarding any unread parts.
    ///
    /// # Errors
    /// Returns the call's error.
    pub async fn reply(mut self) -> Result<Reply, CallError> {
        while self.next().await?.is_some() {}
        match self.end.take() {
            Some(end) => end,
            None => Err(CallError::Cancelled { maybe_ran: true }),
        }
    }

    fn over(&mut self, end: Result<Reply, CallError>) {
        self.responses = None;
        self.waiting.clear();
        self.record.end(end.as_ref().err());
        self.end = Some(end);
    }
}

impl Stream for ResultStream {
    type Item = Result<Reply, CallError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.end.is_some() {
            return Poll::Ready(None);
        }
        self.poll_part(cx).map(Result::transpose)
    }
}

impl fmt::Debug for ResultStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ResultStream").field("end", &self.end).finish_non_exhaustive()
    }
}

/// Sends the parts of a streamed request. Dropping it before [`finish`](Self::finish) cancels the call.
#[must_use = "dropping it cancels the call"]
pub struct PartSender {
    parts: Box<dyn AnyParts>,
    expiry: Expiry,
    /// Set while a part may be partially sent, in which case no further part can follow.
    interrupted: bool,
}

impl PartSender {
    /// Creates the sender for a local handler, or returns `None` if the request is not streamed.
    pub(crate) fn to_local(running: &mut Running, limits: &CallLimits) -> Option<Self> {
        let parts = running.take_parts()?;
        let stopped = running.cancellation();
        let unfinished = stopped.clone().drop_guard();
        Some(Self::new(Box::new(LocalParts { parts, stopped, unfinished }), limits))
    }

    pub(crate) fn remote<Tx: StreamTx>(tx: Tx, limits: &CallLimits) -> Self {
        Self::new(Box::new(RemoteParts(tx)), limits)
    }

    fn new(parts: Box<dyn AnyParts>, limits: &CallLimits) -> Self {
        Self { parts, expiry: limits.expiry.clone(), interrupted: false }
    }

    /// Sends one part of at most 1 MiB.
    ///
    /// Waits if the handler is reading slowly, until the call's deadline or cancellation.
    ///
    /// # Cancel safety
    /// This method is not cancel safe. If it is dropped while waiting, the part may be half sent, and later calls fail
    /// with [`PartError::Over`]. In a `select!` loop, pin the future outside the loop.
    ///
    /// # Errors
    /// Returns [`PartError::TooLarge`] for an oversized part. After [`PartError::HandlerGone`] or
    /// [`PartError::Over`], the [`ResultStream`] reports the cause.
    pub async fn send(&mut self, part: impl Into<Bytes>) -> Result<(), PartError> {
        let part = part.into();
        if part.len() > PAYLOAD_BYTES_MAX {
            return Err(PartError::TooLarge { bytes: part.len(), bytes_max: PAYLOAD_BYTES_MAX });
        }
        // Check the deadline here, because a handler that is always ready would starve the timer.
        if self.interrupted || self.expiry.is_over() {
            return Err(PartError::Over);
        }
        self.interrupted = true;
        let Self { parts, expiry, .. } = self;
        let sending = async {
            tokio::select! {
                biased;
                sent = parts.send(part) => Some(sent),
                () = expiry.ends() => None,
            }
        };
        let sent = anywhere(sending).await.ok_or(PartError::Over)?;
        self.interrupted = false;
        sent
    }

    /// Signals the end of the request.
    pub fn finish(self) {
        if !self.interrupted {
            self.parts.finish();
        }
    }
}

impl fmt::Debug for PartSender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PartSender(..)")
    }
}

/// An error from sending a part of a streamed request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PartError {
    /// The part does not fit in a frame. Smaller parts can still be sent.
    #[error("a part of {bytes} bytes: at most {bytes_max} are allowed")]
    TooLarge {
        /// The part's size in bytes.
        bytes: usize,
        /// The limit in bytes.
        bytes_max: usize,
    },
    /// The handler has finished or stopped reading parts.
    #[error("the handler no longer accepts parts")]
    HandlerGone,
    /// The call timed out or was cancelled before the part was sent.
    #[error("the call is over")]
    Over,
}

type Sent<'a> = Pin<Box<dyn Future<Output = Result<(), PartError>> + Send + 'a>>;

/// The destination of request parts: a local handler or a stream.
trait AnyParts: Send {
    fn send(&mut self, part: Bytes) -> Sent<'_>;
    fn finish(self: Box<Self>);
}

struct LocalParts {
    parts: mpsc::Sender<Bytes>,
    /// Cancelled when the handler is stopped, which may be before its task has ended.
    stopped: CancellationToken,
    unfinished: DropGuard,
}

impl AnyParts for LocalParts {
    fn send(&mut self, part: Bytes) -> Sent<'_> {
        Box::pin(async {
            let sent = self.stopped.run_until_cancelled(self.parts.send(part)).await;
            sent.and_then(Result::ok).ok_or(PartError::HandlerGone)
        })
    }

    fn finish(self: Box<Self>) {
        self.unfinished.disarm();
    }
}

struct RemoteParts<Tx>(Tx);

impl<Tx: StreamTx> AnyParts for RemoteParts<Tx> {
    fn send(&mut self, part: Bytes) -> Sent<'_> {
        Box::pin(async {
            let frame = message::part_frame(part).map_err(|_| PartError::HandlerGone)?;
            self.0.send(frame).await.map_err(|_| PartError::HandlerGone)
        })
    }

    fn finish(mut self: Box<Self>) {
        // This fails only if the call has already ended.
        let _ = self.0.finish();
    }
}
