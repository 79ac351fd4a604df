//! Access control: one [`Policy`] for nodes, gateway users and roles.
//!
//! A node checks each request against the peer's certificate, then against its policy, and finally against
//! the application's own gate. docs/POLICY.md is the manual, and the `macula-trust` crate is the
//! implementation.

use std::sync::Arc;
use std::time::Duration;

pub use macula_config::policy::{DecidingRule, Explanation, Permission, PermissionError, Policy};
use macula_proto::Realm;
pub use macula_proto::{Access, Action, AllowAll, Forbidden, Gate, Object};
pub use macula_trust::policy::{AdminLevel, Principal, PrincipalError, Right};

use crate::Operator;

/// The state of a node's policy.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PolicyStatus {
    /// The active policy. `None` means that everything is allowed.
    pub policy: Option<Arc<Policy>>,
    /// How long the policy has been active.
    pub since: Option<Duration>,
    /// The error from the latest reload of the policy file, if it failed. The previous policy stays active.
    pub trouble: Option<String>,
}

/// Access control.
impl Operator<'_> {
    /// Returns the active policy and its status.
    pub fn policy(self) -> PolicyStatus {
        let status = self.node.inner.authorization.source.status();
        let policy = status.policy.map(|policy| Arc::new(Policy::new(policy)));
        PolicyStatus { policy, since: status.since, trouble: status.reload_error }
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
