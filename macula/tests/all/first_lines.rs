//! Lines that a newcomer writes without reading the documentation.

use std::borrow::Cow;
use std::error::Error;
use std::sync::Mutex;

use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use macula::coordination::{ElectionName, FencingToken, JobReceipt, LogOffset};
use macula::pubsub::{Pattern, SubscribeOptions};
use macula::rpc::CallError;
use macula::{Call, CallRequest, Decode, HandlerError, Json, Name, Node, NodeId, Realm};
use macula_testkit::TIMEOUT;
use serde::{Deserialize, Serialize};

use crate::support::loopback;

type Outcome = Result<(), Box<dyn Error>>;

#[tokio::test]
async fn socket_addresses_are_seeds() -> Outcome {
    let first = loopback().start().await?;
    let second = loopback().seed_addr(first.listen_addrs()[0]).start().await?;
    let third =
        loopback().seeds(first.listen_addrs()).seeds([second.listen_addrs()[0].to_string()]).start().await?;
    crate::support::wait_for_members(&[&first, &second, &third]).await;
    Ok(())
}

#[tokio::test]
async fn names_and_payloads_are_borrowed() -> Outcome {
    let node = loopback().start().await?;
    let topic = String::from("home.kitchen");
    let mut rooms = node.subscribe(&topic).await?;
    let name = Name::try_from(&topic)?;
    assert_eq!(Name::try_from(topic.clone())?, Name::try_from("home.kitchen")?);
    assert!(name.starts_with("home.") && Name::try_from("home..kitchen").is_err());

    let text = String::from("on");
    let bytes = text.clone().into_bytes();
    node.publish(&name, &text).await?;
    node.publish(&name, text.as_str()).await?;
    node.publish(&name, text.trim()).await?;
    node.publish(&name, String::from_utf8_lossy(&bytes)).await?;
    node.publish(&name, &bytes).await?;
    node.publish(&name, &bytes[..]).await?;
    node.publish(&name, b"on").await?;
    node.publish(&name, *b"on").await?;
    for _ in 0..8 {
        assert_eq!(rooms.recv().await.unwrap().text()?, text);
    }
    node.publish(&name, ()).await?;
    let message = rooms.recv().await.unwrap();
    node.publish(&message.topic, &message.payload).await?;
    assert!(rooms.recv().await.unwrap().payload.is_empty());

    // These would stop compiling if names were generic.
    node.publish(Cow::from(&topic).as_ref(), "on").await?;
    node.publish(&Mutex::new(topic).into_inner().map(Box::new)?, "on").await?;
    Ok(())
}

#[tokio::test]
async fn entries_and_requests_are_borrowed() -> Outcome {
    async fn append_own(log: &macula::Log, entry: impl macula::payload::IntoEntry) -> Outcome {
        log.append(entry).await?;
        Ok(())
    }
    let node = loopback().start().await?;
    let text = String::from("on");
    let bytes = text.clone().into_bytes();
    let log = node.log("switches")?;
    log.append(&text).await?;
    log.append(&bytes).await?;
    log.append(b"on").await?;
    log.append_many(std::slice::from_ref(&text)).await?;
    log.append(&log.read(LogOffset(0)).await?.entries[0].entry).await?;
    append_own(&log, Json(1)).await?;
    let entries: Vec<_> = log.read(LogOffset(0)).await?.entries.into_iter().map(|it| it.entry).collect();
    assert_eq!(entries, ["on", "on", "on", "on", "on", "1"]);

    let election = node.election("cashier")?;
    election.campaign(&text).await?;
    assert_eq!(election.get_leader().await?.unwrap().value, text);
    let lamp = node.state().lww("lamp").await?;
    lamp.set(&text).await?;
    assert_eq!(lamp.get().unwrap(), text);
    let modes = node.state().set("modes").await?;
    modes.add(&text).await?;
    modes.remove(&bytes).await?;
    assert_eq!(modes.changes().next().await.unwrap().len(), 0);

    // The marker of these conversions must not disturb the inference of element types.
    lamp.set(vec![1]).await?;
    lamp.set_for(&[2][..], TIMEOUT).await?;
    modes.add_all([vec![], vec![3]].into_iter().skip(1)).await?;
    node.state().mv("owners").await?.set(vec![4]).await?;

    let request = CallRequest::new("switch".parse()?);
    assert_eq!(request.clone().payload(&text).payload, request.payload(b"on").payload);
    Ok(())
}

#[tokio::test]
async fn requests_take_json_and_handlers_use_the_question_mark() -> Outcome {
    fn boxed(text: &str) -> Result<i64, Box<dyn Error>> {
        Ok(text.parse()?)
    }
    fn sendable(number: i64) -> Result<u8, Box<dyn Error + Send + Sync>> {
        Ok(number.try_into()?)
    }
    let node = loopback().start().await?;
    let first = |call: Call| async move {
        assert_eq!(call.content_type, "application/json");
        let Json(texts) = call.decode::<Json<Vec<String>>>()?;
        let text = texts.first().ok_or("the list is empty")?;
        texts.get(1).map_or(Ok(()), |extra| Err(format!("`{extra}` is too much")))?;
        let number = boxed(text)?;
        macula::reply(Json(sendable(number).map_err(HandlerError::other)?))
    };
    let _offer = node.register("first", first).await?;
    let request = CallRequest::new("first".try_into()?);
    let call = async |texts: &[&str]| match node.call_with(request.clone().payload(Json(texts))).await {
        Ok(reply) => reply.text().unwrap(),
        Err(error) => error.to_string(),
    };
    assert_eq!(call(&["7"]).await, "7");
    assert_eq!(call(&[]).await, "the handler failed: the list is empty");
    assert_eq!(call(&["7", "8"]).await, "the handler failed: `8` is too much");
    assert_eq!(call(&["x"]).await, "the handler failed: invalid digit found in string");
    assert_eq!(call(&["700"]).await, format!("the handler failed: {}", sendable(700).unwrap_err()));

    let wrong = request.clone().payload(Json(std::collections::BTreeMap::from([((1, 2), 3)])));
    assert!(matches!(node.call_with(wrong).await, Err(macula::Error::Call(CallError::Encoding(_)))));
    assert_eq!(request.payload(vec![1, 2]).payload, [1, 2][..], "the element type is still inferred");
    Ok(())
}

#[test]
fn ids_and_tokens_are_serialized_as_they_are_displayed() -> Outcome {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Saved(NodeId, Name, Realm, Pattern, ElectionName, FencingToken, LogOffset, JobReceipt);

    let id = NodeId::from_bytes([7; 32]);
    let receipt = r#"{"consumer":"0.3","offset":4,"attempt":1}"#;
    let json = format!(r#"["{id}","home.hall","default","home.*","cashier","0.17",42,{receipt}]"#);
    let saved: Saved = serde_json::from_str(&json)?;
    assert_eq!((saved.0, saved.5, saved.6), (id, "0.17".parse()?, LogOffset(42)));
    assert_eq!(serde_json::to_string(&saved)?, json);
    assert!(serde_json::from_str::<Name>(r#""home..hall""#).is_err());
    Ok(())
}

#[tokio::test]
async fn handles_are_printed_and_watchers_are_streams() -> Outcome {
    fn is_stream(_: impl Stream + Send + Unpin + std::fmt::Debug + 'static) {}

    let node: Node = loopback().start().await?;
    let election = node.election("cashier")?;
    let lock = node.lock("till")?;
    let log = node.log("sales")?;
    let counter = node.state().counter("visits").await?;
    let printed = format!("{election:?} {lock:?} {log:?} {counter:?}");
    assert_eq!(printed, "Election(cashier in default) Lock(till) Log(sales in default) Counter(visits)");
    let guard = lock.acquire(TIMEOUT).await?;
    assert_eq!(format!("{guard:?}"), format!("LockGuard({})", guard.token()));

    is_stream(node.member_events());
    is_stream(node.operator().events());
    is_stream(node.feed(&SubscribeOptions::default()));
    is_stream(election.changes());
    is_stream(counter.changes());
    log.append_many(["tea", "cake"]).await?;
    let sales: Vec<_> =
        log.tail(LogOffset(0)).into_stream().take(2).map_ok(|sale| sale.entry).try_collect().await?;
    assert_eq!(sales, ["tea", "cake"]);
    Ok(())
}
