//! Publishing until everybody who should has the message: at least once.
//!
//! ```text
//!   number ─▶ link ── sent ── again on each new connection ──▶ subscriber's node
//!     ▲                                                             │ receipts of its subscriptions
//!     └──────────── PUBLISHED: what became of the number ◀──────────┘
//! ```

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula_dht::Directory;
use macula_proto::{Frame, Name, NodeId, Realm};
use macula_transport::Transport;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::deliver::acks::Number;
use crate::deliver::audience::Audience;
use crate::deliver::receipt::{Outcome, Tracker};
use crate::interest::route::Route;
use crate::message::Content;
use crate::metrics::AckOutcome;
use crate::pubsub::{Inner, PubSub};
use crate::send::dispatch::Terms;
use crate::send::group::{Member, Pick, Scope};
use crate::send::link::Link;
use crate::send::progress::{Pending, Progress};
use crate::{Group, Payload, PayloadError, PublishError, PublishOptions};

/// How often it is checked whether a connection still stands over which something is unacknowledged.
const RESUME_EVERY: Duration = Duration::from_millis(200);

/// A peer that is known to be dead has this long to let itself be dialled, in case it lives.
const LOST_AFTER: Duration = Duration::from_secs(1);

/// Who took a message, and who did not.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Acknowledged {
    /// Nodes of which every subscription that wants the message took it, in order of id; this node may be one of them.
    pub taken: Vec<NodeId>,
    /// The other nodes with subscriptions for it, as far as is known, in order of id.
    pub missed: Vec<Missed>,
    /// Queue groups with the node whose member took it, in order of name.
    pub groups: Vec<(Group, NodeId)>,
    /// Queue groups of which no member took it.
    pub unserved: Vec<Group>,
    /// An upper bound on the remote nodes that the directory did not list, as there are too many. They get
    /// the message through a fan-out tree, and do not acknowledge it.
    pub unnamed: usize,
    /// Look-ups that did not succeed in time: others may have missed it.
    pub unresolved: usize,
}

impl Acknowledged {
    /// Whether everybody who should took it.
    pub fn is_complete(&self) -> bool {
        self.missed.is_empty() && self.unserved.is_empty() && self.unnamed == 0 && self.unresolved == 0
    }
}

impl Acknowledged {
    /// What became of the copy for one node.
    pub(crate) fn note(&mut self, node: NodeId, outcome: Result<Outcome, MissReason>) {
        match outcome {
            Ok(Outcome::Unwanted) => {}
            Ok(_) => self.taken.push(node),
            Err(reason) => self.missed.push(Missed { node, reason }),
        }
    }
}

/// A node that did not take a message, as far as is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Missed {
    /// The node's id.
    pub node: NodeId,
    /// Why it did not take the message.
    pub reason: MissReason,
}

/// Why a node did not take a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MissReason {
    /// A subscription there lost it: its queue was full, it ended, or its handler panicked.
    #[error("a subscription there dropped it")]
    Lagged,
    /// There is no subscription any more.
    #[error("it no longer subscribes")]
    Gone,
    /// Policy there says no.
    #[error("forbidden there")]
    Refused,
    /// There was no connection within the deadline. It certainly did not get it.
    #[error("no connection")]
    Unreachable,
    /// It did not answer within the deadline. It may have it, and may still take it.
    #[error("no answer")]
    Silent,
    /// That node has too much unacknowledged data, so the message was not sent to it.
    #[error("too many messages to it are unacknowledged")]
    Full,
    /// It got it and does not know any more what became of it.
    #[error("it has forgotten whether the message was taken")]
    Forgotten,
}

/// A copy for one node, which is sent until it is acknowledged or given up: when this is dropped.
pub(crate) struct Errand {
    link: Arc<Link>,
    number: Number,
    outcome: oneshot::Receiver<Outcome>,
}

impl Drop for Errand {
    fn drop(&mut self) {
        self.link.forget(self.number);
    }
}

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Publishes one message and waits until everybody who subscribes now took it, for at most `within`.
    ///
    /// A copy that may be lost with its connection is sent again over the next one. A node's subscriptions get it once all
    /// the same, as long as its process lives and fewer than 4,096 newer messages of this kind came from this node. "Took it" means
    /// that the application received the message and dropped it ([`Message::acknowledge`](crate::Message::acknowledge)). A
    /// queue group took it when one member did; members are asked one after the other, each for an equal part of the time that
    /// is left, so that a slow one and the next may both get it. [`PublishOptions::wait`] counts at full subscribers as
    /// always. Messages on one topic arrive in order, also those that are sent again, except within groups.
    ///
    /// A node that is known to be dead, and cannot be dialled, is not waited for.
    ///
    /// Nothing is promised past the end of this call, or of this process: dropping the future gives up what was not taken yet.
    ///
    /// # Errors
    /// [`PublishError`], never [`Unresolved`](PublishError::Unresolved). Nothing has been sent then.
    pub async fn publish_acknowledged(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
        within: Duration,
    ) -> Result<Acknowledged, PublishError> {
        let route = self.inner.route_for(realm, topic, &payload)?;
        Ok(self.inner.publish_until_taken(route, payload, options.into(), within).await?)
    }

    /// As [`publish_acknowledged`](Self::publish_acknowledged), but the message is sent only once all subscribers are looked up. That may
    /// take `within`, too. If it does not succeed, nothing was sent, and [`Acknowledged::unresolved`] is not zero.
    ///
    /// No node is left out because too much is [unacknowledged](crate::PubSubConfig::unacked_bytes) by it. The caller bounds how many such
    /// messages are under way: each is kept until its call ends.
    ///
    /// # Errors
    /// The same.
    pub async fn publish_to_all(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
        within: Duration,
    ) -> Result<Acknowledged, PublishError> {
        let route = self.inner.route_for(realm, topic, &payload)?;
        let terms = Terms { is_to_all: true, ..options.into() };
        Ok(self.inner.publish_until_taken(route, payload, terms, within).await?)
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Publishes what may be published, and waits until everybody who subscribes took it.
    pub(crate) async fn publish_until_taken(
        self: &Arc<Self>,
        route: Arc<Route>,
        payload: Payload,
        terms: Terms,
        within: Duration,
    ) -> Result<Acknowledged, PayloadError> {
        let now = Instant::now();
        let patience = if terms.is_to_all { within } else { within.min(self.config.lookup_timeout) };
        let terms = Terms { is_acknowledged: true, ..terms };
        let (progress, unresolved) = self.look_up(route, payload, terms, now + patience).await?;
        let deadline = if terms.is_to_all { Instant::now() } else { now } + within;
        let acknowledged = self.await_all(progress, terms, deadline).await;
        self.metrics.acknowledged_seconds.observe(now.elapsed());
        Ok(Acknowledged { unresolved, ..acknowledged })
    }

    /// Has a copy sent until it is acknowledged. Gives the peer back if too much is unacknowledged.
    pub(crate) fn entrust(
        &self,
        link: &Arc<Link>,
        frame: Frame,
        number: Number,
        terms: Terms,
    ) -> Result<Errand, NodeId> {
        let outcome = link.entrust(number, frame, !terms.is_to_all, &self.transport, &self.tasks);
        let outcome = outcome.ok_or(link.peer())?;
        Ok(Errand { link: link.clone(), number, outcome })
    }

    /// That of the next message that is to be acknowledged.
    pub(super) fn next_number(&self) -> Number {
        Number(self.acknowledged.fetch_add(1, Relaxed) + 1)
    }

    async fn await_all(
        self: &Arc<Self>,
        progress: Progress,
        terms: Terms,
        deadline: Instant,
    ) -> Acknowledged {
        let mut acknowledged =
            Acknowledged { unnamed: progress.published.unnamed, ..Acknowledged::default() };
        let pending = progress.pending.unwrap_or_default();
        let Pending { errands, full, delivery, outcome: outcome_here, unserved, content, .. } = *pending;
        for peer in full {
            self.note(&mut acknowledged, peer, Err(MissReason::Full));
        }
        let mut groups = JoinSet::new();
        for (pick, content) in unserved.into_iter().zip(content.iter().cycle()) {
            let inner = self.clone();
            let content = content.clone();
            let group = pick.group.clone();
            groups.spawn(async move { (group, inner.serve_group(&content, pick, terms, deadline).await) });
        }
        self.settle_delivery(delivery, (Instant::now() + terms.options.wait).min(deadline)).await;
        let links: Vec<Arc<Link>> = errands.iter().map(|errand| errand.link.clone()).collect();
        for mut errand in errands {
            let outcome = self.outcome(&mut errand, &links, deadline).await;
            self.note(&mut acknowledged, errand.link.peer(), outcome);
        }
        if let Some(outcome) = outcome_here {
            let outcome = tokio::time::timeout_at(deadline, outcome).await;
            self.note(&mut acknowledged, self.me, read_outcome(outcome.ok().and_then(Result::ok)));
        }
        while let Some(served) = groups.join_next().await {
            match served {
                Ok((group, Some(node))) => acknowledged.groups.push((group, node)),
                Ok((group, None)) => acknowledged.unserved.push(group),
                Err(error) => tracing::error!(%error, "could not deliver a message to a queue group"),
            }
        }
        self.metrics.group_unserved.inc_by(acknowledged.unserved.len() as u64);
        acknowledged.taken.sort_unstable();
        acknowledged.missed.sort_unstable_by_key(|missed| missed.node);
        acknowledged.groups.sort_unstable();
        acknowledged.unserved.sort_unstable();
        acknowledged
    }

    /// Waits for what becomes of one copy, and says at which node.
    pub(super) async fn follow(
        &self,
        mut errand: Errand,
        until: Instant,
    ) -> (NodeId, Result<Outcome, MissReason>) {
        let link = errand.link.clone();
        let outcome = self.outcome(&mut errand, std::slice::from_ref(&link), until).await;
        self.metrics.acknowledge(ack_outcome(outcome));
        (link.peer(), outcome)
    }

    /// Asks the members of a group one after the other, until one takes the message. Returns its node.
    pub(super) async fn serve_group(
        &self,
        content: &Content,
        mut pick: Pick,
        terms: Terms,
        deadline: Instant,
    ) -> Option<NodeId> {
        let scope = Scope::handed_over(pick.group.clone());
        let mut is_first = true;
        while let Some(member) = pick.next(|peer| self.is_silent(peer)) {
            if !std::mem::take(&mut is_first) {
                self.metrics.group_handovers.inc();
            }
            let left = deadline.saturating_duration_since(Instant::now());
            let until = Instant::now() + left / (pick.left() as u32 + 1);
            let node = match &member {
                Member::Here => self.me,
                Member::There(link) => link.peer(),
            };
            let outcome = match member {
                Member::Here => self.outcome_here(content, &scope, terms.options, until).await,
                Member::There(link) => self.outcome_there(content, &scope, link, terms, until).await,
            };
            self.metrics.acknowledge(ack_outcome(outcome));
            if outcome == Ok(Outcome::Taken) {
                return Some(node);
            }
        }
        None
    }

    async fn outcome_here(
        &self,
        content: &Content,
        scope: &Scope,
        options: PublishOptions,
        until: Instant,
    ) -> Result<Outcome, MissReason> {
        let audience = Audience::of(&self.local, content);
        let (tracker, outcome) = Tracker::with_outcome();
        let delivery = self.offer_here(&audience, content, options.wait, scope, Some(tracker));
        self.settle_delivery(delivery, (Instant::now() + options.wait).min(until)).await;
        read_outcome(tokio::time::timeout_at(until, outcome).await.ok().and_then(Result::ok))
    }

    async fn outcome_there(
        &self,
        content: &Content,
        scope: &Scope,
        link: Arc<Link>,
        terms: Terms,
        until: Instant,
    ) -> Result<Outcome, MissReason> {
        let number = self.next_number();
        let frame = content.to_frame_at(terms.options.wait, scope, Some(number), &[]);
        let frame = frame.map_err(|_| MissReason::Full)?;
        let mut errand = self.entrust(&link, frame, number, terms).map_err(|_| MissReason::Full)?;
        self.outcome(&mut errand, &[link], until).await
    }

    /// Waits for what becomes of a copy, and meanwhile sees to the connections of all `links`.
    async fn outcome(
        &self,
        errand: &mut Errand,
        links: &[Arc<Link>],
        until: Instant,
    ) -> Result<Outcome, MissReason> {
        let peer = errand.link.peer();
        let mut lost_at = None;
        loop {
            let next_check = (Instant::now() + RESUME_EVERY).min(until);
            if let Ok(outcome) = tokio::time::timeout_at(next_check, &mut errand.outcome).await {
                return read_outcome(outcome.ok());
            }
            // As with messages that are published from now on.
            let is_lost = self.routes.is_gone(&peer) && !self.transport.is_connected(&peer);
            lost_at = lost_at.or_else(|| Some(Instant::now())).filter(|_| is_lost);
            if next_check == until || lost_at.is_some_and(|at| at.elapsed() >= LOST_AFTER) {
                let was_sent = errand.link.forget(errand.number);
                return Err(if was_sent { MissReason::Silent } else { MissReason::Unreachable });
            }
            links.iter().for_each(|link| link.resume(&self.transport, &self.tasks));
        }
    }

    fn note(&self, acknowledged: &mut Acknowledged, node: NodeId, outcome: Result<Outcome, MissReason>) {
        self.metrics.acknowledge(ack_outcome(outcome));
        acknowledged.note(node, outcome);
    }
}

/// `None`: it did not come.
pub(crate) fn read_outcome(outcome: Option<Outcome>) -> Result<Outcome, MissReason> {
    match outcome {
        Some(outcome @ (Outcome::Taken | Outcome::Unwanted)) => Ok(outcome),
        Some(Outcome::Lagged) => Err(MissReason::Lagged),
        Some(Outcome::Nobody) => Err(MissReason::Gone),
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
