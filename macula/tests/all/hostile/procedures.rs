//! Unauthorized calls and procedure registrations.

use macula::rpc::CallError;
use macula::{Call, CallRequest, Error, HandlerError, Reply};

use super::*;

fn call() -> wire::Call {
    wire::Call { procedure: "secret".into(), timeout_ms: 5_000, ..wire::Call::default() }
}

#[tokio::test]
async fn calls_are_refused_on_dedicated_and_shared_streams() {
    let fixture = Fixture::new(&[]).await;
    let answer = |_: Call| async { Ok::<_, HandlerError>(Reply::new("42")) };
    let _registration = fixture.victim.register("secret", answer).await.unwrap();
    let refused = fixture.hostile.ask(frame(FrameKind::CALL, &call(), "")).await.unwrap();
    assert_eq!(refused.kind(), FrameKind::ERROR);
    let refused: wire::CallFailure = refused.header().unwrap();
    assert_eq!(refused.code, wire::CallFailureCode::CallFailureForbidden as u32, "{}", refused.text);

    let opening = frame(FrameKind::CALLS, &wire::Calls {}, "");
    let (mut tx, mut rx) = fixture.hostile.transport.stream(fixture.hostile.victim, opening).await.unwrap();
    let body = wire::Call { timeout_ms: 0, ..call() }.encode_to_vec();
    let numbered =
        wire::NumberedCall { number: 3, timeout_ms: 5_000, call: body.into(), ..Default::default() };
    tx.send(frame(FrameKind::NUMBERED_CALL, &numbered, "")).await.unwrap();
    let response: wire::NumberedAnswer = rx.recv().await.unwrap().unwrap().header().unwrap();
    let failure = wire::CallFailure::decode(response.failure).unwrap();
    assert_eq!(failure.code, wire::CallFailureCode::CallFailureForbidden as u32);
    fixture.assert_refused("call `secret`");

    let answered = fixture.friend.ask(frame(FrameKind::CALL, &call(), "")).await.unwrap();
    assert_eq!((answered.kind(), answered.payload().as_ref()), (FrameKind::RESULT, &b"42"[..]));
}

#[tokio::test]
async fn forbidden_provider_is_never_called() {
    let mut fixture = Fixture::new(&["announce"]).await;
    let key = fixture.victim.operator().procedure_key("bank").unwrap();
    let offer = wire::ProcedureOffer::default();
    assert_eq!(fixture.hostile.announce(fixture.hostile.record(key, &offer, 1)).await, 0);
    let by_id = CallRequest::new("bank".parse().unwrap()).to(fixture.hostile.id()).payload("my pin");
    for request in [CallRequest::new("bank".parse().unwrap()).payload("my pin"), by_id] {
        match fixture.victim.call_with(request).await {
            Err(Error::Call(CallError::Forbidden { provider, text })) => {
                assert_eq!(
                    provider,
                    fixture.victim.node_id(),
                    "the caller's own policy should refuse the call"
                );
                assert!(text.contains("register `bank`"), "{text}");
            }
            other => panic!("{other:?}"),
        }
    }
    assert!(!fixture.hostile.has_received("my pin"));
    fixture.assert_refused("register `bank`");
    assert!(fixture.victim.operator().providers("bank").await.unwrap().is_empty());

    assert_eq!(fixture.friend.announce(fixture.friend.record(key, &offer, 1)).await, 0);
    let asked = fixture.victim.call("bank", "my pin").await;
    assert!(asked.is_err(), "the test peer never replies: {asked:?}");
    assert!(fixture.friend.has_received("my pin"));
}
