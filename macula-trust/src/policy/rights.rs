//! The rights and admin levels that a policy can grant.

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
    /// Have durable subscriptions to topics, which also requires [`Subscribe`](Self::Subscribe).
    Durable,
    /// Connect to the TCP services that sites offer, each of which is named `SITE.SERVICE`.
    Connect,
}

impl Right {
    /// Every right within the mesh, which excludes [`Connect`](Self::Connect).
    pub const ALL: [Self; 9] = *Self::KNOWN.first_chunk().expect("later rights are appended");

    /// Every right, in declaration order. Later releases may add more.
    pub const KNOWN: &[Self] = &[
        Self::Publish,
        Self::Subscribe,
        Self::Call,
        Self::Register,
        Self::Elect,
        Self::Lock,
        Self::Log,
        Self::State,
        Self::Durable,
        Self::Connect,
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
            Self::Durable => "durable",
            Self::Connect => "connect",
        }
    }

    /// Returns the key that denies this right in a policy file.
    pub const fn deny_key(self) -> &'static str {
        match self {
            Self::Publish => "deny_publish",
            Self::Subscribe => "deny_subscribe",
            Self::Call => "deny_call",
            Self::Register => "deny_register",
            Self::Elect => "deny_elect",
            Self::Lock => "deny_lock",
            Self::Log => "deny_log",
            Self::State => "deny_state",
            Self::Durable => "deny_durable",
            Self::Connect => "deny_connect",
        }
    }

    /// Returns the right that `key` grants in a policy file.
    pub fn from_key(key: &str) -> Option<Self> {
        Self::KNOWN.iter().copied().find(|right| right.key() == key)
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

    /// Returns the level with this name in a policy file.
    pub fn from_name(word: &str) -> Option<Self> {
        [Self::Viewer, Self::Operator].into_iter().find(|level| level.word() == word)
    }
}

/// The key that grants an [`AdminLevel`] in a policy file.
pub const ADMIN_KEY: &str = "admin";

/// An action to check against a policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request<'a> {
    /// A right to a name, or to every name that a pattern matches.
    To(Right, &'a str),
    /// Access to the admin API.
    Admin(AdminLevel),
}
