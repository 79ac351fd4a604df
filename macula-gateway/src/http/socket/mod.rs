//! WebSockets: `GET /v1/socket` for everything on one connection, `GET /v1/link` for other meshes, `GET /mqtt` for MQTT.
//!
//! ```text
//!   client ── text ──► command ──► connection ──┬─► publish, subscribe, call ──► answers ──┐
//!                                               └─► served: calls that it answers ─────────┤
//!   client ◄── text ── writer ◄── messages of its session ◄────────────────────────────────┘
//! ```

mod byte_stream;
mod command;
mod connection;
#[cfg(feature = "testing")]
mod fuzzing;
mod requests;
mod served;
mod writer;

use axum::extract::{FromRequestParts as _, WebSocketUpgrade};
use axum::http::StatusCode;
use macula::Error;
use macula_http::{Failure, Line};

use self::byte_stream::ByteStream;
use super::request::{Credentials, Request, sign_in};
use super::routes::Switched;
use super::upgraded::{Upgraded, Upgrades};
use crate::listen::Connection;
use crate::metrics::Protocol;
use crate::{links, mqtt};

/// Longest message: the largest payload takes up to six times as much if each of its characters has to be escaped.
const MESSAGE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// What is read and written at a time. Each idle client has both.
const BUFFER_BYTES: usize = 4 * 1024;

pub(super) async fn open(mut request: Request) -> Result<Switched, Failure> {
    let (upgrade, upgraded, line) = upgrade(&mut request).await?;
    let (hub, headers) = (request.hub.clone(), request.head.headers.clone());
    let stranger = upgraded.of_stranger();
    let serve = move |socket| upgraded.run(connection::serve(hub, line, headers, stranger, socket));
    Ok(Switched(upgrade.on_upgrade(serve)))
}

/// For another mesh.
pub(super) async fn open_link(mut request: Request) -> Result<Switched, Failure> {
    let (upgrade, upgraded, line) = upgrade(&mut request).await?;
    let (hub, headers) = (request.hub.clone(), &request.head.headers);
    let client = sign_in(&hub, &line, headers, &Credentials::of(headers)?, Protocol::WebSocket).await?;
    let serve = move |socket| upgraded.run(links::accept(hub, client, socket));
    Ok(Switched(upgrade.on_upgrade(serve)))
}

pub(super) async fn open_mqtt(mut request: Request) -> Result<Switched, Failure> {
    let (upgrade, upgraded, line) = upgrade(&mut request).await?;
    let hub = request.hub.clone();
    // MQTT 5, section 6: the server names the protocol that it speaks.
    let upgrade = upgrade.protocols(["mqtt", "mqttv3.1"]);
    let serve = move |socket| {
        let stream = Box::new(ByteStream::new(socket));
        upgraded.run(mqtt::serve(hub, Connection { stream, line }))
    };
    Ok(Switched(upgrade.on_upgrade(serve)))
}

async fn upgrade(request: &mut Request) -> Result<(WebSocketUpgrade, Upgraded, Line), Failure> {
    let line = request.head.extensions.get::<Line>().cloned().ok_or(Error::Closed)?;
    let upgraded = request.head.extensions.get::<Upgrades>().ok_or(Error::Closed)?.begin();
    let upgrade = WebSocketUpgrade::from_request_parts(&mut request.head, &()).await;
    let upgrade = upgrade
        .map_err(|_| Failure::invalid("this page is for WebSockets").status(StatusCode::UPGRADE_REQUIRED))?;
    let upgrade = upgrade.max_message_size(MESSAGE_BYTES_MAX).max_frame_size(MESSAGE_BYTES_MAX);
    Ok((upgrade.read_buffer_size(BUFFER_BYTES).write_buffer_size(BUFFER_BYTES), upgraded, line))
}
