//! Live views for the web console.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use super::ErrorInfo;

/// Query of `GET /v1/live`.
#[derive(Clone, Debug, JsonSchema)]
pub struct LiveViews {
    /// The views to stream, one per `view` parameter. They include `node`, `names`, `members`, `peers`,
    /// `certificates`, `directory`, `subscriptions`, `registrations`, `events`, `health` and `metrics`.
    pub view: Vec<String>,
}

/// One server-sent event of `GET /v1/live`.
///
/// A view is a table of keyed rows. Its first event has all rows, and later events have only changes. A slow
/// client skips intermediate states but always gets the latest one. An idle stream carries a comment at least
/// every 5 s, so that the client can detect a broken connection.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[serde(tag = "event", rename_all = "lowercase")]
pub enum LiveEvent {
    /// The first event.
    Hello {
        /// The node's id.
        node: String,
        /// Hash of the console's files. A page with a different hash belongs to another release.
        web: String,
        /// The node's current time in Unix milliseconds.
        at_ms: u64,
    },
    /// Rows of a view.
    Rows {
        /// The view's name, as requested.
        view: String,
        /// Whether this event starts a full snapshot, which replaces all earlier rows.
        all: bool,
        /// Whether the update continues in the view's next event.
        more: bool,
        /// New and changed rows.
        #[schemars(with = "BTreeMap<String, Value>")]
        changed: BTreeMap<String, Box<RawValue>>,
        /// Keys of removed rows.
        gone: Vec<String>,
    },
    /// A view is currently unavailable.
    Failed {
        /// The view's name.
        view: String,
        /// The cause.
        error: ErrorInfo,
    },
}

/// A row of the live view `names`, which lists current and recent members, and absent and retired sites, by id.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LiveName {
    /// The node's self-assigned name, if an operator set one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// `alive`, `suspect`, `dead`, `left` or `retired`.
    pub state: String,
}

/// A row of the live view `members`, which lists current and recent members by id.
///
/// Each row also has the fields of a [`NodePath`](super::NodePath), except `rtt_ms`. A dead member has its
/// last known position.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LiveMember {
    /// Node id.
    pub id: String,
    /// The node's self-assigned name, if an operator set one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Addresses in order of preference.
    pub addrs: Vec<String>,
    /// `alive`, `suspect`, `dead` or `left`.
    pub state: String,
    /// Time of the last state change in Unix milliseconds.
    pub since_ms: u64,
    /// Incarnation number, which the member increments to refute a suspicion.
    pub incarnation: u64,
    /// The member's tags.
    pub tags: BTreeMap<String, String>,
    /// Whether this is the responding node.
    pub is_self: bool,
    /// In a mesh with an authority: `revoked`, or `missing` if the node has no certificate.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub certificate: Option<String>,
}

/// A row of the live view `certificates`, which lists the certificates of current and recent members by id.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct LiveCertificate {
    /// The member's roles in authorization policies.
    pub roles: Vec<String>,
    /// Expiry time in Unix milliseconds.
    pub expires_ms: u64,
}

/// A row of the live view `directory`: a bucket of the routing table.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LiveBucket {
    /// Length in bits of the prefix that the contacts share with the node's id. For the last bucket, the
    /// minimum length.
    pub shared_bits: usize,
    /// Contacts, most recently seen last.
    pub contacts: Vec<LiveContact>,
    /// Number of replacement contacts waiting for a free slot.
    pub waiting: usize,
}

/// A contact in a bucket.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LiveContact {
    /// Node id.
    pub id: String,
    /// Time of the last response in Unix milliseconds.
    pub seen_ms: u64,
    /// Round-trip time in microseconds, if measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_us: Option<u64>,
}

/// A row of the live view `metrics`, which lists the node's metrics by name.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LiveMetric {
    /// The metric's help text.
    pub about: String,
    /// `counter`, `gauge` or `histogram`.
    pub kind: String,
    /// Number of series in the metric's chart.
    pub lines: usize,
}

/// A row of the live view `history RANGE METRIC…`: a metric's time series. The range is `short` (15 minutes)
/// or `long` (12 hours). Recording starts when the console's listener opens.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LiveHistory {
    /// The metric's help text.
    pub about: String,
    /// `counter` (values are rates per second), `gauge`, or `histogram` (values are quantiles).
    pub kind: String,
    /// Interval between values in milliseconds.
    pub step_ms: u64,
    /// Time of the last value of each series, in Unix milliseconds.
    pub end_ms: u64,
    /// The metric's series.
    pub lines: Vec<LiveLine>,
}

/// One series of a metric's history.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LiveLine {
    /// Comma-separated labels that identify the series, such as `reason="full"`, followed by the quantile for
    /// a histogram.
    pub labels: String,
    /// The values, oldest first. Missing values are null.
    pub values: Vec<Option<f32>>,
}
