//! Errors for gateway startup, authentication and authorization.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use macula::authorization::Right;
use macula::pubsub::spelling::readable;

use crate::quota::Exceeded;

/// An error that prevents the gateway from starting.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GatewayError {
    /// A configured listener cannot be bound.
    #[error("`{key}`: {addr}: {cause}")]
    Listen {
        /// The configuration key of the listener.
        key: &'static str,
        /// The address that could not be bound.
        addr: SocketAddr,
        /// The underlying I/O error.
        cause: io::Error,
    },
    /// A certificate, key or CA file cannot be used.
    #[error("`{key}`: {cause}")]
    Certificate {
        /// The configuration key of the file, or of the listener that needs it.
        key: &'static str,
        /// A description of the problem.
        cause: String,
    },
    /// The node already has a gateway.
    #[error("the node already has a gateway")]
    Twice,
    /// The gateway's thread or runtime could not be started.
    #[error("the gateway could not start: {0}")]
    Thread(io::Error),
    /// The users file is missing or cannot be read.
    #[error("`gateway.users_file`: {cause}")]
    UsersFile {
        /// The file's path and a description of the problem.
        cause: String,
    },
}

impl GatewayError {
    /// Returns advice on how to fix the error.
    pub fn hint(&self) -> &'static str {
        if matches!(self, Self::Certificate { key: "gateway.client_ca_file", .. }) {
            return "specify a file with the CA certificates that sign client certificates";
        }
        if matches!(self, Self::Certificate { key: "gateway.client_crl_file", .. }) {
            return "specify a file with revocation lists from the CAs in `gateway.client_ca_file`";
        }
        if matches!(self, Self::Certificate { key: "gateway.rsa_cert_file" | "gateway.rsa_key_file", .. }) {
            return "set `gateway.rsa_cert_file` to an RSA certificate, and `gateway.rsa_key_file` if the key is in a separate file";
        }
        if let Self::UsersFile { .. } = self {
            return "correct the path, or let the node's user read the file; `macula_ctl user add NAME --file PATH` creates one";
        }
        let Self::Listen { cause, .. } = self else {
            return "set `gateway.cert_file` to a certificate in PEM or DER, and `gateway.key_file` if the key is in a separate file";
        };
        match cause.kind() {
            io::ErrorKind::AddrInUse => "choose another port, or stop the program that is using this one",
            io::ErrorKind::PermissionDenied => {
                "choose a port of 1024 or higher; lower ports require privileges"
            }
            _ => "choose an address of this machine",
        }
    }

    /// Returns whether binding failed because the address is already in use.
    pub fn is_in_use(&self) -> bool {
        matches!(self, Self::Listen { cause, .. } if cause.kind() == io::ErrorKind::AddrInUse)
    }
}

/// Returns whether the policy denied an operation to the node itself. Clients never have more rights than
/// their node.
pub fn is_forbidden(error: &macula::Error) -> bool {
    matches!(
        error,
        macula::Error::Publish(macula::pubsub::PublishError::Forbidden(_))
            | macula::Error::Retain(macula::pubsub::RetainError::Publish(
                macula::pubsub::PublishError::Forbidden(_)
            ))
            | macula::Error::Subscribe(macula::pubsub::SubscribeError::Forbidden(_))
    )
}

/// The reason a client certificate was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateRejection {
    VersionOne,
    Expired,
    NotYetValid,
    UnknownIssuer,
    Revoked,
    /// `gateway.client_crl_file` cannot be loaded, so the certificate may be revoked.
    RevocationUnknown,
    Purpose,
    NoCommonName,
    Unreadable,
    /// The listener requires a certificate, and the client presented none.
    Missing,
}

impl CertificateRejection {
    pub const fn why(self) -> &'static str {
        match self {
            Self::VersionOne => {
                "it uses X.509 version 1, which has no extensions: reissue it with an extension, for example with \
                 `openssl x509 -req … -extfile <(echo basicConstraints=critical,CA:FALSE)`"
            }
            Self::Expired => "it has expired: issue a new one",
            Self::NotYetValid => "it is not valid yet: check the clocks of both machines",
            Self::UnknownIssuer => "it is not signed by a CA in `gateway.client_ca_file`",
            Self::Revoked => "it has been revoked",
            Self::RevocationUnknown => {
                "the gateway cannot use its revocation lists: an operator can see the cause with `macula_ctl health`"
            }
            Self::Purpose => {
                "its extended key usage does not include `clientAuth`: reissue it with `clientAuth` or without that extension"
            }
            Self::NoCommonName => {
                "its subject has no common name, which is needed as the user name: reissue it with `-subj /CN=NAME`"
            }
            Self::Missing => "none was presented, and this listener requires a client certificate",
            Self::Unreadable => "it is malformed or uses an unsupported signature algorithm",
        }
    }
}

impl fmt::Display for CertificateRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.why())
    }
}

/// The reason a client failed to sign in.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignInError {
    /// The client sent no user name, and `gateway.anonymous` does not allow anonymous access.
    #[error("a user name and a password are needed")]
    PasswordNeeded,
    /// An anonymous request has an unknown `Host`, which may be a DNS rebinding attack by a web page.
    #[error(
        "this node is not known by the host name in the request: add the name to `admin.http_names`, or sign in as a user"
    )]
    UnknownHost,
    /// The client's certificate is revoked, or the client needs a valid one and has none.
    #[error("the client certificate was rejected: {0}")]
    Certificate(CertificateRejection),
    /// The user is unknown or the password is wrong. The two cases are deliberately indistinguishable.
    #[error("the user name or the password is wrong")]
    Wrong,
    /// The client's address has had too many failed attempts.
    #[error("too many failed attempts to sign in from this address: wait a minute")]
    TooManyAttempts,
    /// The gateway or the user has too many connections.
    #[error("connection limit reached: {0}")]
    Full(Exceeded),
    /// The users file is missing or cannot be read.
    #[error("the gateway cannot read its users file: an operator can see the cause with `macula_ctl health`")]
    UsersFile,
    /// Too many password checks are already queued.
    #[error("the gateway cannot check passwords at this moment: try again later")]
    Unavailable,
    /// Stored sessions are still being restored and would miss the client's messages.
    #[error("the gateway is still restoring the subscriptions of its previous run: try again later")]
    Starting,
}

/// Why the credential that a client signed in with is no longer accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Revocation {
    UserRemoved,
    PasswordChanged,
    AnonymousDisabled,
    AuthoritiesChanged,
    OriginRemoved,
}

impl Revocation {
    pub const fn reason(self) -> &'static str {
        match self {
            Self::UserRemoved => "the user was removed",
            Self::PasswordChanged => "the user's password was changed",
            Self::AnonymousDisabled => "anonymous access was switched off",
            Self::OriginRemoved => "the page's origin is no longer allowed",
            Self::AuthoritiesChanged => "the client's certificate is no longer trusted",
        }
    }
}

impl fmt::Display for Revocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.reason())
    }
}

/// An operation that the client is not authorized to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forbidden {
    pub user: Arc<str>,
    pub right: Right,
    /// The name or pattern that was requested.
    pub name: String,
    /// Set if the client's access was revoked; `None` if the policy denied the operation.
    pub revocation: Option<Revocation>,
}

impl fmt::Display for Forbidden {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { user, name, .. } = self;
        let is_topic = matches!(self.right, Right::Publish | Right::Subscribe | Right::Durable);
        let name = if is_topic { readable(name) } else { name.as_str().into() };
        let right = if self.right == Right::Durable { "subscribe durably to" } else { self.right.key() };
        match self.revocation {
            None => write!(f, "the policy does not allow the user `{user}` to {right} `{name}`"),
            Some(reason) => write!(f, "`{user}` may no longer {right} `{name}`: {reason}"),
        }
    }
}

impl std::error::Error for Forbidden {}
