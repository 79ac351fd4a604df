//! At-least-once publishing.
//!
//! ```text
//!   number ─▶ link ── sent, and resent on each new connection ──▶ subscriber's node
//!     ▲                                                             │ receipts of its subscriptions
//!     └──────────── PUBLISHED frame with the outcome ◀──────────────┘
//! ```

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula_dht::Directory;
use macula_proto::erase::boxed;
use macula_proto::{Name, NodeId, Realm};
use macula_transport::{Target, Transport, deadline_after, deadline_in};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::outcome::{Acknowledged, MissReason};
use super::progress::UnackedCopy;
use super::uplink::DISTANT_RTT;
use crate::deliver::audience::Audience;
use crate::deliver::receipt::{Outcome, Tracker};
use crate::group::Scope;
use crate::interest::route::Route;
use crate::message::{AckNumber, Content};
use crate::metrics::AckOutcome;
use crate::options::SendOptions;
use crate::pubsub::{Inner, PubSub};
use crate::send::group::{Member, Pick};
use crate::send::link::{Link, TimedFrame};
use crate::send::progress::{Pending, Progress};
use crate::{Group, MissHandler, Payload, PayloadError, PublishError, PublishOptions, SendContext};

/// Interval between checks of the connections that have unacknowledged messages.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);

/// Grace period for connecting to a peer that has been declared dead, in case it is still alive.
const DEAD_PEER_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Time after which a node without a connection counts as unresponsive.
const CONNECT_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Number of unacknowledged bytes above which a local-first publish waits even for a distant node, so that a burst slows
/// down instead of being dropped.
const DISTANT_BYTES_MAX: usize = 256 * 1024;

/// Reports the lost copies of one message.
#[derive(Clone)]
pub(super) struct Misses {
    handler: MissHandler,
    topic: Name,
}

impl Misses {
    pub(super) fn of(context: &SendContext, topic: &Name) -> Option<Self> {
        Some(Self { handler: context.on_miss.clone()?, topic: topic.clone() })
    }

    /// Reports that any node may have missed the message.
    pub(super) fn report_unknown(&self) {
        self.handler.report(&self.topic, None);
    }

    /// Reports `node` unless it has answered, in which case its subscribers know the outcome.
    pub(super) fn report(&self, node: NodeId, outcome: Result<Outcome, MissReason>) {
        use MissReason::{Forgotten, Full, Silent, Unreachable};
        if let Err(Silent | Unreachable | Full | Forgotten) = outcome {
            self.handler.report(&self.topic, Some(node));
        }
    }
}

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Publishes a message and waits up to `within` for all current subscribers to acknowledge it.
    ///
    /// A subscription acknowledges a message when the application drops it or calls
    /// [`Message::acknowledge`](crate::Message::acknowledge). Copies that may have been lost with a
    /// connection are resent on the next one. The receiver discards duplicates, unless it has restarted or
    /// has since received 4,096 newer acknowledged messages from this node.
    ///
    /// A queue group needs one acknowledgement. Its members are tried in turn, each for an equal share of the
    /// remaining time, so a slow member and the next one tried may both receive the message.
    /// [`PublishOptions::wait`] applies to full subscribers as usual. Messages on one topic arrive in order
    /// even when resent, except within queue groups.
    ///
    /// Nodes that are known to be dead and cannot be reached are not waited for. Retransmission stops when
    /// the call returns, the future is dropped or the process exits.
    ///
    /// # Errors
    /// Returns a [`PublishError`] other than [`Unresolved`](PublishError::Unresolved) if nothing was sent.
    pub async fn publish_acknowledged(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
        within: Duration,
    ) -> Result<Acknowledged, PublishError> {
        let route = self.inner.route_for(realm, topic, &payload)?;
        Ok(self.inner.publish_until_taken(route, payload, options.into(), &self.context, within).await?)
    }

    /// Like [`publish_acknowledged`](Self::publish_acknowledged), but sends the message only once all
    /// subscribers have been looked up.
    ///
    /// The lookups get their own timeout of `within`. If they fail, nothing is sent and
    /// [`Acknowledged::unresolved`] is nonzero.
    ///
    /// [`unacked_bytes`](crate::PubSubConfig::unacked_bytes) does not apply. Each message is buffered until
    /// its call returns, so the caller must limit the number of concurrent calls.
    ///
    /// # Errors
    /// See [`publish_acknowledged`](Self::publish_acknowledged).
    pub async fn publish_to_all(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
        within: Duration,
    ) -> Result<Acknowledged, PublishError> {
        self.all_or_none().publish_acknowledged(realm, topic, payload, options, within).await
    }

    pub(crate) fn all_or_none(&self) -> Self {
        Self { inner: self.inner.clone(), context: SendContext { all_or_none: true, ..self.context.clone() } }
    }

    /// Delivers a message to one queue group and to no other subscription. Returns whether a member acknowledged it
    /// `within` the timeout.
    ///
    /// This retries a message that [`publish_acknowledged`](Self::publish_acknowledged) could not deliver to the
    /// group. `is_last_value` becomes [`Message::is_last_value`](crate::Message::is_last_value).
    ///
    /// # Errors
    /// See [`publish_acknowledged`](Self::publish_acknowledged).
    pub async fn publish_to_group(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        group: &Group,
        is_last_value: bool,
        within: Duration,
    ) -> Result<bool, PublishError> {
        let deadline = deadline_in(within);
        // The message was accepted earlier, possibly under a higher size limit.
        payload.check()?;
        let route = self.inner.route_for(realm, topic, &Payload::default())?;
        route.ready(Instant::now() + within.min(self.inner.core.config.lookup_timeout)).await;
        self.context.turn.wait().await;
        let Some((mut content, pick)) = self.inner.address_group(&route, payload, group) else {
            return Ok(false);
        };
        content.retained_as = if is_last_value { content.sequence } else { 0 };
        content.time = self.context.time;
        let terms = SendOptions { is_acknowledged: true, ..PublishOptions::default().into() };
        let mut serving = pin!(self.inner.serve_group(&content, pick, terms, deadline));
        let node = poll_fn(|context| {
            // The first poll sends the message.
            let polled = serving.as_mut().poll(context);
            self.context.turn.end();
            polled
        });
        Ok(node.await.is_some())
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Publishes an already authorized message and waits for its acknowledgements.
    pub(crate) async fn publish_until_taken(
        self: &Arc<Self>,
        route: Arc<Route>,
        payload: Payload,
        terms: SendOptions,
        context: &SendContext,
        within: Duration,
    ) -> Result<Acknowledged, PayloadError> {
        let now = Instant::now();
        let is_to_all = context.all_or_none;
        let timeout = if is_to_all { within } else { within.min(self.core.config.lookup_timeout) };
        let skips_silent = context.on_miss.is_some();
        let omits_groups = !context.skipped_groups.is_empty() || context.id_for_groups.is_some();
        let outbox_index = context.outbox_index;
        let terms = SendOptions {
            is_acknowledged: true,
            is_to_all,
            skips_silent,
            omits_groups,
            outbox_index,
            ..terms
        };
        if let Some(scope) = self.scope_to_serve_first(&route, context) {
            let sent = boxed(self.send_scope_first(
                scope,
                route,
                payload,
                terms,
                context,
                deadline_after(now, within),
            ))
            .await?;
            self.core.metrics.acknowledged_seconds.observe(now.elapsed());
            return Ok(sent.acknowledged);
        }
        let misses = Misses::of(context, route.topic());
        let (progress, unresolved) = self.look_up(route, payload, terms, context, now + timeout).await?;
        if let Some(misses) = misses.as_ref().filter(|_| unresolved > 0) {
            misses.report_unknown();
        }
        let deadline = deadline_after(if terms.is_to_all { Instant::now() } else { now }, within);
        let acknowledged = self.await_all(progress, terms, deadline, misses.as_ref(), context).await;
        self.core.metrics.acknowledged_seconds.observe(now.elapsed());
        Ok(Acknowledged { unresolved, ..acknowledged })
    }

    /// Sends a copy that is retransmitted until acknowledged. Fails with the peer's id if too much data sent
    /// to that peer is unacknowledged.
    pub(crate) fn send_reliably(
        &self,
        link: &Arc<Link>,
        frame: impl Into<TimedFrame>,
        number: AckNumber,
        terms: SendOptions,
    ) -> Result<UnackedCopy, NodeId> {
        // In these two modes the caller's own concurrency bounds the data, as long as it waits for the peer.
        let is_bounded = terms.is_to_all || (terms.skips_silent && !self.is_silent(&link.peer()));
        let outcome = link.send_reliably(number, frame, !is_bounded, &self.core.transport, &self.core.tasks);
        let outcome = outcome.ok_or(link.peer())?;
        Ok(UnackedCopy { link: link.clone(), number, outcome })
    }

    /// Numbers a message for `group` and orders the members to try. Returns `None` if no member is available.
    fn address_group(&self, route: &Route, payload: Payload, group: &Group) -> Option<(Content, Pick)> {
        let mut order = route.order()?;
        let sequence = order.last_sequence + 1;
        let plan = self.core.plan_for(route, &mut order.plan);
        let mut members =
            plan.remote.choose(&payload, true, &self.core.metrics).groups.remove(group).unwrap_or_default();
        // Copies for an unresponsive node would pile up in its connection, and all arrive when it recovers.
        members.retain(|member| !matches!(member, Member::There(link) if self.is_silent(&link.peer())));
        let content = Content { payload, sequence, ..plan.content.clone() };
        if Audience::of(&self.core.local, &content).groups(&content.payload).contains(&group) {
            members.push(Member::Here);
        }
        if members.is_empty() {
            return None;
        }
        order.last_sequence = sequence;
        let pick = Pick::for_message(&content, group.clone(), members);
        Some((content, pick))
    }

    /// Allocates the next acknowledgement number.
    pub(super) fn next_number(&self) -> AckNumber {
        AckNumber(self.acknowledged.fetch_add(1, Relaxed) + 1)
    }

    pub(super) async fn await_all(
        self: &Arc<Self>,
        progress: Progress,
        terms: SendOptions,
        deadline: Instant,
        misses: Option<&Misses>,
        context: &SendContext,
    ) -> Acknowledged {
        let mut acknowledged =
            Acknowledged { unnamed: progress.published.unnamed, ..Acknowledged::default() };
        let pending = progress.pending.unwrap_or_default();
        let Pending { unacked_copies, full, delivery, outcome: local_outcome, unserved, content, .. } =
            *pending;
        for peer in full {
            misses.inspect(|misses| misses.report(peer, Err(MissReason::Full)));
            self.note(&mut acknowledged, peer, Err(MissReason::Full));
        }
        // Allocated on first use, since most messages have no queue groups.
        let mut groups = None;
        for (pick, content) in unserved.into_iter().zip(content.iter().cycle()) {
            if context.skipped_groups.contains(&pick.group) {
                continue;
            }
            let inner = self.clone();
            let mut content = content.clone();
            let pick = match &context.id_for_groups {
                Some(id) => {
                    content.payload = content.payload.or_id(id);
                    pick.reorder(&content)
                }
                None => pick,
            };
            let group = pick.group.clone();
            let misses = misses.cloned();
            let is_stored = context.stored_groups.contains(&group);
            groups.get_or_insert_with(JoinSet::new).spawn(async move {
                let node = match misses {
                    None => inner.serve_group(&content, pick, terms, deadline).await,
                    Some(_) if is_stored => inner.serve_stored_group(&content, pick, terms, deadline).await,
                    Some(misses) => inner.serve_or_report(content, pick, terms, deadline, misses).await,
                };
                (group, node)
            });
        }
        let mut now = Instant::now();
        if let Some(delivery) = Some(delivery).filter(|it| !it.is_settled()) {
            // Boxed to keep the future of a local message small.
            Box::pin(self.settle_delivery(delivery, deadline_after(now, terms.options.wait).min(deadline)))
                .await;
            now = Instant::now();
        }
        let links: Vec<Arc<Link>> =
            unacked_copies.iter().map(|unacked_copy| unacked_copy.link.clone()).collect();
        let connect_by = now + CONNECT_GRACE_PERIOD;
        let prompt_by = now + RECONNECT_INTERVAL;
        for (mut unacked_copy, link) in unacked_copies.into_iter().zip(&links) {
            let peer = unacked_copy.link.peer();
            let outcome = tokio::select! {
                biased;
                outcome = self.outcome(&mut unacked_copy, &links, deadline) => Some(outcome),
                () = self.unresponsive(peer, connect_by), if misses.is_some() => None,
                () = self.distant(link, prompt_by), if misses.is_some() => None,
            };
            if let Some(outcome) = outcome {
                // A responsive node has the message, even if one of its subscribers is slow to acknowledge it.
                let has_arrived =
                    outcome == Err(MissReason::Silent) && self.core.transport.is_connected(&peer);
                misses.filter(|_| !has_arrived).inspect(|misses| misses.report(peer, outcome));
                self.note(&mut acknowledged, peer, outcome);
            } else if let Some(misses) = misses.cloned() {
                acknowledged.note(peer, Err(MissReason::Silent));
                misses.handler.doubt(peer);
                let was_responsive = self.is_responsive(&peer);
                let inner = self.clone();
                tokio::spawn(boxed(async move {
                    let (peer, outcome) = inner.trace_copy(unacked_copy, deadline).await;
                    if !(was_responsive && outcome == Err(MissReason::Silent) && inner.is_responsive(&peer)) {
                        misses.report(peer, outcome);
                    }
                }));
            }
        }
        if let Some(outcome) = local_outcome {
            let outcome = tokio::time::timeout_at(deadline, outcome).await;
            self.note(&mut acknowledged, self.core.me, read_outcome(outcome.ok().and_then(Result::ok)));
        }
        while let Some(groups) = &mut groups
            && let Some(served) = groups.join_next().await
        {
            match served {
                Ok((group, Some(node))) => acknowledged.groups.push((group, node)),
                Ok((group, None)) => acknowledged.unserved.push(group),
                Err(error) => tracing::error!(%error, "could not deliver a message to a queue group"),
            }
        }
        self.core.metrics.group_unserved.inc_by(acknowledged.unserved.len() as u64);
        acknowledged.sort();
        acknowledged
    }

    /// Returns once `peer` is silent, or has no connection at or after `connect_by`.
    async fn unresponsive(&self, peer: NodeId, connect_by: Instant) {
        // Members of a scope stay connected to each other, so a missing connection means that the member is absent.
        let may_connect = self.core.scope().is_none_or(|scope| !scope.has_member(&peer));
        while !self.is_silent(&peer)
            && (self.core.transport.is_connected(&peer) || (may_connect && Instant::now() < connect_by))
        {
            tokio::time::sleep(RECONNECT_INTERVAL).await;
        }
    }

    pub(super) fn is_responsive(&self, peer: &NodeId) -> bool {
        self.core.transport.is_connected(peer) && !self.is_silent(peer)
    }

    /// Returns at or after `prompt_by`, once a slow network explains why the peer of `link` has not answered.
    async fn distant(&self, link: &Link, prompt_by: Instant) {
        tokio::time::sleep_until(prompt_by).await;
        let transport = &self.core.transport;
        loop {
            if link.unacked_bytes() <= DISTANT_BYTES_MAX && transport.is_connected(&link.peer()) {
                // Boxed to keep the future of a publish small.
                let peer = Box::pin(transport.connect(Target::Id(link.peer()))).await;
                if peer.is_ok_and(|peer| peer.rtt >= DISTANT_RTT) {
                    return;
                }
            }
            tokio::time::sleep(RECONNECT_INTERVAL).await;
        }
    }

    /// Waits for the outcome of one copy, and returns it with the node's id.
    pub(super) async fn trace_copy(
        &self,
        mut unacked_copy: UnackedCopy,
        until: Instant,
    ) -> (NodeId, Result<Outcome, MissReason>) {
        let link = unacked_copy.link.clone();
        let outcome = self.outcome(&mut unacked_copy, std::slice::from_ref(&link), until).await;
        self.core.metrics.acknowledge(ack_outcome(outcome));
        (link.peer(), outcome)
    }

    /// Tries a group's members in turn until one acknowledges the message, and returns that member's node.
    pub(super) async fn serve_group(
        &self,
        content: &Content,
        pick: Pick,
        terms: SendOptions,
        deadline: Instant,
    ) -> Option<NodeId> {
        self.try_members(content, pick, terms, deadline, None).await
    }

    /// Like [`serve_group`](Self::serve_group), but gives up as soon as a member is unresponsive.
    async fn serve_stored_group(
        &self,
        content: &Content,
        mut pick: Pick,
        terms: SendOptions,
        deadline: Instant,
    ) -> Option<NodeId> {
        // A copy for a silent node would arrive when it recovers, in addition to the stored one.
        pick.skip_silent(|peer| self.is_silent(peer));
        let (current, watched) = watch::channel(self.core.me);
        tokio::select! {
            biased;
            node = self.try_members(content, pick, terms, deadline, Some(&current)) => node,
            () = self.member_unresponsive(watched) => None,
        }
    }

    /// Like [`serve_group`](Self::serve_group), but continues in the background as soon as a member is
    /// unresponsive. Reports the unreachable members if none takes the message.
    async fn serve_or_report(
        self: &Arc<Self>,
        content: Content,
        pick: Pick,
        terms: SendOptions,
        deadline: Instant,
        misses: Misses,
    ) -> Option<NodeId> {
        let (current, watched) = watch::channel(self.core.me);
        let inner = self.clone();
        let mut serving = Box::pin(async move {
            let peers = pick.peers();
            let node = inner.try_members(&content, pick, terms, deadline, Some(&current)).await;
            if node.is_none() {
                inner.report_unresponsive(&peers, &misses);
            }
            node
        });
        tokio::select! {
            biased;
            node = &mut serving => return node,
            () = self.member_unresponsive(watched) => {}
        }
        tokio::spawn(boxed(async { _ = serving.await }));
        None
    }

    pub(super) fn report_unresponsive(&self, peers: &[NodeId], misses: &Misses) {
        for peer in peers.iter().filter(|peer| !self.is_responsive(peer)) {
            misses.report(*peer, Err(MissReason::Unreachable));
        }
    }

    /// Returns once the member that is currently being tried is [unresponsive](Self::unresponsive).
    async fn member_unresponsive(&self, mut current: watch::Receiver<NodeId>) {
        let connect_by = Instant::now() + CONNECT_GRACE_PERIOD;
        loop {
            let node = *current.borrow_and_update();
            tokio::select! {
                biased;
                Ok(()) = current.changed() => {}
                () = self.unresponsive(node, connect_by), if node != self.core.me => return,
                else => return,
            }
        }
    }

    /// Implements [`serve_group`](Self::serve_group), and sets `current` to each member's node in turn.
    async fn try_members(
        &self,
        content: &Content,
        mut pick: Pick,
        terms: SendOptions,
        deadline: Instant,
        current: Option<&watch::Sender<NodeId>>,
    ) -> Option<NodeId> {
        let scope = Scope::handed_over(pick.group.clone());
        let mut is_first = true;
        while let Some(member) = pick.next(|peer| self.is_silent(peer)) {
            if !std::mem::take(&mut is_first) {
                self.core.metrics.group_handovers.inc();
            }
            let left = deadline.saturating_duration_since(Instant::now());
            let until = Instant::now() + left / (pick.left() as u32 + 1);
            let node = match &member {
                Member::Here => self.core.me,
                Member::There(link) => link.peer(),
            };
            if let Some(current) = current {
                current.send_replace(node);
            }
            let outcome = match member {
                Member::Here => self.local_outcome(content, &scope, terms.options, until).await,
                Member::There(link) => self.remote_outcome(content, &scope, link, terms, until).await,
            };
            self.core.metrics.acknowledge(ack_outcome(outcome));
            if outcome == Ok(Outcome::Taken) {
                return Some(node);
            }
        }
        None
    }

    async fn local_outcome(
        &self,
        content: &Content,
        scope: &Scope,
        options: PublishOptions,
        until: Instant,
    ) -> Result<Outcome, MissReason> {
        let audience = Audience::of(&self.core.local, content);
        let (tracker, outcome) = Tracker::with_outcome();
        let delivery = self.offer_locally(&audience, content, options.wait, scope, Some(tracker));
        self.settle_delivery(delivery, deadline_in(options.wait).min(until)).await;
        read_outcome(tokio::time::timeout_at(until, outcome).await.ok().and_then(Result::ok))
    }

    async fn remote_outcome(
        &self,
        content: &Content,
        scope: &Scope,
        link: Arc<Link>,
        terms: SendOptions,
        until: Instant,
    ) -> Result<Outcome, MissReason> {
        let number = self.next_number();
        let frame = content.to_frame_at(terms.options.wait, scope, Some(number), &[]);
        let frame = frame.map_err(|_| MissReason::Full)?;
        let mut unacked_copy =
            self.send_reliably(&link, frame, number, terms).map_err(|_| MissReason::Full)?;
        self.outcome(&mut unacked_copy, &[link], until).await
    }

    /// Waits for the outcome of one copy, reconnecting any of `links` as needed in the meantime.
    async fn outcome(
        &self,
        unacked_copy: &mut UnackedCopy,
        links: &[Arc<Link>],
        until: Instant,
    ) -> Result<Outcome, MissReason> {
        let peer = unacked_copy.link.peer();
        let mut lost_at = None;
        loop {
            let next_check = (Instant::now() + RECONNECT_INTERVAL).min(until);
            if let Ok(outcome) = tokio::time::timeout_at(next_check, &mut unacked_copy.outcome).await {
                return read_outcome(Some(outcome.map_err(|_| MissReason::Unsupported)?));
            }
            // Stop waiting for dead peers, which new messages would skip as well.
            let is_lost = self.core.routes.is_gone(&peer) && !self.core.transport.is_connected(&peer);
            lost_at = lost_at.or_else(|| Some(Instant::now())).filter(|_| is_lost);
            if next_check == until || lost_at.is_some_and(|at| at.elapsed() >= DEAD_PEER_GRACE_PERIOD) {
                let was_sent = unacked_copy.link.forget(unacked_copy.number);
                return Err(if was_sent { MissReason::Silent } else { MissReason::Unreachable });
            }
            links.iter().for_each(|link| link.resume(&self.core.transport, &self.core.tasks));
        }
    }

    fn note(&self, acknowledged: &mut Acknowledged, node: NodeId, outcome: Result<Outcome, MissReason>) {
        self.core.metrics.acknowledge(ack_outcome(outcome));
        acknowledged.note(node, outcome);
    }
}

/// Converts an outcome to a result. `None` means that no acknowledgement arrived.
pub(crate) fn read_outcome(outcome: Option<Outcome>) -> Result<Outcome, MissReason> {
    match outcome {
        Some(outcome @ (Outcome::Taken | Outcome::Unwanted)) => Ok(outcome),
        Some(Outcome::Lagged) => Err(MissReason::Lagged),
        Some(Outcome::NoSubscriber) => Err(MissReason::Gone),
        Some(Outcome::Refused) => Err(MissReason::Refused),
        Some(Outcome::Forgotten) => Err(MissReason::Forgotten),
        None => Err(MissReason::Silent),
    }
}

fn ack_outcome(outcome: Result<Outcome, MissReason>) -> AckOutcome {
    match outcome {
        Ok(Outcome::Unwanted) => AckOutcome::Unwanted,
        Ok(_) => AckOutcome::Taken,
        Err(_) => AckOutcome::Missed,
    }
}
