//! Asking the group: whoever leads it, wherever that is.

use std::time::Duration;

use macula_proto::NodeId;
use macula_transport::Transport;
use tokio::time::Instant;

use crate::consensus::group::error::{CoordinationError, Result};
use crate::consensus::group::member::agent::{Agent, Member};
use crate::consensus::group::metrics;
use crate::consensus::group::session::seen::{Look, Seen};
use crate::consensus::group::wire::message::{Outcome, Question, Reply};
use crate::consensus::objects::{Answer, Request};
use crate::consensus::{LogStore, StoreError, VoterId};

/// How long one node may take to answer, before it is asked again. That it cannot be reached, or that another one leads, is noticed long
/// before; and what is committed on disks that take a second to sync takes up to three.
pub(crate) const ANSWER_MAX: Duration = Duration::from_secs(4);

/// How long the leader may take to change the members, or to hand over.
pub(crate) const CHANGE_MAX: Duration = Duration::from_secs(5);

/// Who is no member waits so long for an answer before it asks others who leads.
const DOUBT: Duration = Duration::from_millis(200);

/// And then, while they know of no other either, so long before it asks again, for that is when the next leader is elected.
const DOUBT_AGAIN: Duration = Duration::from_millis(25);

/// So many times; afterwards it waits in full again.
const DOUBTS_AGAIN: usize = 20;

/// Between the first two tries: about as long as nobody leads when a leader hands over. Each time twice as long.
const PAUSE: Duration = Duration::from_millis(5);

/// The longest one.
const PAUSE_MAX: Duration = Duration::from_millis(200);

impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Asks whoever leads, again and again until `patience` is over. Only for what may be asked twice.
    pub(crate) async fn ask(&self, question: Question, patience: Duration) -> Result<Reply> {
        self.need();
        let request = match &question {
            Question::Request(request) => Some((metrics::name(request), Instant::now())),
            _ => None,
        };
        let mut last = None;
        let asking = tokio::time::timeout(patience, self.ask_again_and_again(question, &mut last)).await;
        let answered = asking.unwrap_or_else(|_| Err(self.unanswered(patience, last)));
        if let Some((request, begun)) = request {
            self.metrics.asked(request, begun.elapsed(), answered.as_ref().err());
        }
        answered
    }

    /// Until there is an answer that counts; `last` is why the last one did not.
    async fn ask_again_and_again(&self, question: Question, last: &mut Option<String>) -> Result<Reply> {
        let mut pause = PAUSE;
        let mut asked = Vec::new();
        // Why a change of the members may still be made, whatever is said afterwards.
        let mut open: Option<String> = None;
        loop {
            self.may_ask()?;
            let target = self.target(&asked);
            asked.retain(|node| Some(*node) != target);
            asked.extend(target);
            let why = match self.ask_once(target, question.clone()).await {
                // The other one is asked at once.
                Ok(None) => {
                    *last = Some("another leader was elected meanwhile".into());
                    continue;
                }
                Ok(Some(reply)) => match self.judge(reply) {
                    Verdict::Answered(reply) => return Ok(reply),
                    Verdict::Refused(error) => return Err(self.refused(error, open)),
                    Verdict::Again(why) => why,
                    // The one who was named is asked at once.
                    Verdict::Elsewhere => continue,
                },
                Err(CoordinationError::Unavailable { why, .. }) => {
                    if matches!(question, Question::Manage(_)) {
                        open.get_or_insert_with(|| why.clone());
                    }
                    why
                }
                Err(cause) => cause.to_string(),
            };
            if let Some(cause) = self.full_alone() {
                return Err(cause.into());
            }
            *last = Some(open.clone().unwrap_or(why));
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Why nobody can answer: this node is the only voter, and its disk has no room for anything.
    fn full_alone(&self) -> Option<StoreError> {
        let cause = self.state.lock().trouble.clone().filter(StoreError::is_full)?;
        let voters = self.voters();
        let is_alone = !voters.is_empty() && voters.iter().all(|voter| voter.node == self.me());
        is_alone.then_some(cause)
    }

    /// An error if this node can ask for nothing: it has left the mesh, or the group goes on without it.
    pub(crate) fn may_ask(&self) -> Result<()> {
        if self.attendance.is_out() {
            return Err(CoordinationError::Left(self.realm.clone()));
        }
        match self.superseded() {
            Some(group) => Err(CoordinationError::Unwilling(format!(
                "the group was recovered from a lost quorum without this node, as {group}: run `macula_ctl raft abandon` to join that one"
            ))),
            None => Ok(()),
        }
    }

    /// A refusal may be due to an earlier try that is still `open`.
    fn refused(&self, error: CoordinationError, open: Option<String>) -> CoordinationError {
        match open {
            None => error,
            Some(open) => self.unanswered(CHANGE_MAX, Some(format!("{open} (asked again: {error})"))),
        }
    }

    /// Why nobody answered: `last` is what the last one asked said.
    fn unanswered(&self, waited: Duration, last: Option<String>) -> CoordinationError {
        let realm = self.realm.clone();
        let trouble = self.state.lock().trouble.clone();
        let mut why = last.unwrap_or_else(|| "no answer".into());
        let status = self.status();
        if !status.has_majority() {
            why = format!("{} of its {} voters are silent; {why}", status.silent.len(), status.voters.len());
        }
        match (self.group_id(), trouble) {
            // Perhaps it is this node that should have founded one.
            (None, Some(cause)) => CoordinationError::Store(cause),
            (None, None) => CoordinationError::NoGroup { realm, waited },
            (Some(_), None) => CoordinationError::Unavailable { realm, waited, why },
            (Some(_), Some(cause)) => {
                let why = format!("{why}, and this node takes no part: {cause}");
                CoordinationError::Unavailable { realm, waited, why }
            }
        }
    }

    /// Asks one node; `None` if it turns out meanwhile that another one leads.
    async fn ask_once(&self, target: Option<NodeId>, question: Question) -> Result<Option<Reply>> {
        // A change of the members may be why another one leads, and the one that was asked answers all the same.
        let (waited, why) = match question {
            Question::Manage(_) => {
                (CHANGE_MAX, "the node that was asked did not answer, and may still make the change")
            }
            _ => (ANSWER_MAX, "the node that was asked did not answer"),
        };
        let is_change = matches!(question, Question::Manage(_));
        let asking = async {
            tokio::select! {
                answered = self.ask_target(target, question) => answered.map(Some),
                // Another leader is heard of long before it is sure that the one that was asked is dead.
                () = self.until_another_leads(target), if !is_change => Ok(None),
            }
        };
        let answered = tokio::time::timeout(waited, asking).await.unwrap_or_else(|_| {
            Err(CoordinationError::Unavailable { realm: self.realm.clone(), waited, why: why.into() })
        });
        let leader = self.known().and_then(|known| known.leader).map(|leader| leader.node);
        if !matches!(answered, Ok(Some(_))) && leader == target {
            self.state.lock().place.forget_leader();
        }
        answered
    }

    async fn ask_target(&self, target: Option<NodeId>, question: Question) -> Result<Reply> {
        let me = self.me();
        match target {
            Some(node) if node != me => self.ask_leader(node, question).await,
            // Most requests go to others, and would carry what this needs with them.
            Some(_) => Ok(Box::pin(self.answer(me, self.question(question))).await),
            None => Err(CoordinationError::Unreachable("the members of the group are not known yet".into())),
        }
    }

    /// Returns when somebody else than the one that was `asked` leads, as far as this node hears of it.
    pub(crate) async fn until_another_leads(&self, asked: Option<NodeId>) {
        // Who has not been let in yet is told no more than who is no member.
        let let_in = |member: &Member<S>| member.group.runs() && !member.group.lead().voters.is_empty();
        let Some(member) = self.member().filter(let_in) else {
            tokio::time::sleep(DOUBT).await;
            return Box::pin(self.until_told_of_another(asked)).await;
        };
        let mut roles = member.group.roles();
        let other = || member.group.leader().map(|leader| leader.node).filter(|node| Some(*node) != asked);
        // A leader that this member misses already is no news: others have told of the one that was asked.
        let missed_in = other().filter(|node| self.misses_leader(node)).map(|_| member.group.lead().term);
        loop {
            if other().is_some() && missed_in != Some(member.group.lead().term) {
                return;
            }
            if !roles.changed().await {
                return std::future::pending().await;
            }
        }
    }

    /// Asks the other voters now and then, as nobody tells who is no member: returns when one names another leader than this.
    async fn until_told_of_another(&self, asked: Option<NodeId>) {
        let pauses = std::iter::repeat_n(DOUBT_AGAIN, DOUBTS_AGAIN).chain(std::iter::repeat(DOUBT));
        for pause in pauses {
            let voters = self.known().map(|known| known.voters).unwrap_or_default();
            let others: Vec<_> =
                voters.iter().map(|voter| voter.node).filter(|node| Some(*node) != asked).collect();
            if let Some(other) = self.sample(&others, 1).pop() {
                let question = self.question(Question::Where);
                let reply = tokio::time::timeout(DOUBT, self.ask_node(other, &question)).await;
                let leader = reply.ok().and_then(Result::ok).and_then(|reply| reply.leader());
                if leader.is_some() && leader != asked {
                    return;
                }
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Whom to ask: the leader, if it is known, else any voter that was not `asked` yet, or not last. One that was may have led, and be
    /// about to end.
    fn target(&self, asked: &[NodeId]) -> Option<NodeId> {
        let any = |nodes: &[NodeId]| {
            let without = |asked: &[NodeId]| {
                nodes.iter().filter(|node| !asked.contains(node)).copied().collect::<Vec<_>>()
            };
            let last = &asked[asked.len().saturating_sub(1)..];
            let choices = [without(asked), without(last), nodes.to_vec()];
            self.sample(choices.iter().find(|nodes| !nodes.is_empty())?, 1).pop()
        };
        if let Some(member) = self.member() {
            if let Some(leader) = self.leader_told(&member) {
                return Some(leader.node);
            }
            // A member without a leader knows no better than the others; one that was not let in yet knows nobody.
            let voters = member.group.lead().voters.into_iter().map(|voter| voter.node);
            // One whose engine has failed cannot even say that.
            let voters = voters.filter(|node| member.group.runs() || *node != self.me());
            if let Some(voter) = any(&voters.collect::<Vec<_>>()) {
                return Some(voter);
            }
        }
        let known = self.known()?;
        let me = self.me();
        if !known.voters.is_empty() && known.voters.iter().all(|voter| voter.node == me) {
            return None;
        }
        // Others may still count on a store that this node has lost.
        let gone = |node: &NodeId| *node == me || self.env.peers.is_gone(node);
        let leader = known.leader.map(|leader| leader.node).filter(|node| !gone(node));
        let living = known.voters.iter().map(|voter| voter.node).filter(|node| !gone(node));
        leader.or_else(|| any(&living.collect::<Vec<_>>())).or_else(|| {
            // All that were told of are gone: whoever is around may know more.
            self.forget_known();
            None
        })
    }

    /// Who leads, as this member knows; or as it was told, while it hears nothing itself.
    pub(crate) fn leader_told(&self, member: &Member<S>) -> Option<VoterId> {
        let leader = member.group.leader();
        if leader.is_some_and(|leader| !self.misses_leader(&leader.node)) {
            return leader;
        }
        let term = member.group.lead().term;
        let told = self.known().filter(|known| known.term >= term).and_then(|known| known.leader);
        told.filter(|told| told.node != self.me() && !self.env.peers.is_gone(&told.node)).or(leader)
    }

    fn judge(&self, reply: Reply) -> Verdict {
        match reply.outcome {
            Outcome::Done => Verdict::Answered(reply),
            Outcome::NotLeader => {
                let named = reply.leader();
                if named.is_some() && named == self.target(&[]) && named != Some(self.me()) {
                    return Verdict::Elsewhere;
                }
                Verdict::Again("the group has no leader".into())
            }
            Outcome::NoGroup | Outcome::OtherGroup => {
                self.forget_known();
                Verdict::Again("the node that was asked is not in the group".into())
            }
            Outcome::Unknown => Verdict::Again("its leader changed meanwhile".into()),
            Outcome::NoQuorum => Verdict::Again("a majority of its voters did not answer".into()),
            Outcome::Forbidden => Verdict::Refused(CoordinationError::Forbidden(reply.text)),
            Outcome::Failed => Verdict::Refused(CoordinationError::Unwilling(reply.text)),
            Outcome::BadQuestion | Outcome::Unspecified => {
                Verdict::Refused(CoordinationError::Protocol(reply.text))
            }
        }
    }

    /// Has something done.
    pub(crate) async fn request(&self, request: Request, patience: Duration) -> Result<Answer> {
        request.check()?;
        self.may_request(&request)?;
        let reply = self.ask(Question::Request(request), patience).await?;
        let answer =
            Answer::decode(reply.answer).map_err(|cause| CoordinationError::Protocol(cause.to_string()))?;
        answer.granted().map_err(|refusal| {
            self.metrics.refused.inc();
            refusal.into()
        })
    }

    /// Looks at the objects, as they are now.
    pub(crate) async fn look(&self, look: Look, patience: Duration) -> Result<Seen> {
        self.may_look(&look)?;
        let reply = self.ask(Question::Look(look), patience).await?;
        reply.seen().map_err(|cause| CoordinationError::Protocol(cause.to_string()))
    }
}

/// What to do with an answer.
#[allow(clippy::large_enum_variant, reason = "there is one at a time, and it is taken apart at once")]
enum Verdict {
    Answered(Reply),
    Refused(CoordinationError),
    /// Ask again, after a pause.
    Again(String),
    /// Ask the one who was named.
    Elsewhere,
}
