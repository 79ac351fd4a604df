//! Health of a running node, for operators, process supervisors and load balancers.
//!
//! [`evaluate`] turns [`HealthFacts`] into one finding per health check, and derives three results:
//!
//! - **Health**: the most severe finding, see [`Health::from_findings`].
//! - **Liveness**: a node is live unless its process has to be restarted.
//! - **Readiness**: a node is ready if it is live, has joined its mesh, and can deliver messages and calls.

mod checks;
mod durable;
mod facts;
pub mod group;
pub mod network;
pub mod placement;
mod state;
mod wear;

pub use checks::{disk, lost_contact};
pub use durable::{
    BacklogFacts, BacklogOutlook, DurableFacts, LossFacts, durable_delivery, durable_findings,
};
pub use facts::{
    CertificateFacts, DuplicateIdentity, HealthFacts, LayerTasks, ListenerCertificate,
    ListenerCertificateStatus, MeshFacts, TaskCondition,
};
pub use state::{StateFacts, shared_state};
pub use wear::card_wear;

use crate::{Finding, Severity, worst};

/// A finding whose subject is one of the check names in [`name`].
pub type HealthFinding = Finding<&'static str>;

/// Names of the health checks, as they appear in reports and metrics.
pub mod name {
    /// Supervised tasks that have failed permanently.
    pub const TASKS: &str = "tasks";
    /// Use of the node's key by another process.
    pub const IDENTITY: &str = "identity";
    /// The transport's task and listen address.
    pub const LISTENER: &str = "listener";
    /// The failure detector's task.
    pub const MEMBERSHIP: &str = "membership";
    /// The directory's task and routing table.
    pub const ROUTING_TABLE: &str = "routing_table";
    /// The pub/sub layer.
    pub const PUBSUB: &str = "pubsub";
    /// The RPC layer and the runtime of its handlers.
    pub const RPC: &str = "rpc";
    /// Contact with other members.
    pub const MESH: &str = "mesh";
    /// The node's reachability, its relays and its paths to members.
    pub const NETWORK: &str = "network";
    /// The limits within which the node relays for others.
    pub const RELAY: &str = "relay";
    /// Members whose release cannot use relays.
    pub const COMPATIBILITY: &str = "compatibility";
    /// Availability of file descriptors.
    pub const FILES: &str = "files";
    /// Saved configuration values, and remote changes of the configuration.
    pub const CONFIG: &str = "config";
    /// The access policy file.
    pub const POLICY: &str = "policy";
    /// The certificate that the node presents to peers.
    pub const CERTIFICATE: &str = "certificate";
    /// A certificate that the admin or gateway listeners present to clients.
    pub const PORT_CERTIFICATE: &str = "port_certificate";
    /// The gateway's listeners.
    pub const GATEWAY: &str = "gateway";
    /// The node's scope.
    pub const SCOPE: &str = "scope";
    /// The name of the node's site, and the names of a server's sites.
    pub const NAME: &str = "name";
    /// The system clock.
    pub const CLOCK: &str = "clock";
    /// The consequences of a restore from a backup.
    pub const RESTORE: &str = "restore";
    /// The WebAssembly plugins that are assigned to the node.
    pub const PLUGINS: &str = "plugins";
    /// Free space for the data directory.
    pub const DISK: &str = "disk";
    /// The node's Raft storage.
    pub const STORE: &str = "store";
    /// The Raft groups of the node's realms.
    pub const GROUP: &str = "group";
    /// Replication and size of shared state.
    pub const STATE: &str = "state";
    /// The backlogs of durable subscriptions, and the disk that stores them.
    pub const DURABLE: &str = "durable";
    /// The captured logs and their export.
    pub const HISTORY: &str = "history";
}

/// Checks whose failure can only be fixed by restarting the process.
const LIVENESS_CHECKS: [&str; 3] = [name::TASKS, name::PUBSUB, name::RPC];

/// Checks whose failure makes the node unready, because it can deliver neither messages nor calls.
const READINESS_CHECKS: [&str; 5] =
    [name::IDENTITY, name::LISTENER, name::MEMBERSHIP, name::ROUTING_TABLE, name::CERTIFICATE];

/// Overall health of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Health {
    /// All health checks pass.
    Healthy,
    /// The node works, but a check reported the given warning.
    Degraded(String),
    /// A check failed for the given reason, such as a permanently failed task or a refused certificate.
    Unhealthy(String),
}

impl Health {
    /// Returns the health described by the most severe finding. Ties go to the earlier finding.
    pub fn from_findings(findings: &[HealthFinding]) -> Self {
        worst(findings).map_or(Self::Healthy, |finding| match finding.severity {
            Severity::Failure => Self::Unhealthy(finding.to_string()),
            Severity::Warning | Severity::Ok => Self::Degraded(finding.to_string()),
        })
    }
}

/// The result of [`evaluate`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthEvaluation {
    /// Results of all checks. Among findings of equal severity, the most important comes first.
    pub findings: Vec<HealthFinding>,
    /// The reason the process must be restarted, if any.
    pub not_live: Option<String>,
    /// The reason the node should not be given work, if any.
    pub not_ready: Option<String>,
}

/// Runs all health checks, and determines liveness and readiness.
pub fn evaluate(facts: &HealthFacts) -> HealthEvaluation {
    let findings = checks::all(facts);
    let first_failure = |names: &[&str]| {
        let failure =
            findings.iter().find(|finding| finding.is_failure() && names.contains(&finding.subject));
        failure.map(ToString::to_string)
    };
    let not_live = first_failure(&LIVENESS_CHECKS);
    let not_ready =
        not_in_mesh(facts).or_else(|| not_live.clone()).or_else(|| first_failure(&READINESS_CHECKS));
    HealthEvaluation { findings, not_live, not_ready }
}

fn not_in_mesh(facts: &HealthFacts) -> Option<String> {
    if facts.is_shutting_down {
        return Some("the node is shutting down".into());
    }
    if facts.mesh.has_left {
        return Some("the node was told to leave its mesh".into());
    }
    (!facts.mesh.has_joined).then(|| match &facts.mesh.join_failure {
        Some(failure) => format!("the node has not joined its mesh yet: {failure}"),
        None => "the node has not joined its mesh yet".into(),
    })
}

#[cfg(test)]
#[path = "health/health_test.rs"]
mod tests;
