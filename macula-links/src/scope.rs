//! The topics and procedures that a link forwards, and the limits of its queue.

use macula::pubsub::Pattern;
use macula::pubsub::durable::WhenFull;

use crate::calls::Procedures;

/// Maximum number of patterns or procedures in each list of a link.
pub(crate) const NAMES_MAX: usize = 256;

/// The topics and procedures that cross a link, seen from one end.
#[derive(Clone, Debug, Default)]
pub(crate) struct LinkScope {
    /// Patterns of the local topics to send.
    pub(crate) sent: Vec<Pattern>,
    /// The patterns of the messages that are queued, unless all are.
    pub(crate) queued: Option<Vec<Pattern>>,
    /// Patterns of the remote topics to receive.
    pub(crate) received: Vec<Pattern>,
    /// Prefix added to received topics.
    pub(crate) prefix_here: String,
    /// Prefix added to sent topics.
    pub(crate) prefix_there: String,
    pub(crate) procedures: Procedures,
    /// The limit and the policy of this end's queue on disk.
    pub(crate) queue: QueueLimits,
}

impl LinkScope {
    pub(crate) fn queued(&self) -> &[Pattern] {
        self.queued.as_ref().unwrap_or(&self.sent)
    }

    /// Returns whether either side adds a prefix. If so, a message that makes a round trip returns on a
    /// different topic.
    pub(crate) const fn has_prefix(&self) -> bool {
        !self.prefix_here.is_empty() || !self.prefix_there.is_empty()
    }
}

/// The settings of a link's or a bridge's queue that override the node's `[durable]` section.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct QueueLimits {
    pub(crate) bytes_max: Option<u64>,
    pub(crate) when_full: Option<WhenFull>,
    pub(crate) is_acknowledged_only: bool,
}
