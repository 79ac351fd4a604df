//! The reasons for ending a stream or a connection.

use std::fmt;

/// The error code sent to the peer when one half of a stream is aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ResetCode(pub u32);

impl ResetCode {
    /// The operation was cancelled.
    pub const CANCELLED: Self = Self(0);
    /// The stream contained invalid data.
    pub const PROTOCOL: Self = Self(1);
    /// The receiver is overloaded.
    pub const OVERLOADED: Self = Self(2);
    /// The receiver has no handler for this kind of stream.
    pub const UNKNOWN: Self = Self(3);
}

/// The reason why a connection closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum CloseReason {
    /// The connection carried no application frames for the idle timeout.
    Idle,
    /// The connection was evicted from a full pool, superseded by another, or replaced after a certificate
    /// change.
    Evicted,
    /// One side shut down gracefully.
    Shutdown,
    /// The peer stopped answering.
    TimedOut,
    /// The peer violated the protocol.
    Protocol,
    /// The peer's certificate was revoked.
    Revoked,
    /// One side declared the other dead through [`HangUp`](crate::transport::HangUp).
    GivenUp,
    /// The connection was reset or failed in the network.
    Lost,
}

impl fmt::Display for CloseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(close_label(*self))
    }
}

pub(crate) const fn close_label(reason: CloseReason) -> &'static str {
    match reason {
        CloseReason::Idle => "idle",
        CloseReason::Evicted => "evicted",
        CloseReason::Shutdown => "shutdown",
        CloseReason::TimedOut => "timed_out",
        CloseReason::Protocol => "protocol",
        CloseReason::Revoked => "revoked",
        CloseReason::GivenUp => "given_up",
        CloseReason::Lost => "lost",
    }
}
