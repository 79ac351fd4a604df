//! The kinds of listener and the protocol that each one serves.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use macula::config::GatewaySection;
use macula_http::PlaintextPolicy;

use super::Connection;
use crate::hub::Hub;
use crate::{http, mqtt};

/// A listener that the gateway can open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListenerKind {
    Http,
    HttpTls,
    Mqtt,
    MqttTls,
    MqttWebSocket,
}

impl ListenerKind {
    pub(super) const ALL: [Self; 5] =
        [Self::Http, Self::HttpTls, Self::Mqtt, Self::MqttTls, Self::MqttWebSocket];

    /// Returns the configuration key that enables the listener.
    pub(crate) const fn key(self) -> &'static str {
        match self {
            Self::Http => "gateway.http",
            Self::HttpTls => "gateway.http_tls",
            Self::Mqtt => "gateway.mqtt",
            Self::MqttTls => "gateway.mqtt_tls",
            Self::MqttWebSocket => "gateway.mqtt_ws",
        }
    }

    /// Returns the configured address, if any.
    pub(super) const fn wanted(self, config: &GatewaySection) -> Option<SocketAddr> {
        match self {
            Self::Http => config.http,
            Self::HttpTls => config.http_tls,
            Self::Mqtt => config.mqtt,
            Self::MqttTls => config.mqtt_tls,
            Self::MqttWebSocket => config.mqtt_ws,
        }
    }

    /// Returns which clients may connect without TLS. Every listener accepts TLS.
    pub(super) const fn plain(self) -> PlaintextPolicy {
        match self {
            Self::Http | Self::Mqtt | Self::MqttWebSocket => PlaintextPolicy::Everybody,
            Self::HttpTls | Self::MqttTls => PlaintextPolicy::Nobody,
        }
    }

    pub(super) const fn speaks_http(self) -> bool {
        matches!(self, Self::Http | Self::HttpTls | Self::MqttWebSocket)
    }

    /// Serves a connection until it closes. The futures are boxed so that an idle MQTT connection does not
    /// pay for the larger HTTP state.
    pub(super) fn serve(self, hub: Arc<Hub>, connection: Connection) -> BoxFuture<'static, ()> {
        match self {
            Self::Http | Self::HttpTls => Box::pin(http::serve(hub, connection)),
            Self::Mqtt | Self::MqttTls => Box::pin(mqtt::serve(hub, connection)),
            Self::MqttWebSocket => Box::pin(http::serve_mqtt(hub, connection)),
        }
    }
}
