//! Health reports and probes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Response to `GET /v1/health` and `GET /health`. The latter has status 503 if the node is unhealthy.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Health {
    /// The worst result among the checks.
    pub status: HealthStatus,
    /// False if the node's process should be restarted.
    pub live: bool,
    /// Whether the node is ready to accept work.
    pub ready: bool,
    /// The reason why `live` is false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_live: Option<String>,
    /// The reason why `ready` is false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_ready: Option<String>,
    /// Results of the individual checks.
    pub checks: Vec<HealthCheck>,
}

/// Response to `GET /health/live`, with status 200 or 503.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Liveness {
    /// False if the node's process must be restarted.
    pub live: bool,
}

/// Response to `GET /health/ready`, with status 200 or 503.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Readiness {
    /// Whether the node is ready to accept work.
    pub ready: bool,
}

/// A node's overall health.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum HealthStatus {
    /// All checks passed.
    Healthy,
    /// The node works, but at least one check has a warning.
    Degraded,
    /// At least one check failed.
    Unhealthy,
}

/// The result of one health check.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct HealthCheck {
    /// The subject of the check: `tasks`, `identity`, `listener`, `membership`, `routing_table`, `pubsub`,
    /// `rpc`, `mesh`, `files`, `policy`, `network`, `relay`, `compatibility`, `disk`, `store`, `group`,
    /// `state` or `certificate`. Later releases may add more.
    pub name: String,
    /// The verdict.
    pub status: HealthCheckStatus,
    /// Description of the finding.
    pub message: String,
    /// Suggested fix, if the check did not pass.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mend: Option<String>,
}

/// The verdict of one health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum HealthCheckStatus {
    /// The check passed.
    Ok,
    /// The check found a problem that degrades the node or will cause a failure later.
    Warning,
    /// The check failed.
    Failed,
}

impl From<macula::diagnostics::HealthReport> for Health {
    fn from(report: macula::diagnostics::HealthReport) -> Self {
        let status = match report.health() {
            macula::diagnostics::Health::Healthy => HealthStatus::Healthy,
            macula::diagnostics::Health::Unhealthy(_) => HealthStatus::Unhealthy,
            _ => HealthStatus::Degraded,
        };
        let live = report.is_live();
        let ready = report.is_ready();
        let checks = report.checks.into_iter().map(HealthCheck::from).collect();
        Self { status, live, ready, not_live: report.not_live, not_ready: report.not_ready, checks }
    }
}

impl From<macula::diagnostics::HealthCheck> for HealthCheck {
    fn from(check: macula::diagnostics::HealthCheck) -> Self {
        let status = match check.verdict {
            macula::diagnostics::Verdict::Ok => HealthCheckStatus::Ok,
            macula::diagnostics::Verdict::Warning => HealthCheckStatus::Warning,
            macula::diagnostics::Verdict::Failure => HealthCheckStatus::Failed,
        };
        Self { name: check.name.into(), status, message: check.message, mend: check.mend }
    }
}
