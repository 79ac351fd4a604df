//! Delivery traces of messages and calls.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Call, CallResult, ErrorInfo, NodeEntry, Publish};

/// Body of `POST /v1/trace/publish`, which publishes a message and returns a [`Trace`] of its delivery.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TracePublish {
    /// The message.
    #[serde(flatten)]
    pub message: Publish,
    /// Whether to only determine the recipients, without sending the message.
    #[serde(default)]
    pub dry_run: bool,
    /// Timeout for acknowledgements in milliseconds. Defaults to 2,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub within_ms: Option<u64>,
}

/// Body of `POST /v1/trace/call`, which makes a call and returns its [`Trace`].
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TraceCall {
    /// The call. `leader_of` and `parts` are not supported.
    #[serde(flatten)]
    pub call: Call,
    /// Whether to only determine the provider, without making the call.
    #[serde(default)]
    pub dry_run: bool,
}

/// The delivery trace of a message or call.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Trace {
    /// The topic or procedure.
    pub name: String,
    /// The realm.
    pub realm: String,
    /// Whether this was a dry run, in which case `outcome` is a prediction.
    pub dry_run: bool,
    /// The overall result.
    pub outcome: TraceOutcome,
    /// Human-readable summary of the result.
    pub summary: String,
    /// Reasons for a failed or partial delivery, most likely first. Empty on success.
    pub reasons: Vec<TraceReason>,
    /// The steps taken, in chronological order.
    pub steps: Vec<TraceStep>,
    /// Nodes that were or might have been involved, possibly including this one.
    pub nodes: Vec<TraceNode>,
    /// Number of live members, including this node.
    pub members: usize,
    /// Number of members queried. In a large mesh this is a subset.
    pub asked: usize,
    /// The result of a successful call.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reply: Option<CallResult>,
    /// The error of a failed call.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<ErrorInfo>,
    /// Total duration in microseconds.
    pub took_us: u64,
}

/// The overall result of a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TraceOutcome {
    /// Every subscriber received the message, or the call returned a result.
    Arrived,
    /// Only some subscribers received the message.
    Partly,
    /// There were intended recipients, but none was reached.
    Lost,
    /// The topic has no subscribers, or the procedure has no providers.
    Nobody,
}

/// A reason why a message or call was not delivered.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TraceReason {
    /// Machine-readable category.
    pub cause: TraceCause,
    /// Human-readable description.
    pub text: String,
    /// Suggested fix.
    pub mend: String,
    /// Id of the affected node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// For the cause `name`, a similar pattern or procedure that exists. For `realm`, the other realm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instead: Option<String>,
}

/// Category of a delivery problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum TraceCause {
    /// The name does not match, but a similar one exists.
    Name,
    /// A subscription's filter rejects the message.
    Filter,
    /// A policy denies the operation.
    Right,
    /// The recipient is in another realm.
    Realm,
    /// A queue is full, or a provider is at its concurrency limit.
    Full,
    /// A node is dead or unresponsive.
    Dead,
    /// This node has not joined a mesh.
    Alone,
    /// The procedure's handler failed.
    Handler,
    /// No matching or similar subscription or procedure exists.
    Nobody,
    /// Any other cause.
    Other,
}

/// One step of a trace.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TraceStep {
    /// The stage: `check` (authorization), `lookup` (finding recipients), `ask` (querying them), `deliver` or
    /// `call`.
    pub what: String,
    /// Start time in microseconds since the start of the trace.
    pub at_us: u64,
    /// Duration in microseconds.
    pub took_us: u64,
    /// Id of the node involved. Absent for steps on the tracing node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Human-readable result.
    pub text: String,
    /// Whether the step succeeded.
    pub ok: bool,
}

/// A node in a trace, with its relevant subscriptions or procedures.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TraceNode {
    /// Node id.
    pub id: String,
    /// The node's name, if an operator set one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Whether this is the tracing node.
    pub is_self: bool,
    /// Round-trip time in microseconds, if the node is connected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_us: Option<u64>,
    /// The reason why the node reported nothing: it refused, did not respond, or runs an older release.
    /// Absent if it responded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// The node's subscriptions or procedures with matching or similar names.
    pub entries: Vec<TraceEntry>,
}

/// A subscription or procedure that is relevant to a trace.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TraceEntry {
    /// Fields shared with surveys.
    #[serde(flatten)]
    pub entry: NodeEntry,
    /// The entry's realm.
    pub realm: String,
    /// The reason why this entry does not receive the message or call. Absent if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<TraceCause>,
}
