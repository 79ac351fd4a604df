//! The [`Handler`] trait and the [`Call`] that it receives.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use macula_proto::{Name, NodeId, Realm};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, WaitForCancellationFuture};

use crate::{HandlerError, Headers, Reply};

/// The future returned by a [`Handler`].
pub type HandlerFuture = Pin<Box<dyn Future<Output = Result<Reply, HandlerError>> + Send>>;

/// Serves the calls of one procedure. It is implemented for async functions and closures with a matching
/// signature.
///
/// Calls run concurrently up to the registration's limit. The future is dropped when the caller cancels or
/// the deadline passes. A panic is reported to the caller and affects only that call. A handler that blocks
/// its thread cannot be stopped, so move such work to `tokio::task::spawn_blocking` and check
/// [`Call::cancellation`] there.
///
/// A handler does not always get its own task. On a current-thread runtime, it runs inline in the task that
/// read the call until it first has to wait. Otherwise, calls that arrive together may share a task until
/// they have to wait, provided that the procedure's previous handler finished or yielded within 50 µs.
///
/// ```
/// use macula_rpc::{Call, Handler, HandlerError, Reply};
///
/// async fn echo(call: Call) -> Result<Reply, HandlerError> {
///     Ok(Reply::new(call.payload).content_type(call.content_type))
/// }
/// fn takes(_: impl Handler) {}
/// takes(echo);
/// takes(|call: Call| async move { Ok(call.payload.into()) });
/// ```
pub trait Handler: Send + Sync + 'static {
    /// Starts serving one call.
    fn handle(&self, call: Call) -> HandlerFuture;
}

impl<F, W> Handler for F
where
    F: Fn(Call) -> W + Send + Sync + 'static,
    W: Future<Output = Result<Reply, HandlerError>> + Send + 'static,
{
    fn handle(&self, call: Call) -> HandlerFuture {
        Box::pin(self(call))
    }
}

/// An incoming call, as passed to its handler.
#[derive(Debug)]
#[non_exhaustive]
pub struct Call {
    /// The procedure that was called.
    pub procedure: Name,
    /// The realm of the call.
    pub realm: Realm,
    /// The caller, authenticated by its certificate. For a local call, this is the local node.
    pub caller: NodeId,
    /// The user on whose behalf the caller acts, such as a gateway's client. Any node can name any user, so this is only
    /// as trustworthy as [`caller`](Self::caller).
    pub user: Option<Arc<str>>,
    /// The request payload.
    pub payload: Bytes,
    /// The payload's encoding.
    pub content_type: String,
    /// Application headers from the caller.
    pub headers: Headers,
    pub(crate) deadline: Instant,
    pub(crate) cancel: CancellationToken,
    /// `None` unless the response is streamed.
    pub(crate) progress: Option<mpsc::Sender<Reply>>,
    /// `None` unless the request is streamed.
    pub(crate) parts: Option<mpsc::Receiver<Bytes>>,
}

/// The error returned when the caller no longer accepts progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the caller is no longer receiving")]
pub struct CallerGone;

impl Call {
    /// Returns the time until the deadline, at which the handler is stopped.
    pub fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Waits until the caller cancels or disconnects, or the deadline passes.
    pub fn cancelled(&self) -> WaitForCancellationFuture<'_> {
        self.cancel.cancelled()
    }

    /// Returns the call's cancellation token, for work that runs outside the handler's future.
    pub fn cancellation(&self) -> CancellationToken {
        self.cancel.clone()
    }

    /// Returns whether the caller accepts progress. If not, [`progress`](Self::progress) discards its
    /// argument.
    pub const fn takes_progress(&self) -> bool {
        self.progress.is_some()
    }

    /// Sends one part of a streamed response, waiting if the caller is reading slowly.
    ///
    /// # Errors
    /// Returns [`CallerGone`] if the call has ended, in which case the handler is about to be stopped.
    pub async fn progress(&self, part: impl Into<Reply>) -> Result<(), CallerGone> {
        match &self.progress {
            Some(progress) => progress.send(part.into()).await.map_err(|_| CallerGone),
            None => Ok(()),
        }
    }

    /// Returns the next part of a streamed request, or `None` if the request is complete or not streamed.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is dropped before it completes, no part is lost.
    pub async fn next_part(&mut self) -> Option<Bytes> {
        self.parts.as_mut()?.recv().await
    }

    /// Detaches the request parts so that they can be read while progress is being sent. Returns `None` if
    /// the request is not streamed or the parts were already taken.
    pub fn take_parts(&mut self) -> Option<RequestParts> {
        self.parts.take().map(RequestParts)
    }
}

/// The parts of a streamed request, as a [`Stream`]. Dropping this signals that the handler accepts no more parts.
#[derive(Debug)]
pub struct RequestParts(mpsc::Receiver<Bytes>);

impl RequestParts {
    /// Returns the next part, or `None` once the request is complete.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is dropped before it completes, no part is lost.
    pub async fn next(&mut self) -> Option<Bytes> {
        self.0.recv().await
    }
}

impl Stream for RequestParts {
    type Item = Bytes;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        self.0.poll_recv(cx)
    }
}
