use super::*;

const OWNER: FoundCopy =
    FoundCopy { gateway: NodeId::from_bytes([1; 32]), is_replica: false, is_settled: true, has_spill: false };
const REPLICA: FoundCopy =
    FoundCopy { gateway: NodeId::from_bytes([2; 32]), is_replica: true, is_settled: false, has_spill: true };
const COMPLETE: OwnCopy = OwnCopy { followed: Some(OWNER.gateway), is_complete: true, has_dropped: false };

#[test]
fn a_settled_owner_is_the_only_source() {
    let plan = HandoverPlan::new(OwnCopy::default(), &[OWNER, REPLICA]);
    assert_eq!(plan.holders, [OWNER.gateway]);
    assert!(plan.has_owner && !plan.has_spill);
}

#[test]
fn without_an_owner_its_backlogs_are_adopted_and_the_replicas_are_asked() {
    let plan = HandoverPlan::new(COMPLETE, &[REPLICA]);
    assert_eq!(plan.holders, [REPLICA.gateway]);
    assert_eq!(plan.adopted, [OWNER.gateway, REPLICA.gateway].into());
    assert!(!plan.has_owner && plan.has_spill);
}

#[test]
fn a_complete_replica_fetches_only_if_it_has_dropped_messages_away_from_home() {
    for (has_dropped, is_at_home, holders) in [(false, false, 0), (true, false, 2), (true, true, 0)] {
        let mut plan = HandoverPlan::new(OwnCopy { has_dropped, ..COMPLETE }, &[OWNER, REPLICA]);
        plan.skip_known_holders(is_at_home);
        assert_eq!((plan.holders.len(), plan.has_spill), (holders, has_dropped));
    }
}
