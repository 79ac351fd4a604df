//! Errors in messages from peers.

use macula_proto::{FrameKind, IdError, ProtoError};

use crate::config::PACKET_BYTES_MAX;
use crate::statement::StatementError;

/// An error decoding a membership frame.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CodecError {
    /// The packet exceeds [`PACKET_BYTES_MAX`].
    #[error("packet of {0} bytes exceeds the limit of {PACKET_BYTES_MAX}")]
    TooLong(usize),
    /// The frame kind belongs to another layer or is not valid in this context.
    #[error("unexpected frame kind {0}")]
    Kind(FrameKind),
    /// The header could not be decoded as the message for this frame kind.
    #[error(transparent)]
    Proto(#[from] ProtoError),
    /// A node id is invalid.
    #[error(transparent)]
    Id(#[from] IdError),
    /// A statement or accusation is invalid.
    #[error(transparent)]
    Statement(#[from] StatementError),
    /// A sync message is out of order or contains an invalid bucket or digest.
    #[error("malformed or out-of-order sync message")]
    Sync,
    /// An update has no content.
    #[error("empty update")]
    EmptyUpdate,
}
