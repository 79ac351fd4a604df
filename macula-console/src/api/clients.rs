//! Gateway clients, users and links.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ErrorInfo;

/// A gateway listener for MQTT, HTTP or WebSocket clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Door")]
pub struct GatewayListener {
    /// The configuration key that enables the listener, such as `gateway.mqtt`.
    pub key: String,
    /// The listening address.
    pub addr: String,
}

/// One element of `GET /v1/clients`: a gateway client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct GatewayClient {
    /// The client's user name. Policies refer to it as `user:NAME`.
    pub user: String,
    /// Client-chosen identifier, such as the MQTT client id. May be empty.
    pub client: String,
    /// `mqtt`, `http` or `websocket`.
    pub protocol: String,
    /// Remote address. Absent for a disconnected client with a persistent session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// Time at which the client connected or disconnected, in Unix milliseconds.
    pub since_ms: u64,
    /// Number of messages received from the client since `since_ms`.
    pub received: u64,
    /// Number of messages sent to the client since `since_ms`.
    pub sent: u64,
    /// Number of the client's messages that were rejected, for example as too large or forbidden.
    #[serde(default)]
    pub refused: u64,
    /// Total time in milliseconds for which the client was throttled by its rate limit.
    #[serde(default)]
    pub paused_ms: u64,
    /// Number of messages queued for the client.
    pub queued: u64,
    /// Size of the queued messages in bytes.
    pub queued_bytes: u64,
    /// Number of messages dropped because the queue was full.
    pub dropped: u64,
    /// Number of subscriptions.
    pub subscriptions: usize,
    /// Keep Alive of an MQTT connection in seconds. Zero disables it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_alive_s: Option<u16>,
    /// Seconds for which the session outlives its connection, at most `gateway.session_expiry_max`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_expiry_s: Option<u64>,
    /// The client's will, until it is published or discarded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub will: Option<ClientWill>,
}

/// The will of an MQTT client, without its payload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClientWill {
    /// The topic, in MQTT spelling.
    pub topic: String,
    /// Size of the payload in bytes.
    pub bytes: usize,
    /// The QoS of the message.
    pub qos: u8,
    /// Whether the message is retained.
    pub retain: bool,
    /// Seconds from the end of the connection until the will is published.
    pub delay_s: u64,
}

/// Response to `GET` and `DELETE /v1/gateways/clients`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct MeshClients {
    /// The listed or disconnected clients, sorted by gateway, user and client id.
    pub clients: Vec<MeshClient>,
    /// The queried gateways, including those that did not respond.
    pub gateways: Vec<QueriedGateway>,
    /// The reason why gateways may be missing from the list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lookup_error: Option<ErrorInfo>,
}

/// A gateway that was asked for its clients.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct QueriedGateway {
    /// Node id.
    pub node: String,
    /// The reason why its clients are missing. Absent if it responded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<ErrorInfo>,
}

/// A client of any gateway in the mesh. For an HTTP or WebSocket client, `client` is the id of its session.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct MeshClient {
    /// Node id of the client's gateway.
    pub node: String,
    /// Number of the connection on that gateway. Absent for a disconnected client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection: Option<u64>,
    /// MQTT version of the connection: `3.1`, `3.1.1` or `5.0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The client's identity and counters.
    #[serde(flatten)]
    pub status: GatewayClient,
    /// The client's subscriptions, up to the requested number.
    pub patterns: Vec<ClientPattern>,
}

/// A subscription of a gateway client.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ClientPattern {
    /// The topic or pattern, in the spelling that `pubsub.topic_spelling` selects.
    pub pattern: String,
    /// The group of a shared subscription.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The maximum QoS of deliveries.
    pub qos: u8,
    /// The topic filter as an MQTT client wrote it, including `$share/GROUP/`. Absent for other protocols.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<String>,
}

/// Body of `DELETE /v1/gateways/clients`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DisconnectInMesh {
    /// The user whose clients are disconnected.
    pub user: String,
    /// Restricts the request to the gateway with this node id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Restricts the request to the client with this identifier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// Restricts the request to the connection with this number. Requires `node`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection: Option<u64>,
    /// Whether to also delete the clients' subscriptions and queued messages.
    #[serde(default)]
    pub forget: bool,
}

/// One element of `GET /v1/links`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct LinkWithRole {
    /// The link's state and counters.
    #[serde(flatten)]
    pub link: MeshLink,
    /// Whether this is a bridge that is down only because another node runs it. `trouble` names that node.
    #[serde(default)]
    pub standby: bool,
    /// The problems that do not keep a bridge down, such as topics that its broker refuses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// A link to another mesh, or a bridge to an MQTT broker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MeshLink {
    /// The configured name of an outgoing link, or the user name of an incoming one.
    pub name: String,
    /// The remote gateway of an outgoing link, or the source address of an incoming one.
    pub with: String,
    /// The reason why the link is down. Absent while it is up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
    /// Seconds since the link went up or down.
    pub since_s: u64,
    /// Number of messages sent to the other mesh.
    pub sent: u64,
    /// Number of messages received from the other mesh and published locally.
    pub received: u64,
    /// Number of calls in either direction.
    pub calls: u64,
    /// Number of outgoing messages queued until the link is up.
    pub waiting: u64,
    /// Number of outgoing messages dropped because the queue was full or the hop limit was reached.
    pub dropped: u64,
    /// Number of incoming messages and calls that were not permitted.
    pub refused: u64,
}

/// Body of `DELETE /v1/clients`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Disconnect {
    /// The user whose clients are disconnected.
    pub user: String,
    /// Restricts the request to the client with this identifier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// Whether to also delete the clients' subscriptions and queued messages.
    #[serde(default)]
    pub forget: bool,
}

/// Response to `DELETE /v1/clients`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Disconnected {
    /// Number of matching clients.
    pub clients: usize,
}

/// One element of `GET /v1/users`: a user with a gateway password.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct User {
    /// User name. Policies refer to it as `user:NAME`.
    pub name: String,
}

/// Body of `PUT /v1/users`.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetUser {
    /// User name.
    pub name: String,
    /// The new password. Only its hash is stored.
    pub password: String,
}

macula_proto::opaque_debug!(SetUser);

/// Response to `PUT` and `DELETE /v1/users`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct UserChanged {
    /// User name.
    pub name: String,
    /// Whether the user existed before the request.
    pub was_there: bool,
}
