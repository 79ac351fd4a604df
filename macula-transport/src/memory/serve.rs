//! The receive side: one task per connection, with subtasks for each lane, each stream and the datagrams.

use std::collections::BTreeMap;
use std::sync::Arc;

use macula_proto::erase::boxed;
use macula_proto::{Frame, NodeId, Service};
use tokio::task::{Id, JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

use super::MemoryTransport;
use super::connection::{Arrival, ConnectionEnd, WorkGuard};
use super::endpoint::{Endpoint, Stage};
use super::pipe::PipeRx;
use super::stream::{MemoryRx, MemoryTx};
use crate::{CloseReason, Dropped, Inbound, LaneId, LaneMemory, PeerEvent, ResetCode, StreamRx, StreamTx};

/// Receives until `stop` is cancelled, then drains and closes. Returns immediately if the node crashes.
pub(super) async fn serve<H: Inbound<MemoryTransport>>(
    endpoint: Arc<Endpoint>,
    handler: H,
    stop: CancellationToken,
) {
    if !endpoint.advance(Stage::Serving) {
        tracing::warn!(node = %endpoint.id().short(), "`serve` was called twice, or after the node stopped");
        return;
    }
    // `Serving` terminates the node on drop, so dropping this future acts as a crash.
    let mut serving =
        Serving { endpoint, handler: Arc::new(handler), sides: JoinSet::new(), peers: BTreeMap::new() };
    serving.run(&stop).await;
    if serving.endpoint.dead.is_cancelled() {
        return;
    }
    serving.endpoint.advance(Stage::Stopping);
    serving.drain().await;
    serving.close().await;
}

struct Serving<H> {
    endpoint: Arc<Endpoint>,
    handler: Arc<H>,
    /// One task per connection.
    sides: JoinSet<()>,
    /// The connection task of each peer. A new connection is not read until the peer's previous connection
    /// has been reported as down.
    peers: BTreeMap<NodeId, Id>,
}

impl<H> Drop for Serving<H> {
    fn drop(&mut self) {
        self.endpoint.die();
    }
}

impl<H: Inbound<MemoryTransport>> Serving<H> {
    async fn run(&mut self, stop: &CancellationToken) {
        loop {
            self.attach();
            tokio::select! {
                biased;
                () = self.endpoint.dead.cancelled() => return,
                () = stop.cancelled() => return,
                Some(done) = self.sides.join_next_with_id() => self.on_side_done(done),
                () = self.endpoint.arrived.notified() => {}
            }
        }
    }

    /// Waits for both sides of each connection to finish their lanes and streams, up to the drain timeout.
    async fn drain(&mut self) {
        let ends = self.endpoint.ends();
        for end in &ends {
            end.drain();
        }
        let all = async {
            for end in &ends {
                end.drained().await;
            }
        };
        let in_time = tokio::time::timeout(self.endpoint.config.drain_timeout, all);
        tokio::select! {
            biased;
            () = self.endpoint.dead.cancelled() => {}
            drained = in_time => if drained.is_err() {
                tracing::debug!(node = %self.endpoint.id().short(), "stopped before everything was delivered");
            }
        }
    }

    async fn close(&mut self) {
        for end in self.endpoint.ends() {
            end.close(CloseReason::Shutdown);
        }
        loop {
            tokio::select! {
                biased;
                () = self.endpoint.dead.cancelled() => return,
                done = self.sides.join_next_with_id() => match done {
                    Some(done) => self.on_side_done(done),
                    None => return,
                },
            }
        }
    }

    /// Spawns a task for each new connection.
    fn attach(&mut self) {
        loop {
            let next = self.endpoint.pool.lock().attach(|peer| !self.peers.contains_key(peer));
            let Some(end) = next else { return };
            let peer = end.peer();
            let task = self.sides.spawn(boxed(run_side(end, self.handler.clone())));
            self.peers.insert(peer, task.id());
        }
    }

    fn on_side_done(&mut self, done: Result<(Id, ()), JoinError>) {
        let id = match &done {
            Ok((id, ())) => *id,
            Err(error) => error.id(),
        };
        if let Err(error) = done {
            tracing::error!(node = %self.endpoint.id().short(), %error, "a connection's task failed");
        }
        self.peers.retain(|_, task| *task != id);
    }
}

/// Emits the `Up` event, reads from the connection until it closes, and then emits the `Down` event.
async fn run_side<H: Inbound<MemoryTransport>>(end: ConnectionEnd, handler: Arc<H>) {
    handler.on_peer(PeerEvent::Up(end.info()));
    let mut lanes = JoinSet::new();
    let mut streams = JoinSet::new();
    streams.spawn(boxed(read_datagrams(end.clone(), handler.clone())));
    loop {
        tokio::select! {
            biased;
            () = end.closed() => break,
            arrival = end.next_arrival() => match arrival {
                Arrival::Lane(lane, pipe, work) => {
                    lanes.spawn(boxed(read_lane(end.clone(), lane, pipe, work, handler.clone())));
                }
                Arrival::Stream(tx, rx) => {
                    streams.spawn(boxed(run_stream(end.clone(), tx, rx, handler.clone())));
                }
            },
            Some(done) = lanes.join_next() => if is_panic(&end, done) {
                // Without its reader, the lane would block forever. Reconnecting creates new lanes.
                end.close(CloseReason::Lost);
            },
            Some(done) = streams.join_next() => { is_panic(&end, done); }
        }
    }
    // A paused node must not observe the close yet.
    end.until_running().await;
    streams.shutdown().await;
    // Deliver the frames that have already arrived. The readers exit on their own afterwards.
    let handed_over = async { while lanes.join_next().await.is_some() {} };
    if tokio::time::timeout(end.drain_timeout(), handed_over).await.is_err() {
        tracing::debug!(peer = %end.peer().short(), "dropped undelivered lane frames of a closed connection");
    }
    handler.on_peer(PeerEvent::Down { id: end.peer(), reason: end.reason() });
}

fn is_panic(end: &ConnectionEnd, done: Result<(), JoinError>) -> bool {
    let Err(error) = done else { return false };
    if error.is_panic() {
        tracing::error!(peer = %end.peer().short(), %error, "a handler panicked");
    }
    error.is_panic()
}

async fn read_datagrams<H: Inbound<MemoryTransport>>(end: ConnectionEnd, handler: Arc<H>) {
    loop {
        let frame = end.mine().datagrams.next().await;
        end.until_running().await;
        if !end.hears_peer() {
            continue;
        }
        end.count_received(&frame);
        if is_known(&end, &frame) {
            handler.on_datagram(end.peer(), frame);
        }
    }
}

async fn read_lane<H: Inbound<MemoryTransport>>(
    end: ConnectionEnd,
    lane: LaneId,
    mut pipe: PipeRx,
    work: WorkGuard,
    handler: Arc<H>,
) {
    let mut memory = LaneMemory::default();
    while let Ok(Some(frame)) = pipe.recv().await {
        if is_known(&end, &frame) {
            handler.on_lane_with(end.peer(), lane, frame, &mut memory).await;
            handler.on_lane_pause(end.peer(), lane);
        }
    }
    // Hold the guard until the handler has processed the last frame, because draining waits for it.
    drop(work);
}

async fn run_stream<H: Inbound<MemoryTransport>>(
    end: ConnectionEnd,
    mut tx: MemoryTx,
    mut rx: MemoryRx,
    handler: Arc<H>,
) {
    // There is no first frame if the stream ended or was reset before one arrived.
    let Some(first) = rx.first().await else { return };
    if is_known(&end, &first) {
        handler.on_stream(end.peer(), first, tx, rx).await;
    } else {
        tx.reset(ResetCode::UNKNOWN);
        rx.stop(ResetCode::UNKNOWN);
    }
}

/// Returns whether the frame belongs to a higher layer. Other frames are counted as dropped.
fn is_known(end: &ConnectionEnd, frame: &Frame) -> bool {
    let known = !matches!(frame.kind().service(), Service::Unknown | Service::Transport);
    if !known {
        end.count_dropped(Dropped::UnknownKind);
    }
    known
}
