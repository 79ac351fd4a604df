//! The reasons why a stored message is dropped.

/// Reason for dropping a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DropReason {
    /// A backlog or the log was full.
    Full,
    /// The disk failed.
    Disk,
    /// The subscription had expired.
    Expired,
    /// The subscription or its backlog was deleted.
    Deleted,
    /// The policy denies the topic to the publisher or to the subscriber.
    Forbidden,
    /// The publishing node dropped or lost it, or the subscribing node's disk was restored.
    Missed,
    /// The destination does not accept it: it is too large, or a link no longer lists its topic.
    Rejected,
}

impl DropReason {
    const ALL: [Self; 7] =
        [Self::Full, Self::Disk, Self::Expired, Self::Deleted, Self::Forbidden, Self::Missed, Self::Rejected];

    /// Returns the word for this reason in metrics, in the API and on disk.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Full => "full",
            Self::Disk => "disk",
            Self::Expired => "expired",
            Self::Deleted => "deleted",
            Self::Forbidden => "forbidden",
            Self::Missed => "missed",
            Self::Rejected => "rejected",
        }
    }

    /// Returns a clause that completes "messages were lost because".
    pub const fn explanation(self) -> &'static str {
        match self {
            Self::Full => "the backlog was full",
            Self::Disk => "the disk failed",
            Self::Expired => "they or their subscription expired",
            Self::Deleted => "the backlog was deleted",
            Self::Forbidden => "the policy denies their topics",
            Self::Missed => "their publisher dropped or lost them, or this node's disk was restored",
            Self::Rejected => "their destination does not accept their topics or sizes",
        }
    }

    pub(crate) fn from_word(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.as_str() == word)
    }
}
