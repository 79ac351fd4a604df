//! Pipelines requests to the leader over one stream, with one frame in each direction per request.
//!
//! ```text
//! client ── GROUP_ASK ── GROUP_ASK ── GROUP_ASK ──▶ each is proposed on arrival
//!        ◀────────────── GROUP_TOLD ── GROUP_TOLD ── replies in request order
//! ```

use std::time::Duration;

use macula_proto::erase::boxed;
use macula_proto::{Frame, NodeId};
use macula_transport::{FrameBatch, StreamRx, StreamTx, Transport};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::group::error::Result;

/// Maximum number of unanswered requests on a stream. Further senders wait.
pub(super) const UNANSWERED_MAX: usize = 1_024;

/// Maximum number of frames sent in one batch.
const BATCH_MAX: usize = 64;

/// Idle time after which a stream is closed.
const LINGER: Duration = Duration::from_secs(5);

/// The shared stream for this node's requests.
#[derive(Default)]
pub(crate) struct RequestPipeline {
    open: Mutex<Option<(NodeId, Requests)>>,
}

type Requests = mpsc::Sender<PendingRequest>;

struct PendingRequest {
    frame: Frame,
    reply: ReplySender,
}

type ReplySender = oneshot::Sender<Result<Frame, String>>;

impl RequestPipeline {
    /// Sends a request to `node` and returns the reply, or a description of the failure.
    pub(crate) async fn call<T: Transport>(
        &self,
        transport: &T,
        node: NodeId,
        frame: Frame,
    ) -> Result<Frame, String> {
        let (reply, answer) = oneshot::channel();
        let mut pending = PendingRequest { frame, reply };
        loop {
            let mut using =
                InFlight { pipeline: self, requests: self.requests(transport, node), is_answered: false };
            match using.requests.send(pending).await {
                Ok(()) => {
                    let answer = answer.await.unwrap_or_else(|_| Err(STREAM_ENDED.into()));
                    using.is_answered = answer.is_ok();
                    return answer;
                }
                // The stream has just closed. Retry on a new one.
                Err(mpsc::error::SendError(back)) => pending = back,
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
        let (requests, queue) = mpsc::channel(BATCH_MAX);
        tokio::spawn(boxed(drive_stream(transport.clone(), node, queue)));
        *open = Some((node, requests.clone()));
        requests
    }
}

pub(super) const STREAM_ENDED: &str = "the stream ended without an answer";

/// Guard for an outstanding request. If it is dropped unanswered, the stream may be stuck, so the next
/// request opens a new one.
struct InFlight<'l> {
    pipeline: &'l RequestPipeline,
    requests: Requests,
    is_answered: bool,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            let mut open = self.pipeline.open.lock();
            open.take_if(|(_, requests)| requests.same_channel(&self.requests));
        }
    }
}

/// Drives one stream until it is idle or fails.
async fn drive_stream<T: Transport>(transport: T, node: NodeId, mut queue: mpsc::Receiver<PendingRequest>) {
    let Some(first) = queue.recv().await else { return };
    let (tx, mut rx) = match transport.stream(node, first.frame).await {
        Ok(stream) => stream,
        Err(cause) => {
            queue.close();
            let _ = first.reply.send(Err(cause.to_string()));
            while let Some(other) = queue.recv().await {
                let _ = other.reply.send(Err(cause.to_string()));
            }
            return;
        }
    };
    rx.expect_many();
    let (wait, mut waiting) = mpsc::channel(UNANSWERED_MAX);
    let asking = async {
        if wait.send(first.reply).await.is_ok() {
            send_all(tx, queue, wait).await;
        }
    };
    let answering = async {
        while let Some(reply) = waiting.recv().await {
            let Ok(Some(frame)) = rx.recv().await else { return };
            let _ = reply.send(Ok(frame));
        }
    };
    futures_util::pin_mut!(asking, answering);
    tokio::select! {
        // All replies have arrived, or the stream has ended.
        () = &mut answering => {}
        () = &mut asking => answering.await,
    }
}

/// Sends requests until the stream has been idle for [`LINGER`] or the connection starts draining.
async fn send_all(
    mut tx: impl StreamTx,
    mut queue: mpsc::Receiver<PendingRequest>,
    wait: mpsc::Sender<ReplySender>,
) {
    let draining = tx.draining();
    let mut together = Vec::new();
    loop {
        tokio::select! {
            biased;
            // Checked first, since a steady flow of requests would keep the stream on the old connection.
            () = draining.cancelled(), if !queue.is_closed() => queue.close(),
            count = queue.recv_many(&mut together, BATCH_MAX) => if count == 0 { break },
            () = tokio::time::sleep(LINGER) => queue.close(),
        }
        let mut batch = FrameBatch::default();
        for PendingRequest { frame, reply } in together.drain(..) {
            if wait.send(reply).await.is_err() {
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

#[cfg(test)]
#[path = "pipeline_test.rs"]
mod tests;
