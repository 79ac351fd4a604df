//! Delivers a [local-first](SendContext::on_miss) message within its scope, without waiting for the uplink.
//!
//! ```text
//!   number ─┬─▶ subscribers in the scope, which are known without a lookup
//!           └─▶ queue ─▶ join and lookups ─▶ subscribers outside ─▶ acknowledgements, or a reported miss
//! ```
//!
//! The second branch runs in its own task, for which the publisher waits only while the uplink is prompt. All topics
//! share the queue, because a message must not overtake one that was acknowledged before it was published.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula_dht::Directory;
use macula_proto::NodeId;
use macula_proto::erase::{BoxFuture, boxed};
use macula_transport::Transport;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use super::acknowledged::Misses;
use super::progress::Progress;
use super::uplink::QueuePosition;
use crate::deliver::audience::Audience;
use crate::interest::route::{Order, Route};
use crate::message::Content;
use crate::metrics::DropReason;
use crate::options::SendOptions;
use crate::pubsub::Inner;
use crate::{Acknowledged, Group, MissReason, Payload, PayloadError, Published, Scope, SendContext};

/// Maximum time that a message waits in the queue. It then goes to the subscribers that are known.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(8);

/// Time from a message's publication within which the nodes outside the scope have to acknowledge it.
const ACK_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of sending a message. Only the field for its kind of publishing is set.
#[derive(Default)]
pub(super) struct SendResult {
    pub(super) published: Published,
    pub(super) acknowledged: Acknowledged,
}

/// The state of a message's copies for the nodes outside the scope.
enum Outbound {
    Sent(Progress),
    Queued(Box<Remainder>, QueuePosition),
}

/// A message that has been sent within the scope.
struct Remainder {
    content: Content,
    served_peers: Vec<NodeId>,
    served_groups: Vec<Group>,
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Returns the node's scope if a message may leave it, but must not wait for that.
    pub(super) fn scope_to_serve_first(&self, route: &Route, context: &SendContext) -> Option<&Arc<Scope>> {
        context.on_miss.as_ref().filter(|_| route.reaches_mesh() && !context.all_or_none)?;
        self.core.scope().filter(|scope| scope.realm() == route.realm())
    }

    /// Publishes an already authorized message. `deadline` applies to the acknowledgements from within the scope.
    pub(super) async fn send_scope_first(
        self: &Arc<Self>,
        scope: &Scope,
        mut route: Arc<Route>,
        payload: Payload,
        terms: SendOptions,
        context: &SendContext,
        deadline: Instant,
    ) -> Result<SendResult, PayloadError> {
        context.turn.wait().await;
        let prompt_by = Instant::now() + Scope::UPLINK_WAIT_MAX;
        let header_bytes: usize = payload.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
        let delay = scope.export_delay(route.realm(), route.topic());
        let room = self.uplink.reserve(payload.bytes.len() + header_bytes);
        let (inside, outbound) = loop {
            let is_direct = room.is_some() && route.is_complete() && self.uplink.is_clear();
            if let Some(mut order) = route.order() {
                if is_direct {
                    let mut progress = self.dispatch(&route, &mut order, payload, terms, Some(context))?;
                    let outside = progress.split_off(|peer| !scope.has_member(peer));
                    break (progress, outside.map(Outbound::Sent));
                }
                let (progress, rest) =
                    self.dispatch_inside(scope, &route, &mut order, payload, terms, context)?;
                break (
                    progress,
                    room.as_ref().map(|_| Outbound::Queued(rest.into(), self.uplink.enqueue())),
                );
            }
            route = self.route(route.realm(), route.topic());
        };
        context.turn.end();

        let misses = Misses::of(context, route.topic());
        let is_dropped = room.is_none();
        let outside = outbound.zip(room).map(|(outbound, room)| {
            self.spawn_outside(
                boxed(self.clone().send_outside(outbound, terms, delay, context.clone(), misses.clone())),
                room,
            )
        });
        let mut result = self.complete(inside, terms, deadline, misses.as_ref(), context).await;
        if is_dropped {
            self.core.metrics.drop_copies(DropReason::PeerFull, 1);
            result.published.dropped += 1;
            result.acknowledged.unresolved = 1;
            misses.filter(|_| terms.is_acknowledged).inspect(Misses::report_unknown);
        }
        let Some(mut outside) = outside else { return Ok(result) };
        let is_prompt = !self.uplink.is_lagging() && scope.has_prompt_uplink(&self.core.transport);
        let outside = match is_prompt && (delay.is_zero() || !terms.is_acknowledged) {
            true => timeout_at(prompt_by, outside).await.ok().and_then(Result::ok),
            false => outside.try_recv().ok(),
        };
        if let Some(outside) = outside {
            result.published.merge(outside.published);
            result.acknowledged.merge(outside.acknowledged);
        } else if let Some(handler) = context.on_miss.as_ref().filter(|_| terms.is_acknowledged) {
            result.acknowledged.unresolved = 1;
            let peers = self.core.transport.peers().into_iter();
            peers.filter(|peer| !scope.has_member(&peer.id)).for_each(|peer| handler.doubt(peer.id));
        }
        Ok(result)
    }

    /// Numbers a message, and sends it to the subscribers in the scope.
    fn dispatch_inside(
        self: &Arc<Self>,
        scope: &Scope,
        route: &Route,
        order: &mut Order,
        payload: Payload,
        terms: SendOptions,
        context: &SendContext,
    ) -> Result<(Progress, Remainder), PayloadError> {
        route.watch_pages();
        let plan = self.core.plan_for(route, &mut order.plan);
        let content = Content {
            sequence: order.last_sequence + 1,
            retained_as: terms.retained_as,
            outbox_position: context.outbox_position.clone(),
            time: context.time,
            ..self.core.content(route.realm(), route.topic(), payload)
        };
        let members = plan.remote.subset(&|peer| scope.has_member(peer), &[]).without_trees();
        let local = Audience::of(&self.core.local, &content);
        let part = plan.part(content, members, local);
        let progress = self.send_selective(&part, SendOptions { defers_attachments: true, ..terms })?;
        order.last_sequence += 1;
        self.count_published(route, part.content.payload.bytes.len());
        // A member of an older release lists its subscriptions to shared topics only in the mesh's directory.
        let served_peers = match scope.contains(route.realm(), route.topic().as_str()) {
            true => scope.members().into_iter().collect(),
            false => part.remote.peers(),
        };
        let payload = &part.content.payload;
        let served_groups = part.remote.groups(payload).chain(part.local.groups(payload)).cloned().collect();
        Ok((progress, Remainder { content: part.content, served_peers, served_groups }))
    }

    fn spawn_outside(
        self: &Arc<Self>,
        mut sending: BoxFuture<'static, SendResult>,
        room: OwnedSemaphorePermit,
    ) -> oneshot::Receiver<SendResult> {
        let (done, result) = oneshot::channel();
        let inner = self.clone();
        self.core.tasks.spawn(boxed(async move {
            if let Ok(result) = timeout(Scope::UPLINK_WAIT_MAX, &mut sending).await {
                let _ = done.send(result);
            } else {
                inner.uplink.overdue.fetch_add(1, Relaxed);
                inner.uplink.stop.run_until_cancelled(sending).await;
                inner.uplink.overdue.fetch_sub(1, Relaxed);
            }
            drop(room);
        }));
        result
    }

    /// Completes the delivery to the nodes outside the scope, and reports those that may have missed the message.
    async fn send_outside(
        self: Arc<Self>,
        outbound: Outbound,
        terms: SendOptions,
        delay: Duration,
        context: SendContext,
        misses: Option<Misses>,
    ) -> SendResult {
        let begun = Instant::now();
        let (progress, unresolved) = match outbound {
            Outbound::Sent(progress) => (progress, 0),
            Outbound::Queued(rest, position) => {
                boxed(self.dispatch_outside(*rest, position, terms, begun + QUEUE_TIMEOUT)).await
            }
        };
        let misses = misses.filter(|_| terms.is_acknowledged);
        if unresolved > 0 {
            self.core.metrics.unresolved.inc();
            misses.iter().for_each(Misses::report_unknown);
        }
        let picks = progress.pending.as_ref().map(|it| it.unserved.clone()).unwrap_or_default();
        let mut result = self.complete(progress, terms, begun + delay + ACK_TIMEOUT, None, &context).await;
        result.acknowledged.unresolved = unresolved;
        let Some(misses) = misses else { return result };
        for missed in &result.acknowledged.missed {
            // A responsive node gets the message, even if it is slow to acknowledge it.
            if missed.reason != MissReason::Silent || !self.is_responsive(&missed.node) {
                misses.report(missed.node, Err(missed.reason));
            }
        }
        for pick in picks.iter().filter(|pick| result.acknowledged.unserved.contains(&pick.group)) {
            self.report_unresponsive(&pick.peers(), &misses);
        }
        result
    }

    /// Looks up the remaining subscribers until `deadline`, and sends them the message. Also returns the number of failed
    /// lookups.
    async fn dispatch_outside(
        self: &Arc<Self>,
        Remainder { mut content, served_peers, served_groups }: Remainder,
        position: QueuePosition,
        mut terms: SendOptions,
        deadline: Instant,
    ) -> (Progress, usize) {
        let has_joined = self.uplink.joined(deadline).await;
        terms.omits_groups |= !served_groups.is_empty();
        loop {
            // This starts the lookups, which overlap with those of earlier messages.
            let route = self.route(&content.realm, &content.topic);
            position.at_front().await;
            route.retried(deadline).await;
            let unresolved = route.ready(deadline).await + usize::from(!has_joined);
            let Some(mut order) = route.order() else { continue };
            if content.sequence <= order.last_sent_to_all {
                // Subscribers would discard it as outdated.
                order.last_sequence += 1;
                content.sequence = order.last_sequence;
            }
            order.last_sent_to_all = content.sequence;
            let plan = self.core.plan_for(&route, &mut order.plan);
            let others = plan.remote.subset(&|peer| !served_peers.contains(peer), &served_groups);
            return match self.send_selective(&plan.part(content, others, Audience::default()), terms) {
                Ok(progress) => (progress, unresolved),
                Err(_) => (Progress::of(1), unresolved + 1),
            };
        }
    }

    /// Waits until the copies of a message are sent or, if it needs that, acknowledged.
    async fn complete(
        self: &Arc<Self>,
        progress: Progress,
        terms: SendOptions,
        deadline: Instant,
        misses: Option<&Misses>,
        context: &SendContext,
    ) -> SendResult {
        let mut result = SendResult::default();
        if terms.is_acknowledged {
            result.acknowledged = self.await_all(progress, terms, deadline, misses, context).await;
        } else {
            result.published = self.settle(progress, terms.options).await;
        }
        result
    }
}
