//! What the web console shows, kept current.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use super::ErrorInfo;

/// Query of `GET /v1/live`.
#[derive(Clone, Debug, JsonSchema)]
pub struct LiveViews {
    /// The views to show, each with a parameter of its own: `node`, `names`, `members`, `peers`, `directory`, `subscriptions`, `registrations`,
    /// `events`, `health`, `metrics` and others.
    pub view: Vec<String>,
}

/// One event of `GET /v1/live?view=…&view=…`, a stream of server-sent events.
///
/// A view is a table of rows by key. The first event of each view has all its rows, those that follow only what changed. A client that reads
/// slowly gets fewer events, but always the latest state. After at most 5 s of silence there is a comment, so that a client notices when it
/// has lost contact.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[serde(tag = "event", rename_all = "lowercase")]
pub enum LiveEvent {
    /// The first event.
    Hello {
        /// The node's id.
        node: String,
        /// Changes with the files of the console: a page with another one is of another release.
        web: String,
        /// The node's time, in milliseconds since 1970.
        at_ms: u64,
    },
    /// Rows of a view.
    Rows {
        /// The view, as it was asked for.
        view: String,
        /// Whether this begins with all rows of the view: what was sent before, and is in none of them, is gone.
        all: bool,
        /// Whether the next event of the view belongs to this one.
        more: bool,
        /// New and changed rows.
        #[schemars(with = "BTreeMap<String, Value>")]
        changed: BTreeMap<String, Box<RawValue>>,
        /// Keys of rows that are gone.
        gone: Vec<String>,
    },
    /// A view cannot be shown at the moment.
    Failed {
        /// The view.
        view: String,
        /// Why the view cannot be shown.
        error: ErrorInfo,
    },
}

/// A row of the live view `names`, which has all members that are there or were lately, by id.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LiveName {
    /// The name that the node gives itself, if an operator chose one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// `alive`, `suspect`, `dead` or `left`.
    pub state: String,
}

/// A row of the live view `members`, which has the same members.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LiveMember {
    /// Node id.
    pub id: String,
    /// Its name, as in [`LiveName`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Addresses, best first.
    pub addrs: Vec<String>,
    /// `alive`, `suspect`, `dead` or `left`.
    pub state: String,
    /// When that state began, in milliseconds since 1970.
    pub since_ms: u64,
    /// The member's incarnation, which it raises to refute suspicions.
    pub incarnation: u64,
    /// The member's tags.
    pub tags: BTreeMap<String, String>,
    /// Whether this is the node that answers.
    pub is_self: bool,
    /// In a mesh with an authority: `revoked`, or `missing` if the node has no certificate.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub certificate: Option<String>,
}

/// A row of the live view `directory`: a bucket of the routing table.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LiveBucket {
    /// The number of leading bits that its contacts share with the node's id; in the last bucket, the minimum.
    pub shared_bits: usize,
    /// Contacts, most recently seen last.
    pub contacts: Vec<LiveContact>,
    /// The number of contacts that wait for a place.
    pub waiting: usize,
}

/// A contact in a bucket.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LiveContact {
    /// Node id.
    pub id: String,
    /// When it last answered, in milliseconds since 1970.
    pub seen_ms: u64,
    /// Round-trip time in microseconds, if measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_us: Option<u64>,
}

/// A row of the live view `metrics`, which has all metrics of the node by name.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LiveMetric {
    /// What it counts or measures.
    pub about: String,
    /// `counter`, `gauge` or `histogram`.
    pub kind: String,
    /// The number of lines in its chart.
    pub lines: usize,
}

/// A row of the live view `history RANGE METRIC…`, where the range is `short`, 15 minutes, or `long`, 12 hours: a metric over time. The node
/// remembers it from the moment that the console has a port.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LiveHistory {
    /// What it counts or measures.
    pub about: String,
    /// `counter`, whose values are what was added in a second; `gauge`; or `histogram`, of which there are quantiles.
    pub kind: String,
    /// Time between two values, in milliseconds.
    pub step_ms: u64,
    /// The time of the last value of each line, in milliseconds since 1970.
    pub end_ms: u64,
    /// The lines of its chart.
    pub lines: Vec<LiveLine>,
}

/// One series of a metric's history.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LiveLine {
    /// What tells it from the metric's other lines: labels as in `reason="full"`, with commas between them, and the quantile.
    pub labels: String,
    /// Its values; null where there is none.
    pub values: Vec<Option<f32>>,
}
