//! A handler whose caller follows it: its progress, the parts of its request, its answer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep_until;
use tokio_util::sync::CancellationToken;

use crate::server::executor::{AnswerTo, Failed, Started, Work, check_reply};
use crate::server::host::{Host, Incoming, Refused, Shape};
use crate::server::registry::Offer;
use crate::{Call, Reply, RpcMetrics};

/// Progress that waits for the caller, and request parts that wait for the handler, in frames of at most 1 MiB each.
/// When full, whoever sends waits.
const PARTS_QUEUED_MAX: usize = 4;

/// What a running handler does next.
#[derive(Debug)]
pub(crate) enum Step {
    Progress(Reply),
    /// Nothing follows.
    Done(Result<Reply, Failed>),
}

/// A started handler. Dropping it stops the handler.
pub(crate) struct Running {
    handler: Started,
    progress: mpsc::Receiver<Reply>,
    parts: Option<mpsc::Sender<Bytes>>,
    answer: oneshot::Receiver<Result<Reply, Failed>>,
    /// The handler is done; some progress may still wait.
    answered: Option<Result<Reply, Failed>>,
    over: bool,
    offer: Arc<Offer>,
    metrics: Arc<RpcMetrics>,
}

impl AnswerTo for oneshot::Sender<Result<Reply, Failed>> {
    fn answer(self, answer: Result<Reply, Failed>, _: &Offer) {
        // It fails if nobody waits any more, and then nobody needs it.
        let _ = self.send(answer);
    }
}

impl Host {
    /// Starts the handler of a call, or says why not. Never waits.
    pub(crate) fn start(&self, incoming: Incoming) -> Result<Running, Refused> {
        let admitted = self.admit(&incoming, &self.share_of(incoming.caller))?;
        let cancel = CancellationToken::new();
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
        let task = self.spawn(Work::new(call, admitted, to));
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
    /// What the handler does next. Cancel-safe. Do not ask again after [`Step::Done`].
    pub(crate) async fn next(&mut self) -> Step {
        while self.answered.is_none() {
            tokio::select! {
                // Progress last: a handler that always has some must still meet its deadline.
                biased;
                answer = &mut self.answer => {
                    self.answered = Some(answer.unwrap_or(Err(Failed::Cancelled)));
                    self.progress.close();
                }
                () = sleep_until(self.handler.deadline) => return self.give_up(Failed::Deadline),
                () = self.handler.cancel.cancelled() => return self.give_up(Failed::Cancelled),
                Some(part) = self.progress.recv() => return self.progressed(part),
            }
        }
        if let Some(part) = self.progress.recv().await {
            return self.progressed(part);
        }
        let answer = self.answered.take().unwrap_or(Err(Failed::Cancelled));
        self.done(answer)
    }

    /// The end into which the caller's request parts go; `None` if it sends none, or after the first time.
    pub(crate) const fn take_parts(&mut self) -> Option<mpsc::Sender<Bytes>> {
        self.parts.take()
    }

    /// Cancelling it stops the handler.
    pub(crate) fn cancellation(&self) -> CancellationToken {
        self.handler.cancel.clone()
    }

    /// How long the caller may keep the answer.
    pub(crate) fn cache_for(&self) -> Option<Duration> {
        self.offer.options().cache_for
    }

    /// Calls of the procedure that run here now.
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

    fn give_up(&mut self, why: Failed) -> Step {
        self.handler.give_up(&self.metrics);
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
            self.handler.give_up(&self.metrics);
        }
    }
}

#[cfg(test)]
#[path = "running_test.rs"]
mod tests;
