//! A conformance suite for implementations of [`Procedures`]. Run it with [`all`].
//!
//! Each check uses a new mesh and panics on failure. The checks only wait for deadlines of a few seconds at
//! most. Run them with Tokio's time paused if the implementation supports it.

use std::future::{Future, pending};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use macula_proto::limits::PAYLOAD_BYTES_MAX;
use macula_proto::{Name, NodeId, Realm};
use tokio::sync::mpsc;

use crate::{
    Caching, Call, CallError, CallRequest, Handler, HandlerError, Procedures, RegisterError, RegisterOptions,
    Registration, Reply, Strategy,
};

/// A factory for nodes that can discover and reach each other.
pub trait Mesh: Default + Send {
    /// The implementation under test.
    type Node: Procedures;

    /// Adds a node. `number` is unique within the mesh.
    fn node(&self, number: u8) -> impl Future<Output = (NodeId, Self::Node)> + Send;
}

/// Runs every check, each on a new mesh.
pub async fn all<M: Mesh>() {
    request_and_reply_arrive_intact(&M::default()).await;
    unregistered_procedure_is_unknown(&M::default()).await;
    realms_are_isolated(&M::default()).await;
    duplicate_registration_is_rejected(&M::default()).await;
    handler_error_is_preserved(&M::default()).await;
    stopped_handler_is_reported_as_cancelled(&M::default()).await;
    panic_fails_only_its_call(&M::default()).await;
    call_beyond_the_limit_is_refused_immediately(&M::default()).await;
    the_deadline_stops_the_handler(&M::default()).await;
    dropping_a_call_stops_the_handler(&M::default()).await;
    sizes_are_limited_both_ways(&M::default()).await;
    results_come_in_parts_with_back_pressure(&M::default()).await;
    dropping_results_stops_the_handler(&M::default()).await;
    requests_come_in_parts(&M::default()).await;
    unfinished_parts_cancel_the_call(&M::default()).await;
    targeted_call_reaches_only_its_target(&M::default()).await;
    round_robin_is_even(&M::default()).await;
    local_provider_is_preferred(&M::default()).await;
    replies_are_cached_for_the_advertised_time(&M::default()).await;
    only_successful_untargeted_unary_calls_are_cached(&M::default()).await;
}

async fn request_and_reply_arrive_intact<M: Mesh>(mesh: &M) {
    let [(_, provider), (caller_id, caller)] = two(mesh).await;
    let _offer = offer(&provider, "say", move |call: Call| async move {
        assert_eq!(call.caller, caller_id);
        assert_eq!((call.content_type.as_str(), call.headers["a"].as_str()), ("text/plain", "b"));
        assert!(call.remaining() <= Duration::from_secs(3) && call.remaining() > Duration::from_secs(1));
        Ok(Reply::new(call.payload).content_type("text/html").header("c", "d"))
    })
    .await;
    let request = ask("say").payload("hello").content_type("text/plain").header("a", "b");
    let reply = caller.call(request.timeout(Duration::from_secs(3))).await.expect("a reply");
    assert_eq!(reply, Reply::new("hello").content_type("text/html").header("c", "d"));
}

async fn unregistered_procedure_is_unknown<M: Mesh>(mesh: &M) {
    let [(_, provider), (_, caller)] = two(mesh).await;
    let unknown = caller.call(ask("nothing")).await.expect_err("the procedure is not registered");
    assert!(matches!(unknown, CallError::UnknownProcedure { .. }) && !unknown.may_have_run(), "{unknown}");

    let offered = offer(&provider, "something", echo).await;
    caller.call(ask("something")).await.expect("it is offered");
    let providers = caller.providers(Realm::default(), name("something")).await.expect("a list");
    assert_eq!(providers.len(), 1);
    offered.unregister().await;
    let gone = caller.call(ask("something")).await.expect_err("it is no longer offered");
    assert!(matches!(gone, CallError::UnknownProcedure { .. }), "{gone}");
}

async fn realms_are_isolated<M: Mesh>(mesh: &M) {
    let [(_, provider), (_, caller)] = two(mesh).await;
    let _offer = offer(&provider, "echo", echo).await;
    let elsewhere: Realm = "elsewhere".parse().expect("a realm");
    let error = caller.call(ask("echo").realm(elsewhere)).await.expect_err("another realm");
    assert!(matches!(error, CallError::UnknownProcedure { .. }), "{error}");
}

async fn duplicate_registration_is_rejected<M: Mesh>(mesh: &M) {
    let [(_, provider), (_, caller)] = two(mesh).await;
    let first = offer(&provider, "echo", echo).await;
    let again = provider.register(Realm::default(), name("echo"), RegisterOptions::default(), echo).await;
    assert!(matches!(again, Err(RegisterError::AlreadyRegistered { .. })));
    caller.call(ask("echo")).await.expect("the first registration is still active");
    first.unregister().await;
    let _second = offer(&provider, "echo", echo).await;
    caller.call(ask("echo")).await.expect("it may be registered again");
}

async fn handler_error_is_preserved<M: Mesh>(mesh: &M) {
    let [(_, provider), (_, caller)] = two(mesh).await;
    let _offer =
        offer(&provider, "fail", |_| async { Err(HandlerError::new("out of träume").code(17)) }).await;
    for caller in [&caller, &provider] {
        match caller.call(ask("fail")).await {
            Err(CallError::Handler(error)) => assert_eq!(error, HandlerError::new("out of träume").code(17)),
            other => panic!("{other:?}"),
        }
    }
}

async fn stopped_handler_is_reported_as_cancelled<M: Mesh>(mesh: &M) {
    let [(_, provider), (_, caller)] = two(mesh).await;
    let _offer = offer(&provider, "gone", |_| async { Err(HandlerError::stopped()) }).await;
    for caller in [&caller, &provider] {
        let error = caller.call(ask("gone")).await.expect_err("the handler was stopped");
        assert!(matches!(error, CallError::Cancelled { maybe_ran: true }), "{error}");
    }
}

async fn panic_fails_only_its_call<M: Mesh>(mesh: &M) {
    let [(_, provider), (_, caller)] = two(mesh).await;
    let _offer = offer(&provider, "panic", |call: Call| async move {
        assert!(call.payload.is_empty(), "deliberate panic");
        Ok(Reply::default())
    })
    .await;
    for caller in [&caller, &provider] {
        match caller.call(ask("panic").payload("x")).await {
            Err(CallError::HandlerPanic { text }) => assert_eq!(text, "deliberate panic"),
            other => panic!("{other:?}"),
        }
        caller.call(ask("panic")).await.expect("the procedure survives a panic");
    }
}

async fn call_beyond_the_limit_is_refused_immediately<M: Mesh>(mesh: &M) {
    let [(_, provider), (_, caller)] = two(mesh).await;
    let (probe, mut seen) = Probe::new();
    let options = RegisterOptions { concurrency_max: 1, ..RegisterOptions::default() };
    let handler = move |_| probe.clone().hang();
    let _offer = provider
        .register(Realm::default(), name("one"), options, handler)
        .await
        .expect("registration succeeds");
    let first = tokio::spawn({
        let caller = caller.clone();
        async move { caller.call(ask("one")).await }
    });
    assert_eq!(seen.recv().await, Some(Seen::Started));
    for caller in [&caller, &provider] {
        let second = caller
            .call(ask("one").timeout(Duration::from_secs(600)))
            .await
            .expect_err("the limit is reached");
        assert!(matches!(second, CallError::Overloaded { .. }) && !second.may_have_run(), "{second}");
    }
    first.abort();
    assert_eq!(seen.recv().await, Some(Seen::Stopped));
}

async fn the_deadline_stops_the_handler<M: Mesh>(mesh: &M) {
    let [(_, provider), (_, caller)] = two(mesh).await;
    let (probe, mut seen) = Probe::new();
    let _offer = offer(&provider, "hang", move |_| probe.clone().hang()).await;
    for caller in [&caller, &provider] {
        let error = caller.call(ask("hang").timeout(Duration::from_millis(200))).await.expect_err("too slow");
        assert!(matches!(error, CallError::Deadline { maybe_ran: true, .. }), "{error}");
        assert_eq!(seen.recv().await, Some(Seen::Started));
        assert_eq!(seen.recv().await, Some(Seen::Stopped));
    }
}

async fn dropping_a_call_stops_the_handler<M: Mesh>(mesh: &M) {
    let [(_, provider), (_, caller)] = two(mesh).await;
    let (probe, mut seen) = Probe::new();
    let _offer = offer(&provider, "hang", move |_| probe.clone().hang()).await;
    for caller in [caller, provider.clone()] {
        let call =
            tokio::spawn(async move { caller.call(ask("hang").timeout(Duration::from_secs(600))).await });
        assert_eq!(seen.recv().await, Some(Seen::Started));
        call.abort();
        assert_eq!(seen.recv().await, Some(Seen::Stopped));
    }
}

async fn sizes_are_limited_both_ways<M: Mesh>(mesh: &M) {
    let [(_, provider), (_, caller)] = two(mesh).await;
    let _offer = offer(&provider, "grow", |call: Call| async move {
        let grown = [call.payload.as_ref(), b"x"].concat();
        Ok(grown.into())
    })
    .await;
    for caller in [&caller, &provider] {
        let largest = Bytes::from(vec![0; PAYLOAD_BYTES_MAX]);
        match caller.call(ask("grow").payload(vec![0; PAYLOAD_BYTES_MAX + 1])).await {
            Err(CallError::PayloadTooLarge { bytes, .. }) => assert_eq!(bytes, PAYLOAD_BYTES_MAX + 1),
            other => panic!("{other:?}"),
        }
        let error = caller.call(ask("grow").payload(largest.clone())).await.expect_err("one byte too many");
        assert!(matches!(error, CallError::ReplyTooLarge { .. }), "{error}");
        let fits = largest.slice(1..);
        let reply = caller.call(ask("grow").payload(fits)).await.expect("just fits");
        assert_eq!(reply.payload.len(), PAYLOAD_BYTES_MAX);
        let error = caller.call(ask("grow").content_type("t".repeat(1000))).await.expect_err("too long");
        assert!(matches!(error, CallError::Headers(_)), "{error}");
    }
}

async fn results_come_in_parts_with_back_pressure<M: Mesh>(mesh: &M) {
    const PARTS: usize = 200;
    let [(_, provider), (_, caller)] = two(mesh).await;
    let sent = Arc::new(AtomicUsize::new(0));
    let counted = sent.clone();
    let _offer = offer(&provider, "count", move |call: Call| {
        let sent = counted.clone();
        async move {
            for n in 0..PARTS {
                call.progress(vec![n as u8; 64 * 1024]).await?;
                sent.fetch_add(1, Ordering::Relaxed);
            }
            Ok("done".into())
        }
    })
    .await;
    for caller in [&caller, &provider] {
        sent.store(0, Ordering::Relaxed);
        let mut results = caller.call_stream(ask("count")).await.expect("the call starts");
        for _ in 0..1000 {
            tokio::task::yield_now().await;
        }
        assert!(sent.load(Ordering::Relaxed) < PARTS, "the handler ran ahead of a caller that does not read");
        for n in 0..PARTS {
            let part = results.next().await.expect("no failure").expect("one more part");
            assert_eq!(part.payload[0], n as u8);
        }
        assert_eq!(results.next().await.expect("no failure"), None);
        assert_eq!(results.reply().await.expect("a final reply"), Reply::new("done"));
    }
}

async fn dropping_results_stops_the_handler<M: Mesh>(mesh: &M) {
    let [(_, provider), (_, caller)] = two(mesh).await;
    let (probe, mut seen) = Probe::new();
    let _offer = offer(&provider, "hang", move |call: Call| {
        let hang = probe.clone().hang();
        async move {
            call.progress("first").await?;
            hang.await
        }
    })
    .await;
    for caller in [&caller, &provider] {
        let mut results = caller.call_stream(ask("hang")).await.expect("the call starts");
        assert_eq!(results.next().await.expect("no failure"), Some(Reply::new("first")));
        assert_eq!(seen.recv().await, Some(Seen::Started));
        drop(results);
        assert_eq!(seen.recv().await, Some(Seen::Stopped));
    }
}

async fn requests_come_in_parts<M: Mesh>(mesh: &M) {
    let [(_, provider), (_, caller)] = two(mesh).await;
    let _offer = offer(&provider, "total", |mut call: Call| async move {
        let mut total = 0;
        while let Some(part) = call.next_part().await {
            total += part.len();
            call.progress(total.to_string()).await?;
        }
        Ok(total.to_string().into())
    })
    .await;
    for caller in [&caller, &provider] {
        let (mut parts, mut results) = caller.call_duplex(ask("total")).await.expect("the call starts");
        for total in ["100000", "200000", "300000"] {
            parts.send(vec![7; 100_000]).await.expect("the handler accepts the part");
            let so_far = results.next().await.expect("no failure").expect("a part");
            assert_eq!(so_far.payload, total);
        }
        parts.finish();
        assert_eq!(results.reply().await.expect("a final reply").payload, "300000");
    }
}

async fn unfinished_parts_cancel_the_call<M: Mesh>(mesh: &M) {
    let [(_, provider), (_, caller)] = two(mesh).await;
    let (probe, mut seen) = Probe::new();
    let _offer = offer(&provider, "hang", move |_| probe.clone().hang()).await;
    for caller in [&caller, &provider] {
        let (parts, results) = caller.call_duplex(ask("hang")).await.expect("the call starts");
        assert_eq!(seen.recv().await, Some(Seen::Started));
        drop(parts);
        let error = results.reply().await.expect_err("it was cancelled");
        assert!(matches!(error, CallError::Cancelled { maybe_ran: true }), "{error}");
        assert_eq!(seen.recv().await, Some(Seen::Stopped));
    }
}

async fn targeted_call_reaches_only_its_target<M: Mesh>(mesh: &M) {
    let [(first_id, first), (second_id, second)] = two(mesh).await;
    let (third_id, third) = mesh.node(3).await;
    let _offers = [offer_id(&first, first_id).await, offer_id(&second, second_id).await];
    for target in [first_id, second_id, first_id] {
        for caller in [&first, &second, &third] {
            let reply = caller.call(ask("id").to(target)).await.expect("the target offers the procedure");
            assert_eq!(reply.payload, target.to_string());
        }
    }
    let error =
        first.call(ask("id").to(third_id)).await.expect_err("the target does not offer the procedure");
    assert!(matches!(error, CallError::UnknownProcedure { .. }), "{error}");
}

async fn round_robin_is_even<M: Mesh>(mesh: &M) {
    let [(first_id, first), (second_id, second)] = two(mesh).await;
    let (third_id, third) = mesh.node(3).await;
    let _offers = [
        offer_id(&first, first_id).await,
        offer_id(&second, second_id).await,
        offer_id(&third, third_id).await,
    ];
    let mut responses = Vec::new();
    for _ in 0..9 {
        let reply = third.call(ask("id").strategy(Strategy::RoundRobin)).await.expect("a reply");
        responses.push(reply.payload);
    }
    for id in [first_id, second_id, third_id] {
        assert_eq!(responses.iter().filter(|answer| *answer == id.to_string().as_str()).count(), 3);
    }
}

async fn local_provider_is_preferred<M: Mesh>(mesh: &M) {
    let [(first_id, first), (second_id, second)] = two(mesh).await;
    let _offers = [offer_id(&first, first_id).await, offer_id(&second, second_id).await];
    for (id, node) in [(first_id, &first), (second_id, &second)] {
        for _ in 0..5 {
            let reply = node.call(ask("id")).await.expect("a reply");
            assert_eq!(reply.payload, id.to_string());
        }
    }
}

/// Registers a procedure that replies with its run count, or fails if the payload is `fail`.
async fn offer_counting(node: &impl Procedures, cache_for: Option<Duration>) -> Registration {
    let runs = Arc::new(AtomicUsize::new(0));
    let handler = move |call: Call| {
        let run = runs.fetch_add(1, Ordering::Relaxed) + 1;
        async move {
            match call.payload.as_ref() {
                b"fail" => Err(HandlerError::new(format!("failure {run}"))),
                _ => Ok(run.to_string().into()),
            }
        }
    };
    let options = RegisterOptions { cache_for, ..RegisterOptions::default() };
    node.register(Realm::default(), name("count"), options, handler).await.expect("registration succeeds")
}

async fn replies_are_cached_for_the_advertised_time<M: Mesh>(mesh: &M) {
    let [(_, provider), (_, caller)] = two(mesh).await;
    // Long enough for the first calls on a busy machine, but short enough to wait for at the end.
    let ttl = Duration::from_secs(3);
    let _offer = offer_counting(&provider, Some(ttl)).await;
    let begun = tokio::time::Instant::now();
    let call = |request: CallRequest| async { caller.call(request).await.expect("a reply") };
    let text = |reply: &Reply| String::from_utf8_lossy(&reply.payload).into_owned();
    let first = call(ask("count")).await;
    assert_eq!((text(&first).as_str(), first.age), ("1", None));
    let second = call(ask("count")).await;
    assert_eq!(text(&second), "1", "the reply is cached");
    assert!(second.age.is_some_and(|age| age <= begun.elapsed()), "{second:?}");
    assert_eq!(text(&call(ask("count").payload("other")).await), "2", "another request");
    assert_eq!(text(&call(ask("count").caching(Caching::Off)).await), "3");
    assert_eq!(text(&call(ask("count")).await), "1", "`Off` does not update the cache");
    assert_eq!(text(&call(ask("count").caching(Caching::Refresh)).await), "4");
    assert_eq!(text(&call(ask("count")).await), "4", "`Refresh` updates the cache");
    // The same rules apply to local calls, but each node has its own cache.
    let own = provider.call(ask("count")).await.expect("a reply");
    assert_eq!((text(&own).as_str(), own.age), ("5", None));
    tokio::time::sleep(ttl).await;
    let later = call(ask("count")).await;
    assert_eq!((text(&later).as_str(), later.age), ("6", None), "the cached reply has expired");
    let listed = caller.providers(Realm::default(), name("count")).await.expect("a list");
    assert_eq!(listed[0].cache_for, Some(ttl));
}

async fn only_successful_untargeted_unary_calls_are_cached<M: Mesh>(mesh: &M) {
    let [(id, provider), (_, caller)] = two(mesh).await;
    let _offer = offer_counting(&provider, Some(Duration::from_secs(600))).await;
    for run in [1, 2] {
        let error = caller.call(ask("count").payload("fail")).await.expect_err("requested failure");
        assert!(error.to_string().contains(&format!("failure {run}")), "an error was cached: {error}");
    }
    for run in ["3", "4"] {
        let results = caller.call_stream(ask("count")).await.expect("the call starts");
        assert_eq!(results.reply().await.expect("a final reply").payload, run);
    }
    for run in ["5", "6"] {
        assert_eq!(caller.call(ask("count").to(id)).await.expect("a reply").payload, run);
    }
    let _other = offer(&provider, "echo", echo).await;
    for _ in 0..2 {
        assert_eq!(
            caller.call(ask("echo")).await.expect("a reply").age,
            None,
            "the provider did not allow caching"
        );
    }
}

/// Lifecycle events of a handler.
#[derive(Debug, PartialEq, Eq)]
enum Seen {
    Started,
    Stopped,
}

/// Channel capacity. No check starts more handlers than this, so a probe never blocks.
const SEEN_MAX: usize = 64;

#[derive(Clone)]
struct Probe(mpsc::Sender<Seen>);

impl Probe {
    fn new() -> (Self, mpsc::Receiver<Seen>) {
        let (tx, rx) = mpsc::channel(SEEN_MAX);
        (Self(tx), rx)
    }

    /// Runs until it is dropped.
    async fn hang(self) -> Result<Reply, HandlerError> {
        struct Stop(Probe);
        impl Drop for Stop {
            fn drop(&mut self) {
                // The check may already have dropped the receiver.
                let _ = self.0.0.try_send(Seen::Stopped);
            }
        }
        let _ = self.0.try_send(Seen::Started);
        let _stop = Stop(self);
        pending().await
    }
}

async fn two<M: Mesh>(mesh: &M) -> [(NodeId, M::Node); 2] {
    [mesh.node(1).await, mesh.node(2).await]
}

async fn offer(node: &impl Procedures, procedure: &str, handler: impl Handler) -> Registration {
    let options = RegisterOptions::default();
    node.register(Realm::default(), name(procedure), options, handler).await.expect("registration succeeds")
}

/// Registers a procedure that replies with its provider's id.
async fn offer_id(node: &impl Procedures, id: NodeId) -> Registration {
    offer(node, "id", move |_| async move { Ok(id.to_string().into()) }).await
}

async fn echo(call: Call) -> Result<Reply, HandlerError> {
    Ok(call.payload.into())
}

fn ask(procedure: &str) -> CallRequest {
    CallRequest::new(name(procedure))
}

fn name(procedure: &str) -> Name {
    procedure.parse().expect("a name")
}
