//! Errors of a Raft group.

use openraft::errors::{ClientWriteError, Fatal, InitializeError, LinearizableReadError, RaftError};

use super::types::{Types, VoterId};
use crate::StoreError;

/// An error from a [`Group`](super::Group) operation.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
    /// This member is not the leader. The operation had no effect.
    #[error("this node does not lead the group{}", .leader.map(|leader| format!("; {} does", leader.node)).unwrap_or_default())]
    NotLeader {
        /// The current leader, if known.
        leader: Option<VoterId>,
    },
    /// Leadership was lost before the command committed, so the outcome is unknown. Retrying is safe, because
    /// the objects detect duplicates.
    #[error("the leader changed during the request, which may or may not have been carried out")]
    Unknown,
    /// A quorum did not respond in time.
    #[error("a majority of the voters did not answer")]
    NoQuorum,
    /// The membership change is invalid, or another one is in progress.
    #[error("cannot change the membership: {0}")]
    Members(String),
    /// The group has already been founded.
    #[error("the group already exists")]
    Founded,
    /// This member has stopped because its disk failed or it is shutting down.
    #[error("this node no longer participates in the group: {0}")]
    Stopped(String),
    /// The local store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl From<Fatal<Types>> for GroupError {
    fn from(cause: Fatal<Types>) -> Self {
        Self::Stopped(cause.to_string())
    }
}

impl<E> From<RaftError<Types, E>> for GroupError
where
    Self: From<E>,
{
    fn from(error: RaftError<Types, E>) -> Self {
        match error {
            RaftError::Fatal(fatal) => fatal.into(),
            RaftError::APIError(refused) => refused.into(),
        }
    }
}

impl From<ClientWriteError<Types>> for GroupError {
    fn from(refused: ClientWriteError<Types>) -> Self {
        match refused {
            ClientWriteError::ForwardToLeader(to) => Self::NotLeader { leader: to.leader_id },
            ClientWriteError::LogEntryDiscarded(_) => Self::Unknown,
            other => Self::Members(other.to_string()),
        }
    }
}

impl From<LinearizableReadError<Types>> for GroupError {
    fn from(refused: LinearizableReadError<Types>) -> Self {
        match refused {
            LinearizableReadError::ForwardToLeader(to) => Self::NotLeader { leader: to.leader_id },
            LinearizableReadError::QuorumNotEnough(_) => Self::NoQuorum,
        }
    }
}

impl From<InitializeError<Types>> for GroupError {
    fn from(refused: InitializeError<Types>) -> Self {
        match refused {
            InitializeError::NotAllowed(_) => Self::Founded,
            InitializeError::NotInMembers(cause) => Self::Members(cause.to_string()),
        }
    }
}
