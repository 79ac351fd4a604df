//! Requests that list or disconnect the clients of any gateway in the realm.
//!
//! Gateways exchange these types as JSON, so new fields need a default.

use std::net::IpAddr;

use macula_proto::NodeId;
use serde::{Deserialize, Serialize};

use super::ClientInfo;

/// An action on the clients that match all given criteria.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClientRequest {
    /// The action to apply.
    pub action: ClientAction,
    /// The clients' user name.
    pub user: Option<String>,
    /// The client id, as in [`ClientDetails::client`].
    pub client: Option<String>,
    /// The connection's number, as in [`ClientDetails::connection`].
    pub connection: Option<u64>,
}

impl ClientRequest {
    /// Creates a request that matches all clients.
    pub const fn new(action: ClientAction) -> Self {
        Self { action, user: None, client: None, connection: None }
    }

    /// Returns whether the request applies to a client.
    pub fn matches(&self, details: &ClientDetails) -> bool {
        self.user.as_ref().is_none_or(|user| *user == details.user)
            && self.client.as_ref().is_none_or(|client| *client == details.client)
            && self.connection.is_none_or(|connection| Some(connection) == details.connection)
    }
}

/// The action of a [`ClientRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ClientAction {
    /// Lists the clients.
    List {
        /// Maximum number of subscriptions listed for each client.
        subscriptions_max: usize,
    },
    /// Disconnects the clients, and lists the affected ones.
    Disconnect {
        /// Whether to also delete their subscriptions and queued messages.
        forget: bool,
    },
}

/// The responses to a [`ClientRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientReport {
    /// The response of each gateway, sorted by node id.
    pub gateways: Vec<(NodeId, Result<Vec<ClientDetails>, ClientRequestError>)>,
    /// The reason why the gateways could not be looked up, in which case some may be missing.
    pub lookup_error: Option<String>,
}

impl ClientReport {
    /// Creates a report.
    pub const fn new(
        gateways: Vec<(NodeId, Result<Vec<ClientDetails>, ClientRequestError>)>,
        lookup_error: Option<String>,
    ) -> Self {
        Self { gateways, lookup_error }
    }
}

/// The reason why a gateway did not carry out a [`ClientRequest`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ClientRequestError {
    /// The requesting node is not an operator for that gateway, or its `admin.remote` does not allow the request.
    #[error("it does not accept this node as an operator, or its `admin.remote` does not allow this")]
    Forbidden,
    /// The gateway runs a release without these requests.
    #[error("its release is too old to report its clients to other nodes")]
    Unsupported,
    /// The node has no gateway listener.
    #[error("it has no gateway listener")]
    NoGateway,
    /// The node has been declared dead.
    #[error("it is down")]
    Down,
    /// The request failed or timed out, and may have been carried out.
    #[error("it did not respond: {0}")]
    Unreachable(String),
}

/// A gateway client with its session. The counters are those of [`ClientInfo`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ClientDetails {
    /// The user name, without the policy's `user:` prefix.
    pub user: String,
    /// The MQTT client id, or the session id of an HTTP or WebSocket client. Empty without a session.
    pub client: String,
    /// A number that identifies the connection on its gateway, or `None` while the client is disconnected.
    pub connection: Option<u64>,
    /// `mqtt`, `http` or `websocket`. Empty while the client is disconnected.
    pub protocol: String,
    /// The MQTT version of the connection: `3.1`, `3.1.1` or `5.0`.
    pub version: Option<String>,
    /// The remote address, or `None` while the client is disconnected.
    pub from: Option<IpAddr>,
    /// Time of the last connect or disconnect, in Unix milliseconds.
    pub since_ms: u64,
    /// Number of messages that the client published.
    pub received: u64,
    /// Number of messages delivered to the client.
    pub sent: u64,
    /// Number of the client's messages that were rejected.
    pub refused: u64,
    /// Total time for which the client was throttled, in milliseconds.
    pub paused_ms: u64,
    /// Number of messages queued for the client.
    pub queued: u64,
    /// Total size of the queued messages in bytes.
    pub queued_bytes: u64,
    /// Number of messages dropped because the queue was full.
    pub dropped: u64,
    /// Number of subscriptions, including those that are not listed.
    pub subscription_count: usize,
    /// The first subscriptions, up to the requested number.
    pub subscriptions: Vec<ClientSubscription>,
    /// The Keep Alive of an MQTT connection in seconds. Zero disables it.
    pub keep_alive_secs: Option<u16>,
    /// Number of seconds for which the session outlives its connection, or `None` without a session.
    pub session_expiry_secs: Option<u64>,
    /// The will, until it is published or discarded.
    pub will: Option<ClientWill>,
    /// Seconds since the client last published, accurate to a few seconds. `None` if this connection has not, or if
    /// the gateway's release does not report it.
    pub quiet_secs: Option<u64>,
}

impl From<ClientInfo> for ClientDetails {
    fn from(info: ClientInfo) -> Self {
        Self {
            user: info.user,
            client: info.client,
            protocol: info.protocol.into(),
            from: info.from,
            since_ms: info.since.0,
            received: info.received,
            sent: info.sent,
            refused: info.refused,
            paused_ms: u64::try_from(info.paused.as_millis()).unwrap_or(u64::MAX),
            queued: info.queued,
            queued_bytes: info.queued_bytes,
            dropped: info.dropped,
            subscription_count: info.subscriptions,
            ..Self::default()
        }
    }
}

/// A subscription of a gateway client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ClientSubscription {
    /// The pattern, in its canonical spelling.
    pub pattern: String,
    /// The group of a shared subscription.
    pub group: Option<String>,
    /// The maximum QoS of deliveries: 0, 1 or 2.
    pub qos: u8,
    /// The Topic Filter as an MQTT client wrote it, including `$share/GROUP/`. `None` for other protocols.
    pub filter: Option<String>,
}

impl ClientSubscription {
    /// Creates the description of a subscription.
    pub fn new(pattern: &str, group: Option<&str>, qos: u8) -> Self {
        Self { pattern: pattern.into(), group: group.map(Into::into), qos, filter: None }
    }
}

/// The will of a gateway client. It omits the payload, which only subscribers of the topic may read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ClientWill {
    /// The topic, in MQTT spelling.
    pub topic: String,
    /// Size of the payload in bytes.
    pub payload_bytes: usize,
    /// The QoS: 0, 1 or 2.
    pub qos: u8,
    /// Whether the message is retained.
    pub retain: bool,
    /// Number of seconds from the end of the connection until the will is published.
    pub delay_secs: u64,
}
