//! The bounded queue between whoever delivers and one subscriber.
//!
//! ```text
//!   offer ──▶ [ parked ]──▶[ queue ]──▶ recv
//!               Wait only    bounded in messages and bytes
//! ```
//!
//! A message that finds the queue full pushes out the oldest (`DropOldest`), or is parked (`Wait`) until there is
//! room or its time is up. What is parked keeps its place: nothing overtakes it. Whoever has more than half of a full queue pushes out its own
//! messages first.
//!
//! Retained values come first. While they are looked up and until they are received, there is more room for what follows them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::AcqRel, Ordering::Release};
use std::time::Duration;

use macula_proto::{Name, NodeId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::deliver::audience::ToWake;
use crate::deliver::queue::{Queue, Scarce};
use crate::deliver::receipt::Receipt;
use crate::deliver::run::Run;
use crate::message::Envelope;
use crate::{LagPolicy, Message, SubscribeOptions};

/// Room for messages of a subscriber that is behind, as it has retained values to receive first; more if its queue is larger anyway.
const BEHIND_MESSAGES_MAX: usize = 65_536;
const BEHIND_BYTES_MAX: usize = 64 * 1024 * 1024;

/// A message that says the same as a retained value comes no later than this: its publisher has the value kept first, and then sends it.
const MARKED_MAX: Duration = Duration::from_secs(60);

/// What became of an offered message.
#[derive(Debug)]
pub(crate) enum Offer {
    /// It is in the queue, or the subscriber has its retained value. So many older ones had to go for it.
    Taken {
        /// Pushed out by this message.
        evicted: u64,
    },
    /// The queue is full and there is no time to wait.
    Dropped,
    /// The subscriber is gone.
    Gone,
    /// It waits for room: [`Parked::settle`] it.
    Parked(Parked),
}

/// A message that waits for room. Dropping this gives the message up.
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
    /// It has messages of which its subscriber was not told, and somebody will.
    will_be_woken: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// Retained values that come before the queue, and take no room in it.
    first: Queue,
    queue: Queue,
    is_behind: bool,
    parked: VecDeque<Waiting>,
    next_ticket: u64,
    closed: bool,
    counts: Counts,
    /// Retained values that the subscriber has, until something newer of their publisher and topic comes, or [`MARKED_MAX`] is over.
    retained: BTreeMap<(NodeId, Name), RetainedMark>,
    /// Since when.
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

/// Room for a run. As long as this lives, nobody else queues anything.
#[derive(Debug)]
pub(crate) struct Room<'a> {
    mailbox: &'a Mailbox,
    state: MutexGuard<'a, State>,
}

/// How a mailbox has fared.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// Messages waiting now.
    pub(crate) queued: usize,
    /// Their payloads, in bytes.
    pub(crate) queued_bytes: usize,
    /// Messages that the subscriber took.
    pub(crate) delivered: u64,
    /// Messages lost because the subscriber lagged.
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
            will_be_woken: AtomicBool::new(false),
        }
    }

    /// Offers a message; never waits. `may_wait`: whether the publisher allows parking at all.
    pub(crate) fn offer(self: &Arc<Self>, message: Message, may_wait: bool) -> Offer {
        let offer = self.offer_quietly(message, may_wait);
        self.wake();
        offer
    }

    /// The same, but the subscriber is not woken up yet: [`wake`](Self::wake) does that once for many messages. It is woken
    /// up before when the queue gets half full, and when it is full.
    pub(crate) fn offer_quietly(self: &Arc<Self>, message: Message, may_wait: bool) -> Offer {
        let mut state = self.state.lock();
        if state.closed {
            return Offer::Gone;
        }
        if state.has_marks() && state.has_newer(&message) {
            // The subscriber has what it says.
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

    /// Room for plain messages that came together; `None` if they have to be offered one by one.
    pub(crate) fn room_for(&self, run: &Run) -> Option<Room<'_>> {
        let mut state = self.state.lock();
        let is_plain = !state.closed && !state.has_marks() && state.parked.is_empty();
        let has_room = match self.lag {
            // The oldest make room.
            LagPolicy::DropOldest => run.messages <= self.messages_max && run.bytes <= self.bytes_max,
            LagPolicy::Wait => self.has_room_for(&state, run.messages, run.bytes),
        };
        (is_plain && has_room).then_some(Room { mailbox: self, state })
    }

    fn wake_if_half_full(&self, before: usize, state: MutexGuard<'_, State>) {
        let half = self.messages_max.div_ceil(2);
        if before < half && state.queue.len() >= half {
            drop(state);
            self.filled.notify_one();
        }
    }

    /// Notes that the subscriber is to be [woken up](Self::wake), unless that is noted already.
    pub(crate) fn wake_later(self: &Arc<Self>, to_wake: &ToWake) {
        if !self.will_be_woken.swap(true, AcqRel) {
            to_wake.lock().push(self.clone());
        }
    }

    /// Lets the subscriber look.
    pub(crate) fn wake(&self) {
        // Before: who puts a message from here on owes it anew.
        self.will_be_woken.store(false, Release);
        self.filled.notify_one();
    }

    /// Retained values will be put first: what is offered from now on must not get lost until they are received.
    pub(crate) fn fall_behind(&self) {
        self.state.lock().is_behind = true;
    }

    /// Puts retained values before everything else: all of them if the subscriber [is behind](Self::fall_behind), else as far as there is
    /// room. Those that [come as messages](crate::deliver::queue::Queued::brings) are left out. Returns how many are queued, and how many found no room.
    pub(crate) fn put_first(&self, messages: Vec<Message>) -> (usize, u64) {
        let mut state = self.state.lock();
        let queued = state.queue.queued();
        state.marked = Some(Instant::now());
        let mut taken = 0;
        let mut lost = 0;
        for message in messages.into_iter().rev() {
            if queued.brings(&message) {
                continue;
            }
            let has_room = state.parked.is_empty() && self.has_room(&state, message.payload.len());
            if state.closed || !(state.is_behind || has_room) {
                lost += 1;
                continue;
            }
            let mark = RetainedMark { epoch: message.epoch, sequence: message.sequence };
            state.retained.insert((message.publisher, message.topic.clone()), mark);
            if state.is_behind {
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

    /// Whether a message of so many bytes finds no room now, and how many are queued: less is better.
    pub(crate) fn load(&self, message_bytes: usize) -> (bool, usize) {
        let state = self.state.lock();
        (!state.parked.is_empty() || !self.has_room(&state, message_bytes), state.queue.len())
    }

    /// The next message, once there is one; `None` when closed and empty. Cancel-safe.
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
            }
            // There is one receiver, and a notification that finds none waiting is kept for it.
            self.filled.notified().await;
        }
    }

    /// As [`recv`](Self::recv), for up to `messages_max`, which are added to `messages`; returns how many.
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
            }
            self.filled.notified().await;
        }
    }

    /// The next message if there is one.
    pub(crate) fn try_recv(&self) -> Option<Message> {
        self.take(&mut self.state.lock())
    }

    /// Takes no more messages. What is queued can still be received; what is parked is given up.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        state.counts.lagged += state.parked.len() as u64;
        state.parked.clear();
        drop(state);
        self.filled.notify_one();
    }

    /// As [`close`](Self::close), when nobody is left to receive anything: whoever still knows the mailbox keeps no messages.
    pub(crate) fn abandon(&self) {
        self.close();
        let mut state = self.state.lock();
        let queued = (std::mem::take(&mut state.first), std::mem::take(&mut state.queue));
        drop(state);
        // Receipts say so to publishers, once nothing is locked.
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

    fn has_room(&self, state: &State, message_bytes: usize) -> bool {
        // One message larger than the whole bound must not be stuck for ever.
        state.queue.is_empty() || self.has_room_for(state, 1, message_bytes)
    }

    fn has_room_for(&self, state: &State, messages: usize, bytes: usize) -> bool {
        let State { queue, is_behind, .. } = state;
        let (messages_max, bytes_max) = match is_behind {
            true => (self.messages_max.max(BEHIND_MESSAGES_MAX), self.bytes_max.max(BEHIND_BYTES_MAX)),
            false => (self.messages_max, self.bytes_max),
        };
        queue.len() + messages <= messages_max && queue.bytes() + bytes <= bytes_max
    }

    /// Takes old messages out until there is room for some of this publisher, or nothing is left.
    fn make_room(&self, state: &mut State, publisher: &NodeId, messages: usize, bytes: usize) -> u64 {
        let mut evicted = 0;
        while !self.has_room_for(state, messages, bytes) && !state.queue.is_empty() {
            let has_too_many = state.queue.len() + messages > self.messages_max;
            let scarce = if has_too_many { Scarce::Messages } else { Scarce::Bytes };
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

    fn take(&self, state: &mut State) -> Option<Message> {
        let message = state.first.pop_front().or_else(|| state.queue.pop_front())?;
        self.catch_up(state);
        if let Some(receipt) = &message.receipt {
            receipt.received();
        }
        state.counts.delivered += 1;
        self.admit(state);
        Some(message)
    }

    /// Takes messages until there is none, or `messages` has grown to so many.
    fn take_many(&self, state: &mut State, messages: &mut Vec<Message>, len_max: usize) {
        while messages.len() < len_max {
            let taken = match state.first.is_empty() {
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

    /// Ends the time in which there is more room, once the queue does without it.
    fn catch_up(&self, state: &mut State) {
        let State { first, queue, is_behind, .. } = state;
        if *is_behind && first.is_empty() {
            *is_behind = queue.len() > self.messages_max || queue.bytes() > self.bytes_max;
            // It may have held a hundred thousand.
            *first = Queue::default();
        }
    }

    /// Moves parked messages into the queue while there is room.
    fn admit(&self, state: &mut State) {
        while state.parked.front().is_some_and(|front| self.has_room(state, front.message.payload.len())) {
            let Some(waiting) = state.parked.pop_front() else { return };
            state.queue.push_back(waiting.message);
            // Whoever parked it may have stopped waiting; the message is in the queue all the same.
            let _ = waiting.admitted.send(());
        }
    }
}

impl State {
    /// Whether messages have to be compared with retained values.
    fn has_marks(&mut self) -> bool {
        let are_old = |marked: Instant| marked.elapsed() >= MARKED_MAX;
        if !self.retained.is_empty() && self.marked.is_some_and(are_old) {
            self.retained = BTreeMap::new();
        }
        !self.retained.is_empty()
    }

    /// Whether the subscriber has a retained value that says the same as this message, or something newer.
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
    /// Queues the messages. Returns how many older ones had to go for them. The subscriber is not woken up, as by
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
    /// Waits until the message is in the queue, at most until `deadline`. Returns whether it got there.
    pub(crate) async fn settle(mut self, deadline: Instant) -> bool {
        match tokio::time::timeout_at(deadline, &mut self.admitted).await {
            Ok(admitted) => admitted.is_ok(),
            Err(_) => !self.give_up(),
        }
    }

    /// Takes the message out of the line; returns whether it still was there.
    fn give_up(&self) -> bool {
        let mut state = self.mailbox.state.lock();
        let Some(at) = state.parked.iter().position(|waiting| waiting.ticket == self.ticket) else {
            return false;
        };
        state.parked.remove(at);
        state.counts.lagged += 1;
        // A large message may have held up smaller ones.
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

#[cfg(test)]
#[path = "mailbox_test.rs"]
mod tests;
