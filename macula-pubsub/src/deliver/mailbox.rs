//! The bounded message queue of one subscriber.
//!
//! ```text
//!   offer ──▶ [ parked ]──▶[ queue ]──▶ recv
//!               Wait only    bounded in messages and bytes
//! ```
//!
//! When the queue is full, a new message either evicts the oldest one (`DropOldest`) or is *parked*: it waits
//! outside the queue until there is room or its deadline passes (`Wait`). Parked messages are never
//! overtaken. If one publisher occupies more than half of a full queue, its messages are evicted first.
//!
//! A burst from the network can fill the queue before the thread of a fast subscriber is scheduled. The receive path
//! therefore [pauses](Mailbox::pause_until_empty) for a subscriber that has kept up so far.
//!
//! Retained values are delivered first. Until they have been looked up and received, the queue's limits are
//! raised so that live messages are not lost.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{AcqRel, Release};
use std::time::Duration;

use macula_proto::{Name, NodeId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::deliver::queue::{Queue, QueueLimit};
use crate::deliver::receipt::Receipt;
use crate::deliver::run::Run;
use crate::message::Envelope;
use crate::{LagPolicy, Message, SubscribeOptions};

/// Minimum queue capacity while a subscriber is catching up on retained values.
const CATCH_UP_MESSAGES_MAX: usize = 65_536;
const CATCH_UP_BYTES_MAX: usize = 64 * 1024 * 1024;

/// How long to check whether live messages duplicate a delivered retained value. A publisher stores the value
/// before sending the live message, which is expected to arrive within this time.
const RETAINED_MARK_TTL: Duration = Duration::from_secs(60);

/// Result of offering a message to a mailbox.
#[derive(Debug)]
pub(crate) enum Offer {
    /// The message was queued, or the subscriber already has it as a retained value.
    Taken {
        /// Number of older messages evicted to make room.
        evicted: u64,
    },
    /// The queue is full and the message may not wait.
    Dropped,
    /// The subscription has ended.
    Gone,
    /// The message is waiting for room; see [`Parked::settle`].
    Parked(Parked),
}

/// A message waiting for queue space. Dropping this handle discards the message.
#[derive(Debug)]
pub(crate) struct Parked {
    mailbox: Arc<Mailbox>,
    ticket: u64,
    admitted: oneshot::Receiver<()>,
}

#[derive(Debug)]
pub(crate) struct Mailbox {
    state: Mutex<State>,
    messages_max: usize,
    bytes_max: usize,
    lag: LagPolicy,
    filled: Notify,
    /// Notified when the subscriber is ready for the next deferred value, or the mailbox closes.
    drained: Notify,
    /// Notified when the subscriber has emptied the queue while the receive path is paused.
    emptied: Notify,
    /// Whether a deferred wake-up is already scheduled.
    will_be_woken: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// Retained values, which are delivered before `queue` and do not count towards its limits.
    first: Queue,
    queue: Queue,
    is_catching_up: bool,
    /// Whether further retained values are being loaded. `queue` is not delivered until they have been.
    is_deferring: bool,
    parked: VecDeque<Waiting>,
    next_ticket: u64,
    closed: bool,
    /// Whether messages are acknowledged when they are offered, whatever becomes of them.
    is_observer: bool,
    /// Whether the subscriber has waited for a message since it last let a pause time out.
    keeps_up: bool,
    /// Whether the receive path waits for `emptied`.
    is_paused: bool,
    counts: Counts,
    /// Retained values given to the subscriber. An entry is removed when a newer message arrives from the
    /// same publisher on that topic, or after [`RETAINED_MARK_TTL`].
    retained: BTreeMap<(NodeId, Name), RetainedMark>,
    /// When entries were last added to `retained`.
    marked: Option<Instant>,
}

#[derive(Debug)]
struct RetainedMark {
    epoch: u64,
    sequence: u64,
}

#[derive(Debug)]
struct Waiting {
    ticket: u64,
    message: Message,
    admitted: oneshot::Sender<()>,
}

/// Queue space reserved for a run of messages. Holds the mailbox's lock.
#[derive(Debug)]
pub(crate) struct Room<'a> {
    mailbox: &'a Mailbox,
    state: MutexGuard<'a, State>,
}

/// Statistics of a mailbox.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// Number of queued messages.
    pub(crate) queued: usize,
    /// Total payload size of the queued messages, in bytes.
    pub(crate) queued_bytes: usize,
    /// Number of messages received by the subscriber.
    pub(crate) delivered: u64,
    /// Number of messages dropped because the subscriber lagged.
    pub(crate) lagged: u64,
}

impl Mailbox {
    pub(crate) fn new(options: &SubscribeOptions) -> Self {
        Self {
            state: Mutex::default(),
            messages_max: options.queue_messages.get(),
            bytes_max: options.queue_bytes.get(),
            lag: options.lag,
            filled: Notify::new(),
            drained: Notify::new(),
            emptied: Notify::new(),
            will_be_woken: AtomicBool::new(false),
        }
    }

    /// Offers a message without blocking. If the queue is full, the message waits for room only if `may_wait`
    /// is set and the lag policy allows it.
    pub(crate) fn offer(self: &Arc<Self>, message: Message, may_wait: bool) -> Offer {
        let offer = self.offer_quietly(message, may_wait);
        wake(self);
        offer
    }

    /// Like [`offer`](Self::offer), but leaves it to the caller to [`wake`](Self::wake) the subscriber once
    /// per batch. The subscriber is still woken when the queue becomes half full or full.
    pub(crate) fn offer_quietly(self: &Arc<Self>, mut message: Message, may_wait: bool) -> Offer {
        let mut state = self.state.lock();
        if state.closed {
            return Offer::Gone;
        }
        if state.is_observer
            && let Some(receipt) = message.receipt.take()
        {
            receipt.received();
        }
        if state.has_marks() && state.has_newer(&message) {
            // The subscriber already has this message as a retained value.
            message.receipt.iter().for_each(Receipt::received);
            return Offer::Taken { evicted: 0 };
        }
        if state.parked.is_empty() && self.has_room(&state, message.payload.len()) {
            let before = state.queue.len();
            state.queue.push_back(message);
            self.wake_if_half_full(before, state);
            return Offer::Taken { evicted: 0 };
        }
        let offer = match self.lag {
            LagPolicy::DropOldest => {
                let evicted = self.make_room(&mut state, &message.publisher, 1, message.payload.len());
                state.queue.push_back(message);
                Offer::Taken { evicted }
            }
            LagPolicy::Wait if may_wait => Offer::Parked(self.park(&mut state, message)),
            LagPolicy::Wait => {
                state.counts.lagged += 1;
                Offer::Dropped
            }
        };
        drop(state);
        self.wake();
        offer
    }

    /// Reserves room for all messages of `run`, or returns `None` if they must be offered individually.
    pub(crate) fn room_for(&self, run: &Run) -> Option<Room<'_>> {
        let mut state = self.state.lock();
        let is_plain = !state.closed && !state.has_marks() && state.parked.is_empty();
        let has_room = match self.lag {
            // Older messages can be evicted, so the run only has to fit in an empty queue.
            LagPolicy::DropOldest => run.messages <= self.messages_max && run.bytes <= self.bytes_max,
            LagPolicy::Wait => self.has_room_for(&state, run.messages, run.bytes),
        };
        (is_plain && has_room).then_some(Room { mailbox: self, state })
    }

    /// Returns whether `run` would overflow the queue of a subscriber that is worth a pause.
    pub(crate) fn needs_pause(&self, run: &Run) -> bool {
        let state = self.state.lock();
        let is_full = !state.queue.is_empty() && !self.has_room_for(&state, run.messages, run.bytes);
        is_full && state.keeps_up && !state.is_observer && !state.closed
    }

    /// Waits until the subscriber has emptied the queue. If `deadline` passes first, the subscriber gets no further
    /// pause until it has done so.
    pub(crate) async fn pause_until_empty(&self, deadline: Instant) {
        let emptied = self.emptied.notified();
        {
            let mut state = self.state.lock();
            if state.queue.is_empty() {
                return;
            }
            state.is_paused = true;
        }
        if tokio::time::timeout_at(deadline, emptied).await.is_err() {
            self.state.lock().keeps_up = false;
        }
    }

    /// Records that the subscriber is about to wait for a message.
    fn on_idle(&self, state: &mut State) {
        state.keeps_up = state.queue.is_empty();
        if std::mem::take(&mut state.is_paused) {
            self.emptied.notify_waiters();
        }
    }

    fn wake_if_half_full(&self, before: usize, state: MutexGuard<'_, State>) {
        let half = self.messages_max.div_ceil(2);
        if before < half && state.queue.len() >= half {
            drop(state);
            self.filled.notify_one();
        }
    }

    /// Schedules a call to [`wake`](Self::wake), unless one is already scheduled.
    pub(crate) fn wake_later(self: &Arc<Self>, to_wake: &ToWake) {
        if !self.will_be_woken.swap(true, AcqRel) {
            to_wake.lock().push(self.clone());
        }
    }

    /// Wakes the subscriber.
    pub(crate) fn wake(&self) {
        // Clear the flag first, so that a concurrent offer schedules another wake-up.
        self.will_be_woken.store(false, Release);
        self.filled.notify_one();
    }

    /// Acknowledges the queued messages, and each further one when it is offered.
    pub(crate) fn make_observer(&self) {
        let mut state = self.state.lock();
        state.is_observer = true;
        let receipts = state.queue.take_receipts();
        // Dropping receipts notifies publishers, so it must happen outside the lock.
        drop(state);
        receipts.iter().for_each(Receipt::received);
    }

    /// Raises the queue's limits until the subscriber has received its retained values.
    pub(crate) fn begin_catch_up(&self) {
        self.state.lock().is_catching_up = true;
    }

    /// Holds live messages back until [`end_deferral`](Self::end_deferral).
    pub(crate) fn begin_deferral(&self) {
        let mut state = self.state.lock();
        state.is_deferring = !state.closed;
    }

    /// Waits until the subscriber has received the queued retained values. Returns `false` if the mailbox is
    /// closed.
    pub(crate) async fn wait_for_retained_room(&self) -> bool {
        loop {
            {
                let state = self.state.lock();
                if state.closed || state.first.is_empty() {
                    return !state.closed;
                }
            }
            self.drained.notified().await;
        }
    }

    pub(crate) fn end_deferral(&self) {
        self.state.lock().is_deferring = false;
        self.filled.notify_one();
    }

    /// Counts a retained value that could not be loaded.
    pub(crate) fn count_lost(&self) {
        self.state.lock().counts.lagged += 1;
    }

    /// Queues retained values ahead of all other messages. Returns how many were queued and how many were
    /// dropped.
    ///
    /// After [`begin_catch_up`](Self::begin_catch_up), all values are accepted; otherwise only those that
    /// fit. Values [covered by a live message](crate::deliver::queue::QueueSummary::covers) are skipped.
    pub(crate) fn put_first(&self, messages: Vec<Message>) -> (usize, u64) {
        let mut state = self.state.lock();
        let queued = state.queue.queued();
        state.marked = Some(Instant::now());
        let mut taken = 0;
        let mut lost = 0;
        for message in messages.into_iter().rev() {
            if queued.covers(&message) {
                continue;
            }
            let has_room = state.parked.is_empty() && self.has_room(&state, message.payload.len());
            if state.closed || !(state.is_catching_up || has_room) {
                lost += 1;
                continue;
            }
            let mark = RetainedMark { epoch: message.epoch, sequence: message.sequence };
            state.retained.insert((message.publisher, message.topic.clone()), mark);
            if state.is_catching_up {
                state.first.push_front(message);
            } else {
                state.queue.push_front(message);
            }
            taken += 1;
        }
        state.counts.lagged += lost;
        drop(state);
        self.filled.notify_one();
        (taken, lost)
    }

    /// Returns whether the queue lacks room for a message of `message_bytes`, and the number of queued
    /// messages. Sorting by this tuple puts the least loaded mailbox first.
    pub(crate) fn load(&self, message_bytes: usize) -> (bool, usize) {
        let state = self.state.lock();
        (!state.parked.is_empty() || !self.has_room(&state, message_bytes), state.queue.len())
    }

    /// Waits for the next message. Returns `None` once the mailbox is closed and empty. Cancel-safe.
    pub(crate) async fn recv(&self) -> Option<Message> {
        loop {
            {
                let mut state = self.state.lock();
                if let Some(message) = self.take(&mut state) {
                    return Some(message);
                }
                if state.closed {
                    return None;
                }
                self.on_idle(&mut state);
            }
            // No wake-up is lost: there is a single receiver, and `Notify` stores a permit for it.
            self.filled.notified().await;
        }
    }

    /// Like [`recv`](Self::recv), but appends up to `messages_max` messages and returns their number.
    pub(crate) async fn recv_many(&self, messages: &mut Vec<Message>, messages_max: usize) -> usize {
        let before = messages.len();
        loop {
            {
                let mut state = self.state.lock();
                self.take_many(&mut state, messages, before.saturating_add(messages_max));
                let taken = messages.len() - before;
                if taken > 0 || state.closed || messages_max == 0 {
                    return taken;
                }
                self.on_idle(&mut state);
            }
            self.filled.notified().await;
        }
    }

    /// Returns the next message without waiting.
    pub(crate) fn try_recv(&self) -> Option<Message> {
        self.take(&mut self.state.lock())
    }

    /// Stops accepting messages. Queued messages can still be received, while parked ones are dropped.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        state.is_deferring = false;
        state.counts.lagged += state.parked.len() as u64;
        state.parked.clear();
        drop(state);
        self.drained.notify_one();
        self.filled.notify_one();
    }

    /// Closes the mailbox and frees its messages, since other handles may outlive the receiver.
    pub(crate) fn abandon(&self) {
        self.close();
        let mut state = self.state.lock();
        let queued = (std::mem::take(&mut state.first), std::mem::take(&mut state.queue));
        drop(state);
        // Dropping receipts notifies publishers, so it must happen outside the lock.
        drop(queued);
    }

    pub(crate) fn counts(&self) -> Counts {
        let state = self.state.lock();
        Counts {
            queued: state.first.len() + state.queue.len(),
            queued_bytes: state.first.bytes() + state.queue.bytes(),
            ..state.counts
        }
    }

    /// Returns the number of evicted messages whose publishers were waiting for an acknowledgement.
    pub(crate) fn evicted_awaited(&self) -> u64 {
        self.state.lock().queue.evicted_awaited
    }

    fn has_room(&self, state: &State, message_bytes: usize) -> bool {
        // An empty queue accepts any message. Otherwise, an oversized message could never be delivered.
        state.queue.is_empty() || self.has_room_for(state, 1, message_bytes)
    }

    fn has_room_for(&self, state: &State, messages: usize, bytes: usize) -> bool {
        let State { queue, is_catching_up, .. } = state;
        let (messages_max, bytes_max) = match is_catching_up {
            true => (self.messages_max.max(CATCH_UP_MESSAGES_MAX), self.bytes_max.max(CATCH_UP_BYTES_MAX)),
            false => (self.messages_max, self.bytes_max),
        };
        queue.len() + messages <= messages_max && queue.bytes() + bytes <= bytes_max
    }

    /// Evicts old messages until the new ones fit or the queue is empty. Returns the number evicted.
    fn make_room(&self, state: &mut State, publisher: &NodeId, messages: usize, bytes: usize) -> u64 {
        let mut evicted = 0;
        while !self.has_room_for(state, messages, bytes) && !state.queue.is_empty() {
            let has_too_many = state.queue.len() + messages > self.messages_max;
            let scarce = if has_too_many { QueueLimit::Messages } else { QueueLimit::Bytes };
            evicted += state.queue.make_room(publisher, scarce) as u64;
        }
        state.counts.lagged += evicted;
        evicted
    }

    fn park(self: &Arc<Self>, state: &mut State, message: Message) -> Parked {
        let (admit, admitted) = oneshot::channel();
        let ticket = state.next_ticket;
        state.next_ticket += 1;
        state.parked.push_back(Waiting { ticket, message, admitted: admit });
        Parked { mailbox: self.clone(), ticket, admitted }
    }

    #[inline]
    fn take(&self, state: &mut State) -> Option<Message> {
        if state.is_deferring && state.first.is_empty() {
            return None;
        }
        let message = state.first.pop_front().or_else(|| state.queue.pop_front())?;
        self.catch_up(state);
        if let Some(receipt) = &message.receipt {
            receipt.received();
        }
        state.counts.delivered += 1;
        self.admit(state);
        Some(message)
    }

    /// Moves messages into `messages` until the queue is empty or `len_max` is reached.
    fn take_many(&self, state: &mut State, messages: &mut Vec<Message>, len_max: usize) {
        while messages.len() < len_max {
            let taken = match state.first.is_empty() && !state.is_deferring {
                true => state.queue.take_run(messages, len_max - messages.len()),
                false => 0,
            };
            if taken > 0 {
                self.catch_up(state);
                state.counts.delivered += taken as u64;
                self.admit(state);
            } else if let Some(message) = self.take(state) {
                messages.push(message);
            } else {
                return;
            }
        }
    }

    /// Restores the normal limits once all retained values have been received and the backlog is within those
    /// limits.
    #[inline]
    fn catch_up(&self, state: &mut State) {
        let State { first, queue, is_catching_up, is_deferring, .. } = state;
        if *is_deferring {
            self.drained.notify_one();
        } else if *is_catching_up && first.is_empty() {
            *is_catching_up = queue.len() > self.messages_max || queue.bytes() > self.bytes_max;
            // Free the buffer, which may have grown very large.
            *first = Queue::default();
        }
    }

    /// Moves parked messages into the queue while there is room.
    fn admit(&self, state: &mut State) {
        while state.parked.front().is_some_and(|front| self.has_room(state, front.message.payload.len())) {
            let Some(waiting) = state.parked.pop_front() else { return };
            state.queue.push_back(waiting.message);
            // The message stays queued even if the sender has stopped waiting.
            let _ = waiting.admitted.send(());
        }
    }
}

impl State {
    /// Returns whether incoming messages must still be checked against retained values.
    fn has_marks(&mut self) -> bool {
        let are_old = |marked: Instant| marked.elapsed() >= RETAINED_MARK_TTL;
        if !self.retained.is_empty() && self.marked.is_some_and(are_old) {
            self.retained = BTreeMap::new();
        }
        !self.retained.is_empty()
    }

    /// Returns whether the subscriber already has this message, or a newer one, as a retained value.
    fn has_newer(&mut self, message: &Message) -> bool {
        let source = (message.publisher, message.topic.clone());
        let Some(mark) = self.retained.get(&source) else { return false };
        let is_same = (1..=mark.sequence).contains(&message.retained_as);
        if mark.epoch == message.epoch && (message.sequence <= mark.sequence || is_same) {
            return true;
        }
        self.retained.remove(&source);
        false
    }
}

impl Room<'_> {
    /// Queues the run and returns the number of evicted messages. Defers the wake-up like
    /// [`offer_quietly`](Mailbox::offer_quietly).
    pub(crate) fn put(mut self, run: Run, envelope: Arc<Envelope>) -> u64 {
        let evicted = self.mailbox.make_room(&mut self.state, &envelope.publisher, run.messages, run.bytes);
        let before = self.state.queue.len();
        self.state.queue.push_run(run, envelope);
        self.mailbox.wake_if_half_full(before, self.state);
        evicted
    }
}

impl Parked {
    /// Waits until `deadline` for the message to be queued, and returns whether it was.
    pub(crate) async fn settle(mut self, deadline: Instant) -> bool {
        match tokio::time::timeout_at(deadline, &mut self.admitted).await {
            Ok(admitted) => admitted.is_ok(),
            Err(_) => !self.give_up(),
        }
    }

    /// Discards the message if it is still parked, and returns whether it was.
    fn give_up(&self) -> bool {
        let mut state = self.mailbox.state.lock();
        let Some(at) = state.parked.iter().position(|waiting| waiting.ticket == self.ticket) else {
            return false;
        };
        state.parked.remove(at);
        state.counts.lagged += 1;
        // The discarded message may have been blocking smaller ones that fit.
        self.mailbox.admit(&mut state);
        drop(state);
        self.mailbox.filled.notify_one();
        true
    }
}

impl Drop for Parked {
    fn drop(&mut self) {
        self.give_up();
    }
}

/// Mailboxes to wake once no more incoming frames are ready. Contains no duplicates.
pub(crate) type ToWake = Mutex<Vec<Arc<Mailbox>>>;

thread_local! {
    /// The mailboxes to wake after the current poll of [`batch_wakeups`](crate::batch_wakeups), or `None` outside of one.
    pub(super) static DEFERRED: RefCell<Option<ToWake>> = const { RefCell::new(None) };
}

/// Wakes a mailbox's subscriber, now or at the end of the current batch.
fn wake(mailbox: &Arc<Mailbox>) {
    let defer =
        |deferred: &RefCell<Option<ToWake>>| deferred.borrow().as_ref().map(|it| mailbox.wake_later(it));
    // The thread-local is unavailable while the thread exits.
    if DEFERRED.try_with(defer).ok().flatten().is_none() {
        mailbox.wake();
    }
}

#[cfg(test)]
#[path = "mailbox_test.rs"]
mod tests;
