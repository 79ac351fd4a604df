//! JSON types of the admin API, shared by the server and its clients.
//!
//! Most routes respond with one JSON document. These stream one document per line:
//!
//! - `GET /v1/subscribe`, `/v1/previews`, `/v1/events`, `/v1/members/events`, `/v1/state` and `/v1/state/watch`
//! - `GET /v1/serve`, `GET /v1/serve/{id}/{call}/parts` and `POST /v1/call-stream`
//! - `GET /v1/elections/observe`, `/v1/elections/campaign`, `/v1/locks/hold` and `/v1/logs/tail`
//!
//! Errors have an [`ErrorBody`]. Request bodies are limited to 8 MiB, which fits the largest payload in any
//! encoding. The deployment of a plugin may be larger, to fit a module of 8 MiB in base64.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

mod access;
mod authz;
mod calls;
mod clients;
mod config;
mod deprecated;
mod discovery;
mod durable;
mod events;
mod fleet;
pub mod forwarded;
mod groups;
mod health;
pub mod latest;
mod legacy;
mod live;
mod mesh;
mod network;
mod plugins;
mod queues;
mod shares;
mod sites;
mod state;
mod survey;
mod topics;
mod trace;

pub use access::*;
pub use authz::{
    DeployPolicy, Explanation, PolicyDeployment, PolicyPreview, PolicyRule, PolicyStatus, PreviewPolicy,
};
pub use calls::{
    Call, CallEvent, CallParts, CallResult, Provider, Registration, ServePart, ServeReply, Strategy,
};
pub use clients::{
    ClientPattern, ClientWill, Disconnect, DisconnectInMesh, Disconnected, GatewayClient, GatewayListener,
    LinkWithRole, MeshClient, MeshClients, MeshLink, QueriedGateway, SetUser, User, UserChanged,
};
pub use config::{ConfigState, Restarting, UnsetKeys};
pub use deprecated::*;
pub use discovery::{Check, CheckResult, Seed};
pub use durable::{
    Backlog, BacklogDiscarded, BacklogState, DurableAssignment, DurableDeleted, DurableMove, DurableMoved,
    DurablePull, Loss, Outbox, OutboxReport, SessionBacklog, WhenFull,
};
pub use events::{EventLevel, NodeEvent};
pub use fleet::{FleetInvite, RenameSite, SessionHandover, SiteRenamed, WaitingBoard};
pub(crate) use fleet::{FleetUser, SiteSettings};
pub use groups::{
    Abandoned, Append, AppendFenced, Appended, Election, ElectionEvent, ElectionView, Foreign, Group,
    InRealm, Lock, LockEvent, Log, LogLimits, Manage, Recover, Recovered, Resigned, RetainLog,
};
pub use health::{Health, HealthCheck, HealthCheckStatus, HealthStatus, Liveness, Readiness};
pub use latest::HistoryPage;
pub use legacy::*;
pub use live::*;
pub use macula_fleet::{Fleet, SettingsState};
pub use macula_http::durable::Pull;
pub use macula_http::history::{CSV_HEADER, csv_row};
pub use macula_http::times::{MessageTime, WrittenTime, format_time, parse_time};
pub use macula_http::{Encoding, ErrorBody, ErrorCode, ErrorInfo, JSON, Payload, PayloadError};
pub use mesh::*;
pub use network::{Network, NodePath, StatusWithNetwork, TraceWithPaths, Usage, WithPath};
pub use plugins::{DeployPlugin, HIDDEN_SETTING, Plugin, PluginCondition, PluginRemoved, TracedPlugin};
pub use queues::{
    Capture, Consumer, ConsumerPull, ConsumerSettle, DeleteConsumer, JobReceipt, OpenConsumer, StartCapture,
    StopCapture,
};
pub use shares::{DeleteLogSite, LogUsage, ShareLog, SiteShare};
pub(crate) use sites::Device;
pub use sites::{ClonedBoard, RetireSite, RetiredSubscription, ScrapeTarget, Site, SiteBacklog, SiteRetired};
pub use state::*;
pub use survey::{NodeEntry, SurveyEntry, SurveyedNode};
pub use topics::*;
pub use trace::{
    Trace, TraceCall, TraceCause, TraceEntry, TraceNode, TraceOutcome, TracePublish, TraceReason, TraceStep,
};

/// The start of the paths that are forwarded to another node. `/v1/remote/ID/v1/status` is `/v1/status` on node `ID`.
pub const REMOTE_PREFIX: &str = "/v1/remote/";

/// Response to `GET /v1/status`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    /// The node's name on this machine.
    pub name: String,
    /// Node id.
    pub id: String,
    /// Software version.
    pub version: String,
    /// Process id.
    pub pid: u32,
    /// Uptime in seconds.
    pub uptime_s: u64,
    /// Start time in Unix milliseconds, or 0 if the node's release does not report it.
    #[serde(default)]
    pub started_ms: u64,
    /// Addresses that the node listens on.
    pub listen: Vec<String>,
    /// Addresses advertised to other nodes.
    pub advertise: Vec<String>,
    /// URL of the web console and this API, such as `http://127.0.0.1:8080`. Absent if HTTP is disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<String>,
    /// The gateway's listeners. `GET /v1/clients` lists their clients.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub doors: Vec<GatewayListener>,
    /// Number of connected gateway clients.
    #[serde(default)]
    pub clients: usize,
    /// The realms that the node belongs to.
    pub realms: Vec<String>,
    /// `healthy`, or a description of the problem.
    pub health: String,
    /// Whether the node has joined a mesh.
    pub mesh: Mesh,
    /// The mesh's admission settings.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub access: Option<Access>,
    /// Error of the last automatic join attempt. Absent after a successful join.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub join_failure: Option<String>,
    /// Description of the outage, if the node reaches none of the members that connect its site to the mesh.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub cut_off: Option<String>,
    /// Bootstrap addresses, as listed by `GET /v1/seeds?all=true`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub seeds: Vec<Seed>,
    /// Number of live members, including this node.
    pub members: usize,
    /// Number of open peer connections.
    pub connections: usize,
    /// Number of contacts in the routing table.
    pub routing_contacts: usize,
    /// Number of local subscriptions.
    pub subscriptions: usize,
    /// Number of locally registered procedures.
    pub registrations: usize,
    /// Shared state stored on this node. Absent if there is none.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub state: Option<StateHeld>,
    /// The supervised tasks.
    pub tasks: Vec<Task>,
}

/// A node's mesh membership status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Mesh {
    /// The node knows other members.
    Joined,
    /// The node knows no other member and keeps trying to join.
    Alone,
    /// The node left on request and does not rejoin automatically.
    Left,
}

/// One supervised task.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Task {
    /// Task name.
    pub name: String,
    /// `running`, `restarting`, `failed` or `stopped`.
    pub state: String,
    /// Number of restarts.
    pub restarts: u64,
    /// The most recent error.
    pub last_failure: Option<String>,
}

/// One element of `GET /v1/members`. With `?all=true`, the list includes dead and departed members that the
/// node still remembers.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Member {
    /// Node id.
    pub id: String,
    /// Addresses in order of preference.
    pub addrs: Vec<String>,
    /// `alive`, `suspect`, `dead` or `left`.
    pub state: String,
    /// Incarnation number, which the member increments to refute a suspicion.
    pub incarnation: u64,
    /// The member's tags.
    pub tags: BTreeMap<String, String>,
    /// Whether this is the responding node.
    pub is_self: bool,
    /// Seconds since the responding node saw the state change.
    pub since_s: u64,
    /// In a mesh with an authority: `revoked`, or `missing` if the node has no certificate.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub certificate: Option<String>,
}

/// A record about a node, together with the node's self-assigned name. Names are not authenticated: only the
/// id identifies a node.
///
/// `GET /v1/members` returns such records, and `GET /v1/names` returns all names by id.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Named{R}")]
pub struct Named<R> {
    /// The record.
    #[serde(flatten)]
    pub row: R,
    /// The node's name, if an operator set one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// One line of `GET /v1/members/events`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct MemberLine {
    /// Time at which the node observed the event, in Unix milliseconds.
    pub at_ms: u64,
    /// The event.
    #[serde(flatten)]
    pub event: MemberEvent,
}

/// The event in a [`MemberLine`]. The first event lists all members, and later ones report changes.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", tag = "event")]
pub enum MemberEvent {
    /// The full member list, as in `GET /v1/members`. Sent first, and again after events were lost.
    Members {
        /// The current members.
        members: Vec<Member>,
    },
    /// A member joined, restarted, or returned after being declared dead.
    Joined(Member),
    /// A member is suspected to be dead.
    Suspected(Member),
    /// A suspected member proved that it is alive.
    Refuted(Member),
    /// A suspected member did not refute the suspicion in time and was declared dead.
    Confirmed(Member),
    /// A member left.
    Left(Member),
    /// A member's addresses or tags changed.
    Updated(Member),
    /// Events were dropped because the client reads too slowly.
    Lagged {
        /// Number of dropped events.
        lost: u64,
    },
}

/// Body of `PATCH /v1/tags`. At least one change is required. The response has all tags by name, like
/// `GET /v1/tags`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeTags {
    /// Tags to set, by name.
    #[serde(default)]
    pub set: BTreeMap<String, String>,
    /// Names of tags to remove. Each must exist.
    #[serde(default)]
    pub remove: Vec<String>,
}

/// One element of `GET /v1/peers`: an open connection.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Peer {
    /// Node id.
    pub id: String,
    /// The peer's socket address.
    pub remote: String,
    /// Smoothed round-trip time in microseconds.
    pub rtt_us: u64,
    /// `out` if this node opened the connection, otherwise `in`.
    pub direction: String,
    /// Frames sent over this connection.
    pub frames_sent: u64,
    /// Frames received over this connection.
    pub frames_received: u64,
    /// The peer's software identifier.
    pub agent: String,
}

/// One element of `GET /v1/routing-table`: a Kademlia bucket.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Bucket {
    /// Length in bits of the prefix that the contacts share with the node's id. For the last bucket, the
    /// minimum length.
    pub shared_bits: usize,
    /// Contacts, most recently seen last.
    pub contacts: Vec<BucketContact>,
    /// Number of replacement contacts waiting for a free slot.
    pub waiting: usize,
}

/// A contact in a bucket.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct BucketContact {
    /// Node id.
    pub id: String,
    /// Addresses as `host:port`.
    pub addrs: Vec<String>,
    /// Seconds since the contact last responded.
    pub seen_s: u64,
    /// Round-trip time in microseconds, if measured.
    pub rtt_us: Option<u64>,
}

/// Response to `GET /v1/lookup`: the requests and results of a directory lookup.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Lookup {
    /// The key that was looked up.
    pub key: String,
    /// All requests, in the order in which they were sent.
    pub questions: Vec<LookupQuestion>,
    /// The records found, or a random sample if there are too many.
    pub records: Vec<LookupRecord>,
    /// Estimated total number of records.
    #[serde(default)]
    pub records_estimate: usize,
    /// Duration in microseconds.
    pub took_us: u64,
}

/// The outcome of one lookup request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", tag = "outcome")]
pub enum LookupAnswer {
    /// The node responded.
    Answered {
        /// Number of contacts returned.
        contacts: usize,
        /// Number of records returned.
        records: usize,
    },
    /// The request failed or timed out.
    Failed,
    /// The lookup finished before a response arrived.
    Unanswered,
}

/// One request of a lookup.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LookupQuestion {
    /// Round of the lookup, starting at 1: the length of the chain of requests that led to this node.
    pub round: u32,
    /// Send time in microseconds since the start of the lookup.
    pub asked_us: u64,
    /// Id of the queried node.
    pub asked: String,
    /// Length in bits of the prefix that this id shares with the key.
    pub shared_bits: u32,
    /// The outcome of the request.
    pub answer: LookupAnswer,
    /// Response time in microseconds. Absent if there was no response.
    pub took_us: Option<u64>,
}

/// One record that a lookup found.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LookupRecord {
    /// Id of the node that announced the record.
    pub announcer: String,
    /// Addresses of that node.
    pub addrs: Vec<String>,
    /// Sequence number. A higher number marks a newer record from the same announcer.
    pub sequence: u64,
    /// Size of the value in bytes.
    pub value_bytes: usize,
}

/// One element of `GET /v1/subscriptions`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Subscription {
    /// Subscription id, unique within the node.
    pub id: u64,
    /// The subscription's realm.
    pub realm: String,
    /// The subscribed topic or pattern.
    pub pattern: String,
    /// Filter expression, if any.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub filter: Option<String>,
    /// Queue group, if any.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub group: Option<String>,
    /// Behaviour when the queue is full.
    pub lag: Lag,
    /// Number of queued messages.
    pub queued: u64,
    /// Number of delivered messages.
    pub delivered: u64,
    /// Number of messages dropped because the queue was full.
    pub dropped: u64,
}

/// One element of `GET /v1/config`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ConfigEntry {
    /// Configuration key, such as `membership.protocol_period`.
    pub key: String,
    /// A string, number, boolean or list of strings. `null` if the key is unset and has no default.
    pub value: Value,
    /// Origin of the value.
    pub source: String,
    /// Whether the key can be changed at run time.
    pub runtime: bool,
}

/// Body of `PUT /v1/config/{key}` and `PUT /v1/log`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SetValue {
    /// The new value, in the syntax of the configuration file.
    pub value: String,
}

/// Body of `PATCH /v1/config`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SetValues {
    /// The new values by key, in the syntax of the configuration file.
    pub values: BTreeMap<String, String>,
}

/// Body of `POST /v1/join`, `POST /v1/seeds` and `DELETE /v1/seeds`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Address {
    /// A node's address, as `host:port`.
    pub addr: String,
}

/// Response to `POST /v1/join`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Joined {
    /// Id of the node at the given address.
    pub seed: String,
    /// The number of live members after joining, this node included.
    pub members: usize,
    /// Duration in milliseconds.
    pub took_ms: u64,
}

/// The first line of `POST /v1/stop`. The response ends when the node has stopped.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Stopping {
    /// Always `stopping`.
    pub event: String,
}

/// Data that a node could not hand over when it stopped or left its mesh.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct HandoverFailure {
    /// Number of shared objects and retained values that no other node confirmed.
    pub objects: usize,
    /// Number of acknowledged messages that no other node has.
    #[serde(default)]
    pub messages: u64,
    /// The cause and the consequence, as a sentence.
    pub message: String,
}

/// A line of `POST /v1/stop`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct StopEvent {
    /// `stopping` in the first line. A second line with `handover_failed` may follow.
    pub event: String,
    /// The data that was not handed over, with `handover_failed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handover_failure: Option<HandoverFailure>,
}
