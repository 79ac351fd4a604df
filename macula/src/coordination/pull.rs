//! Pulls that outlive a cancelled call, so that the entries which they have taken reach the worker.

use std::collections::VecDeque;
use std::future::ready;
use std::time::Duration;

use macula_platform::{CoordinationError, JobBatch};
use macula_proto::erase::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::{Answer, Error, Node};

/// Time for which a pull continues without a caller.
const UNATTENDED_MAX: Duration = Duration::from_secs(2);

/// Time after which the result of a cancelled pull is discarded, because other workers may get its entries.
const RESUMABLE_FOR: Duration = Duration::from_secs(10);

/// Minimum time for which a call waits for the pull that it has resumed.
const RESUMED_WAIT_MIN: Duration = Duration::from_secs(1);

/// The cancelled pulls of one consumer handle, oldest first, each with the time of its cancellation. Every call takes
/// one, so there are never more than there were concurrent calls.
#[derive(Default)]
pub(super) struct CancelledPulls(Mutex<VecDeque<(Instant, Pull)>>);

/// A pull on the node's thread.
pub(super) struct Pull {
    batch: Answer<JobBatch>,
    is_attended: watch::Sender<bool>,
}

impl Pull {
    pub(super) fn new(node: &Node, pulling: BoxFuture<'static, Result<JobBatch, CoordinationError>>) -> Self {
        let is_attended = watch::Sender::new(true);
        let attendance = is_attended.subscribe();
        let batch = node.on_node(async move {
            tokio::select! {
                biased;
                batch = pulling => Ok(batch?),
                () = abandoned(attendance) => Ok(JobBatch::default()),
            }
        });
        Self { batch, is_attended }
    }
}

async fn abandoned(mut is_attended: watch::Receiver<bool>) {
    loop {
        let limit = if *is_attended.borrow_and_update() { Duration::MAX } else { UNATTENDED_MAX };
        if !matches!(timeout(limit, is_attended.changed()).await, Ok(Ok(()))) {
            return;
        }
    }
}

impl CancelledPulls {
    /// Resumes the oldest cancelled pull. Returns `None` if there is none or it has found nothing, and an empty batch
    /// if it is still waiting after `wait`.
    pub(super) async fn resume(&self, count: usize, wait: Duration) -> Result<Option<JobBatch>, Error> {
        let Some(pull) = self.take() else { return Ok(None) };
        let Ok(batch) = timeout(wait.max(RESUMED_WAIT_MIN), self.attend(pull)).await else {
            return Ok(Some(JobBatch::default()));
        };
        let mut batch = batch?;
        if batch.jobs.len() > count.max(1) {
            let mut rest = JobBatch::default();
            rest.jobs = batch.jobs.split_off(count.max(1));
            let rest = Pull { batch: Answer::new(ready(Ok(rest))), is_attended: watch::Sender::new(false) };
            self.0.lock().push_front((Instant::now(), rest));
        }
        Ok((!batch.jobs.is_empty() || batch.missed > 0).then_some(batch))
    }

    /// Waits for `pull`, and keeps it for a later call if this one is cancelled.
    pub(super) async fn attend(&self, pull: Pull) -> Result<JobBatch, Error> {
        pull.is_attended.send_replace(true);
        let mut guard = KeepOnDrop { cancelled: self, pull: None };
        let batch = (&mut guard.pull.insert(pull).batch).await;
        guard.pull = None;
        batch
    }

    fn take(&self) -> Option<Pull> {
        let mut pulls = self.0.lock();
        pulls.retain(|(cancelled_at, _)| cancelled_at.elapsed() < RESUMABLE_FOR);
        pulls.pop_front().map(|(_, pull)| pull)
    }
}

struct KeepOnDrop<'a> {
    cancelled: &'a CancelledPulls,
    pull: Option<Pull>,
}

impl Drop for KeepOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(pull) = self.pull.take() {
            pull.is_attended.send_replace(false);
            self.cancelled.0.lock().push_back((Instant::now(), pull));
        }
    }
}
