//! Coordination errors.

use std::time::Duration;

use macula_proto::Realm;

use crate::StoreError;
use crate::objects::{ElectionName, Epoch, LogName, LogOffset, Refusal};
use crate::raft::GroupError;

pub(crate) type Result<T, E = CoordinationError> = std::result::Result<T, E>;

/// An error from an election, lock or log operation.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum CoordinationError {
    /// No reachable node knows a group for the realm.
    #[error(
        "no group of realm `{realm}` was found within {waited:?}: none has been founded, or none of its members can be reached"
    )]
    NoGroup {
        /// The realm.
        realm: Realm,
        /// Time spent searching.
        waited: Duration,
    },
    /// The group is unreachable or has no leader with a quorum. The outcome is unknown, and it is safe to
    /// retry.
    #[error("the group of realm `{realm}` did not carry out the request within {waited:?}: {why}")]
    Unavailable {
        /// The realm.
        realm: Realm,
        /// Time spent retrying.
        waited: Duration,
        /// The failure of the last attempt.
        why: String,
    },
    /// The state machine rejected the request.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// This node's session ended, releasing everything it held.
    #[error("this node's session ended: it has lost its locks and elections")]
    SessionLost,
    /// The lock was not granted in time, and the request was withdrawn.
    #[error("the lock was not granted within {0:?}")]
    Timeout(Duration),
    /// Entries that were already read are gone, because the log was deleted or its group was recovered or
    /// abandoned.
    #[error(
        "log `{log}` has been replaced: it was deleted, or its group was recovered or abandoned. Entries \
         from offset {from} on are gone, and their offsets may have been reused (epoch {epoch})"
    )]
    LogRewound {
        /// The log.
        log: LogName,
        /// Epoch of the latest recovery.
        epoch: Epoch,
        /// First offset that may have changed.
        from: LogOffset,
    },
    /// The election has no leader.
    #[error("election `{election}` has no leader")]
    NoLeader {
        /// The election.
        election: ElectionName,
    },
    /// The lock is already held.
    #[error("the lock is already held")]
    Busy,
    /// The access policy denies the operation.
    #[error("forbidden: {0}")]
    Forbidden(String),
    /// An administrative operation, such as a membership change, was declined.
    #[error("{0}")]
    Unwilling(String),
    /// This node has not joined the realm.
    #[error("this node is not in realm `{0}`")]
    NotInRealm(Realm),
    /// This node has left the mesh and cannot use groups until it rejoins.
    #[error("this node has left the mesh and the group of realm `{0}`")]
    Left(Realm),
    /// This node is not a member of the group.
    #[error("this node is not a member of a group of realm `{0}`")]
    NoMember(Realm),
    /// Coordination has stopped because the node is shutting down or its store failed.
    #[error("coordination is not running on this node: {0}")]
    Stopped(String),
    /// The local store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A member was unreachable, or its reply was lost.
    #[error("a member of the group could not be reached: {0}")]
    Unreachable(String),
    /// A peer's reply violated the protocol.
    #[error("protocol violation in a reply: {0}")]
    Protocol(String),
}

impl From<GroupError> for CoordinationError {
    fn from(error: GroupError) -> Self {
        match error {
            GroupError::Store(cause) => Self::Store(cause),
            other => Self::Stopped(other.to_string()),
        }
    }
}
