//! The client side of the group protocol: finds the leader and retries requests.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Backoff, NodeId};
use macula_transport::Transport;
use tokio::time::Instant;

use super::messenger::{CHANGE_TIMEOUT, Messenger, REPLY_TIMEOUT};
use super::server::Responder;
use crate::group::error::{CoordinationError, Result};
use crate::group::member::agent::{Agent, Member};
use crate::group::metrics;
use crate::group::session::query::{Query, QueryResult};
use crate::group::wire::message::{Outcome, Reply, RequestBody};
use crate::objects::{Answer, Refusal, Request};
use crate::{LogStore, StoreError};

/// Time that a non-member waits for a reply before asking other voters who the leader is.
const PROBE_DELAY: Duration = Duration::from_millis(200);

/// Interval between the first leader probes. It is short because an election is probably under way.
const FAST_PROBE_INTERVAL: Duration = Duration::from_millis(25);

/// Number of fast probes before falling back to [`PROBE_DELAY`].
const FAST_PROBES: usize = 20;

/// Delay between retries. The first is roughly the duration of a leadership transfer.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(200));

/// Number of times that a request follows a new leader without a delay. Nodes with outdated views may name each other.
const PROMPT_RETRIES_MAX: usize = 4;

/// Gets this node's requests to the leader, wherever that is.
pub(crate) struct Requester<T: Transport, S: LogStore> {
    agent: Arc<Agent<T, S>>,
    messenger: Arc<Messenger<T, S>>,
    responder: Arc<Responder<T, S>>,
}

impl<T: Transport, S: LogStore> Requester<T, S> {
    pub(crate) fn new(
        agent: Arc<Agent<T, S>>,
        messenger: Arc<Messenger<T, S>>,
        responder: Arc<Responder<T, S>>,
    ) -> Arc<Self> {
        Arc::new(Self { agent, messenger, responder })
    }

    /// Sends `body` to the leader, retrying until `timeout`. The request must be safe to repeat.
    pub(crate) async fn call(&self, body: RequestBody, timeout: Duration) -> Result<Reply> {
        self.agent.need();
        let request = match &body {
            RequestBody::Request(request) => Some((metrics::name(request), Instant::now())),
            _ => None,
        };
        let mut last = None;
        let asking = tokio::time::timeout(timeout, self.call_with_retries(body, &mut last)).await;
        let answered = asking.unwrap_or_else(|_| Err(self.unanswered(timeout, last)));
        if let Some((request, begun)) = request {
            self.agent.metrics.record(request, begun.elapsed(), answered.as_ref().err());
        }
        answered
    }

    /// Retries until there is a definitive reply. Stores the latest failure in `last`.
    async fn call_with_retries(&self, body: RequestBody, last: &mut Option<String>) -> Result<Reply> {
        let mut pause = BACKOFF.min;
        let mut tried = Vec::new();
        let mut prompt_retries = 0..PROMPT_RETRIES_MAX;
        // Set once an attempt at a membership change has an unknown outcome. Later replies cannot prove that
        // the attempt had no effect.
        let mut open: Option<String> = None;
        loop {
            self.agent.check_can_call()?;
            if let Some(member) = self.agent.member().filter(|_| !matches!(body, RequestBody::Offer(..))) {
                member.group.wake();
            }
            let target = self.target(&tried);
            tried.retain(|node| Some(*node) != target);
            tried.extend(target);
            let why = match self.call_once(target, body.clone()).await {
                Ok(None) => {
                    let why = "another leader was elected during the request";
                    if prompt_retries.next().is_some() {
                        *last = Some(why.into());
                        continue;
                    }
                    why.into()
                }
                Ok(Some(reply)) => match self.classify(reply) {
                    NextStep::Answered(reply) => return Ok(reply),
                    NextStep::Refused(error) => return Err(self.refused(error, open)),
                    NextStep::Retry(why) => why,
                    NextStep::Redirect if prompt_retries.next().is_some() => continue,
                    NextStep::Redirect => "the contacted nodes name each other as the leader".into(),
                },
                Err(CoordinationError::Unavailable { why, .. }) => {
                    if matches!(body, RequestBody::Manage(_)) {
                        open.get_or_insert_with(|| why.clone());
                    }
                    why
                }
                Err(cause) => cause.to_string(),
            };
            if let Some(cause) = self.sole_voter_disk_full() {
                return Err(cause.into());
            }
            *last = Some(open.clone().unwrap_or(why));
            tokio::time::sleep(pause).await;
            pause = BACKOFF.after(pause);
            prompt_retries = 0..PROMPT_RETRIES_MAX;
        }
    }

    /// Returns the store error if this node is the only voter and its disk is full.
    fn sole_voter_disk_full(&self) -> Option<StoreError> {
        let cause = self.agent.state.lock().store_error.clone().filter(StoreError::is_full)?;
        let voters = self.agent.voters();
        let is_alone = !voters.is_empty() && voters.iter().all(|voter| voter.node == self.agent.me());
        is_alone.then_some(cause)
    }

    /// Returns the error for a refusal. If an earlier attempt had an unknown outcome, it may have succeeded
    /// and caused the refusal, so the error is reported as a timeout instead.
    fn refused(&self, error: CoordinationError, open: Option<String>) -> CoordinationError {
        match open {
            None => error,
            Some(open) => self.unanswered(CHANGE_TIMEOUT, Some(format!("{open} (on retry: {error})"))),
        }
    }

    /// Builds the timeout error. `last` is the latest failure.
    fn unanswered(&self, waited: Duration, last: Option<String>) -> CoordinationError {
        let realm = self.agent.realm.clone();
        let store_error = self.agent.state.lock().store_error.clone();
        let mut why = last.unwrap_or_else(|| "no answer".into());
        let status = self.agent.status();
        if !status.has_majority() {
            why = format!("{} of its {} voters are silent; {why}", status.silent.len(), status.voters.len());
        }
        match (self.agent.group_id(), store_error) {
            // This node may be the one that should have founded the group.
            (None, Some(cause)) => CoordinationError::Store(cause),
            (None, None) => CoordinationError::NoGroup { realm, waited },
            (Some(_), None) => CoordinationError::Unavailable { realm, waited, why },
            (Some(_), Some(cause)) => {
                let why = format!("{why}, and this node is not participating: {cause}");
                CoordinationError::Unavailable { realm, waited, why }
            }
        }
    }

    /// Makes one attempt. Returns `None` if another leader emerges first.
    async fn call_once(&self, target: Option<NodeId>, body: RequestBody) -> Result<Option<Reply>> {
        // A membership change can itself replace the leader. The old leader still replies, so keep waiting
        // for it.
        let (waited, why) = match body {
            RequestBody::Manage(_) => {
                (CHANGE_TIMEOUT, "the contacted node did not answer, and may still apply the change")
            }
            _ => (REPLY_TIMEOUT, "the contacted node did not answer"),
        };
        let is_change = matches!(body, RequestBody::Manage(_));
        let asking = async {
            tokio::select! {
                answered = self.call_target(target, body) => answered.map(Some),
                // A new leader is known long before the old one is declared dead.
                () = self.messenger.wait_for_other_leader(target), if !is_change => Ok(None),
            }
        };
        let answered = tokio::time::timeout(waited, asking).await.unwrap_or_else(|_| {
            Err(CoordinationError::Unavailable { realm: self.agent.realm.clone(), waited, why: why.into() })
        });
        let leader = self.agent.known().and_then(|known| known.leader).map(|leader| leader.node);
        if !matches!(answered, Ok(Some(_))) && leader == target {
            self.agent.state.lock().participation.forget_leader();
        }
        answered
    }

    async fn call_target(&self, target: Option<NodeId>, body: RequestBody) -> Result<Reply> {
        let me = self.agent.me();
        match target {
            Some(node) if node != me => self.messenger.call_leader(node, body).await,
            // Boxed to keep the future small for the common remote case.
            Some(_) => Ok(Box::pin(self.responder.answer(me, self.agent.envelope(body))).await),
            None => Err(CoordinationError::Unreachable("the members of the group are not known yet".into())),
        }
    }

    /// Picks the next node to try. This is the leader if it is known, otherwise a voter that has not been
    /// tried yet, and otherwise any voter but the most recent one. A voter that was already tried may be a
    /// leader that is shutting down.
    fn target(&self, tried: &[NodeId]) -> Option<NodeId> {
        let any = |nodes: &[NodeId]| {
            let without = |tried: &[NodeId]| {
                nodes.iter().filter(|node| !tried.contains(node)).copied().collect::<Vec<_>>()
            };
            let last = &tried[tried.len().saturating_sub(1)..];
            let choices = [without(tried), without(last), nodes.to_vec()];
            self.agent.sample(choices.iter().find(|nodes| !nodes.is_empty())?, 1).pop()
        };
        if let Some(member) = self.agent.member() {
            if let Some(leader) = self.agent.best_known_leader(&member) {
                return Some(leader.node);
            }
            // Without a leader, try any voter. The list is empty until this member is admitted.
            let voters = member.group.lead().voters.into_iter().map(|voter| voter.node);
            // Skip this node if its engine has failed.
            let voters = voters.filter(|node| member.group.runs() || *node != self.agent.me());
            if let Some(voter) = any(&voters.collect::<Vec<_>>()) {
                return Some(voter);
            }
        }
        let known = self.agent.known()?;
        let me = self.agent.me();
        if !known.voters.is_empty() && known.voters.iter().all(|voter| voter.node == me) {
            return None;
        }
        // Peers may still list this node as a voter after it has lost its store.
        let gone = |node: &NodeId| *node == me || self.agent.env.peers.is_gone(node);
        let leader = known.leader.map(|leader| leader.node).filter(|node| !gone(node));
        let alive = known.voters.iter().map(|voter| voter.node).filter(|node| !gone(node));
        leader.or_else(|| any(&alive.collect::<Vec<_>>())).or_else(|| {
            // All known voters are gone, so restart discovery.
            self.agent.forget_info();
            None
        })
    }

    fn classify(&self, reply: Reply) -> NextStep {
        match reply.outcome {
            Outcome::Done => NextStep::Answered(reply),
            Outcome::NotLeader => {
                let named = reply.leader();
                if named.is_some() && named == self.target(&[]) && named != Some(self.agent.me()) {
                    return NextStep::Redirect;
                }
                NextStep::Retry("the group has no leader".into())
            }
            Outcome::NoGroup | Outcome::OtherGroup => {
                self.agent.forget_info();
                NextStep::Retry("the contacted node is not in the group".into())
            }
            Outcome::Unknown => NextStep::Retry("the leader changed during the request".into()),
            Outcome::NoQuorum if !reply.text.is_empty() => NextStep::Retry(reply.text),
            Outcome::NoQuorum => NextStep::Retry("a majority of its voters did not answer".into()),
            Outcome::Forbidden => NextStep::Refused(CoordinationError::Forbidden(reply.text)),
            Outcome::Failed => NextStep::Refused(CoordinationError::Unwilling(reply.text)),
            Outcome::BadQuestion | Outcome::Unspecified => {
                NextStep::Refused(CoordinationError::Protocol(reply.text))
            }
        }
    }

    /// Sends a state-changing request and decodes the answer.
    pub(crate) async fn request(&self, request: Request, timeout: Duration) -> Result<Answer> {
        request.check()?;
        self.agent.guard.may_request(&request)?;
        let reply = self.call(RequestBody::Request(request), timeout).await?;
        let answer =
            Answer::decode(reply.answer).map_err(|cause| CoordinationError::Protocol(cause.to_string()))?;
        answer.granted().map_err(|refusal| {
            self.agent.metrics.refused.inc();
            if refusal == Refusal::ShareFull {
                self.agent.shares.note_refusal(self.agent.me());
            }
            refusal.into()
        })
    }

    /// Runs a linearizable query.
    pub(crate) async fn query(&self, query: Query, timeout: Duration) -> Result<QueryResult> {
        self.agent.guard.may_query(&query)?;
        let reply = self.call(RequestBody::Query(query), timeout).await?;
        reply.seen().map_err(|cause| CoordinationError::Protocol(cause.to_string()))
    }
}

impl<T: Transport, S: LogStore> Messenger<T, S> {
    /// Completes when a leader other than `tried` becomes known.
    pub(crate) async fn wait_for_other_leader(&self, tried: Option<NodeId>) {
        // A member that has not been admitted yet gets no Raft traffic, so it polls like a client.
        let is_admitted = |member: &Member<S>| member.group.runs() && !member.group.lead().voters.is_empty();
        let Some(member) = self.agent.member().filter(is_admitted) else {
            tokio::time::sleep(PROBE_DELAY).await;
            return Box::pin(self.poll_for_new_leader(tried)).await;
        };
        let mut roles = member.group.roles();
        let other = || member.group.leader().map(|leader| leader.node).filter(|node| Some(*node) != tried);
        // Ignore a leader with which this member has already lost contact, since `tried` is based on newer
        // reports from peers.
        let missed_in =
            other().filter(|node| self.agent.has_lost_leader(node)).map(|_| member.group.lead().term);
        loop {
            if other().is_some() && missed_in != Some(member.group.lead().term) {
                return;
            }
            if !roles.changed().await {
                return std::future::pending().await;
            }
        }
    }

    /// Polls the other voters until one names a different leader. Non-members are not notified of elections.
    async fn poll_for_new_leader(&self, tried: Option<NodeId>) {
        let pauses =
            std::iter::repeat_n(FAST_PROBE_INTERVAL, FAST_PROBES).chain(std::iter::repeat(PROBE_DELAY));
        for pause in pauses {
            let voters = self.agent.known().map(|known| known.voters).unwrap_or_default();
            let others: Vec<_> =
                voters.iter().map(|voter| voter.node).filter(|node| Some(*node) != tried).collect();
            if let Some(other) = self.agent.sample(&others, 1).pop() {
                let body = self.agent.envelope(RequestBody::Discover);
                let reply = tokio::time::timeout(PROBE_DELAY, self.call_node(other, &body)).await;
                let leader = reply.ok().and_then(Result::ok).and_then(|reply| reply.leader());
                if leader.is_some() && leader != tried {
                    return;
                }
            }
            tokio::time::sleep(pause).await;
        }
    }
}

/// The next step after a reply.
#[allow(clippy::large_enum_variant, reason = "only one exists at a time, and it is matched immediately")]
enum NextStep {
    Answered(Reply),
    Refused(CoordinationError),
    /// Retry after a delay.
    Retry(String),
    /// Follow the redirect.
    Redirect,
}
