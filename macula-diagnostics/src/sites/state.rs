//! Whether a site is a member, and whether it answers.

use std::fmt;

/// The state of a node in the list of sites.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum SiteState {
    /// The node is a member.
    Alive,
    /// The node has stopped answering, and has not been declared dead yet.
    Suspect,
    /// The node has been declared dead, or has not appeared since this node started.
    Missing,
    /// The node was stopped in order, or has left the mesh.
    Left,
    /// The node's certificate is revoked, but it has not been retired.
    Revoked,
}

impl SiteState {
    /// Returns the state in lower case, such as `missing`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Missing => "missing",
            Self::Left => "left",
            Self::Revoked => "revoked",
        }
    }

    /// Returns whether the state is `Alive` or `Suspect`.
    pub const fn is_present(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }
}

impl fmt::Display for SiteState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The reason why a live site has not reported its status.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SiteQueryError {
    /// The site's policy does not give this node the right `admin`, or its `admin.remote` is `off`.
    #[error(
        "its policy does not give this node the right `admin = \"viewer\"`, or its `admin.remote` is `off`"
    )]
    Forbidden,
    /// The site runs a release without this query.
    #[error("its release is too old to report its status")]
    Unsupported,
    /// The site is at its limit of queries per second.
    #[error("it is busy with other queries")]
    Busy,
    /// The site could not be reached, or did not answer in time.
    #[error("it did not answer")]
    NoAnswer,
}
