use std::time::Duration;

use macula_proto::Realm;

use super::*;
use crate::mesh_test::{Node, TestMesh};
use crate::mux::PAYLOAD_BYTES_MAX;
use crate::{Call, HandlerError, Procedures as _, RegisterOptions, Registration};

/// Offers `id`, which says who answered, and what it was asked.
async fn offer(node: &Node, name: &'static str, cache_for: Option<Duration>) -> Registration {
    let answer = move |call: Call| async move {
        let reply = Reply::new(format!("{name} {}", call.payload.len())).content_type(call.content_type);
        Ok::<_, HandlerError>(reply)
    };
    let options = RegisterOptions { cache_for, ..RegisterOptions::default() };
    node.register(Realm::default(), "id".parse().unwrap(), options, answer).await.unwrap()
}

fn id() -> CallRequest {
    CallRequest::new("id".parse().unwrap())
}

async fn asked(caller: &Caller<impl Transport, impl Directory>) -> String {
    let reply = caller.call("four", "text").await.unwrap();
    assert_eq!(reply.content_type, "text");
    String::from_utf8(reply.payload.to_vec()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn it_calls_as_others_do_and_keeps_the_way() {
    let mesh = TestMesh::default();
    let (_, provider) = mesh.add(1);
    let (_, node) = mesh.add(2);
    let _offer = offer(&provider, "first", None).await;
    let caller = node.caller(id());
    for _ in 0..3 {
        assert_eq!(asked(&caller).await, "first 4");
    }
    assert!(caller.way.lock().is_some());
    let typed = caller.call("{}", "json").await.unwrap();
    assert_eq!((typed.payload, typed.content_type), ("first 2".into(), "json".to_owned()));
    let large = caller.call(vec![0; PAYLOAD_BYTES_MAX + 1], "").await.unwrap();
    assert_eq!(large.payload, format!("first {}", PAYLOAD_BYTES_MAX + 1));
    // After a while without a call the stream is closed, and the next call opens another.
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(asked(&caller).await, "first 4");
    assert_eq!(node.metrics().calls_started.get(), 6);
}

#[tokio::test(start_paused = true)]
async fn it_notices_who_comes_and_who_goes() {
    let mesh = TestMesh::default();
    let (_, first) = mesh.add(1);
    let (_, second) = mesh.add(2);
    let (_, node) = mesh.add(3);
    let offered = offer(&first, "first", None).await;
    let caller = node.caller(id());
    assert_eq!((asked(&caller).await, asked(&caller).await), ("first 4".into(), "first 4".into()));
    let _offer = offer(&second, "second", None).await;
    offered.unregister().await;
    assert_eq!((asked(&caller).await, asked(&caller).await), ("second 4".into(), "second 4".into()));
    let _here = offer(&node, "here", None).await;
    assert_eq!(asked(&caller).await, "here 4", "by default, what is local goes first");
}

#[tokio::test(start_paused = true)]
async fn it_gets_answers_that_are_kept() {
    let mesh = TestMesh::default();
    let (_, provider) = mesh.add(1);
    let (_, node) = mesh.add(2);
    let _offer = offer(&provider, "first", Some(Duration::from_secs(9))).await;
    let caller = node.caller(id().caching(crate::Caching::Refresh));
    for _ in 0..3 {
        assert_eq!(caller.call("four", "text").await.unwrap().age, None);
    }
    let kept = node.caller(id().caching(crate::Caching::On));
    assert!(kept.call("four", "text").await.unwrap().age.is_some());
}
