//! The names of queue groups, and the groups that a message is for.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// Maximum length of a queue group name, in bytes.
pub const GROUP_BYTES_MAX: usize = 64;

/// The name of a queue group. Each message goes to one of the realm's subscriptions in the group, even if
/// their patterns differ.
///
/// ```
/// use macula_pubsub::Group;
///
/// let workers: Group = "workers".parse()?;
/// assert_eq!(workers.as_str(), "workers");
/// assert!("two words".parse::<Group>().is_err());
/// # Ok::<(), macula_pubsub::GroupError>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Group(Arc<str>);

impl Group {
    /// Returns the name as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Group {
    type Err = GroupError;

    fn from_str(group: &str) -> Result<Self, GroupError> {
        if group.is_empty() || group.len() > GROUP_BYTES_MAX {
            return Err(GroupError::Length(group.len()));
        }
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
        match group.chars().find(|c| !allowed(*c)) {
            Some(found) => Err(GroupError::Character { group: group.into(), found }),
            None => Ok(Self(group.into())),
        }
    }
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Group({})", self.0)
    }
}

/// A queue group name is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
    /// The name is empty or too long.
    #[error("a group name must be 1 to {GROUP_BYTES_MAX} bytes long, not {0}")]
    Length(usize),
    /// The name contains an invalid character.
    #[error("`{group}` contains {found:?}: the name of a group is made of A-Z, a-z, 0-9, `_`, `-` and `.`")]
    Character {
        /// The name as given.
        group: String,
        /// The offending character.
        found: char,
    },
}

/// The subscriptions on a node that a copy is addressed to.
///
/// The default addresses every ungrouped subscription and one member of each group. It is used when the
/// publisher knows of no remote group members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Scope {
    /// Whether the publisher chose a node for each queue group. If so, the copy is only for the groups in
    /// `groups`, rather than for every group.
    pub(crate) grouped: bool,
    pub(crate) groups: Vec<Group>,
    /// Whether the copy is only for `groups` and not for ungrouped subscriptions, as after a failover from
    /// another node. Such a copy may arrive out of order.
    pub(crate) handed_over: bool,
    /// Whether the copy is an acknowledged message that bypasses a tree, and so may overtake tree messages.
    pub(crate) apart: bool,
}

impl Scope {
    /// Returns the scope of a single group, or of the ungrouped subscriptions.
    pub(crate) fn only(group: Option<&Group>) -> Self {
        match group {
            None => Self { grouped: true, ..Self::default() },
            Some(group) => Self::handed_over(group.clone()),
        }
    }

    /// Returns the scope of a copy that failed over from another node.
    pub(crate) fn handed_over(group: Group) -> Self {
        Self { grouped: true, groups: vec![group], handed_over: true, apart: false }
    }

    /// Returns whether the scope includes `group`, where `None` means the ungrouped subscriptions.
    pub(crate) fn includes(&self, group: Option<&Group>) -> bool {
        match group {
            None => !self.handed_over,
            Some(group) => !self.grouped || self.groups.contains(group),
        }
    }
}

/// Maximum number of queue groups that one frame addresses. A node that is chosen for more gets several frames.
pub const GROUPS_MAX: usize = 64;
