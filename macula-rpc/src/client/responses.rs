//! The responses of one provider to one call, whether the handler is local or remote.

use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::NodeId;
use macula_transport::{ResetCode, StreamError, StreamRx};

use crate::message::{self, Answer, Failure};
use crate::mux::Outcome;
use crate::server::executor::Failed;
use crate::server::host::Refused;
use crate::server::running::{Running, Step};
use crate::{CallError, Cause, Reply, RpcMetrics};

/// One response from a provider.
#[derive(Debug)]
pub(crate) enum Event {
    /// The handler was started.
    Accepted,
    Progress(Reply),
    /// The final event. `load` is the load that the provider reported, and `cache_for` is how long the reply
    /// may be cached.
    Done {
        outcome: Result<Reply, AttemptError>,
        load: Option<u32>,
        cache_for: Option<Duration>,
    },
}

/// The reason why an attempt at one provider produced no reply.
#[derive(Debug)]
pub(crate) enum AttemptError {
    /// The handler was definitely not started, so another provider may be tried.
    NotRun(Cause),
    /// The connection to the provider was lost, and the handler may have run.
    Lost(String),
    /// The call fails with this error.
    Error(CallError),
}

/// The provider and the call's total timeout, which are needed to build errors.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AttemptContext {
    pub(crate) provider: NodeId,
    pub(crate) after: Duration,
}

/// A source of the events of one call at one provider. Dropping it stops the handler.
pub(crate) trait ResponseSource: Send {
    /// Returns the next event. Must not be called after [`Event::Done`].
    fn next(&mut self) -> NextEvent<'_>;
}

type NextEvent<'a> = Pin<Box<dyn Future<Output = Event> + Send + 'a>>;

/// Events of a handler in this process.
pub(crate) struct LocalResponses {
    pub(crate) running: Running,
    /// Whether [`Event::Accepted`] has been returned or is not needed.
    pub(crate) accepted: bool,
    pub(crate) context: AttemptContext,
}

impl ResponseSource for LocalResponses {
    fn next(&mut self) -> NextEvent<'_> {
        Box::pin(async move {
            if !self.accepted {
                self.accepted = true;
                return Event::Accepted;
            }
            match self.running.next().await {
                Step::Progress(part) => Event::Progress(part),
                Step::Done(answer) => {
                    let outcome = answer.map_err(|failed| self.context.failed(failed));
                    let load = Some(self.running.load());
                    let cache_for = self.running.cache_for();
                    Event::Done { outcome, load, cache_for }
                }
            }
        })
    }
}

/// Events read from a stream. Dropping this stops the stream, which stops the handler.
pub(crate) struct RemoteResponses<Rx> {
    pub(crate) rx: Rx,
    /// Whether no response has been received yet.
    pub(crate) silent: bool,
    pub(crate) context: AttemptContext,
    pub(crate) metrics: Arc<RpcMetrics>,
}

impl<Rx: StreamRx> ResponseSource for RemoteResponses<Rx> {
    fn next(&mut self) -> NextEvent<'_> {
        Box::pin(async move {
            let event = read(&mut self.rx, self.silent, self.context, &self.metrics).await;
            self.silent = false;
            event
        })
    }
}

/// A single event that is already available.
impl ResponseSource for Option<Event> {
    fn next(&mut self) -> NextEvent<'_> {
        let nothing = || {
            let outcome = Err(AttemptError::Lost("the call has already ended".into()));
            Event::Done { outcome, load: None, cache_for: None }
        };
        Box::pin(ready(self.take().unwrap_or_else(nothing)))
    }
}

impl AttemptContext {
    pub(crate) fn refused(self, refused: Refused) -> AttemptError {
        match refused {
            Refused::UnknownProcedure => AttemptError::NotRun(Cause::UnknownProcedure),
            Refused::Forbidden(text) => AttemptError::NotRun(Cause::Forbidden(text)),
            Refused::Overloaded { .. } => AttemptError::NotRun(Cause::Overloaded),
            Refused::Closing => AttemptError::NotRun(Cause::Closing),
            Refused::Deadline => {
                AttemptError::Error(CallError::Deadline { after: self.after, maybe_ran: false })
            }
        }
    }

    fn failed(self, failed: Failed) -> AttemptError {
        AttemptError::Error(match failed {
            Failed::Handler(error) => CallError::Handler(error),
            Failed::Panic(text) => CallError::HandlerPanic { text },
            Failed::ReplyTooLarge(text) => CallError::ReplyTooLarge { text },
            Failed::Deadline => CallError::Deadline { after: self.after, maybe_ran: true },
            Failed::Cancelled => CallError::Cancelled { maybe_ran: true },
        })
    }

    fn failure(self, failure: Failure) -> AttemptError {
        match failure {
            Failure::Refused(refused) => self.refused(refused),
            Failure::Failed(failed) => self.failed(failed),
            Failure::BadRequest(cause) => self.protocol(format!("it refused the request: {cause}"), false),
            Failure::Unknown { code, text, ran } => {
                self.protocol(format!("it failed with code {code}: {text}"), ran)
            }
        }
    }

    fn protocol(self, cause: String, maybe_ran: bool) -> AttemptError {
        AttemptError::Error(CallError::Protocol { provider: self.provider, cause, maybe_ran })
    }

    /// Converts the outcome of a multiplexed call to an event. Returns `None` if the call was not sent and
    /// can use a dedicated stream instead.
    pub(crate) fn numbered(self, outcome: Outcome) -> Option<Event> {
        let ended = match outcome {
            Outcome::Answer(Answer::Last { reply, load, cache_for }) => {
                return Some(Event::Done { outcome: Ok(reply), load: Some(load), cache_for });
            }
            Outcome::Answer(Answer::Failure { failure, load }) => {
                let outcome = Err(self.failure(failure));
                return Some(Event::Done { outcome, load: Some(load), cache_for: None });
            }
            Outcome::Answer(Answer::Accepted | Answer::Progress(_)) => {
                self.protocol("expected a final response".into(), true)
            }
            Outcome::Malformed(cause) => self.protocol(cause, true),
            Outcome::Lost(cause) => AttemptError::Lost(cause),
            Outcome::Deadline => {
                AttemptError::Error(CallError::Deadline { after: self.after, maybe_ran: true })
            }
            Outcome::NotSent => return None,
        };
        Some(Event::Done { outcome: Err(ended), load: None, cache_for: None })
    }

    /// Classifies a stream error before the final response. A provider that rejects the stream without
    /// responding has not processed the call.
    fn lost(self, error: &StreamError, silent: bool) -> AttemptError {
        match error {
            StreamError::Reset(ResetCode::UNKNOWN) if silent => AttemptError::NotRun(Cause::UnknownProcedure),
            StreamError::Reset(ResetCode::OVERLOADED) if silent => AttemptError::NotRun(Cause::Overloaded),
            _ => AttemptError::Lost(error.to_string()),
        }
    }
}

async fn read<R: StreamRx>(rx: &mut R, silent: bool, context: AttemptContext, metrics: &RpcMetrics) -> Event {
    loop {
        let ended = match rx.recv().await {
            Ok(Some(frame)) => match message::read_answer(frame) {
                Ok(Some(Answer::Accepted)) => return Event::Accepted,
                Ok(Some(Answer::Progress(part))) => return Event::Progress(part),
                Ok(Some(Answer::Last { reply, load, cache_for })) => {
                    return Event::Done { outcome: Ok(reply), load: Some(load), cache_for };
                }
                Ok(Some(Answer::Failure { failure, load })) => {
                    let outcome = Err(context.failure(failure));
                    return Event::Done { outcome, load: Some(load), cache_for: None };
                }
                Ok(None) => {
                    metrics.frames_dropped.inc();
                    continue;
                }
                Err(cause) => context.protocol(cause, true),
            },
            Ok(None) => AttemptError::Lost("the stream ended without an answer".into()),
            Err(error) => context.lost(&error, silent),
        };
        return Event::Done { outcome: Err(ended), load: None, cache_for: None };
    }
}
