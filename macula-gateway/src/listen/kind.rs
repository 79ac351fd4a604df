//! The protocol that each kind of listener serves.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use macula::config::ListenerKind;
use macula_gateway_core::connection::Connection;
use macula_gateway_core::hub::Hub;

use crate::{http, mqtt};

pub(super) const fn speaks_http(kind: ListenerKind) -> bool {
    !matches!(kind, ListenerKind::Mqtt | ListenerKind::MqttTls)
}

/// Serves a connection until it closes. The futures are boxed so that an idle MQTT connection does not pay for the
/// larger HTTP state.
pub(super) fn serve(kind: ListenerKind, hub: Arc<Hub>, connection: Connection) -> BoxFuture<'static, ()> {
    match kind {
        ListenerKind::Http | ListenerKind::HttpTls => Box::pin(http::serve(hub, connection)),
        _ if speaks_http(kind) => Box::pin(http::serve_mqtt(hub, connection)),
        _ => Box::pin(mqtt::serve(hub, connection)),
    }
}
