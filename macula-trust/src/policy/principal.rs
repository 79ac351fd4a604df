//! The nodes, users and roles that a policy applies to.

use std::fmt;
use std::str::FromStr;

use macula_proto::NodeId;

/// Maximum length of a role name, which is the limit in certificates.
const ROLE_BYTES_MAX: usize = 63;

/// Maximum length of a user name.
const USER_BYTES_MAX: usize = 255;

/// A subject of access control, written as `node:ID`, `user:NAME` or `role:NAME`.
///
/// ```
/// use macula_trust::policy::Principal;
///
/// let anna: Principal = "user:anna@example.com".parse()?;
/// assert_eq!(anna, Principal::User("anna@example.com".into()));
/// assert_eq!(anna.to_string(), "user:anna@example.com");
/// assert!("node:kitchen".parse::<Principal>().is_err(), "nodes are identified by id");
/// # Ok::<(), macula_trust::policy::PrincipalError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Principal {
    /// A node, authenticated by its key.
    Node(NodeId),
    /// A gateway client or token owner, authenticated by the node that it connects to.
    User(String),
    /// Any principal with this role.
    Role(String),
    /// One MQTT client of a user. It has the user's rights, and a value for the placeholder `{client}`.
    Client {
        /// The user's name.
        user: String,
        /// The MQTT client identifier.
        id: String,
    },
}

/// An error from parsing a [`Principal`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PrincipalError {
    /// The text does not start with `node:`, `user:` or `role:`.
    #[error("`{0}` is not a principal: write node:ID, user:NAME or role:NAME")]
    Kind(String),
    /// The node id is invalid. Node names are not accepted.
    #[error(
        "`{0}` is not the id of a node: an id has 52 characters, as printed by `macula_ctl members -o json`. Node names are not authenticated"
    )]
    Node(String),
    /// The user name is empty, too long or contains a control character.
    #[error("`{}` is not a user: a name must have 1 to {USER_BYTES_MAX} bytes and no control characters", .0.escape_debug())]
    User(String),
    /// The role name is empty, too long or contains an invalid character.
    #[error(
        "`{}` is not a role: a name must have 1 to {ROLE_BYTES_MAX} characters of A-Z, a-z, 0-9, `.`, `_` and `-`",
        .0.escape_debug()
    )]
    Role(String),
}

impl Principal {
    /// Returns this user's client with the identifier `id`, or `None` if the principal is a node or a role.
    pub fn with_client(self, id: &str) -> Option<Self> {
        match self {
            Self::User(user) | Self::Client { user, .. } => Some(Self::Client { user, id: id.into() }),
            Self::Node(_) | Self::Role(_) => None,
        }
    }

    pub(super) fn node(id: &str) -> Result<Self, PrincipalError> {
        id.parse().map(Self::Node).map_err(|_| PrincipalError::Node(id.into()))
    }

    pub(super) fn user(name: &str) -> Result<Self, PrincipalError> {
        let is_one = (1..=USER_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control);
        if is_one { Ok(Self::User(name.into())) } else { Err(PrincipalError::User(name.into())) }
    }

    pub(super) fn role(name: &str) -> Result<Self, PrincipalError> {
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        let is_one = (1..=ROLE_BYTES_MAX).contains(&name.len()) && name.chars().all(allowed);
        if is_one { Ok(Self::Role(name.into())) } else { Err(PrincipalError::Role(name.into())) }
    }
}

impl FromStr for Principal {
    type Err = PrincipalError;

    fn from_str(text: &str) -> Result<Self, PrincipalError> {
        match text.split_once(':') {
            Some(("node", id)) => Self::node(id),
            Some(("user", name)) => Self::user(name),
            Some(("role", name)) => Self::role(name),
            _ => Err(PrincipalError::Kind(text.into())),
        }
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => write!(f, "node:{id}"),
            Self::User(name) => write!(f, "user:{name}"),
            Self::Role(name) => write!(f, "role:{name}"),
            Self::Client { user, id } => write!(f, "user:{user} (client {})", id.escape_debug()),
        }
    }
}
