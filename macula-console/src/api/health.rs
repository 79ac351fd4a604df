//! How a node is.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `GET /v1/health`, and `GET /health`, which answers with the status 503 if the node is unhealthy.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Health {
    /// The worst of the checks.
    pub status: HealthStatus,
    /// Whether it does no good to start the node's process anew.
    pub live: bool,
    /// Whether the node can be given work.
    pub ready: bool,
    /// Why it is not live.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_live: Option<String>,
    /// Why it is not ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_ready: Option<String>,
    /// All that was looked at.
    pub checks: Vec<HealthCheck>,
}

/// `GET /health/live`, with the status 200 or 503.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Liveness {
    /// False if the node's process must be restarted.
    pub live: bool,
}

/// `GET /health/ready`, with the status 200 or 503.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Readiness {
    /// Whether the node can be given work.
    pub ready: bool,
}

/// A node's overall health.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum HealthStatus {
    /// All is well.
    Healthy,
    /// It works, but not as it should.
    Degraded,
    /// A part of it does not work.
    Unhealthy,
}

/// One thing that a node's health depends on.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct HealthCheck {
    /// What was looked at: `tasks`, `identity`, `listener`, `membership`, `routing_table`, `pubsub`, `rpc`, `mesh`, `files`, `policy`, `disk`,
    /// `store`, `group`, `state` or `certificate`; others may follow.
    pub name: String,
    /// How it is.
    pub status: HealthCheckStatus,
    /// What was found.
    pub message: String,
    /// What to do about it, if it is not as it should be.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mend: Option<String>,
}

/// The verdict of one health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum HealthCheckStatus {
    /// As it should be.
    Ok,
    /// It works, but not as well as it could, or not for long.
    Warning,
    /// It does not work.
    Failed,
}

impl From<macula::HealthReport> for Health {
    fn from(report: macula::HealthReport) -> Self {
        let status = match report.health() {
            macula::Health::Healthy => HealthStatus::Healthy,
            macula::Health::Unhealthy(_) => HealthStatus::Unhealthy,
            _ => HealthStatus::Degraded,
        };
        let live = report.is_live();
        let ready = report.is_ready();
        let checks = report.checks.into_iter().map(HealthCheck::from).collect();
        Self { status, live, ready, not_live: report.not_live, not_ready: report.not_ready, checks }
    }
}

impl From<macula::HealthCheck> for HealthCheck {
    fn from(check: macula::HealthCheck) -> Self {
        let status = match check.verdict {
            macula::Verdict::Ok => HealthCheckStatus::Ok,
            macula::Verdict::Warning => HealthCheckStatus::Warning,
            macula::Verdict::Failure => HealthCheckStatus::Failed,
        };
        Self { name: check.name.into(), status, message: check.message, mend: check.mend }
    }
}
