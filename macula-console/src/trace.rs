//! Handlers that trace the delivery of a message or call.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use macula::pubsub::spelling::{Spelling, readable};
use macula::trace::{
    Trace, TraceCause, TraceOptions, TraceOutcome, TraceReason, TraceStep, TracedAnswer, TracedEntry,
    TracedNode,
};
use macula::{Error, Node, Realm};
use macula_http::messaging::with_readable_topics;
use macula_proto::sort::CollectTree as _;

use crate::answer::{Document, json};
use crate::api;
use crate::calls::{call_request, result};
use crate::failure::Failure;
use crate::fields::micros;
use crate::input::Body;
use crate::messages::message;
use crate::network::NodePaths;
use crate::plugins::{self, Traced};
use crate::request::Request;

/// The W3C Trace Context headers.
const TRACE_HEADERS: [&str; 2] = ["traceparent", "tracestate"];

/// Maximum number of headers of a message.
const HEADERS_MAX: usize = 32;

/// Maximum length of a propagated trace header's value.
const TRACE_HEADER_BYTES_MAX: usize = 512;

/// Upper bound of the time to wait for subscribers.
const WITHIN_MAX: Duration = Duration::from_secs(60);

/// Returns `given` with the request's trace context added, unless it has its own or the header limit would be
/// exceeded.
pub(crate) fn headers(request: &Request, given: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut headers = given.clone();
    if headers.len() + TRACE_HEADERS.len() > HEADERS_MAX || headers.contains_key(TRACE_HEADERS[0]) {
        return headers;
    }
    for name in TRACE_HEADERS {
        let value = request.header(name).filter(|value| (1..=TRACE_HEADER_BYTES_MAX).contains(&value.len()));
        if let Some(value) = value {
            headers.insert(name.to_owned(), value.to_owned());
        }
    }
    headers
}

pub(crate) async fn publish(
    request: Request,
    Body(params): Body<api::TracePublish>,
) -> Document<api::TraceWithPaths> {
    check(&request, params.dry_run)?;
    let mut options = TraceOptions::default().dry_run(params.dry_run);
    if let Some(within) = params.within_ms {
        options = options.within(Duration::from_millis(within).min(WITHIN_MAX));
    }
    let message = message(&request, &params.message)?;
    let realm = request.realm(params.message.realm.as_deref())?;
    let begun = Instant::now();
    let tracing = async {
        let trace = request.node.operator().trace_publish(message, options).await?;
        Ok::<_, Failure>(to_api(&request.node, trace, false, begun))
    };
    let mut document =
        with_plugins(&request.node, &realm, Traced::Topic(&params.message.topic), tracing).await?;
    match request.node.operator().spelling() {
        Spelling::Canonical => escape_patterns(&mut document.trace),
        _ => make_topics_readable(&mut document.trace),
    }
    json(document)
}

fn escape_patterns(trace: &mut api::Trace) {
    let entries = trace.nodes.iter_mut().flat_map(|node| &mut node.entries);
    entries.for_each(|entry| crate::survey::escape(&mut entry.entry));
}

fn make_topics_readable(trace: &mut api::Trace) {
    trace.name = readable(&trace.name).into_owned();
    trace.summary = with_readable_topics(&trace.summary);
    for step in &mut trace.steps {
        step.text = with_readable_topics(&step.text);
    }
    for reason in &mut trace.reasons {
        reason.text = with_readable_topics(&reason.text);
        reason.mend = with_readable_topics(&reason.mend);
        if let (api::TraceCause::Name, Some(pattern)) = (reason.cause, &mut reason.instead) {
            *pattern = readable(pattern).into_owned();
        }
    }
}

pub(crate) async fn call(
    request: Request,
    Body(params): Body<api::TraceCall>,
) -> Document<api::TraceWithPaths> {
    check(&request, params.dry_run)?;
    if params.call.leader_of.is_some() || params.call.parts {
        return Err(Failure::invalid("a trace supports only plain calls: leave out `leader_of` and `parts`"));
    }
    let call = call_request(&request, &params.call)?;
    let procedure = call.procedure.clone();
    let realm = request.realm(params.call.realm.as_deref())?;
    let options = TraceOptions::default().dry_run(params.dry_run);
    let begun = Instant::now();
    let tracing = async {
        let trace = request.node.operator().trace_call(call, options).await?;
        Ok::<_, Failure>(to_api(&request.node, trace, params.call.exact, begun))
    };
    json(with_plugins(&request.node, &realm, Traced::Procedure(procedure.as_str()), tracing).await?)
}

/// Runs `tracing`, and looks up the matching plugins at the same time.
async fn with_plugins(
    node: &Node,
    realm: &Realm,
    traced: Traced<'_>,
    tracing: impl Future<Output = Result<api::TraceWithPaths, Failure>>,
) -> Result<api::TraceWithPaths, Failure> {
    let (document, plugins) = tokio::join!(tracing, plugins::for_trace(node, realm, traced));
    Ok(api::TraceWithPaths { plugins, ..document? })
}

/// Requires an operator unless this is a dry run.
fn check(request: &Request, is_dry_run: bool) -> Result<(), Failure> {
    if is_dry_run { Ok(()) } else { request.caller.check_operator() }
}

fn to_api(node: &Node, trace: Trace, exact: bool, begun: Instant) -> api::TraceWithPaths {
    let known = NodePaths::new(node);
    let ids = trace.nodes.iter().map(|node| node.id).chain(trace.steps.iter().filter_map(|step| step.node));
    let paths = ids.map(|id| (id.to_string(), known.of(&id))).collect_tree();
    let (reply, error) = match trace.reply {
        Some(Ok(reply)) => (Some(result(&reply, exact, begun)), None),
        Some(Err(error)) => (None, Some(Failure::from(Error::Call(error)).with_names(node).into_info())),
        None => (None, None),
    };
    let trace = api::Trace {
        name: trace.name.to_string(),
        realm: trace.realm.to_string(),
        dry_run: trace.is_dry_run,
        outcome: outcome(trace.outcome),
        summary: trace.summary,
        reasons: trace.reasons.into_iter().map(reason).collect(),
        steps: trace.steps.into_iter().map(step).collect(),
        nodes: trace.nodes.into_iter().map(|traced| row(node, traced)).collect(),
        members: trace.members,
        asked: trace.asked,
        reply,
        error,
        took_us: micros(trace.took),
    };
    api::TraceWithPaths { trace, paths, plugins: None }
}

const fn outcome(outcome: TraceOutcome) -> api::TraceOutcome {
    match outcome {
        TraceOutcome::Arrived => api::TraceOutcome::Arrived,
        TraceOutcome::Partly => api::TraceOutcome::Partly,
        TraceOutcome::Lost => api::TraceOutcome::Lost,
        TraceOutcome::Nobody => api::TraceOutcome::Nobody,
    }
}

const fn cause(cause: TraceCause) -> api::TraceCause {
    match cause {
        TraceCause::Right => api::TraceCause::Right,
        TraceCause::Filter => api::TraceCause::Filter,
        TraceCause::Full => api::TraceCause::Full,
        TraceCause::Dead => api::TraceCause::Dead,
        TraceCause::Handler => api::TraceCause::Handler,
        TraceCause::Alone => api::TraceCause::Alone,
        TraceCause::Realm => api::TraceCause::Realm,
        TraceCause::Name => api::TraceCause::Name,
        TraceCause::Nobody => api::TraceCause::Nobody,
        _ => api::TraceCause::Other,
    }
}

fn reason(reason: TraceReason) -> api::TraceReason {
    api::TraceReason {
        cause: cause(reason.cause),
        text: reason.text,
        mend: reason.mend,
        node: reason.node.map(|node| node.to_string()),
        instead: reason.instead,
    }
}

fn step(step: TraceStep) -> api::TraceStep {
    api::TraceStep {
        what: step.stage.to_string(),
        at_us: micros(step.at),
        took_us: micros(step.took),
        node: step.node.map(|node| node.to_string()),
        text: step.text,
        ok: step.is_ok,
    }
}

fn row(node: &Node, traced: TracedNode) -> api::TraceNode {
    api::TraceNode {
        id: traced.id.to_string(),
        name: node.operator().mesh().label_of(&traced.id).map(|name| name.to_string()),
        is_self: traced.id == node.node_id(),
        rtt_us: traced.rtt.map(micros),
        note: match traced.answer {
            TracedAnswer::Told => None,
            TracedAnswer::Refused(why) => Some(format!("the node refused the query: {why}")),
            TracedAnswer::TooOld => Some("the node's release is too old to support this query".into()),
            TracedAnswer::Busy => Some("the node is busy with other queries".into()),
            TracedAnswer::Silent(why) => Some(format!("the node did not respond: {why}")),
            _ => Some("the node did not respond".into()),
        },
        entries: traced.entries.into_iter().map(entry).collect(),
    }
}

fn entry(entry: TracedEntry) -> api::TraceEntry {
    api::TraceEntry { entry: (&entry).into(), realm: entry.realm.to_string(), cause: entry.cause.map(cause) }
}
