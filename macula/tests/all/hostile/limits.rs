//! A fully authorized peer cannot starve other peers by flooding a node.

use std::future::pending;
use std::pin::Pin;

use macula::rpc::{Handler, RegisterOptions};
use macula::{Call, HandlerError, Registration, Reply};
use macula_testkit::wait_until;
use tokio::task::{JoinSet, yield_now};
use tokio_util::task::AbortOnDropHandle;

use super::*;

/// Number of concurrent requests in a flood, which exceeds the per-peer limit.
const CONCURRENCY: usize = 500;

/// A source of floods over the hostile peer's connection.
#[derive(Clone)]
struct Flooder {
    transport: QuicTransport,
    victim: NodeId,
}

type Flood = Pin<Box<dyn Future<Output = ()> + Send>>;

impl Flooder {
    /// Sends `request` on many concurrent streams, endlessly.
    fn requests(&self, request: Frame) -> Flood {
        let flooder = self.clone();
        Box::pin(async move {
            let mut asking = JoinSet::new();
            loop {
                let flooder = flooder.clone();
                let request = request.clone();
                asking.spawn(async move {
                    if let Ok((mut tx, mut rx)) = flooder.transport.stream(flooder.victim, request).await {
                        let _ = tx.finish();
                        let _ = rx.recv().await;
                    }
                });
                if asking.len() >= CONCURRENCY {
                    asking.join_next().await;
                }
            }
        })
    }

    /// Sends `packet` as a datagram, endlessly.
    fn datagrams(&self, packet: Frame) -> Flood {
        let flooder = self.clone();
        Box::pin(async move {
            loop {
                (0..CONCURRENCY)
                    .for_each(|_| drop(flooder.transport.datagram(flooder.victim, packet.clone())));
                yield_now().await;
            }
        })
    }

    /// Sends numbered frames on `lane`, endlessly.
    fn lane_frames(&self, lane: LaneId, frame: impl Fn(u64) -> Frame + Send + 'static) -> Flood {
        let flooder = self.clone();
        Box::pin(async move {
            let lane = flooder.transport.lane(flooder.victim, lane).await.unwrap();
            for number in 1..u64::MAX {
                lane.send(frame(number)).await.unwrap();
            }
        })
    }
}

fn publish(sequence: u64) -> Frame {
    let header = wire::Publish { topic: "a.b".into(), epoch: 7, sequence, ..wire::Publish::default() };
    frame(FrameKind::PUBLISH, &header, "flood")
}

/// Builds a frame that subscribes the sender to a different shared object for each `number`.
fn follow(number: u64) -> Frame {
    let name = format!("{number:08}");
    let payload = [&[0, 4, 1, 1, name.len() as u8][..], name.as_bytes(), &[0]].concat();
    Frame::new(FrameKind::STATE, &(), payload.into()).unwrap()
}

async fn echo(call: Call) -> Result<Reply, HandlerError> {
    Ok(Reply::new(call.payload))
}

/// Registers a procedure whose concurrency limit the tests never reach.
async fn offer(victim: &Node, procedure: &str, handler: impl Handler) -> Registration {
    let options = RegisterOptions { concurrency_max: 10_000, ..RegisterOptions::default() };
    victim.register_in(Realm::default(), procedure, options, handler).await.unwrap()
}

fn call(procedure: &str) -> wire::Call {
    wire::Call { procedure: procedure.into(), timeout_ms: 5_000, ..wire::Call::default() }
}

#[tokio::test]
async fn other_peers_are_served_during_floods() {
    let fixture = Fixture::new(&[""]).await;
    let _registration = offer(&fixture.victim, "echo", echo).await;
    let _unread = fixture.victim.subscribe("a.#").await.unwrap();
    let flooder = Flooder { transport: fixture.hostile.transport.clone(), victim: fixture.hostile.victim };
    let find = wire::DhtFind { key: vec![7; 32].into(), records: true, ..wire::DhtFind::default() };
    let find = frame(FrameKind::DHT_FIND, &find, "");
    let floods = [
        flooder.datagrams(frame(FrameKind::SWIM_PING, &wire::SwimPacket::default(), "")),
        flooder.requests(frame(FrameKind::SWIM_SYNC, &wire::SwimSync::default(), "")),
        flooder.requests(find.clone()),
        flooder.requests(frame(FrameKind::CALL, &call("echo"), "flood")),
        flooder.requests(frame(FrameKind::GROUP_ASK, &wire::GroupAsk::default(), "")),
        flooder.lane_frames(LaneId::DATA, publish),
        flooder.lane_frames(LaneId::STATE, follow),
    ];
    for flood in floods {
        let _flooding = AbortOnDropHandle::new(tokio::spawn(flood));
        for _ in 0..5 {
            let answer = fixture.friend.ask(frame(FrameKind::CALL, &call("echo"), "x")).await.unwrap();
            assert_eq!((answer.kind(), answer.payload().as_ref()), (FrameKind::RESULT, &b"x"[..]));
            assert_eq!(fixture.friend.ask(find.clone()).await.unwrap().kind(), FrameKind::DHT_FOUND);
        }
    }
}

#[tokio::test]
async fn one_caller_cannot_exhaust_the_handlers() {
    let fixture = Fixture::new(&[""]).await;
    let hang =
        |call: Call| async move { if call.payload.is_empty() { pending().await } else { echo(call).await } };
    let _registration = offer(&fixture.victim, "hang", hang).await;
    let body: Bytes = wire::Call { timeout_ms: 0, ..call("hang") }.encode_to_vec().into();
    let opening = frame(FrameKind::CALLS, &wire::Calls {}, "");
    let mut streams = Vec::new();
    for calls in [1_024, 1] {
        let stream = fixture.hostile.transport.stream(fixture.hostile.victim, opening.clone()).await;
        let (mut tx, rx) = stream.unwrap();
        for number in 1..=calls {
            let call = body.clone();
            let numbered = wire::NumberedCall { number, timeout_ms: 60_000, call, ..Default::default() };
            tx.send(frame(FrameKind::NUMBERED_CALL, &numbered, "")).await.unwrap();
        }
        streams.push((tx, rx));
        // Wait for the first batch to start, so that the extra call is the one that is rejected.
        let in_flight = || {
            fixture
                .victim
                .operator()
                .metrics()
                .lines()
                .any(|line| line == "macula_rpc_handlers_in_flight 1024")
        };
        wait_until("1024 handlers are in flight", in_flight).await;
    }
    let refused: wire::NumberedAnswer = streams[1].1.recv().await.unwrap().unwrap().header().unwrap();
    let refused = wire::CallFailure::decode(refused.failure).unwrap();
    assert_eq!(refused.code, wire::CallFailureCode::CallFailureOverloaded as u32);
    let answer = fixture.friend.ask(frame(FrameKind::CALL, &call("hang"), "x")).await.unwrap();
    assert_eq!(answer.kind(), FrameKind::RESULT);
}
