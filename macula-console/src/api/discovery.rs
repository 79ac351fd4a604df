//! Seeds and diagnostic checks.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One element of `GET /v1/seeds`: an address through which the node can join. With `?all=true`, the list
/// includes nodes on the local network and the peers from the previous run that were tried.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Seed {
    /// `host:port`, or a domain whose SRV records name hosts and ports.
    pub addr: String,
    /// Origin of the address: `configuration`, `environment`, `added at run time`, `local network`,
    /// `last run` or `` `join` ``.
    pub source: String,
    /// Seconds since the last join attempt ended. Absent if there was none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tried_s: Option<u64>,
    /// Error of the last attempt. Absent if it succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// Whether the node joined its mesh through this address.
    #[serde(default)]
    pub joined: bool,
}

/// One element of `GET /v1/check` or `GET /v1/check/production`. With `?addr=`, `GET /v1/check` also checks
/// the node at that address.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Check {
    /// The subject of the check: `node`, `mesh`, `certificate`, `realm`, `dns`, `udp`, `network`, `path`,
    /// `mtu`, `clock`, `multicast`, `buckets`, `quorum`, `versions`, `policy` or `configuration`. Production
    /// checks add `access`, `rights`, `renewal`, `data`, `voters`, `machines`, `seeds`, `gateway`, `admin`,
    /// `files`, `buffers` and `settings`. Later releases may add more.
    pub check: String,
    /// The verdict.
    pub result: CheckResult,
    /// Description of the finding.
    pub found: String,
    /// Suggested fix, if the check did not pass.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mend: Option<String>,
}

/// The verdict of one check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum CheckResult {
    /// The check passed.
    Ok,
    /// The check found a problem that degrades the node or will cause a failure later.
    Warning,
    /// The check failed.
    Failure,
}

impl From<macula::diagnostics::Check> for Check {
    fn from(check: macula::diagnostics::Check) -> Self {
        let result = match check.verdict {
            macula::diagnostics::Verdict::Ok => CheckResult::Ok,
            macula::diagnostics::Verdict::Warning => CheckResult::Warning,
            macula::diagnostics::Verdict::Failure => CheckResult::Failure,
        };
        Self { check: check.subject.name().into(), result, found: check.found, mend: check.mend }
    }
}
