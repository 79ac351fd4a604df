//! The rights and admin levels that a policy can grant.

use std::fmt;
use std::str::FromStr;

use macula_pubsub::{Pattern, PatternError};

use crate::config::nearest;

/// A right that a policy grants for patterns of names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Right {
    /// Publish to topics and clear their retained values.
    Publish,
    /// Subscribe to topics and read their retained values.
    Subscribe,
    /// Call procedures.
    Call,
    /// Register procedures.
    Register,
    /// Campaign in elections.
    Elect,
    /// Acquire locks.
    Lock,
    /// Append to, read and delete logs.
    Log,
    /// Read and change shared state.
    State,
}

impl Right {
    /// Every right, in declaration order.
    pub const ALL: [Self; 8] = [
        Self::Publish,
        Self::Subscribe,
        Self::Call,
        Self::Register,
        Self::Elect,
        Self::Lock,
        Self::Log,
        Self::State,
    ];

    /// Returns the key that grants this right in a policy file.
    pub const fn key(self) -> &'static str {
        match self {
            Self::Publish => "publish",
            Self::Subscribe => "subscribe",
            Self::Call => "call",
            Self::Register => "register",
            Self::Elect => "elect",
            Self::Lock => "lock",
            Self::Log => "log",
            Self::State => "state",
        }
    }

    pub(super) fn of_key(key: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|right| right.key() == key)
    }
}

/// A level of access to a node's admin API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum AdminLevel {
    /// Read-only access.
    Viewer,
    /// Full access.
    Operator,
}

impl AdminLevel {
    /// Returns the level's name in a policy file.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
        }
    }

    pub(super) fn of_word(word: &str) -> Option<Self> {
        [Self::Viewer, Self::Operator].into_iter().find(|level| level.word() == word)
    }
}

/// The key that grants an [`AdminLevel`] in a policy file.
pub(super) const ADMIN: &str = "admin";

/// An action to check against a policy.
///
/// ```
/// use macula::authorization::Permission;
///
/// let permission = Permission::new("publish", "home.kitchen")?;
/// assert_eq!(permission.to_string(), "publish `home.kitchen`");
/// let error = Permission::new("pubish", "home.kitchen").unwrap_err();
/// assert!(error.to_string().ends_with("did you mean `publish`?"));
/// # Ok::<(), macula::authorization::PermissionError>(())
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
    #[error("there is no right to `{word}`{}", meant(word))]
    Right {
        /// The text that was given.
        word: String,
    },
    /// The name or pattern is invalid.
    #[error("{0}")]
    Pattern(#[from] PatternError),
    /// The admin level is unknown.
    #[error("`{0}` is not an admin level: use `viewer` or `operator`")]
    Level(String),
}

fn meant(word: &str) -> String {
    let words = Right::ALL.map(Right::key).into_iter().chain([ADMIN]);
    match nearest(word, words.clone()) {
        Some(near) => format!("; did you mean `{near}`?"),
        None => format!(": it is one of {}", words.collect::<Vec<_>>().join(", ")),
    }
}

impl Permission {
    /// Parses a permission. `right` is a key of the policy file, and `object` is a name, a pattern or, for
    /// `admin`, a level.
    ///
    /// # Errors
    /// Returns a [`PermissionError`] that suggests a correction.
    pub fn new(right: &str, object: &str) -> Result<Self, PermissionError> {
        if right == ADMIN {
            let level = AdminLevel::of_word(object).map(Self::Admin);
            return level.ok_or_else(|| PermissionError::Level(object.into()));
        }
        let right = Right::of_key(right).ok_or_else(|| PermissionError::Right { word: right.into() })?;
        Ok(Self::To(right, Pattern::from_str(object)?))
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::To(right, names) => write!(f, "{} `{names}`", right.key()),
            Self::Admin(level) => write!(f, "{ADMIN} `{}`", level.word()),
        }
    }
}
