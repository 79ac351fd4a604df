//! The versions of the replicated state machine.

use std::fmt;

/// The version of the rules by which a group applies commands.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct GroupVersion(pub u32);

impl GroupVersion {
    /// The version of a new group.
    pub const FIRST: Self = Self(1);

    /// The version that adds unlimited logs, exact entry limits, ages that ignore clock jumps, and fenced
    /// appends.
    pub const SECOND: Self = Self(2);

    /// The version that adds captures and consumers.
    pub const THIRD: Self = Self(3);

    /// The version that adds logs whose size limit is shared by site.
    pub const FOURTH: Self = Self(4);

    /// The newest version that this release supports.
    pub const NEWEST: Self = Self::FOURTH;
}

impl Default for GroupVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for GroupVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}
