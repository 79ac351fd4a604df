//! The provider's end of a multiplexed stream.

use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::sync::Arc;

use macula_proto::{Frame, FrameKind, NodeId};
use macula_transport::{StreamError, StreamRx, StreamTx, Transport, run_here, spawn_shared};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::frames::{self, CallReader, CallerMessage, EncodedAnswer};
use super::outbox::{Outbox, OutgoingBatch};
use super::{IN_FLIGHT_MAX, PAYLOAD_BYTES_MAX, QUEUED_BYTES_MAX, READ_AT_ONCE, next};
use crate::Reply;
use crate::message::Failure;
use crate::server::executor::{AnswerTo, Failed, HandlerTask, Started};
use crate::server::host::{Host, Incoming, Refused, Share};
use crate::server::registry::Offer;

/// Maximum number of large answers sent concurrently to one caller.
const LARGE_MAX: usize = 8;

/// Serves the calls on one stream until the caller finishes it or the connection is lost.
pub(crate) async fn serve<T: Transport>(
    host: &Arc<Host>,
    transport: &T,
    from: NodeId,
    tx: T::Tx,
    mut rx: T::Rx,
) {
    let serving = Arc::new(ServedStream {
        host: host.clone(),
        caller: from,
        share: host.share_of(from),
        runs_here: host.runs_here(),
        state: Mutex::default(),
        filled: Notify::new(),
        drained: Notify::new(),
        earlier: Notify::new(),
        large: Notify::new(),
    });
    // The guard also runs if this future is dropped along with the connection.
    let _guard = ShutdownGuard(serving.clone());
    rx.expect_many();
    let writing = spawn_shared(&Handle::current(), write(serving.clone(), tx));
    tokio::select! {
        biased;
        Err(error) = read(&serving, &mut rx) => {
            tracing::debug!(peer = %from.short(), %error, "multiplexed call stream failed");
        }
        // All calls have been answered, or the caller has stopped reading.
        _ = AbortOnDropHandle::new(writing) => {}
        () = watch(&serving) => unreachable!("the deadline watcher never returns"),
        () = send_large(&serving, transport) => unreachable!("this future never completes"),
    }
}

/// The provider's state for one multiplexed stream.
struct ServedStream {
    host: Arc<Host>,
    caller: NodeId,
    share: Share,
    /// Whether handlers run on the thread that reads the stream.
    runs_here: bool,
    state: Mutex<State>,
    /// Wakes the writer when frames are queued or the stream may be finished.
    filled: Notify,
    /// Wakes the reader when queued bytes have been sent.
    drained: Notify,
    /// Wakes the deadline watcher when an earlier deadline is added.
    earlier: Notify,
    /// Signals that a large answer is queued.
    large: Notify,
}

#[derive(Default)]
struct State {
    /// Running handlers by call number. The task that removes an entry is responsible for answering the call.
    running: BTreeMap<u64, Started>,
    outbox: Outbox,
    /// Whether the writer has been notified since it last took the queue.
    writer_notified: bool,
    /// Large answers with their call numbers.
    large: VecDeque<(u64, Frame)>,
    next_check: Option<Instant>,
    /// Whether the caller has finished its half of the stream.
    last_call: bool,
}

impl State {
    /// Marks the writer as notified, and returns whether it still has to be woken.
    fn mark_writer_notified(&mut self) -> bool {
        !std::mem::replace(&mut self.writer_notified, true)
    }

    /// Returns whether all calls have been answered and no more will arrive.
    fn is_over(&self) -> bool {
        self.last_call && self.running.is_empty() && self.outbox.bytes() == 0
    }
}

/// An admitted call and its number, before the handler starts.
type ReadyCall = (u64, HandlerTask<Responder>);

/// Sends a handler's result to the caller, unless the call has already been answered.
struct Responder {
    serving: Arc<ServedStream>,
    number: u64,
    /// Whether to skip waking the writer, because the batch runner wakes it once for all answers.
    is_sent_later: bool,
}

impl HandlerTask<Responder> {
    fn send_later(&mut self, is_sent_later: bool) {
        if let Some(responder) = self.responder() {
            responder.is_sent_later = is_sent_later;
        }
    }
}

impl AnswerTo for Responder {
    fn answer(self, answer: Result<Reply, Failed>, offer: &Offer) {
        let number = self.number;
        let load = offer.in_flight();
        let encoded = match answer {
            Ok(reply) => frames::answer(number, reply, load, offer.options().cache_for),
            Err(failed) => frames::failure(number, Failure::Failed(failed), load),
        };
        if let Some(handler) = self.serving.settle(number, encoded, self.is_sent_later) {
            handler.stop();
        }
    }
}

impl ServedStream {
    /// Handles a frame from the caller. Returns the call if its handler still has to be started.
    fn on_frame(self: &Arc<Self>, calls: &mut CallReader, frame: Frame) -> Option<ReadyCall> {
        let decoded = if frame.kind() == FrameKind::NUMBERED_CALL { calls.read(frame).ok() } else { None };
        match decoded {
            Some(CallerMessage::Call(number, Ok(incoming))) => return self.begin(number, incoming),
            Some(CallerMessage::Call(number, Err(cause))) => {
                self.host.metrics.frames_dropped.inc();
                self.fail(number, Failure::BadRequest(cause), 0);
            }
            Some(CallerMessage::Cancelled(number)) => self.cancel(number),
            None => {
                self.host.metrics.frames_dropped.inc();
            }
        }
        None
    }

    fn begin(self: &Arc<Self>, number: u64, incoming: Incoming) -> Option<ReadyCall> {
        {
            let state = self.state.lock();
            if state.running.contains_key(&number) {
                drop(state);
                // Drop a duplicate number, because any response would be mistaken for that of the running
                // call.
                self.host.metrics.frames_dropped.inc();
                return None;
            }
            if state.running.len() >= IN_FLIGHT_MAX {
                drop(state);
                self.refuse(number, Refused::Overloaded { load: IN_FLIGHT_MAX as u32 });
                return None;
            }
        }
        let admitted =
            self.host.admit(&incoming, &self.share).map_err(|refused| self.refuse(number, refused)).ok()?;
        let deadline = self.host.deadline(incoming.timeout);
        let cancel = CancellationToken::new();
        let call = incoming.into_call(deadline, cancel.clone());
        let is_earlier = {
            let mut state = self.state.lock();
            state.running.insert(number, Started { cancel, deadline, task: None });
            let is_earlier = state.next_check.is_none_or(|at| deadline < at);
            if is_earlier {
                state.next_check = Some(deadline);
            }
            is_earlier
        };
        if is_earlier {
            self.earlier.notify_one();
        }
        let responder = Responder { serving: self.clone(), number, is_sent_later: false };
        let work = HandlerTask::new(call, admitted, responder);
        if self.runs_here {
            if let Some(waits) = work.run_now() {
                self.spawn(number, waits);
            }
            return None;
        }
        Some((number, work))
    }

    /// Starts the handlers of calls that arrived together, waking the handler runtime only once.
    fn start(self: &Arc<Self>, begun: &mut Vec<ReadyCall>) {
        if begun.len() > 1 {
            let serving = self.clone();
            let together = std::mem::take(begun);
            self.host.spawn(async move { serving.run_together(together) });
        }
        begun.drain(..).for_each(|(number, work)| self.spawn(number, work));
    }

    /// Runs a batch of handlers on the handler runtime.
    ///
    /// Spawning a task would cost more than running a quick handler, so quick handlers are polled in sequence
    /// and their answers are sent together.
    fn run_together(&self, together: Vec<ReadyCall>) {
        let (quick, others): (Vec<_>, Vec<_>) = together.into_iter().partition(|(_, work)| work.is_quick());
        others.into_iter().for_each(|(number, work)| self.spawn(number, work));
        for (number, mut work) in quick {
            // The call may have been cancelled while it was waiting.
            if !self.state.lock().running.contains_key(&number) {
                continue;
            }
            // An earlier call in this batch was slow, so the remaining ones get their own tasks.
            if !work.is_quick() {
                self.spawn(number, work);
                continue;
            }
            work.send_later(true);
            if let Some(mut waits) = work.run_now() {
                waits.send_later(false);
                self.spawn(number, waits);
            }
        }
        let is_left = {
            let mut state = self.state.lock();
            !state.outbox.is_empty() && state.mark_writer_notified()
        };
        if is_left {
            run_here(|| self.filled.notify_one());
        }
    }

    fn spawn(&self, number: u64, work: HandlerTask<Responder>) {
        let task = self.host.spawn(work);
        match self.state.lock().running.get_mut(&number) {
            Some(handler) => handler.task = Some(task),
            // The handler has already finished or been stopped.
            None => task.abort(),
        }
    }

    fn refuse(&self, number: u64, refused: Refused) {
        let load = match refused {
            Refused::Overloaded { load } => load,
            _ => 0,
        };
        self.fail(number, Failure::Refused(refused), load);
    }

    fn fail(&self, number: u64, failure: Failure, load: u32) {
        self.send(number, frames::failure(number, failure, load));
    }

    /// Stops the handler of a call that the caller has cancelled.
    fn cancel(&self, number: u64) {
        let stopped = self.state.lock().running.remove(&number);
        if let Some(handler) = stopped {
            handler.abandon(&self.host.metrics);
            self.filled.notify_one();
        }
    }

    fn send(&self, number: u64, encoded: EncodedAnswer) {
        let filled = self.queue(number, encoded, false, |_| true);
        filled.into_iter().for_each(Notify::notify_one);
    }

    /// Queues a call's answer unless it already has one, and returns its handler if it was still registered.
    /// With `is_sent_later`, the writer is not woken.
    fn settle(&self, number: u64, encoded: EncodedAnswer, is_sent_later: bool) -> Option<Started> {
        let mut handler = None;
        let mut is_last = false;
        let filled = self.queue(number, encoded, is_sent_later, |state| {
            handler = state.running.remove(&number);
            is_last = state.running.is_empty();
            handler.is_some()
        });
        match filled {
            // No other answer can join this batch, so send it immediately.
            Some(filled) if is_last && !self.runs_here => run_here(|| filled.notify_one()),
            filled => filled.into_iter().for_each(Notify::notify_one),
        }
        handler
    }

    /// Queues an answer if `wanted` returns true, and returns the `Notify` to signal, if any.
    fn queue(
        &self,
        number: u64,
        encoded: EncodedAnswer,
        is_sent_later: bool,
        wanted: impl FnOnce(&mut State) -> bool,
    ) -> Option<&Notify> {
        const KIND: FrameKind = FrameKind::NUMBERED_ANSWER;
        let mut state = self.state.lock();
        if !wanted(&mut state) {
            return None;
        }
        let queued = if encoded.payload.len() > PAYLOAD_BYTES_MAX {
            Frame::new(KIND, &encoded.header, encoded.payload).map(|frame| {
                state.outbox.reserve(frame.wire_len());
                state.large.push_back((number, frame));
                Some(&self.large)
            })
        } else {
            let queued = state.outbox.push_new(KIND, &encoded.header, encoded.payload);
            queued.map(|_| (!is_sent_later && state.mark_writer_notified()).then_some(&self.filled))
        };
        // Encoding should not fail, because replies have already been checked against the frame limits.
        queued.inspect_err(|error| tracing::error!(%error, "could not encode an answer")).ok()?
    }

    fn sent(&self, bytes: usize) {
        self.state.lock().outbox.sent(bytes);
        self.drained.notify_one();
    }

    fn is_full(&self) -> bool {
        self.state.lock().outbox.bytes() >= QUEUED_BYTES_MAX
    }

    /// Waits until the queue of answers is below its limit.
    async fn wait_for_capacity(&self) {
        while self.is_full() {
            self.drained.notified().await;
        }
    }

    /// Stops handlers whose deadline has passed, and returns the next deadline.
    fn expire(&self, now: Instant) -> Option<Instant> {
        let is_late = |(number, run): (&u64, &Started)| (run.deadline <= now).then_some(*number);
        let late: Vec<u64> = self.state.lock().running.iter().filter_map(is_late).collect();
        for number in late {
            let encoded = frames::failure(number, Failure::Failed(Failed::Deadline), 0);
            if let Some(handler) = self.settle(number, encoded, false) {
                handler.abandon(&self.host.metrics);
            }
        }
        let mut state = self.state.lock();
        state.next_check = state.running.values().map(|run| run.deadline).min();
        state.next_check
    }
}

/// Reads calls until the caller finishes the stream.
async fn read<Rx: StreamRx>(serving: &Arc<ServedStream>, rx: &mut Rx) -> Result<(), StreamError> {
    let mut calls = CallReader::new(serving.caller);
    let mut begun = Vec::new();
    let mut read = 0_usize;
    while let Some(frame) = next(rx, || serving.start(&mut begun)).await? {
        begun.extend(serving.on_frame(&mut calls, frame));
        read = read.wrapping_add(1);
        if serving.is_full() {
            serving.start(&mut begun);
            serving.wait_for_capacity().await;
        } else if read.is_multiple_of(READ_AT_ONCE) {
            serving.start(&mut begun);
            yield_now().await;
        }
    }
    serving.start(&mut begun);
    serving.state.lock().last_call = true;
    serving.filled.notify_one();
    Ok(())
}

/// Writes queued answers in batches until the last call has been answered.
async fn write<Tx: StreamTx>(serving: Arc<ServedStream>, mut tx: Tx) {
    loop {
        let outgoing = {
            let mut state = serving.state.lock();
            let outgoing = state.outbox.take();
            state.writer_notified = false;
            if outgoing.is_none() && state.is_over() {
                break;
            }
            outgoing
        };
        match outgoing {
            Some(OutgoingBatch { batch, bytes }) => {
                if tx.send_batch(batch).await.is_err() {
                    return;
                }
                serving.sent(bytes);
            }
            None => serving.filled.notified().await,
        }
    }
    // This fails only if the caller is gone.
    let _ = tx.finish();
}

async fn watch(serving: &ServedStream) {
    loop {
        let late = async {
            match serving.expire(Instant::now()) {
                Some(at) => sleep_until(at).await,
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            () = serving.earlier.notified() => {}
            () = late => {}
        }
    }
}

/// Sends each large answer on a dedicated stream, so that it does not delay the others.
async fn send_large<T: Transport>(serving: &Arc<ServedStream>, transport: &T) {
    let mut sending = JoinSet::new();
    loop {
        let next = if sending.len() < LARGE_MAX { serving.state.lock().large.pop_front() } else { None };
        if let Some((number, frame)) = next {
            let serving = serving.clone();
            let transport = transport.clone();
            sending.spawn(async move {
                let bytes = frame.wire_len();
                // On failure, either the caller is gone or the multiplexed stream will fail too.
                if let Ok((mut tx, _)) = transport.stream(serving.caller, frames::announced(number)).await
                    && tx.send(frame).await.is_ok()
                {
                    let _ = tx.finish();
                }
                serving.sent(bytes);
                serving.filled.notify_one();
            });
            continue;
        }
        tokio::select! {
            biased;
            Some(_) = sending.join_next() => {}
            () = serving.large.notified(), if sending.len() < LARGE_MAX => {}
        }
    }
}

/// A guard that stops all running handlers when the stream ends.
struct ShutdownGuard(Arc<ServedStream>);

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        let running = std::mem::take(&mut self.0.state.lock().running);
        running.values().for_each(|handler| handler.abandon(&self.0.host.metrics));
    }
}
