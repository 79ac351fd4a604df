//! The way to a leader that this node does not reach, while another voter does.
//!
//! ```text
//!   who asks ────╳──── leader          one link is cut, and everybody is alive
//!       │                ▲
//!       └── HAND_ON ──▶ voter          hands the question on once, and says who asks
//! ```
//!
//! The leader believes a voter who asks, and nobody else: a voter may lead, and then says so itself in each command, so it can do no more by
//! handing on. Sessions, places in line and writers stay those of the node that asked.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use macula_proto::NodeId;
use macula_transport::Transport;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::consensus::LogStore;
use crate::consensus::group::error::{CoordinationError, Result};
use crate::consensus::group::member::agent::{Agent, Member};
use crate::consensus::group::wire::ask::{ANSWER_MAX, CHANGE_MAX};
use crate::consensus::group::wire::message::{HandOn, Outcome, Question, Reply};
use crate::consensus::objects::Request;

/// A question that is not answered for so long may be stuck on its way.
const DOUBT: Duration = Duration::from_millis(100);

/// What was found out about the way to a node counts for so long.
const FOUND_KEPT: Duration = Duration::from_secs(1);

/// What connects this node with one that lives, and has not answered for so long, may be dead: the other one may have another address.
const STALE_AFTER: Duration = Duration::from_secs(3);

/// That is looked into if one more question is not answered within this time.
const STALE_ANSWER: Duration = Duration::from_secs(2);

/// Nodes of which it is known whether they are reached, at most.
const FOUND_MAX: usize = 32;

/// A member that has missed so many heartbeats does not reach its leader, or there is none.
const BEATS_MISSED: u32 = 3;

/// While no voter that was asked to hand on has brought an answer, the next one is asked after this time.
const NEXT_WAY: Duration = Duration::from_millis(25);

/// Between two looks whether a node can be reached again.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// Who is told of changes by a node looks so often whether that is known not to be reached.
const LISTENED_EACH: Duration = Duration::from_millis(500);

/// After so many looks it asks.
const LISTENED_LOOKS: u32 = 20;

/// Whether this node reaches another one, as it found out last.
#[derive(Clone, Copy, Debug)]
struct Found {
    is_reached: bool,
    /// Since when it is so.
    since: Instant,
    at: Instant,
}

/// What this node knows of the straight way to others.
#[derive(Debug, Default)]
pub(crate) struct Reach {
    found: Mutex<BTreeMap<NodeId, Found>>,
    /// To whom another voter handed on, and when it brought an answer.
    around: Mutex<Option<(NodeId, Instant)>>,
}

impl Reach {
    fn note(&self, node: NodeId, is_reached: bool) {
        let mut all = self.found.lock();
        let at = Instant::now();
        if all.len() >= FOUND_MAX {
            all.clear();
        }
        let before = all.get(&node).filter(|found| found.is_reached == is_reached);
        let since = before.map_or(at, |found| found.since);
        all.insert(node, Found { is_reached, since, at });
    }

    fn found(&self, node: &NodeId) -> Option<Found> {
        self.found.lock().get(node).copied()
    }

    /// Whether a node has not answered for long.
    fn is_stale(&self, node: &NodeId) -> bool {
        self.found(node).is_some_and(|found| !found.is_reached && found.since.elapsed() >= STALE_AFTER)
    }

    /// Whether questions to this node get there by way of another one.
    pub(crate) fn leads_around(&self, node: &NodeId) -> bool {
        self.around.lock().is_some_and(|(to, at)| to == *node && at.elapsed() < FOUND_KEPT * 2)
    }
}

/// Whether the leader answers this also when another one hands it on. An offer is of no use where the leader cannot be reached.
const fn goes_around(question: &Question) -> bool {
    matches!(
        question,
        Question::Request(_) | Question::KeepAlive(_) | Question::Look(_) | Question::Manage(_)
    )
}

/// Whether a question that arrives twice, or late, has no second effect. All others take one way after the other.
const fn may_repeat(question: &Question) -> bool {
    !matches!(
        question,
        Question::Manage(_) | Question::Request(Request::Retain { .. } | Request::DropLog { .. })
    )
}

/// At the node that asks.
impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Asks a node that may lead: straight, or by way of another voter while this node does not reach it.
    pub(crate) async fn ask_leader(&self, node: NodeId, question: Question) -> Result<Reply> {
        let ask = self.question(question);
        if !goes_around(&ask.question) {
            return self.ask_node(node, &ask).await;
        }
        if !self.is_out_of_reach(&node) || self.ways_around(&node).is_empty() {
            tokio::select! {
                answered = self.ask_node(node, &ask) => match answered {
                    Err(CoordinationError::Unreachable(_)) if !self.ways_around(&node).is_empty() => {}
                    answered => return answered,
                },
                () = self.until_out_of_reach(node) => {}
            }
        }
        // Seldom needed, and large.
        Box::pin(self.ask_around(node, ask.question)).await
    }

    /// Whether this node does not reach another one, as far as it knows.
    pub(crate) fn is_out_of_reach(&self, node: &NodeId) -> bool {
        self.line.reach.found(node).is_some_and(|found| !found.is_reached) || self.misses_leader(node)
    }

    /// Whether this node is a member that this one should lead, and is not heard.
    pub(crate) fn misses_leader(&self, node: &NodeId) -> bool {
        let bound = self.config.timing.heartbeat * BEATS_MISSED;
        self.member().is_some_and(|member| {
            member.group.leader().is_some_and(|leader| leader.node == *node)
                && member.group.out_of_touch() >= bound
        })
    }

    /// Returns once a node that does not answer turns out not to be reached, while others may reach it.
    async fn until_out_of_reach(&self, node: NodeId) {
        loop {
            tokio::time::sleep(DOUBT).await;
            let recent = self.line.reach.found(&node).filter(|found| found.at.elapsed() < FOUND_KEPT);
            let is_reached = match recent {
                Some(found) => found.is_reached,
                None => !self.misses_leader(&node) && Box::pin(self.look_whether_reached(node)).await,
            };
            if !is_reached && !self.ways_around(&node).is_empty() {
                return;
            }
        }
    }

    /// Asks a node for what it can tell at once, whatever its disk does.
    pub(crate) async fn look_whether_reached(&self, node: NodeId) -> bool {
        let reach = &self.line.reach;
        let is_stale = self.line.reach.is_stale(&node);
        let brief = self.config.timing.lease().min(ANSWER_MAX / 2);
        let patience = if is_stale { STALE_ANSWER } else { brief };
        let question = self.question(Question::Where);
        let is_reached =
            matches!(tokio::time::timeout(patience, self.ask_node(node, &question)).await, Ok(Ok(_)));
        if is_stale && !is_reached && !self.env.peers.is_gone(&node) {
            self.env.peers.reconnect(&node);
            reach.found.lock().remove(&node);
        }
        reach.note(node, is_reached);
        is_reached
    }

    /// Returns when a node is not reached any more. Asks it now and then, for who only listens to it cannot tell.
    pub(crate) async fn until_lost(&self, node: NodeId) {
        loop {
            for _ in 0..LISTENED_LOOKS {
                if self.is_out_of_reach(&node) && !self.look_whether_reached(node).await {
                    return;
                }
                tokio::time::sleep(LISTENED_EACH).await;
            }
            self.look_whether_reached(node).await;
        }
    }

    /// Returns once a node can be reached.
    async fn look_again(&self, node: NodeId) {
        loop {
            self.env.peers.insist(&node);
            if self.look_whether_reached(node).await {
                return;
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    /// Voters that may reach a leader which this node does not, in no order.
    fn ways_around(&self, leader: &NodeId) -> Vec<NodeId> {
        // A member that was away knows only the voters of before, and others tell it of the present ones.
        let told = self.known().map(|known| known.voters).unwrap_or_default();
        let voters: BTreeSet<NodeId> = self.voters().iter().chain(&told).map(|voter| voter.node).collect();
        let is_way = |node: &NodeId| node != leader && *node != self.me() && !self.env.peers.is_gone(node);
        let ways: Vec<NodeId> = voters.into_iter().filter(is_way).collect();
        self.sample(&ways, ways.len())
    }

    /// Has other voters hand a question on until one of them brings the leader's answer, or word of another leader. Once the leader is
    /// reached, it is one of the ways itself: a former voter gets no heartbeats from a leader that it does reach.
    async fn ask_around(&self, leader: NodeId, question: Question) -> Result<Reply> {
        // A question that takes one way at a time waits briefly for the straight one, as a voter of before may never answer.
        let (ways_max, delay) = if may_repeat(&question) { (usize::MAX, Duration::ZERO) } else { (1, DOUBT) };
        let straight = self.question(question.clone());
        let around = self.question(Question::HandOn(Box::new(HandOn { asker: None, question })));
        let mut asked = FuturesUnordered::new();
        let mut busy = Vec::new();
        let mut is_reached = false;
        let mut last = None;
        let mut next_way = tokio::time::interval_at(Instant::now() + delay, NEXT_WAY);
        let looking = self.look_again(leader);
        tokio::pin!(looking);
        loop {
            tokio::select! {
                () = &mut looking, if !is_reached => {
                    is_reached = true;
                    next_way.reset_immediately();
                }
                Some((way, reply)) = asked.next() => {
                    busy.retain(|node| *node != way);
                    if let Ok(reply) = reply
                        && brings_answer(&leader, &reply)
                    {
                        if way != leader {
                            *self.line.reach.around.lock() = Some((leader, Instant::now()));
                        }
                        return Ok(reply);
                    }
                }
                _ = next_way.tick(), if busy.len() < ways_max => {
                    // The leader takes turns with the others: it may lead no more, and not know who does.
                    let first = (is_reached && last != Some(leader)).then_some(leader);
                    let mut ways = first.into_iter().chain(self.ways_around(&leader));
                    last = ways.find(|node| !busy.contains(node));
                    if let Some(way) = last {
                        busy.push(way);
                        let ask = if way == leader { &straight } else { &around };
                        asked.push(async move { (way, self.ask_node(way, ask).await) });
                    } else if busy.is_empty() {
                        return Err(CoordinationError::Unreachable("the leader does not answer".into()));
                    }
                }
            }
        }
    }
}

/// Whether a reply, by whichever way, is the answer of the leader or names another one.
fn brings_answer(leader: &NodeId, reply: &Reply) -> bool {
    match reply.outcome {
        // The question was good: it is the leader that does not take the other one for a voter.
        Outcome::NotLeader
        | Outcome::Unknown
        | Outcome::NoGroup
        | Outcome::OtherGroup
        | Outcome::BadQuestion => reply.leader().is_some_and(|named| named != *leader),
        _ => true,
    }
}

/// At the voter that hands on, and at the leader.
impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Answers what its asker does not bring to the leader itself.
    pub(crate) fn hand_on<'a>(
        &'a self,
        from: NodeId,
        member: &'a Member<S>,
        handed: HandOn,
    ) -> BoxFuture<'a, Reply> {
        Box::pin(async move {
            let HandOn { asker, question } = handed;
            let refused = |why: &str| self.refuse(Outcome::BadQuestion, why);
            if !goes_around(&question) {
                return refused("nobody hands this on");
            }
            let leader = member.group.leader().map(|leader| leader.node);
            match asker {
                Some(asker) if member.group.lead().voters.iter().any(|voter| voter.node == from) => {
                    self.answer(asker, self.question(question)).await
                }
                Some(_) => refused("only a voter may ask for another node"),
                None if leader == Some(self.me()) => self.answer(from, self.question(question)).await,
                None => match leader.filter(|leader| !self.misses_leader(leader)) {
                    Some(leader) => self.bring(from, leader, question).await,
                    None => self.not_leader(None),
                },
            }
        })
    }

    /// Brings a question of another node to the leader, and the answer back.
    async fn bring(&self, asker: NodeId, leader: NodeId, question: Question) -> Reply {
        let patience = if matches!(question, Question::Manage(_)) { CHANGE_MAX } else { ANSWER_MAX };
        let question = self.question(Question::HandOn(Box::new(HandOn { asker: Some(asker), question })));
        let asking = tokio::time::timeout(patience, self.ask_node(leader, &question));
        let reply = tokio::select! {
            reply = asking => reply.ok().and_then(Result::ok),
            () = self.until_another_leads(Some(leader)) => None,
        };
        reply.unwrap_or_else(|| self.reply(Outcome::Unknown))
    }
}
