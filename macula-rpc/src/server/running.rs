//! A running handler with channels for its progress, request parts and result.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep_until;
use tokio_util::sync::CancellationToken;

use crate::server::executor::{AnswerTo, Failed, HandlerTask, Started, check_reply};
use crate::server::host::{Host, Incoming, Refused, Shape};
use crate::server::registry::Offer;
use crate::{Call, Reply, RpcMetrics};

/// Capacity of the progress and request part channels, in parts of at most 1 MiB. Senders wait when a channel
/// is full.
const PARTS_QUEUED_MAX: usize = 4;

/// An output of a running handler.
#[derive(Debug)]
pub(crate) enum Step {
    Progress(Reply),
    /// The final result.
    Done(Result<Reply, Failed>),
}

/// A started handler. Dropping it stops the handler.
pub(crate) struct Running {
    handler: Started,
    progress: mpsc::Receiver<Reply>,
    parts: Option<mpsc::Sender<Bytes>>,
    answer: oneshot::Receiver<Result<Reply, Failed>>,
    /// The handler's result, held back until the queued progress has been delivered.
    answered: Option<Result<Reply, Failed>>,
    over: bool,
    offer: Arc<Offer>,
    metrics: Arc<RpcMetrics>,
}

impl AnswerTo for oneshot::Sender<Result<Reply, Failed>> {
    fn answer(self, answer: Result<Reply, Failed>, _: &Offer) {
        // This fails only if the caller has stopped waiting.
        let _ = self.send(answer);
    }
}

impl Host {
    /// Admits a call and starts its handler, without waiting.
    pub(crate) fn start(&self, incoming: Incoming) -> Result<Running, Refused> {
        let admitted = self.admit(&incoming, &self.share_of(incoming.caller))?;
        let cancel = self.closed.child_token();
        let deadline = self.deadline(incoming.timeout);
        let (progress_tx, progress) = mpsc::channel(PARTS_QUEUED_MAX);
        let (parts_tx, parts_rx) = mpsc::channel(PARTS_QUEUED_MAX);
        let Shape { streamed, parts } = incoming.shape;
        let call = Call {
            progress: streamed.then_some(progress_tx),
            parts: parts.then_some(parts_rx),
            ..incoming.into_call(deadline, cancel.clone())
        };
        let offer = admitted.offer.clone();
        let (to, answer) = oneshot::channel();
        let task = self.spawn(HandlerTask::new(call, admitted, to));
        Ok(Running {
            handler: Started { cancel, deadline, task: Some(task) },
            progress,
            parts: parts.then_some(parts_tx),
            answer,
            answered: None,
            over: false,
            offer,
            metrics: self.metrics.clone(),
        })
    }
}

impl Running {
    /// Returns the handler's next output. Cancel-safe. Must not be called after [`Step::Done`].
    pub(crate) async fn next(&mut self) -> Step {
        while self.answered.is_none() {
            tokio::select! {
                // Poll progress last, so that a handler that always has more still hits its deadline.
                biased;
                answer = &mut self.answer => {
                    self.answered = Some(answer.unwrap_or(Err(Failed::Cancelled)));
                    self.progress.close();
                }
                () = sleep_until(self.handler.deadline) => return self.abandon(Failed::Deadline),
                () = self.handler.cancel.cancelled() => return self.abandon(Failed::Cancelled),
                Some(part) = self.progress.recv() => return self.progressed(part),
            }
        }
        if let Some(part) = self.progress.recv().await {
            return self.progressed(part);
        }
        let answer = self.answered.take().unwrap_or(Err(Failed::Cancelled));
        self.done(answer)
    }

    /// Takes the sender for request parts. Returns `None` if the request is not streamed or the sender was
    /// already taken.
    pub(crate) const fn take_parts(&mut self) -> Option<mpsc::Sender<Bytes>> {
        self.parts.take()
    }

    /// Returns a token that stops the handler when cancelled.
    pub(crate) fn cancellation(&self) -> CancellationToken {
        self.handler.cancel.clone()
    }

    /// Returns how long the caller may cache the reply.
    pub(crate) fn cache_for(&self) -> Option<Duration> {
        self.offer.options().cache_for
    }

    /// Returns the number of running calls of this procedure.
    pub(crate) fn load(&self) -> u32 {
        self.offer.in_flight()
    }

    fn progressed(&mut self, part: Reply) -> Step {
        match check_reply(part) {
            Ok(part) => Step::Progress(part),
            Err(failed) => {
                failed.count(&self.offer, &self.metrics);
                self.done(Err(failed))
            }
        }
    }

    fn abandon(&mut self, why: Failed) -> Step {
        self.handler.abandon(&self.metrics);
        self.done(Err(why))
    }

    fn done(&mut self, answer: Result<Reply, Failed>) -> Step {
        self.over = true;
        self.handler.stop();
        Step::Done(answer)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if !self.over {
            self.handler.abandon(&self.metrics);
        }
    }
}

#[cfg(test)]
#[path = "running_test.rs"]
mod tests;
