//! Chooses the voters of a group whose members are in several sites.
//!
//! Nodes behind one NAT share an uplink and fail together. A set of voters is therefore rated first by the
//! impact of a single-site outage, and only then by its size and by its numbers of metered, private and
//! relayed nodes:
//!
//! | Nodes | Voters |
//! |---|---|
//! | three servers, any homes | the servers |
//! | two servers, any homes | the servers and one private node |
//! | one server, two or more homes | the server and one node each of two homes |
//! | one server, one home | the server alone |
//!
//! Scoped and metered sites are candidates only if they already vote, or if there is no other kind of node.
//!
//! Nodes that report no location count as one site. They fill vacancies, but never displace a live voter.
//!
//! Votes move only if the rating strictly improves, so rebalancing terminates.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use macula_proto::sort::CollectTree as _;

use crate::VoterId;
use crate::group::leader::location::Location;

/// A candidate's relation to the group. Among equals, the earliest variant is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Seat {
    Leader,
    Voter,
    /// A voter that does not respond, but is not yet due for replacement.
    SilentVoter,
    /// A learner that has caught up.
    Ready,
    /// A learner that is catching up.
    Learning,
    /// A node outside the group.
    Outside,
    /// A voter that is due for replacement.
    LostVoter,
}

/// A current or potential voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) id: VoterId,
    pub(super) location: Location,
    pub(super) seat: Seat,
    /// Whether an operator chose this node, so that it keeps its vote while it is alive.
    pub(super) is_pinned: bool,
}

impl Candidate {
    fn votes(&self) -> bool {
        matches!(self.seat, Seat::Leader | Seat::Voter | Seat::SilentVoter | Seat::LostVoter)
    }

    fn is_lost(&self) -> bool {
        self.seat == Seat::LostVoter
    }

    fn is_live_voter(&self) -> bool {
        self.votes() && !self.is_lost()
    }

    fn must_vote(&self) -> bool {
        self.is_pinned && self.is_live_voter()
    }

    fn is_unreported_newcomer(&self) -> bool {
        !self.location.is_reported && !self.votes()
    }

    fn shares_site(&self, other: &Self) -> bool {
        let are_unreported = !self.location.is_reported && !other.location.is_reported;
        let share_uplink = self.location.site.is_some() && self.location.site == other.location.site;
        self.id == other.id || are_unreported || share_uplink
    }
}

/// The worst effect of one site's outage, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Exposure {
    /// The group survives the outage of any site.
    None,
    /// The group stops without a site that has a public voter.
    PublicSite,
    /// The group stops without a private site.
    PrivateSite,
    /// A private site holds the majority although a public node could vote.
    PrivateMajority,
}

/// The rating of a set of voters. Fields are in order of importance, and lower is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rating {
    exposure: Exposure,
    size: Reverse<usize>,
    lost: usize,
    metered: usize,
    private: usize,
    relayed: usize,
    /// Number of ordered pairs of voters that share a site.
    crowding: usize,
}

/// All voters and all nodes that could replace them.
#[derive(Clone, Debug)]
pub(super) struct Placement {
    pub(super) candidates: Vec<Candidate>,
    /// Maximum number of voters.
    pub(super) wanted: usize,
    /// Number of voters that are scoped or metered sites.
    pub(super) site_voters: usize,
}

impl Placement {
    /// Returns the next change towards the best voters among the members that have caught up.
    pub(super) fn next_move(&self) -> Option<Step> {
        let voters = self.voters();
        let goal = self.goal();
        let has_vacancy = voters.iter().any(Candidate::is_lost);
        // A metered or relayed learner does not take a vote just because it caught up first.
        let is_welcome = |learner: &Candidate| {
            has_vacancy || !learner.location.is_last_resort() || goal.contains(&learner.id)
        };
        let target = self.best(|node| node.votes() || (node.seat == Seat::Ready && is_welcome(node)))?;
        let incoming: Vec<_> = target.iter().filter(|candidate| !candidate.votes()).copied().collect();
        // Sites hand the group over in one step, because it does not shrink once they share it with a server.
        if self.site_voters == voters.len() && incoming.len() == target.len() {
            return Some(Step::SetVoters(ids(&target)));
        }
        let outgoing = voters.iter().filter(|voter| !target.contains(voter) && voter.seat != Seat::Leader);
        let swaps = outgoing.flat_map(|old| incoming.iter().map(move |new| (old, new)));
        let swap = swaps.map(|(old, new)| -> Vec<_> {
            voters.iter().filter(|voter| *voter != old).chain([new]).copied().collect()
        });
        let next = if target.len() > voters.len() {
            let more = if voters.len().is_multiple_of(2) { 1 } else { 2 };
            voters.iter().chain(incoming.iter().take(more)).copied().collect()
        } else if let Some(swapped) = swap.min_by_key(|swapped| self.rate(swapped)) {
            swapped
        } else if target.iter().any(|voter| voter.seat == Seat::Leader) {
            target
        } else if let Some(successor) = target.iter().find(|voter| voter.seat == Seat::Voter) {
            // A leader cannot demote itself, so its successor completes the move.
            return Some(Step::Transfer(successor.id));
        } else {
            // The successor must be a voter before it can lead.
            voters.iter().chain([incoming.first()?]).copied().collect()
        };
        // A change that the new voters cannot commit would stall the group.
        let responsive = next.iter().filter(|voter| !voter.is_lost() && voter.seat != Seat::SilentVoter);
        (responsive.count() * 2 > next.len()).then(|| Step::ReplaceVoters(ids(&next)))
    }

    /// Returns the best voters among all candidates, or nothing if the current voters are equally good.
    pub(super) fn goal(&self) -> BTreeSet<VoterId> {
        ids(&self.best(|_| true).unwrap_or_default())
    }

    fn voters(&self) -> Vec<Candidate> {
        self.candidates.iter().filter(|candidate| candidate.votes()).copied().collect()
    }

    /// Returns the best set of available candidates, if it is better than the current voters.
    fn best(&self, is_available: impl Fn(&Candidate) -> bool) -> Option<Vec<Candidate>> {
        let voters = self.voters();
        let present = self.rate(&voters);
        let available: Vec<_> = self.candidates.iter().copied().filter(is_available).collect();
        let pinned = voters.iter().filter(|voter| voter.must_vote()).count();
        // Shrinking the voter set reduces redundancy, so allow it only if the group depends on a private
        // site. A scoped or metered site that votes beside a server would not get its vote back.
        let is_mixed = (1..voters.len()).contains(&self.site_voters);
        let may_shrink = present.exposure >= Exposure::PrivateSite && !is_mixed;
        let sizes = (1..=self.wanted.min(available.len())).step_by(2);
        let sizes = sizes.filter(|size| *size >= pinned && (may_shrink || *size >= voters.len()));
        let rearranged = sizes.clone().filter_map(|size| {
            // The group must not shrink onto a node without a report either.
            let is_eligible = |node: &Candidate| {
                node.location.is_reported || node.must_vote() || (node.votes() && size >= voters.len())
            };
            let eligible: Vec<_> = available.iter().copied().filter(is_eligible).collect();
            (eligible.len() >= size).then(|| choose(eligible, size, Candidate::must_vote))
        });
        let has_unreported = available.iter().any(Candidate::is_unreported_newcomer);
        let filled = sizes
            .filter(|size| has_unreported && *size >= voters.len())
            .map(|size| choose(available.clone(), size, Candidate::is_live_voter));
        rearranged
            .chain(filled)
            .min_by_key(|chosen| self.rate(chosen))
            .filter(|chosen| self.rate(chosen) < present)
    }

    fn rate(&self, voters: &[Candidate]) -> Rating {
        let live: Vec<_> = voters.iter().filter(|voter| !voter.is_lost()).collect();
        let has_public = self.candidates.iter().any(|node| node.location.is_public() && !node.is_lost());
        let mut exposure = Exposure::None;
        let mut crowding = 0;
        for voter in &live {
            let site: Vec<_> = live.iter().filter(|other| other.shares_site(voter)).collect();
            let of_site = if (live.len() - site.len()) * 2 > voters.len() {
                Exposure::None
            } else if site.iter().any(|other| !other.location.is_private) {
                Exposure::PublicSite
            } else if has_public && site.len() * 2 > voters.len() {
                Exposure::PrivateMajority
            } else {
                Exposure::PrivateSite
            };
            exposure = exposure.max(of_site);
            crowding += site.len() - 1;
        }
        Rating {
            exposure,
            size: Reverse(voters.len()),
            lost: voters.len() - live.len(),
            metered: live.iter().filter(|voter| voter.location.is_metered).count(),
            private: live.iter().filter(|voter| voter.location.is_private).count(),
            relayed: live.iter().filter(|voter| voter.location.is_relayed).count(),
            crowding,
        }
    }
}

/// Picks `size` candidates, one at a time, starting with those that satisfy `stays`. After those, no site
/// gets a majority while another site has a candidate left.
fn choose(mut available: Vec<Candidate>, size: usize, stays: fn(&Candidate) -> bool) -> Vec<Candidate> {
    let mut chosen: Vec<Candidate> = Vec::new();
    for _ in 0..size {
        let order = |candidate: &&Candidate| {
            let neighbours = chosen.iter().filter(|other| other.shares_site(candidate)).count();
            let makes_majority = (neighbours + 1) * 2 > size;
            (
                !stays(candidate),
                candidate.is_lost(),
                makes_majority,
                candidate.location.is_metered,
                candidate.is_unreported_newcomer(),
                candidate.location.is_private,
                candidate.location.is_relayed,
                !candidate.location.is_reported,
                neighbours,
                candidate.seat,
            )
        };
        let Some(next) = available.iter().min_by_key(order).copied() else { break };
        available.retain(|candidate| candidate.id != next.id);
        chosen.push(next);
    }
    chosen
}

fn ids(candidates: &[Candidate]) -> BTreeSet<VoterId> {
    candidates.iter().map(|candidate| candidate.id).collect_tree()
}

/// A single membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Adds a learner.
    AddLearner(VoterId),
    /// Sets the voters and removes former voters from the group.
    SetVoters(BTreeSet<VoterId>),
    /// Sets the voters and demotes former voters to learners.
    ReplaceVoters(BTreeSet<VoterId>),
    /// Removes learners.
    RemoveLearners(BTreeSet<VoterId>),
    /// Transfers leadership.
    Transfer(VoterId),
}
