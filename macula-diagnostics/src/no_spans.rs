//! No-op replacements for `spans.rs` in builds without the `otel` feature.

use macula_proto::{Name, NodeId};
use macula_pubsub::{Headers, Payload};
use macula_rpc::{Call, CallRequest, HandlerFuture};

/// Returns `false`.
pub const fn are_on() -> bool {
    false
}

/// Publishes a message without a span.
pub fn publish<R>(_topic: &str, payload: Payload, begin: impl FnOnce(Payload) -> R) -> R {
    begin(payload)
}

/// Makes a call without a span.
pub fn call<W>(request: CallRequest, make: impl FnOnce(CallRequest) -> W) -> W {
    make(request)
}

/// Runs a handler without a span.
pub fn serve(call: Call, handle: impl FnOnce(Call) -> HandlerFuture) -> HandlerFuture {
    handle(call)
}

/// Does nothing.
pub const fn delivered(_topic: &Name, _publisher: &NodeId, _headers: &Headers) {}
