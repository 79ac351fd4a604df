//! Batches on their way to the writer.
//!
//! ```text
//!   written ──▶ listens ── LINGER without a batch ──▶ rests ── a batch ──▶ listens
//!                  └── one that is urgent, or LINGER since it began to listen ──▶ writes all that wait
//! ```
//!
//! Most batches are not urgent, and the writer is not woken for them while it listens: it looks by itself when LINGER is over.

use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::watch;

use super::writer::now;
use super::{Batch, StoreError};

/// Batches that are not urgent are written after this time at the latest.
const LINGER: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct Queue {
    state: Mutex<State>,
    wakes: Condvar,
    /// Bytes that are not written yet. More than `bytes_max` only if somebody brings them who cannot wait.
    bytes: watch::Sender<usize>,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct State {
    waiting: Vec<Batch>,
    is_urgent: bool,
    /// The writer wants to be woken by any batch.
    rests: bool,
    closed: bool,
}

/// What the writer is to do.
#[derive(Debug)]
pub(super) enum Next {
    Write(Vec<Batch>),
    /// Nothing came for a while.
    Rest,
    /// These are the last.
    End(Vec<Batch>),
}

impl Queue {
    pub(super) fn new(bytes_max: usize) -> Self {
        let state = Mutex::default();
        let wakes = Condvar::default();
        Self { state, wakes, bytes: watch::Sender::new(0), bytes_max: bytes_max.max(1) }
    }

    /// Waits while too much is not written yet.
    pub(super) async fn room(&self) {
        // Cannot fail: the sender is here.
        let _ = self.bytes.subscribe().wait_for(|bytes| *bytes < self.bytes_max).await;
    }

    pub(super) fn push(&self, batch: Batch) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(StoreError::Closed);
        }
        self.bytes.send_modify(|bytes| *bytes += batch.bytes());
        state.is_urgent |= batch.urgent;
        state.waiting.push(batch);
        let wakes = state.is_urgent || state.rests;
        drop(state);
        if wakes {
            self.wakes.notify_one();
        }
        Ok(())
    }

    /// So many bytes are written, or never will be.
    pub(super) fn give_back(&self, bytes: usize) {
        self.bytes.send_modify(|all| *all -= bytes);
    }

    /// Nothing more is taken.
    pub(super) fn close(&self) {
        self.state.lock().closed = true;
        self.wakes.notify_one();
    }

    /// Nothing is written any more: who waits for it learns that.
    pub(super) fn abandon(&self) {
        self.close();
        let waiting = std::mem::take(&mut self.state.lock().waiting);
        drop(waiting);
        self.bytes.send_replace(0);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    /// Waits for batches; for `patience` at most, if there is nothing.
    pub(super) fn next(&self, patience: Option<Duration>) -> Next {
        let mut state = self.state.lock();
        loop {
            self.listen(&mut state);
            if state.closed {
                return Next::End(std::mem::take(&mut state.waiting));
            }
            if !state.waiting.is_empty() {
                state.is_urgent = false;
                return Next::Write(std::mem::take(&mut state.waiting));
            }
            state.rests = true;
            let is_over = match patience {
                Some(patience) => self.wakes.wait_for(&mut state, patience).timed_out(),
                None => {
                    self.wakes.wait(&mut state);
                    false
                }
            };
            state.rests = false;
            if is_over && state.waiting.is_empty() && !state.closed {
                return Next::Rest;
            }
        }
    }

    /// Until something is urgent, or LINGER is over.
    fn listen(&self, state: &mut MutexGuard<'_, State>) {
        let until = now() + LINGER;
        while !state.is_urgent && !state.closed && !self.wakes.wait_until(state, until).timed_out() {}
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::consensus::{GroupId, Write};

    #[tokio::test]
    async fn who_can_wait_does_so_until_enough_was_written() {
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
        queue.give_back(bytes);
        waiting.await.unwrap();
    }
}
