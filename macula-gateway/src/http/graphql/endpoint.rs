//! GraphQL over HTTP, and over server-sent events in the "distinct connections" mode of `graphql-sse`.

use std::time::Duration;

use axum::http::header::{ACCEPT, ALLOW, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use futures_util::StreamExt as _;
use macula_http::answer::{Answer, Events, LineSender, send_keep_alive, stream};
use macula_http::input::{Input, Query};
use macula_http::{ErrorCode, Failure, JSON, Received};
use schemars::JsonSchema;
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::params::UrlParams;
use super::{Caller, Errors, Operation, Params};
use crate::http::events::KEEP_ALIVE_INTERVAL;
use crate::http::request::{Request, is_upgrade};
use crate::http::socket;

const GRAPHQL_RESPONSE: &str = "application/graphql-response+json";
const EVENT_STREAM: &str = "text/event-stream";

/// Number of events buffered for writing. Each can be as large as a response.
const WAITING_MAX: usize = 2;

/// Time that a revoked client has to read the reason.
const LAST_EVENT_TIMEOUT: Duration = Duration::from_secs(1);

/// The response to a GraphQL request.
pub(in crate::http) struct GraphQlResponse(Response);

/// The result of a GraphQL operation.
#[allow(dead_code, reason = "only used for its schema")]
#[derive(JsonSchema)]
struct GraphQlResult {
    /// The selected fields. Absent if the operation was not executed.
    data: Option<Value>,
    /// The errors, each with a `message` and with `extensions.code`.
    errors: Option<Vec<Value>>,
}

/// The media types that a client accepts.
#[derive(Clone, Copy)]
struct Accept {
    /// The type of a single response, if the client accepts one.
    document: Option<&'static str>,
    events: bool,
}

pub(in crate::http) async fn get(
    request: Request,
    Query(params): Query<UrlParams>,
) -> Result<GraphQlResponse, Failure> {
    if !is_upgrade(&request.head.headers) {
        return respond(request, params.try_into()?, true).await.map(GraphQlResponse);
    }
    if !params.is_empty() {
        return Err(Failure::invalid("a WebSocket upgrade takes no parameters"));
    }
    socket::open_graphql(request).map(GraphQlResponse)
}

pub(in crate::http) async fn post(request: Request, params: Params) -> Result<GraphQlResponse, Failure> {
    respond(request, params, false).await.map(GraphQlResponse)
}

async fn respond(request: Request, params: Params, is_get: bool) -> Result<Response, Failure> {
    let accept = Accept::of(&request.head.headers)?;
    let caller = Caller { hub: request.hub.clone(), client: request.client()?.clone(), is_get };
    let operation = match Operation::new(caller.clone(), params) {
        Ok(operation) => operation,
        Err(errors) => return Ok(accept.respond(Err(errors))),
    };
    if is_get && operation.is_mutation() {
        let failure =
            Failure::invalid("a mutation needs a POST request").status(StatusCode::METHOD_NOT_ALLOWED);
        return Ok(([(ALLOW, "POST")], failure).into_response());
    }
    for bytes in operation.surcharges(request.body.len()) {
        caller.hub.clients.requesters.count(&caller.client, bytes, Instant::now());
    }
    if !operation.is_subscription() {
        if operation.is_cancellable() {
            request.cancel_if_client_leaves();
        }
        return Ok(accept.respond(operation.execute().await));
    }
    if !accept.events {
        let failure = Failure::invalid("a subscription needs a WebSocket or an event stream")
            .hint(Some("send the header `Accept: text/event-stream`"));
        return Ok(accept.respond(Err(failure.into())));
    }
    let write = |events| async move { stream_subscription(&caller, &operation, &events).await };
    Ok(Events(stream(request.hub.stop.clone(), WAITING_MAX, write)).respond())
}

/// Streams a subscription until it fails or the client is disconnected.
///
/// After a shutdown or a disconnection by an operator, the stream ends without `complete`, which makes the client
/// reconnect.
async fn stream_subscription(
    caller: &Caller,
    operation: &Operation,
    events: &LineSender<GraphQlResult>,
) -> Option<()> {
    let client = &caller.client;
    let errors = tokio::select! {
        biased;
        () = client.ended().cancelled() => Failure::new(ErrorCode::Forbidden, client.revocation()?).into(),
        errors = forward(operation, events) => errors?,
    };
    let last = events.send(last_events(&errors.into_response()).into());
    let ended = async {
        client.ended().cancelled().await;
        tokio::time::sleep(LAST_EVENT_TIMEOUT).await;
    };
    tokio::select! {
        sent = last => sent.ok(),
        () = ended => None,
    }
}

/// Sends events until the subscription fails. Returns `None` if the client has disconnected.
async fn forward(operation: &Operation, events: &LineSender<GraphQlResult>) -> Option<Errors> {
    let mut responses = match operation.subscribe().await {
        Ok(responses) => responses,
        Err(errors) => return Some(errors),
    };
    events.send(": subscribed\n\n".into()).await.ok()?;
    loop {
        match timeout(KEEP_ALIVE_INTERVAL, responses.next()).await {
            Err(_) => send_keep_alive(events).await?,
            Ok(response) => match response? {
                Ok(response) => events.send(next_event(&response).into()).await.ok()?,
                Err(errors) => return Some(errors),
            },
        }
    }
}

fn next_event(response: &str) -> String {
    format!("event: next\ndata: {response}\n\n")
}

/// Returns a stream's last response and its end. `EventSource` ignores an event without a `data` field.
fn last_events(response: &str) -> String {
    next_event(response) + "event: complete\ndata:\n\n"
}

impl Accept {
    fn of(headers: &HeaderMap) -> Result<Self, Failure> {
        let lists = headers.get_all(ACCEPT).iter().filter_map(|list| list.to_str().ok());
        let ranges: Vec<&str> =
            lists.flat_map(|list| list.split(',')).filter(|range| !range.is_empty()).collect();
        let accepts = |media_type: &str| ranges.iter().any(|range| is_accepted(range, media_type));
        let events = accepts(EVENT_STREAM);
        let document = if accepts(GRAPHQL_RESPONSE) {
            Some(GRAPHQL_RESPONSE)
        } else {
            (ranges.is_empty() || [JSON, "application/*", "*/*"].into_iter().any(accepts)).then_some(JSON)
        };
        if document.is_none() && !events {
            let why = format!("the `Accept` header must allow {GRAPHQL_RESPONSE}, {JSON} or {EVENT_STREAM}");
            return Err(Failure::invalid(why).status(StatusCode::NOT_ACCEPTABLE));
        }
        Ok(Self { document, events })
    }

    /// Builds the response for a single result.
    fn respond(self, outcome: Result<String, Errors>) -> Response {
        // With plain JSON, a client could not tell a GraphQL error from a proxy's, so the status stays 200.
        let is_refused = outcome.is_err() && self.document == Some(GRAPHQL_RESPONSE);
        let status = if is_refused { StatusCode::BAD_REQUEST } else { StatusCode::OK };
        let response = outcome.unwrap_or_else(Errors::into_response);
        match self.document {
            Some(media_type) => {
                (status, [(CONTENT_TYPE, format!("{media_type}; charset=utf-8"))], response).into_response()
            }
            None => ([(CONTENT_TYPE, EVENT_STREAM)], last_events(&response)).into_response(),
        }
    }
}

/// Returns whether an element of an `Accept` header names `media_type` with a weight above 0.
fn is_accepted(range: &str, media_type: &str) -> bool {
    let mut parts = range.split(';').map(str::trim);
    let is_zero_weight = |part: &str| part.strip_prefix("q=").is_some_and(|weight| weight.parse() == Ok(0.0));
    parts.next().is_some_and(|name| name.eq_ignore_ascii_case(media_type)) && !parts.any(is_zero_weight)
}

impl Input for Params {
    /// Requires the type `application/json`, which a browser sends to another origin only after a preflight.
    async fn read(request: &mut Received) -> Result<Self, Failure> {
        let content_type = request.header(CONTENT_TYPE).unwrap_or_default();
        if !content_type.split(';').next().is_some_and(|name| name.trim().eq_ignore_ascii_case(JSON)) {
            return Err(Failure::invalid("a GraphQL request needs `Content-Type: application/json`")
                .status(StatusCode::UNSUPPORTED_MEDIA_TYPE));
        }
        Self::from_json(&request.body)
    }

    fn describe(operation: &mut macula_http::Operation<'_>) {
        operation.takes_unchecked_body::<Self>();
    }
}

impl Answer for GraphQlResponse {
    fn respond(self) -> Response {
        self.0
    }

    fn describe(operation: &mut macula_http::Operation<'_>) {
        operation.answers::<GraphQlResult>(StatusCode::OK, JSON);
        operation.answers::<GraphQlResult>(StatusCode::OK, EVENT_STREAM);
    }
}
