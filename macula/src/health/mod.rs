//! Whether a node does its work: for people, supervisors of processes and load balancers.
//!
//! ```text
//!   tasks, sockets, threads ────┐                                       ┌─▶ healthy, degraded or unhealthy
//!   its place in the mesh ──────┼─▶ a HealthCheck for each ─▶ report ───┼─▶ live: starting it anew would not help
//!   groups, disk, shared state ─┘                                       └─▶ ready: it can be given work
//! ```

mod checks;
mod ports;
mod pulse;

use crate::{Node, Verdict};

#[cfg(feature = "coordination")]
pub(crate) use checks::{DISK, GROUP, STATE, STORE, disk_of};
pub(crate) use checks::{GATEWAY, OF_MESH};
pub(crate) use pulse::Vitals;

/// Whether the node does its work.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Health {
    /// Every task runs.
    Healthy,
    /// It works, but not as it should, for this reason.
    Degraded(String),
    /// Something failed too often and stays down, or the node has no part in its mesh.
    Unhealthy(String),
}

/// One thing that a node's health depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HealthCheck {
    /// What was looked at: `tasks`, `identity`, `listener`, `membership`, `routing_table`, `pubsub`, `rpc`, `mesh`, `files`, `policy`, `disk`,
    /// `store`, `group`, `state`, `gateway`, `port_certificate` or `certificate`. Others may
    /// follow.
    pub name: &'static str,
    /// How it is.
    pub verdict: Verdict,
    /// What was found.
    pub message: String,
    /// What to do about it; there is something unless all is well.
    pub mend: Option<String>,
}

/// How a node is: see [`Node::health_report`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HealthReport {
    /// All that was looked at.
    pub checks: Vec<HealthCheck>,
    /// Why the node's process has to be started anew, if that is so: a task stays down, or something blocks a thread.
    pub not_live: Option<String>,
    /// Why the node should be given no work now, if that is so: it has not joined a mesh yet, has left it, or lacks something without which
    /// neither messages nor calls work. A group without a majority is no reason.
    pub not_ready: Option<String>,
}

impl HealthCheck {
    pub(crate) fn ok(name: &'static str, message: impl Into<String>) -> Self {
        Self { name, verdict: Verdict::Ok, message: message.into(), mend: None }
    }

    pub(crate) fn warning(name: &'static str, message: impl Into<String>, mend: impl Into<String>) -> Self {
        Self { name, verdict: Verdict::Warning, message: message.into(), mend: Some(mend.into()) }
    }

    pub(crate) fn failure(name: &'static str, message: impl Into<String>, mend: impl Into<String>) -> Self {
        Self { name, verdict: Verdict::Failure, message: message.into(), mend: Some(mend.into()) }
    }

    /// What was found, and what to do about it.
    fn whole(&self) -> String {
        match &self.mend {
            Some(mend) => format!("{}; {mend}", self.message),
            None => self.message.clone(),
        }
    }
}

impl HealthReport {
    /// The worst of it, in a sentence.
    pub fn health(&self) -> Health {
        worst(&self.checks).map_or(Health::Healthy, |check| match check.verdict {
            Verdict::Failure => Health::Unhealthy(check.whole()),
            Verdict::Warning | Verdict::Ok => Health::Degraded(check.whole()),
        })
    }

    /// Whether it does no good to start the node's process anew.
    pub const fn is_live(&self) -> bool {
        self.not_live.is_none()
    }

    /// Whether the node can be given work.
    pub const fn is_ready(&self) -> bool {
        self.not_ready.is_none()
    }
}

/// The first one of those with the worst verdict, unless all is well.
pub(crate) fn worst(checks: &[HealthCheck]) -> Option<&HealthCheck> {
    let verdict = checks.iter().map(|check| check.verdict).max()?;
    checks.iter().find(|check| check.verdict == verdict && verdict > Verdict::Ok)
}

/// Whether it does its work.
impl Node {
    /// The worst that is known of the node's health, in a sentence: [`health_report`](Self::health_report) has all of it.
    pub fn health(&self) -> Health {
        self.health_now().health()
    }

    /// How the node is, one [check](HealthCheck) after the other, and whether it is live and ready. It takes up to 2 s where something blocks
    /// the node, and no time otherwise. Await it within a tokio runtime.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// node.arrived().await;
    /// let report = node.health_report().await;
    /// assert!(report.is_live() && report.is_ready(), "{report:?}");
    /// assert_eq!(report.health(), macula::Health::Healthy);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn health_report(&self) -> HealthReport {
        self.inner.vitals.take_turns().await;
        self.health_now()
    }

    pub(crate) fn health_now(&self) -> HealthReport {
        let checks = self.health_checks();
        let failed = |names: &[&str]| {
            let is_one =
                |check: &&HealthCheck| check.verdict == Verdict::Failure && names.contains(&check.name);
            checks.iter().find(is_one).map(HealthCheck::whole)
        };
        let not_live = failed(&checks::OF_PROCESS);
        let not_ready = self.absence().or_else(|| not_live.clone()).or_else(|| failed(&checks::OF_WORK));
        HealthReport { not_live, not_ready, checks }
    }

    /// Why the node is in no mesh, if that is so.
    fn absence(&self) -> Option<String> {
        if self.is_shutting_down() {
            return Some("the node is shutting down".into());
        }
        if self.has_left() {
            return Some("the node was told to leave its mesh".into());
        }
        (!self.inner.presence.has_arrived()).then(|| match self.join_failure() {
            Some(failure) => format!("the node has not joined its mesh yet: {failure}"),
            None => "the node has not joined its mesh yet".into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_of_the_worst_is_what_is_said() {
        let report = |checks: &[HealthCheck]| {
            HealthReport { checks: checks.to_vec(), not_live: None, not_ready: None }.health()
        };
        let fine = HealthCheck::ok("rpc", "fine");
        let slow = HealthCheck::warning("mesh", "slow", "wait");
        let down = HealthCheck::failure("disk", "down", "buy one");
        assert_eq!(report(std::slice::from_ref(&fine)), Health::Healthy);
        assert_eq!(
            report(&[fine.clone(), slow.clone(), slow.clone()]),
            Health::Degraded("slow; wait".into())
        );
        assert_eq!(report(&[slow, fine, down]), Health::Unhealthy("down; buy one".into()));
    }
}
