//! Members, their states and their tags.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use macula_proto::{Contact, NETWORK_TAG, NetworkInfo, NodeId, Timestamp};

/// Maximum total size of a member's tag keys and values, in bytes.
pub const TAGS_BYTES_MAX: usize = 512;

/// Maximum number of tags per member.
pub const TAGS_MAX: usize = 32;

/// Key-value metadata that a member publishes, such as its zone or role.
pub type Tags = BTreeMap<String, String>;

/// Version number of a member's statements. The highest wins, and only the member itself can raise it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Incarnation(pub u64);

impl Incarnation {
    pub(crate) const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// The state of a member, as this node sees it.
///
/// ```text
///                 no answer, or accusation           not refuted in time
///   ┌──────▶ Alive ───────────────────▶ Suspect ─────────────────────────▶ Dead
///   │          │ ◀─────────────────────── │                                │
///   │          │   higher incarnation     │                                │ remembered for a while,
///   │          └──────────┬───────────────┘                                │ then forgotten
///   │                     ▼ it leaves                                      │
///   │                   Left                                               │
///   └─────────────────────┴──────── higher incarnation ────────────────────┘
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum MemberState {
    /// The member is considered reachable.
    Alive = 0,
    /// The member failed a probe but can still refute the suspicion.
    Suspect = 1,
    /// The member did not refute a suspicion in time. It is omitted from snapshots.
    Dead = 2,
    /// The member left the mesh gracefully. It is omitted from snapshots.
    Left = 3,
}

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Dead => "dead",
            Self::Left => "left",
        })
    }
}

impl MemberState {
    /// Returns whether the state is `Alive` or `Suspect`.
    pub const fn is_present(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }

    pub(crate) const fn from_wire(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::Alive),
            1 => Some(Self::Suspect),
            2 => Some(Self::Dead),
            3 => Some(Self::Left),
            _ => None,
        }
    }
}

/// An entry in this node's member list. Clones share the contact and tags.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// The member's id and addresses.
    pub contact: Arc<Contact>,
    /// The member's state as seen by this node.
    pub state: MemberState,
    /// The member's highest known incarnation.
    pub incarnation: Incarnation,
    /// The member's published tags.
    pub tags: Arc<Tags>,
    /// Random identifier of the member's process, which changes on every restart.
    pub instance: u64,
    /// Local time at which this instance entered `state`, with a resolution of 100 ms.
    pub since: Timestamp,
}

impl Member {
    /// Returns the member's id.
    pub fn id(&self) -> NodeId {
        self.contact.id
    }

    /// Returns the member's reachability, site and relays, or `None` if it runs a release without relays.
    pub fn network(&self) -> Option<NetworkInfo> {
        self.tags.get(NETWORK_TAG).map(|value| NetworkInfo::from_tag(value))
    }
}

/// An error for tags that exceed the limits.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TagsError {
    /// The total size exceeds [`TAGS_BYTES_MAX`].
    #[error("tags are too long: {0} bytes of keys and values (maximum {TAGS_BYTES_MAX})")]
    Bytes(usize),
    /// The number of tags exceeds [`TAGS_MAX`].
    #[error("too many tags: {0} (maximum {TAGS_MAX})")]
    Count(usize),
}

/// Checks tags against the limits.
pub(crate) fn check_tags(tags: &Tags) -> Result<(), TagsError> {
    let bytes: usize = tags.iter().map(|(key, value)| key.len() + value.len()).sum();
    if bytes > TAGS_BYTES_MAX {
        return Err(TagsError::Bytes(bytes));
    }
    if tags.len() > TAGS_MAX {
        return Err(TagsError::Count(tags.len()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_limits_are_enforced() {
        let tags = |bytes: usize| Tags::from([("k".into(), "v".repeat(bytes - 1))]);
        assert_eq!(check_tags(&tags(512)), Ok(()));
        assert_eq!(check_tags(&tags(513)), Err(TagsError::Bytes(513)));
        let many = (0..33).map(|i| (i.to_string(), String::new())).collect();
        assert_eq!(check_tags(&many), Err(TagsError::Count(33)));
    }
}
