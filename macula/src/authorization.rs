//! Access control: one [`Policy`] for nodes, gateway users and roles.
//!
//! A node checks each request against the peer's certificate, then against its policy, and finally against
//! the application's own gate. docs/reference/policy.md is the manual, and the `macula-trust` crate is the
//! implementation.

mod preview;
#[cfg(feature = "coordination")]
mod voters;

use std::sync::Arc;
use std::time::Duration;

pub use macula_config::policy::{DecidingRule, Explanation, LOADER, Permission, PermissionError, Policy};
use macula_membership::Membership as _;
pub use macula_proto::{Access, Action, AllowAll, Forbidden, Gate, Object};
use macula_proto::{NodeId, Realm};
use macula_trust::policy::DeploymentProblem;
pub use macula_trust::policy::{
    AdminLevel, DeployError, Principal, PrincipalError, Right, SCOPE_ROLE_PREFIX,
};

pub use self::preview::SessionEffects;
use crate::node::wiring::tags;
use crate::{BoxFuture, Operator};

/// The state of a node's policy.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PolicyStatus {
    /// The active policy. `None` means that everything is allowed.
    pub policy: Option<Arc<Policy>>,
    /// How long the policy has been active.
    pub since: Option<Duration>,
    /// The reason why the changed policy file or the latest deployment cannot be used. The previous policy stays
    /// active.
    pub trouble: Option<String>,
}

/// The policy that an operator last deployed to the mesh, as far as this node knows.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PolicyDeployment {
    /// The time of the deployment in Unix milliseconds, raised if necessary to exceed the previous version.
    pub version: u64,
    /// The node that deployed it.
    pub signer: NodeId,
    /// The policy as it was written.
    pub text: String,
    /// The live members that enforce these rules, which may include this node.
    pub enforced_by: Vec<NodeId>,
    /// The live members that enforce other rules, or none.
    pub missing_at: Vec<NodeId>,
    /// Whether it was deployed in a mesh that this node has left. It is then not passed on, so no member is missing it.
    pub is_of_other_mesh: bool,
}

/// One policy for the whole mesh.
impl Operator<'_> {
    /// Signs a policy and sends it to all members, including those that are offline or join later. Each node with
    /// `security.policy_from_mesh` enforces it instead of its own. Check it for [`disruptions`](Self::disruptions) first.
    ///
    /// # Errors
    /// [`DeployError`] if the policy is invalid or this node is no operator of a closed mesh. Unless `is_forced` is
    /// set, also if the policy does not give this node the right `admin = "operator"`.
    pub fn deploy_policy(self, text: &str, is_forced: bool) -> BoxFuture<'static, Result<(), DeployError>> {
        self.sign_policy(Some(text.to_owned()), is_forced)
    }

    /// Withdraws the deployed policy. Each node then enforces its own again, or allows everything if it has none.
    ///
    /// # Errors
    /// [`DeployError`] if this node is no operator of a closed mesh.
    pub fn withdraw_policy(self) -> BoxFuture<'static, Result<(), DeployError>> {
        self.sign_policy(None, false)
    }

    fn sign_policy(
        self,
        text: Option<String>,
        is_forced: bool,
    ) -> BoxFuture<'static, Result<(), DeployError>> {
        let inner = self.node.inner.clone();
        // A task finishes even if the caller leaves, so that the file and the policy in force stay the same.
        let deploying = async move {
            if let Some(wait) = inner.restoration.as_ref().and_then(|it| it.clock_wait_reason()) {
                return Err(DeployError::Clock(wait));
            }
            inner.authorization.deployed.deploy(&*inner.signer, inner.clock.unix(), text, is_forced).await
        };
        let runtime = self.node.inner.runtime.clone();
        Box::pin(async move { runtime.spawn(deploying).await.map_err(std::io::Error::from)? })
    }

    /// Returns the deployed policy and its progress, or `None` if there is none or it was withdrawn.
    pub fn policy_deployment(self) -> Option<PolicyDeployment> {
        let deployed = &self.node.inner.authorization.deployed;
        let status = deployed.status()?;
        let is_of_other_mesh = deployed.problem() == Some(DeploymentProblem::OtherMesh);
        let digest = tags::policy_tag(status.policy?.digest());
        let members = self.node.inner.core.membership.members();
        let live = || members.iter().filter(|it| it.state.is_present());
        let with = |is_same: bool| {
            let chosen = live().filter(|member| (tags::policy_of(&member.tags) == Some(&digest)) == is_same);
            chosen.map(|member| member.contact.id).collect()
        };
        Some(PolicyDeployment {
            version: status.id.version,
            signer: status.id.signer,
            text: status.text,
            enforced_by: with(true),
            missing_at: if is_of_other_mesh { Vec::new() } else { with(false) },
            is_of_other_mesh,
        })
    }
}

/// Access control.
impl Operator<'_> {
    /// Returns the active policy and its status.
    pub fn policy(self) -> PolicyStatus {
        let status = self.node.inner.authorization.source.status();
        let policy = status.policy.map(|policy| Arc::new(Policy::new(policy)));
        let deployed = &self.node.inner.authorization.deployed;
        let rejection = || deployed.rejection().filter(|_| self.config().security.policy_from_mesh);
        PolicyStatus { policy, since: status.since, trouble: status.reload_error.or_else(rejection) }
    }

    /// Replaces the policy that this node applies to itself and its peers, with immediate effect. `None`
    /// allows everything. The file in `security.policy_file` is no longer watched.
    ///
    /// ```
    /// use macula::authorization::Policy;
    ///
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// node.operator().set_policy(Some(Policy::parse("built in", "[everybody]\npublish = [\"home.#\"]\n")?));
    /// assert!(node.publish("home.door", "open").await.is_ok());
    /// assert!(node.publish("office.door", "open").await.is_err());
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn set_policy(self, policy: Option<Policy>) {
        self.node.inner.authorization.source.set(policy.map(Policy::into_inner));
    }

    /// Returns whether `who` has `right` to a name, or to every name that a pattern matches. Intended for
    /// applications that authorize their own users on every request.
    ///
    /// ```
    /// use macula::authorization::{Policy, Right};
    ///
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// node.operator().set_policy(Some(Policy::parse("built in", "[user.anna]\nsubscribe = [\"home.#\"]\n")?));
    /// let (anna, realm) = ("user:anna".parse()?, node.realm());
    /// assert!(node.operator().allows(&anna, &realm, Right::Subscribe, "home.kitchen.*"));
    /// assert!(!node.operator().allows(&anna, &realm, Right::Subscribe, "#"));
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn allows(self, who: &Principal, realm: &Realm, right: Right, names: &str) -> bool {
        self.node.inner.authorization.gate.allows(who, realm, right, names)
    }

    /// Returns patterns within `names` that together match all the names to which `who` has `right`. Each of them
    /// matches at least one such name, but may also match names that a deny rule excludes.
    pub fn allowed_parts(self, who: &Principal, realm: &Realm, right: Right, names: &str) -> Vec<String> {
        self.node.inner.authorization.gate.allowed_parts(who, realm, right, names)
    }

    /// Returns whether `who` has `right` to all those names of a pattern to which `other` has it.
    pub fn allows_as_much_as(
        self,
        who: &Principal,
        other: &Principal,
        realm: &Realm,
        right: Right,
        names: &str,
    ) -> bool {
        self.node.inner.authorization.gate.allows_as_much_as(who, other, realm, right, names)
    }

    /// Returns a counter that grows whenever the policy is replaced. Use it to invalidate cached results of
    /// [`allows`](Self::allows).
    pub fn policy_generation(self) -> u64 {
        self.node.inner.authorization.gate.policy_generation()
    }

    /// Decides whether `who` has a permission on this node, and reports the rules responsible. Roles in a
    /// node's certificate are taken into account.
    pub fn explain(self, who: &Principal, realm: &Realm, permission: &Permission) -> Explanation {
        Explanation::new(self.node.inner.authorization.gate.explain(who, realm, permission.as_request()))
    }
}
