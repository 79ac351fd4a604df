//! Commit planning: decides which records to write, when to sync, and which log files to delete or compact.

use std::collections::BTreeMap;
use std::mem;

use macula_proto::UnixMillis;

use super::buffer::{Mark, Write};
use super::ledger::Ledger;
use super::losses::LOSSES_KEY;
use super::record::{Change, ProgressChange, Reader, ReaderId};

/// Number of unsynced bytes at which a sync is forced. Unsynced data is retained in memory in case the sync fails.
const UNSYNCED_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Number of ticks for which a proxy's acknowledgements wait for the sync of the next message.
const SYNC_SOON_TICKS: u8 = 5;
/// How long written entries are cached, in milliseconds.
const RECENT_MILLIS: u64 = 2_000;
/// Amount of reclaimable space allowed before compaction starts, in log files.
const WASTE_LOG_FILES_MAX: u64 = 2;
/// Size above which the active log file is replaced once all its entries are delivered and no more arrive.
const IDLE_LOG_FILE_BYTES: u64 = 256 * 1024;
/// Time without new entries after which that happens, in milliseconds.
const IDLE_LOG_FILE_MILLIS: u64 = 10_000;

/// A batch of I/O operations for the writer, performed in field order.
pub(super) struct Commit {
    pub(super) writes: Vec<Write>,
    pub(super) is_synced: bool,
    /// Numbers of the log files to delete.
    pub(super) obsolete: Vec<u64>,
    pub(super) compaction: Option<Compaction>,
    /// Log position after the last of `writes`.
    pub(super) mark: Mark,
}

/// A plan to rewrite a log file without the entries that no reader needs.
pub(super) struct Compaction {
    pub(super) log_file: u64,
    /// The output log file: either the log file being compacted or, if it is small, its predecessor.
    pub(super) target: u64,
    /// Index of each reader's cursor.
    pub(super) cursors: BTreeMap<ReaderId, u64>,
}

impl Ledger {
    /// Returns whether [`next_commit`](Self::next_commit) may have work.
    pub(super) fn has_work(&self) -> bool {
        let has_obsolete =
            self.state.log_files.values().rev().skip(1).any(|log_file| log_file.ends.is_empty());
        let has_changes = !self.buffer.writes.is_empty()
            // Writing these cursors would also write the entries that are in transit. They wait for the next sync.
            || !self.changed.is_subset(&self.in_transit);
        let is_wanted = self.wants_sync || self.wants_compaction || self.space.wants_check;
        has_changes || has_obsolete || is_wanted || self.failure.is_some()
    }

    /// Returns whether anything was logged since the log was opened.
    pub(super) const fn has_changed(&self) -> bool {
        self.buffer.logged.bytes > 0
    }

    /// Returns the pending work, if there is any.
    pub(super) fn next_commit(&mut self) -> Option<Commit> {
        if !self.has_work() {
            return None;
        }
        // Don't log progress while writes are failing, or each retry would queue more records.
        if self.failure.is_none() {
            self.log_progress();
        }
        let obsolete = self.remove_obsolete();
        let has_new_log_file = self.buffer.writes.iter().any(|write| matches!(write, Write::LogFile { .. }));
        let may_compact = mem::take(&mut self.wants_compaction) || has_new_log_file || !obsolete.is_empty();
        let compaction = may_compact.then(|| self.plan_compaction()).flatten();
        // Deletion and compaction depend on the cursors, so the cursors must be synced first.
        let is_synced = mem::take(&mut self.wants_sync)
            || self.failure.is_some()
            || self.buffer.unsynced_bytes() >= UNSYNCED_BYTES_MAX
            || !obsolete.is_empty()
            || compaction.is_some();
        self.ticks_until_sync.take_if(|_| is_synced);
        if is_synced || !self.buffer.writes.is_empty() {
            self.release_unlogged();
        }
        if is_synced {
            self.synced_queues.begin_sync(&self.state);
        }
        let writes = mem::take(&mut self.buffer.writes);
        let mark = self.buffer.logged;
        (is_synced || !writes.is_empty()).then_some(Commit { writes, is_synced, obsolete, compaction, mark })
    }

    /// Records that the log was written up to `mark`.
    pub(super) fn committed(&mut self, mark: Mark, is_synced: bool) {
        self.failure = None;
        self.buffer.written = mark;
        if is_synced {
            self.buffer.synced = mark;
            self.synced_queues.end_sync();
        }
        self.buffer.evict(|_| false);
    }

    /// Updates the log file metadata after a compaction. `bytes` is the new size of the target log file.
    pub(super) fn compacted(&mut self, compaction: &Compaction, bytes: u64) {
        if compaction.target != compaction.log_file {
            self.state.merge_into_previous(compaction.log_file);
        }
        if let Some(target) = self.state.log_files.get_mut(&compaction.target) {
            target.bytes = bytes;
        }
        self.disk_bytes = self.state.log_files.values().map(|log_file| log_file.bytes).sum();
    }

    /// Schedules a sync within a few seconds. Each sync costs a page, so a steady flow of messages should need no second
    /// one for its acknowledgements.
    pub(super) fn sync_soon(&mut self) {
        self.ticks_until_sync.get_or_insert(SYNC_SOON_TICKS);
    }

    /// Runs periodic maintenance, and requests a sync if a power failure would lose queued messages or consumer
    /// acknowledgements. Messages that have already been forwarded only trigger a sync if `is_sync_due` is set.
    pub(super) fn tick(&mut self, now: UnixMillis, is_sync_due: bool) {
        self.review_space(self.buffer.last_evicted() < self.buffer.logged.index);
        self.save_losses(now);
        self.release_idle_log_file(now);
        // After the clock has stepped back, old entries have timestamps in the future.
        self.buffer.evict(|stored_at| now.0.abs_diff(stored_at) > RECENT_MILLIS);
        self.wants_compaction = self.failure.is_none() && self.plan_compaction().is_some();
        self.ticks_until_sync = self.ticks_until_sync.map(|ticks| ticks.saturating_sub(1));
        let is_sync_due = self.ticks_until_sync.take_if(|ticks| *ticks == 0).is_some() || is_sync_due;
        let synced = self.buffer.synced.index;
        let is_at_risk = |(id, reader): (ReaderId, &Reader)| {
            let is_due =
                reader.is_overdue(now) || (reader.destination.is_local() && reader.destination.is_capture());
            reader.tail.index > synced && !reader.is_drained() && is_due && !self.in_transit.contains(&id)
        };
        if self.failure.is_none() && (is_sync_due || self.readers().any(is_at_risk)) {
            self.request_sync();
        }
    }

    /// Logs the losses if they have changed.
    pub(crate) fn save_losses(&mut self, now: UnixMillis) {
        if self.failure.is_none()
            && let Some(losses) = self.losses.take_change(now)
        {
            self.set_metadata(LOSSES_KEY, losses);
            self.wants_sync = true;
        }
    }

    /// Starts a new log file if the active one holds only delivered entries, so that it can be deleted.
    fn release_idle_log_file(&mut self, now: UnixMillis) {
        let Some(last) = self.state.log_files.values().next_back() else { return };
        let is_idle = last.last_stored_at > 0 && now.0.abs_diff(last.last_stored_at) >= IDLE_LOG_FILE_MILLIS;
        let is_large = last.bytes >= IDLE_LOG_FILE_BYTES.max(self.log_file_bytes_min.unwrap_or(0));
        if self.failure.is_none() && is_idle && is_large && last.ends.is_empty() {
            self.start_log_file();
        }
    }

    /// Returns the index up to which each [tag](Self::tag) is no longer needed.
    pub(super) fn cursors(&self) -> BTreeMap<ReaderId, u64> {
        let mut cursors = BTreeMap::new();
        for (id, reader) in self.readers() {
            let cursor = cursors.entry(self.tag(id)).or_insert(u64::MAX);
            *cursor = reader.progress.cursor.index.min(*cursor);
        }
        cursors
    }

    /// Records that a log file's file has shrunk by `bytes`.
    pub(super) fn shrunk(&mut self, log_file: u64, bytes: u64) {
        if let Some(log_file) = self.state.log_files.get_mut(&log_file) {
            log_file.bytes = log_file.bytes.saturating_sub(bytes);
        }
        self.disk_bytes = self.state.log_files.values().map(|log_file| log_file.bytes).sum();
    }

    /// Marks every reader's idle time to be persisted by the next commit. Idle times are normally persisted hourly.
    pub(super) fn save_idle_times(&mut self) {
        let idle = self.state.readers.iter().filter(|(_, reader)| reader.progress.idle_secs > 0);
        self.changed.extend(idle.map(|(id, _)| *id));
    }

    pub(super) fn log_progress(&mut self) {
        for id in mem::take(&mut self.changed) {
            if let Some(progress) = self.reader(id).map(|reader| reader.progress) {
                self.log(&Change::Progress(ProgressChange {
                    reader: id,
                    progress,
                    ..ProgressChange::default()
                }));
            }
        }
    }

    fn remove_obsolete(&mut self) -> Vec<u64> {
        let Some(&last) = self.state.log_files.keys().next_back() else { return Vec::new() };
        let obsolete = self.state.log_files.extract_if(..last, |_, log_file| log_file.ends.is_empty());
        let (numbers, sizes): (Vec<u64>, Vec<u64>) =
            obsolete.map(|(number, log_file)| (number, log_file.bytes)).unzip();
        self.disk_bytes -= sizes.iter().sum::<u64>();
        numbers
    }

    /// Selects a mostly obsolete log file to compact. Without compaction, an offline subscriber to a low-traffic
    /// topic would prevent all other messages in its log files from being deleted.
    fn plan_compaction(&self) -> Option<Compaction> {
        let log_file_bytes = self.log_file_bytes();
        let mut queued = self.state.queued_bytes_by_log_file(|_| true);
        queued.pop_last();
        let bytes = |number: u64| self.state.log_files[&number].bytes;
        queued.retain(|number, queued| self.state.log_files[number].is_sparse(*queued));
        let waste: u64 = queued.iter().map(|(number, queued)| bytes(*number) - queued).sum();
        let log_file = *queued.keys().next().filter(|_| waste > WASTE_LOG_FILES_MAX * log_file_bytes)?;
        let previous = self.state.log_files.range(..log_file).next_back();
        let small = previous.filter(|(_, previous)| previous.bytes < log_file_bytes / 4);
        Some(Compaction {
            log_file,
            target: small.map_or(log_file, |(number, _)| *number),
            cursors: self.cursors(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::store::record::{Entry, State};
    use crate::{DurableMetrics, Limits};

    #[test]
    fn the_cache_is_emptied_after_the_clock_steps_back() {
        let mut ledger =
            Ledger::new(State::default(), false, Limits::default(), 1, DurableMetrics::default());
        ledger.buffer.push_entry(Arc::new(Entry { index: 1, stored_at: 60_000, ..Entry::default() }));
        ledger.committed(ledger.logged(), true);
        ledger.tick(UnixMillis(61_000), false);
        assert_eq!(ledger.buffer.last_evicted(), 0);
        ledger.tick(UnixMillis(1_000), false);
        assert_eq!(ledger.buffer.last_evicted(), 1);
    }
}
