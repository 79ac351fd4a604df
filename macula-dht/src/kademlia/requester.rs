//! Sends requests to peers and collects their responses.
//!
//! Find requests that are queued for the same peer are pipelined on one stream, since a stream costs far more
//! than such a request. Other requests get their own stream, because their responses can wait for watchers.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use macula_proto::erase::boxed;
use macula_proto::{Contact, Frame, FrameKind, NodeId};
use macula_transport::{StreamError, StreamRx as _, StreamTx as _, Target, Transport};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::message::{PIPELINED_MAX, Response};
use super::node::RequestId;

/// Maximum number of requests in flight. A server needs one per client to push a change that all of them watch.
const REQUESTS_MAX: usize = 4_096;

/// The result of a request.
pub(super) struct Completion {
    pub(super) id: RequestId,
    /// `None` if the request failed or timed out.
    pub(super) answer: Option<Answer>,
}

/// A response, and the process that sent it.
pub(super) struct Answer {
    pub(super) response: Response,
    pub(super) peer: NodeId,
    pub(super) instance: u64,
}

/// The outbound requests of one node. Each accepted request yields exactly one [`Completion`].
pub(super) struct Requester<T> {
    transport: T,
    /// Find requests that wait for [`flush`](Self::flush).
    queued: BTreeMap<NodeId, Exchange<T>>,
    tasks: JoinSet<()>,
    /// Sender with capacity for all requests in flight.
    sender: mpsc::Sender<Completion>,
    completions: mpsc::Receiver<Completion>,
    in_flight: usize,
}

impl<T: Transport> Requester<T> {
    pub(super) fn new(transport: T) -> Self {
        let (sender, completions) = mpsc::channel(REQUESTS_MAX);
        Self { transport, queued: BTreeMap::new(), tasks: JoinSet::new(), sender, completions, in_flight: 0 }
    }

    /// Returns whether no further request may be passed to [`send`](Self::send).
    pub(super) const fn is_full(&self) -> bool {
        self.in_flight >= REQUESTS_MAX
    }

    /// Sends a request. A find request may stay queued until [`flush`](Self::flush).
    pub(super) fn send(&mut self, id: RequestId, to: Contact, frame: Frame, timeout: Duration) {
        self.in_flight += 1;
        let peer = to.id;
        let deadline = Instant::now() + timeout;
        let is_find = frame.kind() == FrameKind::DHT_FIND;
        let queued = if is_find { self.queued.remove(&peer) } else { None };
        let mut exchange = queued.unwrap_or_else(|| Exchange {
            transport: self.transport.clone(),
            to: to.clone(),
            deadline,
            requests: VecDeque::new(),
            completions: self.sender.clone(),
        });
        // Lookups may have learned different addresses, and the peer should be dialled at all of them.
        for addr in to.addrs {
            if !exchange.to.addrs.contains(&addr) {
                exchange.to.addrs.push(addr);
            }
        }
        exchange.deadline = exchange.deadline.max(deadline);
        exchange.requests.push_back((id, frame));
        if is_find && exchange.requests.len() < PIPELINED_MAX {
            self.queued.insert(peer, exchange);
        } else {
            self.tasks.spawn(boxed(exchange.run()));
        }
    }

    /// Sends the queued requests, and frees the tasks that have ended.
    pub(super) fn flush(&mut self) {
        while self.tasks.try_join_next().is_some() {}
        for exchange in std::mem::take(&mut self.queued).into_values() {
            self.tasks.spawn(boxed(exchange.run()));
        }
    }

    /// Waits for a request to complete. Cancel-safe.
    pub(super) async fn next(&mut self) -> Completion {
        let completion = self.completions.recv().await.expect("this type holds a sender");
        self.in_flight -= 1;
        completion
    }

    pub(super) fn try_next(&mut self) -> Option<Completion> {
        let completion = self.completions.try_recv().ok()?;
        self.in_flight -= 1;
        Some(completion)
    }

    pub(super) fn abort_all(&mut self) {
        self.tasks.abort_all();
    }
}

/// Requests that share a stream. Those that are unanswered when it is dropped are reported as failed.
struct Exchange<T> {
    transport: T,
    to: Contact,
    deadline: Instant,
    requests: VecDeque<(RequestId, Frame)>,
    completions: mpsc::Sender<Completion>,
}

impl<T: Transport> Exchange<T> {
    async fn run(mut self) {
        let count = self.requests.len();
        let is_find = self.requests.front().is_some_and(|(_, frame)| frame.kind() == FrameKind::DHT_FIND);
        // The first packet to a restarted peer ends the old connection, although the peer is ready to respond.
        if matches!(self.attempt().await, Some(StreamError::Lost)) && is_find && !self.requests.is_empty() {
            self.attempt().await;
        }
        if self.requests.len() == count || Instant::now() >= self.deadline {
            return;
        }
        // A busy peer may answer only some requests on a stream, and an older one answers only the first.
        let mut retries = JoinSet::new();
        while let Some(request) = self.requests.pop_front() {
            let mut retry = Self {
                transport: self.transport.clone(),
                to: self.to.clone(),
                deadline: self.deadline,
                requests: VecDeque::from([request]),
                completions: self.completions.clone(),
            };
            retries.spawn(boxed(async move { retry.attempt().await }));
        }
        while retries.join_next().await.is_some() {}
    }

    /// Sends the requests on one stream, and removes those that are answered by the deadline. Returns the
    /// error that interrupted the responses, if any.
    async fn attempt(&mut self) -> Option<StreamError> {
        timeout_at(self.deadline, self.transfer()).await.ok()?
    }

    async fn transfer(&mut self) -> Option<StreamError> {
        let peer = self.transport.connect(Target::Contact(self.to.clone())).await.ok()?;
        let first = self.requests.front()?.1.clone();
        let (mut tx, mut rx) = self.transport.stream(self.to.id, first).await.ok()?;
        // A peer that stops reading may still have answered, so errors only show in the responses.
        for (_, frame) in self.requests.iter().skip(1) {
            if tx.send(frame.clone()).await.is_err() {
                break;
            }
        }
        let _ = tx.finish();
        while !self.requests.is_empty() {
            let frame = match rx.recv().await {
                Ok(frame) => frame?,
                Err(error) => return Some(error),
            };
            let answer = |response| Answer { response, peer: peer.id, instance: peer.instance };
            self.complete_next(Response::from_frame(&frame).ok().map(answer));
        }
        None
    }
}

impl<T> Exchange<T> {
    fn complete_next(&mut self, answer: Option<Answer>) {
        if let Some((id, _)) = self.requests.pop_front() {
            // This only fails once the requester has been dropped.
            let _ = self.completions.try_send(Completion { id, answer });
        }
    }
}

impl<T> Drop for Exchange<T> {
    fn drop(&mut self) {
        while !self.requests.is_empty() {
            self.complete_next(None);
        }
    }
}
