//! The limits of the backlogs, the log and the disk: which reader is refused, and whose oldest messages make room.

/// Maximum space that the log leaves free on its disk, for other stores and for recording acknowledgements.
pub(super) const DISK_MARGIN_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Backlog size that each reader is allowed even when the log is full, so that offline subscribers cannot
/// starve online ones.
pub(super) const RESERVED_BYTES: u64 = 64 * 1024;

/// The reason why a reader cannot queue a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The reader's backlog is at its limit.
    Backlog,
    /// The log is at its limit.
    Log,
    /// The log is at its limit, and the reader would drop its oldest messages, but that frees nothing because refusing
    /// readers need them too. It drops the new message instead, and the publisher is not refused.
    Displaced,
    /// The disk has failed, is full or cannot keep up.
    Disk(String),
}

/// The disk space for the log, as last measured.
pub(super) struct Space {
    /// The size of the log plus the free space on its disk, at the last check.
    pub(super) available_bytes: u64,
    /// The free space on the disk that holds the captured logs, as last reported.
    pub(super) capture_free_bytes: u64,
    pub(super) wants_check: bool,
    /// Whether dropping oldest messages would shrink the log. Updated with each log file and each tick.
    pub(super) can_shrink: bool,
    /// The size of the log file that was closed last, until as much has been dropped to make room.
    pub(super) closed_bytes: Option<u64>,
    /// The number of bytes that had been written when a full disk last caused messages to be dropped.
    pub(super) shrunk_at: Option<u64>,
}

impl Default for Space {
    fn default() -> Self {
        Self {
            available_bytes: u64::MAX,
            capture_free_bytes: u64::MAX,
            wants_check: false,
            can_shrink: true,
            closed_bytes: None,
            shrunk_at: None,
        }
    }
}

impl Space {
    /// Returns the size of the log at which its disk counts as full.
    pub(super) fn bytes_max(&self) -> u64 {
        (self.available_bytes - (self.available_bytes / 4).min(DISK_MARGIN_BYTES_MAX)).max(RESERVED_BYTES)
    }
}
