//! Entry point for incoming messages: validates, deduplicates, matches and queues them.
//!
//! ```text
//!   lane frame ─▶ topic alias ─┐
//!                              ├─▶ retransmission check ─▶ window ─▶ audience ─▶ subscriber queues
//!   tree message ──────────────┘
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_dht::Directory;
use macula_proto::limits::SERIES_BYTES_MAX;
use macula_proto::{Access, Action, Frame, FrameKind, NodeId, wire};
use macula_transport::{LaneMemory, Transport};
use parking_lot::MutexGuard;
use tokio::time::Instant;

use crate::deliver::alias::{CachedHeader, TopicAliases};
use crate::deliver::audience::{Delivery, Offering, ToWake};
use crate::deliver::mailbox::Mailbox;
use crate::deliver::receipt::{Outcome, Tracker};
use crate::deliver::run::Run;
use crate::deliver::window::{Verdict, Window};
use crate::message::{Content, Incoming};
use crate::metrics::RefuseReason;
use crate::pubsub::{Inner, PubSub, WINDOW_SHARDS};

/// Maximum pause for subscribers that have kept up so far. It covers a time slice of the operating system's scheduler.
const PAUSE_MAX: Duration = Duration::from_millis(5);

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Like [`on_lane_frame_with`](Self::on_lane_frame_with), for peers that were not offered topic aliases.
    pub async fn on_lane_frame(&self, from: NodeId, frame: Frame) {
        self.on_lane_frame_with(from, frame, &mut LaneMemory::default()).await;
    }

    /// Handles a pub/sub frame that `from` sent on a lane, and queues its messages for local subscribers.
    /// `memory` holds the lane's topic aliases.
    ///
    /// Await this before reading the lane's next frame. It waits up to 5 ms for full subscriptions that have kept up
    /// so far, and up to [`wait_max`](crate::PubSubConfig::wait_max) for one that uses
    /// [`LagPolicy::Wait`](crate::LagPolicy::Wait), if the publisher allows that. Invalid frames are counted and dropped.
    pub async fn on_lane_frame_with(&self, from: NodeId, frame: Frame, memory: &mut LaneMemory) {
        let inner = &self.inner;
        let taken = match frame.kind() {
            FrameKind::PUBLISH | FrameKind::PUBLISH_SERIES => {
                inner.on_messages(from, frame, memory.of::<TopicAliases>()).await
            }
            FrameKind::PUBLISHED => inner.on_acks(from, &frame),
            FrameKind::TREE_MESSAGE | FrameKind::TREE_HAVE | FrameKind::TREE_WANT | FrameKind::TREE_LINK => {
                inner.on_tree_frame(from, frame)
            }
            _ => Err(RefuseReason::UnknownKind),
        };
        if let Err(reason) = taken {
            inner.metrics.refuse(reason);
        }
    }

    /// Wakes the subscribers that recent frames were delivered to.
    ///
    /// Wake-ups are batched, so callers of [`on_lane_frame`](Self::on_lane_frame) must call this whenever no
    /// further frame is ready.
    pub fn on_lane_pause(&self) {
        self.inner.wake_subscribers();
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    async fn on_messages(
        self: &Arc<Self>,
        from: NodeId,
        frame: Frame,
        aliases: &mut TopicAliases,
    ) -> Result<(), RefuseReason> {
        let header: wire::Publish = frame.header().map_err(|_| RefuseReason::Malformed)?;
        let sequence = header.sequence;
        let is_series = frame.kind() == FrameKind::PUBLISH_SERIES;
        let mut other = None;
        let cached = aliases.resolve(from, header, frame.header_slice().len(), &mut other)?;
        let payload = frame.into_payload();
        if is_series && (!cached.incoming.is_plain() || payload.len() > SERIES_BYTES_MAX) {
            return Err(RefuseReason::Malformed);
        }
        if let Err(reason) =
            cached.permit.check(&*self.gate, || self.check_incoming(&cached.incoming.content))
        {
            self.answer(&cached.incoming, Outcome::Refused);
            return Err(reason);
        }
        let (mut run, sizes, is_whole) = Run::read(sequence, payload, is_series);
        self.metrics.received.inc_by(run.messages as u64);
        self.metrics.message_bytes.add(&sizes);
        cached.audience.renew(&self.local, &cached.incoming.content);
        let full = cached.audience.needing_pause(&run);
        if !full.is_empty() {
            Box::pin(self.pause_for(full)).await;
            cached.audience.renew(&self.local, &cached.incoming.content);
        }
        while run.messages > 0 && !self.deliver_run(cached, &run) {
            let delivery = self.deliver_next(cached, &mut run);
            if !delivery.is_settled() {
                let wait = cached.incoming.wait.min(self.config.wait_max);
                self.wake_subscribers();
                self.settle_delivery(delivery, Instant::now() + wait).await;
                cached.audience.renew(&self.local, &cached.incoming.content);
            }
        }
        if is_whole { Ok(()) } else { Err(RefuseReason::Malformed) }
    }

    async fn pause_for(&self, mailboxes: Vec<Arc<Mailbox>>) {
        self.wake_subscribers();
        let deadline = Instant::now() + PAUSE_MAX;
        for mailbox in mailboxes {
            mailbox.pause_until_empty(deadline).await;
        }
    }

    pub(crate) fn check_incoming(&self, content: &Content) -> Result<(), RefuseReason> {
        self.refresh_policy();
        if !self.config.realms.contains(&content.realm) {
            return Err(RefuseReason::Realm);
        }
        let action = Action::Publish(&content.topic);
        let access = Access { peer: content.publisher, realm: &content.realm, action };
        self.gate.admit(access).map_err(|_| RefuseReason::Forbidden)
    }

    /// Queues the remaining messages of `run` in one step, if they need no special handling and every
    /// subscriber has room. Returns whether they were queued.
    fn deliver_run(&self, cached: &mut CachedHeader, run: &Run) -> bool {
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
        self.count_delivery(&Delivery::default(), &delivery);
        self.notify_observer(content);
        true
    }

    /// Queues the next message of `run` without waiting.
    fn deliver_next(self: &Arc<Self>, cached: &mut CachedHeader, run: &mut Run) -> Delivery {
        let content = &mut cached.incoming.content;
        content.sequence = run.sequence;
        content.payload.bytes = run.next_payload();
        self.report_live_copy(content, self.me);
        let delivery = if self.is_retransmission(&cached.incoming) {
            self.metrics.duplicates.inc();
            Delivery::default()
        } else if self.stage(&cached.incoming) {
            Delivery::default()
        } else {
            self.deliver(cached, Some(&self.to_wake))
        };
        // The header may stay cached, so release the payload.
        cached.incoming.content.payload.bytes = Bytes::new();
        delivery
    }

    /// Queues a message for the matching local subscribers unless it is a duplicate. If `to_wake` is given,
    /// their mailboxes are added to it instead of being woken immediately.
    pub(crate) fn deliver(self: &Arc<Self>, cached: &mut CachedHeader, to_wake: Option<&ToWake>) -> Delivery {
        let CachedHeader { incoming, audience, slot, is_relayed, .. } = cached;
        let Incoming { content, scope, number, wait, .. } = &*incoming;
        if audience.is_empty() {
            self.metrics.unwanted.inc();
            self.metrics.group_missed.inc_by(scope.groups.len() as u64);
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
            self.metrics.duplicates.inc();
            return Delivery::default();
        }
        let tracker = number.map(|number| {
            let acks = self.acks.clone();
            Tracker::new(move |outcome| acks.settle(publisher, epoch, number, outcome))
        });
        let may_wait = !wait.min(&self.config.wait_max).is_zero();
        let offering = Offering { content, scope, may_wait, tracker, to_wake };
        let delivery = self.dedup.offer(audience, offering);
        self.count_delivery(&Delivery::default(), &delivery);
        self.notify_observer(content);
        if content.retained_as > 0
            && !delivery.has_no_recipients()
            && let Some(shared) = self.shared.get()
        {
            shared.mark_used(&content.realm, &content.topic, content.payload.bytes.len());
        }
        let groups_missed = scope.groups.len().saturating_sub(delivery.groups);
        self.metrics.group_missed.inc_by(groups_missed as u64);
        delivery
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

    fn wake_subscribers(&self) {
        let to_wake = std::mem::take(&mut *self.to_wake.lock());
        to_wake.iter().for_each(|mailbox| mailbox.wake());
    }
}
