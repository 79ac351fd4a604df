//! Subscriptions and procedures across the nodes of a realm.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One element of `GET /v1/survey`, and a row of the live view `survey REALM`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SurveyedNode {
    /// Node id.
    pub node: String,
    /// The reason why the node reported nothing. Absent if it responded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent: Option<String>,
    /// The node's subscriptions and procedures that the surveying node is allowed to see.
    pub entries: Vec<SurveyEntry>,
    /// Whether the list may be truncated. A node reports at most 256 entries.
    #[serde(default)]
    pub cut: bool,
}

/// A subscription or a procedure in a survey.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SurveyEntry {
    /// Fields shared with traces.
    #[serde(flatten)]
    pub entry: NodeEntry,
    /// Whether the entry is a procedure rather than a subscription.
    pub procedure: bool,
    /// The provider's description of a procedure.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// Whether the queue or the concurrency limit is exhausted.
    pub full: bool,
}

/// A subscription or a procedure of a node.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct NodeEntry {
    /// The subscription's pattern or the procedure's name.
    pub name: String,
    /// A subscription's filter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<String>,
    /// A subscription's queue group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// Number of queued messages or calls in progress.
    pub waiting: u64,
    /// Number of dropped messages or failed calls.
    pub lost: u64,
}
