//! Forwards requests through another voter when the leader is not directly reachable.
//!
//! ```text
//! requester ───╳─── leader     one link is down, and all nodes are alive
//!     │               ▲
//!     └── HAND_ON ─▶ voter     forwards the request once and names the requester
//! ```
//!
//! The leader trusts only voters to name the original requester. This gives them no extra power, since any
//! voter can become leader and name the requester in each command. Sessions, queue positions and writers
//! belong to the original requester.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use macula_proto::NodeId;
use macula_transport::Transport;
use tokio::time::Instant;

use super::messenger::{CHANGE_TIMEOUT, Messenger, REPLY_TIMEOUT};
use super::server::Responder;
use crate::LogStore;
use crate::group::error::{CoordinationError, Result};
use crate::group::member::agent::Member;
use crate::group::wire::message::{Forwarded, Outcome, Reply, RequestBody};
use crate::objects::{QueueOperation, Request};

/// Time without a reply after which the direct route is probed.
const PROBE_DELAY: Duration = Duration::from_millis(100);

/// Timeout of the final probe before reconnecting.
const STALE_ANSWER: Duration = Duration::from_secs(2);

/// Delay before trying an additional forwarder.
const NEXT_ROUTE_DELAY: Duration = Duration::from_millis(25);

/// Interval between probes of an unreachable node.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Interval at which a watcher checks whether its source is known to be unreachable.
const WATCH_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Interval between a watcher's probes on a LAN, and while the membership layer doubts the source.
const WATCH_PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Range of the interval between a watcher's other probes. It is [`SILENCE_FACTOR`] times the age of the last
/// change, so that the source of a busy watch is replaced quickly and an idle watch costs almost nothing.
const SILENCE_PROBE_INTERVAL_MIN: Duration = Duration::from_secs(2);
const SILENCE_PROBE_INTERVAL_MAX: Duration = Duration::from_secs(600);
const SILENCE_FACTOR: u32 = 3;

/// Returns whether `body` may be forwarded. Offers may not, since a member needs a direct link to the
/// leader.
const fn is_forwardable(body: &RequestBody) -> bool {
    matches!(
        body,
        RequestBody::Request(_) | RequestBody::KeepAlive(_) | RequestBody::Query(_) | RequestBody::Manage(_)
    )
}

/// Returns whether a duplicate or late delivery is harmless. Other requests use one route at a time.
const fn may_repeat(body: &RequestBody) -> bool {
    !matches!(
        body,
        RequestBody::Manage(_)
            | RequestBody::Request(
                Request::Retain { .. }
                    | Request::DropLog { .. }
                    | Request::Queue {
                        operation: QueueOperation::OpenCapture { .. }
                            | QueueOperation::CloseCapture { .. }
                            | QueueOperation::OpenConsumer { .. }
                            | QueueOperation::DropConsumer { .. },
                        ..
                    }
            )
    )
}

/// The requester's side.
impl<T: Transport, S: LogStore> Messenger<T, S> {
    /// Sends a request to the presumed leader, directly or through another voter.
    pub(crate) async fn call_leader(&self, node: NodeId, body: RequestBody) -> Result<Reply> {
        let envelope = self.agent.envelope(body);
        if !is_forwardable(&envelope.body) {
            return self.call_node(node, &envelope).await;
        }
        if !self.agent.is_unreachable(&node) || self.forwarders(&node).is_empty() {
            tokio::select! {
                answered = self.call_node(node, &envelope) => match answered {
                    Err(CoordinationError::Unreachable(_)) if !self.forwarders(&node).is_empty() => {}
                    answered => return answered,
                },
                () = self.wait_until_unreachable(node) => {}
            }
        }
        // Boxed because the future is large and rarely needed.
        Box::pin(self.call_via_forwarders(node, envelope.body)).await
    }

    /// Completes once `node` turns out to be unreachable and a forwarder is available.
    async fn wait_until_unreachable(&self, node: NodeId) {
        loop {
            tokio::time::sleep(PROBE_DELAY).await;
            let is_reached = match self.agent.reach.recent(&node) {
                Some(is_reached) => is_reached,
                None => !self.agent.has_lost_leader(&node) && Box::pin(self.probe(node)).await,
            };
            if !is_reached && !self.forwarders(&node).is_empty() {
                return;
            }
        }
    }

    /// Returns whether `node` answers a discovery request. Such a request does not have to wait for the
    /// node's disk.
    pub(crate) async fn probe(&self, node: NodeId) -> bool {
        let reach = &self.agent.reach;
        let is_stale = self.agent.reach.is_stale(&node);
        let round_trip = self.agent.env.peers.round_trip(&node).unwrap_or_default();
        let brief = self.agent.config.timing.stretched(round_trip).lease().min(REPLY_TIMEOUT / 2);
        let timeout = if is_stale { STALE_ANSWER } else { brief };
        let body = self.agent.envelope(RequestBody::Discover);
        let is_reached =
            matches!(tokio::time::timeout(timeout, self.call_node(node, &body)).await, Ok(Ok(_)));
        if is_stale && !is_reached && !self.agent.env.peers.is_gone(&node) {
            self.agent.env.peers.reconnect(&node);
            reach.forget(&node);
        }
        reach.note(node, is_reached);
        is_reached
    }

    /// Completes when `node` becomes unreachable. Probes periodically, since a passive watcher would not
    /// notice. `heard` returns the time of the last change that `node` sent.
    pub(crate) async fn until_lost(&self, node: NodeId, heard: impl Fn() -> Instant) {
        let peers = &self.agent.env.peers;
        let mut probed = Instant::now();
        let mut next_round = probed + WATCH_PROBE_INTERVAL;
        let mut was_doubted = false;
        while !self.agent.is_unreachable(&node) || self.probe(node).await {
            tokio::time::sleep(WATCH_CHECK_INTERVAL).await;
            let now = Instant::now();
            let heard = heard();
            let interval = (probed.saturating_duration_since(heard) * SILENCE_FACTOR)
                .clamp(SILENCE_PROBE_INTERVAL_MIN, SILENCE_PROBE_INTERVAL_MAX);
            let is_doubted = peers.is_suspect(&node) || peers.is_gone(&node);
            let mut is_due = now >= probed.max(heard) + interval || (is_doubted && !was_doubted);
            was_doubted = is_doubted;
            if now >= next_round {
                next_round = now + WATCH_PROBE_INTERVAL;
                is_due |= is_doubted || !self.agent.saves_traffic();
            }
            if is_due {
                probed = now;
                self.probe(node).await;
            }
        }
    }

    /// Completes once `node` is reachable.
    async fn wait_until_reachable(&self, node: NodeId) {
        loop {
            self.agent.env.peers.insist(&node);
            if self.probe(node).await {
                return;
            }
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }

    /// Returns the voters that could forward to `leader`, in random order.
    fn forwarders(&self, leader: &NodeId) -> Vec<NodeId> {
        // Include reported voters, since the configuration of a returning member may be outdated.
        let reported = self.agent.known().map(|known| known.voters).unwrap_or_default();
        let voters: BTreeSet<NodeId> =
            self.agent.voters().iter().chain(&reported).map(|voter| voter.node).collect();
        let is_route =
            |node: &NodeId| node != leader && *node != self.agent.me() && !self.agent.env.peers.is_gone(node);
        let routes: Vec<NodeId> = voters.into_iter().filter(is_route).collect();
        self.agent.sample(&routes, routes.len())
    }

    /// Tries forwarders until one returns the leader's reply or names another leader.
    ///
    /// The direct route is also used as soon as a probe succeeds. This matters for a former voter, which gets
    /// no heartbeats even from a reachable leader.
    async fn call_via_forwarders(&self, leader: NodeId, body: RequestBody) -> Result<Reply> {
        // If the request may use only one route at a time, give the direct route a head start, since a
        // forwarder with outdated information may never reply.
        let (ways_max, delay) =
            if may_repeat(&body) { (usize::MAX, Duration::ZERO) } else { (1, PROBE_DELAY) };
        let direct = self.agent.envelope(body.clone());
        let relayed =
            self.agent.envelope(RequestBody::Forwarded(Box::new(Forwarded { requester: None, body })));
        let mut in_flight = FuturesUnordered::new();
        let mut busy = Vec::new();
        let mut is_reached = false;
        let mut last = None;
        let mut next_way = tokio::time::interval_at(Instant::now() + delay, NEXT_ROUTE_DELAY);
        let reachable = self.wait_until_reachable(leader);
        tokio::pin!(reachable);
        loop {
            tokio::select! {
                () = &mut reachable, if !is_reached => {
                    is_reached = true;
                    next_way.reset_immediately();
                }
                Some((route, reply)) = in_flight.next() => {
                    busy.retain(|node| *node != route);
                    if let Ok(reply) = reply
                        && is_from_leader(&leader, &reply)
                    {
                        if route != leader {
                            self.agent.reach.note_forwarded(leader);
                        }
                        return Ok(reply);
                    }
                }
                _ = next_way.tick(), if busy.len() < ways_max => {
                    // Alternate between the leader and the forwarders, since the leader may have stepped down
                    // without knowing its successor.
                    let first = (is_reached && last != Some(leader)).then_some(leader);
                    let mut routes = first.into_iter().chain(self.forwarders(&leader));
                    last = routes.find(|node| !busy.contains(node));
                    if let Some(route) = last {
                        busy.push(route);
                        let envelope = if route == leader { &direct } else { &relayed };
                        in_flight.push(async move { (route, self.call_node(route, envelope).await) });
                    } else if busy.is_empty() {
                        return Err(CoordinationError::Unreachable("the leader does not answer".into()));
                    }
                }
            }
        }
    }
}

/// Returns whether `reply` is the leader's answer or a redirect to another leader.
fn is_from_leader(leader: &NodeId, reply: &Reply) -> bool {
    match reply.outcome {
        // `BadQuestion` here means that the leader does not accept the forwarder as a voter.
        Outcome::NotLeader
        | Outcome::Unknown
        | Outcome::NoGroup
        | Outcome::OtherGroup
        | Outcome::BadQuestion => reply.leader().is_some_and(|named| named != *leader),
        _ => true,
    }
}

/// The forwarder's and the leader's side.
impl<T: Transport, S: LogStore> Responder<T, S> {
    /// Handles a forwarded request, by relaying it or by answering it as the leader.
    pub(crate) fn forward<'a>(
        &'a self,
        from: NodeId,
        member: &'a Member<S>,
        forwarded: Forwarded,
    ) -> BoxFuture<'a, Reply> {
        Box::pin(async move {
            let Forwarded { requester, body } = forwarded;
            let refused = |why: &str| self.agent.refuse(Outcome::BadQuestion, why);
            if !is_forwardable(&body) {
                return refused("this request cannot be forwarded");
            }
            let leader = member.group.leader().map(|leader| leader.node);
            match requester {
                Some(requester) if member.group.lead().voters.iter().any(|voter| voter.node == from) => {
                    self.answer(requester, self.agent.envelope(body)).await
                }
                Some(_) => refused("only a voter may forward another node's request"),
                None if leader == Some(self.agent.me()) => self.answer(from, self.agent.envelope(body)).await,
                None => match leader.filter(|leader| !self.agent.has_lost_leader(leader)) {
                    Some(leader) => self.relay(from, leader, body).await,
                    None => self.not_leader(None),
                },
            }
        })
    }

    /// Relays a request to the leader and returns the reply.
    async fn relay(&self, requester: NodeId, leader: NodeId, body: RequestBody) -> Reply {
        let timeout = if matches!(body, RequestBody::Manage(_)) { CHANGE_TIMEOUT } else { REPLY_TIMEOUT };
        let body = self
            .agent
            .envelope(RequestBody::Forwarded(Box::new(Forwarded { requester: Some(requester), body })));
        let asking = tokio::time::timeout(timeout, self.messenger.call_node(leader, &body));
        let reply = tokio::select! {
            reply = asking => reply.ok().and_then(Result::ok),
            () = self.messenger.wait_for_other_leader(Some(leader)) => None,
        };
        reply.unwrap_or_else(|| self.agent.reply(Outcome::Unknown))
    }
}
