//! The handler that connects a local program to a TCP service of another node.

use std::io;

use axum::http::StatusCode;
use axum::http::header::{CONNECTION, UPGRADE};
use axum::response::{IntoResponse as _, Response};
use futures_util::FutureExt as _;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use macula::NodeId;
use macula::forward::{ServiceError, ServiceStream};
use macula_http::answer::Answer;
use macula_http::openapi::Operation;
use macula_proto::erase::boxed;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::io::{AsyncWriteExt as _, sink, split};

use crate::api::{ErrorCode, SignedInBy, forwarded};
use crate::failure::Failure;
use crate::forward::cause_of_absence;
use crate::input::Query;
use crate::request::Request;

const CLIENT_GONE: &str = "the client has disconnected";

/// Query of `GET /v1/forward`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct ForwardQuery {
    /// The site's full id.
    site: String,
    /// The name of its service.
    service: String,
}

/// The response after which the connection carries the [service's bytes](forwarded).
pub(crate) struct Switched {
    protocol: &'static str,
}

impl Answer for Switched {
    fn respond(self) -> Response {
        (StatusCode::SWITCHING_PROTOCOLS, [(CONNECTION, "upgrade"), (UPGRADE, self.protocol)]).into_response()
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.switches("The connection is forwarded to the service.");
    }
}

pub(crate) async fn connect(
    mut request: Request,
    Query(ForwardQuery { site, service }): Query<ForwardQuery>,
) -> Result<Switched, Failure> {
    // A token gives access to Macula, and not to the networks of its sites.
    if request.caller.by != Some(SignedInBy::Socket) {
        return Err(Failure::new(
            ErrorCode::Forbidden,
            "services can only be reached through the admin socket",
        ));
    }
    let upgrade = request.head.extensions.remove::<OnUpgrade>();
    let upgrade = upgrade.ok_or_else(|| Failure::invalid("the request needs the header `Upgrade: tcp`"))?;
    let site: NodeId = site.parse().map_err(Failure::invalid)?;
    if site == request.node.node_id() {
        return Err(Failure::invalid("that site is this node, so connect to the service directly"));
    }
    let connected = request.node.operator().connect_service(site, &service).await;
    let mut stream = connected.map_err(|error| failure(&request, site, &service, &error))?;
    let offered = request.head.headers.get(UPGRADE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let sends_records = offered.split(',').any(|protocol| protocol.trim() == forwarded::RECORDS_PROTOCOL);
    tokio::spawn(boxed(async move {
        let Ok(client) = upgrade.await else { return stream.abort(CLIENT_GONE) };
        if let Err(error) = relay(client, &mut stream, sends_records).await {
            tracing::info!(site = %site.short(), service, %error, "a forwarded connection ended early");
            stream.abort(CLIENT_GONE);
        }
    }));
    Ok(Switched { protocol: if sends_records { forwarded::RECORDS_PROTOCOL } else { "tcp" } })
}

/// Copies between the client and the service until both directions have ended, or either side has failed.
async fn relay(client: Upgraded, stream: &mut ServiceStream, sends_records: bool) -> io::Result<()> {
    let closed = stream.closed();
    let (mut from_client, mut to_client) = split(TokioIo::new(client));
    let (mut from_service, mut to_service) = split(stream);
    if !sends_records {
        let upload = forwarded::pass_on(&mut from_client, &mut to_service).map(Ok);
        return tokio::try_join!(upload, forwarded::encode(&mut from_service, &mut to_client)).map(drop);
    }
    let until_disconnected = async {
        // If a write fails, the download reports the cause after the service's last bytes.
        let _ = forwarded::decode(&mut from_client, &mut to_service).await;
        forwarded::pass_on(&mut from_client, &mut sink()).await;
    };
    let download = async {
        forwarded::encode(&mut from_service, &mut to_client).await?;
        let outcome = closed.await;
        let last = outcome.as_ref().map_or_else(forwarded::error_record, |()| forwarded::record(&[]));
        to_client.write_all(&last).await.and(outcome)
    };
    tokio::select! {
        // The client's last bytes count even if it no longer reads.
        biased;
        () = until_disconnected => Err(io::Error::other(CLIENT_GONE)),
        outcome = download => outcome,
    }
}

fn failure(request: &Request, site: NodeId, service: &str, error: &ServiceError) -> Failure {
    let mut cause = error.to_string();
    let (code, hint) = match error {
        ServiceError::Forbidden(_) => (ErrorCode::Forbidden, None),
        ServiceError::NotOffered(_) => {
            (ErrorCode::NotFound, Some("a site lists its services in `forward.services`"))
        }
        ServiceError::Unsupported => (ErrorCode::Conflict, Some("upgrade that node")),
        ServiceError::Unreachable(_) if request.node.members().iter().all(|member| member.id() != site) => {
            cause = cause_of_absence(&request.node, &site).into();
            (ErrorCode::Unreachable, Some("`macula_ctl sites` shows when it was last seen"))
        }
        _ => (ErrorCode::Unreachable, None),
    };
    Failure::new(code, format!("cannot connect to `{service}` on node {}: {cause}", site.short())).hint(hint)
}
