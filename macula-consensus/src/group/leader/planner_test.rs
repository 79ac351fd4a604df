use macula_proto::{Liveness, Realm};

use super::*;
use crate::GroupId;

const REPLACE_AFTER: Duration = Duration::from_secs(300);

fn voter(number: u8) -> VoterId {
    VoterId { node: node(number), storage: 1 }
}

fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

fn set(numbers: &[u8]) -> BTreeSet<VoterId> {
    numbers.iter().map(|number| voter(*number)).collect()
}

fn at(seconds: u64) -> Timestamp {
    Timestamp::from_start(Duration::from_secs(seconds))
}

/// Builds the status of a group with 100 log entries, all of which every member has.
fn status(voters: &[u8], learners: &[u8]) -> GroupStatus {
    let voters = set(voters);
    let learners = set(learners);
    GroupStatus {
        group: GroupId(1),
        me: voter(1),
        leader: Some(voter(1)),
        term: 1,
        matched: voters.iter().chain(&learners).map(|member| (*member, Some(100))).collect(),
        next_voters: voters.clone(),
        voters,
        learners,
        is_changing: false,
        last: Some(100),
        applied: Some(100),
        image: None,
        stopped: None,
    }
}

fn planner(offers: &[u8]) -> Planner {
    let mut planner = Planner::new(3, REPLACE_AFTER);
    for number in offers {
        planner.on_offer(at(0), voter(*number), &status(&[1], &[]));
    }
    planner
}

fn nobody(_: &NodeId) -> bool {
    false
}

fn all_here(_: &VoterId) -> Presence {
    Presence::Here
}

/// Gives one member `presence` and reports all others as responsive.
fn only(number: u8, presence: Presence) -> impl Fn(&VoterId) -> Presence + Copy {
    move |member| if member.node == node(number) { presence } else { Presence::Here }
}

fn dead(number: u8) -> impl Fn(&VoterId) -> Presence + Copy {
    only(number, Presence::Dead)
}

#[test]
fn grows_to_three_voters_once_two_learners_catch_up() {
    let mut planner = planner(&[2, 3, 4]);
    let one = status(&[1], &[]);
    let two = status(&[1], &[2]);
    assert_eq!(planner.plan(at(1), &one, all_here), Some(Step::AddLearner(voter(2))));
    assert_eq!(planner.plan(at(1), &two, all_here), Some(Step::AddLearner(voter(3))));
    let mut behind = status(&[1], &[2, 3]);
    behind.matched.insert(voter(3), Some(20));
    assert_eq!(planner.plan(at(1), &behind, all_here), None, "the third has not caught up");
    assert_eq!(planner.plan(at(1), &status(&[1], &[2, 3]), all_here), Some(Step::SetVoters(set(&[1, 2, 3]))));
    assert_eq!(planner.plan(at(1), &status(&[1, 2, 3], &[]), all_here), None, "three are enough");
    assert!(!planner.wants_more(&status(&[1, 2, 3], &[])));
}

#[test]
fn dead_voter_is_replaced_within_seconds() {
    let mut planner = planner(&[]);
    let full = status(&[1, 2, 3], &[]);
    assert_eq!(planner.plan(at(0), &full, dead(3)), None);
    assert!(planner.wants_more(&full), "a replacement may already learn");
    planner.on_offer(at(1), voter(4), &full);
    assert_eq!(planner.plan(at(1), &full, dead(3)), Some(Step::AddLearner(voter(4))));
    let mut learning = status(&[1, 2, 3], &[4]);
    assert_eq!(planner.plan(at(2), &learning, dead(3)), None, "still in the grace period");
    learning.matched.insert(voter(4), Some(1));
    assert_eq!(planner.plan(at(100), &learning, dead(3)), None, "the learner has not caught up");
    learning.matched.insert(voter(4), Some(100));
    // The dead voter is demoted rather than removed, since it may return.
    assert_eq!(planner.plan(at(100), &learning, dead(3)), Some(Step::ReplaceVoters(set(&[1, 2, 4]))));
    assert_eq!(
        planner.plan(at(101), &status(&[1, 2, 4], &[3]), all_here),
        None,
        "it stays as a spare learner"
    );
}

#[test]
fn upgrade_discards_pending_offers() {
    let mut planner = planner(&[]);
    let alone = status(&[1], &[]);
    planner.on_offer(at(0), voter(2), &alone);
    planner.forget_offers();
    assert_eq!(planner.plan(at(1), &alone, all_here), None);
    planner.on_offer(at(2), voter(3), &alone);
    assert_eq!(planner.plan(at(2), &alone, all_here), Some(Step::AddLearner(voter(3))));
}

#[test]
fn rolling_restart_changes_nothing() {
    for learners in [&[][..], &[4]] {
        let mut planner = planner(&[]);
        let members = status(&[1, 2, 3], learners);
        // Restart the followers in turn, for a few seconds each.
        for second in 0..90 {
            planner.on_offer(at(second), voter(5), &members);
            let away = only(2 + (second / 10) as u8 % 2, Presence::Left);
            let presence = |member: &VoterId| if second % 10 < 4 { away(member) } else { Presence::Here };
            assert_eq!(planner.plan(at(second), &members, presence), None, "second {second}");
        }
        // This time the voter does not return.
        let away = only(3, Presence::Left);
        assert_eq!(planner.plan(at(100), &members, away), None);
        let learns = learners.is_empty().then_some(Step::AddLearner(voter(5)));
        assert_eq!(planner.plan(at(105), &members, away), learns);
        let replaced = learners.first().map(|_| Step::ReplaceVoters(set(&[1, 2, 4])));
        assert_eq!(planner.plan(at(115), &members, away), replaced.or(learns));
    }
}

#[test]
fn stable_learner_is_promoted_first() {
    let mut planner = planner(&[]);
    let members = status(&[1, 2, 3], &[4, 5]);
    assert_eq!(planner.plan(at(0), &members, only(4, Presence::Silent)), None);
    assert_eq!(planner.plan(at(10), &members, dead(3)), None);
    assert_eq!(planner.plan(at(13), &members, dead(3)), Some(Step::ReplaceVoters(set(&[1, 2, 5]))));
}

#[test]
fn silent_voter_keeps_its_vote() {
    let mut planner = planner(&[4]);
    for seconds in [0, 10, 1_000] {
        let silent = only(3, Presence::Silent);
        assert_eq!(planner.plan(at(seconds), &status(&[1, 2, 3], &[4]), silent), None);
    }
}

#[test]
fn voter_is_not_removed_without_a_replacement() {
    let mut planner = planner(&[]);
    for seconds in [0, 300, 100_000] {
        assert_eq!(planner.plan(at(seconds), &status(&[1, 2, 3], &[]), dead(3)), None);
    }
}

#[test]
fn voter_with_a_new_store_replaces_itself_immediately() {
    let mut planner = planner(&[4]);
    let again = VoterId { storage: 2, ..voter(3) };
    let full = status(&[1, 2, 3], &[]);
    assert!(planner.on_offer(at(1), again, &full));
    assert_eq!(planner.plan(at(1), &full, all_here), Some(Step::AddLearner(again)));
    let mut learning = full;
    learning.learners.insert(again);
    learning.matched.insert(again, Some(100));
    let expected = [voter(1), voter(2), again].into();
    assert_eq!(planner.plan(at(1), &learning, all_here), Some(Step::SetVoters(expected)));
}

#[test]
fn unfinished_joint_change_is_completed_first() {
    let mut changing = status(&[1, 2, 3, 4], &[]);
    changing.is_changing = true;
    changing.next_voters = set(&[1, 2, 4]);
    assert_eq!(
        planner(&[5]).plan(at(1), &changing, all_here),
        Some(Step::ReplaceVoters(set(&[1, 2, 4]))),
        "the old voter is demoted, since it may return"
    );
    changing.me = voter(3);
    let left = Some(Step::SetVoters(set(&[1, 2, 4])));
    assert_eq!(
        planner(&[5]).plan(at(1), &changing, all_here),
        left,
        "a leader that loses its vote is removed"
    );
    changing.me = voter(1);
    let mut planner = planner(&[5]);
    planner.dismissed.insert(node(3));
    let removed = Some(Step::SetVoters(set(&[1, 2, 4])));
    assert_eq!(planner.plan(at(1), &changing, all_here), removed, "removed by an operator");
}

#[test]
fn operator_changes_must_keep_a_live_quorum() {
    let mut planner = planner(&[4]);
    let full = status(&[1, 2, 3], &[]);
    assert_eq!(planner.invite(node(9), &full, false), Err(Unwilling::Absent(node(9))));
    assert_eq!(planner.invite(node(2), &full, true), Ok(()));
    assert_eq!(planner.invite(node(4), &full, true), Ok(()));
    assert_eq!(planner.plan(at(1), &full, all_here), Some(Step::AddLearner(voter(4))));
    assert_eq!(
        planner.plan(at(1), &status(&[1, 2, 3], &[4]), all_here),
        Some(Step::SetVoters(set(&[1, 2, 3, 4])))
    );
    assert_eq!(
        planner.remove(node(4), &status(&[1, 2, 3, 4], &[]), nobody),
        Ok(Step::SetVoters(set(&[1, 2, 3])))
    );
    assert_eq!(planner.remove(node(8), &full, nobody), Err(Unwilling::NoMember(node(8))));
    let gone = |node: &NodeId| *node == self::node(2);
    let refused = Unwilling::NoMajority { node: node(3), living: 1, voters: 2, absent: node(2) };
    assert_eq!(planner.remove(node(3), &full, gone), Err(refused));
    assert_eq!(
        planner.remove(node(4), &status(&[1, 2, 3], &[4]), nobody),
        Ok(Step::RemoveLearners(set(&[4])))
    );
}

#[test]
fn removed_node_rejoins_only_when_invited() {
    let mut planner = planner(&[4]);
    let left = status(&[1, 2], &[]);
    assert_eq!(planner.remove(node(3), &status(&[1, 2, 3], &[]), nobody), Ok(Step::SetVoters(set(&[1, 2]))));
    planner.dismissed.insert(node(3));
    assert!(!planner.on_offer(at(1), voter(3), &left), "its offer is ignored");
    assert!(planner.on_offer(at(1), voter(4), &left));
    assert_eq!(planner.plan(at(1), &left, all_here), Some(Step::AddLearner(voter(4))));
    assert_eq!(planner.plan(at(1), &status(&[1, 2, 4], &[]), all_here), None);
    assert_eq!(planner.invite(node(3), &left, true), Ok(()));
    assert!(planner.on_offer(at(2), voter(3), &left));
    // Simulate another leader readmitting node 3 and removing it again.
    planner.update_dismissed(BTreeSet::new());
    planner.update_dismissed([node(3)].into());
    assert!(!planner.on_offer(at(3), voter(3), &left));
}

#[test]
fn long_absent_learners_are_removed() {
    let mut planner = planner(&[]);
    let members = status(&[1, 2, 3], &[4]);
    assert_eq!(planner.plan(at(0), &members, dead(4)), None);
    assert_eq!(planner.plan(at(300), &members, dead(4)), Some(Step::RemoveLearners(set(&[4]))));
}

#[test]
fn absent_learner_does_not_block_a_new_one() {
    let mut planner = planner(&[2, 3, 4]);
    let learning = status(&[1], &[2, 3]);
    assert_eq!(planner.plan(at(1), &learning, all_here), Some(Step::SetVoters(set(&[1, 2, 3]))));
    assert_eq!(planner.plan(at(1), &learning, dead(2)), Some(Step::AddLearner(voter(4))));
    let replaced = status(&[1], &[2, 3, 4]);
    assert!(!planner.wants_more(&replaced));
    assert_eq!(planner.plan(at(2), &replaced, dead(2)), Some(Step::SetVoters(set(&[1, 3, 4]))));
    // A flapping learner causes no membership changes.
    let full = status(&[1, 3, 4], &[2]);
    for seconds in 3..20 {
        let presence = only(2, if seconds % 2 == 0 { Presence::Dead } else { Presence::Here });
        assert_eq!(planner.plan(at(seconds), &full, presence), None);
    }
}

#[test]
fn unresponsive_learner_stops_blocking_after_a_timeout() {
    let mut planner = planner(&[]);
    let learning = status(&[1, 2, 3], &[4]);
    let lost = |member: &VoterId| match member.node.as_bytes()[0] {
        3 => Presence::Dead,
        4 => Presence::Silent,
        _ => Presence::Here,
    };
    assert_eq!(planner.plan(at(0), &learning, lost), None);
    planner.on_offer(at(1), voter(5), &learning);
    assert_eq!(planner.plan(at(1), &learning, lost), None, "the learner may still be starting");
    assert_eq!(planner.plan(at(15), &learning, lost), Some(Step::AddLearner(voter(5))));
    assert_eq!(planner.plan(at(315), &status(&[1, 2, 5], &[4]), lost), Some(Step::RemoveLearners(set(&[4]))));
}

#[test]
fn dead_learners_are_evicted_one_by_one_while_the_group_lacks_voters() {
    let learners: Vec<u8> = (4..=10).collect();
    let presence = |member: &VoterId| match learners.contains(&member.node.as_bytes()[0]) {
        true => Presence::Dead,
        false => Presence::Here,
    };
    for voters in [&[1][..], &[1, 2]] {
        let mut planner = planner(&[]);
        let mut members = status(voters, &learners);
        assert_eq!(planner.plan(at(1), &members, presence), None, "no node needs a slot");
        assert!(planner.on_offer(at(1), voter(20), &members));
        assert_eq!(planner.plan(at(1), &members, presence), Some(Step::RemoveLearners(set(&[4]))));
        members.learners.remove(&voter(4));
        assert_eq!(planner.plan(at(2), &members, presence), Some(Step::AddLearner(voter(20))));
    }
}

#[test]
fn a_full_group_keeps_its_dead_learners_until_an_operator_invites_a_node() {
    let mut planner = planner(&[20]);
    let learners: Vec<u8> = (4..=10).collect();
    let members = status(&[1, 2, 3], &learners);
    let presence = |member: &VoterId| match members.learners.contains(member) {
        true => Presence::Dead,
        false => Presence::Here,
    };
    assert_eq!(planner.plan(at(1), &members, presence), None);
    planner.invite(node(20), &members, true).unwrap();
    assert_eq!(planner.plan(at(2), &members, presence), Some(Step::RemoveLearners(set(&[4]))));
}

#[test]
fn dead_learner_is_evicted_for_a_voter_replacement() {
    let mut planner = planner(&[]);
    let learners: Vec<u8> = (4..=10).collect();
    let mut members = status(&[1, 2, 3], &learners);
    let lost = |member: &VoterId| learners.contains(&member.node.as_bytes()[0]);
    let gone = |member: &VoterId| if lost(member) { Presence::Dead } else { Presence::Here };
    assert_eq!(planner.plan(at(1), &members, gone), None);
    planner.on_offer(at(9), voter(20), &members);
    let also_three = |member: &VoterId| if member.node == node(3) { Presence::Dead } else { gone(member) };
    assert_eq!(planner.plan(at(10), &members, also_three), Some(Step::RemoveLearners(set(&[4]))));
    members.learners.remove(&voter(4));
    assert_eq!(planner.plan(at(11), &members, also_three), Some(Step::AddLearner(voter(20))));
}

/// A membership layer that knows the given nodes and has not declared any node dead.
struct There(Vec<NodeId>);

impl Liveness for There {
    fn is_gone(&self, _id: &NodeId) -> bool {
        false
    }

    fn is_present(&self, id: &NodeId) -> bool {
        self.0.contains(id)
    }
}

impl Peers for There {
    fn others(&self, _realm: &Realm) -> Vec<NodeId> {
        self.0.clone()
    }
}

#[test]
fn member_unknown_to_the_membership_layer_counts_as_left() {
    let there = There(vec![node(1), node(2)]);
    assert_eq!(Presence::of(&voter(2), None, &there), Presence::Silent);
    assert_eq!(Presence::of(&voter(3), None, &there), Presence::Left);
    assert_eq!(
        Presence::of(&voter(3), Some(Duration::ZERO), &there),
        Presence::Here,
        "a responsive member is present"
    );
}

#[test]
fn departing_voter_is_removed_and_may_rejoin() {
    let mut planner = planner(&[3]);
    let left = status(&[1, 2], &[]);
    assert_eq!(
        planner.remove_departing(node(3), &status(&[1, 2, 3], &[]), nobody),
        Ok(Step::SetVoters(set(&[1, 2])))
    );
    assert_eq!(planner.plan(at(1), &left, all_here), None, "its earlier offer is discarded");
    assert!(planner.on_offer(at(2), voter(3), &left));
    assert_eq!(planner.plan(at(2), &left, all_here), Some(Step::AddLearner(voter(3))));
}

#[test]
fn needed_voter_departs_only_after_its_replacement() {
    let mut planner = planner(&[]);
    let full = status(&[1, 2, 3], &[]);
    planner.part(at(0), node(3));
    assert_eq!(planner.plan(at(0), &full, all_here), None);
    assert!(planner.wants_more(&full) && planner.is_departing(at(0), &node(3)));
    planner.on_offer(at(0), voter(4), &full);
    assert_eq!(planner.plan(at(0), &full, all_here), Some(Step::AddLearner(voter(4))));
    let learning = status(&[1, 2, 3], &[4]);
    assert_eq!(planner.plan(at(0), &learning, all_here), Some(Step::ReplaceVoters(set(&[1, 2, 4]))));
    assert_eq!(planner.plan(at(3), &learning, all_here), None, "the departure request has expired");
}

#[path = "planner/sites_test.rs"]
mod by_site;

#[path = "planner/admission_test.rs"]
mod admitting;
