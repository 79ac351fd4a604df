//! The caller's end of a multiplexed stream.

use std::future::{Future, pending};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Frame, FrameKind, NodeId};
use macula_transport::{ResetCode, StreamError, StreamRx, StreamTx, Transport, run_here, spawn_shared};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use super::frames::AnswerReader;
use super::outbox::{Outbox, OutgoingBatch};
use super::slots::Slots;
use super::wakeups::{CallerWaker, Wakeups};
use super::{IN_FLIGHT_MAX, LINGER, QUEUED_BYTES_MAX, READ_AT_ONCE, frames, next};
use crate::RpcMetrics;
use crate::message::Answer;

/// A multiplexed stream to one provider and the calls in flight on it.
pub(crate) struct Session {
    provider: NodeId,
    state: Mutex<State>,
    /// Wakes the writer when frames are queued or the session closes.
    filled: Notify,
    /// Wakes the deadline watcher when an earlier deadline is added.
    earlier: Notify,
}

struct State {
    waiting: Slots<Waiting>,
    outbox: Outbox,
    /// Whether the session accepts new calls.
    open: bool,
    /// Whether any answer has been received.
    has_answer: bool,
    /// Total number of calls started.
    begun: u64,
    /// Time of the next deadline check.
    next_check: Option<Instant>,
}

/// A call whose outcome is pending or has not been collected yet.
struct Waiting {
    deadline: Instant,
    /// Sequence number of the call's frame in the outbox.
    nth: u64,
    caller: Option<CallerWaker>,
    outcome: Option<Outcome>,
}

/// The outcome of a multiplexed call.
#[derive(Debug)]
pub(crate) enum Outcome {
    Answer(Answer),
    /// The provider's response is invalid.
    Malformed(String),
    /// The call was not sent, or the provider rejected the stream without processing it.
    NotSent,
    /// The call was sent, but its outcome is unknown.
    Lost(String),
    Deadline,
}

/// A future for a call in flight. Dropping it stops the handler.
pub(crate) struct PendingCall {
    session: Arc<Session>,
    number: u64,
    done: bool,
}

impl Session {
    pub(super) fn new(provider: NodeId, generation: u32) -> Arc<Self> {
        let state = State {
            waiting: Slots::new(generation),
            outbox: Outbox::default(),
            open: true,
            has_answer: false,
            begun: 0,
            next_check: None,
        };
        Arc::new(Self { provider, state: Mutex::new(state), filled: Notify::new(), earlier: Notify::new() })
    }

    /// Queues a call. Returns `None` if the session is closed or full.
    pub(crate) fn start_call(
        self: &Arc<Self>,
        body: Bytes,
        payload: Bytes,
        remaining: Duration,
        deadline: Instant,
    ) -> Option<PendingCall> {
        let mut state = self.state.lock();
        // Abandoned calls can still be queued, so the limit on waiting calls does not bound the queue.
        if !state.open || state.outbox.bytes() >= QUEUED_BYTES_MAX {
            return None;
        }
        let waiting = Waiting { deadline, nth: u64::MAX, caller: None, outcome: None };
        let number = state.waiting.insert(waiting, IN_FLIGHT_MAX)?;
        let was_empty = state.outbox.is_empty();
        let header = frames::call_header(number, body, remaining);
        let queued = state.outbox.push_new(FrameKind::NUMBERED_CALL, &header, payload);
        let Ok(nth) = queued.inspect_err(|error| tracing::error!(%error, "could not encode a call")) else {
            state.waiting.remove(number);
            return None;
        };
        if let Some(waiting) = state.waiting.get_mut(number) {
            waiting.nth = nth;
        }
        state.begun += 1;
        let is_alone = state.waiting.len() == 1;
        let is_earlier = state.next_check.is_none_or(|at| deadline < at);
        if is_earlier {
            state.next_check = Some(deadline);
        }
        drop(state);
        if was_empty && is_alone {
            // No other call can join this batch, so send it immediately.
            run_here(|| self.filled.notify_one());
        } else if was_empty {
            self.filled.notify_one();
        }
        if is_earlier {
            self.earlier.notify_one();
        }
        Some(PendingCall { session: self.clone(), number, done: false })
    }

    pub(super) fn is_open(&self) -> bool {
        self.state.lock().open
    }

    /// Returns whether the call is still waiting for its answer.
    pub(super) fn awaits(&self, number: u64) -> bool {
        self.state.lock().waiting.get_mut(number).is_some_and(|call| call.outcome.is_none())
    }

    /// Stores an answer and returns the caller to wake, if any. Returns `None` if the frame is not an answer.
    pub(super) fn on_answer(&self, reader: &mut AnswerReader, frame: Frame) -> Option<Option<CallerWaker>> {
        if frame.kind() != FrameKind::NUMBERED_ANSWER {
            return None;
        }
        let (number, answer) = reader.read(frame).ok()?;
        let outcome = answer.map_or_else(Outcome::Malformed, Outcome::Answer);
        let mut state = self.state.lock();
        state.has_answer = true;
        // The call may have been dropped in the meantime.
        let waiting = state.waiting.get_mut(number).filter(|waiting| waiting.outcome.is_none());
        Some(waiting.and_then(|waiting| {
            waiting.outcome = Some(outcome);
            waiting.caller.take()
        }))
    }

    /// Stops accepting new calls.
    fn close(&self) {
        self.state.lock().open = false;
        self.filled.notify_one();
    }

    /// Fails the remaining calls after the stream has ended.
    fn end(&self, ended: Result<(), StreamError>) {
        let rejected = matches!(ended, Err(StreamError::Reset(ResetCode::UNKNOWN | ResetCode::OVERLOADED)));
        let maybe_processed = self.state.lock().has_answer || !rejected;
        match ended {
            Ok(()) => self.fail_all("the stream ended without an answer", maybe_processed),
            Err(error) => self.fail_all(&error.to_string(), maybe_processed),
        }
    }

    /// Fails all waiting calls. `maybe_processed` indicates whether the provider may have processed those
    /// that were sent.
    fn fail_all(&self, why: &str, maybe_processed: bool) {
        let mut callers = Vec::new();
        let mut state = self.state.lock();
        state.open = false;
        let State { waiting, outbox, .. } = &mut *state;
        for (_, call) in waiting.iter_mut().filter(|(_, call)| call.outcome.is_none()) {
            let maybe_ran = maybe_processed && outbox.was_taken(call.nth);
            call.outcome = Some(if maybe_ran { Outcome::Lost(why.to_owned()) } else { Outcome::NotSent });
            callers.extend(call.caller.take());
        }
        drop(state);
        callers.into_iter().for_each(CallerWaker::wake);
    }

    /// Fails calls whose deadline has passed, and returns the time of the next check.
    fn expire(&self, now: Instant) -> Instant {
        let mut callers = Vec::new();
        let mut state = self.state.lock();
        let State { waiting, outbox, next_check, .. } = &mut *state;
        let mut next = now + LINGER;
        for (number, call) in waiting.iter_mut().filter(|(_, call)| call.outcome.is_none()) {
            if call.deadline > now {
                next = next.min(call.deadline);
                continue;
            }
            call.outcome = Some(Outcome::Deadline);
            callers.extend(call.caller.take());
            outbox.push(frames::cancelled(number));
        }
        *next_check = Some(next);
        drop(state);
        if !callers.is_empty() {
            self.filled.notify_one();
        }
        callers.into_iter().for_each(CallerWaker::wake);
        next
    }
}

impl Future for PendingCall {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Outcome> {
        let mut state = self.session.state.lock();
        let Some(waiting) = state.waiting.get_mut(self.number) else {
            return Poll::Ready(Outcome::Malformed("call polled after completion".into()));
        };
        let Some(outcome) = waiting.outcome.take() else {
            waiting.caller = Some(CallerWaker::new(cx.waker()));
            return Poll::Pending;
        };
        state.waiting.remove(self.number);
        drop(state);
        self.done = true;
        Poll::Ready(outcome)
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        if self.done {
            return;
        }
        let mut state = self.session.state.lock();
        let waited = state.waiting.remove(self.number).is_some_and(|waiting| waiting.outcome.is_none());
        if waited {
            state.outbox.push(frames::cancelled(self.number));
        }
        drop(state);
        // Wake the writer even if nothing was queued, since a closing session may be waiting for its last
        // call.
        self.session.filled.notify_one();
    }
}

/// A guard that fails all waiting calls when the session's task is dropped.
pub(super) struct ShutdownGuard(pub(super) Arc<Session>);

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        self.0.fail_all("the node is shutting down", true);
    }
}

/// Drives a session until it ends.
pub(super) async fn drive<T: Transport>(guard: ShutdownGuard, transport: T, metrics: Arc<RpcMetrics>) {
    let session = &guard.0;
    tokio::select! {
        biased;
        () = run_stream(session, &transport, &metrics) => {}
        () = watch(session) => unreachable!("the deadline watcher never returns"),
    }
}

/// Opens the stream and runs its reader and writer until it ends.
async fn run_stream<T: Transport>(session: &Arc<Session>, transport: &T, metrics: &RpcMetrics) {
    let (tx, mut rx) = match transport.stream(session.provider, frames::calls()).await {
        Ok(halves) => halves,
        Err(error) => {
            tracing::debug!(peer = %session.provider.short(), %error, "could not open a call stream");
            return session.fail_all("", false);
        }
    };
    rx.expect_many();
    let draining = tx.draining();
    let drained = async {
        draining.cancelled().await;
        session.close();
        pending::<()>().await;
    };
    let writing = spawn_shared(&Handle::current(), write(session.clone(), tx));
    tokio::select! {
        biased;
        ended = read(session, &mut rx, metrics) => session.end(ended),
        _ = AbortOnDropHandle::new(writing) => {}
        () = drained => unreachable!("this future never completes"),
    }
}

async fn read<Rx: StreamRx>(session: &Session, rx: &mut Rx, metrics: &RpcMetrics) -> Result<(), StreamError> {
    // Wake callers in batches, so that their next calls are also sent in one batch.
    let mut reader = AnswerReader::default();
    let mut woken = Wakeups::new().await;
    let mut read = 0_usize;
    loop {
        let frame = match next(rx, || woken.send()).await {
            Ok(Some(frame)) => frame,
            ended => {
                woken.send();
                return ended.map(drop);
            }
        };
        match session.on_answer(&mut reader, frame) {
            Some(caller) => caller.into_iter().for_each(|caller| woken.add(caller)),
            None => {
                metrics.frames_dropped.inc();
            }
        }
        read = read.wrapping_add(1);
        if read.is_multiple_of(READ_AT_ONCE) {
            woken.send();
            yield_now().await;
        }
    }
}

/// Runs the writer and then ends the session.
async fn write<Tx: StreamTx>(session: Arc<Session>, mut tx: Tx) {
    let ended = write_all(&session, &mut tx).await;
    session.end(ended);
}

/// Writes queued frames in batches until the session is closed and no call is waiting.
async fn write_all<Tx: StreamTx>(session: &Session, tx: &mut Tx) -> Result<(), StreamError> {
    loop {
        let outgoing = {
            let mut state = session.state.lock();
            let outgoing = state.outbox.take();
            if outgoing.is_none() && !state.open && state.waiting.len() == 0 {
                break;
            }
            outgoing
        };
        match outgoing {
            Some(OutgoingBatch { batch, bytes }) => {
                tx.send_batch(batch).await?;
                session.state.lock().outbox.sent(bytes);
            }
            None => session.filled.notified().await,
        }
    }
    tx.finish()?;
    // Give the provider time to finish its half.
    sleep(LINGER).await;
    Ok(())
}

/// Enforces deadlines, and closes the session once it has been idle for [`LINGER`].
async fn watch(session: &Session) {
    let mut begun = 0;
    let mut quiet_since = Instant::now();
    loop {
        let next = session.expire(Instant::now());
        {
            let state = session.state.lock();
            if state.begun != begun || state.waiting.len() > 0 {
                begun = state.begun;
                quiet_since = Instant::now();
            }
        }
        if quiet_since.elapsed() >= LINGER {
            session.close();
        }
        tokio::select! {
            biased;
            () = session.earlier.notified() => {}
            () = sleep_until(next) => {}
        }
    }
}
