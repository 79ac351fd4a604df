//! Restores the objects at startup.
//!
//! ```text
//! snapshot + committed entries, page by page ──▶ objects
//!                       └──▶ application log entries, written only if the store lacks them
//! ```
//!
//! openraft could replay the log itself, but it reads 64 entries at a time regardless of their size, and all
//! resulting writes would pile up in memory.

use std::sync::Arc;
use std::time::Duration;

use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::entry::RaftEntry as _;
use openraft::errors::Fatal;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::log::RaftLog;
use super::state::{LogEntries, Raft, State, Turnover, View, image, leftovers};
use super::types::{Position, Types};
use crate::objects::Effects;
use crate::{GroupId, LogStore, StoreError, Write};
use macula_consensus_store::Batch;

/// Maximum total size of the entries applied at a time, in bytes. A single entry may be larger.
const PAGE_BYTES: usize = 256 * 1024;

/// Interval between checks for a full disk.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Size of the appended entries from which a removal is worth a snapshot.
const TURNOVER_BYTES_MIN: usize = 1 << 20;

/// Number of checks without an append after which that snapshot is taken. By then, followers have caught up.
const QUIET_CHECKS: u32 = 3;

/// Timeout for writing a snapshot to a full disk.
const IMAGE_MAX: Duration = Duration::from_secs(60);

impl<S: LogStore> State<S> {
    /// Restores the state as of the last entry known to be committed.
    ///
    /// # Errors
    /// [`StoreError`], in particular [`StoreError::Damaged`] if entries are missing.
    pub(crate) async fn restore(group: GroupId, store: Arc<S>, log: &RaftLog<S>) -> Result<Self, StoreError> {
        let state = Self::replay(group, store, log, log.durable().committed, true).await?;
        state.clean_up()?;
        Ok(state)
    }

    /// Removes data left by an incomplete snapshot. Avoids empty writes, since the disk may be full.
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

    /// Replays the log from the snapshot up to `last`. Writes missing application log entries, and applies
    /// trims only if `removes` is set.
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
                    format!("the Raft log is missing an entry at or after index {from}").into(),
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

/// Takes a snapshot whenever the log has grown long, until the member stops. To free space, also purges
/// the log when the disk fills up, and in the first pause after application logs were trimmed or deleted.
pub(super) async fn write_images<S: LogStore>(
    raft: Raft<S>,
    log_entries: LogEntries<S>,
    view: Arc<View>,
    due: Arc<Notify>,
    turnover: Arc<Mutex<Turnover>>,
    ending: CancellationToken,
) {
    let mut was_full = false;
    let mut appended_before = 0;
    let mut quiet_checks = 0_u32;
    loop {
        let waiting = tokio::time::timeout(DISK_CHECK_INTERVAL, due.notified());
        let Some(waited) = ending.run_until_cancelled(waiting).await else { return };
        let is_full = log_entries.store.is_disk_full();
        let gets_full = is_full && !was_full;
        was_full = is_full;
        let Turnover { appended_bytes, has_removed } = *turnover.lock();
        quiet_checks = if appended_bytes == appended_before { quiet_checks.saturating_add(1) } else { 0 };
        appended_before = appended_bytes;
        let has_garbage = has_removed && appended_bytes >= TURNOVER_BYTES_MIN && quiet_checks >= QUIET_CHECKS;
        let written = match waited {
            _ if gets_full || has_garbage => {
                *turnover.lock() = Turnover::default();
                snapshot_and_purge(&raft).await
            }
            Ok(()) if view.may_share() => snapshot_and_purge_previous(&raft).await,
            Ok(()) => raft.trigger().snapshot().await,
            Err(_) => Ok(()),
        };
        if written.is_err() {
            return;
        }
    }
}

/// Takes a snapshot, and purges the log that the previous one covers. Followers can catch up from the rest.
async fn snapshot_and_purge_previous<S: LogStore>(raft: &Raft<S>) -> Result<(), Fatal<Types>> {
    let previous = raft.metrics().borrow_watched().snapshot;
    if let Some(previous) = previous {
        raft.trigger().purge_log(previous.index).await?;
    }
    raft.trigger().snapshot().await
}

/// Takes a snapshot and purges the log that it covers.
async fn snapshot_and_purge<S: LogStore>(raft: &Raft<S>) -> Result<(), Fatal<Types>> {
    let Some(applied) = raft.metrics().borrow_watched().last_applied else { return Ok(()) };
    raft.trigger().snapshot().await?;
    let has_image = |metrics: &RaftMetrics<Types>| metrics.snapshot >= Some(applied);
    if raft.wait(Some(IMAGE_MAX)).metrics(has_image, "an image").await.is_ok() {
        raft.trigger().purge_log(applied.index).await?;
    }
    Ok(())
}
