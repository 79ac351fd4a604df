//! RPC over real sockets: error reporting, backpressure on streams, and the reply cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use macula::authorization::{Access, Action, Forbidden, Gate};
use macula::rpc::{CallError, RegisterOptions};
use macula::{Call, CallRequest, Decode, Error, HandlerError, Node, Registration, Reply};
use macula_testkit::wait_until;
use tokio_util::sync::CancellationToken;

use crate::support::{addr_of, loopback};

/// A gate that forbids calls to `secret.*`.
#[derive(Debug)]
struct DenySecretCalls;

impl Gate for DenySecretCalls {
    fn check(&self, access: Access<'_>) -> Result<(), Forbidden> {
        match access.action {
            Action::Call(procedure) if procedure.as_str().starts_with("secret.") => Err(access.forbidden()),
            _ => Ok(()),
        }
    }
}

struct Pair {
    provider: Node,
    caller: Node,
    _registrations: Vec<Registration>,
}

/// Starts a caller, and a provider with one procedure per failure mode.
async fn pair() -> Pair {
    let provider = loopback().name("provider").gate(Arc::new(DenySecretCalls)).start();
    let provider = provider.await.unwrap();
    let caller = loopback().name("caller").start().await.unwrap();
    caller.join(&addr_of(&provider)).await.unwrap();
    let mut registrations = Vec::new();
    for name in ["secret.plan", "fail", "panic", "hang", "huge", "one"] {
        let options = RegisterOptions {
            concurrency_max: if name == "one" { 1 } else { 64 },
            ..RegisterOptions::default()
        };
        registrations.push(provider.register_in(provider.realm(), name, options, misbehave).await.unwrap());
    }
    Pair { provider, caller, _registrations: registrations }
}

async fn misbehave(call: Call) -> Result<Reply, HandlerError> {
    match call.procedure.as_str() {
        "fail" => Err(HandlerError::new("out of stock").code(17)),
        "panic" => panic!("injected panic"),
        "huge" => Ok(Reply::new(vec![0; macula::pubsub::PAYLOAD_BYTES_MAX + 1])),
        _ => std::future::pending().await,
    }
}

fn ask(procedure: &str) -> CallRequest {
    CallRequest::new(procedure.parse().unwrap())
}

async fn failure(node: &Node, request: CallRequest) -> CallError {
    match node.call_with(request).await {
        Err(Error::Call(error)) => error,
        other => panic!("{other:?}"),
    }
}

/// Waits until exactly `calls` calls of `procedure` are in flight.
async fn wait_for_in_flight(provider: &Node, procedure: &str, calls: u32) {
    let runs = |info: &macula::rpc::RegistrationInfo| {
        info.procedure.as_str() == procedure && info.in_flight == calls
    };
    wait_until(&format!("{calls} calls of `{procedure}` are in flight"), || {
        provider.operator().registrations().iter().any(runs)
    })
    .await;
}

#[tokio::test]
async fn each_failure_has_a_distinct_error() {
    let Pair { provider, caller, _registrations } = pair().await;
    let forbidden = failure(&caller, ask("secret.plan")).await;
    assert!(matches!(&forbidden, CallError::Forbidden { provider: by, .. } if *by == provider.node_id()));
    let expected = [
        ("nothing", "unknown_procedure", false, "no node offers procedure `nothing`"),
        ("secret.plan", "forbidden", false, "forbidden by node"),
        ("fail", "handler_error", true, "out of stock (code 17)"),
        ("panic", "handler_panic", true, "injected panic"),
        ("huge", "reply_too_large", true, "1048577 bytes"),
        ("hang", "deadline", true, "no result within 300ms"),
    ];
    for (procedure, kind, ran, message) in expected {
        let timeout = Duration::from_millis(if procedure == "hang" { 300 } else { 30_000 });
        let error = failure(&caller, ask(procedure).timeout(timeout)).await;
        assert_eq!((error.kind(), error.may_have_run()), (kind, ran), "{procedure}: {error}");
        assert!(error.to_string().contains(message), "{error}");
    }
    let large = failure(&caller, ask("fail").payload(vec![0; macula::pubsub::PAYLOAD_BYTES_MAX + 1])).await;
    assert_eq!((large.kind(), large.may_have_run()), ("too_large", false), "{large}");

    let held = caller.clone();
    let held = tokio::spawn(async move { held.call_with(ask("one").timeout(Duration::from_secs(60))).await });
    wait_for_in_flight(&provider, "one", 1).await;
    let full = failure(&caller, ask("one")).await;
    assert_eq!((full.kind(), full.may_have_run()), ("overloaded", false), "{full}");
    held.abort();

    // The handler of the call that timed out has been cancelled.
    wait_for_in_flight(&provider, "hang", 0).await;
    let cancel = CancellationToken::new();
    let cancelled = ask("hang").cancelled_by(cancel.clone());
    let (error, ()) = tokio::join!(failure(&caller, cancelled), async {
        wait_for_in_flight(&provider, "hang", 1).await;
        cancel.cancel();
    });
    assert_eq!((error.kind(), error.may_have_run()), ("cancelled", true), "{error}");

    // Calls made after the provider has shut down fail without running.
    provider.shutdown().await;
    let gone = failure(&caller, ask("fail").to(provider.node_id()).timeout(Duration::from_secs(20))).await;
    assert!(["unreachable", "unknown_procedure"].contains(&gone.kind()) && !gone.may_have_run(), "{gone}");
    let alone = failure(&caller, ask("fail")).await;
    assert!(["directory", "unreachable", "unknown_procedure"].contains(&alone.kind()), "{alone}");
    assert!(!alone.may_have_run(), "{alone}");
}

#[tokio::test]
async fn duplex_calls_apply_backpressure() {
    const PARTS: usize = 400;
    const PART_BYTES: usize = 64 * 1024;
    let Pair { provider, caller, _registrations } = pair().await;
    let taken = Arc::new(AtomicUsize::new(0));
    let counted = taken.clone();
    let go = CancellationToken::new();
    let gate = go.clone();
    let sizes = move |mut call: Call| {
        let taken = counted.clone();
        let gate = gate.clone();
        async move {
            gate.cancelled().await;
            while let Some(part) = call.next_part().await {
                taken.fetch_add(1, Ordering::Relaxed);
                call.progress(part.len().to_string()).await?;
            }
            Ok(taken.load(Ordering::Relaxed).to_string().into())
        }
    };
    let _sizes = provider.register("sizes", sizes).await.unwrap();
    let (mut parts, mut results) =
        caller.call_duplex(ask("sizes").timeout(Duration::from_secs(60))).await.unwrap();
    let sent = Arc::new(AtomicUsize::new(0));
    let counted = sent.clone();
    let sending = tokio::spawn(async move {
        for _ in 0..PARTS {
            parts.send(vec![1; PART_BYTES]).await.unwrap();
            counted.fetch_add(1, Ordering::Relaxed);
        }
        parts.finish();
    });
    // While the handler is not reading, the sender blocks long before it has sent everything.
    let mut before = usize::MAX;
    while before != sent.load(Ordering::Relaxed) || before == 0 {
        before = sent.load(Ordering::Relaxed);
        // tidy: allow(sleep): a stall emits no event
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    assert!(before < PARTS / 2, "{before} parts were sent before the handler read any");
    go.cancel();
    for _ in 0..PARTS {
        assert_eq!(results.next().await.unwrap().unwrap().text().unwrap(), PART_BYTES.to_string());
    }
    assert_eq!(results.reply().await.unwrap().text().unwrap(), PARTS.to_string());
    sending.await.unwrap();
}

#[tokio::test]
async fn replies_are_cached_if_provider_and_config_allow_it() {
    let Pair { provider, caller, _registrations } = pair().await;
    let runs = Arc::new(AtomicUsize::new(0));
    let count = move |_: Call| {
        let run = runs.fetch_add(1, Ordering::Relaxed) + 1;
        async move { Ok(run.to_string().into()) }
    };
    let options = RegisterOptions { cache_for: Some(Duration::from_secs(600)), ..RegisterOptions::default() };
    let _count = provider.register_in(provider.realm(), "count", options, count).await.unwrap();
    let call = async || caller.call("count", "").await.unwrap().text().unwrap();
    assert_eq!((call().await, call().await), ("1".into(), "1".into()));
    assert!(caller.operator().metrics().contains("macula_rpc_cache_hits_total 1"));
    caller.operator().set_config("rpc.cache_enabled", false).unwrap();
    assert_eq!((call().await, call().await), ("2".into(), "3".into()));
    caller.operator().set_config("rpc.cache_enabled", true).unwrap();
    assert_eq!(call().await, "1", "the cached reply should still be valid");
    let providers = caller.operator().providers("count").await.unwrap();
    assert_eq!(providers.len(), 1);
    assert_eq!(providers[0].cache_for, Some(Duration::from_secs(600)));
    assert_eq!(provider.operator().registrations().iter().filter(|info| info.cache_for.is_some()).count(), 1);
}
