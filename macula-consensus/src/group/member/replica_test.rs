use super::*;

#[test]
fn replica_round_trips_within_its_realm() {
    let home = Realm::default();
    let away = "away".parse().unwrap();
    let owner = NodeId::from_bytes([7; 32]);
    let seen = [(VoterId { node: owner, storage: 9 }, 40)].into();
    let floor = Some(position_in(wire::RaftPosition { term: 2, index: 9 }));
    let starts = StartMarkers { own: vec![50, 30], seen, is_outdated: true, floor, had_copies: true };
    let first = Replica { owner: Some(owner), starts, ..Replica::new(GroupId(7), 3, Vec::new()) };
    let recovered = first.recovered_as(GroupId(8)).recovered_as(GroupId(9));
    assert_eq!((recovered.key, recovered.group), (GroupId(7), GroupId(9)));
    assert_eq!(recovered.replaces, [GroupId(8), GroupId(7)]);
    for part in [first, recovered] {
        let Write::Set(Slot::Part, bytes) = part.write(&home) else {
            panic!("expected a write of the replica metadata")
        };
        assert_eq!(Replica::read(GroupId(7), bytes.clone(), &home).unwrap(), Some(part));
        assert_eq!(Replica::read(GroupId(7), bytes, &away).unwrap(), None);
    }
    let tombstone = Replica::tombstone(&home);
    assert!(Replica::is_tombstone(tombstone.clone()) && Replica::is_of(tombstone.clone(), &home));
    assert!(!Replica::is_of(tombstone, &away));
    let many = (0..20).fold(Replica::new(GroupId(1), 1, Vec::new()), |part, number| {
        part.recovered_as(GroupId(100 + number))
    });
    assert_eq!(many.replaces.len(), REPLACED_MAX);
}
