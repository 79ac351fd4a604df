//! The credentials that the gateway currently accepts.

use std::sync::Arc;

use macula::config::Anonymous;
use serde::{Deserialize, Serialize};

use super::file::{ANONYMOUS, Table};
use crate::error::Revocation;

/// How a session's client last authenticated. It is stored with the session but never sent to other gateways,
/// which may have different users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Credential {
    Anonymous {
        is_local: bool,
    },
    /// `digest` identifies the line of the users file that the password was checked against.
    Password {
        digest: u64,
    },
    Certificate,
    /// The client authenticated at another gateway or with an earlier version, and its user was in this
    /// gateway's users file.
    Listed,
}

/// A snapshot of the users file and of `gateway.anonymous`, which decides whose stored data is deleted. It still lists
/// the users that a damaged file has lost.
#[derive(Clone, Debug)]
pub struct Access {
    /// `None` if no users file has been read, in which case no user counts as removed.
    pub(super) table: Option<Arc<Table>>,
    /// Whether `gateway.users_file` names the file, and it looks whole. The default file may be in use only because that
    /// key was forgotten, and an empty or partly invalid one may be damaged.
    pub(super) is_complete: bool,
    /// At least `Local` if a listener admits anonymous clients by its own methods.
    pub(super) anonymous: Anonymous,
}

impl Access {
    /// Returns why `credential` is no longer accepted for `user`.
    pub fn revocation(&self, user: &str, credential: Credential) -> Option<Revocation> {
        let digest = match credential {
            Credential::Anonymous { is_local } => {
                return (!self.admits_anonymous(is_local)).then_some(Revocation::AnonymousDisabled);
            }
            Credential::Certificate => return None,
            Credential::Password { digest } => Some(digest),
            Credential::Listed => None,
        };
        let Some(hashed) = self.table.as_ref()?.known(user) else { return Some(Revocation::UserRemoved) };
        digest.is_some_and(|digest| !hashed.includes(digest)).then_some(Revocation::PasswordChanged)
    }

    /// Returns [`Credential::Listed`] if `user` is in the users file.
    pub fn listed(&self, user: &str) -> Option<Credential> {
        self.table.as_ref()?.known(user).map(|_| Credential::Listed)
    }

    /// Returns the users that can sign in without a certificate.
    pub fn users(&self) -> impl Iterator<Item = &str> {
        let listed = self.table.iter().flat_map(|table| table.known_names());
        listed.chain(self.admits_anonymous(true).then_some(ANONYMOUS))
    }

    /// Returns whether a user that is unlisted when the gateway starts has been removed on purpose.
    pub const fn lists_all_users(&self) -> bool {
        self.is_complete
    }

    /// Returns whether `user` is one of [`users`](Self::users).
    pub fn admits(&self, user: &str) -> bool {
        if user == ANONYMOUS { self.admits_anonymous(true) } else { self.listed(user).is_some() }
    }

    /// Returns whether both snapshots come from the same reading of the file and the same setting.
    pub fn is_same(&self, other: &Self) -> bool {
        self.table.as_ref().map(Arc::as_ptr) == other.table.as_ref().map(Arc::as_ptr)
            && self.anonymous == other.anonymous
    }

    fn admits_anonymous(&self, is_local: bool) -> bool {
        self.anonymous == Anonymous::Always || (self.anonymous == Anonymous::Local && is_local)
    }
}
