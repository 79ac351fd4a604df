use std::future::pending;

use tokio::sync::oneshot;

use super::*;
use crate::Node;

async fn node() -> Node {
    Node::builder().listen("127.0.0.1:0").start().await.unwrap()
}

#[tokio::test]
async fn starts_on_poll_and_cancels_on_drop() {
    let node = node().await;
    let (begun, mut has_begun) = oneshot::channel();
    let (held, is_dropped) = oneshot::channel::<()>();
    let mut answer = node.on_node::<()>(async move {
        let _held = held;
        begun.send(()).unwrap();
        pending().await
    });
    node.on_node(async { Ok(()) }).await.unwrap();
    assert!(has_begun.try_recv().is_err());
    tokio::select! {
        _ = &mut answer => unreachable!("the future is always pending"),
        begun = &mut has_begun => begun.unwrap(),
    }
    drop(answer);
    assert!(is_dropped.await.is_err());
    node.shutdown().await;
}

#[tokio::test]
async fn argument_errors_take_precedence_after_shutdown() {
    let node = node().await;
    node.shutdown().await;
    assert!(matches!(node.on_node::<()>(pending()).await, Err(Error::Closed)));
    assert!(matches!(node.subscribe("a..b").await, Err(Error::Pattern(_))));
}

#[tokio::test]
#[should_panic(expected = "original message")]
async fn panic_propagates_to_caller() {
    let _ = node().await.on_node::<()>(async { panic!("original message") }).await;
}
