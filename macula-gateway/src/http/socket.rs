//! WebSocket endpoints: `GET /v1/socket` for the JSON protocol, `GET /v1/link` for links from other meshes,
//! `GET /v1/tunnel` for nodes without UDP, `GET /mqtt` for MQTT, and the upgrade of `GET /v1/graphql`.
//!
//! ```text
//!   client ── text ──► command ──► connection ──┬─► publish, subscribe, call ─► responses ─┐
//!                                               └─► served: incoming calls ────────────────┤
//!   client ◄── text ── writer ◄── messages of its session ◄────────────────────────────────┘
//! ```

mod byte_stream;
mod command;
mod connection;
mod durable;
#[cfg(feature = "testing")]
mod fuzzing;
#[cfg(feature = "graphql")]
mod graphql;
mod handles;
mod leases;
mod output;
mod platform;
mod requests;
mod served;
mod streams;
mod writer;

#[cfg(test)]
pub(crate) use command::COMMANDS;

use axum::http::header::ORIGIN;
use macula::Error;
use macula::tunnel::{TunnelRefusal, serve_upgraded};
use macula_gateway_core::connection::Connection;
use macula_gateway_core::metrics::Protocol;
use macula_gateway_core::websocket::{Handshake, LINK_MESSAGE_BYTES_MAX, message_bytes_max};
use macula_http::input::Query;
use macula_http::{ConnectionInfo, ErrorCode, Failure, Operation};
use schemars::JsonSchema;
use serde::Deserialize;

use self::byte_stream::ByteStream;
use self::output::Framing;
use super::request::{Credentials, Request, sign_in};
use super::upgraded::{Upgraded, Upgrades};
use crate::mqtt;

/// Parameters of `GET /v1/socket`.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct SocketOptions {
    /// Whether to split long messages into several WebSocket messages, so that a browser can detect progress
    /// on a slow connection.
    parts: bool,
}

pub(super) async fn open(
    mut request: Request,
    Query(options): Query<SocketOptions>,
) -> Result<UpgradeResponse, Failure> {
    let (upgrade, upgraded, line) = upgrade(&mut request)?;
    let hub = request.hub.clone();
    let headers = request.head.headers.clone();
    let allowance = upgraded.unauthenticated_allowance();
    let framing = if options.parts { Framing::Parts } else { Framing::Fragments };
    let serve = move |socket, progress| {
        upgraded.run(connection::serve(hub, line, headers, allowance, socket, progress, framing))
    };
    Ok(UpgradeResponse(upgrade.on_upgrade(message_bytes_max(&request.hub.node), serve)))
}

#[cfg(feature = "graphql")]
pub(super) fn open_graphql(mut request: Request) -> Result<axum::response::Response, Failure> {
    let (upgrade, upgraded, line) = upgrade(&mut request)?;
    if !upgrade.offers(graphql::SUBPROTOCOL) {
        return Err(Failure::invalid(format!(
            "the WebSocket subprotocol must be `{}`",
            graphql::SUBPROTOCOL
        ))
        .hint(Some("use the client library `graphql-ws`, not `subscriptions-transport-ws`")));
    }
    let hub = request.hub.clone();
    let headers = request.head.headers.clone();
    let allowance = upgraded.unauthenticated_allowance();
    let serve =
        move |socket, progress| upgraded.run(graphql::serve(hub, line, headers, allowance, socket, progress));
    Ok(upgrade.protocols(&[graphql::SUBPROTOCOL]).on_upgrade(message_bytes_max(&request.hub.node), serve))
}

/// Authenticates another mesh and accepts its link.
pub(super) async fn open_link(mut request: Request) -> Result<UpgradeResponse, Failure> {
    let (upgrade, upgraded, line) = upgrade(&mut request)?;
    let hub = request.hub.clone();
    let headers = &request.head.headers;
    let client = sign_in(&hub, &line, &Credentials::of(headers)?, Protocol::WebSocket).await?;
    let serve = move |socket, progress| upgraded.run(macula_links::accept(hub, client, socket, progress));
    Ok(UpgradeResponse(upgrade.on_upgrade(LINK_MESSAGE_BYTES_MAX, serve)))
}

/// Accepts a tunnel. It needs no credentials, because the QUIC connection inside it authenticates the node.
pub(super) async fn open_tunnel(mut request: Request) -> Result<UpgradeResponse, Failure> {
    let (upgrade, upgraded, line) = upgrade(&mut request)?;
    if request.head.headers.contains_key(ORIGIN) {
        return Err(Failure::new(ErrorCode::Forbidden, "web pages cannot open tunnels"));
    }
    // The client's port is unknown behind a reverse proxy, and limits apply only to its address.
    let accepted = request.hub.node.operator().accept_tunnel((line.from, 0).into());
    let tunnel = accepted.map_err(|refusal| match refusal {
        TunnelRefusal::Unavailable => Failure::new(ErrorCode::Overloaded, refusal),
        _ => Failure::new(ErrorCode::Forbidden, refusal),
    })?;
    // Keep the tunnel open until the node closes. The gateway shuts down before the handover, leave
    // announcement and drain.
    let closed = request.hub.node.closed();
    let running = request.hub.tunnels.token();
    let serve = move |stream: Box<dyn macula_http::Stream>| {
        upgraded.run(async move {
            closed.run_until_cancelled(serve_upgraded(stream, tunnel)).await;
            drop(running);
        })
    };
    Ok(UpgradeResponse(upgrade.on_raw_upgrade(serve)))
}

pub(super) async fn open_mqtt(mut request: Request) -> Result<UpgradeResponse, Failure> {
    let (upgrade, upgraded, line) = upgrade(&mut request)?;
    let hub = request.hub.clone();
    // The server must select the `mqtt` subprotocol (MQTT 5, section 6).
    let upgrade = upgrade.protocols(&["mqtt", "mqttv3.1"]);
    let serve = move |socket, progress| {
        let stream = ByteStream::new(socket, progress);
        let progress = stream.progress();
        upgraded.run(mqtt::serve_with(hub, Connection { stream: Box::new(stream), line }, progress))
    };
    Ok(UpgradeResponse(upgrade.on_upgrade(message_bytes_max(&request.hub.node), serve)))
}

fn upgrade(request: &mut Request) -> Result<(Handshake, Upgraded, ConnectionInfo), Failure> {
    let line = request.head.extensions.get::<ConnectionInfo>().cloned().ok_or(Error::Closed)?;
    let upgraded = request.head.extensions.get::<Upgrades>().ok_or(Error::Closed)?.begin();
    Ok((Handshake::read(&mut request.head)?, upgraded, line))
}

/// A response that upgrades the connection to a WebSocket.
pub(super) struct UpgradeResponse(pub(super) axum::response::Response);

impl macula_http::answer::Answer for UpgradeResponse {
    fn respond(self) -> axum::response::Response {
        self.0
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.switches("The connection is upgraded to a WebSocket.");
    }
}
