use super::*;

fn voter(number: u8) -> VoterId {
    VoterId { node: NodeId::from_bytes([number; 32]), storage: u64::from(number) }
}

/// Builds a state from the `(term, index)` of the last entry and of the last committed entry.
fn durable(last: (u64, u64), committed: (u64, u64)) -> DurableState {
    let position = |(term, index)| Some(position_in(wire::RaftPosition { term, index }));
    DurableState { term: last.0 + 1, last: position(last), committed: position(committed) }
}

fn gap(states: &[DurableState]) -> Result<u64, Gap> {
    let voters: [BTreeSet<VoterId>; 1] = [[1, 2, 3].map(voter).into()];
    find_gap(&voters, &(1..).map(voter).zip(states.iter().copied()).collect())
}

#[test]
fn no_gap_if_a_quorum_has_every_committed_entry() {
    let old = durable((2, 10), (2, 10));
    let new = durable((3, 20), (3, 19));
    assert_eq!(gap(&[new, new, old]), Ok(4));
    assert_eq!(gap(&[new, old, old]), Err(Gap::Committed));
    assert_eq!(gap(&[old, old, old]), Ok(3), "all restored from the same backup");
    assert_eq!(gap(&[new, new]), Err(Gap::Silent(vec![voter(3).node])), "the third voter might know more");
    let of_older_term = durable((2, 30), (2, 10));
    assert_eq!(gap(&[new, of_older_term, old]), Err(Gap::Committed), "a longer log from an older term");
    assert_eq!(gap(&[DurableState::default(); 3]), Ok(0));
}

#[test]
fn joint_configuration_needs_a_quorum_in_both_sets() {
    let old = durable((2, 10), (2, 10));
    let new = durable((3, 20), (3, 19));
    let sets: [BTreeSet<VoterId>; 2] = [[1].map(voter).into(), [1, 2, 3].map(voter).into()];
    let states = |first, others: DurableState| {
        BTreeMap::from([(voter(1), first), (voter(2), others), (voter(3), others)])
    };
    assert_eq!(find_gap(&sets, &states(old, new)), Err(Gap::Committed));
    assert_eq!(find_gap(&sets, &states(new, new)), Ok(4));
}

#[test]
fn a_member_is_outdated_only_if_its_disk_lacks_what_it_acknowledged() {
    let leader = |term, acknowledged| VoterState {
        voter: voter(1),
        durable: DurableState { term, ..durable((term, 20), (term, 20)) },
        starts: Vec::new(),
        of_requester: DiskRecord { start: 0, acknowledged },
        floor: None,
        is_unconfirmed: false,
    };
    let mine = |term, index| DurableState { term, ..durable((term, index), (1, 1)) };
    assert!(lacks_acknowledged(&mine(3, 9), &leader(3, 10)));
    assert!(!lacks_acknowledged(&mine(3, 10), &leader(3, 10)));
    assert!(!lacks_acknowledged(&mine(4, 9), &leader(3, 10)), "a later leader truncated the entry");
}

#[test]
fn voter_state_round_trips() {
    for durable in [durable((3, 20), (3, 19)), DurableState::default()] {
        let of_requester = DiskRecord { start: 30, acknowledged: 17 };
        let starts = vec![50, 30];
        let floor = durable.last;
        let state =
            VoterState { voter: voter(7), durable, starts, of_requester, floor, is_unconfirmed: true };
        assert_eq!(VoterState::decode(state.encode().into()).unwrap(), state);
    }
}
