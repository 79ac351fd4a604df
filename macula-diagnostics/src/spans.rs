//! Spans for messages and calls, and propagation of their trace context.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use macula_proto::{Name, NodeId};
use macula_pubsub::{HEADERS_MAX, Headers, Payload};
use macula_rpc::{Call, CallError, CallRequest, HandlerFuture};
use opentelemetry::Context;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{Status, TraceContextExt as _};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use tracing::{Instrument as _, Span, error_span};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

/// The W3C Trace Context headers.
const HEADERS: [&str; 2] = ["traceparent", "tracestate"];

static IS_ON: AtomicBool = AtomicBool::new(false);

/// Enables spans for all nodes in this process.
pub(crate) fn enable() {
    IS_ON.store(true, Relaxed);
}

/// Returns whether spans are enabled.
#[inline]
pub fn are_on() -> bool {
    IS_ON.load(Relaxed)
}

/// Creates a span at level error, so that no log filter disables tracing.
macro_rules! span {
    ($what:literal, $kind:literal, $name:expr) => {{
        let name = format!(concat!($what, " {}"), $name);
        error_span!(target: crate::telemetry::TARGET, $what, otel.name = name.as_str(), otel.kind = $kind)
    }};
}

/// Publishes a message within a new span.
pub fn publish<R>(topic: &str, mut payload: Payload, begin: impl FnOnce(Payload) -> R) -> R {
    // Preserve a context that the caller has set.
    let is_set = || payload.headers.get(HEADERS[0]).is_some();
    if !are_on() || is_set() || payload.headers.len() + HEADERS.len() > HEADERS_MAX {
        return begin(payload);
    }
    let span = span!("publish", "producer", topic);
    for (name, value) in context_headers(&span) {
        payload = payload.header(&name, value);
    }
    span.in_scope(|| begin(payload))
}

/// Makes a call within a new span.
pub async fn call<R, W>(mut request: CallRequest, make: impl FnOnce(CallRequest) -> W) -> Result<R, CallError>
where
    W: Future<Output = Result<R, CallError>>,
{
    let is_set = request.headers.contains_key(HEADERS[0]);
    if !are_on() || is_set || request.headers.len() + HEADERS.len() > macula_rpc::HEADERS_MAX {
        return make(request).await;
    }
    let span = span!("call", "client", request.procedure);
    request.headers.extend(context_headers(&span));
    let outcome = make(request).instrument(span.clone()).await;
    if let Err(error) = &outcome {
        span.set_status(Status::error(error.to_string()));
    }
    outcome
}

/// Runs a handler within a span that belongs to the caller's trace.
pub fn serve(mut call: Call, handle: impl FnOnce(Call) -> HandlerFuture) -> HandlerFuture {
    if !are_on() {
        return handle(call);
    }
    let span = span!("serve", "server", call.procedure);
    // This fails only if no OpenTelemetry layer is installed.
    let _ = span.set_parent(context_of_call(&call.headers));
    // Update the headers for handlers that forward them, such as clients of the admin API.
    call.headers.extend(context_headers(&span));
    let handler = span.in_scope(|| handle(call));
    Box::pin(handler.instrument(span))
}

/// Records a span for the local delivery of a remote message.
pub fn delivered(topic: &Name, publisher: &NodeId, headers: &Headers) {
    if are_on() && headers.get(HEADERS[0]).is_some() {
        let span = span!("deliver", "consumer", topic);
        let _ = span.set_parent(context_of_message(headers));
        span.set_attribute("macula.publisher", publisher.to_string());
        span.in_scope(|| ());
    }
}

/// Extracts the trace context from a message's headers. It is empty if there is none.
pub(crate) fn context_of_message(headers: &Headers) -> Context {
    let text = |name: &str| Some((name.to_owned(), std::str::from_utf8(headers.get(name)?).ok()?.to_owned()));
    context(HEADERS.into_iter().filter_map(text).collect())
}

/// Extracts the trace context from a call's headers.
pub(crate) fn context_of_call(headers: &macula_rpc::Headers) -> Context {
    let text = |name: &str| Some((name.to_owned(), headers.get(name)?.clone()));
    context(HEADERS.into_iter().filter_map(text).collect())
}

fn context(headers: HashMap<String, String>) -> Context {
    TraceContextPropagator::new().extract_with_context(&Context::new(), &headers)
}

/// Returns the headers that propagate `span`, or the current span if `span` is not recorded.
fn context_headers(span: &Span) -> HashMap<String, String> {
    let mut context = span.context();
    if !context.span().span_context().is_valid() {
        context = Span::current().context();
    }
    let mut headers = HashMap::new();
    TraceContextPropagator::new().inject_context(&context, &mut headers);
    headers.retain(|_, value: &mut String| !value.is_empty());
    headers
}
