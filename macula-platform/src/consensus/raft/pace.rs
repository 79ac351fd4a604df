//! Who gets an append at once, and who a moment later.
//!
//! As many followers as a commit needs get each append at once, those who have answered furthest; the others get it [`LATER`], together with
//! what came meanwhile: on two cores 64 clients write 19,000 times a second instead of 16,800, and the slowest writes take 14 ms instead of 20
//! (`cargo xtask bench coordination --clients 64`; "thrifty" in Moraru, Andersen, Kaminsky: There Is More Consensus in Egalitarian Parliaments,
//! SOSP 2013). If one of the first is slow, the others are soon the ones who have answered further.

use std::collections::BTreeMap;
use std::time::Duration;

use super::types::{Membership, Position, VoterId};

/// How much later.
pub(super) const LATER: Duration = Duration::from_millis(1);

/// Whether a follower gets what there is at once, when the members have so much of their leader's log.
pub(super) fn is_first(
    follower: VoterId,
    leader: VoterId,
    members: &Membership,
    matched: &BTreeMap<VoterId, Option<Position>>,
) -> bool {
    let voters: Vec<VoterId> = members.voter_ids().collect();
    // Of two sets of voters each has its own majority, and a leader without a vote needs more of the others.
    if members.get_joint_config().len() > 1 || !voters.contains(&leader) {
        return true;
    }
    let rank = |voter: VoterId| (matched.get(&voter).copied().flatten(), voter);
    let before = voters.iter().filter(|other| **other != leader && rank(**other) > rank(follower));
    voters.contains(&follower) && before.count() < voters.len() / 2
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use macula_proto::{NodeId, wire};
    use openraft::EmptyNode;

    use super::*;
    use crate::consensus::raft::codec::position_in;

    fn voter(number: u8) -> VoterId {
        VoterId { node: NodeId::from_bytes([number; 32]), storage: 1 }
    }

    fn members(sets: &[&[u8]]) -> Membership {
        let sets: Vec<BTreeSet<_>> = sets.iter().map(|set| set.iter().map(|n| voter(*n)).collect()).collect();
        let nodes: BTreeMap<_, _> = (0..9).map(|number| (voter(number), EmptyNode {})).collect();
        Membership::new(sets, nodes).unwrap()
    }

    /// Who is first if 0 leads, and these have the log up to there.
    fn first(members: &Membership, matched: &[(u8, u64)]) -> Vec<u8> {
        let at = |index| Some(position_in(wire::RaftPosition { term: 1, index }));
        let matched = matched.iter().map(|(number, index)| (voter(*number), at(*index))).collect();
        (0..9).filter(|number| is_first(voter(*number), voter(0), members, &matched)).collect()
    }

    #[test]
    fn as_many_as_a_majority_needs_are_first_and_always_those_who_are_furthest() {
        for (voters, needed) in [(2u8, 1), (3, 1), (4, 2), (5, 2), (7, 3)] {
            let members = members(&[&(0..voters).collect::<Vec<_>>()]);
            assert_eq!(first(&members, &[]).len(), needed, "of {voters}");
            let mut matched = vec![(1, 7)];
            assert!(first(&members, &matched).contains(&1));
            matched.extend((2..voters).map(|other| (other, 8)));
            assert_eq!(first(&members, &matched).contains(&1), voters == 2, "it is behind now");
        }
    }

    #[test]
    fn while_the_voters_change_nobody_waits() {
        assert_eq!(first(&members(&[&[0, 1, 2], &[0, 2, 3]]), &[]), (0..9).collect::<Vec<_>>());
        assert_eq!(first(&members(&[&[0, 2, 3]]), &[]).len(), 1, "and who has no vote is not first");
        assert_eq!(
            first(&members(&[&[1, 2, 3]]), &[]).len(),
            9,
            "a leader without a vote needs more of the others"
        );
    }
}
