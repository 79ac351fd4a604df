//! Health reports of a node, evaluated by [`macula_diagnostics::health`].

mod clock;
mod config;
mod durable;
mod facts;
mod network;
mod policy;
mod restore;
mod scope;
mod site_name;

use macula_diagnostics::Finding;
pub use macula_diagnostics::health::Health;
use macula_diagnostics::health::{self, HealthEvaluation, HealthFinding};

use crate::Node;
use crate::Operator;
use crate::diagnostics::Verdict;

/// The result of one health check.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HealthCheck {
    /// Name of the check: `tasks`, `identity`, `listener`, `membership`, `routing_table`, `pubsub`, `rpc`,
    /// `mesh`, `files`, `policy`, `network`, `relay`, `compatibility`, `clock`, `disk`, `store`, `group`, `state`,
    /// `gateway`, `scope`, `name`, `restore`, `plugins`, `config`, `port_certificate` or `certificate`. Future versions may add more.
    pub name: &'static str,
    /// Severity of the result.
    pub verdict: Verdict,
    /// Human-readable description of the result.
    pub message: String,
    /// Suggested fix. Present for every warning and failure.
    pub mend: Option<String>,
}

/// Detailed health of a node, returned by [`Operator::health_report`](Operator::health_report).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HealthReport {
    /// Results of all checks.
    pub checks: Vec<HealthCheck>,
    /// The reason the process must be restarted, if any: a task has failed permanently, or a thread is
    /// blocked.
    pub not_live: Option<String>,
    /// The reason the node should not be given work, if any: it has not joined its mesh yet, has left it, or
    /// can deliver neither messages nor calls. A Raft group without a majority does not affect readiness.
    pub not_ready: Option<String>,
}

impl HealthReport {
    /// Summarizes the report by its most severe check.
    pub fn health(&self) -> Health {
        let findings: Vec<_> = self.checks.iter().cloned().map(HealthCheck::into_finding).collect();
        Health::from_findings(&findings)
    }

    /// Returns `false` if the node's process must be restarted.
    pub const fn is_live(&self) -> bool {
        self.not_live.is_none()
    }

    /// Returns whether the node can be given work.
    pub const fn is_ready(&self) -> bool {
        self.not_ready.is_none()
    }
}

impl HealthCheck {
    fn from_finding(finding: HealthFinding) -> Self {
        Self {
            name: finding.subject,
            verdict: finding.severity,
            message: finding.message,
            mend: finding.advice,
        }
    }

    fn into_finding(self) -> HealthFinding {
        let mut finding = Finding::new(self.verdict, self.name, self.message);
        finding.advice = self.mend;
        finding
    }
}

/// Replaces the findings of `macula-history`, which runs above this crate.
pub fn set_history_checks(node: &Node, findings: Vec<HealthFinding>) {
    *node.inner.history_checks.lock() = findings;
}

impl Node {
    /// Evaluates the node's health without waiting for the runtime probes.
    pub(crate) fn health_now(&self) -> HealthReport {
        let HealthEvaluation { mut findings, not_live, not_ready } = health::evaluate(&self.health_facts());
        if self.operator().mesh().is_self_revoked() {
            // The usual advice is to check the uplink and wait.
            let advice = "an operator has retired or revoked this site, so it returns only with a new ticket or certificate";
            let outages = findings
                .iter_mut()
                .filter(|it| [health::name::MESH, health::name::NETWORK].contains(&it.subject));
            outages.filter(|it| it.is_problem()).for_each(|it| it.advice = Some(advice.into()));
        }
        if let Some(wait) = self.inner.discovery.enrolment_wait() {
            // The checks of the policy and the certificate would describe an open mesh.
            let replaced = [health::name::MESH, health::name::POLICY, health::name::CERTIFICATE];
            findings.retain(|it| {
                !replaced.contains(&it.subject) || (it.is_problem() && it.subject != health::name::MESH)
            });
            findings.insert(0, Finding::warning(health::name::MESH, wait.message, wait.advice));
        }
        let named = findings.into_iter().map(|finding| self.name_nodes_in(finding));
        HealthReport { checks: named.map(HealthCheck::from_finding).collect(), not_live, not_ready }
    }

    /// Adds names to the node ids that a problem's message quotes from the layers' errors.
    pub(crate) fn name_nodes_in<S>(&self, mut finding: Finding<S>) -> Finding<S> {
        if finding.is_problem() {
            finding.message = self.operator().with_names(&finding.message);
        }
        finding
    }
}

/// Health monitoring.
impl Operator<'_> {
    /// Returns the node's overall health. See [`health_report`](Self::health_report) for the details.
    pub fn health(self) -> Health {
        self.node.health_now().health()
    }

    /// Runs every [health check](HealthCheck), and determines whether the node is live and ready.
    ///
    /// Completes immediately, unless one of the node's threads is blocked, in which case it takes up to 2 s.
    /// Must be awaited within a tokio runtime.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// node.arrived().await;
    /// let report = node.operator().health_report().await;
    /// assert!(report.is_live() && report.is_ready(), "{report:?}");
    /// assert_eq!(report.health(), macula::diagnostics::Health::Healthy);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn health_report(self) -> HealthReport {
        macula_transport::runtime::anywhere(self.node.inner.runtime_probes.refresh()).await;
        self.node.health_now()
    }
}
