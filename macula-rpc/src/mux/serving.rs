//! The provider's end of a shared stream.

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

use super::frames::{self, CallReader, Said, Word};
use super::outbox::{Leaving, Outbox};
use super::{IN_FLIGHT_MAX, PAYLOAD_BYTES_MAX, QUEUED_BYTES_MAX, READ_AT_ONCE, next};
use crate::Reply;
use crate::message::Failure;
use crate::server::executor::{AnswerTo, Failed, Started, Work};
use crate::server::host::{Host, Incoming, Refused, Share};
use crate::server::registry::Offer;

/// Large answers to one caller that are sent at once.
const LARGE_MAX: usize = 8;

/// Serves the calls of one stream until its caller ends it, or it is lost.
pub(crate) async fn serve<T: Transport>(
    host: &Arc<Host>,
    transport: &T,
    from: NodeId,
    tx: T::Tx,
    mut rx: T::Rx,
) {
    let serving = Arc::new(Serving {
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
    // Dropped with the connection, too.
    let _ending = Ending(serving.clone());
    rx.expect_many();
    let writing = spawn_shared(&Handle::current(), write(serving.clone(), tx));
    tokio::select! {
        biased;
        Err(error) = read(&serving, &mut rx) => {
            tracing::debug!(peer = %from.short(), %error, "a stream of calls is over");
        }
        // Either all is answered, or nobody reads the answers.
        _ = AbortOnDropHandle::new(writing) => {}
        () = watch(&serving) => unreachable!("it watches for ever"),
        () = send_large(&serving, transport) => unreachable!("it waits for ever"),
    }
}

/// Calls of one peer that run here.
struct Serving {
    host: Arc<Host>,
    caller: NodeId,
    share: Share,
    /// Handlers run on the thread that reads the stream.
    runs_here: bool,
    state: Mutex<State>,
    /// Something is queued, or nothing more may be.
    filled: Notify,
    /// Something was sent.
    drained: Notify,
    /// A deadline is earlier than the one that is waited for.
    earlier: Notify,
    /// There is a large answer.
    large: Notify,
}

#[derive(Default)]
struct State {
    /// Handlers by the numbers of their calls. Whoever takes one out of the table answers its call.
    running: BTreeMap<u64, Started>,
    outbox: Outbox,
    /// The writer was told of what is queued.
    told: bool,
    /// With the numbers of their calls.
    large: VecDeque<(u64, Frame)>,
    look_at: Option<Instant>,
    /// The caller makes no more calls.
    last_call: bool,
}

impl State {
    /// Whether the writer is to be told of what is queued: once, until it takes that.
    fn tell(&mut self) -> bool {
        !std::mem::replace(&mut self.told, true)
    }

    /// Whether every call is answered, and no more will come.
    fn is_over(&self) -> bool {
        self.last_call && self.running.is_empty() && self.outbox.bytes() == 0
    }
}

/// A call whose handler is about to be started.
type Begun = (u64, Work<Asker>);

/// Who made a call: gets the answer, unless the call has been answered meanwhile.
struct Asker {
    serving: Arc<Serving>,
    number: u64,
    /// Whoever runs the handler sends the answer, with those of others.
    is_sent_later: bool,
}

impl Work<Asker> {
    fn send_later(&mut self, is_sent_later: bool) {
        if let Some(asker) = self.asker() {
            asker.is_sent_later = is_sent_later;
        }
    }
}

impl AnswerTo for Asker {
    fn answer(self, answer: Result<Reply, Failed>, offer: &Offer) {
        let number = self.number;
        let load = offer.in_flight();
        let word = match answer {
            Ok(reply) => frames::answer(number, reply, load, offer.options().cache_for),
            Err(failed) => frames::failure(number, Failure::Failed(failed), load),
        };
        if let Some(handler) = self.serving.settle(number, word, self.is_sent_later) {
            handler.stop();
        }
    }
}

impl Serving {
    /// A frame of the caller; gives back a handler that is to be started.
    fn on_frame(self: &Arc<Self>, calls: &mut CallReader, frame: Frame) -> Option<Begun> {
        let said = if frame.kind() == FrameKind::NUMBERED_CALL { calls.read(frame).ok() } else { None };
        match said {
            Some(Said::Call(number, Ok(incoming))) => return self.begin(number, incoming),
            Some(Said::Call(number, Err(cause))) => {
                self.host.metrics.frames_dropped.inc();
                self.fail(number, Failure::BadRequest(cause), 0);
            }
            Some(Said::Cancelled(number)) => self.cancel(number),
            None => {
                self.host.metrics.frames_dropped.inc();
            }
        }
        None
    }

    fn begin(self: &Arc<Self>, number: u64, incoming: Incoming) -> Option<Begun> {
        {
            let state = self.state.lock();
            if state.running.contains_key(&number) {
                drop(state);
                // Its answer would be taken for the other's.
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
            let is_earlier = state.look_at.is_none_or(|at| deadline < at);
            if is_earlier {
                state.look_at = Some(deadline);
            }
            is_earlier
        };
        if is_earlier {
            self.earlier.notify_one();
        }
        let asker = Asker { serving: self.clone(), number, is_sent_later: false };
        let work = Work::new(call, admitted, asker);
        if self.runs_here {
            if let Some(waits) = work.run_now() {
                self.spawn(number, waits);
            }
            return None;
        }
        Some((number, work))
    }

    /// Starts handlers that came together: their threads are woken up once for all of them.
    fn start(self: &Arc<Self>, begun: &mut Vec<Begun>) {
        if begun.len() > 1 {
            let serving = self.clone();
            let together = std::mem::take(begun);
            self.host.spawn(async move { serving.run_together(together) });
        }
        begun.drain(..).for_each(|(number, work)| self.spawn(number, work));
    }

    /// Runs several handlers, where handlers run. A task for a quick one would cost more than the handler: those run one after the
    /// other as far as each gets, and their answers leave together.
    fn run_together(&self, together: Vec<Begun>) {
        let (quick, others): (Vec<_>, Vec<_>) = together.into_iter().partition(|(_, work)| work.is_quick());
        others.into_iter().for_each(|(number, work)| self.spawn(number, work));
        for (number, mut work) in quick {
            // Its caller might have gone before its turn.
            if !self.state.lock().running.contains_key(&number) {
                continue;
            }
            // Its handler was slow for a call before this one: the rest must not wait for each other.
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
            !state.outbox.is_empty() && state.tell()
        };
        if is_left {
            run_here(|| self.filled.notify_one());
        }
    }

    fn spawn(&self, number: u64, work: Work<Asker>) {
        let task = self.host.spawn(work);
        match self.state.lock().running.get_mut(&number) {
            Some(handler) => handler.task = Some(task),
            // It is done, or was stopped meanwhile.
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

    /// The caller waits no longer.
    fn cancel(&self, number: u64) {
        let stopped = self.state.lock().running.remove(&number);
        if let Some(handler) = stopped {
            handler.give_up(&self.host.metrics);
            self.filled.notify_one();
        }
    }

    fn send(&self, number: u64, word: Word) {
        let filled = self.queue(number, word, false, |_| true);
        filled.into_iter().for_each(Notify::notify_one);
    }

    /// Sends what came of a handler, or leaves that to whoever runs it, unless its call has been answered. Gives back the handler if it was
    /// in the table.
    fn settle(&self, number: u64, word: Word, is_sent_later: bool) -> Option<Started> {
        let mut handler = None;
        let mut is_last = false;
        let filled = self.queue(number, word, is_sent_later, |state| {
            handler = state.running.remove(&number);
            is_last = state.running.is_empty();
            handler.is_some()
        });
        match filled {
            // Nothing else would leave with it.
            Some(filled) if is_last && !self.runs_here => run_here(|| filled.notify_one()),
            filled => filled.into_iter().for_each(Notify::notify_one),
        }
        handler
    }

    /// Queues an answer if it is wanted, and says who has to hear of that.
    fn queue(
        &self,
        number: u64,
        word: Word,
        is_sent_later: bool,
        wanted: impl FnOnce(&mut State) -> bool,
    ) -> Option<&Notify> {
        const KIND: FrameKind = FrameKind::NUMBERED_ANSWER;
        let mut state = self.state.lock();
        if !wanted(&mut state) {
            return None;
        }
        let queued = if word.payload.len() > PAYLOAD_BYTES_MAX {
            Frame::new(KIND, &word.header, word.payload).map(|frame| {
                state.outbox.reserve(frame.wire_len());
                state.large.push_back((number, frame));
                Some(&self.large)
            })
        } else {
            let queued = state.outbox.push_new(KIND, &word.header, word.payload);
            queued.map(|_| (!is_sent_later && state.tell()).then_some(&self.filled))
        };
        // Replies were checked against these very limits before.
        queued.inspect_err(|error| tracing::error!(%error, "could not encode an answer")).ok()?
    }

    fn sent(&self, bytes: usize) {
        self.state.lock().outbox.sent(bytes);
        self.drained.notify_one();
    }

    fn is_full(&self) -> bool {
        self.state.lock().outbox.bytes() >= QUEUED_BYTES_MAX
    }

    /// Waits until the caller has taken enough of its answers.
    async fn room(&self) {
        while self.is_full() {
            self.drained.notified().await;
        }
    }

    /// Stops the handlers whose time is up, and says when to look again.
    fn expire(&self, now: Instant) -> Option<Instant> {
        let is_late = |(number, run): (&u64, &Started)| (run.deadline <= now).then_some(*number);
        let late: Vec<u64> = self.state.lock().running.iter().filter_map(is_late).collect();
        for number in late {
            let word = frames::failure(number, Failure::Failed(Failed::Deadline), 0);
            if let Some(handler) = self.settle(number, word, false) {
                handler.give_up(&self.host.metrics);
            }
        }
        let mut state = self.state.lock();
        state.look_at = state.running.values().map(|run| run.deadline).min();
        state.look_at
    }
}

/// Reads calls until the caller has no more.
async fn read<Rx: StreamRx>(serving: &Arc<Serving>, rx: &mut Rx) -> Result<(), StreamError> {
    let mut calls = CallReader::new(serving.caller);
    let mut begun = Vec::new();
    let mut read = 0_usize;
    while let Some(frame) = next(rx, || serving.start(&mut begun)).await? {
        begun.extend(serving.on_frame(&mut calls, frame));
        read = read.wrapping_add(1);
        if serving.is_full() {
            serving.start(&mut begun);
            serving.room().await;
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

/// Sends what is queued, all that is there at once, until the last call is answered.
async fn write<Tx: StreamTx>(serving: Arc<Serving>, mut tx: Tx) {
    loop {
        let leaving = {
            let mut state = serving.state.lock();
            let leaving = state.outbox.take();
            state.told = false;
            if leaving.is_none() && state.is_over() {
                break;
            }
            leaving
        };
        match leaving {
            Some(Leaving { batch, bytes }) => {
                if tx.send_batch(batch).await.is_err() {
                    return;
                }
                serving.sent(bytes);
            }
            None => serving.filled.notified().await,
        }
    }
    // It fails if the caller is gone, and then nobody needs it.
    let _ = tx.finish();
}

async fn watch(serving: &Serving) {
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

/// Sends large answers, each on a stream of its own, so that no other answer waits for them.
async fn send_large<T: Transport>(serving: &Arc<Serving>, transport: &T) {
    let mut sending = JoinSet::new();
    loop {
        let next = if sending.len() < LARGE_MAX { serving.state.lock().large.pop_front() } else { None };
        if let Some((number, frame)) = next {
            let serving = serving.clone();
            let transport = transport.clone();
            sending.spawn(async move {
                let bytes = frame.wire_len();
                // If it fails, its caller is gone, or the stream that it waits on fails as well.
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

/// Stops what runs, when nobody is left to answer.
struct Ending(Arc<Serving>);

impl Drop for Ending {
    fn drop(&mut self) {
        let running = std::mem::take(&mut self.0.state.lock().running);
        running.values().for_each(|handler| handler.give_up(&self.0.host.metrics));
    }
}
