use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake};
use std::thread;

use macula_proto::Realm;
use tokio::runtime::Builder;
use tokio::task::JoinSet;

use super::*;
use crate::mesh_test::{Node, TestMesh};
use crate::{Call, CallRequest, Procedures as _, RegisterOptions};

struct Parked(thread::Thread);

impl Wake for Parked {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Blocks the current thread on `future` without driving a runtime.
fn block_on<F: Future>(future: F) -> F::Output {
    let waker = Waker::from(Arc::new(Parked(thread::current())));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}

fn ask() -> CallRequest {
    CallRequest::new("echo".parse().unwrap()).payload("x")
}

/// Returns a caller with an open stream to a provider.
async fn caller(mesh: &TestMesh) -> Node {
    let (_, provider) = mesh.add(1);
    let (_, caller) = mesh.add(2);
    let echo = |call: Call| async move { Ok(call.payload.into()) };
    let name = "echo".parse().unwrap();
    let options = RegisterOptions::default();
    provider.register(Realm::default(), name, options, echo).await.unwrap().keep();
    for _ in 0..2 {
        caller.call(ask()).await.unwrap();
    }
    caller
}

#[tokio::test]
async fn callers_that_block_their_runtime_get_their_answers() {
    let mesh = TestMesh::default();
    let caller = caller(&mesh).await;
    // This runtime is never driven.
    let program = Builder::new_current_thread().enable_time().build().unwrap();
    let mut callers = JoinSet::new();
    for _ in 0..8 {
        let caller = caller.clone();
        let program = program.handle().clone();
        callers.spawn_blocking(move || {
            let _there = program.enter();
            (0..100).for_each(|_| assert_eq!(block_on(caller.call(ask())).unwrap().payload, "x"));
        });
    }
    callers.join_all().await;
    program.shutdown_background();
}

#[tokio::test]
async fn tasks_of_another_runtime_get_their_answers() {
    let mesh = TestMesh::default();
    let caller = caller(&mesh).await;
    let program = tokio::task::spawn_blocking(move || {
        let program = Builder::new_current_thread().enable_time().build().unwrap();
        program.block_on(async move {
            let mut callers = JoinSet::new();
            for _ in 0..40 {
                let caller = caller.clone();
                callers.spawn(async move {
                    for _ in 0..50 {
                        assert_eq!(caller.call(ask()).await.unwrap().payload, "x");
                    }
                });
            }
            callers.join_all().await;
        });
    });
    program.await.unwrap();
}
