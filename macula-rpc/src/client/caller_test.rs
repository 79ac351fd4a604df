use std::time::Duration;

use macula_proto::Realm;

use super::*;
use crate::mesh_test::{Node, TestMesh};
use crate::mux::PAYLOAD_BYTES_MAX;
use crate::{Call, HandlerError, Procedures as _, RegisterOptions, Registration};

/// Registers `id`, which replies with `name` and the length of the payload.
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

async fn call_text(caller: &Caller<impl Transport, impl Directory>) -> String {
    let reply = caller.call("four", "text").await.unwrap();
    assert_eq!(reply.content_type, "text");
    String::from_utf8(reply.payload.to_vec()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn caller_reuses_its_route() {
    let mesh = TestMesh::default();
    let (_, provider) = mesh.add(1);
    let (_, node) = mesh.add(2);
    let _offer = offer(&provider, "first", None).await;
    let caller = node.caller(id());
    for _ in 0..3 {
        assert_eq!(call_text(&caller).await, "first 4");
    }
    assert!(caller.route.lock().is_some());
    let typed = caller.call("{}", "json").await.unwrap();
    assert_eq!((typed.payload, typed.content_type), ("first 2".into(), "json".to_owned()));
    let large = caller.call(vec![0; PAYLOAD_BYTES_MAX + 1], "").await.unwrap();
    assert_eq!(large.payload, format!("first {}", PAYLOAD_BYTES_MAX + 1));
    // The idle stream is closed, and the next call opens a new one.
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(call_text(&caller).await, "first 4");
    assert_eq!(node.metrics().calls_started.get(), 6);
}

#[tokio::test(start_paused = true)]
async fn caller_follows_provider_changes() {
    let mesh = TestMesh::default();
    let (_, first) = mesh.add(1);
    let (_, second) = mesh.add(2);
    let (_, node) = mesh.add(3);
    let offered = offer(&first, "first", None).await;
    let caller = node.caller(id());
    assert_eq!((call_text(&caller).await, call_text(&caller).await), ("first 4".into(), "first 4".into()));
    let _offer = offer(&second, "second", None).await;
    offered.unregister().await;
    assert_eq!((call_text(&caller).await, call_text(&caller).await), ("second 4".into(), "second 4".into()));
    let _here = offer(&node, "here", None).await;
    assert_eq!(call_text(&caller).await, "here 4", "the default strategy prefers the local handler");
}

#[tokio::test(start_paused = true)]
async fn caller_uses_the_reply_cache() {
    let mesh = TestMesh::default();
    let (_, provider) = mesh.add(1);
    let (_, node) = mesh.add(2);
    let _offer = offer(&provider, "first", Some(Duration::from_secs(9))).await;
    let caller = node.caller(id().caching(crate::Caching::Refresh));
    for _ in 0..3 {
        assert_eq!(caller.call("four", "text").await.unwrap().age, None);
    }
    let reply_cache = node.caller(id().caching(crate::Caching::On));
    assert!(reply_cache.call("four", "text").await.unwrap().age.is_some());
}
