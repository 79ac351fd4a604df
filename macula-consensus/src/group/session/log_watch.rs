//! Lets the tails and workers of a log wait without querying the group, so that the group can become quiet.
//!
//! The result of a query stays valid until the watch reports a change of the log, or ends. It is shared by all
//! waiters of the node, and outlives each call.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::objects::{ConsumerInfo, ConsumerName, LogInfo, LogOffset};

/// The state of a log according to a query.
pub(crate) struct LogSnapshot {
    /// Time at which the query was sent.
    pub(crate) at: Instant,
    pub(crate) log: Option<LogInfo>,
    /// Empty if the query did not ask for consumers.
    pub(crate) consumers: Vec<ConsumerInfo>,
}

impl LogSnapshot {
    /// Returns whether the log has no entry at or after `offset`.
    pub(crate) fn ends_before(&self, offset: LogOffset) -> bool {
        self.log.as_ref().is_none_or(|log| offset.max(log.first) >= log.next)
    }

    /// Returns whether the consumer still has nothing to hand out.
    pub(crate) fn is_idle(&self, name: &ConsumerName) -> bool {
        self.consumers.iter().any(|consumer| consumer.name == *name && self.at.elapsed() < consumer.idle_for)
    }
}

#[derive(Default)]
struct LogState {
    /// Number of invalidations.
    revision: u64,
    /// Whether an open watch reports every change of the log and its consumers.
    is_covered: bool,
    snapshot: Option<Arc<LogSnapshot>>,
}

/// A log that this node watches.
#[derive(Clone, Default)]
pub(crate) struct WatchedLog(watch::Sender<LogState>);

impl WatchedLog {
    pub(crate) fn subscribe(&self) -> LogWatch {
        LogWatch { log: self.clone(), changes: self.0.subscribe(), revision: 0 }
    }

    pub(crate) fn is_used(&self) -> bool {
        self.0.receiver_count() > 0
    }

    /// Discards the snapshot and wakes the waiters. They poll from now on, unless `is_covered` is set.
    pub(crate) fn invalidate(&self, is_covered: bool) {
        self.0.send_modify(|state| {
            *state = LogState { revision: state.revision + 1, is_covered, snapshot: None };
        });
    }

    /// Makes the waiters poll until another watch reports the log.
    pub(crate) fn on_watch_ended(&self) {
        let is_covered = self.0.borrow().is_covered;
        if is_covered {
            self.invalidate(false);
        }
    }

    /// Discards the snapshot after this node has changed the log, ahead of the notification.
    pub(crate) fn discard_snapshot(&self) {
        self.0.send_modify(|state| {
            state.revision += 1;
            state.snapshot = None;
        });
    }
}

/// One waiter's handle to a [`WatchedLog`].
pub(crate) struct LogWatch {
    log: WatchedLog,
    changes: watch::Receiver<LogState>,
    /// The revision at the last call to [`snapshot`](Self::snapshot).
    revision: u64,
}

impl LogWatch {
    /// Returns the valid snapshot, if any, and marks all changes so far as seen.
    pub(crate) fn snapshot(&mut self) -> Option<Arc<LogSnapshot>> {
        let state = self.changes.borrow_and_update();
        self.revision = state.revision;
        state.snapshot.clone()
    }

    /// Stores the result of a query that was sent after the last call to [`snapshot`](Self::snapshot), unless
    /// the log has changed since or a change could go unreported.
    pub(crate) fn store(&self, snapshot: LogSnapshot) {
        self.log.0.send_if_modified(|state| {
            let has_fewer_details = snapshot.consumers.is_empty() && state.snapshot.is_some();
            if state.is_covered && state.revision == self.revision && !has_fewer_details {
                state.snapshot = Some(Arc::new(snapshot));
            }
            false
        });
    }

    /// Discards a snapshot that differs from the result of a query, so that no waiter returns to an older state.
    pub(crate) fn discard_unless_equal(&self, log: Option<&LogInfo>) {
        let snapshot = self.changes.borrow().snapshot.clone();
        if snapshot.is_some_and(|snapshot| snapshot.log.as_ref() != log) {
            self.log.discard_snapshot();
        }
    }

    /// Waits for up to `timeout` for a change since the last call to [`snapshot`](Self::snapshot).
    pub(crate) async fn wait(&mut self, timeout: Duration) {
        let _ = tokio::time::timeout(timeout, self.changes.changed()).await;
    }
}

#[cfg(test)]
#[path = "log_watch_test.rs"]
mod tests;
