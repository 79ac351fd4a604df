//! Test nodes shared by the checks.

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use macula_proto::{Contact, Frame, FrameKind, NodeId, wire};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{Harness, NodeSpec, TIMEOUT};
use crate::{CloseReason, Inbound, LaneId, PeerEvent, PeerInfo, Target, Transport};

/// A running node that records everything it receives.
pub(super) struct Node<T: Transport> {
    pub(super) transport: T,
    pub(super) recorder: Arc<Recorder<T>>,
    streams: mpsc::Receiver<Opened<T>>,
    stop: CancellationToken,
    serving: JoinHandle<()>,
}

/// A stream that a peer opened.
pub(super) struct Opened<T: Transport> {
    pub(super) from: NodeId,
    pub(super) first: Frame,
    pub(super) tx: T::Tx,
    pub(super) rx: T::Rx,
}

/// State shared between a node and its handler.
pub(super) struct Recorder<T: Transport> {
    log: Mutex<Log>,
    changed: Notify,
    opened: mpsc::Sender<Opened<T>>,
    /// Whether stream handlers hold on to their stream and never return.
    hold_streams: bool,
}

#[derive(Default)]
pub(super) struct Log {
    pub(super) peers: Vec<PeerEvent>,
    pub(super) datagrams: Vec<(NodeId, Frame)>,
    pub(super) lanes: Vec<(NodeId, LaneId, Frame)>,
    /// Length of `lanes` at the last call to `on_lane_pause`.
    pub(super) frames_at_last_pause: usize,
    pub(super) handlers_begun: usize,
    pub(super) handlers_dropped: usize,
    blocked: BTreeSet<LaneId>,
}

impl Log {
    /// Returns the number of `Up` events for `peer`.
    pub(super) fn ups(&self, peer: NodeId) -> usize {
        self.peers.iter().filter(|event| matches!(event, PeerEvent::Up(info) if info.id == peer)).count()
    }

    /// Returns the close reasons reported for `peer`, in order.
    pub(super) fn downs(&self, peer: NodeId) -> Vec<CloseReason> {
        let down = |event: &PeerEvent| match event {
            PeerEvent::Down { id, reason } if *id == peer => Some(*reason),
            _ => None,
        };
        self.peers.iter().filter_map(down).collect()
    }

    /// Returns the numbers of the frames received on `lane`, in order.
    pub(super) fn numbers(&self, lane: LaneId) -> Vec<u32> {
        self.lanes.iter().filter(|(_, on, _)| *on == lane).map(|(_, _, frame)| number(frame)).collect()
    }
}

pub(super) async fn start<H: Harness>(harness: &H, n: u8) -> Node<H::Transport> {
    start_with(harness, NodeSpec::numbered(n)).await
}

pub(super) async fn start_with<H: Harness>(harness: &H, spec: NodeSpec) -> Node<H::Transport> {
    run(harness.node(spec).await, false)
}

/// Starts a node whose stream handlers never return.
pub(super) async fn start_holding<H: Harness>(harness: &H, n: u8) -> Node<H::Transport> {
    run(harness.node(NodeSpec::numbered(n)).await, true)
}

/// Starts nodes 1 and 2 and connects the first to the second.
pub(super) async fn connected_pair<H: Harness>(harness: &H) -> (Node<H::Transport>, Node<H::Transport>) {
    let a = start(harness, 1).await;
    let b = start(harness, 2).await;
    a.connect(&b).await;
    (a, b)
}

fn run<T: Transport>(transport: T, hold_streams: bool) -> Node<T> {
    let (opened, streams) = mpsc::channel(1024);
    let recorder = Arc::new(Recorder { log: Mutex::default(), changed: Notify::new(), opened, hold_streams });
    let stop = CancellationToken::new();
    let serving = tokio::spawn({
        let transport = transport.clone();
        let recorder = recorder.clone();
        let stop = stop.clone();
        async move { transport.serve(Handler(recorder), stop).await }
    });
    Node { transport, recorder, streams, stop, serving }
}

impl<T: Transport> Node<T> {
    pub(super) fn id(&self) -> NodeId {
        self.contact().id
    }

    pub(super) fn contact(&self) -> Contact {
        self.transport.local()
    }

    /// Connects to `other` and waits until both nodes have reported the connection.
    pub(super) async fn connect(&self, other: &Self) -> PeerInfo {
        let target = Target::Contact(other.contact());
        let info = within("connect", self.transport.connect(target)).await.expect("the peer is reachable");
        self.until("the dialler sees the peer come up", |log| log.ups(other.id()) > 0).await;
        other.until("the acceptor sees the peer come up", |log| log.ups(self.id()) > 0).await;
        info
    }

    /// Waits until `inspect` returns true for the log. `what` describes the condition in the timeout message.
    pub(super) async fn until(&self, what: &str, inspect: impl Fn(&Log) -> bool) {
        self.recorder.until(what, inspect).await;
    }

    pub(super) fn log<R>(&self, inspect: impl FnOnce(&Log) -> R) -> R {
        self.recorder.inspect(inspect)
    }

    /// Waits for the next stream that a peer opens.
    pub(super) async fn next_stream(&mut self) -> Opened<T> {
        within("a stream arrives", self.streams.recv()).await.expect("the node is running")
    }

    /// Blocks the handler of `lane` until `unblock` is called.
    pub(super) fn block(&self, lane: LaneId) {
        self.recorder.log.lock().blocked.insert(lane);
    }

    pub(super) fn unblock(&self, lane: LaneId) {
        self.recorder.log.lock().blocked.remove(&lane);
        self.recorder.changed.notify_waiters();
    }

    /// Starts a graceful shutdown. Use `stopped` to wait for it.
    pub(super) fn stop(&self) {
        self.stop.cancel();
    }

    /// Stops the node and waits until `serve` has returned.
    pub(super) async fn stopped(self) -> T {
        self.stop();
        within("serve returns", self.serving).await.expect("serve does not panic");
        self.transport
    }

    /// Terminates the node without notifying its peers.
    pub(super) async fn crash<H: Harness<Transport = T>>(self, harness: &H) {
        self.serving.abort();
        let _ = self.serving.await;
        drop(self.recorder);
        within("the node crashes", harness.crash(self.transport)).await;
    }
}

impl<T: Transport> Recorder<T> {
    pub(super) fn inspect<R>(&self, inspect: impl FnOnce(&Log) -> R) -> R {
        inspect(&self.log.lock())
    }

    pub(super) async fn until(&self, what: &str, inspect: impl Fn(&Log) -> bool) {
        within(what, async {
            loop {
                let changed = self.changed.notified();
                tokio::pin!(changed);
                changed.as_mut().enable();
                if inspect(&self.log.lock()) {
                    return;
                }
                changed.await;
            }
        })
        .await;
    }

    fn record(&self, record: impl FnOnce(&mut Log)) {
        record(&mut self.log.lock());
        self.changed.notify_waiters();
    }
}

struct Handler<T: Transport>(Arc<Recorder<T>>);

impl<T: Transport> Inbound<T> for Handler<T> {
    fn on_peer(&self, event: PeerEvent) {
        self.0.record(|log| log.peers.push(event));
    }

    fn on_datagram(&self, from: NodeId, frame: Frame) {
        self.0.record(|log| log.datagrams.push((from, frame)));
    }

    async fn on_lane(&self, from: NodeId, lane: LaneId, frame: Frame) {
        loop {
            let changed = self.0.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if !self.0.log.lock().blocked.contains(&lane) {
                break;
            }
            changed.await;
        }
        self.0.record(|log| log.lanes.push((from, lane, frame)));
    }

    fn on_lane_pause(&self, _from: NodeId, _lane: LaneId) {
        self.0.record(|log| log.frames_at_last_pause = log.lanes.len());
    }

    async fn on_stream(&self, from: NodeId, first: Frame, tx: T::Tx, rx: T::Rx) {
        if self.0.hold_streams {
            self.0.record(|log| log.handlers_begun += 1);
            let _held = (tx, rx, Dropped(self.0.clone()));
            std::future::pending::<()>().await;
        } else {
            // Sending only fails after the node has been dropped.
            let _ = self.0.opened.send(Opened { from, first, tx, rx }).await;
        }
    }
}

/// A guard that records when a handler's future is dropped.
struct Dropped<T: Transport>(Arc<Recorder<T>>);

impl<T: Transport> Drop for Dropped<T> {
    fn drop(&mut self) {
        self.0.record(|log| log.handlers_dropped += 1);
    }
}

/// Awaits `future`, and panics if it takes longer than [`TIMEOUT`].
pub(super) async fn within<F: Future>(what: &str, future: F) -> F::Output {
    match timeout(TIMEOUT, future).await {
        Ok(output) => output,
        Err(_elapsed) => panic!("timed out after {TIMEOUT:?}: {what}"),
    }
}

/// Creates a numbered frame with a payload of `payload_bytes` bytes.
pub(super) fn frame(number: u32, payload_bytes: usize) -> Frame {
    let payload = Bytes::from(vec![number as u8; payload_bytes]);
    Frame::new(FrameKind::PUBLISH, &wire::LaneOpen { lane: number }, payload).expect("within the limits")
}

/// Returns the number of a frame created by [`frame`].
pub(super) fn number(frame: &Frame) -> u32 {
    frame.header::<wire::LaneOpen>().map_or(u32::MAX, |header| header.lane)
}
