//! Limits on the replicated objects. They affect the results of commands, so all voters must use the same
//! values.

use std::fmt;
use std::time::Duration;

/// Minimum time to live of a session.
pub const TTL_MIN: Duration = Duration::from_millis(100);

/// Maximum time to live of a session. Grants pause for this long after a recovery.
pub const TTL_MAX: Duration = Duration::from_secs(60);

/// Maximum size of a candidate's value, in bytes.
pub const VALUE_BYTES_MAX: usize = 1024;

/// Maximum number of entries in one append.
pub const APPEND_ENTRIES_MAX: usize = 1024;

/// Maximum total size of one append, in bytes. Leaves room for headers within one mesh frame.
pub const APPEND_BYTES_MAX: usize = 1024 * 1024 - 64 * 1024;

/// Maximum number of sessions in one [`Command::Expire`](super::Command::Expire).
pub const EXPIRE_MAX: usize = 4096;

/// Maximum number of operator-removed nodes that the group remembers. The oldest is forgotten first.
pub const DISMISSED_MAX: usize = 256;

/// Maximum number of consumers in the group.
pub const CONSUMERS_MAX: usize = 1_000;

/// Maximum number of consumers of one log.
pub const CONSUMERS_OF_LOG_MAX: usize = 64;

/// Maximum number of entries per consumer that have been handed out but not finished. At the limit, workers
/// receive only redeliveries.
pub const OPEN_ENTRIES_MAX: usize = 1_024;

macro_rules! bounded {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $text:literal;)*) => {
        /// Identifies a limit.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[non_exhaustive]
        #[repr(u32)]
        pub enum Bounded {
            $($(#[$doc])* $name = $number,)*
        }

        impl Bounded {
            pub(crate) const fn to_wire(self) -> u32 {
                self as u32
            }

            pub(crate) fn from_wire(number: u32) -> Option<Self> {
                [$(Self::$name),*].into_iter().find(|bounded| bounded.to_wire() == number)
            }
        }

        impl fmt::Display for Bounded {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self { $(Self::$name => $text,)* })
            }
        }
    };
}

bounded! {
    /// Sessions in the group.
    Sessions = 1, "sessions in the realm";
    /// Sessions per node.
    SessionsOfNode = 2, "sessions of this node";
    /// Candidacies and lock requests in the group.
    Places = 3, "candidates and requests for locks in the realm";
    /// Candidacies and lock requests per node.
    PlacesOfNode = 4, "candidates and requests for locks of this node";
    /// Candidates per election.
    Candidates = 5, "candidates in this election";
    /// Holders and waiters per lock.
    Waiters = 6, "holders of this lock and waiters for it";
    /// Size of one candidate's value.
    ValueBytes = 7, "bytes in a candidate's value";
    /// Total size of one node's candidate values.
    ValueBytesOfNode = 8, "bytes in the values of this node's candidates";
    /// Logs in the group.
    Logs = 9, "logs in the realm";
    /// Logs created per node.
    LogsOfNode = 10, "logs of this node";
    /// Entries per append.
    AppendEntries = 11, "entries in one append";
    /// Bytes per append.
    AppendBytes = 12, "bytes in one append";
    /// Sum of the byte limits of all logs.
    RetainedBytes = 13, "bytes kept by the logs of the realm";
    /// Entry limit of one log.
    RetainedEntries = 14, "entries kept by one log";
    /// Sessions per expiry command.
    Expired = 15, "sessions in one command";
    /// Total size of all candidate values.
    ValueBytesOfAll = 16, "bytes in the values of all candidates of the realm";
    /// Consumers in the group.
    Consumers = 17, "consumers in the realm";
    /// Consumers per log.
    ConsumersOfLog = 18, "consumers of this log";
    /// Entries per acknowledgement.
    Handouts = 19, "entries in one acknowledgement";
    /// Size of a capture's pattern.
    PatternBytes = 20, "bytes in a capture's pattern";
}

/// Limits on the number and size of objects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Maximum number of sessions.
    pub sessions: usize,
    /// Maximum number of sessions per node.
    pub sessions_of_node: usize,
    /// Maximum number of candidacies and lock requests.
    pub places: usize,
    /// Maximum number of candidacies and lock requests per node.
    pub places_of_node: usize,
    /// Maximum number of candidates per election.
    pub candidates: usize,
    /// Maximum number of holders and waiters per lock.
    pub waiters: usize,
    /// Maximum total size of all candidate values, in bytes.
    pub value_bytes: usize,
    /// Maximum total size of one node's candidate values, in bytes.
    pub value_bytes_of_node: usize,
    /// Maximum number of logs.
    pub logs: usize,
    /// Maximum number of logs created per node.
    pub logs_of_node: usize,
    /// Maximum number of writers tracked per log.
    pub writers: usize,
    /// Maximum number of writers that a log tracks for one node.
    pub writers_of_node: usize,
    /// Maximum sum of the byte limits of all logs.
    pub retained_bytes: u64,
    /// Largest entry limit that a log's retention policy may set.
    pub retained_entries: u64,
}

impl Limits {
    /// The limits that all groups use.
    ///
    /// The worst case is about 160 MB of memory: 200,000 candidacies and lock requests at 250 bytes plus
    /// their values, 20,000 sessions at 300 bytes, and 1,000 logs with 256 writers at 150 bytes each.
    pub const ALL: Self = Self {
        sessions: 20_000,
        sessions_of_node: 1_024,
        places: 200_000,
        places_of_node: 50_000,
        candidates: 10_000,
        waiters: 10_000,
        value_bytes: 64 * 1024 * 1024,
        value_bytes_of_node: 8 * 1024 * 1024,
        logs: 1_000,
        logs_of_node: 200,
        writers: 256,
        writers_of_node: 64,
        retained_bytes: 64 * 1024 * 1024 * 1024,
        retained_entries: 100_000_000,
    };
}

/// Converts to whole milliseconds, the unit of all encoded durations.
pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
