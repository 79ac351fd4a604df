//! Requests to the node that leads, many on one stream: each costs a frame there and a frame back.
//!
//! ```text
//!   who asks ──▶ all that wait ── GROUP_ASK ─ GROUP_ASK ─ GROUP_ASK ──▶ each is proposed as it comes
//!            ◀──────────────── GROUP_TOLD ─ GROUP_TOLD ◀── answers, in the order of the questions
//! ```

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use macula_proto::{Frame, NodeId};
use macula_transport::{FrameBatch, ResetCode, StreamRx, StreamTx, Transport};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::consensus::LogStore;
use crate::consensus::group::error::{CoordinationError, Result};
use crate::consensus::group::member::agent::Agent;
use crate::consensus::group::wire::detour::Reach;
use crate::consensus::group::wire::message::{Ask, Question, Reply};
use crate::consensus::objects::GroupVersion;

/// Requests of one stream that are not answered yet, at most. Who has more waits.
const UNANSWERED_MAX: usize = 1_024;

/// So many frames leave together, at most.
const TOGETHER_MAX: usize = 64;

/// A stream is closed after so long without a request.
const LINGER: Duration = Duration::from_secs(5);

/// The stream over which this node has its requests done.
#[derive(Default)]
pub(crate) struct Line {
    open: Mutex<Option<(NodeId, Requests)>>,
    /// Whether it gets there.
    pub(crate) reach: Reach,
}

type Requests = mpsc::Sender<Asked>;

struct Asked {
    frame: Frame,
    told: Telling,
}

type Telling = oneshot::Sender<Result<Frame, String>>;

impl Line {
    /// Sends a request to a node, and returns the answer, or why there is none.
    pub(crate) async fn ask<T: Transport>(
        &self,
        transport: &T,
        node: NodeId,
        frame: Frame,
    ) -> Result<Frame, String> {
        let (told, answer) = oneshot::channel();
        let mut asked = Asked { frame, told };
        loop {
            let mut using =
                Using { line: self, requests: self.requests(transport, node), is_answered: false };
            match using.requests.send(asked).await {
                Ok(()) => {
                    let answer = answer.await.unwrap_or_else(|_| Err(OVER.into()));
                    using.is_answered = answer.is_ok();
                    return answer;
                }
                // The stream was closed at this moment.
                Err(mpsc::error::SendError(back)) => asked = back,
            }
        }
    }

    fn requests<T: Transport>(&self, transport: &T, node: NodeId) -> Requests {
        let mut open = self.open.lock();
        if let Some((to, requests)) = &*open
            && *to == node
            && !requests.is_closed()
        {
            return requests.clone();
        }
        let (requests, asked) = mpsc::channel(TOGETHER_MAX);
        tokio::spawn(carry(transport.clone(), node, asked));
        *open = Some((node, requests.clone()));
        requests
    }
}

const OVER: &str = "the stream ended without an answer";

/// A request on its way. If it is given up, the next one goes over a new stream: perhaps this one is stuck.
struct Using<'l> {
    line: &'l Line,
    requests: Requests,
    is_answered: bool,
}

impl Drop for Using<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            let mut open = self.line.open.lock();
            open.take_if(|(_, requests)| requests.same_channel(&self.requests));
        }
    }
}

/// Carries requests to a node and answers back, until nobody has any.
async fn carry<T: Transport>(transport: T, node: NodeId, mut asked: mpsc::Receiver<Asked>) {
    let Some(first) = asked.recv().await else { return };
    let (tx, mut rx) = match transport.stream(node, first.frame).await {
        Ok(stream) => stream,
        Err(cause) => {
            asked.close();
            let _ = first.told.send(Err(cause.to_string()));
            while let Some(other) = asked.recv().await {
                let _ = other.told.send(Err(cause.to_string()));
            }
            return;
        }
    };
    rx.expect_many();
    let (wait, mut waiting) = mpsc::channel(UNANSWERED_MAX);
    let asking = async {
        if wait.send(first.told).await.is_ok() {
            send_all(tx, asked, wait).await;
        }
    };
    let answering = async {
        while let Some(told) = waiting.recv().await {
            let Ok(Some(frame)) = rx.recv().await else { return };
            let _ = told.send(Ok(frame));
        }
    };
    futures_util::pin_mut!(asking, answering);
    tokio::select! {
        // There is none to come, or the stream has ended.
        () = &mut answering => {}
        () = &mut asking => answering.await,
    }
}

/// Sends what is asked until nothing was for a while, or the connection is to end.
async fn send_all(mut tx: impl StreamTx, mut asked: mpsc::Receiver<Asked>, wait: mpsc::Sender<Telling>) {
    let draining = tx.draining();
    let mut together = Vec::new();
    loop {
        tokio::select! {
            biased;
            count = asked.recv_many(&mut together, TOGETHER_MAX) => if count == 0 { break },
            () = draining.cancelled() => asked.close(),
            () = tokio::time::sleep(LINGER) => asked.close(),
        }
        let mut batch = FrameBatch::default();
        for Asked { frame, told } in together.drain(..) {
            if wait.send(told).await.is_err() {
                return;
            }
            batch.push(frame);
        }
        if !batch.is_empty() && tx.send_batch(batch).await.is_err() {
            return;
        }
    }
    let _ = tx.finish();
}

/// At the node that asks.
impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Asks another node, once.
    pub(crate) async fn ask_node(&self, node: NodeId, ask: &Ask) -> Result<Reply> {
        if let Question::Request(request) = &ask.question
            && request.version() > GroupVersion::FIRST
            && let Some(refused) = Box::pin(self.refused_for(node, request)).await?
        {
            return Ok(refused);
        }
        let broken = |cause: &dyn std::fmt::Display| CoordinationError::Protocol(cause.to_string());
        let frame = ask.to_frame().map_err(|cause| broken(&cause))?;
        let answer = match ask.question {
            Question::Request(_) => self.line.ask(&self.env.transport, node, frame).await,
            _ => self.ask_alone(node, frame).await,
        };
        let frame = answer.map_err(CoordinationError::Unreachable)?;
        let reply = Reply::from_frame(&frame).map_err(|cause| broken(&cause))?;
        self.versions.note(node, reply.version);
        if let Some(info) = &reply.info {
            self.learn(node, info);
        }
        Ok(reply)
    }

    /// Asks over a stream of its own, so that the question waits for no other.
    pub(crate) async fn ask_alone(&self, node: NodeId, frame: Frame) -> Result<Frame, String> {
        let stream = self.env.transport.stream(node, frame).await;
        let (mut tx, mut rx) = stream.map_err(|cause| cause.to_string())?;
        tx.finish().map_err(|cause| cause.to_string())?;
        rx.recv().await.map_err(|cause| cause.to_string())?.ok_or_else(|| OVER.into())
    }
}

/// At the node that is asked.
impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Answers the questions of a stream: one, or many requests that follow each other.
    pub(crate) async fn serve_asks(
        &self,
        from: NodeId,
        first: Ask,
        tx: &mut impl StreamTx,
        rx: &mut impl StreamRx,
    ) {
        self.need();
        let mut answers = FuturesOrdered::new();
        let mut is_over = false;
        answers.push_back(self.answer(from, first));
        while !(is_over && answers.is_empty()) {
            tokio::select! {
                asked = rx.recv(), if !is_over && answers.len() < UNANSWERED_MAX => match asked {
                    Ok(Some(frame)) => match Ask::from_frame(&frame) {
                        Ok(ask) if ask.realm == self.realm => answers.push_back(self.answer(from, ask)),
                        _ => {
                            rx.stop(ResetCode::PROTOCOL);
                            return tx.reset(ResetCode::PROTOCOL);
                        }
                    },
                    Ok(None) => is_over = true,
                    Err(_) => return,
                },
                Some(told) = answers.next() => {
                    let mut batch = FrameBatch::default();
                    let mut next = Some(told);
                    while let Some(told) = next {
                        let Some(frame) = framed(&told) else { return tx.reset(ResetCode::PROTOCOL) };
                        batch.push(frame);
                        next = answers.next().now_or_never().flatten();
                    }
                    if tx.send_batch(batch).await.is_err() {
                        return;
                    }
                }
            }
        }
        let _ = tx.finish();
    }
}

fn framed(reply: &Reply) -> Option<Frame> {
    reply.to_frame().inspect_err(|cause| tracing::error!(%cause, "could not encode an answer")).ok()
}

#[cfg(test)]
#[path = "line_test.rs"]
mod tests;
