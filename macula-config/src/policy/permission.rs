//! Validated actions to check against a policy.

use std::fmt;
use std::str::FromStr;

use macula_proto::spelling::{canonical, readable};
use macula_pubsub::{Pattern, PatternError};
use macula_trust::policy::{ADMIN_KEY, AdminLevel, Request, Right};

use crate::hint::nearest;

/// An action to check against a policy.
///
/// ```
/// use macula_config::policy::Permission;
///
/// let permission = Permission::new("publish", "home.kitchen")?;
/// assert_eq!(permission.to_string(), "publish `home.kitchen`");
/// let error = Permission::new("pubish", "home.kitchen").unwrap_err();
/// assert!(error.to_string().ends_with("did you mean `publish`?"));
/// # Ok::<(), macula_config::policy::PermissionError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Permission {
    /// A right to a name, or to every name that a pattern matches.
    To(Right, Pattern),
    /// Access to the admin API.
    Admin(AdminLevel),
}

/// An error from [`Permission::new`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PermissionError {
    /// The right is unknown.
    #[error("there is no right to `{word}`{}", suggestion(word))]
    Right {
        /// The text that was given.
        word: String,
    },
    /// The name or pattern is invalid.
    #[error(transparent)]
    Pattern(#[from] PatternError),
    /// The admin level is unknown.
    #[error("`{0}` is not an admin level: use `viewer` or `operator`")]
    Level(String),
}

fn suggestion(word: &str) -> String {
    let words = Right::KNOWN.iter().copied().map(Right::key).chain([ADMIN_KEY]);
    match nearest(word, words.clone()) {
        Some(near) => format!("; did you mean `{near}`?"),
        None => format!(": it is one of {}", words.collect::<Vec<_>>().join(", ")),
    }
}

impl Permission {
    /// Parses a permission. `right` is a key of the policy file, and `object` is a name or pattern in any
    /// spelling or, for `admin`, a level.
    ///
    /// # Errors
    /// Returns a [`PermissionError`] that suggests a correction.
    pub fn new(right: &str, object: &str) -> Result<Self, PermissionError> {
        if right == ADMIN_KEY {
            let level = AdminLevel::from_name(object).map(Self::Admin);
            return level.ok_or_else(|| PermissionError::Level(object.into()));
        }
        let right = Right::from_key(right).ok_or_else(|| PermissionError::Right { word: right.into() })?;
        Ok(Self::To(right, Pattern::from_str(&canonical(object))?))
    }

    /// Returns the corresponding request for the policy engine.
    #[doc(hidden)]
    pub fn as_request(&self) -> Request<'_> {
        match self {
            Self::To(right, names) => Request::To(*right, names.as_str()),
            Self::Admin(level) => Request::Admin(*level),
        }
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::To(right, names) => write!(f, "{} `{}`", right.key(), readable(names.as_str())),
            Self::Admin(level) => write!(f, "{ADMIN_KEY} `{}`", level.word()),
        }
    }
}
