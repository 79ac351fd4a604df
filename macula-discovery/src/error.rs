//! The error type for failed join attempts.

use std::time::Duration;

use macula_transport::{Refusal, TransportError};

/// An error from joining a mesh.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// The address is malformed, or its name does not resolve.
    #[error("cannot use `{addr}` as a join address: {cause}")]
    Address {
        /// The address as given.
        addr: String,
        /// The parse or lookup error.
        cause: String,
    },
    /// The peer was unreachable, or either side refused the connection.
    #[error("no connection to {addr}: {}", describe(addr, cause))]
    Connect {
        /// The address as given.
        addr: String,
        /// The transport's error.
        cause: TransportError,
    },
    /// The connection succeeded, but the exchange of member lists failed.
    #[error("{addr} answers, but joining through it failed: {cause}")]
    Sync {
        /// The address as given.
        addr: String,
        /// The error reported by the membership layer or the directory.
        cause: String,
    },
    /// The attempt timed out.
    #[error("joining through {addr} took longer than {waited:?}")]
    Timeout {
        /// The address as given.
        addr: String,
        /// The timeout that expired.
        waited: Duration,
    },
    /// The node contacts no member until it has enrolled. The text says what it waits for.
    #[error("{0}")]
    Unenrolled(String),
}

impl JoinError {
    /// Returns whether the connection was refused because a certificate is revoked, outside its validity
    /// period, or issued by an unknown authority.
    pub const fn is_certificate_refused(&self) -> bool {
        matches!(
            self,
            Self::Connect {
                cause: TransportError::Refused {
                    refusal: Refusal::Revoked | Refusal::Expired | Refusal::UnknownAuthority,
                    ..
                },
                ..
            }
        )
    }

    /// Returns whether the attempt got no response, as opposed to a refusal or a failed lookup.
    pub(crate) const fn is_unanswered(&self) -> bool {
        use TransportError as E;
        matches!(
            self,
            Self::Timeout { .. }
                | Self::Connect {
                    cause: E::Unreachable { .. } | E::BackingOff { .. } | E::NoRelay(_) | E::NoAddress(_),
                    ..
                }
        )
    }

    /// Returns whether the address turned out to be the local node's.
    pub(crate) const fn is_own_address(&self) -> bool {
        matches!(self, Self::Connect { cause: TransportError::Myself, .. })
    }
}

/// Formats a transport error without repeating `addr`, and adds advice if the mesh requires a ticket.
fn describe(addr: &str, cause: &TransportError) -> String {
    let message = cause.to_string();
    let message = message.strip_prefix(addr).and_then(|rest| rest.strip_prefix(": ")).unwrap_or(&message);
    match cause {
        TransportError::Refused { refusal: Refusal::UnknownAuthority, .. } => format!(
            "{message}. This mesh is closed: run `macula_ctl invite` on one of its nodes, then join with a ticket"
        ),
        _ => message.to_owned(),
    }
}
