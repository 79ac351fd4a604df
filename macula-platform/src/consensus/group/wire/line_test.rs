//! A [`Line`] to a node that answers each request with the same words, on the in-memory network under paused time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use macula_proto::{FrameKind, wire};
use macula_transport::memory::{Faults, MemoryNetwork, MemoryRx, MemoryTransport, MemoryTx};
use macula_transport::{Inbound, LaneId, PeerEvent};
use tokio_util::sync::CancellationToken;

use super::*;

/// Counts its streams, and answers: but "silence" it keeps, and at "reset" it gives the stream up.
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

struct Between {
    line: Line,
    here: MemoryTransport,
    there: NodeId,
    streams: Arc<AtomicUsize>,
    network: MemoryNetwork,
}

impl Between {
    fn new() -> Self {
        let network = MemoryNetwork::new(1);
        network.set_faults(Faults::lan());
        let here = network.node(1);
        let there = network.node(2);
        let echo = Echo::default();
        network.introduce_all();
        for node in [&here, &there] {
            let node = node.clone();
            let echo = echo.clone();
            tokio::spawn(async move { node.serve(echo, CancellationToken::new()).await });
        }
        Self { line: Line::default(), here, there: there.local().id, streams: echo.0, network }
    }

    async fn ask(&self, words: &str) -> Result<String, String> {
        let asked = self.line.ask(&self.here, self.there, saying(FrameKind::GROUP_ASK, words.as_bytes()));
        Ok(String::from_utf8(asked.await?.payload().to_vec()).unwrap())
    }

    fn streams(&self) -> usize {
        self.streams.load(Ordering::Relaxed)
    }
}

#[tokio::test(start_paused = true)]
async fn requests_share_a_stream_and_each_gets_its_own_answer() {
    let between = Between::new();
    let words: Vec<_> = (0..3 * UNANSWERED_MAX).map(|number| number.to_string()).collect();
    let answers = join_all(words.iter().map(|words| between.ask(words))).await;
    assert_eq!(answers.into_iter().collect::<Result<Vec<_>, _>>().unwrap(), words);
    assert_eq!(between.streams(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_nobody_needs_is_closed() {
    let between = Between::new();
    assert_eq!(between.ask("one").await.unwrap(), "one");
    // tidy: allow(sleep): paused time
    tokio::time::sleep(LINGER * 2).await;
    assert!(between.line.open.lock().as_ref().is_some_and(|(_, requests)| requests.is_closed()));
    assert_eq!(between.ask("two").await.unwrap(), "two");
    assert_eq!(between.streams(), 2);
}

#[tokio::test(start_paused = true)]
async fn whoever_waits_hears_of_a_stream_that_ended_and_the_next_one_has_another() {
    let between = Between::new();
    let answers = join_all(["one", "reset", "two", "three"].map(|words| between.ask(words))).await;
    let outcomes: Vec<_> = answers.iter().map(Result::is_ok).collect();
    assert_eq!(outcomes[1..], [false; 3], "{answers:?}");
    assert_eq!(between.ask("four").await.unwrap(), "four");
    assert_eq!(between.streams(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_is_given_up_holds_up_no_later_one() {
    let between = Between::new();
    let stuck = tokio::time::timeout(Duration::from_secs(1), between.ask("silence")).await;
    assert!(stuck.is_err());
    assert_eq!(between.ask("one").await.unwrap(), "one");
}

#[tokio::test(start_paused = true)]
async fn all_who_wait_hear_that_a_node_cannot_be_reached() {
    let between = Between::new();
    between.network.crash(between.there);
    let answers = join_all(["one", "two", "three"].map(|words| between.ask(words))).await;
    let causes: BTreeSet<_> = answers.into_iter().map(Result::unwrap_err).collect();
    assert_eq!(causes.len(), 1, "{causes:?}");
    assert_ne!(causes.first().map(String::as_str), Some(OVER));
}
