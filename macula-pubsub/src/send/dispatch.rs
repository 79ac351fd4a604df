//! Numbers each message and hands it to the recipients in the topic's plan, without waiting.
//!
//! ```text
//!   plan + payload ─▶ number ─┬─ plain ──▶ links to other nodes, queues of local subscribers
//!                             └─ filters, queue groups, trees, acknowledgements ──▶ selective.rs
//! ```
//!
//! Copies that cannot be sent immediately are tracked in the message's [`Progress`].

use std::iter::Peekable;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_dht::Directory;
use macula_proto::SeriesBuilder;
use macula_transport::Transport;

use super::batch::{Batch, alias_header};
use crate::deliver::alias::ALIASED_HEADER_BYTES_MAX;
use crate::deliver::audience::{Audience, Delivery, Offering};
use crate::deliver::receipt::Tracker;
use crate::group::Scope;
use crate::interest::route::{Order, Route};
use crate::interest::subscribers::Subscribers;
use crate::message::Content;
use crate::metrics::DropReason;
use crate::options::SendOptions;
use crate::pubsub::Inner;
use crate::send::context::SendContext;
use crate::send::link::{Link, Offered, PeerAlias, TimedFrame};
use crate::send::plan::Plan;
use crate::send::progress::Progress;
use crate::sizes::Sizes;
use crate::{Payload, PayloadError, PublishOptions, Published};

/// Maximum size of the length prefix of a payload in a shared frame.
const LENGTH_BYTES_MAX: usize = 4;

/// Payloads of at least this size get their own frame, which avoids copying them.
const OWN_FRAME_BYTES_MIN: usize = 4 * 1024;

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Numbers a message and queues it for every recipient. On error, nothing has been sent.
    pub(crate) fn dispatch(
        self: &Arc<Self>,
        route: &Route,
        order: &mut Order,
        payload: Payload,
        terms: SendOptions,
        context: Option<&SendContext>,
    ) -> Result<Progress, PayloadError> {
        let plan = self.core.plan_for(route, &mut order.plan);
        let bytes = payload.bytes.len();
        plan.load(order.last_sequence + 1, payload, terms);
        plan.local.renew(&self.core.local, &plan.content);
        let may_use_uplink = self.core.scope().is_some() && route.reaches_mesh();
        let progress = if plan.is_plain() && !terms.is_acknowledged && !may_use_uplink {
            self.send_plain(plan, terms.options)
        } else {
            if let Some(context) = context {
                plan.content.outbox_position = context.outbox_position.clone();
                plan.content.time = context.time;
            }
            let progress = self.send_selective(plan, terms);
            plan.content.outbox_position = Bytes::new();
            plan.content.time = None;
            progress
        };
        plan.unload();
        if progress.is_ok() {
            order.last_sequence += 1;
            order.last_sent_to_all = order.last_sequence;
            self.count_published(route, bytes);
        }
        progress
    }

    #[inline]
    pub(super) fn count_published(&self, route: &Route, bytes: usize) {
        self.core.metrics.published.inc();
        tracing::trace!(realm = %route.realm(), topic = %route.topic(), bytes, "published");
        self.core.metrics.message_bytes.observe(bytes);
    }

    /// Dispatches as many consecutive messages as can share one frame. Returns `None` if the next message
    /// must be sent on its own.
    pub(crate) fn dispatch_many(
        &self,
        route: &Route,
        order: &mut Order,
        payloads: &mut Peekable<impl Iterator<Item = Payload>>,
        options: PublishOptions,
    ) -> Option<Progress> {
        let plan = self.core.plan_for(route, &mut order.plan);
        plan.local.renew(&self.core.local, &plan.content);
        let first = payloads.peek().filter(|first| can_share(first))?;
        if plan.has_long_topic || !plan.remote.is_plain() || !plan.local.is_empty() {
            return None;
        }
        let first_bytes = first.bytes.len();
        let content_type = first.content_type.clone();
        let (least, most) = payloads.size_hint();
        let bytes = (first_bytes + LENGTH_BYTES_MAX).saturating_mul(most.unwrap_or(least));
        let header = alias_header(1).ok()?;
        let mut sizes = Sizes::default();
        let mut count = 0_usize;
        let mut frame = header.builder(order.last_sequence + 1, bytes);
        // Leave room for a full header, in case a peer has no alias yet.
        let fits = |next: &Payload, frame: &SeriesBuilder<'_>| {
            can_share(next)
                && next.content_type == content_type
                && frame.takes(next.bytes.len() + ALIASED_HEADER_BYTES_MAX)
        };
        while let Some(payload) = payloads.next_if(|next| fits(next, &frame)) {
            frame.push(&payload.bytes);
            sizes.observe(payload.bytes.len());
            count += 1;
        }
        let payload = frame.finish().into_payload();
        let common = Payload { content_type, ..Payload::default() };
        plan.load(order.last_sequence + 1, common, options.into());
        let Plan { content, remote, aliases, .. } = plan;
        let batch = Batch { content, wait: options.wait, payload: &payload, is_multiple: true };
        let mut progress = Progress::of(count);
        self.send_batch(&batch, remote, aliases, options, &mut progress).ok()?;
        order.last_sequence += count as u64;
        order.last_sent_to_all = order.last_sequence;
        self.core.metrics.published.inc_by(count as u64);
        tracing::trace!(realm = %route.realm(), topic = %route.topic(), messages = count, "published");
        self.core.metrics.message_bytes.add(&sizes);
        Some(progress)
    }

    /// Sends the plan's message unchanged to every subscriber.
    fn send_plain(&self, plan: &mut Plan, options: PublishOptions) -> Result<Progress, PayloadError> {
        let Plan { content, remote, local, aliases, .. } = plan;
        let payload = &content.payload.bytes;
        let batch = Batch { content, wait: options.wait, payload, is_multiple: false };
        let mut progress = Progress::of(1);
        self.send_batch(&batch, remote, aliases, options, &mut progress)?;
        if !local.is_empty() {
            progress
                .add_local(self.offer_locally(local, content, options.wait, &Scope::default(), None), None);
        }
        Ok(progress)
    }

    /// Sends a batch to each subscribing node, using a topic alias where possible and the full header
    /// otherwise.
    #[inline]
    pub(super) fn send_batch(
        &self,
        batch: &Batch<'_>,
        remote: &Subscribers,
        aliases: &mut [PeerAlias],
        options: PublishOptions,
        progress: &mut Progress,
    ) -> Result<(), PayloadError> {
        let mut aliases = aliases.iter_mut();
        let mut whole = None;
        for link in &remote.links {
            let aliased =
                aliases.next().and_then(|aliases| link.send_aliased(batch, aliases, may_wait(options)));
            let offered = match aliased {
                Some(Offered::Sent) => {
                    progress.published.peers += 1;
                    continue;
                }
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
        self.count_sent(remote, progress);
        Ok(())
    }

    pub(crate) fn offer(
        &self,
        link: &Arc<Link>,
        frame: impl Into<TimedFrame>,
        options: PublishOptions,
    ) -> Offered {
        link.offer(frame, may_wait(options), &self.core.transport, &self.core.tasks)
    }

    /// Queues a message for local subscribers and updates the metrics.
    pub(crate) fn offer_locally(
        &self,
        audience: &Audience,
        content: &Content,
        wait: Duration,
        scope: &Scope,
        tracker: Option<Tracker>,
    ) -> Delivery {
        let may_wait = !wait.is_zero();
        let offering = Offering { content, scope, may_wait, tracker, to_wake: None };
        let delivery = self.core.dedup.offer(audience, offering);
        self.core.count_delivery(&Delivery::default(), &delivery);
        delivery
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Counts the copies that were just handed to peers.
    pub(crate) fn count_sent(&self, remote: &Subscribers, progress: &mut Progress) {
        progress.published.unnamed = remote.unnamed;
        self.count_copies(&Published::default(), &progress.published, progress.messages);
    }

    /// Updates the metrics for the remote copies that were sent or dropped between `before` and `now`.
    /// `messages` is the size of the batch.
    pub(crate) fn count_copies(&self, before: &Published, now: &Published, messages: usize) {
        self.core.metrics.sent.inc_by((messages * (now.peers - before.peers)) as u64);
        self.core.metrics.drop_copies(DropReason::PeerFull, (now.dropped - before.dropped) as u64);
        self.core.metrics.drop_copies(DropReason::PeerFailed, (now.failed - before.failed) as u64);
    }
}

/// Returns whether a message may share a frame with others.
fn can_share(payload: &Payload) -> bool {
    payload.headers.is_empty() && payload.bytes.len() < OWN_FRAME_BYTES_MIN
}

fn may_wait(options: PublishOptions) -> bool {
    !options.wait.is_zero()
}
