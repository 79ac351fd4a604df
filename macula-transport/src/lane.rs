//! The bounded queue between a lane's senders and the task that writes to the network.

use std::sync::Arc;

use macula_proto::limits::FRAME_BYTES_MAX;
use macula_proto::{Frame, Part};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::batch::FrameBatch;

/// Size at which [deferred](LaneSender::try_send_by) frames are sent early, since they fill their packets.
const DEFERRED_BYTES_MAX: usize = 32 * 1024;

/// Identifies one lane of a connection. Frames on a lane stay in order, and lanes do not block each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LaneId(pub u8);

impl LaneId {
    /// Small, urgent control messages.
    pub const CONTROL: Self = Self(0);
    /// Published messages.
    pub const DATA: Self = Self(1);
    /// Replicated state.
    pub const STATE: Self = Self(2);

    /// Number of lanes that a peer may open.
    pub const COUNT: usize = 8;
}

/// Creates a lane queue that holds up to `bytes_max` bytes. An empty queue also accepts a single larger
/// frame. One frame above [`FRAME_BYTES_MAX`] does not count, so that it and its neighbours are not refused.
///
/// Senders copy small frames into a shared buffer, so each frame is freed on the thread that allocated it.
/// Consecutive messages of a series share one frame.
pub fn lane_queue(bytes_max: usize) -> (LaneSender, LaneQueue) {
    let shared = Arc::new(Shared {
        state: Mutex::default(),
        bytes_max,
        filled: Notify::new(),
        drained: Notify::new(),
    });
    (LaneSender { shared: shared.clone() }, LaneQueue { shared })
}

/// An item that can be sent on a lane.
#[derive(Clone, Debug)]
pub enum Outgoing<'a> {
    /// A complete frame.
    Frame(Frame),
    /// A message of a series, which may share a frame with the preceding messages.
    Part(Part<'a>),
}

/// The sending end of a lane; cheap to clone.
///
/// Accepted frames are delivered in order unless the connection is lost. When the queue is full,
/// [`try_send`](Self::try_send) returns the frame and [`send`](Self::send) waits.
#[derive(Clone, Debug)]
pub struct LaneSender {
    shared: Arc<Shared>,
}

/// The consuming end of a lane's queue, held by the transport's writer task. Dropping it closes the lane.
#[derive(Debug)]
pub struct LaneQueue {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    bytes_max: usize,
    /// Signalled when frames are added to an empty queue.
    filled: Notify,
    /// Signalled when the queue is drained or closed.
    drained: Notify,
}

#[derive(Debug, Default)]
struct State {
    batch: FrameBatch,
    /// Upper bound on the size of the queued frames. Zero only if the queue is empty.
    bytes: usize,
    /// Size of the queued frame that does not count towards the limit, or zero.
    exempt_bytes: usize,
    /// The time until which the queued frames wait for further ones.
    deferred_until: Option<Instant>,
    closed: bool,
}

impl LaneSender {
    /// Sends a frame, waiting while the queue is full. Cancel-safe: nothing is sent if the future is dropped.
    ///
    /// # Errors
    /// [`LaneError::Closed`] when the connection is gone.
    pub async fn send(&self, mut frame: Frame) -> Result<(), LaneError> {
        loop {
            let drained = self.shared.drained.notified();
            tokio::pin!(drained);
            // Register for the notification first, so that a concurrent drain is not missed.
            drained.as_mut().enable();
            match self.push(Outgoing::Frame(frame), None) {
                Err(LaneError::Full(back)) => frame = back,
                other => return other,
            }
            drained.await;
        }
    }

    /// Sends a frame or a message of a series without waiting.
    ///
    /// # Errors
    /// [`LaneError::Full`] or [`LaneError::Closed`], each of which returns the unsent frame.
    pub fn try_send<'a>(&self, what: impl Into<Outgoing<'a>>) -> Result<(), LaneError> {
        self.push(what.into(), None)
    }

    /// Like [`try_send`](Self::try_send), but lets the frame wait until `deadline` in order to share a packet with others.
    /// Any frame that is due takes the waiting ones with it.
    ///
    /// # Errors
    /// As for [`try_send`](Self::try_send).
    pub fn try_send_by(&self, frame: Frame, deadline: Instant) -> Result<(), LaneError> {
        self.push(frame.into(), Some(deadline))
    }

    /// Sends the frames that [wait for others](Self::try_send_by).
    pub fn flush(&self) {
        if self.shared.state.lock().deferred_until.take().is_some() {
            self.shared.filled.notify_one();
        }
    }

    /// Returns whether the lane is closed.
    pub fn is_closed(&self) -> bool {
        self.shared.state.lock().closed
    }

    /// Returns an upper bound on the number of queued bytes.
    pub fn queued_bytes(&self) -> usize {
        self.shared.state.lock().bytes
    }

    /// Waits until the writer has taken the currently queued frames, or the lane is closed.
    pub async fn taken(&self) {
        self.flush();
        let drained = self.shared.drained.notified();
        tokio::pin!(drained);
        // Register for the notification first, so that a concurrent drain is not missed.
        drained.as_mut().enable();
        let is_waiting = {
            let state = self.shared.state.lock();
            state.bytes > 0 && !state.closed
        };
        if is_waiting {
            drained.await;
        }
    }

    fn push(&self, what: Outgoing<'_>, deadline: Option<Instant>) -> Result<(), LaneError> {
        let mut state = self.shared.state.lock();
        if state.closed {
            return Err(LaneError::Closed(what.into()));
        }
        let size = what.bytes_max();
        let bytes = state.bytes + size;
        if size > FRAME_BYTES_MAX && state.exempt_bytes == 0 {
            state.exempt_bytes = size;
        } else if bytes - state.exempt_bytes > self.shared.bytes_max && state.bytes > 0 {
            drop(state);
            self.flush();
            return Err(LaneError::Full(what.into()));
        }
        let was_empty = state.bytes == 0;
        let before = state.deferred_until;
        // `None`, which means at once, is the smallest value.
        let until = if was_empty { deadline } else { before.min(deadline) };
        let until = until.filter(|_| bytes < DEFERRED_BYTES_MAX);
        state.deferred_until = until;
        state.bytes = bytes;
        match what {
            Outgoing::Part(part) => state.batch.push_part(&part),
            Outgoing::Frame(frame) => state.batch.push(frame),
        }
        drop(state);
        if was_empty || until != before {
            self.shared.filled.notify_one();
        }
        Ok(())
    }
}

impl Outgoing<'_> {
    /// Returns an upper bound on the item's size on the wire, in bytes.
    pub fn bytes_max(&self) -> usize {
        match self {
            Self::Frame(frame) => frame.wire_len(),
            Self::Part(part) => part.bytes_max(),
        }
    }
}

impl From<Frame> for Outgoing<'_> {
    fn from(frame: Frame) -> Self {
        Self::Frame(frame)
    }
}

impl From<Outgoing<'_>> for Frame {
    fn from(what: Outgoing<'_>) -> Self {
        match what {
            Outgoing::Frame(frame) => frame,
            Outgoing::Part(part) => part.into(),
        }
    }
}

impl LaneQueue {
    /// Waits for frames, appends all of them to `batch` and returns their number.
    pub async fn next_batch(&mut self, batch: &mut Vec<Frame>) -> usize {
        append(self.next().await, batch)
    }

    /// Appends the queued frames to `batch` without waiting, and returns their number.
    pub fn take(&mut self, batch: &mut Vec<Frame>) -> usize {
        append(self.take_all(), batch)
    }

    /// Waits for frames, and takes all of them.
    pub(crate) async fn next(&mut self) -> FrameBatch {
        loop {
            let deferred_until = self.shared.state.lock().deferred_until;
            if let Some(until) = deferred_until
                && Box::pin(timeout_at(until, self.shared.filled.notified())).await.is_ok()
            {
                continue;
            }
            let batch = self.take_all();
            if !batch.is_empty() {
                return batch;
            }
            self.shared.filled.notified().await;
        }
    }

    /// Takes all queued frames without waiting.
    pub(crate) fn take_all(&mut self) -> FrameBatch {
        let mut state = self.shared.state.lock();
        let taken = state.batch.take();
        state.bytes = 0;
        state.exempt_bytes = 0;
        state.deferred_until = None;
        drop(state);
        if !taken.is_empty() {
            self.shared.drained.notify_waiters();
        }
        taken
    }

    /// Closes the lane, so that senders get [`LaneError::Closed`]. Queued frames can still be taken.
    pub fn close(&mut self) {
        self.shared.state.lock().closed = true;
        self.shared.drained.notify_waiters();
    }

    /// Returns whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.shared.state.lock().bytes == 0
    }
}

fn append(taken: FrameBatch, to: &mut Vec<Frame>) -> usize {
    let frames = taken.into_frames();
    let count = frames.len();
    to.extend(frames);
    count
}

impl Drop for LaneQueue {
    fn drop(&mut self) {
        self.close();
    }
}

/// Errors from sending on a lane. Each variant returns the unsent frame.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LaneError {
    /// The queue is full.
    #[error("the lane's queue is full")]
    Full(Frame),
    /// The connection is closed.
    #[error("the lane's connection is closed")]
    Closed(Frame),
}

#[cfg(test)]
#[path = "lane_test.rs"]
mod tests;
