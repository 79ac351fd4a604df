//! The JSON of the admin API. Server and client share these types.
//!
//! Every answer is one JSON document, except `GET /v1/subscribe`, `GET /v1/members/events`, `GET /v1/serve` and its
//! `/{id}/{call}/parts`, `POST /v1/call-stream`, `GET /v1/elections/observe` and `/campaign`, `GET /v1/locks/hold`,
//! `GET /v1/logs/tail`, `GET /v1/state/watch` and `GET /v1/events`, which stream one JSON document a line until the client goes away, and
//! `GET /v1/state`, which has a line for each object. Every failure is an [`ErrorBody`]. A request has at most 8 MiB, which
//! holds the largest payload in any encoding.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

mod access;
mod authz;
mod calls;
mod clients;
mod discovery;
mod events;
mod groups;
mod health;
mod live;
mod mesh;
mod state;
mod survey;
mod topics;
mod trace;

pub use access::*;
pub use authz::{Explanation, PolicyRule, PolicyStatus};
pub use calls::{
    Call, CallEvent, CallParts, CallResult, Provider, Registration, ServeEvent, ServePart, ServeReply,
    Strategy,
};
pub use clients::{Disconnect, Disconnected, Door, GatewayClient, MeshLink, SetUser, User, UserChanged};
pub use discovery::{Check, CheckResult, Seed};
pub use events::{EventLevel, NodeEvent};
pub use groups::{
    Abandoned, Append, AppendFenced, Appended, Election, ElectionEvent, ElectionView, Foreign, Group,
    InRealm, Lock, LockEvent, Log, LogEntry, LogLimits, Manage, Recover, Recovered, Resigned, RetainLog,
    TailLine,
};
pub use health::{Health, HealthCheck, HealthCheckStatus, HealthStatus, Liveness, Readiness};
pub use live::*;
pub use macula_http::{Encoding, ErrorBody, ErrorCode, ErrorInfo, JSON, Payload, PayloadError};
pub use mesh::*;
pub use state::*;
pub use survey::{NodeEntry, SurveyEntry, SurveyedNode};
pub use topics::*;
pub use trace::{
    Trace, TraceCall, TraceCause, TraceEntry, TraceNode, TraceOutcome, TracePublish, TraceReason, TraceStep,
};

/// `GET /v1/status`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    /// The node's name on this machine.
    pub name: String,
    /// Its id.
    pub id: String,
    /// Software version.
    pub version: String,
    /// Process id.
    pub pid: u32,
    /// Seconds since start.
    pub uptime_s: u64,
    /// When that was, in milliseconds since 1970; 0 if the node's release is too old to tell.
    #[serde(default)]
    pub started_ms: u64,
    /// Addresses that it listens on.
    pub listen: Vec<String>,
    /// Addresses that other nodes are told.
    pub advertise: Vec<String>,
    /// Where the web console and this API are served over HTTP, as in `http://127.0.0.1:8080`; absent if nowhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<String>,
    /// Where clients that are no nodes are served: see `GET /v1/clients`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub doors: Vec<Door>,
    /// The number of such clients that are connected.
    #[serde(default)]
    pub clients: usize,
    /// The realms that the node is in.
    pub realms: Vec<String>,
    /// `healthy`, or what is wrong.
    pub health: String,
    /// Whether the node is in a mesh.
    pub mesh: Mesh,
    /// Who is let into that mesh.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub access: Option<Access>,
    /// Why its last attempt to join by itself failed, if none has succeeded since.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub join_failure: Option<String>,
    /// Through whom it may join, as `GET /v1/seeds?all=true` lists them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub seeds: Vec<Seed>,
    /// Live members, this node included.
    pub members: usize,
    /// Open connections.
    pub connections: usize,
    /// Contacts in the routing table.
    pub routing_contacts: usize,
    /// Local subscriptions.
    pub subscriptions: usize,
    /// Local procedures.
    pub registrations: usize,
    /// What the node holds of shared state; absent if that is nothing.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub state: Option<StateHeld>,
    /// The supervised tasks.
    pub tasks: Vec<Task>,
}

/// Whether a node is in a mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Mesh {
    /// It knows other members.
    Joined,
    /// It knows no other member, and keeps trying to join.
    Alone,
    /// It was told to leave, and joins only when told to.
    Left,
}

/// One supervised task.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Task {
    /// Its name.
    pub name: String,
    /// `running`, `restarting`, `failed` or `stopped`.
    pub state: String,
    /// How often it was restarted.
    pub restarts: u64,
    /// The error of its last failure.
    pub last_failure: Option<String>,
}

/// One row of `GET /v1/members`; with `?all=true` the dead and those who left are there too, until they are forgotten.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Member {
    /// Node id.
    pub id: String,
    /// Addresses, best first.
    pub addrs: Vec<String>,
    /// `alive`, `suspect`, `dead` or `left`.
    pub state: String,
    /// The member's incarnation, which it raises to refute suspicions.
    pub incarnation: u64,
    /// The member's tags.
    pub tags: BTreeMap<String, String>,
    /// Whether this is the node that answers.
    pub is_self: bool,
    /// Seconds since the state last changed here.
    pub since_s: u64,
    /// In a mesh with an authority: `revoked`, or `missing` if the node has no certificate.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub certificate: Option<String>,
}

/// A row about a node, with the name that the node gives itself. Any node can claim any name: only the id identifies it.
///
/// `GET /v1/members` answers with such rows, and `GET /v1/names` with all names by id.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Named{R}")]
pub struct Named<R> {
    /// The row.
    #[serde(flatten)]
    pub row: R,
    /// The name, if an operator chose one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// One line of `GET /v1/members/events`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct MemberLine {
    /// When the node saw it, in milliseconds since 1970.
    pub at_ms: u64,
    /// The event.
    #[serde(flatten)]
    pub event: MemberEvent,
}

/// An event of a [`MemberLine`]. The first one lists the members, and changes follow.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", tag = "event")]
pub enum MemberEvent {
    /// All members, as `GET /v1/members` lists them: at the beginning, and after events were lost.
    Members {
        /// One row each.
        members: Vec<Member>,
    },
    /// A member is new, was restarted, or is back after it counted as dead.
    Joined(Member),
    /// A member is suspected to be dead.
    Suspected(Member),
    /// A suspected member proved that it is alive.
    Refuted(Member),
    /// A suspected member did not refute in time: it counts as dead.
    Confirmed(Member),
    /// A member left.
    Left(Member),
    /// A member's addresses or tags changed.
    Updated(Member),
    /// Events were lost since the last line, as this client reads too slowly.
    Lagged {
        /// The number of events.
        lost: u64,
    },
}

/// Body of `PATCH /v1/tags`, which like `GET /v1/tags` answers with all tags, by name. It must change something.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeTags {
    /// Tags to set, by name.
    #[serde(default)]
    pub set: BTreeMap<String, String>,
    /// Names of tags to remove; each must be there.
    #[serde(default)]
    pub remove: Vec<String>,
}

/// One row of `GET /v1/peers`: an open connection.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Peer {
    /// Node id.
    pub id: String,
    /// Where its packets come from.
    pub remote: String,
    /// Smoothed round-trip time in microseconds.
    pub rtt_us: u64,
    /// `out` if this node dialled, else `in`.
    pub direction: String,
    /// Frames sent over this connection.
    pub frames_sent: u64,
    /// Frames received over this connection.
    pub frames_received: u64,
    /// The peer's software.
    pub agent: String,
}

/// One row of `GET /v1/routing-table`: a bucket.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Bucket {
    /// The number of leading bits that its contacts share with the node's id; in the last bucket, the minimum.
    pub shared_bits: usize,
    /// Contacts, most recently seen last.
    pub contacts: Vec<BucketContact>,
    /// The number of contacts that wait for a place.
    pub waiting: usize,
}

/// A contact in a bucket.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct BucketContact {
    /// Node id.
    pub id: String,
    /// Its addresses, each as `host:port`.
    pub addrs: Vec<String>,
    /// Seconds since it last answered.
    pub seen_s: u64,
    /// Round-trip time in microseconds, if measured.
    pub rtt_us: Option<u64>,
}

/// `GET /v1/lookup`: what a lookup did and found.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Lookup {
    /// The key that was looked up.
    pub key: String,
    /// Every request, in order.
    pub questions: Vec<LookupQuestion>,
    /// The records; if there are very many, a random sample.
    pub records: Vec<LookupRecord>,
    /// The estimated number of all records.
    #[serde(default)]
    pub records_estimate: usize,
    /// How long it took, in microseconds.
    pub took_us: u64,
}

/// The outcome of a request of a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", tag = "outcome")]
pub enum LookupAnswer {
    /// It was answered.
    Answered {
        /// The number of nodes that it named.
        contacts: usize,
        /// The number of records that it returned.
        records: usize,
    },
    /// It failed, or timed out.
    Failed,
    /// The lookup ended before an answer came.
    Unanswered,
}

/// One request of a lookup.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LookupQuestion {
    /// Its round, from 1: the number of nodes asked one after the other to find this one.
    pub round: u32,
    /// When it was sent, in microseconds since the lookup's start.
    pub asked_us: u64,
    /// The id of the node that was asked.
    pub asked: String,
    /// The number of leading bits that this id shares with the key.
    pub shared_bits: u32,
    /// The outcome.
    pub answer: LookupAnswer,
    /// How long it took, in microseconds; absent without an answer.
    pub took_us: Option<u64>,
}

/// One record that a lookup found.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LookupRecord {
    /// The id of the node that announced it.
    pub announcer: String,
    /// That node's addresses.
    pub addrs: Vec<String>,
    /// Its sequence number: of an announcer's records, the highest is the newest.
    pub sequence: u64,
    /// Size of the value in bytes.
    pub value_bytes: usize,
}

/// One row of `GET /v1/subscriptions`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Subscription {
    /// Number of the subscription in this node.
    pub id: u64,
    /// The realm that it is in.
    pub realm: String,
    /// The topic or pattern that it subscribes to.
    pub pattern: String,
    /// Filter, if it has one.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub filter: Option<String>,
    /// Queue group, if it is in one.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub group: Option<String>,
    /// What happens when its queue is full.
    pub lag: Lag,
    /// Messages in its queue.
    pub queued: u64,
    /// Messages it has received.
    pub delivered: u64,
    /// Messages lost because the queue was full.
    pub dropped: u64,
}

/// One row of `GET /v1/config`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ConfigEntry {
    /// Key, as in `membership.protocol_period`.
    pub key: String,
    /// Its value: a string, a number, a boolean or a list of strings; `null` if it is unset and has no default.
    pub value: Value,
    /// Where it was set.
    pub source: String,
    /// Whether it can be changed while the node runs.
    pub runtime: bool,
}

/// Body of `PUT /v1/config/{key}` and `PUT /v1/log`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SetValue {
    /// The new value, as in the configuration file.
    pub value: String,
}

/// Body of `PATCH /v1/config`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SetValues {
    /// The new values by key, each as in the configuration file.
    pub values: BTreeMap<String, String>,
}

/// Body of `POST /v1/join`, `POST /v1/seeds` and `DELETE /v1/seeds`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Address {
    /// A node's address, as `host:port`.
    pub addr: String,
}

/// Answer to `POST /v1/join`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Joined {
    /// The id of the node at the address.
    pub seed: String,
    /// The number of live members after joining, this node included.
    pub members: usize,
    /// How long it took, in milliseconds.
    pub took_ms: u64,
}

/// The first line of `POST /v1/stop`, whose answer ends when the node is down.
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
