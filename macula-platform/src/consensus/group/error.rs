//! Why coordination did not do what it was asked for.

use std::time::Duration;

use macula_proto::Realm;

use crate::consensus::StoreError;
use crate::consensus::objects::{ElectionName, Epoch, LogName, LogOffset, Refusal};
use crate::consensus::raft::GroupError;

pub(crate) type Result<T, E = CoordinationError> = std::result::Result<T, E>;

/// Why an election, a lock or a log did not do what it was asked for.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum CoordinationError {
    /// No node within reach knows a group of the realm.
    #[error(
        "no group of realm `{realm}` was found within {waited:?}: none has been founded, or none of its members can be reached"
    )]
    NoGroup {
        /// The realm.
        realm: Realm,
        /// How long it was looked for.
        waited: Duration,
    },
    /// The group has no leader with a majority, or it is out of reach. Whether a change was made is not known; to ask
    /// again is safe.
    #[error("the group of realm `{realm}` did not carry out the request within {waited:?}: {why}")]
    Unavailable {
        /// The realm.
        realm: Realm,
        /// How long it was asked.
        waited: Duration,
        /// What the last one asked said.
        why: String,
    },
    /// The objects do not allow it.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The session of this node ended, and with it everything that it held.
    #[error("this node's session ended: it has lost its locks and elections")]
    SessionLost,
    /// It was not granted in time, and is not wanted any more.
    #[error("the lock was not granted within {0:?}")]
    Timeout(Duration),
    /// The group was recovered from a lost quorum, the node gave it up for another one, or the log was deleted; and entries that were
    /// read before are gone.
    #[error(
        "log `{log}` has been replaced: it was deleted, or its group was recovered or abandoned. Entries from offset {from} on are gone, \
         and others may be in their place (epoch {epoch})"
    )]
    LogRewound {
        /// The log.
        log: LogName,
        /// The epoch of the last recovery.
        epoch: Epoch,
        /// Entries below this offset are what they were.
        from: LogOffset,
    },
    /// Nobody leads the election.
    #[error("election `{election}` has no leader")]
    NoLeader {
        /// The election.
        election: ElectionName,
    },
    /// Somebody else has it.
    #[error("somebody else holds the lock")]
    Busy,
    /// The policy does not allow it.
    #[error("forbidden: {0}")]
    Forbidden(String),
    /// A member that was asked for a change of members does not want to.
    #[error("{0}")]
    Unwilling(String),
    /// This node is not in the realm.
    #[error("this node is not in realm `{0}`")]
    NotInRealm(Realm),
    /// This node was told to leave the mesh, and uses no group until it has joined one again.
    #[error("this node has left the mesh, and with it the group of realm `{0}`")]
    Left(Realm),
    /// This node is no member of the group.
    #[error("this node is not a member of a group of realm `{0}`")]
    NoMember(Realm),
    /// Coordination does not run: the node is shutting down, or its store failed.
    #[error("coordination does not run on this node: {0}")]
    Stopped(String),
    /// The store.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A member of the group was not reached, or its answer was lost.
    #[error("a member of the group could not be reached: {0}")]
    Unreachable(String),
    /// An answer that breaks the protocol.
    #[error("an answer that breaks the protocol: {0}")]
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
