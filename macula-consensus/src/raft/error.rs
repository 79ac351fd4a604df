//! Errors of a Raft group.

use macula_proto::{FrameKind, NodeId, ProtoError};
use macula_transport::{ResetCode, StreamError};
use openraft::ConfigError;
use openraft::errors::{ClientWriteError, Fatal, InitializeError, LinearizableReadError, RaftError};

use super::codec::CodecError;
use super::types::{Types, VoterId};
use crate::StoreError;

/// Maximum size of a snapshot of the objects, in bytes. Application log entries are not included.
pub(super) const IMAGE_BYTES_MAX: usize = 256 * 1024 * 1024;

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

impl From<ConfigError> for GroupError {
    fn from(cause: ConfigError) -> Self {
        Self::Stopped(cause.to_string())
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
            other => Self::Members(other.to_string()),
        }
    }
}

/// The reason why serving a stream ended early.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServeError {
    #[error(transparent)]
    Proto(#[from] ProtoError),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("this member has stopped: {0}")]
    Stopped(String),
    #[error("{peer} sent a ballot that belongs to {claimed}")]
    Impostor { peer: NodeId, claimed: NodeId },
    #[error("addressed to a previous store of this node, {0:x}")]
    OtherStore(u64),
    #[error("the leader's log conflicts with a locally committed entry")]
    Contradicted,
    #[error("the snapshot exceeds {IMAGE_BYTES_MAX} bytes")]
    TooLarge,
    #[error("unexpected frame: {0}")]
    Misplaced(FrameKind),
}

impl ServeError {
    /// Returns the reset code to send to the peer.
    pub(crate) const fn code(&self) -> ResetCode {
        match self {
            Self::Proto(_) | Self::Codec(_) | Self::Impostor { .. } | Self::TooLarge | Self::Misplaced(_) => {
                ResetCode::PROTOCOL
            }
            Self::Stream(_) => ResetCode::CANCELLED,
            Self::Store(_) | Self::Stopped(_) | Self::OtherStore(_) | Self::Contradicted => {
                ResetCode::UNKNOWN
            }
        }
    }
}

impl From<Fatal<Types>> for ServeError {
    fn from(cause: Fatal<Types>) -> Self {
        Self::Stopped(cause.to_string())
    }
}

impl From<RaftError<Types>> for ServeError {
    fn from(cause: RaftError<Types>) -> Self {
        Self::Stopped(cause.to_string())
    }
}
