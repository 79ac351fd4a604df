//! The documents about the sites' shares of a log.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Response to `GET /v1/logs/usage`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct LogUsage {
    /// Log name.
    pub log: String,
    /// Size of the entries, after any compression.
    pub bytes: u64,
    /// Time at which the oldest entry was appended, in Unix milliseconds. Null if there is none.
    pub oldest_ms: Option<u64>,
    /// The time for which the log has all entries, for display.
    pub holds: String,
    /// Whether the log is shared by site.
    pub per_site: bool,
    /// The sites that have entries in such a log.
    pub sites: Vec<SiteShare>,
}

/// One site's part of a log.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SiteShare {
    /// The site's name, which is empty for the entries of no site.
    pub site: String,
    /// Number of entries.
    pub entries: u64,
    /// Their size after compression.
    pub bytes: u64,
    /// Time at which the oldest was appended, in Unix milliseconds.
    pub oldest_ms: u64,
    /// Whether the site has lost entries to the log's size limit.
    pub is_full: bool,
}

/// Body of `POST /v1/logs/share`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct ShareLog {
    /// Log name.
    pub log: String,
    /// Realm name. Defaults to the node's first realm.
    pub realm: Option<String>,
}

/// Body of `POST /v1/logs/sites/delete`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct DeleteLogSite {
    /// Log name.
    pub log: String,
    /// Realm name. Defaults to the node's first realm.
    pub realm: Option<String>,
    /// The site's name.
    pub site: String,
}
