use std::collections::BTreeSet;

use macula_proto::{NodeId, wire};
use openraft::EmptyNode;

use super::*;
use crate::raft::codec::position_in;

fn voter(number: u8) -> VoterId {
    VoterId { node: NodeId::from_bytes([number; 32]), storage: 1 }
}

fn members(sets: &[&[u8]]) -> Membership {
    let sets: Vec<BTreeSet<_>> = sets.iter().map(|set| set.iter().map(|n| voter(*n)).collect()).collect();
    let nodes: BTreeMap<_, _> = (0..9).map(|number| (voter(number), EmptyNode {})).collect();
    Membership::new(sets, nodes).unwrap()
}

/// Returns the preferred followers of leader 0, given their match indices.
fn first(members: &Membership, matched: &[(u8, u64)]) -> Vec<u8> {
    let at = |index| Some(position_in(wire::RaftPosition { term: 1, index }));
    let matched = matched.iter().map(|(number, index)| (voter(*number), at(*index))).collect();
    (0..9).filter(|number| is_first(voter(*number), voter(0), members, &matched)).collect()
}

#[test]
fn most_advanced_followers_needed_for_a_quorum_go_first() {
    for (voters, needed) in [(2u8, 1), (3, 1), (4, 2), (5, 2), (7, 3)] {
        let members = members(&[&(0..voters).collect::<Vec<_>>()]);
        assert_eq!(first(&members, &[]).len(), needed, "of {voters}");
        let mut matched = vec![(1, 7)];
        assert!(first(&members, &matched).contains(&1));
        matched.extend((2..voters).map(|other| (other, 8)));
        assert_eq!(first(&members, &matched).contains(&1), voters == 2, "follower 1 has been overtaken");
    }
}

#[test]
fn no_follower_is_deferred_during_a_joint_change() {
    assert_eq!(first(&members(&[&[0, 1, 2], &[0, 2, 3]]), &[]), (0..9).collect::<Vec<_>>());
    assert_eq!(first(&members(&[&[0, 2, 3]]), &[]).len(), 1, "learners are never preferred");
    assert_eq!(
        first(&members(&[&[1, 2, 3]]), &[]).len(),
        9,
        "a leader without a vote needs more of the others"
    );
}
