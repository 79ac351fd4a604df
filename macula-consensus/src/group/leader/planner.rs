//! Plans the leader's membership changes, one step at a time.
//!
//! ```text
//! offer ──▶ learner ── caught up and needed ──▶ voter
//!            │  ▲                                 │
//!            │  └──── absent, and replaced ───────┘
//!            ▼ absent for minutes
//!          removed
//! ```
//!
//! Two rules keep the group safe. A node becomes a voter only after it has caught up, so that every voter can
//! actually contribute to a quorum. A voter is never removed without a replacement, except by an operator
//! or the policy, because fewer voters tolerate fewer failures.
//!
//! A dead voter is replaced within seconds, since a second failure could cost the quorum. It is demoted to a
//! learner, so that it can replace another voter if it returns.
//!
//! Once a node is known to be public or private, [`sites`] chooses the voters instead. It may also demote
//! voters without a replacement, if the group would otherwise depend on a private site.

pub(super) mod admission;
mod eviction;
mod sites;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_proto::sort::CollectTree as _;
use macula_proto::{NodeId, Timestamp};

use self::sites::Sites;
use super::placement::Step;
use crate::group::peers::Peers;
use crate::raft::{GroupStatus, VoterId};

/// Maximum number of pending offers.
const OFFERS_MAX: usize = 256;

/// Time after which an offer expires unless it is repeated.
const OFFER_TTL: Duration = Duration::from_secs(30);

/// Maximum number of entries by which a learner may lag and still count as caught up. The remaining entries
/// arrive within a heartbeat.
const CAUGHT_UP_ENTRIES: u64 = 64;

/// Maximum number of voters. More would make the group slower, not safer.
const VOTERS_MAX: usize = 7;

/// Maximum number of learners, including absent ones. Bounds the effect of node churn.
const LEARNERS_MAX: usize = 7;

/// Grace period before replacing a voter that was declared dead. The failure detector has already waited
/// longer than a restart takes.
const DEAD_MAX: Duration = Duration::from_secs(3);

/// Grace period before replacing a voter that left gracefully, since such a node is usually just restarting.
const LEFT_REPLACE_DELAY: Duration = Duration::from_secs(15);

/// Delay after a voter leaves gracefully before a replacement starts catching up. Catching up is expensive,
/// because it copies all logs.
const LEFT_CATCH_UP_DELAY: Duration = Duration::from_secs(5);

/// Time spent looking for a replacement for a departing voter before checking again whether it is needed.
const DEPARTING_MAX: Duration = Duration::from_secs(3);

/// Time after which an unresponsive learner on a live node counts as absent, so that another node can be
/// added instead.
const LEARNER_SILENCE_MAX: Duration = Duration::from_secs(15);

/// A member counts as silent if its last response is older than this. Spans many heartbeats, even with WAN
/// timing.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(1);

/// A member's liveness as seen by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    /// Responding.
    Here,
    /// Not responding, for an unknown reason.
    Silent,
    /// Left gracefully, or unknown to the membership layer.
    Left,
    /// Declared dead by the membership layer.
    Dead,
}

impl Presence {
    /// Classifies a member, given the age of its last response.
    pub(crate) fn of(member: &VoterId, answered: Option<Duration>, peers: &dyn Peers) -> Self {
        match answered {
            Some(age) if age <= ANSWER_AGE_MAX => Self::Here,
            _ if peers.has_left(&member.node) => Self::Left,
            _ if peers.is_gone(&member.node) => Self::Dead,
            // The member disappeared before this node started, so this node never saw it being declared dead.
            _ if !peers.is_present(&member.node) => Self::Left,
            _ => Self::Silent,
        }
    }
}

/// When and how a member disappeared.
#[derive(Clone, Copy, Debug)]
struct Gone {
    since: Timestamp,
    presence: Presence,
}

/// The reason for declining an operator's change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unwilling {
    #[error("node {} is not a member of the group", .0.short())]
    NoMember(NodeId),
    #[error("node {} is not running, or not in this realm", .0.short())]
    Absent(NodeId),
    #[error("node {} may not vote: the policy must give it `log = [\"#\"]`", .0.short())]
    Barred(NodeId),
    #[error("node {} is not a live voter", .0.short())]
    NoVoter(NodeId),
    #[error("without node {} only {living} of the {voters} voters would be alive, which is not a majority: start or remove node {} first", .node.short(), .absent.short())]
    NoMajority { node: NodeId, living: usize, voters: usize, absent: NodeId },
    #[error("node {} is the only voter: add another voter first", .0.short())]
    OnlyVoter(NodeId),
    #[error("a group cannot have more than {VOTERS_MAX} voters")]
    Full,
}

/// The leader's planning state.
#[derive(Debug)]
pub(crate) struct Planner {
    /// Target number of voters.
    wanted: usize,
    /// Time after which an absent learner is removed.
    replace_after: Duration,
    /// Each node's latest offer and its arrival time.
    offers: BTreeMap<NodeId, (VoterId, Timestamp)>,
    gone: BTreeMap<VoterId, Gone>,
    /// Departing voters that need a replacement first, with the time of their request.
    departing: BTreeMap<NodeId, Timestamp>,
    /// Number of voters that have been absent long enough for replacements to start catching up.
    leaving: usize,
    /// Time at which each learner became responsive. The most stable learner is promoted first.
    present: BTreeMap<VoterId, Timestamp>,
    /// Time at which each learner on a live node became unresponsive. Its disk may have failed, or it may no
    /// longer be eligible.
    unresponsive: BTreeMap<VoterId, Timestamp>,
    /// Nodes that an operator asked to add as voters.
    invited: BTreeSet<NodeId>,
    /// Nodes that an operator removed, according to the replicated state. Their offers are ignored.
    dismissed: BTreeSet<NodeId>,
    /// The learners that the group had when this voter started. Sites among them keep their copies, which may be the only
    /// ones, until an operator removes them. `None` until the engine has a configuration.
    inherited_learners: Option<BTreeSet<VoterId>>,
    sites: Sites,
}

impl Planner {
    pub(crate) fn new(wanted: usize, replace_after: Duration) -> Self {
        let (offers, gone, departing, present, unresponsive) = Default::default();
        let invited = BTreeSet::new();
        let dismissed = BTreeSet::new();
        Self {
            wanted,
            replace_after,
            offers,
            gone,
            departing,
            leaving: 0,
            present,
            unresponsive,
            invited,
            dismissed,
            inherited_learners: None,
            sites: Sites::default(),
        }
    }

    /// Updates the set of nodes that operators removed. Removing a node cancels a pending request to add it.
    pub(crate) fn update_dismissed(&mut self, dismissed: BTreeSet<NodeId>) {
        self.invited.retain(|node| self.dismissed.contains(node) || !dismissed.contains(node));
        self.dismissed = dismissed;
    }

    /// Discards all pending offers.
    pub(crate) fn forget_offers(&mut self) {
        self.offers.clear();
    }

    /// Records a node's offer to join. Returns whether the node is needed.
    fn on_offer(&mut self, now: Timestamp, voter: VoterId, status: &GroupStatus) -> bool {
        self.sites.on_offer(&voter.node);
        if self.offers.len() >= OFFERS_MAX {
            self.offers.retain(|_, (_, at)| now.since(*at) < OFFER_TTL);
        }
        if self.offers.len() < OFFERS_MAX {
            self.offers.insert(voter.node, (voter, now));
        }
        let is_member = status.voters.contains(&voter) || status.learners.contains(&voter);
        let lost_its_store = status.voters.iter().any(|other| other.node == voter.node && *other != voter);
        let is_welcome = self.wants_more(status) && !self.dismissed.contains(&voter.node);
        is_member || lost_its_store || is_welcome || self.invited.contains(&voter.node)
    }

    /// Returns whether another learner is needed. Absent learners do not count, since they can be evicted
    /// without loss.
    pub(crate) fn wants_more(&self, status: &GroupStatus) -> bool {
        let has_room = status.learners.len() < LEARNERS_MAX || self.longest_gone_learner(status).is_some();
        has_room && self.missing(status) > self.promotable_learners(status)
    }

    /// Returns the learner that has been gone the longest. It is evicted when a live node needs its slot.
    fn longest_gone_learner(&self, status: &GroupStatus) -> Option<VoterId> {
        let gone = self.gone.iter().filter(|(member, _)| status.learners.contains(member));
        gone.min_by_key(|(_, gone)| gone.since).map(|(member, _)| *member)
    }

    /// Returns the number of learners that may soon become voters.
    fn promotable_learners(&self, status: &GroupStatus) -> usize {
        status.learners.iter().filter(|learner| !self.gone.contains_key(learner)).count()
    }

    /// Returns the number of voters to add or replace.
    fn missing(&self, status: &GroupStatus) -> usize {
        self.wanted.saturating_sub(status.voters.len()) + self.leaving
    }

    /// Records an operator's request to make `node` a voter. `is_there` is whether it is present in the
    /// realm.
    pub(crate) fn invite(
        &mut self,
        node: NodeId,
        status: &GroupStatus,
        is_there: bool,
    ) -> Result<(), Unwilling> {
        if status.voters.iter().any(|voter| voter.node == node) {
            self.sites.pinned.insert(node);
            return Ok(());
        }
        if status.voters.len() >= VOTERS_MAX {
            return Err(Unwilling::Full);
        }
        if !is_there && !self.offers.contains_key(&node) {
            return Err(Unwilling::Absent(node));
        }
        self.invited.insert(node);
        self.sites.pinned.insert(node);
        Ok(())
    }

    /// Plans the removal of `node`.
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
        let rest: BTreeSet<_> = status.voters.difference(&voters).copied().collect_tree();
        if rest.is_empty() {
            return Err(Unwilling::OnlyVoter(node));
        }
        let living = rest.iter().filter(|voter| !is_gone(&voter.node)).count();
        if living * 2 <= rest.len()
            && let Some(absent) = rest.iter().find(|voter| is_gone(&voter.node))
        {
            return Err(Unwilling::NoMajority { node, living, voters: rest.len(), absent: absent.node });
        }
        Ok(Step::SetVoters(rest))
    }

    /// Plans the removal of a node that is leaving the mesh and may rejoin later.
    pub(crate) fn remove_departing(
        &mut self,
        node: NodeId,
        status: &GroupStatus,
        is_gone: impl Fn(&NodeId) -> bool,
    ) -> Result<Step, Unwilling> {
        self.offers.remove(&node);
        self.remove(node, status, is_gone)
    }

    /// Marks a departing voter that must be replaced before it is removed, because the other voters have no
    /// quorum without it.
    pub(crate) fn part(&mut self, now: Timestamp, node: NodeId) {
        self.departing.insert(node, now);
    }

    /// Returns whether a replacement is being sought for `node`.
    pub(crate) fn is_departing(&self, now: Timestamp, node: &NodeId) -> bool {
        self.departing.get(node).is_some_and(|since| now.since(*since) < DEPARTING_MAX)
    }

    /// Returns the next change to make, if any.
    fn plan(
        &mut self,
        now: Timestamp,
        status: &GroupStatus,
        presence: impl Fn(&VoterId) -> Presence,
    ) -> Option<Step> {
        if status.is_changing {
            let next = status.next_voters.clone();
            let mut leaving = status.voters.difference(&status.next_voters);
            // If the leader itself is losing its vote, remove it instead of demoting it, because openraft
            // lets a demoted leader keep leading.
            let is_ordered = leaving.any(|voter| self.dismissed.contains(&voter.node) || *voter == status.me);
            return Some(if is_ordered { Step::SetVoters(next) } else { Step::ReplaceVoters(next) });
        }
        let is_gone = |member: &VoterId| matches!(presence(member), Presence::Left | Presence::Dead);
        self.offers.retain(|_, (offer, at)| now.since(*at) < OFFER_TTL && !is_gone(offer));
        // An invitation is fulfilled once the node is a voter, even if an earlier leader promoted it.
        let votes = |node: &NodeId| status.voters.iter().any(|voter| voter.node == *node);
        self.invited.retain(|node| !votes(node));
        self.note(now, status, &presence);
        let mut ready: Vec<VoterId> =
            status.learners.iter().filter(|learner| self.is_ready(learner, status)).copied().collect();
        self.note_sites(now, status, &presence);
        macula_proto::sort::by_key(&mut ready, |learner| {
            (self.is_private(learner), self.present.get(learner))
        });
        let step = if self.places_by_site(status) {
            self.invitation(status, &ready).or_else(|| self.plan_by_site(now, status, &presence))
        } else {
            self.replacement(now, status, &ready)
                .or_else(|| self.invitation(status, &ready))
                .or_else(|| self.growth(status, &ready))
        };
        step.or_else(|| self.newcomer(status)).or_else(|| self.remove_stale_learners(now, status, is_gone))
    }

    /// Updates the liveness of all members.
    fn note(&mut self, now: Timestamp, status: &GroupStatus, presence: impl Fn(&VoterId) -> Presence) {
        let unresponsive = status.learners.iter().filter(|learner| presence(learner) == Presence::Silent);
        self.unresponsive = unresponsive
            .map(|learner| (*learner, self.unresponsive.get(learner).copied().unwrap_or(now)))
            .collect();
        let is_unresponsive = |member: &VoterId| {
            self.unresponsive.get(member).is_some_and(|since| now.since(*since) >= LEARNER_SILENCE_MAX)
        };
        self.departing.retain(|_, since| now.since(*since) < DEPARTING_MAX);
        let gone = |member: &VoterId| {
            let presence = match presence(member) {
                _ if *member == status.me => return None,
                _ if self.has_other_store(member) => Presence::Dead,
                _ if self.departing.contains_key(&member.node) => Presence::Left,
                Presence::Silent if is_unresponsive(member) => Presence::Silent,
                Presence::Here | Presence::Silent => return None,
                gone => gone,
            };
            let since = self.gone.get(member).map_or(now, |gone| gone.since);
            Some((*member, Gone { since, presence }))
        };
        let gone: BTreeMap<_, _> =
            status.voters.iter().chain(&status.learners).filter_map(gone).collect_tree();
        let is_leaving = |(voter, gone): &(&VoterId, &Gone)| {
            let is_away = gone.presence == Presence::Left && now.since(gone.since) < LEFT_CATCH_UP_DELAY;
            status.voters.contains(voter) && (!is_away || self.departing.contains_key(&voter.node))
        };
        self.leaving = gone.iter().filter(is_leaving).count();
        let present = status.learners.iter().filter(|learner| presence(learner) == Presence::Here);
        self.present =
            present.map(|learner| (*learner, self.present.get(learner).copied().unwrap_or(now))).collect();
        self.gone = gone;
    }

    /// Returns whether the member's node has come back with a different store.
    fn has_other_store(&self, member: &VoterId) -> bool {
        self.offers.get(&member.node).is_some_and(|(offer, _)| offer != member)
    }

    fn is_ready(&self, learner: &VoterId, status: &GroupStatus) -> bool {
        let matched = status.matched.get(learner).copied().flatten();
        let has_log = matched.is_some_and(|at| at + CAUGHT_UP_ENTRIES >= status.last.unwrap_or(0));
        has_log && self.present.contains_key(learner) && !self.gone.contains_key(learner)
    }

    /// Returns whether an absent voter's grace period is over.
    fn is_due(&self, now: Timestamp, voter: &VoterId) -> bool {
        let Some(gone) = self.gone.get(voter) else { return false };
        let timeout = if gone.presence == Presence::Left { LEFT_REPLACE_DELAY } else { DEAD_MAX };
        let is_over = now.since(gone.since) >= timeout.min(self.replace_after);
        is_over || self.departing.contains_key(&voter.node) || self.has_other_store(voter)
    }

    /// Replaces an absent voter with a learner that has caught up.
    fn replacement(&self, now: Timestamp, status: &GroupStatus, ready: &[VoterId]) -> Option<Step> {
        let gone = *status.voters.iter().find(|voter| self.is_due(now, voter))?;
        // Prefer a learner on the same node.
        let new = ready.iter().find(|learner| learner.node == gone.node).or_else(|| ready.first())?;
        let mut voters = status.voters.clone();
        voters.remove(&gone);
        voters.insert(*new);
        // If the store is lost, this member can never return, so remove it instead of demoting it.
        let is_lost = self.has_other_store(&gone);
        Some(if is_lost { Step::SetVoters(voters) } else { Step::ReplaceVoters(voters) })
    }

    /// Promotes a learner that an operator asked for.
    fn invitation(&self, status: &GroupStatus, ready: &[VoterId]) -> Option<Step> {
        let invited = ready.iter().find(|learner| self.invited.contains(&learner.node))?;
        Some(Step::SetVoters(status.voters.iter().chain([invited]).copied().collect()))
    }

    /// Promotes learners to reach the next odd number of voters. An even number adds no fault tolerance.
    fn growth(&self, status: &GroupStatus, ready: &[VoterId]) -> Option<Step> {
        let have = status.voters.len();
        let more = if have.is_multiple_of(2) { 1 } else { 2 };
        if have + more > self.wanted || ready.len() < more {
            return None;
        }
        Some(Step::SetVoters(status.voters.iter().chain(&ready[..more]).copied().collect()))
    }

    /// Adds a learner from the pending offers, evicting an absent one if necessary.
    fn newcomer(&self, status: &GroupStatus) -> Option<Step> {
        let is_new = |offer: &&VoterId| !status.voters.contains(*offer) && !status.learners.contains(*offer);
        let mut offers = self.offers.values().map(|(offer, _)| offer).filter(is_new);
        let wants_more = self.wants_more(status);
        let is_taken = |offer: &&VoterId| {
            self.invited.contains(&offer.node) || (wants_more && !self.dismissed.contains(&offer.node))
        };
        let newcomer = *offers.find(is_taken)?;
        let is_full = status.learners.len() >= LEARNERS_MAX;
        Some(match self.longest_gone_learner(status).filter(|_| is_full) {
            Some(gone) => Step::RemoveLearners([gone].into()),
            None => Step::AddLearner(newcomer),
        })
    }

    /// Removes learners that have been absent for `replace_after` or have lost their store. Removing them
    /// sooner would only make a flapping node leave and rejoin repeatedly.
    fn remove_stale_learners(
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
        let over: BTreeSet<_> = status.learners.iter().filter(is_over).copied().collect_tree();
        (!over.is_empty()).then_some(Step::RemoveLearners(over))
    }
}

#[cfg(test)]
#[path = "planner_test.rs"]
mod tests;
