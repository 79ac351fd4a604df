//! Tests of [`RequestPipeline`] against an echo server, on the in-memory network under paused time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use macula_proto::{FrameKind, wire};
use macula_transport::memory::{Faults, MemoryNetwork, MemoryRx, MemoryTransport, MemoryTx};
use macula_transport::{Inbound, LaneId, PeerEvent, ResetCode};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::served::serve;

/// Echoes requests and counts streams. Hangs on "silence" and resets the stream on "reset".
#[derive(Clone, Default)]
struct Echo(Arc<AtomicUsize>);

impl Inbound<MemoryTransport> for Echo {
    fn on_peer(&self, _event: PeerEvent) {}
    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}
    async fn on_lane(&self, _from: NodeId, _lane: LaneId, _frame: Frame) {}
    async fn on_stream(&self, _from: NodeId, first: Frame, mut tx: MemoryTx, mut rx: MemoryRx) {
        self.0.fetch_add(1, Ordering::Relaxed);
        let mut next = Some(first);
        while let Some(frame) = next {
            match frame.payload().as_ref() {
                b"silence" => std::future::pending().await,
                b"reset" => return tx.reset(ResetCode::OVERLOADED),
                words => tx.send(saying(FrameKind::GROUP_TOLD, words)).await.unwrap(),
            }
            next = rx.recv().await.unwrap_or_default();
        }
        let _ = tx.finish();
    }
}

fn saying(kind: FrameKind, words: &[u8]) -> Frame {
    Frame::new(kind, &wire::GroupAsk::default(), words.to_vec().into()).unwrap()
}

struct Fixture {
    pipeline: RequestPipeline,
    here: MemoryTransport,
    there: NodeId,
    streams: Arc<AtomicUsize>,
    network: MemoryNetwork,
}

impl Fixture {
    fn new() -> Self {
        let network = MemoryNetwork::new(1);
        network.set_faults(Faults::lan());
        let here = network.node(1);
        let there = network.node(2);
        let echo = Echo::default();
        network.introduce_all();
        for node in [&here, &there] {
            tokio::spawn(serve(node.clone(), echo.clone(), CancellationToken::new()));
        }
        Self { pipeline: RequestPipeline::default(), here, there: there.local().id, streams: echo.0, network }
    }

    async fn call(&self, words: &str) -> Result<String, String> {
        let response =
            self.pipeline.call(&self.here, self.there, saying(FrameKind::GROUP_ASK, words.as_bytes()));
        Ok(String::from_utf8(response.await?.payload().to_vec()).unwrap())
    }

    fn streams(&self) -> usize {
        self.streams.load(Ordering::Relaxed)
    }
}

#[tokio::test(start_paused = true)]
async fn requests_share_a_stream_and_get_their_own_replies() {
    let fixture = Fixture::new();
    let words: Vec<_> = (0..3 * UNANSWERED_MAX).map(|number| number.to_string()).collect();
    let answers = join_all(words.iter().map(|words| fixture.call(words))).await;
    assert_eq!(answers.into_iter().collect::<Result<Vec<_>, _>>().unwrap(), words);
    assert_eq!(fixture.streams(), 1);
}

#[tokio::test(start_paused = true)]
async fn idle_stream_is_closed() {
    let fixture = Fixture::new();
    assert_eq!(fixture.call("one").await.unwrap(), "one");
    tokio::time::sleep(LINGER * 2).await;
    assert!(fixture.pipeline.open.lock().as_ref().is_some_and(|(_, requests)| requests.is_closed()));
    assert_eq!(fixture.call("two").await.unwrap(), "two");
    assert_eq!(fixture.streams(), 2);
}

#[tokio::test(start_paused = true)]
async fn reset_fails_pending_requests_and_opens_a_new_stream() {
    let fixture = Fixture::new();
    let answers = join_all(["one", "reset", "two", "three"].map(|words| fixture.call(words))).await;
    let outcomes: Vec<_> = answers.iter().map(Result::is_ok).collect();
    assert_eq!(outcomes[1..], [false; 3], "{answers:?}");
    assert_eq!(fixture.call("four").await.unwrap(), "four");
    assert_eq!(fixture.streams(), 2);
}

#[tokio::test(start_paused = true)]
async fn cancelled_request_does_not_block_later_ones() {
    let fixture = Fixture::new();
    let stuck = tokio::time::timeout(Duration::from_secs(1), fixture.call("silence")).await;
    assert!(stuck.is_err());
    assert_eq!(fixture.call("one").await.unwrap(), "one");
}

#[tokio::test(start_paused = true)]
async fn unreachable_node_fails_all_pending_requests() {
    let fixture = Fixture::new();
    fixture.network.crash(fixture.there);
    let answers = join_all(["one", "two", "three"].map(|words| fixture.call(words))).await;
    let causes: BTreeSet<_> = answers.into_iter().map(Result::unwrap_err).collect();
    assert_eq!(causes.len(), 1, "{causes:?}");
    assert_ne!(causes.first().map(String::as_str), Some(STREAM_ENDED));
}
