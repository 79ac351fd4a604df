//! What a node can do to others that is allowed everything: it gets its share, and they get theirs.

use std::future::pending;
use std::pin::Pin;

use macula::{Call, Handler, HandlerError, RegisterOptions, Registration, Reply};
use tokio::task::{JoinSet, yield_now};
use tokio_util::task::AbortOnDropHandle;

use super::*;

/// More requests than one peer has served at a time.
const MANY: usize = 500;

/// The hostile node's connection.
#[derive(Clone)]
struct Line {
    transport: QuicTransport,
    victim: NodeId,
}

type Flood = Pin<Box<dyn Future<Output = ()> + Send>>;

impl Line {
    /// Asks the same on many streams at once, for ever.
    fn ask(&self, question: Frame) -> Flood {
        let line = self.clone();
        Box::pin(async move {
            let mut asking = JoinSet::new();
            loop {
                let line = line.clone();
                let question = question.clone();
                asking.spawn(async move {
                    if let Ok((mut tx, mut rx)) = line.transport.stream(line.victim, question).await {
                        let _ = tx.finish();
                        let _ = rx.recv().await;
                    }
                });
                if asking.len() >= MANY {
                    asking.join_next().await;
                }
            }
        })
    }

    /// Sends the same datagram for ever.
    fn send(&self, packet: Frame) -> Flood {
        let line = self.clone();
        Box::pin(async move {
            loop {
                (0..MANY).for_each(|_| drop(line.transport.datagram(line.victim, packet.clone())));
                yield_now().await;
            }
        })
    }

    /// Sends frames on a lane for ever.
    fn tell(&self, lane: LaneId, frame: impl Fn(u64) -> Frame + Send + 'static) -> Flood {
        let line = self.clone();
        Box::pin(async move {
            let lane = line.transport.lane(line.victim, lane).await.unwrap();
            for number in 1.. {
                lane.send(frame(number)).await.unwrap();
            }
        })
    }
}

fn publish(sequence: u64) -> Frame {
    let header = wire::Publish { topic: "a.b".into(), epoch: 7, sequence, ..wire::Publish::default() };
    frame(FrameKind::PUBLISH, &header, "flood")
}

/// Says that its sender has another shared object open.
fn follow(number: u64) -> Frame {
    let name = format!("{number:08}");
    let payload = [&[0, 4, 1, 1, name.len() as u8][..], name.as_bytes(), &[0]].concat();
    Frame::new(FrameKind::STATE, &(), payload.into()).unwrap()
}

async fn echo(call: Call) -> Result<Reply, HandlerError> {
    Ok(Reply::new(call.payload))
}

/// Offers a procedure with room for all that can come.
async fn offer(victim: &Node, procedure: &str, handler: impl Handler) -> Registration {
    let options = RegisterOptions { concurrency_max: 10_000, ..RegisterOptions::default() };
    victim.register_in(Realm::default(), procedure, options, handler).await.unwrap()
}

fn call(procedure: &str) -> wire::Call {
    wire::Call { procedure: procedure.into(), timeout_ms: 5_000, ..wire::Call::default() }
}

#[tokio::test]
async fn others_are_served_whatever_one_node_floods() {
    let scene = Scene::new(&[""]).await;
    let _offer = offer(&scene.victim, "echo", echo).await;
    let _unread = scene.victim.subscribe("a.#").await.unwrap();
    let line = Line { transport: scene.hostile.transport.clone(), victim: scene.hostile.victim };
    let find = wire::DhtFind { key: vec![7; 32].into(), records: true, ..wire::DhtFind::default() };
    let find = frame(FrameKind::DHT_FIND, &find, "");
    let floods = [
        line.send(frame(FrameKind::SWIM_PING, &wire::SwimPacket::default(), "")),
        line.ask(frame(FrameKind::SWIM_SYNC, &wire::SwimSync::default(), "")),
        line.ask(find.clone()),
        line.ask(frame(FrameKind::CALL, &call("echo"), "flood")),
        line.ask(frame(FrameKind::GROUP_ASK, &wire::GroupAsk::default(), "")),
        line.tell(LaneId::DATA, publish),
        line.tell(LaneId::STATE, follow),
    ];
    for flood in floods {
        let _flooding = AbortOnDropHandle::new(tokio::spawn(flood));
        for _ in 0..5 {
            let answer = scene.friend.ask(frame(FrameKind::CALL, &call("echo"), "x")).await.unwrap();
            assert_eq!((answer.kind(), answer.payload().as_ref()), (FrameKind::RESULT, &b"x"[..]));
            assert_eq!(scene.friend.ask(find.clone()).await.unwrap().kind(), FrameKind::DHT_FOUND);
        }
    }
}

#[tokio::test]
async fn one_caller_does_not_take_all_handlers() {
    let scene = Scene::new(&[""]).await;
    let hang =
        |call: Call| async move { if call.payload.is_empty() { pending().await } else { echo(call).await } };
    let _offer = offer(&scene.victim, "hang", hang).await;
    let body: Bytes = wire::Call { timeout_ms: 0, ..call("hang") }.encode_to_vec().into();
    let opening = frame(FrameKind::CALLS, &wire::Calls {}, "");
    let mut streams = Vec::new();
    for calls in [1_024, 1] {
        let stream = scene.hostile.transport.stream(scene.hostile.victim, opening.clone()).await;
        let (mut tx, rx) = stream.unwrap();
        for number in 1..=calls {
            let call = body.clone();
            let numbered = wire::NumberedCall { number, timeout_ms: 60_000, call, ..Default::default() };
            tx.send(frame(FrameKind::NUMBERED_CALL, &numbered, "")).await.unwrap();
        }
        streams.push((tx, rx));
        // They are begun in order.
        let in_flight =
            || scene.victim.metrics().lines().any(|line| line == "macula_rpc_handlers_in_flight 1024");
        while !in_flight() {
            yield_now().await;
        }
    }
    let refused: wire::NumberedAnswer = streams[1].1.recv().await.unwrap().unwrap().header().unwrap();
    let refused = wire::CallFailure::decode(refused.failure).unwrap();
    assert_eq!(refused.code, wire::CallFailureCode::CallFailureOverloaded as u32);
    let answer = scene.friend.ask(frame(FrameKind::CALL, &call("hang"), "x")).await.unwrap();
    assert_eq!(answer.kind(), FrameKind::RESULT);
}
