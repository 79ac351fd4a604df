//! Durable storage for the Raft log, vote and snapshot of each group.
//!
//! ```text
//!   Raft log, vote ───┐                       ┌── RedbStore    on disk, one writer thread for all groups
//!   snapshot ─────────┼─▶ Batch ─▶ LogStore ──┤
//!   application logs ─┘                       └── MemoryStore  for tests, simulates power loss
//! ```
//!
//! All writes are submitted as [`Batch`]es, which take effect in submission order across all groups. A batch
//! may not be readable until it is durable, so a caller that needs the data earlier must cache it.
//!
//! This crate must not know what the stored bytes mean, except for the topics by which it groups a shared log's entries.
//! `macula-consensus` re-exports its types.

#![warn(missing_debug_implementations)]

mod blocks;
mod catch_panic;
mod clock;
mod file;
mod file_watch;
mod frame;
#[cfg(feature = "testing")]
pub mod fuzzing;
#[cfg(feature = "testing")]
mod inline;
mod journal;
mod location;
mod memory;
mod memtable;
mod metrics;
mod opened;
mod options;
#[doc(hidden)]
pub mod position;
mod queue;
mod record;
mod redb;
mod region;
mod replacement;
mod reserve;
mod runs;
#[doc(hidden)]
pub mod shares;
mod staleness;
mod stamp;
mod tables;
#[doc(hidden)]
pub mod time_index;
mod upkeep;
mod usage;
mod writer;

use std::fmt;
use std::future::Future;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

#[doc(hidden)]
pub use self::blocks::{Block, PackedLog};
pub use self::memory::{MemoryFaults, MemoryStore};
pub use self::metrics::StoreMetrics;
pub use self::redb::RedbStore;
pub use self::stamp::mark_restored;
pub use self::usage::SiteShare;
#[doc(hidden)]
pub use self::usage::{Eviction, Measurement};
use macula_storage::{FREE_SPACE_HINT, is_out_of_space};
pub use options::StoreOptions;

/// Globally unique id of a Raft group, chosen at random by the node that founds it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub u128);

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Key of a value that is stored once per group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Slot {
    /// This node's vote (Raft §5.2).
    Vote = 0,
    /// The last log entry known to be committed.
    Committed = 1,
    /// The last log entry that was purged because the snapshot covers it.
    Purged = 2,
    /// Snapshot of the replicated objects as of some log entry.
    Image = 3,
    /// This node's membership record for the group.
    Part = 4,
}

/// A single change to a group's stored data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Replaces the value of a slot.
    Set(Slot, Bytes),
    /// Appends an entry to the Raft log at the given index.
    Append(u64, Bytes),
    /// Removes the Raft log entries from the given index on.
    Truncate(u64),
    /// Removes the Raft log entries up to and including the given index.
    Purge(u64),
    /// Stores an entry of an application log.
    LogPut {
        /// Id of the log.
        log: u128,
        /// Offset of the entry in the log.
        offset: u64,
        /// Content of the entry.
        entry: Bytes,
    },
    /// Removes the entries of an application log below an offset. `u64::MAX` removes the whole log.
    LogTrim {
        /// Id of the log.
        log: u128,
        /// First offset to retain.
        below: u64,
    },
    /// Removes all data of the group.
    Forget,
}

impl Write {
    const fn changes_rules(&self) -> bool {
        matches!(self, Self::LogPut { log, .. } if memtable::is_rules_log(*log))
    }

    fn bytes(&self) -> usize {
        const OVERHEAD: usize = 64;
        OVERHEAD
            + match self {
                Self::Set(_, bytes) | Self::Append(_, bytes) | Self::LogPut { entry: bytes, .. } => {
                    bytes.len()
                }
                Self::Truncate(_) | Self::Purge(_) | Self::LogTrim { .. } | Self::Forget => 0,
            }
    }
}

/// Callback that is invoked once, when a batch has become durable or has failed.
///
/// It may run on any thread, and must neither block nor call into the store.
pub type Done = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

/// Changes to one group that are applied atomically.
pub struct Batch {
    /// The group that the changes belong to.
    pub group: GroupId,
    /// The changes, in the order in which they are applied.
    pub writes: Vec<Write>,
    /// Whether to sync the batch as soon as possible. Otherwise it is written with a later batch, or within
    /// two seconds.
    pub urgent: bool,
    /// Called when this batch and all earlier ones are durable.
    pub done: Option<Done>,
}

impl Batch {
    /// Estimates the memory that the batch occupies while it is queued.
    fn bytes(&self) -> usize {
        self.writes.iter().map(Write::bytes).sum()
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { group, writes, urgent, .. } = self;
        write!(f, "Batch {{ {group}, {} writes, urgent: {urgent} }}", writes.len())
    }
}

/// An error from reading or writing a [`LogStore`].
///
/// After a write returns [`Failed`](Self::Failed), the store rejects further writes, because the state of a
/// file is undefined after a failed fsync. Each group must then stop and [restart](LogStore::begin) from the
/// data on disk.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// A file cannot be opened, for example because it is unreadable or locked by another process.
    #[error("{path} cannot be opened: {cause}{}", full_disk_hint(.cause))]
    Open {
        /// Path of the file.
        path: String,
        /// The underlying error.
        cause: String,
    },
    /// A read or write failed.
    #[error("the store failed: {}{}", .0, full_disk_hint(.0))]
    Failed(Arc<str>),
    /// Stored data is corrupt or missing.
    #[error("the store is damaged: {0}")]
    Damaged(Arc<str>),
    /// One of the store's files was deleted or replaced while it was open.
    #[error(
        "{path} was deleted, moved or replaced while the node was running. Restart the node: until then it \
        cannot store data or vote in any group"
    )]
    Displaced {
        /// Path of the file.
        path: String,
    },
    /// The stored data may lack acknowledged writes. See [`LogStore::doubt`].
    #[error("{0}")]
    Doubted(Arc<str>),
    /// The stored data is permanently unreadable. The message gives the cause and how to recover.
    #[error("{0}")]
    Lost(Arc<str>),
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
}

impl StoreError {
    /// Returns whether the error was caused by a full disk.
    pub fn is_full(&self) -> bool {
        match self {
            Self::Open { cause, .. } => !full_disk_hint(cause).is_empty(),
            Self::Failed(cause) => !full_disk_hint(cause).is_empty(),
            Self::Damaged(_) | Self::Displaced { .. } | Self::Doubted(_) | Self::Lost(_) | Self::Closed => {
                false
            }
        }
    }

    /// Returns whether stored data appears to be permanently damaged or lost. A full disk or missing
    /// permissions do not count.
    #[doc(hidden)]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Damaged(_) => true,
            Self::Open { cause, .. } => replacement::indicates_damage(cause),
            Self::Failed(cause) => replacement::indicates_damage(cause),
            Self::Displaced { .. } | Self::Doubted(_) | Self::Lost(_) | Self::Closed => false,
        }
    }
}

/// Returns a hint to append to `cause` if it reports a full disk, and an empty string otherwise.
fn full_disk_hint(cause: &str) -> &'static str {
    let code = cause.split_once("(os error ").and_then(|(_, code)| code.split_once(')'));
    let error = code.and_then(|(code, _)| code.parse().ok()).map(std::io::Error::from_raw_os_error);
    if error.is_some_and(|error| is_out_of_space(&error)) { FREE_SPACE_HINT } else { "" }
}

impl From<StoreError> for std::io::Error {
    fn from(error: StoreError) -> Self {
        Self::other(error)
    }
}

/// Result of reading a range of log entries, each paired with its index.
pub type Entries = Result<Vec<(u64, Bytes)>, StoreError>;

/// The callback of [`LogStore::with_packed`].
#[doc(hidden)]
pub type PackedReader<'a> = &'a mut dyn FnMut(&PackedLog) -> Result<(), StoreError>;

/// Persistent storage for Raft groups.
///
/// # Guarantees
/// - Once a batch's [`done`](Batch::done) callback reports success, the batch survives a crash or power loss.
/// - Each batch is atomic, and the batches that survive are a prefix of those submitted.
/// - Reading a value that was corrupted on disk returns an error, never a different value.
pub trait LogStore: Send + Sync + 'static {
    /// Starts or restarts a group from its stored data.
    ///
    /// The caller guarantees that no running task of the group relies on earlier writes. If the store has
    /// failed, this may reopen it. Other groups are then rejected until they also call `begin`, because
    /// batches that they submitted may have been lost.
    ///
    /// # Errors
    /// [`StoreError::Open`] if the cause of the failure persists.
    fn begin(&self, group: GroupId) -> Result<(), StoreError>;

    /// Returns the error that stops the store from accepting writes until a group calls
    /// [`begin`](Self::begin).
    ///
    /// This lets an idle member notice a failure without writing.
    fn failure(&self) -> Option<StoreError> {
        None
    }

    /// Returns the reason to suspect that a group's data is stale, for example because it was restored from a
    /// backup.
    ///
    /// A member that votes with stale data could lose entries that it has acknowledged.
    fn doubt(&self, _group: GroupId) -> Option<Arc<str>> {
        None
    }

    /// Returns whether members should check their stored state against their peers. Only tests that inject a
    /// bug return `false`.
    fn is_questioned(&self) -> bool {
        true
    }

    /// Records that a group's data is up to date, which clears its [`doubt`](Self::doubt).
    ///
    /// # Errors
    /// [`StoreError::Failed`] if the change cannot be written.
    fn trust(&self, _group: GroupId) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns the path of the main file, for messages to operators. It is a prefix of the paths of all the
    /// store's files.
    fn path(&self) -> Option<&Path> {
        None
    }

    /// Returns the corruption that a read of this group has found, if any. The remaining data may be intact.
    fn damage(&self, _group: GroupId) -> Option<StoreError> {
        None
    }

    /// Replaces the store with a new one that contains only the given [`Slot::Part`] records.
    ///
    /// This is for a member whose data is unreadable and whose group has continued without it. The old files
    /// are renamed, never deleted. Returns their new location.
    ///
    /// # Errors
    /// [`StoreError::Lost`] if files from an earlier replacement are in the way, in which case nothing has
    /// changed. Other errors can be retried.
    fn replace(&self, _parts: Vec<(GroupId, Bytes)>) -> Result<String, StoreError> {
        Err(StoreError::Closed)
    }

    /// Returns whether the disk is full.
    ///
    /// The store still accepts the writes needed to read and trim logs, hold locks and run elections, but the
    /// caller should stop appending to application logs.
    fn is_disk_full(&self) -> bool {
        false
    }

    /// Returns the free space of the store's disk in bytes, if it is known.
    fn free_bytes(&self) -> Option<u64> {
        None
    }

    /// Waits until the store is readable. Reads are suspended while the file is compacted on a full disk.
    fn readable(&self) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// Waits until the write queue is below its limit.
    ///
    /// Callers await this before proposing a command. The Raft engine itself cannot wait, because it must
    /// keep sending heartbeats.
    fn room(&self) -> impl Future<Output = ()> + Send;

    /// Flushes queued batches and rejects further ones.
    fn end(&self) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// Queues a batch for writing.
    ///
    /// # Errors
    /// [`StoreError::Failed`] after an earlier write has failed, or [`StoreError::Closed`].
    fn write(&self, batch: Batch) -> Result<(), StoreError>;

    /// Returns the value of a slot, or `None` if it was never set.
    ///
    /// # Errors
    /// [`StoreError::Failed`] or [`StoreError::Damaged`] if it cannot be read.
    fn slot(&self, group: GroupId, slot: Slot) -> Result<Option<Bytes>, StoreError>;

    /// Returns the first and last index of the Raft log, or `None` if it is empty.
    ///
    /// # Errors
    /// [`StoreError::Failed`] if the log cannot be read.
    fn bounds(&self, group: GroupId) -> Result<Option<(u64, u64)>, StoreError>;

    /// Returns the Raft log entries in `from..end` that fit in `bytes_max`. The first entry is returned even
    /// if it is larger.
    ///
    /// # Errors
    /// [`StoreError::Failed`] or [`StoreError::Damaged`] if they cannot be read.
    fn entries(
        &self,
        group: GroupId,
        from: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<(u64, Bytes)>, StoreError>;

    /// Like [`entries`](Self::entries), for an application log.
    ///
    /// # Errors
    /// [`StoreError::Failed`] or [`StoreError::Damaged`] if they cannot be read.
    fn log_entries(
        &self,
        group: GroupId,
        log: u128,
        from: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<(u64, Bytes)>, StoreError>;

    /// Returns whether the store compresses the entries of a log that has [rules](shares).
    #[doc(hidden)]
    fn packs_logs(&self) -> bool {
        false
    }

    /// Calls `read` with the compressed part of a log, if it has one.
    ///
    /// # Errors
    /// [`StoreError::Failed`] or [`StoreError::Damaged`] if it cannot be read, and the error of `read`.
    #[doc(hidden)]
    fn with_packed(&self, _group: GroupId, _log: u128, _read: PackedReader<'_>) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns the ids of the group's application logs that have entries.
    ///
    /// # Errors
    /// [`StoreError::Failed`] if they cannot be read.
    fn logs(&self, group: GroupId) -> Result<Vec<u128>, StoreError>;

    /// Returns all stored groups, each with its [`Slot::Part`] record.
    ///
    /// # Errors
    /// [`StoreError::Failed`] or [`StoreError::Damaged`] if they cannot be read.
    fn groups(&self) -> Result<Vec<(GroupId, Bytes)>, StoreError>;
}

/// Writes an urgent batch and waits until it is durable.
pub async fn write_durably(
    store: &impl LogStore,
    group: GroupId,
    writes: Vec<Write>,
) -> Result<(), StoreError> {
    let (sender, done) = tokio::sync::oneshot::channel();
    let on_done: Done = Box::new(move |result| {
        let _ = sender.send(result);
    });
    store.write(Batch { group, writes, urgent: true, done: Some(on_done) })?;
    done.await.unwrap_or(Err(StoreError::Closed))
}

/// Runs `read`, and retries once the store is readable if it fails. A transient error would otherwise shut
/// down the Raft engine.
pub async fn read_for_engine<R>(
    store: &impl LogStore,
    read: impl Fn() -> Result<R, StoreError>,
) -> Result<R, StoreError> {
    if let Ok(found) = read() {
        return Ok(found);
    }
    store.readable().await;
    read()
}

/// Collects entries up to `bytes_max` in total, always including the first.
pub fn fitting(entries: impl Iterator<Item = Result<(u64, Bytes), StoreError>>, bytes_max: usize) -> Entries {
    let mut room = bytes_max;
    let mut taken = Vec::new();
    for item in entries {
        let (at, entry) = item?;
        if entry.len() > room && !taken.is_empty() {
            break;
        }
        room = room.saturating_sub(entry.len());
        taken.push((at, entry));
    }
    Ok(taken)
}

#[cfg(test)]
#[path = "damage_test.rs"]
mod damage_tests;
#[cfg(test)]
#[path = "full_test.rs"]
mod full_tests;
#[cfg(test)]
#[path = "power_test.rs"]
mod power_tests;
#[cfg(test)]
#[path = "stamp_test.rs"]
mod stamp_tests;

/// Maps a missing table to `None`. New stores and those of earlier versions lack some tables.
pub(crate) fn found<T>(table: Result<T, ::redb::TableError>) -> Result<Option<T>, StoreError> {
    match table {
        Err(::redb::TableError::TableDoesNotExist(_)) => Ok(None),
        table => table.map(Some).map_err(failure),
    }
}

pub(crate) fn failure(cause: impl fmt::Display) -> StoreError {
    StoreError::Failed(cause.to_string().into())
}

#[cfg(test)]
#[path = "redb_test.rs"]
mod tests;
