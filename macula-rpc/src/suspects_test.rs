//! Checks that suspected providers are tried last, and that idempotent calls fail over from them.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use macula_proto::{NodeId, Realm};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::mesh_test::{Node, TestMesh};
use crate::{
    Call, CallError, CallRequest, HandlerError, Procedures, RegisterOptions, Registration, Reply, Strategy,
};

const LONG: Duration = Duration::from_secs(60);

fn ask() -> CallRequest {
    CallRequest::new("id".parse().unwrap()).timeout(LONG).strategy(Strategy::RoundRobin)
}

/// Two providers, of which the first in round-robin order never answers.
struct Providers {
    mesh: TestMesh,
    caller: Node,
    hanging: NodeId,
    other: NodeId,
    /// Number of calls that the hanging provider has started.
    begun: Arc<AtomicUsize>,
    begins: Arc<Notify>,
    _offers: Vec<Registration>,
}

async fn providers() -> Providers {
    let mesh = TestMesh::default();
    let (one, first) = mesh.add(1);
    let (two, second) = mesh.add(2);
    let (_, caller) = mesh.add(3);
    let hanging = one.min(two);
    let other = one.max(two);
    let begun = Arc::new(AtomicUsize::new(0));
    let begins = Arc::new(Notify::new());
    let mut offers = Vec::new();
    for (id, node) in [(one, &first), (two, &second)] {
        let begun = begun.clone();
        let begins = begins.clone();
        let handler = move |_: Call| {
            let begun = begun.clone();
            let begins = begins.clone();
            async move {
                if id == hanging {
                    begun.fetch_add(1, Ordering::Relaxed);
                    begins.notify_one();
                    return pending::<Result<Reply, HandlerError>>().await;
                }
                Ok(id.to_string().into())
            }
        };
        let realm = Realm::default();
        let options = RegisterOptions::default();
        offers.push(node.register(realm, "id".parse().unwrap(), options, handler).await.unwrap());
    }
    Providers { mesh, caller, hanging, other, begun, begins, _offers: offers }
}

#[tokio::test(start_paused = true)]
async fn suspected_provider_is_tried_last() {
    let providers = providers().await;
    providers.mesh.gone.suspects.lock().push(providers.hanging);
    for _ in 0..4 {
        let reply = providers.caller.call(ask()).await.unwrap();
        assert_eq!(reply.payload, providers.other.to_string());
    }
    assert_eq!(providers.begun.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn only_idempotent_calls_abandon_a_suspected_provider() {
    for idempotent in [true, false] {
        let providers = providers().await;
        let caller = providers.caller.clone();
        let since = Instant::now();
        let call = tokio::spawn(async move { caller.call(ask().idempotent(idempotent)).await });
        timeout(LONG, providers.begins.notified()).await.unwrap();
        providers.mesh.gone.suspects.lock().push(providers.hanging);
        let outcome = call.await.unwrap();
        if idempotent {
            assert_eq!(outcome.unwrap().payload, providers.other.to_string());
            assert!(since.elapsed() < Duration::from_secs(1), "{:?}", since.elapsed());
        } else {
            assert!(matches!(outcome, Err(CallError::Deadline { maybe_ran: true, .. })), "{outcome:?}");
        }
    }
}
