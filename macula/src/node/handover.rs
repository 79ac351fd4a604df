//! Hands shared state and retained values over before a node stops or leaves its mesh.

use macula_membership::Membership as _;
use macula_platform::{HandoverCause, HandoverError};
use macula_proto::report;

use crate::node::wiring::state::is_replica;
use crate::{Node, Operator};

impl Node {
    /// Hands this node's objects to their next replicas, and records the outcome.
    pub(crate) async fn hand_over_state(&self) {
        // A node that has left has no peers, and the outcome of its earlier handover still applies.
        if self.operator().has_left() {
            return;
        }
        let groups = &self.inner.groups;
        let outcome = groups.state.hand_over(self.operator().config().state.handover_timeout).await;
        let members = self.inner.core.membership.members();
        let has_dependents =
            members.iter().any(|member| member.id() != self.node_id() && !is_replica(&member.tags));
        let failure =
            outcome.err().filter(|error| error.cause != HandoverCause::NoSuccessor || has_dependents);
        if let Some(error) = &failure {
            report!(
                groups.state.events(),
                Warn,
                "state_not_handed_over",
                "the mesh may lack shared state until this node returns with its data directory",
                error = error
            );
        }
        *groups.handover_failure.lock() = failure;
    }

    /// Resumes replication on a node that has left its mesh and keeps running.
    pub(crate) fn end_state_handover(&self) {
        self.inner.groups.state.end_handover();
    }
}

impl Operator<'_> {
    /// Returns the error of the handover during the last [`shutdown`](Node::shutdown) or
    /// [`leave`](Node::leave), if it failed.
    ///
    /// The affected objects remain in this node's data directory, and return to the mesh with the node. The
    /// handover does not fail if the node was alone, or if all members stopped together.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// node.shutdown().await;
    /// if let Some(failure) = node.operator().handover_failure() {
    ///     eprintln!("do not delete the data directory: {failure}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn handover_failure(self) -> Option<HandoverError> {
        self.node.inner.groups.handover_failure.lock().clone()
    }
}
