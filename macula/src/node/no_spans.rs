//! No-op replacements for `spans.rs` in builds without the `otel` feature.

use macula_proto::{Name, NodeId};
use macula_pubsub::{Headers, Payload};
use macula_rpc::{Call, CallRequest, HandlerFuture};

pub(crate) const fn are_on() -> bool {
    false
}

pub(crate) fn publish<R>(_topic: &str, payload: Payload, begin: impl FnOnce(Payload) -> R) -> R {
    begin(payload)
}

pub(crate) fn call<W>(request: CallRequest, make: impl FnOnce(CallRequest) -> W) -> W {
    make(request)
}

pub(crate) fn serve(call: Call, handle: impl FnOnce(Call) -> HandlerFuture) -> HandlerFuture {
    handle(call)
}

pub(crate) const fn delivered(_topic: &Name, _publisher: &NodeId, _headers: &Headers) {}
