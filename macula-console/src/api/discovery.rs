//! Through whom a node may join, and what keeps it from that.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One row of `GET /v1/seeds`: somebody through whom the node may join. With `?all=true`, nodes on the local network are there too, and those
/// peers of its last run that it has tried.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Seed {
    /// `host:port`, or a domain whose SRV records name hosts and ports.
    pub addr: String,
    /// Who named it: `configuration`, `environment`, `added at run time`, `local network`, `last run` or `` `join` ``.
    pub source: String,
    /// Seconds since the last attempt ended; absent if there was none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tried_s: Option<u64>,
    /// Why that attempt failed; absent if it succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// Whether the node got into its mesh through this one.
    #[serde(default)]
    pub joined: bool,
}

/// One row of `GET /v1/check` or `GET /v1/check/production`: something that was looked at. With `?addr=`, the first looks at the node
/// there too.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Check {
    /// What was looked at: `node`, `mesh`, `certificate`, `realm`, `dns`, `udp`, `mtu`, `clock`, `multicast`, `buckets`, `quorum`, `versions`,
    /// `policy` or `configuration`. For production also `access`, `rights`, `renewal`, `data`, `voters`, `machines`, `seeds`, `gateway`, `admin`,
    /// `files`, `buffers` or `settings`. Others may follow.
    pub check: String,
    /// How it is.
    pub result: CheckResult,
    /// What was found.
    pub found: String,
    /// What to do about it, if it is not as it should be.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mend: Option<String>,
}

/// The verdict of one check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum CheckResult {
    /// As it should be.
    Ok,
    /// It works, but not as well as it could, or not for long.
    Warning,
    /// It does not work.
    Failure,
}

impl From<macula::Check> for Check {
    fn from(check: macula::Check) -> Self {
        let result = match check.verdict {
            macula::Verdict::Ok => CheckResult::Ok,
            macula::Verdict::Warning => CheckResult::Warning,
            macula::Verdict::Failure => CheckResult::Failure,
        };
        Self { check: check.subject.name().into(), result, found: check.found, mend: check.mend }
    }
}
