//! Ends a stream when a new policy takes away the right that the node needs for it.

use std::future::pending;
use std::time::Duration;

use macula::authorization::{Principal, Right};
use macula::{Error, Forbidden, Node, PublishError, Realm, WeakNode};
use tokio::time::interval;

use crate::answer::{LineSender, line};
use crate::api::ErrorBody;

/// Interval between checks for a new policy. The node enforces the policy at once; this only delays the client's error.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A right that the node needs for as long as a stream is open.
pub(crate) struct RequiredRight {
    node: WeakNode,
    realm: Realm,
    right: Right,
    name: String,
    /// The generation of the policy before the node began to use the right.
    generation: u64,
}

impl RequiredRight {
    /// Call this before the operation that needs the right, so that a policy which is set in between is noticed.
    pub(crate) fn new(node: &Node, realm: &Realm, right: Right, name: &str) -> Self {
        Self {
            node: node.downgrade(),
            realm: realm.clone(),
            right,
            name: name.to_owned(),
            generation: node.policy_generation(),
        }
    }

    /// Runs `work` until it ends or the right is lost. In the second case, the stream gets an [`ErrorBody`] as its last line.
    pub(crate) async fn guard<T>(
        self,
        lines: &LineSender<T>,
        work: impl Future<Output = Option<()>>,
    ) -> Option<()> {
        let forbidden = tokio::select! {
            outcome = work => return outcome,
            forbidden = self.lost() => forbidden,
        };
        // Any of the errors that wrap a `Forbidden` has the same code, message and hint.
        let error = Error::Publish(PublishError::Forbidden(forbidden)).into();
        lines.send(line(&ErrorBody { error }).into()).await.ok()
    }

    async fn lost(mut self) -> Forbidden {
        let mut checks = interval(CHECK_INTERVAL);
        loop {
            checks.tick().await;
            let Some(node) = self.node.upgrade() else { return pending().await };
            let generation = node.policy_generation();
            if generation == self.generation {
                continue;
            }
            self.generation = generation;
            let peer = node.node_id();
            if !node.allows(&Principal::Node(peer), &self.realm, self.right, &self.name) {
                let action = format!(
                    "use `{}` any more (a new policy has no `{}` rule for it)",
                    self.name,
                    self.right.key()
                );
                return Forbidden { peer, realm: self.realm, action };
            }
        }
    }
}
