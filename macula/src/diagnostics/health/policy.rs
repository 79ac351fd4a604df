//! The health checks of a node that lacks its mesh's policy, or could lose a restriction in a restart.

use macula_diagnostics::Finding;
use macula_diagnostics::health::HealthFinding;
use macula_diagnostics::health::name::{DISK, POLICY};
use macula_trust::policy::DeploymentProblem;

use crate::Node;
use crate::node::wiring::certificates::Certificates;

const DEPLOY: &str = "run `macula_ctl authz deploy FILE` on an operator's node";

impl Node {
    /// Returns a warning for each restriction that is in force but not on disk.
    pub(super) fn unsaved_restriction_checks(&self) -> impl Iterator<Item = HealthFinding> {
        let of_mesh = match &self.inner.certificates {
            Certificates::Running(manager) => manager.save_failure(),
            Certificates::Unavailable(_) => None,
        };
        let of_policy = self.inner.authorization.deployed.save_failure();
        let advice = "free space or repair the disk before a restart, which would lose the change; the node keeps trying";
        let failures = [self.inner.trust_store.save_failure(), of_policy, of_mesh].into_iter().flatten();
        failures.map(move |failure| Finding::warning(DISK, failure, advice))
    }

    /// Returns `None` if the expected policy is in force, or an earlier version of it.
    pub(super) fn policy_check(&self) -> Option<HealthFinding> {
        let status = self.operator().policy();
        let follows_mesh = self.operator().config().security.policy_from_mesh;
        let problem = match self.inner.authorization.deployed.problem().filter(|_| follows_mesh) {
            Some(DeploymentProblem::RevokedSigner(signer)) => {
                format!(
                    "the mesh's policy is not in force here, because its signer {} is revoked",
                    signer.short()
                )
            }
            Some(_) => "the policy in force was deployed in a mesh that this node has left".into(),
            None if status.policy.is_some() => return None,
            None if status.trouble.is_none() && self.inner.authorization.deployed.is_awaited() => {
                let message = "this new node serves no clients until it has learnt its mesh's policy";
                return Some(Finding::warning(POLICY, message, "connect it to its mesh"));
            }
            None => match status.trouble {
                Some(trouble) => format!("no policy is in force: {trouble}"),
                None => {
                    return Some(Finding::ok(POLICY, "there is no policy, so members may use every topic"));
                }
            },
        };
        Some(Finding::warning(POLICY, problem, DEPLOY))
    }
}
