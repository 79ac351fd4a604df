//! The appends to one follower, and its answers.
//!
//! A commit waits a moment for entries that it can ride along with, instead of having the next entries wait for its own way there and back: a
//! single client writes 960 times a second, and 490 times without that (`cargo xtask bench coordination --clients 1`, two cores).

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use macula_proto::Frame;
use macula_transport::{StreamRx, StreamTx, Transport};
use openraft::network::RPCTypes;
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use tokio::time::{sleep, timeout};

use super::network::{APPENDED_MAX, Link, Rpc, broken, over};
use super::pace::LATER;
use super::types::Types;
use crate::consensus::LogStore;

/// Appends that a follower has not answered, at most: it writes one to its disk while the next one is on its way. All that is proposed
/// meanwhile goes together in the one after them.
const UNANSWERED_MAX: usize = 2;

/// So long a commit waits for entries, once all before them are answered.
const COMMIT_ALONE_AFTER: Duration = Duration::from_millis(1);

type Request = AppendEntriesRequest<Types>;
type Answer = Rpc<StreamAppendResult<Types>>;

/// Sends what openraft has for a follower.
pub(super) struct Appends<'l, T: Transport, S, I> {
    link: &'l mut Link<T, S>,
    requests: I,
    /// There are no more requests.
    is_over: bool,
    stream: Option<(T::Tx, T::Rx)>,
    /// Where each append ends that was sent and not answered.
    unanswered: VecDeque<u64>,
    /// Where the entries end that were sent last. `None`: what came last had none.
    sent: Option<u64>,
}

impl<'l, T: Transport, S: LogStore, I: Stream<Item = Request> + Send + Unpin + 'l> Appends<'l, T, S, I> {
    pub(super) fn new(link: &'l mut Link<T, S>, requests: I) -> Self {
        let stream = link.appends.get_mut().take();
        Self { link, requests, is_over: false, stream, unanswered: VecDeque::new(), sent: None }
    }

    /// The answers, in order. Nothing follows another one than that the logs match.
    pub(super) fn answers(self) -> BoxStream<'l, Answer> {
        let answers = stream::unfold(Some(self), |appends| async move {
            let mut appends = appends?;
            let answer = appends.next().await?;
            let goes_on = matches!(answer, Ok(Ok(_)));
            Some((answer, goes_on.then_some(appends)))
        });
        answers.boxed()
    }

    /// Sends what is due until there is an answer.
    async fn next(&mut self) -> Option<Answer> {
        loop {
            let count = self.unanswered.len();
            if self.is_over && count == 0 {
                // For the next ones: heartbeats come one by one.
                *self.link.appends.get_mut() = self.stream.take();
                return None;
            }
            let may_send = !self.is_over && count < UNANSWERED_MAX;
            tokio::select! {
                biased;
                answer = timeout(APPENDED_MAX, received(&mut self.stream)), if count > 0 => {
                    let answer = answer.unwrap_or_else(|_| self.late()).and_then(|frame| self.link.appended(&frame));
                    if is_exact(&mut self.unanswered) || !matches!(answer, Ok(Ok(_))) {
                        return Some(answer);
                    }
                }
                request = due(self.link, &mut self.requests, self.sent, count == 0), if may_send => {
                    match request {
                        Some(request) => {
                            let sent = timeout(APPENDED_MAX, self.send(&request)).await;
                            if let Err(cause) = sent.unwrap_or_else(|_| self.late()) {
                                return Some(Err(cause));
                            }
                        }
                        None => self.is_over = true,
                    }
                }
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
            // An answer that was on its way is lost with the stream.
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
        Err(self.link.timed_out(RPCTypes::AppendEntries, APPENDED_MAX))
    }
}

/// What openraft has next, once it is due.
async fn due<T: Transport, S: LogStore>(
    link: &Link<T, S>,
    requests: &mut (impl Stream<Item = Request> + Unpin),
    sent: Option<u64>,
    is_idle: bool,
) -> Option<Request> {
    if let Some(sent) = sent {
        let mut log_end = link.asker.log_end.clone();
        let entries = async { log_end.wait_for(|end| *end > sent).await.is_ok() };
        let has_entries = match is_idle {
            true => timeout(COMMIT_ALONE_AFTER, entries).await.is_ok(),
            false => entries.await,
        };
        if has_entries && !link.is_first() {
            sleep(LATER).await;
        }
    }
    requests.next().await
}

/// The next frame. What is received when nobody waits any more comes the next time.
async fn received<Tx, Rx: StreamRx>(stream: &mut Option<(Tx, Rx)>) -> Rpc<Frame> {
    let Some((_, rx)) = stream else { return Err(over()) };
    rx.recv().await.map_err(broken)?.ok_or_else(over)
}

/// Whether the next answer speaks for no append but its own and earlier ones.
///
/// openraft takes it for one to all appends whose entries it covers, so also to one without entries that was made later. Then it would believe
/// that the follower followed at that time, when another may lead already. The answer to that one says the same.
fn is_exact(unanswered: &mut VecDeque<u64>) -> bool {
    let answered = unanswered.pop_front();
    unanswered.front().is_none_or(|next| Some(*next) > answered)
}

#[cfg(test)]
#[path = "appends_test.rs"]
mod tests;
