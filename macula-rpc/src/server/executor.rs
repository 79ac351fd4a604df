//! Handler execution. Every call that runs on this node is a [`HandlerTask`], regardless of where it came
//! from and how its answer is sent.
//!
//! ```text
//!   Host::admit ──► Admitted ──► Work ──► handler ──► AnswerTo ──► a shared stream, or a `Running`
//! ```

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker, ready};

use macula_proto::limits::PAYLOAD_BYTES_MAX;
use macula_proto::report;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::client::request::check_headers;
use crate::server::handler::HandlerFuture;
use crate::server::host::Admitted;
use crate::server::registry::{Offer, Procedure};
use crate::{Call, HandlerError, Reply, RpcMetrics};

/// The recipient of a handler's result.
pub(crate) trait AnswerTo: Send + Unpin + 'static {
    /// Delivers the result. The handler has already been dropped and its slot released.
    fn answer(self, answer: Result<Reply, Failed>, offer: &Offer);
}

/// The reason why a started handler produced no reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failed {
    Handler(HandlerError),
    Panic(String),
    ReplyTooLarge(String),
    Deadline,
    Cancelled,
}

/// A future that runs a handler for one call. If it is dropped early, it reports the call as cancelled.
pub(crate) struct HandlerTask<A: AnswerTo> {
    step: Step,
    /// Start time of the handler, set only if it did not finish on the first poll.
    began: Option<Instant>,
    /// `None` once the call is answered.
    held: Option<(Admitted, A)>,
}

enum Step {
    Begins(Box<Call>),
    Runs(HandlerFuture),
    Over,
}

impl<A: AnswerTo> HandlerTask<A> {
    pub(crate) fn new(call: Call, admitted: Admitted, to: A) -> Self {
        Self { step: Step::Begins(Box::new(call)), began: None, held: Some((admitted, to)) }
    }

    /// Returns whether the handler is likely to finish or yield quickly.
    pub(crate) fn is_quick(&self) -> bool {
        self.held.as_ref().is_some_and(|(admitted, _)| admitted.offer.is_quick())
    }

    /// Returns the recipient of the result, or `None` once the call has been answered.
    pub(crate) fn responder(&mut self) -> Option<&mut A> {
        self.held.as_mut().map(|(_, to)| to)
    }

    /// Polls the handler once, and returns it if it is still pending.
    pub(crate) fn run_now(mut self) -> Option<Self> {
        let polled = Pin::new(&mut self).poll(&mut Context::from_waker(Waker::noop()));
        polled.is_pending().then_some(self)
    }

    fn poll_handler(&mut self, cx: &mut Context<'_>) -> Poll<Result<Reply, Failed>> {
        if let Step::Begins(_) = self.step
            && let Step::Begins(call) = std::mem::replace(&mut self.step, Step::Over)
            && let Some((admitted, _)) = &self.held
        {
            match guarded(|| admitted.offer.handler.handle(*call)) {
                Ok(handler) => self.step = Step::Runs(handler),
                Err(failed) => return Poll::Ready(Err(failed)),
            }
        }
        let Step::Runs(handler) = &mut self.step else { return Poll::Ready(Err(Failed::Cancelled)) };
        let answer = match guarded(|| handler.as_mut().poll(cx)) {
            Ok(Poll::Pending) => return Poll::Pending,
            Ok(Poll::Ready(answer)) => answer.map_err(Failed::from),
            Err(failed) => Err(failed),
        };
        Poll::Ready(self.drop_handler().and(answer))
    }

    fn drop_handler(&mut self) -> Result<(), Failed> {
        let handler = std::mem::replace(&mut self.step, Step::Over);
        guarded(|| drop(handler))
    }

    fn answer(&mut self, answer: Result<Reply, Failed>) {
        let Some((Admitted { offer, slot }, to)) = self.held.take() else { return };
        if let Some(began) = self.began {
            slot.metrics.handler_seconds.observe(began.elapsed());
        }
        let answer = answer.and_then(check_reply).inspect_err(|failed| failed.count(&offer, &slot.metrics));
        // Release the slot first, so that the caller's next call is not refused.
        drop(slot);
        to.answer(answer, &offer);
    }
}

impl<A: AnswerTo> Future for HandlerTask<A> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        let started = matches!(this.step, Step::Begins(_)).then(Instant::now);
        let polled = this.poll_handler(cx);
        if let (Some(started), Some((admitted, _))) = (started, &this.held) {
            let took = started.elapsed();
            admitted.offer.started_within(took);
            match polled.is_ready() {
                // Most calls finish on the first poll, so avoid reading the clock again.
                true => admitted.slot.metrics.handler_seconds.observe(took),
                false => this.began = Some(started),
            }
        }
        let answer = ready!(polled);
        this.answer(answer);
        Poll::Ready(())
    }
}

impl<A: AnswerTo> Drop for HandlerTask<A> {
    fn drop(&mut self) {
        if self.held.is_some() {
            // The call was abandoned, or the runtime is shutting down.
            let gone = self.drop_handler();
            self.answer(gone.and(Err(Failed::Cancelled)));
        }
    }
}

/// Catches a handler's panic so that it fails only that call.
fn guarded<R>(work: impl FnOnce() -> R) -> Result<R, Failed> {
    let text = |panic: Box<dyn Any + Send>| {
        let text = panic.downcast_ref::<&str>().map(ToString::to_string);
        text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "no message".into())
    };
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| Failed::Panic(text(panic)))
}

/// Checks a reply or a response part against the wire limits.
pub(crate) fn check_reply(reply: Reply) -> Result<Reply, Failed> {
    if reply.payload.len() > PAYLOAD_BYTES_MAX {
        let bytes = reply.payload.len();
        return Err(Failed::ReplyTooLarge(format!("{bytes} bytes: at most {PAYLOAD_BYTES_MAX} are allowed")));
    }
    match check_headers(&reply.content_type, &reply.headers) {
        Ok(()) => Ok(reply),
        Err(error) => Err(Failed::ReplyTooLarge(error.to_string())),
    }
}

impl Failed {
    /// Updates the metrics for failures that the handler caused.
    pub(crate) fn count(&self, offer: &Offer, metrics: &RpcMetrics) {
        match self {
            Self::Handler(_) | Self::ReplyTooLarge(_) => metrics.handler_errors.inc(),
            Self::Panic(_) => {
                let Procedure { realm, name } = &offer.procedure;
                report!(
                    metrics.events,
                    Error,
                    "handler_panicked",
                    "a procedure's handler panicked; only that call failed",
                    realm = realm,
                    procedure = name
                );
                metrics.handler_panics.inc()
            }
            Self::Deadline | Self::Cancelled => return,
        };
        offer.errors.fetch_add(1, Ordering::Relaxed);
    }
}

impl From<HandlerError> for Failed {
    fn from(error: HandlerError) -> Self {
        if error.stopped { Self::Cancelled } else { Self::Handler(error) }
    }
}

/// A handle for stopping a started handler.
pub(crate) struct Started {
    pub(crate) cancel: CancellationToken,
    pub(crate) deadline: Instant,
    /// `None` until the handler has its own task.
    pub(crate) task: Option<AbortHandle>,
}

impl Started {
    /// Cancels the handler's token and aborts its task.
    pub(crate) fn stop(&self) {
        self.cancel.cancel();
        if let Some(task) = &self.task {
            task.abort();
        }
    }

    /// Stops an unfinished handler and counts it as timed out or cancelled.
    pub(crate) fn abandon(&self, metrics: &RpcMetrics) {
        if Instant::now() >= self.deadline {
            metrics.handlers_timed_out.inc();
        } else {
            metrics.handlers_cancelled.inc();
        }
        self.stop();
    }
}
