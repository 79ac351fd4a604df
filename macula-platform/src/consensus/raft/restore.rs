//! How a member that starts gets to the objects as they were when it ended.
//!
//! ```text
//!   image │ entries that were committed, a page at a time ──▶ objects
//!                                └──▶ entries of applications' logs: written only where the store does not have them
//! ```
//!
//! openraft would apply the log, too. It reads 64 entries at once however long they are, and what came of them would wait in memory
//! for the disk, all of it.

use std::sync::Arc;
use std::time::Duration;

use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::entry::RaftEntry as _;
use openraft::errors::Fatal;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::log::RaftLog;
use super::pulse::Raft;
use super::state::{LogEntries, State, image, leftovers};
use super::types::{Position, Types};
use crate::consensus::objects::Effects;
use crate::consensus::store::Batch;
use crate::consensus::{GroupId, LogStore, StoreError, Write};

/// Entries of the log that are applied together, in bytes, unless a single one is longer.
const PAGE_BYTES: usize = 256 * 1024;

/// Between two looks whether the disk is full.
const LOOK_EACH: Duration = Duration::from_secs(1);

/// How long an image may take to get to a full disk.
const IMAGE_MAX: Duration = Duration::from_secs(60);

impl<S: LogStore> State<S> {
    /// The objects as they were after the last entry that this member knew to be committed.
    ///
    /// # Errors
    /// [`StoreError`]; [`StoreError::Damaged`] if entries are missing.
    pub(crate) async fn restore(group: GroupId, store: Arc<S>, log: &RaftLog<S>) -> Result<Self, StoreError> {
        let state = Self::replay(group, store, log, log.kept().committed, true).await?;
        state.clean_up()?;
        Ok(state)
    }

    /// Removes what an image that never became complete has left behind. Where there is nothing, nothing is written: the disk may be full.
    fn clean_up(&self) -> Result<(), StoreError> {
        let mut writes = Vec::new();
        for write in leftovers(&*self.store, self.group, &self.view.objects.read())? {
            if let Write::LogTrim { log, below } = write
                && !self.store.log_entries(self.group, log, 0, below, 0)?.is_empty()
            {
                writes.push(write);
            }
        }
        if writes.is_empty() {
            return Ok(());
        }
        self.store.write(Batch { group: self.group, writes, urgent: false, done: None })
    }

    /// The objects as they were after this entry, from the image on. The store gets the entries of applications' logs that it lacks, and keeps
    /// those that commands removed unless `removes` is set.
    pub(super) async fn replay(
        group: GroupId,
        store: Arc<S>,
        log: &RaftLog<S>,
        last: Option<Position>,
        removes: bool,
    ) -> Result<Self, StoreError> {
        let mut state = Self::new(group, store);
        if let Some((meta, image)) = image(&*state.store, group)? {
            *state.view.objects.write() = image.objects()?;
            (state.applied, state.membership) = (meta.last_log_id, meta.last_membership);
        }
        let end = last.map_or(0, |last| last.index + 1);
        loop {
            let from = state.applied.map_or(0, |applied| applied.index + 1);
            if from >= end {
                return Ok(state);
            }
            let page = log.read(from, end, PAGE_BYTES)?;
            if page.is_empty() || (from..).zip(&page).any(|(index, entry)| entry.index() != index) {
                return Err(StoreError::Damaged(
                    format!("an entry of the log is missing, from {from} on").into(),
                ));
            }
            let mut effects = Effects::default();
            for entry in page {
                state.apply_entry(entry, &mut effects);
            }
            state.log_entries.write_missing(effects.writes, removes).await?;
        }
    }
}

/// Writes an image whenever the log behind the last one got long, until the member stops. Once the disk is full the log goes at once: its
/// entries are part of the image, and take room that others need.
pub(super) async fn write_images<S: LogStore>(
    raft: Raft<S>,
    log_entries: LogEntries<S>,
    due: Arc<Notify>,
    ending: CancellationToken,
) {
    let mut was_full = false;
    loop {
        let waiting = tokio::time::timeout(LOOK_EACH, due.notified());
        let Some(waited) = ending.run_until_cancelled(waiting).await else { return };
        let is_full = log_entries.store.is_disk_full();
        let gets_full = is_full && !was_full;
        was_full = is_full;
        let written = match waited {
            _ if gets_full => give_up_log(&raft).await,
            Ok(()) => raft.trigger().snapshot().await,
            Err(_) => Ok(()),
        };
        if written.is_err() {
            return;
        }
    }
}

/// Writes an image, and removes all of the log that is part of it.
async fn give_up_log<S: LogStore>(raft: &Raft<S>) -> Result<(), Fatal<Types>> {
    let Some(applied) = raft.metrics().borrow_watched().last_applied else { return Ok(()) };
    raft.trigger().snapshot().await?;
    let has_image = |metrics: &RaftMetrics<Types>| metrics.snapshot >= Some(applied);
    if raft.wait(Some(IMAGE_MAX)).metrics(has_image, "an image").await.is_ok() {
        raft.trigger().purge_log(applied.index).await?;
    }
    Ok(())
}
