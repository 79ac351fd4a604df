//! Delivers remote messages to the local subscriptions once, and acknowledges them.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use macula_dht::Directory;
use macula_proto::erase::boxed;
use macula_proto::{Frame, FrameKind, Name, NodeId};
use macula_transport::{LaneId, Transport};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::acks::{AckStatus, Acks};
use super::alias::CachedHeader;
use super::audience::{Delivery, Offering};
use super::mailbox::{Mailbox, ToWake};
use super::receipt::{Outcome, Tracker};
use super::run::Run;
use super::window::{Verdict, Window};
use crate::AttachedMessage;
use crate::core::Core;
use crate::message::{AckNumber, Content, Headers, Incoming};
use crate::metrics::RefuseReason;
use crate::retain::attached;
use crate::retain::keys::STORED_PAYLOAD_BYTES_MAX;

/// Maximum pause for subscribers that have kept up so far. It covers a time slice of the operating system's scheduler.
pub(super) const PAUSE_MAX: Duration = Duration::from_millis(5);

/// Number of deduplication window shards. Sharding by publisher reduces contention between connections.
const WINDOW_SHARDS: usize = 16;

/// Callback that receives the topic, publisher and headers of a message. Must not block.
pub type HeadersObserver = fn(&Name, &NodeId, &Headers);

pub(crate) struct Inbox<T: Transport, D: Directory> {
    core: Arc<Core<T, D>>,
    windows: [Mutex<Window>; WINDOW_SHARDS],
    to_wake: ToWake,
    /// Whether the owner reports the pauses of lanes, so that wake-ups can wait for the next one.
    pub(super) is_told_of_pauses: AtomicBool,
    acks: Arc<Acks>,
    /// Called for each delivered remote message that has headers.
    observer: OnceLock<HeadersObserver>,
}

impl<T: Transport, D: Directory> Inbox<T, D> {
    pub(crate) fn new(core: Arc<Core<T, D>>) -> Self {
        let windows =
            std::array::from_fn(|_| Mutex::new(Window::new(core.config.window_topics / WINDOW_SHARDS)));
        Self {
            core,
            windows,
            to_wake: Mutex::default(),
            is_told_of_pauses: AtomicBool::new(false),
            acks: Arc::default(),
            observer: OnceLock::new(),
        }
    }

    /// Sets the observer. Only the first call takes effect.
    pub(crate) fn observe_headers(&self, observer: HeadersObserver) {
        let _ = self.observer.set(observer);
    }

    /// Queues a message for the matching local subscribers unless it is a duplicate. If `to_wake` is given,
    /// their mailboxes are added to it instead of being woken immediately.
    pub(crate) fn deliver(self: &Arc<Self>, cached: &mut CachedHeader, to_wake: Option<&ToWake>) -> Delivery {
        let CachedHeader { incoming, audience, slot, is_relayed, .. } = cached;
        let Incoming { content, scope, number, wait, .. } = &*incoming;
        if audience.is_empty() {
            self.core.metrics.unwanted.inc();
            self.core.metrics.group_missed.inc_by(scope.groups.len() as u64);
            self.answer(incoming, Outcome::NoSubscriber);
            return Delivery::default();
        }
        // Hold the lock until the message is in every queue, so that messages arriving on two connections
        // from one publisher cannot interleave.
        let mut window = self.window(content);
        // Failover copies for queue groups, and acknowledged messages that bypass a tree, may arrive out of
        // order without being duplicates.
        let is_in_order = !scope.handed_over && !scope.apart;
        let is_stale = is_in_order && window.check(content, slot, *is_relayed) == Verdict::Stale;
        // The same message may be being delivered concurrently from another connection to the publisher.
        if is_stale && !self.is_retransmission(incoming) {
            self.answer(incoming, Outcome::Forgotten);
        }
        let publisher = content.publisher;
        let epoch = content.epoch;
        let is_known = |number| !self.acks.open(publisher, epoch, number);
        if is_stale || number.is_some_and(is_known) {
            self.core.metrics.duplicates.inc();
            return Delivery::default();
        }
        let tracker = number.map(|number| {
            let acks = self.acks.clone();
            Tracker::new(move |outcome| acks.settle(publisher, epoch, number, outcome))
        });
        let may_wait = !wait.min(&self.core.config.wait_max).is_zero();
        let offering = Offering { content, scope, may_wait, tracker, to_wake };
        let delivery = self.core.dedup.offer(audience, offering);
        self.core.count_delivery(&Delivery::default(), &delivery);
        self.notify_observer(content);
        if content.retained_as > 0
            && !delivery.has_no_recipients()
            && let Some(shared) = self.core.shared.get()
        {
            shared.mark_used(&content.realm, &content.topic, content.payload.bytes.len());
        }
        let groups_missed = scope.groups.len().saturating_sub(delivery.groups);
        self.core.metrics.group_missed.inc_by(groups_missed as u64);
        delivery
    }

    /// Passes a message's attached outbox `entries` and retained `value` to their stores, which check its publisher's rights.
    pub(super) fn store_attachments(
        &self,
        Incoming { content, number, .. }: &Incoming,
        entries: &Bytes,
        value: Bytes,
        large_value: Bytes,
    ) {
        let Content { publisher, realm, topic, payload, retained_as, .. } = content;
        let is_large = *retained_as > 0 && payload.bytes.len() > STORED_PAYLOAD_BYTES_MAX;
        if let Some(shared) = self.core.shared.get().filter(|_| is_large) {
            shared.values.offer_large(realm, topic, payload.bytes.clone());
            if !large_value.is_empty() {
                shared.values.receive(*publisher, realm, topic, large_value);
            }
        }
        if let Some(shared) = self.core.shared.get().filter(|_| !value.is_empty()) {
            match attached::restore(content, value) {
                Some(value) => {
                    shared.values.receive(content.publisher, &content.realm, &content.topic, value);
                }
                None => self.core.metrics.refuse(RefuseReason::Malformed),
            }
        }
        if let Some(outbox) = self.core.outbox.get().filter(|_| !entries.is_empty()) {
            let message = AttachedMessage {
                publisher: content.publisher,
                attachment: entries,
                topic: &content.topic,
                payload: &content.payload,
                is_retained: content.retained_as > 0,
                outbox_position: &content.outbox_position,
                time: content.time,
                is_answered: number.is_some(),
            };
            outbox.store(message, self.acks.begin_storing(content.publisher, content.epoch, *number));
        }
    }

    /// Queues the remaining messages of `run` in one step, if they need no special handling and every
    /// subscriber has room. Returns whether they were queued.
    pub(super) fn deliver_run(&self, cached: &mut CachedHeader, run: &Run) -> bool {
        let CachedHeader { incoming, audience, slot, .. } = cached;
        if !incoming.is_plain() {
            return false;
        }
        incoming.content.sequence = run.sequence;
        let content = &incoming.content;
        // As in `deliver`, hold the lock until the messages are in every queue.
        let mut window = self.window(content);
        let is_fresh = || window.check(content, slot, false) == Verdict::Fresh;
        let Some(delivery) = audience.offer_run(content, run, &self.to_wake, is_fresh) else { return false };
        window.advance(*slot, run.sequence.wrapping_add(run.messages as u64 - 1));
        drop(window);
        self.core.count_delivery(&Delivery::default(), &delivery);
        self.notify_observer(content);
        true
    }

    pub(super) async fn pause_for(&self, mailboxes: Vec<Arc<Mailbox>>) {
        self.wake_subscribers();
        let deadline = Instant::now() + PAUSE_MAX;
        for mailbox in mailboxes {
            mailbox.pause_until_empty(deadline).await;
        }
    }

    pub(super) fn wake_subscribers(&self) {
        let to_wake = std::mem::take(&mut *self.to_wake.lock());
        to_wake.iter().for_each(|mailbox| mailbox.wake());
    }

    /// Passes a delivered message's headers, if any, to the observer. Publishers never batch messages that
    /// have headers.
    fn notify_observer(&self, content: &Content) {
        let Content { topic, publisher, payload, .. } = content;
        if !payload.headers.is_empty()
            && let Some(observe) = self.observer.get()
        {
            observe(topic, publisher, &payload.headers);
        }
    }

    /// Locks the shard of the deduplication window that tracks the message's publisher.
    fn window(&self, content: &Content) -> MutexGuard<'_, Window> {
        self.windows[usize::from(content.publisher.as_bytes()[0]) % WINDOW_SHARDS].lock()
    }

    /// Returns whether this is a retransmission, and repeats its acknowledgement if the outcome is known.
    pub(super) fn is_retransmission(&self, incoming: &Incoming) -> bool {
        let Some(number) = incoming.number else { return false };
        let Content { publisher, epoch, .. } = incoming.content;
        match self.acks.status(publisher, epoch, number) {
            AckStatus::New => false,
            AckStatus::Open => true,
            AckStatus::Settled(outcome) => {
                self.acks.settle(publisher, epoch, number, outcome);
                true
            }
        }
    }

    /// Reports the outcome of an undelivered message, if the publisher asked for an acknowledgement.
    pub(super) fn answer(&self, incoming: &Incoming, outcome: Outcome) {
        let Some(number) = incoming.number else { return };
        let Content { publisher, epoch, .. } = incoming.content;
        if self.acks.open(publisher, epoch, number) {
            self.acks.settle(publisher, epoch, number, outcome);
        }
    }

    /// Sends acknowledgements to publishers as they become due. Never returns.
    pub(crate) async fn send_acks(self: &Arc<Self>) {
        loop {
            let publisher = self.acks.next_to_notify().await;
            self.core.tasks.spawn(boxed(self.clone().send_acks_to(publisher)));
        }
    }

    /// See [`Acks::release_delayed`].
    pub(crate) fn release_delayed_acks(&self) -> impl Future<Output = ()> {
        self.acks.release_delayed()
    }

    /// Starts sending all acknowledgements that are currently queued.
    pub(crate) fn flush_acks(self: &Arc<Self>) {
        self.acks.release_all();
        while let Some(publisher) = self.acks.try_next_to_notify() {
            self.core.tasks.spawn(boxed(self.clone().send_acks_to(publisher)));
        }
    }

    async fn send_acks_to(self: Arc<Self>, publisher: NodeId) {
        while let Some((acks, receipts)) = self.acks.next_batch(publisher) {
            let frame = Frame::new(FrameKind::PUBLISHED, &acks, receipts);
            let sent = async {
                let lane = self.core.transport.lane(publisher, LaneId::CONTROL).await.ok()?;
                lane.send(frame.ok()?).await.ok()
            };
            if tokio::time::timeout(self.core.config.dial_timeout, sent).await.ok().flatten().is_none() {
                // The publisher retransmits on its next connection.
                tracing::debug!(peer = %publisher.short(), "an acknowledgement could not be sent");
                return self.acks.give_up(publisher);
            }
        }
    }

    /// Records a tree's copy of an acknowledged message, and returns whether it is new. Such a copy gets no answer, but
    /// it needs an outcome in case a direct copy follows.
    pub(crate) fn accept_tree_copy(&self, content: &Content, number: AckNumber) -> bool {
        let is_new = self.acks.open(content.publisher, content.epoch, number);
        if is_new {
            self.acks.settle_quietly(content.publisher, number, Outcome::Forgotten);
        }
        is_new
    }

    /// Returns the subscribers that [`wake_subscribers`](Self::wake_subscribers) will wake.
    pub(crate) const fn to_wake(&self) -> &ToWake {
        &self.to_wake
    }
}
