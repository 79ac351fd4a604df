//! The pipelined `AppendEntries` stream to one follower.
//!
//! A commit notification waits briefly for new entries to piggyback on, so that those entries do not queue
//! behind its round trip. This raises the throughput of a single client from 490 to 960 writes per second
//! (`cargo xtask bench coordination --clients 1`, two cores).

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use macula_proto::Frame;
use macula_transport::{StreamRx, StreamTx, Transport};
use openraft::network::RPCTypes;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::link::{Link, Rpc, broken, over};
use super::pace::DEFER_DELAY;
use super::types::Types;
use crate::LogStore;

/// Maximum number of unanswered appends. The follower syncs one while the next is in flight, and later
/// proposals are batched.
pub(crate) const UNANSWERED_MAX: usize = 2;

/// Time that a commit notification waits for entries once the pipeline is empty.
const COMMIT_LINGER: Duration = Duration::from_millis(1);

pub(crate) type Request = AppendEntriesRequest<Types>;
pub(crate) type Answer = Rpc<AppendResult<Types>>;

/// Sends openraft's append requests to one follower.
pub(super) struct Appends<'l, T: Transport, S, I> {
    link: &'l mut Link<T, S>,
    requests: I,
    /// Whether `requests` is exhausted.
    is_over: bool,
    stream: Option<(T::Tx, T::Rx)>,
    /// End index of each unanswered append.
    unanswered: VecDeque<u64>,
    /// End index of the last append, or `None` if it had no entries.
    sent: Option<u64>,
}

impl<'l, T: Transport, S: LogStore, I: Stream<Item = Request> + Send + Unpin + 'l> Appends<'l, T, S, I> {
    pub(super) fn new(link: &'l mut Link<T, S>, requests: I) -> Self {
        let stream = link.appends.get_mut().take();
        Self { link, requests, is_over: false, stream, unanswered: VecDeque::new(), sent: None }
    }

    /// Returns the responses in order, ending after the first failure or conflict.
    pub(super) fn answers(self) -> BoxStream<'l, Answer> {
        let answers = stream::unfold(Some(self), |appends| async move {
            let mut appends = appends?;
            let answer = appends.next().await?;
            let continues = matches!(answer, Ok(Ok(_)));
            Some((answer, continues.then_some(appends)))
        });
        answers.boxed()
    }

    /// Sends due requests until a response arrives.
    async fn next(&mut self) -> Option<Answer> {
        let limit = self.link.append_timeout();
        loop {
            let count = self.unanswered.len();
            // Switch away from a draining connection only after all responses have arrived, to keep appends
            // in order. The next append opens a stream on the new connection.
            let draining = self.stream.as_ref().map(|(tx, _)| tx.draining());
            let is_draining = draining.as_ref().is_some_and(CancellationToken::is_cancelled);
            if is_draining && count == 0 {
                if let Some((mut tx, _)) = self.stream.take() {
                    let _ = tx.finish();
                }
                continue;
            }
            if self.is_over && count == 0 {
                // Keep the stream for reuse, since each heartbeat is a separate call.
                *self.link.appends.get_mut() = self.stream.take();
                return None;
            }
            let may_send = !self.is_over && !is_draining && count < UNANSWERED_MAX;
            tokio::select! {
                biased;
                answer = timeout(limit, received(&mut self.stream)), if count > 0 => {
                    let answer = answer.unwrap_or_else(|_| self.late()).and_then(|frame| self.link.appended(&frame));
                    if is_exact(&mut self.unanswered) || !matches!(answer, Ok(Ok(_))) {
                        return Some(answer);
                    }
                }
                request = due(self.link, &mut self.requests, self.sent, count == 0), if may_send => {
                    match request {
                        Some(request) => {
                            let sent = timeout(limit, self.send(&request)).await;
                            if let Err(cause) = sent.unwrap_or_else(|_| self.late()) {
                                return Some(Err(cause));
                            }
                        }
                        None => self.is_over = true,
                    }
                }
                () = cancelled(draining), if count == 0 => {}
            }
        }
    }

    async fn send(&mut self, request: &Request) -> Rpc<()> {
        let frame = self.link.append_frame(request)?;
        let is_sent = match &mut self.stream {
            Some((tx, _)) => tx.send(frame.clone()).await.is_ok(),
            None => false,
        };
        if !is_sent {
            // Outstanding responses are lost with the stream.
            if !self.unanswered.is_empty() {
                return Err(over());
            }
            self.stream = Some(self.link.open(frame).await?);
        }
        self.sent = request.entries.last().map(|entry| entry.log_id.index + 1);
        let before = request.prev_log_id.map_or(0, |before| before.index + 1);
        self.unanswered.push_back(self.sent.unwrap_or(before));
        Ok(())
    }

    fn late<R>(&self) -> Rpc<R> {
        Err(self.link.timed_out(RPCTypes::AppendEntries, self.link.append_timeout()))
    }
}

/// Returns the next request once it is due.
async fn due<T: Transport, S: LogStore>(
    link: &Link<T, S>,
    requests: &mut (impl Stream<Item = Request> + Unpin),
    sent: Option<u64>,
    is_idle: bool,
) -> Option<Request> {
    if let Some(sent) = sent {
        let mut log_end = link.local.log_end.clone();
        let entries = async { log_end.wait_for(|end| *end > sent).await.is_ok() };
        let has_entries = match is_idle {
            true => timeout(COMMIT_LINGER, entries).await.is_ok(),
            false => entries.await,
        };
        if has_entries && !link.is_first() {
            sleep(DEFER_DELAY).await;
        }
    }
    requests.next().await
}

/// Completes when `token` is cancelled, or never if there is none.
async fn cancelled(token: Option<CancellationToken>) {
    match token {
        Some(token) => token.cancelled().await,
        None => std::future::pending().await,
    }
}

/// Receives the next frame. Cancel-safe.
async fn received<Tx, Rx: StreamRx>(stream: &mut Option<(Tx, Rx)>) -> Rpc<Frame> {
    let Some((_, rx)) = stream else { return Err(over()) };
    rx.recv().await.map_err(broken)?.ok_or_else(over)
}

/// Pops the oldest unanswered append and returns whether its response is unambiguous.
///
/// openraft attributes a response to every append whose entries it covers, including a later empty append. It
/// would then assume that the follower still accepted this leader when the later append was sent, although
/// there may have been a new leader by then. The response to the later append carries the same information,
/// so the earlier response can be dropped.
fn is_exact(unanswered: &mut VecDeque<u64>) -> bool {
    let answered = unanswered.pop_front();
    unanswered.front().is_none_or(|next| Some(*next) > answered)
}

#[cfg(test)]
#[path = "appends_test.rs"]
mod tests;
