//! Who should be a voter: what the leader of a group changes, one step at a time.
//!
//! ```text
//!   a node offers itself ──▶ learner ── has caught up, and is needed ──▶ voter
//!                              │  ▲                                        │
//!          gone for minutes    ▼  └── gone, and another one has caught up ─┘
//!                             out
//! ```
//!
//! Two rules keep a group safe. A voter is only let in once it has the log, so that no vote counts that could not be used. And
//! nobody loses its vote without a replacement, because fewer voters survive fewer deaths; only an operator may do that.
//!
//! A voter that is dead is replaced within seconds, as the next death may be the one that the group does not survive. It loses nothing
//! but its vote: when it is back it follows as before, and is the next replacement.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};

use crate::consensus::group::peers::Peers;
use crate::consensus::raft::{GroupStatus, VoterId};

/// Offers that are remembered, at most.
const OFFERS_MAX: usize = 256;

/// An offer that is not repeated is forgotten after this time.
const OFFER_KEPT: Duration = Duration::from_secs(30);

/// A learner this many entries behind has caught up: the rest comes within a heartbeat.
const CAUGHT_UP_ENTRIES: u64 = 64;

/// Voters of one group, at most: more make it slower, not safer.
const VOTERS_MAX: usize = 7;

/// Learners of one group, at most, also while most of them are gone: nodes that come and go would all become some.
const LEARNERS_MAX: usize = 7;

/// A voter that died is replaced after this time, from when membership was sure. Until then it was silent for some seconds, as a node
/// that only starts again is not.
const DEAD_MAX: Duration = Duration::from_secs(3);

/// One that said goodbye is replaced after this time: most are started again soon.
const AWAY_MAX: Duration = Duration::from_secs(15);

/// And after this time its replacement may begin to learn, which costs a copy of all logs.
const AWAY_LEARN: Duration = Duration::from_secs(5);

/// One that is about to leave, and cannot be spared, makes room for a replacement for so long. Then it is looked whether it can be spared.
const PARTING_MAX: Duration = Duration::from_secs(3);

/// A learner that does not answer for so long, though its node is there, keeps nobody else from learning.
const MUTE_MAX: Duration = Duration::from_secs(15);

/// A member whose last answer is older than this is silent: many heartbeats, also of a group that is far apart.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(1);

/// How a member looks from the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    /// It answers.
    Here,
    /// It does not, and nobody knows why.
    Silent,
    /// It said goodbye, or nobody knows it any more.
    Left,
    /// Membership is sure that it is dead.
    Dead,
}

impl Presence {
    /// Of a member that answered so long ago, if ever.
    pub(crate) fn of(member: &VoterId, answered: Option<Duration>, peers: &dyn Peers) -> Self {
        match answered {
            Some(age) if age <= ANSWER_AGE_MAX => Self::Here,
            _ if peers.has_left(&member.node) => Self::Left,
            _ if peers.is_gone(&member.node) => Self::Dead,
            // It went before this leader's node was started, which hears of those who are there only.
            _ if !peers.is_present(&member.node) => Self::Left,
            _ => Self::Silent,
        }
    }
}

/// A member that is gone.
#[derive(Clone, Copy, Debug)]
struct Gone {
    since: Timestamp,
    presence: Presence,
}

/// The next change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Let it follow.
    AddLearner(VoterId),
    /// These are the voters from now on; who is not among them is no member any more.
    SetVoters(BTreeSet<VoterId>),
    /// These are the voters from now on; who is not among them goes on as a learner.
    ReplaceVoters(BTreeSet<VoterId>),
    /// They are members no more.
    RemoveLearners(BTreeSet<VoterId>),
}

/// Why an operator's change is not made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unwilling {
    #[error("node {} is not a member of the group", .0.short())]
    NoMember(NodeId),
    #[error("node {} is not running, or not in this realm", .0.short())]
    Absent(NodeId),
    #[error("node {} is not a live voter", .0.short())]
    NoVoter(NodeId),
    #[error("without node {} only {living} of the {voters} voters would be alive, which is not a majority", .node.short())]
    NoMajority { node: NodeId, living: usize, voters: usize },
    #[error("node {} is the only voter: add another voter first", .0.short())]
    OnlyVoter(NodeId),
    #[error("a group has at most {VOTERS_MAX} voters")]
    Full,
}

/// The leader's view on its members.
#[derive(Debug)]
pub(crate) struct Planner {
    /// So many voters are wanted.
    wanted: usize,
    /// A member without a vote that is gone for so long is one no more.
    replace_after: Duration,
    /// The last offer of each node, and when it came.
    offers: BTreeMap<NodeId, (VoterId, Timestamp)>,
    gone: BTreeMap<VoterId, Gone>,
    /// Nodes that are about to leave and have to vote until others do so in their place, and since when.
    parting: BTreeMap<NodeId, Timestamp>,
    /// Voters that are gone for so long that others may learn to replace them.
    leaving: usize,
    /// Since when each learner answers: those that come and go are the last to get a vote.
    here: BTreeMap<VoterId, Timestamp>,
    /// Since when the others do not, though their nodes are there: perhaps these cannot use their disks, or want no vote any more.
    mute: BTreeMap<VoterId, Timestamp>,
    /// Whom an operator wants to be a voter.
    invited: BTreeSet<NodeId>,
    /// Whom operators removed, as the group knows: they offer themselves again, and are not taken.
    dismissed: BTreeSet<NodeId>,
}

impl Planner {
    pub(crate) fn new(wanted: usize, replace_after: Duration) -> Self {
        let (offers, gone, parting, here, mute) = Default::default();
        let invited = BTreeSet::new();
        let dismissed = BTreeSet::new();
        Self { wanted, replace_after, offers, gone, parting, leaving: 0, here, mute, invited, dismissed }
    }

    /// Takes in whom operators removed, as the group knows. What was asked for before that is over.
    pub(crate) fn see_dismissed(&mut self, dismissed: BTreeSet<NodeId>) {
        self.invited.retain(|node| self.dismissed.contains(node) || !dismissed.contains(node));
        self.dismissed = dismissed;
    }

    /// Takes nobody who does not offer itself from now on.
    pub(crate) fn forget_offers(&mut self) {
        self.offers.clear();
    }

    /// A node would be a member. Returns whether it is wanted.
    pub(crate) fn on_offer(&mut self, now: Timestamp, voter: VoterId, status: &GroupStatus) -> bool {
        if self.offers.len() >= OFFERS_MAX {
            self.offers.retain(|_, (_, at)| now.since(*at) < OFFER_KEPT);
        }
        if self.offers.len() < OFFERS_MAX {
            self.offers.insert(voter.node, (voter, now));
        }
        let is_member = status.voters.contains(&voter) || status.learners.contains(&voter);
        let lost_its_store = status.voters.iter().any(|other| other.node == voter.node && *other != voter);
        let is_welcome = self.wants_more(status) && !self.dismissed.contains(&voter.node);
        is_member || lost_its_store || is_welcome || self.invited.contains(&voter.node)
    }

    /// Whether there is a place for one more. A learner that is gone holds none: it had no vote, so nothing is lost without it.
    pub(crate) fn wants_more(&self, status: &GroupStatus) -> bool {
        let has_room = status.learners.len() < LEARNERS_MAX || self.least_missed(status).is_some();
        has_room && self.missing(status) > self.learning(status)
    }

    /// Returns the learner that has been gone the longest. It is evicted when a live node needs its slot.
    fn least_missed(&self, status: &GroupStatus) -> Option<VoterId> {
        let gone = self.gone.iter().filter(|(member, _)| status.learners.contains(member));
        gone.min_by_key(|(_, gone)| gone.since).map(|(member, _)| *member)
    }

    /// How many learners may become voters soon.
    fn learning(&self, status: &GroupStatus) -> usize {
        status.learners.iter().filter(|learner| !self.gone.contains_key(learner)).count()
    }

    /// How many members are to become voters.
    fn missing(&self, status: &GroupStatus) -> usize {
        self.wanted.saturating_sub(status.voters.len()) + self.leaving
    }

    /// An operator wants a node to have a vote, which `is_there` in the realm, or is not.
    pub(crate) fn invite(
        &mut self,
        node: NodeId,
        status: &GroupStatus,
        is_there: bool,
    ) -> Result<(), Unwilling> {
        if status.voters.iter().any(|voter| voter.node == node) {
            return Ok(());
        }
        if status.voters.len() >= VOTERS_MAX {
            return Err(Unwilling::Full);
        }
        if !is_there && !self.offers.contains_key(&node) {
            return Err(Unwilling::Absent(node));
        }
        self.invited.insert(node);
        Ok(())
    }

    /// An operator wants a node to be a member no more: what to do.
    pub(crate) fn remove(
        &mut self,
        node: NodeId,
        status: &GroupStatus,
        is_gone: impl Fn(&NodeId) -> bool,
    ) -> Result<Step, Unwilling> {
        self.invited.remove(&node);
        let of_node = |members: &BTreeSet<VoterId>| -> BTreeSet<VoterId> {
            members.iter().filter(|member| member.node == node).copied().collect()
        };
        let voters = of_node(&status.voters);
        let learners = of_node(&status.learners);
        if voters.is_empty() && learners.is_empty() {
            return Err(Unwilling::NoMember(node));
        }
        if voters.is_empty() {
            return Ok(Step::RemoveLearners(learners));
        }
        let rest: BTreeSet<_> = status.voters.difference(&voters).copied().collect();
        if rest.is_empty() {
            return Err(Unwilling::OnlyVoter(node));
        }
        let living = rest.iter().filter(|voter| !is_gone(&voter.node)).count();
        if living * 2 <= rest.len() {
            return Err(Unwilling::NoMajority { node, living, voters: rest.len() });
        }
        Ok(Step::SetVoters(rest))
    }

    /// A node leaves the mesh, and may be a member again when it is back: what to do.
    pub(crate) fn let_go(
        &mut self,
        node: NodeId,
        status: &GroupStatus,
        is_gone: impl Fn(&NodeId) -> bool,
    ) -> Result<Step, Unwilling> {
        self.offers.remove(&node);
        self.remove(node, status, is_gone)
    }

    /// A node is about to leave, and the other voters are no majority without it: somebody is to take its vote first.
    pub(crate) fn part(&mut self, now: Timestamp, node: NodeId) {
        self.parting.insert(node, now);
    }

    /// Whether somebody is looked for who takes the vote of this node.
    pub(crate) fn is_parting(&self, now: Timestamp, node: &NodeId) -> bool {
        self.parting.get(node).is_some_and(|since| now.since(*since) < PARTING_MAX)
    }

    /// The next step, if there is one to make now.
    pub(crate) fn plan(
        &mut self,
        now: Timestamp,
        status: &GroupStatus,
        presence: impl Fn(&VoterId) -> Presence,
    ) -> Option<Step> {
        if status.is_changing {
            let next = status.next_voters.clone();
            let mut leaving = status.voters.difference(&status.next_voters);
            // openraft has a leader without a vote go on leading, but not one that is no member.
            let is_ordered = leaving.any(|voter| self.dismissed.contains(&voter.node) || *voter == status.me);
            return Some(if is_ordered { Step::SetVoters(next) } else { Step::ReplaceVoters(next) });
        }
        let is_gone = |member: &VoterId| matches!(presence(member), Presence::Left | Presence::Dead);
        self.offers.retain(|_, (offer, at)| now.since(*at) < OFFER_KEPT && !is_gone(offer));
        // Whatever was asked for before, also of another leader, is over for those who vote now.
        let votes = |node: &NodeId| status.voters.iter().any(|voter| voter.node == *node);
        self.invited.retain(|node| !votes(node));
        self.note(now, status, &presence);
        let mut ready: Vec<VoterId> =
            status.learners.iter().filter(|learner| self.is_ready(learner, status)).copied().collect();
        ready.sort_by_key(|learner| self.here.get(learner));
        self.replacement(now, status, &ready)
            .or_else(|| self.growth(status, &ready))
            .or_else(|| self.newcomer(status))
            .or_else(|| self.leftover(now, status, is_gone))
    }

    /// Notes who is there, and since when.
    fn note(&mut self, now: Timestamp, status: &GroupStatus, presence: impl Fn(&VoterId) -> Presence) {
        let mute = status.learners.iter().filter(|learner| presence(learner) == Presence::Silent);
        self.mute = mute.map(|learner| (*learner, self.mute.get(learner).copied().unwrap_or(now))).collect();
        let is_mute =
            |member: &VoterId| self.mute.get(member).is_some_and(|since| now.since(*since) >= MUTE_MAX);
        self.parting.retain(|_, since| now.since(*since) < PARTING_MAX);
        let gone = |member: &VoterId| {
            let presence = match presence(member) {
                _ if *member == status.me => return None,
                _ if self.has_other_store(member) => Presence::Dead,
                _ if self.parting.contains_key(&member.node) => Presence::Left,
                Presence::Silent if is_mute(member) => Presence::Silent,
                Presence::Here | Presence::Silent => return None,
                gone => gone,
            };
            let since = self.gone.get(member).map_or(now, |gone| gone.since);
            Some((*member, Gone { since, presence }))
        };
        let gone: BTreeMap<_, _> = status.voters.iter().chain(&status.learners).filter_map(gone).collect();
        let is_leaving = |(voter, gone): &(&VoterId, &Gone)| {
            let is_away = gone.presence == Presence::Left && now.since(gone.since) < AWAY_LEARN;
            status.voters.contains(voter) && (!is_away || self.parting.contains_key(&voter.node))
        };
        self.leaving = gone.iter().filter(is_leaving).count();
        let here = status.learners.iter().filter(|learner| presence(learner) == Presence::Here);
        self.here = here.map(|learner| (*learner, self.here.get(learner).copied().unwrap_or(now))).collect();
        self.gone = gone;
    }

    /// Whether the node of a member came back without the store that the member was.
    fn has_other_store(&self, member: &VoterId) -> bool {
        self.offers.get(&member.node).is_some_and(|(offer, _)| offer != member)
    }

    fn is_ready(&self, learner: &VoterId, status: &GroupStatus) -> bool {
        let matched = status.matched.get(learner).copied().flatten();
        let has_log = matched.is_some_and(|at| at + CAUGHT_UP_ENTRIES >= status.last.unwrap_or(0));
        has_log && self.here.contains_key(learner) && !self.gone.contains_key(learner)
    }

    /// A voter that is gone makes room for a learner.
    fn replacement(&self, now: Timestamp, status: &GroupStatus, ready: &[VoterId]) -> Option<Step> {
        let is_due = |voter: &VoterId| {
            let gone = self.gone.get(voter)?;
            let patience = if gone.presence == Presence::Left { AWAY_MAX } else { DEAD_MAX };
            let is_over = now.since(gone.since) >= patience.min(self.replace_after);
            let is_parting = self.parting.contains_key(&voter.node);
            (is_over || is_parting || self.has_other_store(voter)).then_some(*voter)
        };
        let gone = status.voters.iter().find_map(is_due)?;
        // Its own node, if that is back, else any other.
        let new = ready.iter().find(|learner| learner.node == gone.node).or_else(|| ready.first())?;
        let mut voters = status.voters.clone();
        voters.remove(&gone);
        voters.insert(*new);
        // What its node had is lost: nobody comes back as this member.
        let is_lost = self.has_other_store(&gone);
        Some(if is_lost { Step::SetVoters(voters) } else { Step::ReplaceVoters(voters) })
    }

    /// More voters: from an odd number to the next, because an even one survives no more deaths than the odd one below.
    fn growth(&self, status: &GroupStatus, ready: &[VoterId]) -> Option<Step> {
        let have = status.voters.len();
        if let Some(invited) = ready.iter().find(|learner| self.invited.contains(&learner.node)) {
            return Some(Step::SetVoters(status.voters.iter().chain([invited]).copied().collect()));
        }
        let more = if have.is_multiple_of(2) { 1 } else { 2 };
        if have + more > self.wanted || ready.len() < more {
            return None;
        }
        Some(Step::SetVoters(status.voters.iter().chain(&ready[..more]).copied().collect()))
    }

    /// One more learner.
    fn newcomer(&self, status: &GroupStatus) -> Option<Step> {
        let is_new = |offer: &&VoterId| !status.voters.contains(*offer) && !status.learners.contains(*offer);
        let mut offers = self.offers.values().map(|(offer, _)| offer).filter(is_new);
        let wants_more = self.wants_more(status);
        let is_taken = |offer: &&VoterId| {
            self.invited.contains(&offer.node) || (wants_more && !self.dismissed.contains(&offer.node))
        };
        let newcomer = *offers.find(is_taken)?;
        let is_full = status.learners.len() >= LEARNERS_MAX;
        Some(match self.least_missed(status).filter(|_| is_full) {
            Some(gone) => Step::RemoveLearners([gone].into()),
            None => Step::AddLearner(newcomer),
        })
    }

    /// Learners that are gone for long, or that nobody needs. Not sooner: one that comes and goes would be put out and let in
    /// each time, and holds up nobody meanwhile.
    fn leftover(
        &self,
        now: Timestamp,
        status: &GroupStatus,
        is_gone: impl Fn(&VoterId) -> bool,
    ) -> Option<Step> {
        let is_over = |learner: &&VoterId| {
            let gone = self.gone.get(learner);
            gone.is_some_and(|gone| now.since(gone.since) >= self.replace_after)
                || (self.has_other_store(learner) && !is_gone(learner))
        };
        let over: BTreeSet<_> = status.learners.iter().filter(is_over).copied().collect();
        (!over.is_empty()).then_some(Step::RemoveLearners(over))
    }
}

#[cfg(test)]
#[path = "planner_test.rs"]
mod tests;
