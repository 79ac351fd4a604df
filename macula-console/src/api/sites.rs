//! The list of sites, and their retirement.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An enrolled node that has not been retired. An element of `GET /v1/sites`, and a row of the live view `sites`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Site {
    /// Node id.
    pub id: String,
    /// The last known name that the node has chosen. If that belongs to a server or to another site, its scope instead.
    pub name: Option<String>,
    /// Whether the node holds the mesh's key and has no scope. Summaries do not count it as a site.
    #[serde(default)]
    pub is_server: bool,
    /// Whether this is the node that responds.
    pub is_self: bool,
    /// `alive`, `suspect`, `missing`, `left` or `revoked`.
    pub state: String,
    /// The last time at which the site was alive, in Unix milliseconds. The live view omits it while the site is alive.
    pub last_seen_ms: Option<u64>,
    /// Whether the site may have been alive after `last_seen_ms`, as after a crash of this node.
    pub last_seen_is_approximate: bool,
    /// The last known release, such as `0.2.0`.
    pub version: Option<String>,
    /// The last known external address of the site's NAT, or else its own address.
    pub address: Option<String>,
    /// The last known tags.
    #[serde(default)]
    pub tags: BTreeMap<String, String>,
    /// `direct`, `relayed` or `tunnelled`, if the site is connected to this node.
    pub path: Option<String>,
    /// Id of the relay on a relayed path.
    pub via: Option<String>,
    /// The messages that wait in this node's outbox for the site.
    pub backlog: SiteBacklog,
    /// `healthy`, `degraded` or `unhealthy`. This and the next seven fields are from the site's last answer.
    pub health: Option<String>,
    /// Names of the health checks that report a warning or a failure.
    pub failed_checks: Vec<String>,
    /// The messages that wait in the site's own outbox for other nodes.
    pub outbox: Option<SiteBacklog>,
    /// Names of the plugins that cannot start their latest version, or keep failing.
    pub failing_plugins: Vec<String>,
    /// Free space on the disk of the site's data directory, in bytes.
    pub disk_free_bytes: Option<u64>,
    /// Memory that is available to programs on the site's machine, in bytes.
    pub memory_free_bytes: Option<u64>,
    /// Number of clients that are connected to the site's gateway.
    pub clients: Option<u64>,
    /// Number of messages in the site's list of losses.
    pub lost_messages: Option<u64>,
    /// Time of the site's last answer in Unix milliseconds. Absent if it has never answered, and for this node.
    pub reported_ms: Option<u64>,
    /// The reason why a live site has not answered this request.
    pub error: Option<String>,
    /// Time of the last message of the site's MQTT clients in Unix milliseconds, as of its last answer. The live view
    /// omits it for this node.
    pub last_message_ms: Option<u64>,
    /// Number of messages that wait in the sessions of the site's disconnected clients, as of its last answer.
    pub session_messages: Option<u64>,
    /// The scope in the site's certificate, by which it is shown and selected.
    pub scope: Option<String>,
    /// The scopes that the site had before it was renamed, starting with the latest.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_scopes: Vec<String>,
    /// Whether the scope is the default host name of an image, such as `raspberrypi`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_default_name: bool,
    /// Whether the site's part of the fleet file is in force. Absent unless this node has one or has lost it.
    pub settings: Option<super::SettingsState>,
    /// The reason why the site has refused or rolled back its part, or cannot get it.
    pub settings_problem: Option<String>,
    /// The keys that a current site's part lacks, but that the board itself sets, each with its origin, such as a file and line.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub own_keys: BTreeMap<String, String>,
    /// Whether an operator has allowed a new board to take this one's place.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_being_replaced: bool,
    /// The other boards with the site's key that this server has refused in the last three minutes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clones: Vec<ClonedBoard>,
}

impl Site {
    /// Returns the name by which the site is shown and selected: its scope, or else its name.
    pub fn label(&self) -> Option<&str> {
        self.scope.as_deref().or(self.name.as_deref())
    }
}

/// A board that has a site's key, but is not the site's board. The response to `POST /v1/sites/{site}/adopt`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct ClonedBoard {
    /// A description for people, such as `host shop at 203.0.113.7`.
    pub description: String,
    /// Its host name, if sites are named after theirs.
    pub host_name: Option<String>,
    /// The source of its last direct connection.
    pub address: Option<String>,
    /// The time from which it was taken for the site, in Unix milliseconds. Absent if it never was.
    pub served_from_ms: Option<u64>,
    /// The end of that period.
    pub served_until_ms: Option<u64>,
}

/// A client of a site's gateway. An element of `GET /v1/sites/{site}/devices`.
#[derive(Serialize, JsonSchema)]
pub(crate) struct Device {
    /// The client, without the list of its subscriptions.
    pub(crate) client: super::MeshClient,
    /// Time of its last message in Unix milliseconds, by this node's clock. Absent if its connection has published
    /// nothing, or if the site's release does not report it.
    pub(crate) last_message_ms: Option<u64>,
}

/// The total size of several backlogs. A message counts once for each subscription that waits for it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SiteBacklog {
    /// Number of messages.
    pub messages: u64,
    /// Size of the messages in bytes.
    pub bytes: u64,
}

/// An element of `GET /v1/sites/targets`, in the format of Prometheus's HTTP service discovery.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct ScrapeTarget {
    /// The host and port under which this node was asked.
    pub targets: Vec<String>,
    /// The path of the site's metrics, and its name, id and tags.
    pub labels: BTreeMap<String, String>,
}

/// Body of `POST /v1/sites/{site}/retire`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RetireSite {
    /// Whether to retire the site even if it is alive.
    pub force: bool,
}

/// Response to `POST /v1/sites/{site}/retire`. The figures cover this node, since the others follow on their own.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SiteRetired {
    /// Node id.
    pub id: String,
    /// The site's scope, or else its last known name.
    pub name: Option<String>,
    /// The site's durable subscriptions, each with the backlog that was discarded.
    pub subscriptions: Vec<RetiredSubscription>,
    /// Number of sessions of the site's MQTT clients that were ended.
    pub sessions: usize,
    /// Number of messages that were queued in those sessions.
    pub session_messages: u64,
    /// Whether the other nodes discard their backlogs too, which with a policy needs `admin = "operator"`.
    pub everywhere: bool,
    /// Whether the site holds the authority's key, with which it could readmit itself.
    pub holds_key: bool,
}

/// A durable subscription of a retired site.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RetiredSubscription {
    /// The subscription's name.
    pub name: String,
    /// The subscription's realm.
    pub realm: String,
    /// Number of discarded messages.
    pub messages: u64,
    /// Size of the discarded messages in bytes.
    pub bytes: u64,
}
