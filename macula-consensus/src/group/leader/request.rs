//! The requests that a member passes to its leader task.

use macula_proto::NodeId;
use tokio::sync::oneshot;

use super::planner::Unwilling;
use crate::VoterId;
use crate::group::wire::message::Manage;
use crate::lease::{KeepAlive, KeptAlive};
use crate::objects::GroupVersion;
use crate::raft::GroupError;

/// A request to the [`LeaderTask`](crate::group::leader::task::LeaderTask).
pub(crate) enum LeaderRequest {
    KeepAlive(KeepAlive, oneshot::Sender<KeptAlive>),
    /// A node offers to join. The reply is whether it is needed, or `None` if this member is not the leader.
    Offer(VoterId, oneshot::Sender<Option<bool>>),
    Manage(Manage, ReplySender),
    /// Removes a node that is leaving the mesh.
    LetGo(NodeId, ReplySender),
    /// Upgrades the group to a version. The reply is whether that succeeded.
    Upgrade(GroupVersion, oneshot::Sender<bool>),
}

/// An error from a membership change.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ManageError {
    #[error("this member is not the leader")]
    NotLeader,
    #[error(transparent)]
    Unwilling(#[from] Unwilling),
    #[error(transparent)]
    Group(GroupError),
    #[error("another membership change is in progress")]
    Busy,
    #[error("no other live voter has an up-to-date log")]
    NoSuccessor,
    #[error("the remaining voters would have no responsive majority: start or remove node {} first", .0.short())]
    Unresponsive(NodeId),
}

impl From<GroupError> for ManageError {
    fn from(error: GroupError) -> Self {
        match error {
            GroupError::NotLeader { .. } => Self::NotLeader,
            other => Self::Group(other),
        }
    }
}

/// Reply channel of a membership change.
pub(crate) type ReplySender = oneshot::Sender<Result<(), ManageError>>;
