//! The HTTP and WebSocket API.
//!
//! ```text
//!   serve ──► origin (CORS) ──► routes (authentication) ──┬─► topics, events, durable, procedures, state, logs
//!                                                         ├─► graphql
//!                                                         └─► socket ── hello ──► session, calls
//! ```

mod consumer;
mod content;
mod durable;
mod events;
#[cfg(feature = "graphql")]
mod graphql;
mod log_usage;
mod logs;
mod message;
mod origin;
mod procedures;
mod request;
mod routes;
mod session;
mod socket;
mod state;
mod topics;
mod upgraded;

use std::sync::Arc;

use axum::{Extension, Router};
use macula_gateway_core::connection::Connection;
use macula_gateway_core::hub::Hub;
use macula_http::serve_http;

use upgraded::Upgrades;

#[cfg(feature = "graphql")]
pub(crate) use graphql::{DurableWindows, RetainedListings};
pub(crate) use log_usage::LogUsage;
#[cfg(test)]
pub(crate) use socket::COMMANDS;

/// Serves a connection on the `gateway.http` listener until it closes.
pub(crate) async fn serve(hub: Arc<Hub>, connection: Connection) {
    answer(routes::router(&hub), &hub, connection).await;
}

/// Serves a connection on the `gateway.mqtt_ws` listener, which speaks MQTT over WebSocket on every path.
pub(crate) async fn serve_mqtt(hub: Arc<Hub>, connection: Connection) {
    answer(routes::mqtt_router(&hub), &hub, connection).await;
}

async fn answer(router: Router, hub: &Hub, Connection { stream, line }: Connection) {
    let upgrades = Upgrades::default();
    let _end = upgrades.ends();
    let stream = upgrades.limit(stream);
    serve_http(stream, line, router.layer(Extension(upgrades.clone())), hub.stop.clone()).await;
    upgrades.over().await;
}
