//! Authorization of links. Rights are checked for every frame, so that a new policy applies immediately.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use macula::authorization::{Principal, Right};
use macula::gateway::INTERNAL_PROCEDURE_PREFIX;
use macula::{Name, Node, Realm};

use crate::calls::Procedures;
use crate::scope::LinkScope;

/// The rights that one end of a link needs.
pub(crate) struct Permit {
    node: Node,
    realm: Realm,
    scope: LinkScope,
    /// The user that the other end signed in as; `None` at the end that dials.
    user: Option<String>,
    /// The latest policy generation known to grant all required rights. Generation 0 means that there is no policy.
    granted: AtomicU64,
    /// A procedure in the scope that no policy can open to a link.
    internal: Option<Name>,
}

impl Permit {
    pub(crate) fn new(node: &Node, realm: &Realm, scope: &LinkScope, user: Option<&str>) -> Self {
        let mut procedures = scope.procedures.used.keys().chain(scope.procedures.open.values());
        Self {
            node: node.clone(),
            realm: realm.clone(),
            scope: scope.clone(),
            user: user.map(String::from),
            granted: AtomicU64::new(0),
            internal: procedures.find(|name| name.as_str().starts_with(INTERNAL_PROCEDURE_PREFIX)).cloned(),
        }
    }

    /// Fails with a description of the first missing right. A success is cached until the policy changes.
    pub(crate) fn check(&self) -> Result<(), String> {
        if let Some(procedure) = &self.internal {
            return Err(format!("`{procedure}` is internal to a mesh and cannot cross a link"));
        }
        let generation = self.node.operator().policy_generation();
        if self.granted.load(Relaxed) != generation {
            self.check_user()?;
            self.check_node()?;
            self.granted.store(generation, Relaxed);
        }
        Ok(())
    }

    /// Runs `write`, aborting it as soon as a required right is revoked.
    pub(crate) async fn guard(&self, write: impl Future<Output = Result<(), String>>) -> Result<(), String> {
        let mut write = pin!(write);
        poll_fn(|context| {
            self.check()?;
            write.as_mut().poll(context)
        })
        .await
    }

    /// Returns whether a message on `topic` may be queued for the peer, even if the link lacks another right.
    pub(crate) fn may_queue(&self, topic: &Name) -> bool {
        let allows = |principal| {
            self.node.operator().allows(&principal, &self.realm, Right::Subscribe, topic.as_str())
        };
        self.granted.load(Relaxed) == self.node.operator().policy_generation()
            || allows(Principal::Node(self.node.node_id()))
                && self.user.as_deref().is_none_or(|user| allows(Principal::User(user.into())))
    }

    /// Returns whether the node has a data directory, and the policy allows a durable subscription to the
    /// topics that the link sends.
    pub(crate) fn may_store(&self) -> bool {
        self.node.operator().is_outbox_persistent()
            && self.all_have(Right::Subscribe)
            && self.all_have(Right::Durable)
    }

    /// Returns whether the node and the link's user have `right` for all topics that the link sends.
    pub(crate) fn all_have(&self, right: Right) -> bool {
        self.has(&Principal::Node(self.node.node_id()), right)
            && self.user().is_none_or(|user| self.has(&Principal::User(user.into()), right))
    }

    /// Returns the user that the other end signed in as, or `None` at the end that dials.
    pub(crate) fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// Returns whether `principal` has `right` for all topics that the link sends.
    fn has(&self, principal: &Principal, right: Right) -> bool {
        self.scope
            .sent
            .iter()
            .all(|pattern| self.node.operator().allows(principal, &self.realm, right, pattern.as_str()))
    }

    fn check_user(&self) -> Result<(), String> {
        let Some(user) = self.user.as_deref() else { return Ok(()) };
        let principal = Principal::User(user.into());
        let LinkScope { sent, received, procedures: Procedures { used, open }, .. } = &self.scope;
        let required = sent.iter().map(|pattern| (Right::Subscribe, pattern.as_str()));
        let required = required.chain(received.iter().map(|pattern| (Right::Publish, pattern.as_str())));
        let required = required.chain(used.keys().map(|procedure| (Right::Register, procedure.as_str())));
        let mut required = required.chain(open.values().map(|procedure| (Right::Call, procedure.as_str())));
        match required
            .find(|(right, name)| !self.node.operator().allows(&principal, &self.realm, *right, name))
        {
            None => Ok(()),
            Some((right, name)) => {
                Err(format!("the policy there does not allow the user `{user}` to {} `{name}`", right.key()))
            }
        }
    }

    /// Checks that the node may subscribe and publish. If it may not subscribe, queued messages must not be sent. If it
    /// may not publish, the peer must keep its messages queued rather than have each one rejected.
    fn check_node(&self) -> Result<(), String> {
        let principal = Principal::Node(self.node.node_id());
        let LinkScope { sent, received, prefix_here, .. } = &self.scope;
        let sent = sent.iter().map(|pattern| (Right::Subscribe, pattern.to_string()));
        let received = received.iter().map(|pattern| (Right::Publish, format!("{prefix_here}{pattern}")));
        let mut required = sent.chain(received);
        match required
            .find(|(right, pattern)| !self.node.operator().allows(&principal, &self.realm, *right, pattern))
        {
            None => Ok(()),
            Some((right, pattern)) => {
                let place = if self.user.is_some() { "there" } else { "here" };
                Err(format!(
                    "the policy {place} does not allow the link's node to {} `{pattern}`",
                    right.key()
                ))
            }
        }
    }
}
