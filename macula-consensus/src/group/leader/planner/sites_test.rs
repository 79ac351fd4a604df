//! Tests of voter placement, on a model of a group that applies each step at once.

use macula_proto::NetworkInfo;
use macula_testkit::scaled;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

/// The site of a public node in a [`Model`]. Every other number is a private site.
const SERVER: u8 = 0;

/// Nodes numbered from 1, each with its own planner. Node 1 leads at first.
struct Model {
    sites: Vec<u8>,
    planners: Vec<Planner>,
    status: GroupStatus,
    dead: BTreeSet<NodeId>,
    /// Nodes without a report, because they have just started or run an older release.
    untested: BTreeSet<NodeId>,
    second: u64,
}

fn number(member: &VoterId) -> u8 {
    member.node.as_bytes()[0]
}

impl Model {
    fn new(sites: &[u8], voters: &[u8], wanted: usize) -> Self {
        Self {
            sites: sites.to_vec(),
            planners: sites.iter().map(|_| Planner::new(wanted, REPLACE_AFTER)).collect(),
            status: status(voters, &[]),
            dead: BTreeSet::new(),
            untested: BTreeSet::new(),
            second: 0,
        }
    }

    fn site(&self, member: &VoterId) -> u8 {
        self.sites[usize::from(number(member)) - 1]
    }

    fn voter_sites(&self) -> Vec<u8> {
        let mut sites: Vec<_> = self.status.voters.iter().map(|voter| self.site(voter)).collect();
        sites.sort_unstable();
        sites
    }

    /// Plans once per second, and returns the number of steps.
    fn run(&mut self, seconds: u64) -> usize {
        let mut steps = 0;
        for _ in 0..seconds {
            self.second += 1;
            if let Some(step) = self.plan() {
                self.apply(step);
                steps += 1;
            }
        }
        steps
    }

    fn plan(&mut self) -> Option<Step> {
        let now = at(self.second);
        let live = (1..=self.sites.len() as u8).map(voter).filter(|id| !self.dead.contains(&id.node));
        let network = |id: VoterId| match self.site(&id) {
            SERVER => (id.node, NetworkInfo::from_tag("public")),
            site => (id.node, NetworkInfo::from_tag(&format!("private site=198.51.100.{site}"))),
        };
        let networks = live.clone().filter(|id| !self.untested.contains(&id.node)).map(network).collect();
        let planner = &mut self.planners[usize::from(number(&self.status.me)) - 1];
        planner.update_networks(networks);
        for id in live.filter(|id| !self.status.voters.contains(id)) {
            planner.on_offer(now, id, &self.status);
        }
        let presence =
            |id: &VoterId| if self.dead.contains(&id.node) { Presence::Dead } else { Presence::Here };
        planner.plan(now, &self.status, presence)
    }

    /// Applies a step after checking that it is a single, safe change.
    fn apply(&mut self, step: Step) {
        let status = &mut self.status;
        match step {
            Step::AddLearner(id) => {
                assert!(status.learners.insert(id) && status.learners.len() <= LEARNERS_MAX);
                status.matched.insert(id, Some(100));
            }
            Step::RemoveLearners(ids) => status.learners.retain(|id| !ids.contains(id)),
            Step::Transfer(to) => {
                assert!(status.voters.contains(&to) && !self.dead.contains(&to.node));
                status.me = to;
                status.leader = Some(to);
                status.term += 1;
            }
            Step::SetVoters(voters) | Step::ReplaceVoters(voters) => {
                let added: BTreeSet<_> = voters.difference(&status.voters).copied().collect();
                let removed: Vec<_> = status.voters.difference(&voters).copied().collect();
                assert!(added.is_subset(&status.learners) && voters.contains(&status.me));
                assert!(matches!((added.len(), removed.len()), (1, 1) | (1 | 2, 0) | (0, 1..)));
                let live = voters.iter().filter(|id| !self.dead.contains(&id.node));
                assert!(live.count() * 2 > voters.len());
                status.learners.retain(|id| !added.contains(id));
                status.learners.extend(removed);
                status.next_voters = voters.clone();
                status.voters = voters;
            }
        }
    }
}

#[test]
fn small_deployments_do_not_depend_on_a_home() {
    let cases: [(&[u8], &[u8], &[u8]); 9] = [
        (&[0, 1, 1], &[1], &[0]),
        (&[0, 1, 1], &[1, 2, 3], &[0]),
        (&[1, 0], &[1], &[0]),
        (&[1, 1, 1, 0], &[1, 2, 3], &[0]),
        (&[0, 1, 1, 2], &[1, 2, 3], &[0, 1, 2]),
        (&[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10], &[1], &[0, 1, 2]),
        (&[0, 1, 1, 0], &[1, 2, 3], &[0, 0, 1]),
        (&[1, 1, 0, 0, 0], &[1, 2, 3], &[0, 0, 0]),
        (&[1, 1, 1], &[1], &[1, 1, 1]),
    ];
    for (sites, voters, expected) in cases {
        let mut model = Model::new(sites, voters, 3);
        model.run(15);
        assert_eq!(model.voter_sites(), expected, "{sites:?}");
        assert_eq!(model.site(&model.status.me), expected[0], "the leader of {sites:?}");
        assert_eq!(model.run(100), 0, "{sites:?}");
    }
}

#[test]
fn dead_home_is_not_replaced_from_the_other_home_and_returns_after_probation() {
    let mut model = Model::new(&[0, 1, 2, 1], &[1, 2, 3], 3);
    model.dead.insert(node(3));
    model.run(10);
    assert_eq!(model.voter_sites(), [0]);
    for _ in 0..5 {
        model.dead.clear();
        model.run(10);
        assert_eq!(model.voter_sites(), [0]);
        model.dead.insert(node(3));
        model.run(10);
    }
    model.dead.clear();
    model.run(35);
    assert_eq!(model.voter_sites(), [0, 1, 2]);
}

#[test]
fn briefly_untested_node_gains_no_vote() {
    let mut model = Model::new(&[0, 1, 1], &[1], 3);
    model.untested = [node(2), node(3)].into();
    model.run(2);
    model.untested.clear();
    model.run(5);
    model.untested = [node(2), node(3)].into();
    assert_eq!(model.run(20), 0);
    assert_eq!(model.voter_sites(), [0]);
}

#[test]
fn unreported_nodes_fill_a_vacancy_but_displace_no_voter() {
    let mut model = Model::new(&[0, 1, 2, 3, 3], &[1, 2, 3], 3);
    model.untested = [node(4), node(5)].into();
    assert_eq!(model.run(100), 0);
    model.dead.insert(node(3));
    model.run(15);
    assert_eq!(model.voter_sites(), [0, 1, 3]);
    assert_eq!(model.run(20), 0);
}

#[test]
fn unreported_nodes_fill_a_group_without_other_candidates() {
    for sites in [[0, 1, 1], [1, 1, 2]] {
        let mut model = Model::new(&sites, &[1], 3);
        model.untested = [node(2), node(3)].into();
        model.run(15);
        assert_eq!(model.voter_sites(), sites);
        assert_eq!(model.run(100), 0, "{sites:?}");
    }
}

#[test]
fn returning_server_skips_probation_while_voters_are_missing() {
    let mut model = Model::new(&[0, 0, 1], &[1, 2, 3], 3);
    model.dead.insert(node(2));
    model.run(10);
    assert_eq!(model.voter_sites(), [0]);
    model.dead.clear();
    model.run(5);
    assert_eq!(model.voter_sites(), [0, 0, 1]);
}

#[test]
fn explicit_choices_are_kept() {
    let mut model = Model::new(&[1, 1, 2, 0, 0, 0], &[1, 2, 3], 3);
    let planner = &mut model.planners[0];
    planner.pin_leader(1);
    planner.invite(node(2), &model.status, true).unwrap();
    planner.update_dismissed([node(4)].into());
    model.run(100);
    assert_eq!((&model.status.voters, model.status.me), (&set(&[1, 2, 5]), voter(1)));

    let mut enlarged = Model::new(&[0, 1, 1, 1, 0, 0], &[1, 2, 3, 4], 3);
    assert_eq!(enlarged.run(100), 0);
}

#[test]
fn random_groups_converge_without_an_avoidable_site_majority() {
    for seed in 0..scaled(100, 300) {
        let mut rng = StdRng::seed_from_u64(seed);
        let homes = rng.random_range(1..=4);
        let sites: Vec<u8> = (0..rng.random_range(1..=12)).map(|_| rng.random_range(0..=homes)).collect();
        let wanted = [1, 3, 3, 5, 7][rng.random_range(0..5)];
        let voters: Vec<u8> = (1..=rng.random_range(1..=wanted.min(sites.len())) as u8).collect();
        let mut model = Model::new(&sites, &voters, wanted);
        model.run(100);
        assert_eq!(model.run(50), 0, "seed {seed} does not converge");

        let chosen = model.voter_sites();
        let context = format!("seed {seed}: {chosen:?} of {sites:?}");
        let servers = sites.iter().filter(|site| **site == SERVER).count();
        let private: BTreeSet<_> = sites.iter().filter(|site| **site != SERVER).collect();
        if servers > 0 || (private.len() >= 3 && wanted >= 3) {
            for home in private {
                let votes = chosen.iter().filter(|site| *site == home).count();
                assert!(votes * 2 < chosen.len(), "{context}");
            }
        }
        let public_votes = chosen.iter().filter(|site| **site == SERVER).count();
        assert_eq!(public_votes, servers.min(chosen.len()), "{context}");
        assert_eq!(model.site(&model.status.me) == SERVER, servers > 0, "{context}");
    }
}
