//! Handlers for calling procedures and listing their providers.

use std::sync::Arc;
use std::time::Instant;

use data_encoding::BASE64;
use macula::rpc::{Caching, PartError, ProviderInfo, ResultStream};
use macula::{CallRequest, NodeId, Reply};
use macula_http::messaging::{CallOptions, procedure_name, without_slashes};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::Mutex;

use crate::answer::{Document, LINES_MAX, LineSender, Stream, done, json, send};
use crate::api::{self, CallEvent};
use crate::failure::Failure;
use crate::fields::{micros, texts};
use crate::input::{Body, Path, Query};
use crate::request::{Request, millis};

pub(crate) async fn call(request: Request, Body(params): Body<api::Call>) -> Document<api::CallResult> {
    if params.parts {
        return Err(Failure::invalid("`parts` applies only to `POST /v1/call-stream`"));
    }
    let call = call_request(&request, &params)?;
    let started = Instant::now();
    let reply = match &params.leader_of {
        Some(election) => request.node.election_in(call.realm.clone(), election)?.call_with(call).await?,
        None => request.node.call_with(call).await?,
    };
    json(result(&reply, params.exact, started))
}

pub(crate) async fn call_stream(request: Request, Body(params): Body<api::Call>) -> Stream<CallEvent> {
    if params.leader_of.is_some() {
        return Err(Failure::invalid(
            "`leader_of` is not supported for streaming calls: look up the leader and pass it in `to`",
        ));
    }
    let call = call_request(&request, &params)?;
    let started = Instant::now();
    let (parts, results) = if params.parts {
        let (parts, results) = request.node.call_duplex(call).await?;
        (Some(request.shared.calls.add(Arc::new(Mutex::new(Some(parts))))), results)
    } else {
        (None, request.node.call_stream(call).await?)
    };
    let node = request.node.clone();
    // Dropping `results` cancels the handler.
    request.stream(LINES_MAX, |lines| async move {
        if let Some(parts) = &parts {
            send(&lines, &CallEvent::Started { id: parts.id }).await?;
        }
        forward(&node, results, &lines, params.exact, started).await
    })
}

/// Forwards the next request parts. An empty list ends the request.
pub(crate) async fn parts(
    request: Request,
    Path(id): Path<u64>,
    Body(next): Body<api::CallParts>,
) -> Document<()> {
    let over = || Failure::not_found(format!("call {id} takes no more parts"));
    let parts = request.shared.calls.get(id).ok_or_else(over)?;
    let mut parts = parts.lock().await;
    if next.parts.is_empty() {
        parts.take().ok_or_else(over)?.finish();
    }
    for part in next.parts {
        let bytes = BASE64.decode(part.as_bytes()).map_err(|_| Failure::invalid("a part is not base64"))?;
        parts.as_mut().ok_or_else(over)?.send(bytes).await.map_err(|error| match error {
            PartError::TooLarge { .. } => Failure::invalid(error),
            // The result stream reports why the call ended.
            _ => over(),
        })?;
    }
    done()
}

/// Streams the partial results, followed by the final result or error.
async fn forward(
    node: &macula::Node,
    mut results: ResultStream,
    lines: &LineSender<CallEvent>,
    exact: bool,
    started: Instant,
) -> Option<()> {
    let end = loop {
        match results.next().await {
            Ok(Some(part)) => send(lines, &CallEvent::Part(to_api(&part, exact))).await?,
            Ok(None) => break results.reply().await,
            Err(error) => break Err(error),
        }
    };
    let last = match end {
        Ok(reply) => CallEvent::Result(result(&reply, exact, started)),
        Err(error) => CallEvent::Failed(Failure::from(error).with_names(node).into_info()),
    };
    send(lines, &last).await
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct Procedure {
    /// Procedure name.
    procedure: String,
    /// Realm name. Defaults to the node's first realm.
    realm: Option<String>,
}

pub(crate) async fn providers(
    request: Request,
    Query(Procedure { procedure, realm }): Query<Procedure>,
) -> Document<Vec<api::Provider>> {
    let procedure = without_slashes(&procedure);
    let found = request.node.operator().providers_in(request.realm(realm.as_deref())?, &procedure).await?;
    json(found.into_iter().map(api::Provider::from).collect())
}

impl From<ProviderInfo> for api::Provider {
    fn from(info: ProviderInfo) -> Self {
        Self {
            id: info.contact.id.to_string(),
            addrs: texts(&info.contact.addrs),
            is_self: info.local,
            description: info.description,
            concurrency_max: info.concurrency_max,
            load: info.load,
            penalised: info.penalised,
            cache_ms: info.cache_for.map(millis),
        }
    }
}

pub(crate) fn call_request(request: &Request, params: &api::Call) -> Result<CallRequest, Failure> {
    request.cancel_if_client_leaves();
    if params.leader_of.is_some() && (params.to.is_some() || params.strategy.is_some()) {
        return Err(Failure::invalid("`leader_of` chooses the provider: leave out `to` and `strategy`"));
    }
    let (bytes, content_type) = params.payload.to_bytes().map_err(Failure::invalid)?;
    let procedure = procedure_name(&params.procedure)?;
    let realm = request.realm(params.realm.as_deref())?;
    let options = CallOptions { timeout_ms: params.timeout_ms, idempotent: params.idempotent };
    let mut call = options.request(realm, procedure, bytes, content_type);
    call.headers = crate::trace::headers(request, &params.headers);
    call.strategy = params.strategy.map(macula::rpc::Strategy::from);
    if let Some(to) = &params.to {
        let to: NodeId =
            to.parse().map_err(|error| Failure::invalid(format!("`{to}` is not a node id: {error}")))?;
        call = call.to(to);
    }
    Ok(if params.fresh { call.caching(Caching::Refresh) } else { call })
}

pub(crate) fn result(reply: &Reply, exact: bool, started: Instant) -> api::CallResult {
    api::CallResult {
        payload: to_api(reply, exact),
        took_us: micros(started.elapsed()),
        age_ms: reply.age.map(millis),
    }
}

fn to_api(reply: &Reply, exact: bool) -> api::Payload {
    if exact {
        api::Payload::exact(&reply.payload)
    } else {
        api::Payload::show(&reply.payload, &reply.content_type)
    }
}
