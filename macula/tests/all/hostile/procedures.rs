//! Calling, and answering calls, without the right to.

use macula::{Call, CallError, CallRequest, Error, HandlerError, Reply};

use super::*;

fn call() -> wire::Call {
    wire::Call { procedure: "secret".into(), timeout_ms: 5_000, ..wire::Call::default() }
}

#[tokio::test]
async fn it_calls_nothing_neither_on_a_stream_of_its_own_nor_on_a_shared_one() {
    let scene = Scene::new(&[]).await;
    let answer = |_: Call| async { Ok::<_, HandlerError>(Reply::new("42")) };
    let _offer = scene.victim.register("secret", answer).await.unwrap();
    let refused = scene.hostile.ask(frame(FrameKind::CALL, &call(), "")).await.unwrap();
    assert_eq!(refused.kind(), FrameKind::ERROR);
    let refused: wire::CallFailure = refused.header().unwrap();
    assert_eq!(refused.code, wire::CallFailureCode::CallFailureForbidden as u32, "{}", refused.text);

    let opening = frame(FrameKind::CALLS, &wire::Calls {}, "");
    let (mut tx, mut rx) = scene.hostile.transport.stream(scene.hostile.victim, opening).await.unwrap();
    let body = wire::Call { timeout_ms: 0, ..call() }.encode_to_vec();
    let numbered =
        wire::NumberedCall { number: 3, timeout_ms: 5_000, call: body.into(), ..Default::default() };
    tx.send(frame(FrameKind::NUMBERED_CALL, &numbered, "")).await.unwrap();
    let told: wire::NumberedAnswer = rx.recv().await.unwrap().unwrap().header().unwrap();
    let failure = wire::CallFailure::decode(told.failure).unwrap();
    assert_eq!(failure.code, wire::CallFailureCode::CallFailureForbidden as u32);
    scene.assert_refused("call `secret`");

    let answered = scene.friend.ask(frame(FrameKind::CALL, &call(), "")).await.unwrap();
    assert_eq!((answered.kind(), answered.payload().as_ref()), (FrameKind::RESULT, &b"42"[..]));
}

#[tokio::test]
async fn nobody_calls_what_it_offers() {
    let mut scene = Scene::new(&["announce"]).await;
    let key = scene.victim.procedure_key("bank").unwrap();
    let offer = wire::ProcedureOffer::default();
    assert_eq!(scene.hostile.announce(scene.hostile.record(key, &offer, 1)).await, 0);
    let by_id = CallRequest::new("bank".parse().unwrap()).to(scene.hostile.id()).payload("my pin");
    for request in [CallRequest::new("bank".parse().unwrap()).payload("my pin"), by_id] {
        match scene.victim.call_with(request).await {
            Err(Error::Call(CallError::Forbidden { provider, text })) => {
                assert_eq!(provider, scene.victim.node_id(), "it is this node's policy");
                assert!(text.contains("register `bank`"), "{text}");
            }
            other => panic!("{other:?}"),
        }
    }
    assert!(!scene.hostile.has_heard("my pin"));
    scene.assert_refused("register `bank`");
    assert!(scene.victim.providers("bank").await.unwrap().is_empty());

    assert_eq!(scene.friend.announce(scene.friend.record(key, &offer, 1)).await, 0);
    let asked = scene.victim.call("bank", "my pin").await;
    assert!(asked.is_err(), "the friend answers nothing: {asked:?}");
    assert!(scene.friend.has_heard("my pin"));
}
