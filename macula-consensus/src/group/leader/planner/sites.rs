//! The planner's steps for a group that spans sites: it decides which nodes are stable enough to be
//! candidates, and lets [`Placement`] choose among them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_proto::sort::CollectTree as _;
use macula_proto::{Backoff, NetworkInfo, NodeId, Timestamp};

use super::{CAUGHT_UP_ENTRIES, LEARNERS_MAX, Planner, Presence};
use crate::group::leader::location::{Location, Locations, SETTLE_TIME};
use crate::group::leader::placement::{Candidate, Placement, Seat, Step};
use crate::raft::{GroupStatus, VoterId};

/// Time a returning member must stay up before it can become a voter or the leader, so that a node in a crash
/// loop causes no changes.
const PROBATION: Duration = Duration::from_secs(30);

/// Minimum interval between a member's automatic leadership transfers, each of which pauses the group.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(30);

/// Interval between searches for better voters outside the group.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before prompting a node again if it has not offered to join. It doubles with each unanswered prompt,
/// since the node is probably not eligible.
const PROMPT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(60), Duration::from_secs(3_600));

/// The planner's knowledge of sites and of the stability of nodes.
#[derive(Debug, Default)]
pub(super) struct Sites {
    networks: BTreeMap<NodeId, NetworkInfo>,
    locations: Locations,
    /// Nodes that an operator asked this leader to make voters.
    pub(super) pinned: BTreeSet<NodeId>,
    /// Number of voters that are scoped or metered sites.
    pub(super) site_voters: usize,
    /// The configured founders.
    founders: BTreeSet<NodeId>,
    /// The term for which an operator chose this member as the leader.
    pinned_term: Option<u64>,
    /// The current term, and the time of its first planning pass.
    term: Option<(u64, Timestamp)>,
    /// Time at which each member on probation was last seen to be gone.
    last_gone: BTreeMap<NodeId, Timestamp>,
    transferred: Option<Timestamp>,
    /// The candidates of the latest planning pass, until the next search uses them.
    placement: Option<Placement>,
    searched: Option<Timestamp>,
    prompted: BTreeMap<NodeId, Prompt>,
}

/// The last prompt to a node.
#[derive(Clone, Copy, Debug)]
struct Prompt {
    at: Timestamp,
    /// Time until the next one.
    interval: Duration,
}

impl Sites {
    pub(super) fn on_offer(&mut self, node: &NodeId) {
        if let Some(prompt) = self.prompted.get_mut(node) {
            prompt.interval = PROMPT_BACKOFF.min;
        }
    }
}

impl Planner {
    /// Sets the positions of the nodes that are known to be public or private.
    pub(crate) fn update_networks(&mut self, networks: BTreeMap<NodeId, NetworkInfo>) {
        self.sites.networks = networks;
    }

    /// Returns whether `node` has a vote, possibly with an earlier store, or an operator wants it to have one.
    pub(super) fn is_chosen(&self, node: &NodeId, status: &GroupStatus) -> bool {
        self.invited.contains(node)
            || self.sites.founders.contains(node)
            || status.voters.iter().any(|voter| voter.node == *node)
    }

    /// Lets the configured founders keep their votes wherever they are.
    pub(crate) fn pin_founders(&mut self, founders: BTreeSet<NodeId>) {
        self.sites.founders = founders;
    }

    /// Records that an operator chose this member as the leader of `term`.
    pub(crate) fn pin_leader(&mut self, term: u64) {
        self.sites.pinned_term = Some(term);
    }

    /// Returns whether a member is known to be private.
    pub(crate) fn is_private(&self, member: &VoterId) -> bool {
        self.sites.locations.get(&member.node).is_some_and(|location| location.is_private)
    }

    /// Returns the nodes among `others` that would improve the group but have not offered to join.
    pub(crate) fn nodes_to_prompt(
        &mut self,
        now: Timestamp,
        others: impl FnOnce() -> Vec<NodeId>,
    ) -> Vec<NodeId> {
        let sites = &mut self.sites;
        let is_due = sites.searched.is_none_or(|at| now.since(at) >= SEARCH_INTERVAL);
        let Some(mut placement) = sites.placement.take().filter(|_| is_due) else { return Vec::new() };
        sites.searched = Some(now);
        let mut unasked: BTreeSet<_> = others().into_iter().collect_tree();
        sites.prompted.retain(|node, _| unasked.contains(node));
        unasked.retain(|node| {
            !sites.locations.contains(node)
                && sites.prompted.get(node).is_none_or(|prompt| now.since(prompt.at) >= prompt.interval)
                && !self.dismissed.contains(node)
        });
        placement.candidates.extend(unasked.iter().map(|node| Candidate {
            // Only an offer reveals the store's id.
            id: VoterId { node: *node, storage: 0 },
            location: sites.networks.get(node).map(Location::from).unwrap_or_default(),
            seat: Seat::Outside,
            is_pinned: false,
        }));
        let goal = placement.goal().into_iter().map(|voter| voter.node);
        let nodes: Vec<_> = goal.filter(|node| unasked.contains(node)).collect();
        for node in &nodes {
            let doubled = sites.prompted.get(node).map(|prompt| PROMPT_BACKOFF.after(prompt.interval));
            sites.prompted.insert(*node, Prompt { at: now, interval: doubled.unwrap_or(PROMPT_BACKOFF.min) });
        }
        nodes
    }

    /// Records that the step which was just planned is not carried out yet.
    pub(crate) const fn postpone(&mut self, step: &Step) {
        if matches!(step, Step::Transfer(_)) {
            self.sites.transferred = None;
        }
    }

    /// Updates the locations and the probation of members and candidates.
    pub(super) fn note_sites(
        &mut self,
        now: Timestamp,
        status: &GroupStatus,
        presence: impl Fn(&VoterId) -> Presence,
    ) {
        let sites = &mut self.sites;
        if sites.term.is_none_or(|(term, _)| term != status.term) {
            sites.term = Some((status.term, now));
        }
        let members = status.voters.iter().chain(&status.learners).map(|member| member.node);
        sites.locations.note(now, members.chain(self.offers.keys().copied()), &sites.networks);
        sites.last_gone.retain(|_, at| now.since(*at) < PROBATION);
        let gone = self.gone.keys().filter(|member| presence(member) != Presence::Here);
        sites.last_gone.extend(gone.map(|member| (member.node, now)));
        let votes = |node: &NodeId| status.voters.iter().any(|voter| voter.node == *node);
        sites.pinned.retain(|node| votes(node) || self.invited.contains(node));
    }

    /// Returns whether sites determine the voters. A voter count above the target is treated as an operator's
    /// choice, except for the two voters that exist while a sole voter is being replaced.
    pub(super) fn places_by_site(&self, status: &GroupStatus) -> bool {
        !self.sites.locations.is_lan() && status.voters.len() <= self.wanted.max(2)
    }

    /// Returns the next step towards better voters and a public leader.
    pub(super) fn plan_by_site(
        &mut self,
        now: Timestamp,
        status: &GroupStatus,
        presence: impl Fn(&VoterId) -> Presence,
    ) -> Option<Step> {
        let placement = self.placement(now, status, presence)?;
        let step = placement
            .next_move()
            .or_else(|| self.better_leader(status, &placement))
            .filter(|step| !matches!(step, Step::Transfer(to) if !self.may_transfer(now, status, to)))
            .or_else(|| better_learner(status, &placement));
        if matches!(step, Some(Step::Transfer(_))) {
            self.sites.transferred = Some(now);
        }
        self.sites.placement = Some(placement);
        step
    }

    /// Lists the voters and the stable candidates. Returns `None` until all voters' locations have settled.
    fn placement(
        &self,
        now: Timestamp,
        status: &GroupStatus,
        presence: impl Fn(&VoterId) -> Presence,
    ) -> Option<Placement> {
        let sites = &self.sites;
        let candidate = |id: &VoterId, seat| {
            let is_chosen_leader = seat == Seat::Leader && sites.pinned_term == Some(status.term);
            let is_pinned =
                is_chosen_leader || sites.pinned.contains(&id.node) || sites.founders.contains(&id.node);
            Some(Candidate { id: *id, location: sites.locations.get(&id.node)?, seat, is_pinned })
        };
        let mut candidates = Vec::new();
        for voter in &status.voters {
            let seat = match presence(voter) {
                _ if *voter == status.me => Seat::Leader,
                _ if self.is_due(now, voter) => Seat::LostVoter,
                Presence::Here => Seat::Voter,
                _ => Seat::SilentVoter,
            };
            candidates.push(candidate(voter, seat)?);
        }
        let has_vacancy = candidates.iter().any(|voter| voter.seat == Seat::LostVoter);
        let mut learners: Vec<_> = status.learners.iter().filter(|id| !self.gone.contains_key(id)).collect();
        macula_proto::sort::by_key(&mut learners, |learner| self.present.get(learner));
        let learners = learners
            .into_iter()
            .map(|id| (id, if self.is_ready(id, status) { Seat::Ready } else { Seat::Learning }));
        let offers = self.offers.values().map(|(offer, _)| offer);
        let outside = offers.filter(|id| !status.voters.contains(id) && !status.learners.contains(id));
        for (id, seat) in learners.chain(outside.map(|id| (id, Seat::Outside))) {
            // A group that has shrunk needs its servers back before the next one restarts.
            let is_needed = status.voters.len() < self.wanted
                && sites.locations.get(&id.node).is_some_and(Location::is_public);
            let is_stable = has_vacancy || is_needed || !sites.last_gone.contains_key(&id.node);
            if is_stable && !self.dismissed.contains(&id.node) {
                candidates.extend(candidate(id, seat));
            }
        }
        Some(Placement { candidates, wanted: self.wanted, site_voters: sites.site_voters })
    }

    /// Transfers leadership from a private node to a public voter, which every client reaches without a
    /// relay, and away from a metered or relayed node.
    fn better_leader(&self, status: &GroupStatus, placement: &Placement) -> Option<Step> {
        let cost = |location: Location| (location.is_metered, location.is_private, location.is_relayed);
        let own = cost(self.sites.locations.get(&status.me.node)?);
        let voters = placement.candidates.iter().filter(|node| node.seat == Seat::Voter);
        let better = voters.filter(|voter| voter.location.is_reported && cost(voter.location) < own);
        let successor =
            better.min_by_key(|voter| (self.sites.last_gone.get(&voter.id.node), cost(voter.location)))?;
        Some(Step::Transfer(successor.id))
    }

    fn may_transfer(&self, now: Timestamp, status: &GroupStatus, to: &VoterId) -> bool {
        let sites = &self.sites;
        let matched = status.matched.get(to).copied().flatten();
        // The previous leader may be about to stop, or to report that an operator chose this member.
        let is_established = sites.term.is_some_and(|(_, since)| now.since(since) >= SETTLE_TIME);
        is_established
            && matched.is_some_and(|at| at + CAUGHT_UP_ENTRIES >= status.last.unwrap_or(0))
            && sites.pinned_term != Some(status.term)
            && !sites.last_gone.contains_key(&to.node)
            && sites.transferred.is_none_or(|at| now.since(at) >= TRANSFER_INTERVAL)
    }
}

/// Adds a node that would be a better voter as a learner, evicting an unneeded learner if necessary.
fn better_learner(status: &GroupStatus, placement: &Placement) -> Option<Step> {
    let goal = placement.goal();
    let newcomer = goal.iter().find(|id| !status.voters.contains(id) && !status.learners.contains(id))?;
    if status.learners.len() < LEARNERS_MAX {
        return Some(Step::AddLearner(*newcomer));
    }
    let is_candidate = |id: &&VoterId| placement.candidates.iter().any(|candidate| candidate.id == **id);
    let unneeded = status.learners.difference(&goal).min_by_key(is_candidate)?;
    Some(Step::RemoveLearners([*unneeded].into()))
}
