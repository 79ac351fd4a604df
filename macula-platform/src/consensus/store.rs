//! Where a group's log, vote and state outlive the process.
//!
//! ```text
//!   raft log, vote ──┐                          ┌── RedbStore    a journal and tables, one writer thread for all groups
//!   objects' image ──┼─▶ Batch ─▶ LogStore ─────┤
//!   entries of logs ─┘                          └── MemoryStore  for tests: forgets what was not synced
//! ```
//!
//! Everything is written in [`Batch`]es, and the batches of a store take effect in the order in which they were given to it,
//! whichever group they are of. What is not durable yet may not be readable yet either: who needs that keeps it itself.

mod aside;
mod doubt;
mod file;
mod file_watch;
mod frame;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod journal;
mod memory;
mod memtable;
mod metrics;
mod opened;
mod queue;
mod quiet;
mod record;
mod redb;
mod region;
mod reserve;
mod runs;
mod stamp;
mod tables;
mod writer;

use std::fmt;
use std::future::Future;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

pub use self::memory::{MemoryFaults, MemoryStore};
pub use self::metrics::StoreMetrics;
pub use self::redb::{RedbStore, StoreOptions};

/// A Raft group, in all the world: drawn by whoever founds it.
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

/// A value that is kept once a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Slot {
    /// Whom this node voted for (Raft §5.2).
    Vote = 0,
    /// Up to where the log is known to be committed.
    Committed = 1,
    /// Up to where the log was given up, as its entries are part of the image.
    Purged = 2,
    /// The objects as they were after some entry of the log.
    Image = 3,
    /// How this node takes part in the group.
    Part = 4,
}

/// One change to what is kept for a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Replaces a value.
    Set(Slot, Bytes),
    /// Adds an entry to the Raft log, behind the last.
    Append(u64, Bytes),
    /// Removes the entries of the Raft log from this one on.
    Truncate(u64),
    /// Removes the entries of the Raft log up to and including this one.
    Purge(u64),
    /// Keeps an entry of an application's log.
    LogPut {
        /// Which log.
        log: u128,
        /// Where in it.
        offset: u64,
        /// The entry.
        entry: Bytes,
    },
    /// Removes an application's log below an offset; all of it below `u64::MAX`.
    LogTrim {
        /// Which log.
        log: u128,
        /// The first offset that stays.
        below: u64,
    },
    /// Removes everything of the group.
    Forget,
}

impl Write {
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

/// Told once, from any thread, when a batch is on the disk or never will be. It must not wait, and not ask the store.
pub type Done = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

/// Changes to one group that take effect together.
pub struct Batch {
    /// Which group.
    pub group: GroupId,
    /// What changes, in this order.
    pub writes: Vec<Write>,
    /// Whether it is to be on the disk as soon as possible. Else it is written along with a later one, or after a short while.
    pub urgent: bool,
    /// Told when the batch, and with it every batch before, is on the disk.
    pub done: Option<Done>,
}

impl Batch {
    /// About how many bytes it takes while it waits to be written.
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

/// Why something could not be kept or read. After [`Failed`](Self::Failed) a store takes no more writes: what a disk does
/// after a failed fsync is anybody's guess, so each group has to stop taking part, and [begin](LogStore::begin) again from
/// what is on the disk.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The file cannot be opened: it is another process's, or not readable.
    #[error("{path} cannot be opened: {cause}{}", advice(.cause))]
    Open {
        /// The file's path.
        path: String,
        /// Why it cannot be opened.
        cause: String,
    },
    /// Writing or reading failed.
    #[error("the store failed: {}{}", .0, advice(.0))]
    Failed(Arc<str>),
    /// What was read is not what was written.
    #[error("the store is damaged: {0}")]
    Damaged(Arc<str>),
    /// A file of the store was deleted or replaced under it.
    #[error(
        "{path} was deleted, moved or replaced while the node was running. Restart the node: until then it stores nothing and votes in \
         no group"
    )]
    Displaced {
        /// The file's path.
        path: String,
    },
    /// What is kept may be older than what was acknowledged, see [`LogStore::doubt`].
    #[error("{0}")]
    Doubted(Arc<str>),
    /// What was kept cannot be read any more: why, and the way out.
    #[error("{0}")]
    Lost(Arc<str>),
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
}

impl StoreError {
    /// Whether there is no room on the disk.
    pub fn is_full(&self) -> bool {
        match self {
            Self::Open { cause, .. } => !advice(cause).is_empty(),
            Self::Failed(cause) => !advice(cause).is_empty(),
            Self::Damaged(_) | Self::Displaced { .. } | Self::Doubted(_) | Self::Lost(_) | Self::Closed => {
                false
            }
        }
    }

    /// Whether something that was kept is damaged or gone for good, as far as one can tell. A full disk, or missing rights, are not that.
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            Self::Damaged(_) => true,
            Self::Open { cause, .. } => aside::tells_damage(cause),
            Self::Failed(cause) => aside::tells_damage(cause),
            Self::Displaced { .. } | Self::Doubted(_) | Self::Lost(_) | Self::Closed => false,
        }
    }
}

/// What helps, if the system says that there is no room.
fn advice(cause: &str) -> &'static str {
    use std::io::{Error, ErrorKind};
    let code = cause.split_once("(os error ").and_then(|(_, code)| code.split_once(')'));
    match code.and_then(|(code, _)| code.parse().ok()).map(|code| Error::from_raw_os_error(code).kind()) {
        Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            ": free some space on that disk, and the node continues by itself"
        }
        _ => "",
    }
}

impl From<StoreError> for std::io::Error {
    fn from(error: StoreError) -> Self {
        Self::other(error)
    }
}

/// Entries of a log with their numbers, or why they cannot be read.
pub(crate) type Entries = Result<Vec<(u64, Bytes)>, StoreError>;

/// Bytes that are kept for Raft groups.
///
/// # Guarantees
/// - What a batch's [`done`](Batch::done) was told is on the disk survives the process and a loss of power.
/// - Of a batch, all or nothing is kept; and of all batches, a first part.
/// - A value that was damaged on the disk is an error when it is read, never another value.
pub trait LogStore: Send + Sync + 'static {
    /// A group begins again with what is kept of it: nothing of it runs that relies on what it wrote before. After a failure the
    /// store may then be opened anew, which it is for this group alone: others are refused until they begin again as well,
    /// as batches may be missing that they believe to be kept.
    ///
    /// # Errors
    /// [`StoreError::Open`]: the cause of the failure is still there.
    fn begin(&self, group: GroupId) -> Result<(), StoreError>;

    /// Why it takes nothing any more until a group begins again, if that is so. A member that has nothing to write learns of it here.
    fn failure(&self) -> Option<StoreError> {
        None
    }

    /// Why what is kept of a group may be older than what was acknowledged, if that may be: who takes part with it might take that back.
    fn doubt(&self, _group: GroupId) -> Option<Arc<str>> {
        None
    }

    /// Whether a member asks others for something newer of it than what is kept. Only tests that plant a bug do without.
    fn is_questioned(&self) -> bool {
        true
    }

    /// There is nothing newer of a group than what is kept: it is doubted no more.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    fn trust(&self, _group: GroupId) -> Result<(), StoreError> {
        Ok(())
    }

    /// Its file, for whoever has to look at it: all files that belong to it begin with that name.
    fn path(&self) -> Option<&Path> {
        None
    }

    /// What was found to be damaged of a group when it was read, though the rest may be whole.
    fn damage(&self, _group: GroupId) -> Option<StoreError> {
        None
    }

    /// Begins anew with these [parts](Slot::Part) and nothing else: for a member that cannot read what it kept, and that its group goes on
    /// without. What was there is put aside, and never removed. Returns where it is.
    ///
    /// # Errors
    /// [`StoreError::Lost`]: something is there since an earlier time, and nothing has changed. Others: it can be tried again.
    fn replace(&self, _parts: Vec<(GroupId, Bytes)>) -> Result<String, StoreError> {
        Err(StoreError::Closed)
    }

    /// Whether the disk is full: then it takes what is needed to read and shorten logs, to hold locks and to elect somebody, and no more entries
    /// of logs should come.
    fn is_disk_full(&self) -> bool {
        false
    }

    /// Waits while nothing can be read, as a full disk gets back what was removed.
    fn readable(&self) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// Waits while too much is waiting to be written. Whoever brings something into a group asks before: its engine cannot wait, as
    /// it has to say all the while that it is there.
    fn room(&self) -> impl Future<Output = ()> + Send;

    /// Writes what waits, and takes nothing more.
    fn end(&self) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// Takes a batch, to write it soon.
    ///
    /// # Errors
    /// [`StoreError::Failed`] once a write has failed, [`StoreError::Closed`].
    fn write(&self, batch: Batch) -> Result<(), StoreError>;

    /// A group's value; `None` if it was never set.
    ///
    /// # Errors
    /// [`StoreError::Failed`], [`StoreError::Damaged`].
    fn slot(&self, group: GroupId, slot: Slot) -> Result<Option<Bytes>, StoreError>;

    /// The first and the last index of the Raft log, `None` if it is empty.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    fn bounds(&self, group: GroupId) -> Result<Option<(u64, u64)>, StoreError>;

    /// Entries of the Raft log from `from` to below `end`, as many as fit `bytes_max`, but one at least.
    ///
    /// # Errors
    /// [`StoreError::Failed`], [`StoreError::Damaged`].
    fn entries(
        &self,
        group: GroupId,
        from: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<(u64, Bytes)>, StoreError>;

    /// Entries of an application's log, as with [`entries`](Self::entries).
    ///
    /// # Errors
    /// [`StoreError::Failed`], [`StoreError::Damaged`].
    fn log_entries(
        &self,
        group: GroupId,
        log: u128,
        from: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<(u64, Bytes)>, StoreError>;

    /// The logs of which entries are kept.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    fn logs(&self, group: GroupId) -> Result<Vec<u128>, StoreError>;

    /// The groups of which something is kept, with their [`Slot::Part`].
    ///
    /// # Errors
    /// [`StoreError::Failed`], [`StoreError::Damaged`].
    fn groups(&self) -> Result<Vec<(GroupId, Bytes)>, StoreError>;
}

/// Writes a batch and waits until it is on the disk.
///
/// # Errors
/// Why it is not.
pub(crate) async fn write_durably(
    store: &impl LogStore,
    group: GroupId,
    writes: Vec<Write>,
) -> Result<(), StoreError> {
    let (told, done) = tokio::sync::oneshot::channel();
    let done_now: Done = Box::new(move |result| {
        let _ = told.send(result);
    });
    store.write(Batch { group, writes, urgent: true, done: Some(done_now) })?;
    done.await.unwrap_or(Err(StoreError::Closed))
}

/// Reads for an engine, which an error would end: where nothing can be read for a while, once that is over.
pub(crate) async fn read_for_engine<R>(
    store: &impl LogStore,
    read: impl Fn() -> Result<R, StoreError>,
) -> Result<R, StoreError> {
    if let Ok(found) = read() {
        return Ok(found);
    }
    store.readable().await;
    read()
}

/// As many entries as fit, but one at least.
pub(crate) fn fitting(
    entries: impl Iterator<Item = Result<(u64, Bytes), StoreError>>,
    bytes_max: usize,
) -> Entries {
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
#[path = "store/damage_test.rs"]
mod damage_tests;
#[cfg(test)]
#[path = "store/full_test.rs"]
mod full_tests;
#[cfg(test)]
#[path = "store/power_test.rs"]
mod power_tests;
#[cfg(test)]
#[path = "store/stamp_test.rs"]
mod stamp_tests;
#[cfg(test)]
#[path = "store/redb_test.rs"]
mod tests;
