//! The server side of the group protocol.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, StreamExt};
use macula_proto::{Forbidden, Frame, NodeId, Object, report};
use macula_transport::{FrameBatch, ResetCode, StreamRx, StreamTx, Transport};
use parking_lot::Mutex;
use prost::Message as _;

use super::fields::NO_STORAGE;
use super::messenger::Messenger;
use super::pipeline::UNANSWERED_MAX;
use crate::group::admin::{AdminChange, ConsumerCreators};
use crate::group::config::Founding;
use crate::group::injected_bug::CoordinationBug;
use crate::group::leader::request::{LeaderRequest, ManageError};
use crate::group::member::agent::{Agent, Member, send_to_leader_task};
use crate::group::member::rollback::DiskAudit;
use crate::group::session::query::{Query, QueryResult, run_query};
use crate::group::wire::message::{GroupInfo, Manage, Outcome, Reply, RequestBody, RequestEnvelope};
use crate::lease::KeepAliveOutcome;
use crate::objects::Objects;
use crate::raft::{Group, GroupError, Lead};
use crate::{LogStore, VoterId};

/// Maximum number of watch streams per node. A node needs one, or briefly two while it reconnects.
const STREAMS_OF_NODE_MAX: usize = 4;

/// Open watch streams per node. Each stream holds a clone of its node's `Arc`, so the reference count tracks
/// them.
type Watchers = Mutex<BTreeMap<NodeId, Arc<()>>>;

/// Answers the requests of peers and of this node.
pub(crate) struct Responder<T: Transport, S: LogStore> {
    pub(crate) agent: Arc<Agent<T, S>>,
    pub(super) messenger: Arc<Messenger<T, S>>,
    pub(crate) audit: Arc<DiskAudit<T, S>>,
    /// Open watch streams, by peer.
    watchers: Watchers,
    creators: ConsumerCreators,
}

impl<T: Transport, S: LogStore> Responder<T, S> {
    pub(crate) fn new(
        agent: Arc<Agent<T, S>>,
        messenger: Arc<Messenger<T, S>>,
        audit: Arc<DiskAudit<T, S>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            agent,
            messenger,
            audit,
            watchers: Watchers::default(),
            creators: ConsumerCreators::default(),
        })
    }

    /// Handles a request from a peer or from this node.
    pub(crate) async fn answer(&self, from: NodeId, envelope: RequestEnvelope) -> Reply {
        if let Err(forbidden) = self.agent.guard.check(from, &envelope.body) {
            return self.forbid(from, forbidden);
        }
        if envelope.body == RequestBody::Discover {
            self.agent.on_discovery_request(from, envelope.group);
            return self.answer_where(from);
        }
        if let RequestBody::Compare(requester) = &envelope.body {
            return Box::pin(self.audit.answer_compare(from, envelope.group, requester)).await;
        }
        if from != self.agent.me() && envelope.body == RequestBody::Manage(Manage::Add(self.agent.me())) {
            // Remember the invitation, since the next leader may not know about it.
            self.agent.state.lock().invited_by = Some(from);
        }
        if envelope.group.is_some_and(|group| self.agent.state.lock().participation.has_abandoned(group)) {
            return self.agent.reply(Outcome::OtherGroup);
        }
        let Some(member) = self.agent.member() else {
            let outcome = if self.agent.group_id().is_some() { Outcome::NotLeader } else { Outcome::NoGroup };
            return self.agent.reply(outcome);
        };
        if self.agent.superseded().is_some() || envelope.group.is_some_and(|group| group != member.group.id())
        {
            return self.agent.reply(Outcome::OtherGroup);
        }
        // Nodes repeat their offers to an idle leader. An offer to a follower suggests that the leader is gone.
        let is_offer = matches!(envelope.body, RequestBody::Offer(..));
        if !is_offer || member.group.leader() != Some(member.group.me()) {
            member.group.wake();
        }
        let change = AdminChange::of(&envelope.body, &|log, name| {
            self.agent.env.peers.is_site(&from) && !self.creators.has_created(from, log, name)
        });
        if let Some(change) = change
            && let Some(refusal) = Box::pin(self.review(from, &member.group, change)).await
        {
            return refusal;
        }
        match envelope.body {
            // The requester retries, so that the command enters the log after the eviction.
            RequestBody::Request(_) if self.is_evicting(&member.group) => self.agent.reply(Outcome::NoQuorum),
            RequestBody::Request(request) => {
                self.creators.note(&member.group, from, &request);
                let proposed = self.propose_request(from, &member, request).await;
                self.outcome(proposed.map(|answer| answer.encode()))
            }
            // Boxed to keep the future small for `RequestBody::Request`, the common case.
            other => Box::pin(self.answer_member(from, &member, other)).await,
        }
    }

    /// Returns whether this member leads a group in which a voter without the right to the log still receives it.
    fn is_evicting(&self, group: &Group<S>) -> bool {
        let Lead { leader, voters, .. } = group.lead();
        leader == Some(group.me())
            && voters.iter().any(|voter| self.agent.guard.is_outgoing(voter.node, &voters))
    }

    /// Like [`answer`](Self::answer), but hides vacancies from a peer that cannot fill them, which would keep offering.
    async fn answer_peer(&self, from: NodeId, envelope: RequestEnvelope) -> Reply {
        let is_offer = matches!(envelope.body, RequestBody::Offer(..));
        let mut reply = self.answer(from, envelope).await;
        if let Some(info) = reply.info.as_mut().filter(|info| info.is_wanted) {
            let peers = &self.agent.env.peers;
            let is_spared = !is_offer && peers.is_site(&from) && !peers.is_site(&self.agent.me());
            info.is_wanted = !is_spared && self.agent.guard.may_be_member(from);
        }
        reply
    }

    /// Handles the remaining requests, which need a running member.
    async fn answer_member(&self, from: NodeId, member: &Member<S>, body: RequestBody) -> Reply {
        match body {
            // Already handled by the caller.
            RequestBody::Discover | RequestBody::Request(_) | RequestBody::Compare(_) => {
                self.agent.reply(Outcome::Done)
            }
            RequestBody::Forwarded(forwarded) => self.forward(from, member, *forwarded).await,
            RequestBody::Query(query) => {
                let barrier = match self.agent.config.has(CoordinationBug::ReadWithoutRound) {
                    true => Ok(()),
                    false => member.group.read_barrier().await,
                };
                let seen = barrier.and_then(|()| self.query_as(from, &member.group, query));
                self.outcome(seen.map(|seen| seen.to_wire().encode_to_vec()))
            }
            RequestBody::KeepAlive(keep_alive) => {
                if let Err(forbidden) = self.agent.guard.may_hold(from, &member.group, keep_alive.session) {
                    self.agent.env.gate.refused(&forbidden);
                    return self.agent.refuse(Outcome::Forbidden, forbidden);
                }
                match send_to_leader_task(member, |answer| LeaderRequest::KeepAlive(keep_alive, answer)).await
                {
                    Some(renewal) if renewal.outcome != KeepAliveOutcome::NotLeader => {
                        self.agent.reply_with(renewal.encode())
                    }
                    _ => self.agent.reply(Outcome::NotLeader),
                }
            }
            RequestBody::Offer(VoterId { node, .. }, _) | RequestBody::Withdraw(node) if node != from => {
                self.agent.refuse(Outcome::BadQuestion, "an offer must come from the node itself")
            }
            // A node with an older version would diverge from the other members.
            RequestBody::Offer(_, version) if version < member.group.with_objects(Objects::version) => {
                self.answer_offer(false)
            }
            RequestBody::Offer(voter, _) => {
                match send_to_leader_task(member, |answer| LeaderRequest::Offer(voter, answer)).await {
                    Some(Some(is_wanted)) => self.answer_offer(is_wanted),
                    _ => self.agent.reply(Outcome::NotLeader),
                }
            }
            RequestBody::Withdraw(node) => self.answer_change(
                send_to_leader_task(member, |answer| LeaderRequest::LetGo(node, answer)).await,
            ),
            RequestBody::Manage(manage) => self.answer_change(
                send_to_leader_task(member, |answer| LeaderRequest::Manage(manage, answer)).await,
            ),
            RequestBody::RaiseEpoch(epoch) => self.raise_epoch(member, epoch).await,
        }
    }

    /// Builds the reply to a membership change. `None` means that the leader task is not running.
    fn answer_change(&self, change: Option<Result<(), ManageError>>) -> Reply {
        match change {
            Some(Ok(())) => self.agent.reply(Outcome::Done),
            Some(Err(ManageError::NotLeader)) | None => self.agent.reply(Outcome::NotLeader),
            Some(Err(ManageError::Group(GroupError::NoQuorum))) => self.agent.reply(Outcome::NoQuorum),
            Some(Err(cause @ ManageError::Unresponsive(_))) => self.agent.refuse(Outcome::NoQuorum, cause),
            Some(Err(cause)) => self.agent.refuse(Outcome::Failed, cause),
        }
    }

    /// Replies to a discovery request, including whether this node could found a group.
    fn answer_where(&self, from: NodeId) -> Reply {
        let is_founder =
            self.agent.config.founding != Founding::Others || self.agent.config.founders_expected > 0;
        let founds = is_founder && !self.agent.leaves_founding_to(&from) && self.agent.is_candidate();
        let reply = self.agent.reply(Outcome::Done);
        if founds && !self.agent.config.eligible && self.agent.env.peers.is_site(&from) {
            // The site may be about to found the group, and a random sample could miss it.
            self.agent.state.lock().prompted_by = Some(from);
        }
        Reply { storage: if founds { self.agent.my_voter().storage } else { NO_STORAGE }, ..reply }
    }

    fn answer_offer(&self, is_wanted: bool) -> Reply {
        let reply = self.agent.reply(Outcome::Done);
        Reply { info: reply.info.map(|info| GroupInfo { is_wanted, ..info }), ..reply }
    }

    /// Builds a redirect to `leader`.
    pub(crate) fn not_leader(&self, leader: Option<VoterId>) -> Reply {
        let reply = self.agent.reply(Outcome::NotLeader);
        Reply { info: reply.info.map(|info| GroupInfo { leader, ..info }), ..reply }
    }

    pub(crate) fn outcome(&self, done: Result<Vec<u8>, GroupError>) -> Reply {
        match done {
            Ok(answer) => self.agent.reply_with(answer),
            // Use the leader from the error, which is newer than the engine's metrics.
            Err(GroupError::NotLeader { leader }) => self.not_leader(leader),
            Err(GroupError::Unknown) => self.agent.reply(Outcome::Unknown),
            Err(GroupError::NoQuorum) => self.agent.reply(Outcome::NoQuorum),
            Err(GroupError::Stopped(_)) => self.agent.reply(Outcome::NotLeader),
            // The local store is damaged, but the other voters can read the data, and one of them will soon
            // lead.
            Err(GroupError::Store(cause)) if cause.is_damage() && self.agent.should_give_up_replica() => {
                self.agent.called.notify_one();
                self.not_leader(None)
            }
            Err(other) => self.agent.refuse(Outcome::Failed, other),
        }
    }

    /// Reports a peer's forbidden request to the gate, and builds the reply.
    pub(crate) fn forbid(&self, from: NodeId, forbidden: Forbidden) -> Reply {
        if from != self.agent.me() {
            self.agent.env.gate.refused(&forbidden);
        }
        let refused = self.agent.refuse(Outcome::Forbidden, forbidden);
        // A node that may enter the realm still gets the group information with the refusal.
        if self.agent.guard.may_enter(from) { refused } else { Reply { info: None, ..refused } }
    }

    /// Runs a query and removes the logs that `from` may not see.
    pub(crate) fn query_as(
        &self,
        from: NodeId,
        group: &Group<S>,
        query: Query,
    ) -> Result<QueryResult, GroupError> {
        let mut seen = run_query(group, &query)?;
        if let Query::Log(log) = &query {
            let now = self.agent.env.clock.unix();
            seen.consumers = group.with_objects(|objects| objects.consumers(log, now));
            seen.free_bytes = self.agent.env.store.free_bytes();
            seen.capture = group.with_objects(|objects| objects.capture(log));
        }
        if !matches!(query, Query::Logs(_)) {
            return Ok(seen);
        }
        // Skip pages on which every log was filtered out, since an empty page marks the end of the list.
        while let Some(last) = seen.logs.last().map(|log| log.log.clone()) {
            let is_shown = |log: &str| {
                self.agent.env.gate.check_object(from, &self.agent.realm, Object::Log(log)).is_ok()
            };
            seen.logs.retain(|log| is_shown(log.log.as_str()));
            if !seen.logs.is_empty() {
                break;
            }
            seen = run_query(group, &Query::Logs(Some(last)))?;
        }
        Ok(seen)
    }

    /// Serves a watch stream until it ends.
    pub(crate) async fn serve_watch(&self, from: NodeId, first: Frame, mut tx: T::Tx, mut rx: T::Rx) {
        let code = match self.admit_watcher(from) {
            Some(_stream) => self.stream_changes(from, first, &mut tx, &mut rx).await,
            None => ResetCode::OVERLOADED,
        };
        tx.reset(code);
        rx.stop(code);
    }

    /// Reserves a stream for `node`. Returns `None` if it has reached its limit.
    fn admit_watcher(&self, node: NodeId) -> Option<Arc<()>> {
        let mut watchers = self.watchers.lock();
        watchers.retain(|_, streams| Arc::strong_count(streams) > 1);
        let streams = watchers.entry(node).or_default();
        (Arc::strong_count(streams) <= STREAMS_OF_NODE_MAX).then(|| streams.clone())
    }

    /// Serves the requests on a stream and replies in order.
    pub(crate) async fn serve_requests(
        &self,
        from: NodeId,
        first: RequestEnvelope,
        tx: &mut impl StreamTx,
        rx: &mut impl StreamRx,
    ) {
        self.agent.need();
        let mut answers = FuturesOrdered::new();
        let mut is_over = false;
        answers.push_back(self.answer_peer(from, first));
        while !(is_over && answers.is_empty()) {
            tokio::select! {
                received = rx.recv(), if !is_over && answers.len() < UNANSWERED_MAX => match received {
                    Ok(Some(frame)) => match RequestEnvelope::from_frame(&frame) {
                        Ok(envelope) if envelope.realm == self.agent.realm => answers.push_back(self.answer_peer(from, envelope)),
                        _ => {
                            rx.stop(ResetCode::PROTOCOL);
                            return tx.reset(ResetCode::PROTOCOL);
                        }
                    },
                    Ok(None) => is_over = true,
                    Err(_) => return,
                },
                Some(reply) = answers.next() => {
                    let mut batch = FrameBatch::default();
                    let mut next = Some(reply);
                    while let Some(reply) = next {
                        let Some(frame) = framed(&reply) else { return tx.reset(ResetCode::PROTOCOL) };
                        batch.push(frame);
                        next = answers.next().now_or_never().flatten();
                    }
                    if tx.send_batch(batch).await.is_err() {
                        return;
                    }
                }
            }
        }
        let _ = tx.finish();
    }

    /// Returns the refusal if `from` may not make `change`. Otherwise logs the change if it affects another node.
    async fn review(&self, from: NodeId, group: &Group<S>, change: AdminChange<'_>) -> Option<Reply> {
        let leader = group.leader();
        if leader != Some(group.me()) {
            return Some(self.not_leader(leader));
        }
        let verdict = self.agent.guard.check_change(from, change);
        // A new leader may not have applied the command that opened a capture yet.
        if verdict.is_err()
            && let Err(error) = group.read_barrier().await
        {
            return Some(self.outcome(Err(error)));
        }
        let affected = change.affected(group).filter(|node| *node != from || change.is_promotion())?;
        if let Err(forbidden) = verdict {
            return Some(self.forbid(from, forbidden));
        }
        report!(
            self.agent.events,
            Info,
            "group_change_requested",
            "a node requested a change to another node's capture or membership",
            realm = self.agent.realm,
            peer = from,
            request = change,
            node = affected,
        );
        None
    }
}

fn framed(reply: &Reply) -> Option<Frame> {
    reply.to_frame().inspect_err(|cause| tracing::error!(%cause, "could not encode an answer")).ok()
}
