//! Groups, elections, locks and logs.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ErrorInfo, Payload};

/// One element of `GET /v1/groups`: the group of a realm, and the node's part in it.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Group {
    /// The realm.
    pub realm: String,
    /// The group's id; absent while none is known.
    pub group: Option<String>,
    /// The leader's node id; absent while the group has no majority.
    pub leader: Option<String>,
    /// The voters' node ids.
    pub voters: Vec<String>,
    /// Voters that are dead or do not answer the leader: as this node last heard, or, with `?ask=true`, as the leader says now.
    pub silent: Vec<String>,
    /// Whether a majority of the voters is there, as far as this node knows.
    pub has_majority: bool,
    /// Members without a vote, as far as this node knows as a member.
    pub learners: Vec<String>,
    /// `leader`, `voter`, `learner`, or `client` for a node that is no member.
    pub role: String,
    /// The term, for members.
    pub term: Option<u64>,
    /// The index of the last command in this member's log, or in the copy on the disk of a node that takes no
    /// part.
    pub last: Option<u64>,
    /// The index of the last command that it has applied, or knows to be committed.
    pub applied: Option<u64>,
    /// Another group in the same realm: one of the two must be abandoned.
    pub foreign: Option<Foreign>,
    /// Whether the group was recovered, and grants no elections and locks until all earlier leases have expired. Only members know.
    pub recovering: bool,
    /// The time until it grants them, in milliseconds, if this node leads it.
    pub grants_in_ms: Option<u64>,
    /// Why this member has stopped taking part.
    pub stopped: Option<String>,
    /// Why this node does not keep the group as it should, and what to do: it has no data directory, or cannot read what is there.
    #[serde(default)]
    pub unkept: Option<String>,
    /// Whether this node has a copy of the group on its disk, usable or not, from which the group could be recovered. Absent in nodes of the
    /// first release.
    #[serde(default)]
    pub has_part: Option<bool>,
}

/// A second group in the same realm.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Foreign {
    /// The other group.
    pub group: String,
    /// A node that belongs to it.
    pub node: String,
    /// `stranger`: both were founded; `older`: it is what this group was before it was recovered; `newer`: this group became
    /// it when it was recovered without this node.
    pub kinship: String,
}

/// Body of `POST /v1/groups/manage`: exactly one change.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Manage {
    /// Realm; the node's first one if absent.
    #[serde(default)]
    pub realm: Option<String>,
    /// The node to make a voter.
    #[serde(default)]
    pub add: Option<String>,
    /// The node to remove from the group.
    #[serde(default)]
    pub remove: Option<String>,
    /// The voter that is to lead; `any`: any but the present leader.
    #[serde(default)]
    pub transfer: Option<String>,
}

/// Body of requests that name nothing but a realm.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct InRealm {
    /// Realm; the node's first one if absent.
    #[serde(default)]
    pub realm: Option<String>,
}

/// Answer to `POST /v1/groups/abandon`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Abandoned {
    /// The group that was given up.
    pub group: String,
}

/// Body of `POST /v1/groups/recover`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Recover {
    /// Realm; the node's first one if absent.
    #[serde(default)]
    pub realm: Option<String>,
    /// Whether to recover even a group that seems healthy.
    #[serde(default)]
    pub force: bool,
}

/// Answer to `POST /v1/groups/recover`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Recovered {
    /// The old group's id.
    pub replaced: String,
    /// The new group's id. The node is its only member.
    pub group: String,
    /// Its epoch: the first number of its fencing tokens.
    pub epoch: u64,
    /// The index of the last command that the node had.
    pub last: u64,
    /// The number of its commands that may not have been committed, and are kept.
    pub uncertain: u64,
    /// The other voters of the old group.
    pub lost: Vec<String>,
}

/// One element of `GET /v1/elections`, and what its observers see.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Election {
    /// Its name.
    pub election: String,
    /// The leader's node id.
    pub leader: String,
    /// The value that the leader campaigned with.
    pub value: Payload,
    /// The fencing token.
    pub token: String,
    /// The number of those that wait.
    pub waiting: usize,
}

/// Answer to `POST /v1/elections/resign`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Resigned {
    /// Whether the node was a candidate.
    pub was_candidate: bool,
}

/// One line of `GET /v1/elections/observe` and `GET /v1/elections/campaign`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum ElectionEvent {
    /// The election as this node sees it. Repeated while this node leads, so that the client notices if the node hangs.
    View(ElectionView),
    /// The node resigned at another client's request; nothing follows.
    Resigned,
    /// Why the group cannot take the candidacy yet. The node becomes a candidate as soon as it can.
    Waits(ErrorInfo),
    /// It failed; nothing follows.
    Failed(ErrorInfo),
}

/// An election as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ElectionView {
    /// Whether this node leads, with a valid lease.
    pub is_leader: bool,
    /// The leader's node id, as last heard.
    pub leader: Option<String>,
    /// The value that the leader campaigned with.
    pub value: Option<Payload>,
    /// The leader's fencing token.
    pub token: Option<String>,
    /// If this node leads: how long its lease is valid, in milliseconds, unless another line follows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub valid_ms: Option<u64>,
}

/// One element of `GET /v1/locks`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Lock {
    /// Its name.
    pub lock: String,
    /// `exclusive` or `shared`.
    pub mode: String,
    /// The node that holds it; of several that share it, the first one.
    pub holder: String,
    /// The number of holders.
    pub holders: usize,
    /// The number of those that wait.
    pub waiting: usize,
}

/// One line of `GET /v1/locks/hold`, which holds the lock until the client goes away. When the node is stopped the lines end, and the
/// lock is lost with it.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum LockEvent {
    /// The lock is held. Repeated, so that the client notices if the node hangs.
    Held {
        /// The fencing token.
        token: String,
        /// How long the lease is valid, in milliseconds, unless another line follows.
        valid_ms: u64,
    },
    /// The lock is lost: the node's session ended, or its lease expired. Nothing follows.
    Lost,
    /// It failed; nothing follows.
    Failed(ErrorInfo),
}

/// Body of `POST /v1/logs/append`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Append {
    /// The log.
    pub log: String,
    /// Realm; the node's first one if absent.
    #[serde(default)]
    pub realm: Option<String>,
    /// The entries, in order.
    pub entries: Vec<Payload>,
}

/// Body of `POST /v1/logs/append_fenced`: that of `POST /v1/logs/append`, with a token.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct AppendFenced {
    /// The entries and their log.
    #[serde(flatten)]
    pub append: Append,
    /// The fencing token of an election or a lock. If the log has an entry with a newer one, the request is refused with `conflict`.
    pub token: String,
}

/// Answer to `POST /v1/logs/append` and `POST /v1/logs/append_fenced`.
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
    /// Its name.
    pub log: String,
    /// The oldest offset that is kept.
    pub first: u64,
    /// The offset that the next entry gets.
    pub next: u64,
    /// Bytes of all entries that are kept.
    pub bytes: u64,
    /// Its limits.
    #[serde(default)]
    pub retention: LogLimits,
}

/// The limits of a log; by default it keeps everything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LogLimits {
    /// Maximum number of entries; null: no limit.
    pub entries: Option<u64>,
    /// Maximum size of all entries in bytes; null: no limit.
    pub bytes: Option<u64>,
    /// Maximum age of an entry in milliseconds; null: no limit.
    pub age_ms: Option<u64>,
}

/// Body of `POST /v1/logs/retain`, and the answer.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RetainLog {
    /// The log.
    pub name: String,
    /// The realm; the node's first one if absent.
    pub realm: Option<String>,
    /// Maximum number of entries. 0 lifts the limit, and null keeps it; in the answer, null is no limit. So for the next two.
    pub entries: Option<u64>,
    /// Maximum size of all entries in bytes.
    pub bytes: Option<u64>,
    /// Maximum age of an entry in milliseconds.
    pub age_ms: Option<u64>,
}

/// One line of `GET /v1/logs/tail`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum TailLine {
    /// The next entry.
    Entry(LogEntry),
    /// Entries that were sent are lost: the tail goes back.
    Rewound {
        /// Why, and to which entry.
        rewound: String,
    },
    /// It failed; nothing follows.
    Failed {
        /// Why following the log failed.
        failed: ErrorInfo,
    },
}

/// One element of `GET /v1/logs/read`, and one line of `GET /v1/logs/tail`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LogEntry {
    /// Its offset in the log.
    pub offset: u64,
    /// When it was appended, in milliseconds since 1970, by the clock of the group's leader.
    pub at_ms: u64,
    /// The entry.
    #[serde(flatten)]
    pub entry: Payload,
}
