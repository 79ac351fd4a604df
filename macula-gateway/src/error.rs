//! Why the gateway does not open, and why it does not let somebody in or have them do something.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use macula::authorization::Right;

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
}

impl GatewayError {
    /// Advice on how to fix the error.
    pub fn hint(&self) -> &'static str {
        if matches!(self, Self::Certificate { key: "gateway.client_ca_file", .. }) {
            return "name a file with the certificates of the CAs that sign clients' certificates";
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
    /// It gave no name, and its certificate does not count.
    #[error("the certificate does not count: {0}")]
    Certificate(Unfit),
    /// There is no such user, or the password is another one. Which of the two is nobody's business.
    #[error("the user name or the password is wrong")]
    Wrong,
    /// There were too many failed attempts from its address.
    #[error("there were too many failed attempts to sign in from this address: wait a minute")]
    TooManyAttempts,
    /// `gateway.clients_max` are connected.
    #[error("the gateway has no room for another client")]
    Full,
    /// Nobody can be checked: the users' file cannot be read, or too many others sign in at this moment.
    #[error("the gateway cannot check passwords at this moment: try again later")]
    Unavailable,
    /// The sessions of the gateway's last run would miss what the client publishes.
    #[error("the gateway is still restoring the subscriptions of its last run: try again later")]
    Starting,
}

/// The policy does not allow a user to do something.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the policy does not allow the user `{user}` to {} `{name}`", right.key())]
pub(crate) struct Forbidden {
    pub(crate) user: Arc<str>,
    pub(crate) right: Right,
    /// A name, or a pattern of names.
    pub(crate) name: String,
}
