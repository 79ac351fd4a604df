//! Dispatch: each message gets its number, and goes to everybody in the topic's plan. It never waits.
//!
//! ```text
//!   plan + payload ─▶ number ─┬─ plain ──▶ links to other nodes, queues of this node's subscribers
//!                             └─ filters, queue groups, trees, acknowledgements ──▶ `special.rs`
//! ```
//!
//! What could not leave at once is left in the message's [`Progress`].

use std::iter::Peekable;
use std::sync::Arc;
use std::time::Duration;

use macula_dht::Directory;
use macula_proto::{Frame, SeriesBuilder};
use macula_transport::Transport;

use crate::deliver::audience::{Audience, Delivery, Offering};
use crate::deliver::heading::NUMBERED_BYTES_MAX;
use crate::deliver::receipt::Tracker;
use crate::interest::route::{Order, Route};
use crate::interest::subscribers::Subscribers;
use crate::message::Content;
use crate::metrics::{DropReason, FilterPlace};
use crate::pubsub::Inner;
use crate::send::group::Scope;
use crate::send::link::{KnownHeader, Link, Offered};
use crate::send::plan::{Batch, Plan, by_number};
use crate::send::progress::Progress;
use crate::sizes::Sizes;
use crate::{Payload, PayloadError, PublishOptions, Published};

/// What goes before a payload that shares a frame.
const LENGTH_BYTES_MAX: usize = 4;

/// Payloads from this size on leave in frames of their own, and are not copied for that.
const ALONE_BYTES_MIN: usize = 4 * 1024;

/// What is asked for with a message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Terms {
    pub(crate) options: PublishOptions,
    /// The number of the retained value that says the same; 0 if none does.
    pub(crate) retained_as: u64,
    /// Whether each node is to say what became of it.
    pub(crate) is_acknowledged: bool,
    /// Whether it is sent to all subscribers or to none: see [`publish_to_all`](crate::PubSub::publish_to_all).
    pub(crate) is_to_all: bool,
}

impl From<PublishOptions> for Terms {
    fn from(options: PublishOptions) -> Self {
        Self { options, retained_as: 0, is_acknowledged: false, is_to_all: false }
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Gives a message its number and its place in every queue. Nothing has been sent after an error.
    pub(crate) fn dispatch(
        self: &Arc<Self>,
        route: &Route,
        order: &mut Order,
        payload: Payload,
        terms: Terms,
    ) -> Result<Progress, PayloadError> {
        let plan = self.plan_for(route, &mut order.plan);
        let bytes = payload.bytes.len();
        plan.load(order.last_sequence + 1, payload, terms);
        plan.here.renew(&self.local, &plan.content);
        let progress = if plan.is_plain() && !terms.is_acknowledged {
            self.send_plainly(plan, terms.options)
        } else {
            self.send_specially(plan, terms)
        };
        plan.unload();
        if progress.is_ok() {
            order.last_sequence += 1;
            self.metrics.published.inc();
            tracing::trace!(realm = %route.realm(), topic = %route.topic(), bytes, "published");
            self.metrics.message_bytes.observe(bytes);
        }
        progress
    }

    /// The same for plain messages that follow each other, as many as share a frame. `None`: the next one has to go by itself.
    pub(crate) fn dispatch_many(
        &self,
        route: &Route,
        order: &mut Order,
        payloads: &mut Peekable<impl Iterator<Item = Payload>>,
        options: PublishOptions,
    ) -> Option<Progress> {
        let plan = self.plan_for(route, &mut order.plan);
        plan.here.renew(&self.local, &plan.content);
        let first = payloads.peek().filter(|first| can_share(first))?;
        if !plan.there.is_plain() || !plan.here.is_empty() {
            return None;
        }
        let first_bytes = first.bytes.len();
        let content_type = first.content_type.clone();
        let (least, most) = payloads.size_hint();
        let bytes = (first_bytes + LENGTH_BYTES_MAX).saturating_mul(most.unwrap_or(least));
        let header = by_number(1).ok()?;
        let mut sizes = Sizes::default();
        let mut count = 0_usize;
        let mut frame = header.builder(order.last_sequence + 1, bytes);
        // There must be room for a whole header, too.
        let fits = |next: &Payload, frame: &SeriesBuilder<'_>| {
            can_share(next)
                && next.content_type == content_type
                && frame.takes(next.bytes.len() + NUMBERED_BYTES_MAX)
        };
        while let Some(payload) = payloads.next_if(|next| fits(next, &frame)) {
            frame.push(&payload.bytes);
            sizes.observe(payload.bytes.len());
            count += 1;
        }
        let payload = frame.finish().into_payload();
        let common = Payload { content_type, ..Payload::default() };
        plan.load(order.last_sequence + 1, common, options.into());
        let Plan { content, there, known, .. } = plan;
        let batch = Batch { content, wait: options.wait, payload: &payload, are_several: true };
        let mut progress = Progress::of(count);
        self.send_batch(&batch, there, known, options, &mut progress).ok()?;
        order.last_sequence += count as u64;
        self.metrics.published.inc_by(count as u64);
        tracing::trace!(realm = %route.realm(), topic = %route.topic(), messages = count, "published");
        self.metrics.message_bytes.add(&sizes);
        Some(progress)
    }

    /// Gives everybody the plan's message as it is.
    fn send_plainly(&self, plan: &mut Plan, options: PublishOptions) -> Result<Progress, PayloadError> {
        let Plan { content, there, here, known, .. } = plan;
        let payload = &content.payload.bytes;
        let batch = Batch { content, wait: options.wait, payload, are_several: false };
        let mut progress = Progress::of(1);
        self.send_batch(&batch, there, known, options, &mut progress)?;
        if !here.is_empty() {
            progress.add_local(self.offer_here(here, content, options.wait, &Scope::default(), None), None);
        }
        Ok(progress)
    }

    /// Hands messages to the nodes that subscribe: under the number of their header where it is known, else with all of it.
    fn send_batch(
        &self,
        batch: &Batch<'_>,
        there: &Subscribers,
        known: &mut [KnownHeader],
        options: PublishOptions,
        progress: &mut Progress,
    ) -> Result<(), PayloadError> {
        let mut known = known.iter_mut();
        let mut whole = None;
        for link in &there.links {
            let briefly = known.next().and_then(|known| link.send_briefly(batch, known, may_wait(options)));
            let offered = match briefly {
                Some(offered) => offered,
                None => {
                    let frame = match whole.take() {
                        Some(frame) => frame,
                        None => batch.frame(0)?,
                    };
                    self.offer(link, whole.insert(frame).clone(), options)
                }
            };
            progress.add(offered, Vec::new());
        }
        self.count_sent(there, progress);
        Ok(())
    }

    pub(crate) fn offer(&self, link: &Arc<Link>, frame: Frame, options: PublishOptions) -> Offered {
        link.offer(frame, may_wait(options), &self.transport, &self.tasks)
    }

    /// Queues a message for subscribers of this node, and counts.
    pub(crate) fn offer_here(
        &self,
        audience: &Audience,
        content: &Content,
        wait: Duration,
        scope: &Scope,
        tracker: Option<Tracker>,
    ) -> Delivery {
        let may_wait = !wait.is_zero();
        let offering = Offering { content, scope, may_wait, tracker, to_wake: None };
        let delivery = self.once.offer(audience, offering);
        self.count_delivery(&Delivery::default(), &delivery);
        delivery
    }
}

/// Counting.
impl<T: Transport, D: Directory> Inner<T, D> {
    /// Counts what became of messages that were just handed to peers.
    pub(crate) fn count_sent(&self, there: &Subscribers, progress: &mut Progress) {
        progress.published.unnamed = there.unnamed;
        self.count_copies(&Published::default(), &progress.published, progress.messages);
    }

    /// Counts what became of copies to peers since `before`, of so many messages that went together.
    pub(crate) fn count_copies(&self, before: &Published, now: &Published, messages: usize) {
        self.metrics.sent.inc_by((messages * (now.peers - before.peers)) as u64);
        self.metrics.drop_copies(DropReason::PeerFull, (now.dropped - before.dropped) as u64);
        self.metrics.drop_copies(DropReason::PeerFailed, (now.failed - before.failed) as u64);
    }

    /// Counts what became of copies to subscribers here since `before`.
    pub(crate) fn count_delivery(&self, before: &Delivery, now: &Delivery) {
        let taken = now.taken - before.taken;
        self.metrics.delivered.inc_by(taken as u64);
        tracing::trace!(subscriptions = taken, "delivered");
        self.metrics.drop_copies(DropReason::SubscriberFull, now.lost - before.lost);
        self.metrics.filter(FilterPlace::Subscriber, now.filtered - before.filtered);
        if now.repeated > before.repeated {
            self.metrics.duplicates.inc_by((now.repeated - before.repeated) as u64);
        }
    }
}

/// Whether a message may share a frame with others.
fn can_share(payload: &Payload) -> bool {
    payload.headers.is_empty() && payload.bytes.len() < ALONE_BYTES_MIN
}

fn may_wait(options: PublishOptions) -> bool {
    !options.wait.is_zero()
}
