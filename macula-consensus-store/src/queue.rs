//! The queue of batches for the writer thread.
//!
//! The writer collects batches until one is urgent or [`LINGER`] has passed, and then takes them all. Most
//! batches are not urgent, and do not wake it while it is collecting. After a period without batches it
//! becomes idle, and the next batch of any kind wakes it to collect again.

use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::watch;

use crate::clock::now;
use crate::{Batch, StoreError};

/// Maximum delay before a batch that is not urgent is written.
const LINGER: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(crate) struct Queue {
    state: Mutex<State>,
    wakes: Condvar,
    /// Number of unwritten bytes. It exceeds `bytes_max` only if callers write without waiting for room.
    bytes: watch::Sender<usize>,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct State {
    waiting: Vec<Batch>,
    is_urgent: bool,
    /// Whether the writer is idle and must be woken by any batch.
    is_idle: bool,
    closed: bool,
}

/// The writer's next action.
#[derive(Debug)]
pub(crate) enum Next {
    Write(Vec<Batch>),
    /// The timeout passed without a batch.
    Idle,
    /// The queue is closed, and these are its last batches.
    End(Vec<Batch>),
}

impl Queue {
    pub(crate) fn new(bytes_max: usize) -> Self {
        let state = Mutex::default();
        let wakes = Condvar::default();
        Self { state, wakes, bytes: watch::Sender::new(0), bytes_max: bytes_max.max(1) }
    }

    /// Waits until the number of unwritten bytes is below the limit.
    pub(crate) async fn room(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.bytes.subscribe().wait_for(|bytes| *bytes < self.bytes_max).await;
    }

    pub(crate) fn push(&self, batch: Batch) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(StoreError::Closed);
        }
        self.bytes.send_modify(|bytes| *bytes += batch.bytes());
        state.is_urgent |= batch.urgent;
        state.waiting.push(batch);
        let wakes = state.is_urgent || state.is_idle;
        drop(state);
        if wakes {
            self.wakes.notify_one();
        }
        Ok(())
    }

    /// Subtracts bytes that were written or have failed.
    pub(crate) fn release(&self, bytes: usize) {
        self.bytes.send_modify(|all| *all -= bytes);
    }

    /// Rejects further batches.
    pub(crate) fn close(&self) {
        self.state.lock().closed = true;
        self.wakes.notify_one();
    }

    /// Closes the queue, drops its batches and wakes all waiting callers.
    pub(crate) fn abandon(&self) {
        self.close();
        let waiting = std::mem::take(&mut self.state.lock().waiting);
        drop(waiting);
        self.bytes.send_replace(0);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    /// Takes the queued batches, if there are any.
    #[cfg(feature = "testing")]
    pub(crate) fn try_take(&self) -> Option<Vec<Batch>> {
        Some(std::mem::take(&mut self.state.lock().waiting)).filter(|batches| !batches.is_empty())
    }

    /// Waits for batches, or until the queue has been idle for `idle_timeout`.
    pub(crate) fn next(&self, idle_timeout: Option<Duration>) -> Next {
        let mut state = self.state.lock();
        loop {
            self.collect(&mut state);
            if state.closed {
                return Next::End(std::mem::take(&mut state.waiting));
            }
            if !state.waiting.is_empty() {
                state.is_urgent = false;
                return Next::Write(std::mem::take(&mut state.waiting));
            }
            state.is_idle = true;
            let is_over = match idle_timeout {
                Some(idle_timeout) => self.wakes.wait_for(&mut state, idle_timeout).timed_out(),
                None => {
                    self.wakes.wait(&mut state);
                    false
                }
            };
            state.is_idle = false;
            if is_over && state.waiting.is_empty() && !state.closed {
                return Next::Idle;
            }
        }
    }

    /// Waits until a batch is urgent, the queue is closed or [`LINGER`] has passed.
    fn collect(&self, state: &mut MutexGuard<'_, State>) {
        let until = now() + LINGER;
        while !state.is_urgent && !state.closed && !self.wakes.wait_until(state, until).timed_out() {}
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::{GroupId, Write};

    #[tokio::test]
    async fn full_queue_applies_backpressure() {
        let batch = || Batch { group: GroupId(1), writes: vec![Write::Forget], urgent: false, done: None };
        let bytes = batch().bytes();
        let queue = Arc::new(Queue::new(bytes + 1));
        queue.push(batch()).unwrap();
        assert!(queue.room().now_or_never().is_some());
        queue.push(batch()).unwrap();
        assert!(queue.room().now_or_never().is_none());
        let waiting = tokio::spawn({
            let queue = queue.clone();
            async move { queue.room().await }
        });
        tokio::task::yield_now().await;
        queue.release(bytes);
        waiting.await.unwrap();
    }
}
