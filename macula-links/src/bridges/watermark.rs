//! Records the time up to which the broker has all changes of retained values that are not queued.
//!
//! After a restart or a takeover, the values and tombstones that are newer than this watermark take the place of a
//! queue. An outdated watermark only makes more changes count as unsent, so its file is rarely written.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula_proto::{Clock as _, SystemClock};
use tokio::time::Instant;

use crate::checkpoint::{Checkpoint, CheckpointFile};
use crate::progress::SharedProgress;

/// Time that a change may need to reach the bridge.
const TRANSIT: Duration = Duration::from_secs(1);

/// Minimum interval between writes of the file while the bridge runs.
const SAVE_INTERVAL: Duration = Duration::from_secs(300);

pub(super) struct Watermark {
    file: Option<CheckpointFile>,
    progress: Option<Arc<SharedProgress>>,
    /// Whether the bridge has been up with the same broker and mappings.
    was_up: bool,
    /// Unix time in milliseconds, or 0 if unknown.
    millis: u64,
    /// The time at which the watermark can pass the latest change.
    due: Option<Instant>,
    has_unsaved_change: bool,
    saved_at: Option<Instant>,
}

impl Watermark {
    pub(super) fn open(file: Option<CheckpointFile>, progress: Option<Arc<SharedProgress>>) -> Self {
        let saved = file.as_ref().and_then(CheckpointFile::read);
        let shared = progress.as_ref().map_or(0, |progress| progress.watermark.load(Relaxed));
        Self {
            file,
            progress,
            was_up: saved.is_some(),
            millis: saved.map_or(0, |saved| saved.number).max(shared),
            due: None,
            has_unsaved_change: true,
            saved_at: None,
        }
    }

    pub(super) const fn was_up(&self) -> bool {
        self.was_up
    }

    /// Returns the watermark as Unix time in milliseconds.
    pub(super) fn millis(&self) -> Option<u64> {
        Some(self.millis).filter(|millis| *millis > 0)
    }

    pub(super) fn mark_up(&mut self) {
        if !std::mem::replace(&mut self.was_up, true) {
            self.save();
        }
    }

    /// Records that a retained value is changing.
    pub(super) fn hold(&mut self, now: Instant) {
        self.due = Some(now + TRANSIT + Duration::from_millis(10));
        self.has_unsaved_change = true;
    }

    /// Records that the broker has all changes that the bridge knows of.
    pub(super) fn advance(&mut self, now: Instant) {
        // The node dates retained values by this clock.
        self.millis = SystemClock::default().unix().0.saturating_sub(TRANSIT.as_millis() as u64);
        if let Some(progress) = &self.progress {
            progress.watermark.store(self.millis, Relaxed);
        }
        self.due.take_if(|due| *due <= now);
        if self.has_unsaved_change && self.saved_at.is_none_or(|at| at + SAVE_INTERVAL <= now) {
            self.saved_at = Some(now);
            self.has_unsaved_change = self.due.is_some();
            self.save();
        }
    }

    /// Returns when to call [`advance`](Self::advance) again.
    pub(super) fn wake_at(&self, now: Instant) -> Option<Instant> {
        self.due.filter(|due| *due > now)
    }

    fn save(&self) {
        if let Some(file) = self.file.as_ref().filter(|_| self.was_up) {
            file.write(Checkpoint { run: 0, number: self.millis });
        }
    }
}

impl Drop for Watermark {
    fn drop(&mut self) {
        if self.has_unsaved_change && self.saved_at.is_some() {
            self.save();
        }
    }
}
