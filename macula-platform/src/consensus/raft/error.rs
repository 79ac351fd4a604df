//! Why a group did not do what it was asked for.

use openraft::errors::{ClientWriteError, Fatal, InitializeError, LinearizableReadError, RaftError};

use super::types::{Types, VoterId};
use crate::consensus::StoreError;

/// Why a group did not do what it was asked for.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
    /// Another member leads, or none at the moment. Nothing was done.
    #[error("this node does not lead the group{}", .leader.map(|leader| format!("; {} does", leader.node)).unwrap_or_default())]
    NotLeader {
        /// Who does, if it is known.
        leader: Option<VoterId>,
    },
    /// The leader lost its place before the command was committed: it may be done, or not. To ask again is safe, for the
    /// objects recognise what they have done.
    #[error("the leader changed during the request, which may or may not have been carried out")]
    Unknown,
    /// A majority did not answer in time.
    #[error("a majority of the voters did not answer")]
    NoQuorum,
    /// The members are being changed already, or the change is not one that a group can make.
    #[error("this change of the members is not possible: {0}")]
    Members(String),
    /// The group was founded before.
    #[error("the group exists already")]
    Founded,
    /// This node's part in the group has ended: its disk failed, or it is shutting down.
    #[error("this node no longer takes part in the group: {0}")]
    Stopped(String),
    /// The disk.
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
