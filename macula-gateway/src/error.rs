//! Why the gateway does not open, and why it does not let somebody in or have them do something.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use macula::authorization::Right;

use crate::quota::Exceeded;

/// Why the gateway did not open.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GatewayError {
    /// A configured port cannot be opened.
    #[error("`{key}`: {addr}: {cause}")]
    Listen {
        /// The configuration key that names the port.
        key: &'static str,
        /// The address.
        addr: SocketAddr,
        /// What the system said.
        cause: io::Error,
    },
    /// A certificate, key or CA file cannot be used.
    #[error("`{key}`: {cause}")]
    Certificate {
        /// The configuration key that names the file, or the port that needs it.
        key: &'static str,
        /// What is wrong with the files.
        cause: String,
    },
    /// The node has a gateway already.
    #[error("the node has a gateway already")]
    Twice,
    /// The system could not create the gateway's thread.
    #[error("the gateway could not start: {0}")]
    Thread(io::Error),
    /// The users file is missing or cannot be read.
    #[error("`gateway.users_file`: {cause}")]
    UsersFile {
        /// The path, and what is wrong with it.
        cause: String,
    },
}

impl GatewayError {
    /// Advice on how to fix the error.
    pub fn hint(&self) -> &'static str {
        if matches!(self, Self::Certificate { key: "gateway.client_ca_file", .. }) {
            return "name a file with the certificates of the CAs that sign clients' certificates";
        }
        if let Self::UsersFile { .. } = self {
            return "correct the path, or let the node's user read the file; `macula_ctl user add NAME --file PATH` creates one";
        }
        let Self::Listen { cause, .. } = self else {
            return "name a certificate and its key, in PEM or DER: `gateway.cert_file`, and `gateway.key_file` if that is another file";
        };
        match cause.kind() {
            io::ErrorKind::AddrInUse => "choose another port, or end the program that has this one",
            io::ErrorKind::PermissionDenied => "choose a port from 1024 on: the others are the system's",
            _ => "choose an address of this machine",
        }
    }

    /// Whether another program has the port.
    pub fn is_in_use(&self) -> bool {
        matches!(self, Self::Listen { cause, .. } if cause.kind() == io::ErrorKind::AddrInUse)
    }
}

/// Whether the policy forbids something to the node itself: its clients may do no more than it may.
pub(crate) fn is_forbidden(error: &macula::Error) -> bool {
    matches!(
        error,
        macula::Error::Publish(macula::PublishError::Forbidden(_))
            | macula::Error::Retain(macula::RetainError::Publish(macula::PublishError::Forbidden(_)))
            | macula::Error::Subscribe(macula::SubscribeError::Forbidden(_))
    )
}

/// Why a client's certificate does not count, and what helps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unfit {
    VersionOne,
    Expired,
    TooEarly,
    Stranger,
    Purpose,
    Nameless,
    Unreadable,
}

impl Unfit {
    pub(crate) const fn why(self) -> &'static str {
        match self {
            Self::VersionOne => {
                "it is of X.509 version 1, which has no extensions: sign it anew with one, as in \
                 `openssl x509 -req … -extfile <(echo basicConstraints=critical,CA:FALSE)`"
            }
            Self::Expired => "it has expired: sign a new one",
            Self::TooEarly => "it is not valid yet: check the clocks of both machines",
            Self::Stranger => "no authority of `gateway.client_ca_file` signed it",
            Self::Purpose => {
                "its extended key usage does not include `clientAuth`: sign one that has it, or has none"
            }
            Self::Nameless => {
                "its subject has no common name, which is the user: sign one with `-subj /CN=NAME`"
            }
            Self::Unreadable => "it is damaged, or its signature is of a kind that is not known here",
        }
    }
}

impl fmt::Display for Unfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.why())
    }
}

/// Why a client is not let in.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SignInError {
    /// It gave no name, and `gateway.anonymous` does not let it in without one.
    #[error("a user name and a password are needed")]
    PasswordNeeded,
    /// It would be anonymous, but its request names a host that may belong to a web page.
    #[error(
        "this node is not known by the host name in the request: add the name to `admin.http_names`, or sign in as a user"
    )]
    UnknownHost,
    /// It gave no name, and its certificate does not count.
    #[error("the certificate does not count: {0}")]
    Certificate(Unfit),
    /// There is no such user, or the password is another one. Which of the two is nobody's business.
    #[error("the user name or the password is wrong")]
    Wrong,
    /// There were too many failed attempts from its address.
    #[error("there were too many failed attempts to sign in from this address: wait a minute")]
    TooManyAttempts,
    /// The gateway or the user has too many connections.
    #[error("there is no room for another client: {0}")]
    Full(Exceeded),
    /// The users file is missing or cannot be read.
    #[error("the gateway cannot read its users file: its operator finds the cause in `macula_ctl health`")]
    UsersFile,
    /// Too many other clients are signing in.
    #[error("the gateway cannot check passwords at this moment: try again later")]
    Unavailable,
    /// The sessions of the gateway's last run would miss what the client publishes.
    #[error("the gateway is still restoring the subscriptions of its last run: try again later")]
    Starting,
}

/// Why the credential that a client signed in with is no longer accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Revocation {
    UserRemoved,
    PasswordChanged,
    AnonymousDisabled,
    AuthoritiesChanged,
    OriginRemoved,
}

impl Revocation {
    pub(crate) const fn reason(self) -> &'static str {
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

/// A client lacks the right to do something.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Forbidden {
    pub(crate) user: Arc<str>,
    pub(crate) right: Right,
    /// A name, or a pattern of names.
    pub(crate) name: String,
    /// Set if the client lost its access altogether. Otherwise the policy refuses.
    pub(crate) revocation: Option<Revocation>,
}

impl fmt::Display for Forbidden {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { user, name, .. } = self;
        let right = self.right.key();
        match self.revocation {
            None => write!(f, "the policy does not allow the user `{user}` to {right} `{name}`"),
            Some(reason) => write!(f, "`{user}` may no longer {right} `{name}`: {reason}"),
        }
    }
}

impl std::error::Error for Forbidden {}
