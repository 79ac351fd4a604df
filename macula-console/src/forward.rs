//! Forwards requests for `/v1/remote/ID/…` to the admin API of node `ID`.
//!
//! A site is trusted less than its operator. It never sees the caller's credentials, and a browser never treats its
//! response as a page or a script of this origin.

use std::sync::Arc;

use axum::Extension;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::header::{CONTENT_TYPE, HOST};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::Response;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use macula::admin::RemoteAdminError;
use macula::{Error, Node, NodeId};
use macula_http::answer::INCOMPLETE_HEADER;
use macula_http::headers::text;
use macula_http::serve_local;
use macula_proto::erase::boxed;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use tokio::io::{DuplexStream, duplex};

use crate::api::{ErrorCode, REMOTE_PREFIX};
use crate::caller::{Access, Caller};
use crate::failure::Failure;
use crate::older_sites::RequestLimit;
use crate::remote::USER_HEADER;
use crate::shared::Shared;

/// The only request headers that are passed on.
const REQUEST_HEADERS: [&str; 5] =
    ["accept", "content-encoding", "content-type", "traceparent", "tracestate"];

/// The only response headers that are passed on, besides a harmless content type.
const RESPONSE_HEADERS: [&str; 2] = [INCOMPLETE_HEADER, "retry-after"];

/// The content types of the API. Any other is replaced by `text/plain`.
const CONTENT_TYPES: [&str; 5] = [
    "application/json",
    "application/x-ndjson",
    "application/openmetrics-text",
    "text/event-stream",
    "text/plain",
];

/// Buffer size of a connection to this node itself.
const LOOPBACK_BUFFER_BYTES: usize = 32 * 1024;

/// Maximum size of a site's status.
const STATUS_BYTES_MAX: usize = 1 << 20;

/// Forwards a request whose path starts with [`REMOTE_PREFIX`], and streams the response back.
pub(crate) async fn forward(shared: Arc<Shared>, request: Request) -> Result<Response, Failure> {
    let (head, body) = request.into_parts();
    let caller = head.extensions.get::<Caller>().cloned().unwrap_or_else(Caller::anonymous);
    caller.admit(Access::VIEWER.only_local())?;
    let (site, path) = split_path(head.uri.path_and_query().map_or("", |path| path.as_str()))?;
    let node = shared.node.upgrade().ok_or(Error::Closed)?;
    if head.method != Method::GET || path != "/metrics" {
        caller.admit(Access::LOCAL)?;
    } else if !node.operator().config().admin.site_metrics {
        let hint = "to let viewers read the sites' metrics, run `macula_ctl config set admin.site_metrics true --save`";
        caller.admit(Access::LOCAL).map_err(|failure| failure.hint(Some(hint)))?;
    }
    let user = utf8_percent_encode(&caller.name, NON_ALPHANUMERIC).to_string();
    let forwarded =
        Request::builder().method(&head.method).uri(path).header(HOST, "site").header(USER_HEADER, user);
    let mut forwarded = forwarded.body(body).map_err(Failure::invalid)?;
    copy_headers(&REQUEST_HEADERS, &head.headers, forwarded.headers_mut());

    let stream = match site == node.node_id() {
        true => connect_to_self(shared, &node, caller),
        false => node.operator().connect_admin(site).await.map_err(|error| failure(&node, site, error))?,
    };
    let limit = RequestLimit::of(&node, site, &head.method, path);
    drop(node);
    let lost = |_: hyper::Error| {
        let later = if head.method.is_safe() { "" } else { "; it may have carried out the request" };
        let why = format!("the connection to node {} was lost before it answered{later}", site.short());
        Failure::new(ErrorCode::Unreachable, why)
    };
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(lost)?;
    tokio::spawn(boxed(connection));
    if let Some(limit) = limit {
        let Some(version) = ask_version(&mut sender).await else {
            let why = format!("node {} has not reported its release; nothing was changed", site.short());
            return Err(Failure::new(ErrorCode::Unreachable, why));
        };
        limit.check(site, &version)?;
    }
    sender.send_request(forwarded).await.map(sanitize).map_err(lost)
}

/// Asks for the version of the process that will get the next request. The gossiped one is stale after a rollback.
async fn ask_version(sender: &mut http1::SendRequest<Body>) -> Option<String> {
    let request = Request::builder().uri("/v1/status").header(HOST, "site").body(Body::empty()).ok()?;
    let body = Body::new(sender.send_request(request).await.ok()?.into_body());
    let status: Value = serde_json::from_slice(&to_bytes(body, STATUS_BYTES_MAX).await.ok()?).ok()?;
    sender.ready().await.ok()?;
    status["version"].as_str().map(str::to_owned)
}

/// Returns the site's id and the path on the site, with its query.
fn split_path(path: &str) -> Result<(NodeId, &str), Failure> {
    let invalid = || {
        Failure::invalid(format!(
            "expected a path such as `{REMOTE_PREFIX}ID/v1/status`, with a full node id"
        ))
        .hint(Some("`GET /v1/sites` lists the ids"))
    };
    let rest = path.strip_prefix(REMOTE_PREFIX).ok_or_else(invalid)?;
    let (id, path) = rest.split_at(rest.find('/').ok_or_else(invalid)?);
    Ok((id.parse().map_err(|_| invalid())?, path))
}

/// Serves the caller locally, so that a loop over all sites need not skip this one.
fn connect_to_self(shared: Arc<Shared>, node: &Node, caller: Caller) -> DuplexStream {
    let (ours, theirs) = duplex(LOOPBACK_BUFFER_BYTES);
    let router = (shared.router)(shared).layer(Extension(caller));
    tokio::spawn(boxed(serve_local(Box::new(theirs), (), router, node.closed())));
    ours
}

fn failure(node: &Node, site: NodeId, mut error: RemoteAdminError) -> Failure {
    // The outcome of dialling the last addresses of an absent node would only distract.
    if let RemoteAdminError::Unreachable(cause) = &mut error
        && !node.members().iter().any(|member| member.id() == site)
    {
        *cause = cause_of_absence(node, &site).into();
    }
    let (code, what, hint) = match error {
        RemoteAdminError::Refused(_) => (ErrorCode::Forbidden, "refuses remote administration", None),
        RemoteAdminError::Unsupported => {
            (ErrorCode::Conflict, "cannot be administered remotely", Some("upgrade that node"))
        }
        RemoteAdminError::Overloaded => {
            (ErrorCode::Overloaded, "is busy", Some("close consoles and commands that follow it"))
        }
        _ => (
            ErrorCode::Unreachable,
            "cannot be reached",
            Some("`macula_ctl sites` shows when it was last seen"),
        ),
    };
    Failure::new(code, format!("node {} {what}: {error}", site.short())).hint(hint)
}

pub(crate) fn cause_of_absence(node: &Node, site: &NodeId) -> &'static str {
    if node.operator().mesh().is_revoked(site) { "its certificate is revoked" } else { "it is offline" }
}

fn sanitize(received: Response<Incoming>) -> Response {
    let (head, body) = received.into_parts();
    let mut response = Response::new(Body::new(body));
    *response.status_mut() = match head.status {
        // It would sign the browser out of this node.
        StatusCode::UNAUTHORIZED => StatusCode::FORBIDDEN,
        status if status.is_informational() || status.is_redirection() => StatusCode::BAD_GATEWAY,
        status => status,
    };
    copy_headers(&RESPONSE_HEADERS, &head.headers, response.headers_mut());
    // Browsers use the last type of a list.
    let is_harmless = |value: &&str| {
        !value.contains(',') && CONTENT_TYPES.contains(&value.split(';').next().unwrap_or_default())
    };
    let content_type = text(&head.headers, "content-type").filter(is_harmless).and_then(|it| it.parse().ok());
    response
        .headers_mut()
        .insert(CONTENT_TYPE, content_type.unwrap_or(HeaderValue::from_static("text/plain")));
    response
}

fn copy_headers(names: &[&'static str], from: &HeaderMap, to: &mut HeaderMap) {
    for name in names {
        if let Some(value) = from.get(*name) {
            to.insert(*name, value.clone());
        }
    }
}
