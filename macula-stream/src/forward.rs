//! Moves entries from a publisher's outbox into a subscriber's queue.
//!
//! ```text
//!   publisher                          subscriber
//!     DURABLE_OPEN ───────────────▶
//!                  ◀─────────────── DURABLE_STORED     once the subscription has room
//!     DURABLE_BATCH … ────────────▶
//!                  ◀─────────────── DURABLE_STORED …   the number of batches that are on disk
//! ```
//!
//! Each subscription has its own stream. A subscriber whose queue is full ends the stream instead of leaving
//! data unread, which would use up the flow control window of the whole connection.

mod attach;
mod barrier;
mod batch;
mod merge;
mod receive;
mod route;
mod send;
mod transit;

use macula_proto::ProtoError;
use macula_transport::{StreamError, TransportError};

pub(crate) use self::barrier::MarkTimeouts;
#[cfg(feature = "testing")]
pub(crate) use self::batch::Batch;
pub(crate) use self::receive::receive;
pub(crate) use self::send::run;
use crate::DurableError;

/// The reason why a stream was aborted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SessionError {
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Store(#[from] DurableError),
    #[error("the peer violated the protocol")]
    Protocol,
    #[error("the subscription is unknown or forbidden")]
    Refused,
    #[error("timed out")]
    Timeout,
}

impl From<ProtoError> for SessionError {
    fn from(_: ProtoError) -> Self {
        Self::Protocol
    }
}
