//! The queue of batches for the writer thread.
//!
//! The writer collects batches until one is urgent or [`LINGER`] has passed, and then takes them all. Batches
//! that are not urgent thus share the sync of the next urgent one.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

use crate::clock::now;
use crate::{Batch, StoreError};

/// Maximum delay before a batch that is not urgent is written.
const LINGER: Duration = Duration::from_secs(2);

/// Size of the waiting batches from which they are written without a delay.
const LINGER_BYTES_MAX: usize = 256 * 1024;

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
    waiting_bytes: usize,
    closed: bool,
}

impl State {
    fn take(&mut self) -> Vec<Batch> {
        self.is_urgent = false;
        self.waiting_bytes = 0;
        std::mem::take(&mut self.waiting)
    }
}

/// The writer's next action.
#[derive(Debug)]
pub(crate) enum Next {
    Write(Vec<Batch>),
    /// No urgent batch has arrived for [`LINGER`]. These are the others, if any.
    Idle(Vec<Batch>),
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
        let bytes = batch.bytes();
        self.bytes.send_modify(|all| *all += bytes);
        state.waiting_bytes += bytes;
        state.is_urgent |= batch.urgent || state.waiting_bytes >= LINGER_BYTES_MAX.min(self.bytes_max);
        state.waiting.push(batch);
        let wakes = state.is_urgent;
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
        let waiting = self.state.lock().take();
        drop(waiting);
        self.bytes.send_replace(0);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    /// Takes the queued batches, if there are any.
    #[cfg(feature = "testing")]
    pub(crate) fn try_take(&self) -> Option<Vec<Batch>> {
        Some(self.state.lock().take()).filter(|batches| !batches.is_empty())
    }

    /// Waits until a batch is urgent, the queue is closed or [`LINGER`] has passed.
    pub(crate) fn next(&self) -> Next {
        let mut state = self.state.lock();
        let until = now() + LINGER;
        while !state.is_urgent && !state.closed && !self.wakes.wait_until(&mut state, until).timed_out() {}
        if state.closed {
            Next::End(state.take())
        } else if state.is_urgent {
            Next::Write(state.take())
        } else {
            Next::Idle(state.take())
        }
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
