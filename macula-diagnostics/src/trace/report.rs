//! Options and results of a trace.

use std::fmt;
use std::time::Duration;

use macula_proto::{Name, NodeId, Realm};
use macula_rpc::{CallError, Reply};

use crate::Finding;

/// Options for tracing a message or a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TraceOptions {
    /// Whether to determine the recipients without sending anything. Defaults to `false`.
    pub is_dry_run: bool,
    /// Time to wait for subscribers to acknowledge a message. Defaults to 2 s. A call uses its own timeout.
    pub within: Duration,
}

impl Default for TraceOptions {
    fn default() -> Self {
        Self { is_dry_run: false, within: Duration::from_secs(2) }
    }
}

impl TraceOptions {
    /// Sets whether to determine the recipients without sending anything.
    #[must_use]
    pub const fn dry_run(mut self, is_dry_run: bool) -> Self {
        self.is_dry_run = is_dry_run;
        self
    }

    /// Sets the time to wait for subscribers to acknowledge a message.
    #[must_use]
    pub const fn within(mut self, within: Duration) -> Self {
        self.within = within;
        self
    }
}

/// The result of tracing a message or a call.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Trace {
    /// The topic or procedure.
    pub name: Name,
    /// The realm of the topic or procedure.
    pub realm: Realm,
    /// Whether this was a dry run, in which case the outcome is a prediction.
    pub is_dry_run: bool,
    /// The overall outcome.
    pub outcome: TraceOutcome,
    /// Human-readable summary of the outcome.
    pub summary: String,
    /// Reasons why delivery failed or was incomplete, most likely first. Empty on success.
    pub reasons: Vec<TraceReason>,
    /// The steps taken, in chronological order.
    pub steps: Vec<TraceStep>,
    /// Nodes that have a matching or similar subscription or procedure, or that did not answer the query.
    pub nodes: Vec<TracedNode>,
    /// Number of live members, including this node.
    pub members: usize,
    /// Number of nodes queried, including this one.
    pub asked: usize,
    /// Result of the call, or `None` if no call was made.
    pub reply: Option<Result<Reply, CallError>>,
    /// Total duration of the trace.
    pub took: Duration,
}

/// The overall outcome of a traced message or call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TraceOutcome {
    /// Every subscriber received the message, or the call was answered.
    Arrived,
    /// Only some subscribers received the message.
    Partly,
    /// Subscribers or providers exist, but none received the message or answered the call.
    Lost,
    /// The topic has no subscribers, or the procedure has no providers.
    Nobody,
}

/// A finding about the delivery of a message or call. [`Trace`] presents it as a [`TraceReason`].
pub type TraceFinding = Finding<TraceSubject>;

/// The subject of a [`TraceFinding`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceSubject {
    /// Category of the problem.
    pub cause: TraceCause,
    /// The node concerned, if any.
    pub node: Option<NodeId>,
    /// The name or realm that the caller may have intended, see [`TraceReason::instead`].
    pub alternative: Option<String>,
}

/// A reason why a message or call did not arrive, with advice.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TraceReason {
    /// Category of the problem.
    pub cause: TraceCause,
    /// Human-readable description of the problem.
    pub text: String,
    /// Suggested fix.
    pub mend: String,
    /// The node concerned, if any.
    pub node: Option<NodeId>,
    /// The value that the caller may have intended: a pattern or procedure for [`TraceCause::Name`], or a
    /// realm for [`TraceCause::Realm`].
    pub instead: Option<String>,
}

impl From<TraceFinding> for TraceReason {
    fn from(finding: TraceFinding) -> Self {
        let TraceSubject { cause, node, alternative } = finding.subject;
        Self {
            cause,
            text: finding.message,
            mend: finding.advice.unwrap_or_default(),
            node,
            instead: alternative,
        }
    }
}

/// Category of a [`TraceReason`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum TraceCause {
    /// An access policy forbids the operation.
    Right,
    /// A subscription's filter rejects the message.
    Filter,
    /// A queue is full, or a provider is at its concurrency limit.
    Full,
    /// A node is dead or does not respond.
    Dead,
    /// The procedure's handler failed.
    Handler,
    /// This node is not in a mesh.
    Alone,
    /// The subscription or procedure is in a different realm.
    Realm,
    /// The name does not match, but a similar one exists.
    Name,
    /// No node has a matching or similar name.
    Nobody,
    /// Any other cause.
    Other,
    /// The topic does not cross the boundary of a scope.
    Scope,
}

/// One step of a trace.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TraceStep {
    /// The stage that this step belongs to.
    pub stage: TraceStage,
    /// Start time, relative to the start of the trace.
    pub at: Duration,
    /// Duration of the step.
    pub took: Duration,
    /// The remote node involved, or `None` for a local step.
    pub node: Option<NodeId>,
    /// Human-readable result.
    pub text: String,
    /// Whether the step succeeded.
    pub is_ok: bool,
}

/// The stages of a trace, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TraceStage {
    /// Checking the local access policy.
    Check,
    /// Looking up subscribers or providers in the directory.
    Lookup,
    /// Querying nodes for their subscriptions or procedures.
    Ask,
    /// Delivering the message.
    Deliver,
    /// Calling a provider.
    Call,
}

impl fmt::Display for TraceStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Check => "check",
            Self::Lookup => "lookup",
            Self::Ask => "ask",
            Self::Deliver => "deliver",
            Self::Call => "call",
        })
    }
}

/// A queried node and its relevant subscriptions or procedures.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TracedNode {
    /// The node's id.
    pub id: NodeId,
    /// Round-trip time, if the node is connected.
    pub rtt: Option<Duration>,
    /// The node's response to the query.
    pub answer: TracedAnswer,
    /// The node's subscriptions or procedures that match the traced name in any realm, or have a similar
    /// name.
    pub entries: Vec<TracedEntry>,
    /// Whether the response to a survey reached its size limit, in which case `entries` may be incomplete.
    pub is_cut: bool,
}

/// A node's response to a trace query.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TracedAnswer {
    /// The node reported its subscriptions or procedures.
    Told,
    /// The node's policy forbids the message or call, for the given reason.
    Refused(String),
    /// The node runs a release that does not support trace queries.
    TooOld,
    /// The node rejected the query because of its rate limit.
    Busy,
    /// The query failed for the given reason.
    Silent(String),
}

/// A subscription or a registered procedure.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TracedEntry {
    /// The entry's realm.
    pub realm: Realm,
    /// The subscription's pattern, or the procedure's name.
    pub name: String,
    /// Whether the entry is a procedure.
    pub is_procedure: bool,
    /// The provider's description of the procedure.
    pub description: String,
    /// The subscription's filter.
    pub filter: Option<String>,
    /// The subscription's queue group.
    pub group: Option<String>,
    /// Number of queued messages or running calls.
    pub waiting: u64,
    /// Number of dropped messages or failed calls.
    pub lost: u64,
    /// Whether the queue is full or the concurrency limit is reached.
    pub is_full: bool,
    /// Whether the policy of the node that hosts this subscription or procedure forbids it.
    pub is_barred: bool,
    /// The reason this entry does not receive the message or call, or `None` if it does.
    pub cause: Option<TraceCause>,
}

impl TracedEntry {
    /// Creates an entry with no filter, queue group or statistics.
    pub(super) const fn new(realm: Realm, name: String, is_procedure: bool) -> Self {
        Self {
            realm,
            name,
            is_procedure,
            description: String::new(),
            filter: None,
            group: None,
            waiting: 0,
            lost: 0,
            is_full: false,
            is_barred: false,
            cause: None,
        }
    }
}
