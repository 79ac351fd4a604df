//! A reliable, ordered, bounded, one-way channel. A lane uses one pipe, and a stream uses two.
//!
//! ```text
//!   PipeTx ── send: waits while the window is full ──►│ item │ item │ item │── recv: waits for arrival ──► PipeRx
//!             ◄──────────────── stop, one trip later ─┴──────┴──────┴──────┴─ reset, one trip later ─►
//! ```

use std::collections::VecDeque;
use std::sync::Arc;

use macula_proto::Frame;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::connection::ConnectionEnd;
use crate::{Dropped, ResetCode, StreamError};

/// Creates a pipe from `sender` to its peer. At most `window_bytes`, or one larger frame, can be in flight.
pub(super) fn pipe(sender: &ConnectionEnd, window_bytes: usize) -> (PipeTx, PipeRx) {
    let shared = Arc::new(Shared {
        state: Mutex::new(State::default()),
        window_bytes,
        arrived: Notify::new(),
        drained: Notify::new(),
    });
    let tx = PipeTx { end: sender.clone(), shared: shared.clone(), open: true };
    let rx = PipeRx { end: sender.other(), shared, open: true };
    (tx, rx)
}

/// The sending end of a pipe. Dropping it before `finish` resets the pipe.
pub(super) struct PipeTx {
    end: ConnectionEnd,
    shared: Arc<Shared>,
    /// False once the pipe is finished or reset.
    open: bool,
}

/// The receiving end of a pipe. Dropping it before all data has been read tells the sender to stop.
pub(super) struct PipeRx {
    end: ConnectionEnd,
    shared: Arc<Shared>,
    /// False once the end marker or a reset has been read, or `stop` has been called.
    open: bool,
}

/// A handle for checking whether a pipe is empty.
pub(super) struct PipeProbe(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    window_bytes: usize,
    /// Wakes the receiver when an item or a reset is sent.
    arrived: Notify,
    /// Wakes the sender when the window opens or the receiver stops.
    drained: Notify,
}

#[derive(Default)]
struct State {
    /// Items in flight, with non-decreasing arrival times.
    items: VecDeque<(Instant, Item)>,
    bytes: usize,
    /// Arrival time of the last item.
    latest: Option<Instant>,
    /// The time at which the acknowledgement of the end marker reaches the sender.
    acknowledged: Option<Instant>,
    reset: Option<(Instant, ResetCode)>,
    stopped: Option<(Instant, ResetCode)>,
}

enum Item {
    Frame(Frame),
    End,
}

/// The result of polling a pipe.
enum PipeStatus {
    Item(Item),
    Reset(ResetCode),
    Wait(Option<Instant>),
    /// An item is due, but the network is blocking it.
    Stalled,
}

impl PipeTx {
    /// Sends a frame, waiting while the window is full.
    pub(super) async fn send(&mut self, frame: Frame) -> Result<(), StreamError> {
        if !self.open {
            return Err(StreamError::Finished);
        }
        let end = self.end.clone();
        loop {
            if end.is_closed() {
                return Err(StreamError::Lost);
            }
            let stopped = self.shared.state.lock().stopped;
            if let Some((at, code)) = stopped
                && at <= Instant::now()
                && end.hears_peer()
            {
                return Err(StreamError::Stopped(code));
            }
            if self.push(&frame) {
                return Ok(());
            }
            tokio::select! {
                biased;
                () = end.closed() => {}
                () = self.shared.drained.notified() => {}
                () = until_peer_audible(&end, stopped.map(|(at, _)| at)) => {}
            }
        }
    }

    /// Sends a frame if it fits in the window, and returns whether it did.
    fn push(&self, frame: &Frame) -> bool {
        let bytes = frame.wire_len();
        if !self.shared.has_room(bytes) {
            return false;
        }
        let at = self.end.departure(bytes);
        self.end.count_sent(frame);
        self.shared.put(at, bytes, Item::Frame(frame.clone()));
        true
    }

    /// Marks the end of the pipe.
    pub(super) fn finish(&mut self) -> Result<(), StreamError> {
        if !self.open {
            return Err(StreamError::Finished);
        }
        if self.end.is_closed() {
            return Err(StreamError::Lost);
        }
        self.open = false;
        let at = self.shared.put(self.end.departure(1), 0, Item::End);
        self.shared.state.lock().acknowledged = Some(at + self.end.other().trip());
        Ok(())
    }

    /// Aborts the pipe. The receiver sees `code` after the one-way delay. Has no effect after `finish`.
    pub(super) fn reset(&mut self, code: ResetCode) {
        if !std::mem::take(&mut self.open) {
            return;
        }
        // A closed connection cannot notify the peer.
        if self.end.is_closed() {
            return;
        }
        let at = Instant::now() + self.end.trip();
        self.shared.state.lock().reset.get_or_insert((at, code));
        self.shared.arrived.notify_one();
    }

    /// Waits until the receiver stops the pipe or acknowledges the end marker.
    pub(super) async fn closed(&mut self) -> Result<(), StreamError> {
        loop {
            let (stopped, acknowledged, was_reset) = {
                let state = self.shared.state.lock();
                (state.stopped, state.acknowledged, state.reset.is_some())
            };
            if was_reset {
                return Err(StreamError::Finished);
            }
            let next = match (stopped, acknowledged) {
                (Some((at, code)), Some(done)) if at <= done => Some((at, Err(StreamError::Stopped(code)))),
                (_, Some(done)) => Some((done, Ok(()))),
                (Some((at, code)), None) => Some((at, Err(StreamError::Stopped(code)))),
                (None, None) => None,
            };
            tokio::select! {
                biased;
                // Prefer an outcome that has already arrived, even if the connection has closed since.
                () = until_peer_audible(&self.end, next.as_ref().map(|(at, _)| *at)) => {
                    if let Some((_, outcome)) = next {
                        return outcome;
                    }
                }
                () = self.end.closed() => return Err(StreamError::Lost),
                () = self.shared.drained.notified() => {}
            }
        }
    }

    /// Returns a token that is cancelled when the connection starts draining.
    pub(super) fn draining(&self) -> CancellationToken {
        self.end.draining_token()
    }

    pub(super) fn probe(&self) -> PipeProbe {
        PipeProbe(self.shared.clone())
    }
}

impl Drop for PipeTx {
    fn drop(&mut self) {
        if self.open {
            self.reset(ResetCode::CANCELLED);
        }
    }
}

impl PipeRx {
    /// Waits for the next frame. Returns `None` at the end of the pipe.
    pub(super) async fn recv(&mut self) -> Result<Option<Frame>, StreamError> {
        if !self.open {
            return self.after_the_end();
        }
        loop {
            // Frames that have arrived are returned even if the connection has closed since.
            let until = match self.status() {
                PipeStatus::Item(Item::Frame(frame)) => {
                    self.end.count_received(&frame);
                    return Ok(Some(frame));
                }
                PipeStatus::Item(Item::End) => {
                    self.open = false;
                    return Ok(None);
                }
                PipeStatus::Reset(code) => {
                    self.open = false;
                    return Err(StreamError::Reset(code));
                }
                PipeStatus::Stalled => {
                    self.stall().await?;
                    continue;
                }
                PipeStatus::Wait(until) => until,
            };
            if self.end.is_closed() {
                return Err(StreamError::Lost);
            }
            tokio::select! {
                biased;
                () = self.end.closed() => {}
                () = self.shared.arrived.notified() => {}
                () = sleep_until(until) => {}
            }
        }
    }

    /// Discards pending frames and asks the sender to stop.
    pub(super) fn stop(&mut self, code: ResetCode) {
        if !self.open {
            return;
        }
        self.open = false;
        // A closed connection cannot notify the peer.
        if self.end.is_closed() {
            return;
        }
        let at = Instant::now() + self.end.trip();
        let mut state = self.shared.state.lock();
        state.items.clear();
        state.bytes = 0;
        state.stopped = Some((at, code));
        drop(state);
        self.shared.drained.notify_one();
    }

    /// Counts a drop in the receiver's metrics.
    pub(super) fn count_dropped(&self, what: Dropped) {
        self.end.count_dropped(what);
    }

    fn after_the_end(&self) -> Result<Option<Frame>, StreamError> {
        let state = self.shared.state.lock();
        match (state.reset, state.stopped) {
            (_, Some(_)) => Err(StreamError::Finished),
            (Some((_, code)), None) => Err(StreamError::Reset(code)),
            (None, None) => Ok(None),
        }
    }

    fn status(&self) -> PipeStatus {
        let now = Instant::now();
        let delivers = self.end.hears_peer();
        let mut state = self.shared.state.lock();
        let reset_at = state.reset.map(|(at, _)| at);
        let item_at = state.items.front().map(|(at, _)| *at);
        let Some(first) = [reset_at, item_at].into_iter().flatten().min() else {
            return PipeStatus::Wait(None);
        };
        if first > now {
            return PipeStatus::Wait(Some(first));
        }
        if !delivers {
            return PipeStatus::Stalled;
        }
        if let Some((_, code)) = state.reset.filter(|(at, _)| *at <= now) {
            state.items.clear();
            state.bytes = 0;
            return PipeStatus::Reset(code);
        }
        let Some((_, item)) = state.items.pop_front() else { return PipeStatus::Wait(Some(first)) };
        if let Item::Frame(frame) = &item {
            state.bytes -= frame.wire_len();
        }
        drop(state);
        self.shared.drained.notify_one();
        PipeStatus::Item(item)
    }

    /// Waits for the network to recover, then delays the overdue item by one trip to simulate its
    /// retransmission.
    async fn stall(&self) -> Result<(), StreamError> {
        tokio::select! {
            biased;
            () = self.end.closed() => return Err(StreamError::Lost),
            () = self.end.until_hears_peer() => {}
        }
        let at = Instant::now() + self.end.other().trip();
        let mut state = self.shared.state.lock();
        if let Some((item_at, _)) = state.items.front_mut() {
            *item_at = at.max(*item_at);
        }
        if let Some((reset_at, _)) = &mut state.reset {
            *reset_at = at.max(*reset_at);
        }
        Ok(())
    }
}

impl Drop for PipeRx {
    fn drop(&mut self) {
        self.stop(ResetCode::CANCELLED);
    }
}

impl PipeProbe {
    pub(super) fn is_empty(&self) -> bool {
        self.0.state.lock().items.is_empty()
    }
}

impl Shared {
    /// Returns whether `bytes` fit in the window. An empty pipe accepts any size.
    fn has_room(&self, bytes: usize) -> bool {
        let state = self.state.lock();
        state.bytes == 0 || state.bytes + bytes <= self.window_bytes
    }

    /// Appends an item and returns its arrival time, which is never before that of the previous item.
    fn put(&self, at: Instant, bytes: usize, item: Item) -> Instant {
        let mut state = self.state.lock();
        let at = state.latest.map_or(at, |latest| latest.max(at));
        state.latest = Some(at);
        if state.stopped.is_none() {
            state.bytes += bytes;
            state.items.push_back((at, item));
        }
        drop(state);
        self.arrived.notify_one();
        at
    }
}

/// Waits until `at`, and then until the peer's packets are delivered. Never returns if `at` is `None`.
async fn until_peer_audible(end: &ConnectionEnd, at: Option<Instant>) {
    sleep_until(at).await;
    end.until_hears_peer().await;
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) if at > Instant::now() => tokio::time::sleep_until(at).await,
        Some(_) => {}
        None => std::future::pending().await,
    }
}
