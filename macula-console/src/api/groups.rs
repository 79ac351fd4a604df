//! Groups, elections, locks and logs.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ErrorInfo, Payload};

/// One element of `GET /v1/groups`: a realm's consensus group and this node's role in it.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Group {
    /// The realm.
    pub realm: String,
    /// Group id. Absent if no group is known.
    pub group: Option<String>,
    /// The leader's node id. Absent while the group has no majority.
    pub leader: Option<String>,
    /// The voters' node ids.
    pub voters: Vec<String>,
    /// Voters that are dead or not responding to the leader. This is cached information unless `?ask=true` is
    /// set.
    pub silent: Vec<String>,
    /// Whether a majority of the voters is available, as far as this node knows.
    pub has_majority: bool,
    /// Non-voting members. Reported only if this node is a member.
    pub learners: Vec<String>,
    /// `leader`, `voter`, `learner`, or `client` for a node outside the group.
    pub role: String,
    /// The current Raft term, if this node is a member.
    pub term: Option<u64>,
    /// Index of the last command in this node's log. For an inactive member, it is read from the copy on
    /// disk.
    pub last: Option<u64>,
    /// Index of the last command that this node has applied or knows to be committed.
    pub applied: Option<u64>,
    /// A conflicting group in the same realm. One of the two must be abandoned.
    pub foreign: Option<Foreign>,
    /// Whether the group was recovered and grants no elections or locks until all earlier leases have
    /// expired. Reported only by members.
    pub recovering: bool,
    /// Milliseconds until a recovered group grants leases again. Reported only by the leader.
    pub grants_in_ms: Option<u64>,
    /// The reason why this member stopped participating.
    pub stopped: Option<String>,
    /// Explanation and suggested fix if the node cannot persist the group, because its data directory is
    /// missing or unreadable.
    #[serde(default)]
    pub unkept: Option<String>,
    /// Whether the node has a copy of the group on disk, usable or not, as a possible source for recovery.
    /// Nodes of the first release omit this field.
    #[serde(default)]
    pub has_part: Option<bool>,
}

/// A second group in the same realm.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Foreign {
    /// Id of the other group.
    pub group: String,
    /// Id of a node in that group.
    pub node: String,
    /// Relation to this group: `stranger` if they were founded independently, `older` if this group was
    /// recovered from it, or `newer` if it was recovered from this group without this node.
    pub kinship: String,
}

/// Body of `POST /v1/groups/manage`. Exactly one of `add`, `remove` and `transfer` must be set.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Manage {
    /// Realm name. Defaults to the node's first realm.
    #[serde(default)]
    pub realm: Option<String>,
    /// Id of the node to add as a voter.
    #[serde(default)]
    pub add: Option<String>,
    /// Id of the node to remove from the group.
    #[serde(default)]
    pub remove: Option<String>,
    /// Id of the voter that should become leader, or `any` for any voter other than the current leader.
    #[serde(default)]
    pub transfer: Option<String>,
}

/// A request whose only parameter is a realm.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct InRealm {
    /// Realm name. Defaults to the node's first realm.
    #[serde(default)]
    pub realm: Option<String>,
}

/// Response to `POST /v1/groups/abandon`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Abandoned {
    /// Id of the abandoned group.
    pub group: String,
}

/// Body of `POST /v1/groups/recover`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Recover {
    /// Realm name. Defaults to the node's first realm.
    #[serde(default)]
    pub realm: Option<String>,
    /// Whether to recover even a group that seems healthy.
    #[serde(default)]
    pub force: bool,
}

/// Response to `POST /v1/groups/recover`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Recovered {
    /// The old group's id.
    pub replaced: String,
    /// The new group's id. The node is its only member.
    pub group: String,
    /// The new group's epoch, which is the first component of its fencing tokens.
    pub epoch: u64,
    /// Index of the last command in the node's log.
    pub last: u64,
    /// Number of commands that were kept although they may not have been committed.
    pub uncertain: u64,
    /// The other voters of the old group.
    pub lost: Vec<String>,
}

/// One element of `GET /v1/elections`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Election {
    /// Election name.
    pub election: String,
    /// The leader's node id.
    pub leader: String,
    /// The value that the leader campaigned with.
    pub value: Payload,
    /// The fencing token.
    pub token: String,
    /// Number of waiting candidates.
    pub waiting: usize,
}

/// Response to `POST /v1/elections/resign`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Resigned {
    /// Whether the node was a candidate.
    pub was_candidate: bool,
}

/// One line of `GET /v1/elections/observe` and `GET /v1/elections/campaign`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum ElectionEvent {
    /// This node's view of the election. Repeated while the node is leader, so that the client can detect a
    /// hung node.
    View(ElectionView),
    /// The node resigned at another client's request. This ends the stream.
    Resigned,
    /// The group cannot accept the candidacy yet. The node becomes a candidate as soon as possible.
    Waits(ErrorInfo),
    /// An error occurred. This ends the stream.
    Failed(ErrorInfo),
}

/// An election as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ElectionView {
    /// Whether this node is the leader and has a valid lease.
    pub is_leader: bool,
    /// Node id of the last known leader.
    pub leader: Option<String>,
    /// The value that the leader campaigned with.
    pub value: Option<Payload>,
    /// The leader's fencing token.
    pub token: Option<String>,
    /// Remaining lease time in milliseconds, if this node is the leader. A later line may extend it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub valid_ms: Option<u64>,
}

/// One element of `GET /v1/locks`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Lock {
    /// Lock name.
    pub lock: String,
    /// `exclusive` or `shared`.
    pub mode: String,
    /// Node id of the holder. For a shared lock, the first holder.
    pub holder: String,
    /// The number of holders.
    pub holders: usize,
    /// Number of waiting requests.
    pub waiting: usize,
}

/// One line of `GET /v1/locks/hold`, which holds the lock until the client disconnects. If the node stops,
/// the stream ends and the lock is lost.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum LockEvent {
    /// The lock is held. Repeated so that the client can detect a hung node.
    Held {
        /// The fencing token.
        token: String,
        /// Remaining lease time in milliseconds. A later line may extend it.
        valid_ms: u64,
    },
    /// The lock was lost because the node's session ended or its lease expired. This ends the stream.
    Lost,
    /// An error occurred. This ends the stream.
    Failed(ErrorInfo),
}

/// Body of `POST /v1/logs/append`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Append {
    /// Log name.
    pub log: String,
    /// Realm name. Defaults to the node's first realm.
    #[serde(default)]
    pub realm: Option<String>,
    /// The entries, in order.
    pub entries: Vec<Payload>,
}

/// Body of `POST /v1/logs/append_fenced`: an append request with a fencing token.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct AppendFenced {
    /// The log and the entries to append.
    #[serde(flatten)]
    pub append: Append,
    /// The fencing token of an election or a lock. If the log has an entry with a newer one, the request is
    /// refused with `conflict`.
    pub token: String,
}

/// Response to `POST /v1/logs/append` and `POST /v1/logs/append_fenced`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Appended {
    /// The offset of the first entry.
    pub first: u64,
    /// The number of entries.
    pub count: usize,
}

/// One element of `GET /v1/logs`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Log {
    /// Log name.
    pub log: String,
    /// Offset of the oldest retained entry.
    pub first: u64,
    /// Offset of the next entry to be appended.
    pub next: u64,
    /// Total size of the retained entries in bytes.
    pub bytes: u64,
    /// Retention limits.
    #[serde(default)]
    pub retention: LogLimits,
}

/// Retention limits of a log. By default, all entries are retained.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LogLimits {
    /// Maximum number of entries, or null for no limit.
    pub entries: Option<u64>,
    /// Maximum total size in bytes, or null for no limit.
    pub bytes: Option<u64>,
    /// Maximum age of an entry in milliseconds, or null for no limit.
    pub age_ms: Option<u64>,
}

/// Body and response of `POST /v1/logs/retain`. In a request, 0 removes a limit and null leaves it unchanged.
/// In a response, null means no limit.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RetainLog {
    /// Log name.
    pub name: String,
    /// Realm name. Defaults to the node's first realm.
    pub realm: Option<String>,
    /// Maximum number of entries.
    pub entries: Option<u64>,
    /// Maximum size of all entries in bytes.
    pub bytes: Option<u64>,
    /// Maximum age of an entry in milliseconds.
    pub age_ms: Option<u64>,
}
