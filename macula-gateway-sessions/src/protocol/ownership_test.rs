use super::*;

const RIVAL: NodeId = NodeId::from_bytes([1; 32]);

fn claim(stamp: u64, fraction: u64) -> Claim {
    Claim { epoch: Epoch { stamp, fraction }, ..Claim::default() }
}

#[test]
fn a_restored_session_waits_for_the_record_of_its_rival() {
    let mut ownership = Ownership::unconfirmed(claim(5, 0), false);
    for _ in 0..10 {
        assert_eq!(ownership.on_answers(Some(RIVAL), Duration::ZERO), Decision::Nothing);
    }
    assert_eq!(ownership.on_record(RIVAL, claim(6, 0), Duration::ZERO), Decision::Follow(Leftover::Keep));
}

#[test]
fn a_restored_session_yields_to_its_replica_only_if_that_knows_more() {
    for (connection, revision, yields) in [(5, 1, false), (5, 2, false), (5, 3, true), (7, 0, true)] {
        let mut restored = Ownership::unconfirmed(Claim { revision: 2, ..claim(5, 0) }, false);
        let replica = Claim { inherited_from: Some(connection), revision, ..claim(connection + 1, 0) };
        let decision = restored.on_record(RIVAL, replica, Duration::ZERO);
        assert_eq!(matches!(decision, Decision::Follow(_)), yields);
        assert_eq!(restored.query(Duration::ZERO) > Some(replica.epoch.stamp), !yields);
    }
}

#[test]
fn a_restored_session_follows_an_older_release_without_its_record() {
    let mut ownership = Ownership::unconfirmed(claim(5, 0), false);
    let end = (1..100).find(|_| ownership.on_answers(Some(RIVAL), Duration::ZERO) != Decision::Nothing);
    assert_eq!((end, ownership.follows()), (Some(RIVAL_REPORTS_MAX), Some(RIVAL)));
}

#[test]
fn an_earlier_connection_in_the_same_millisecond_is_no_rival() {
    let mut rival = Ownership::default();
    rival.connected(claim(5, 1).epoch, None, Duration::ZERO);
    let mut restored = Ownership::unconfirmed(claim(5, 2), false);
    assert_eq!(restored.on_record(RIVAL, rival.claim(), Duration::ZERO), Decision::Nothing);
    assert!(!rival.owns_since(restored.query(Duration::ZERO).unwrap()));
}

#[test]
fn a_mistaken_takeover_is_not_reported_as_a_later_connection() {
    let now = Duration::ZERO;
    let mut former = Ownership::default();
    former.connected(claim(5, 0).epoch, None, now);
    let mut home = Ownership::default();
    home.connected(claim(9, 0).epoch, None, now);
    assert_eq!(former.on_record(RIVAL, home.claim(), now), Decision::Follow(Leftover::Keep));
    assert_eq!(former.review(|_| Duty::Succeed, false, now), Decision::TakeOver);
    assert_eq!(home.on_claim(RIVAL, former.connection_claim(), true, now), Decision::Nothing);
}

#[test]
fn a_poll_may_use_a_time_from_before_the_handover() {
    let mut ownership = Ownership::default();
    ownership.replicated();
    let decision = ownership.on_take(RIVAL, Duration::from_secs(2));
    assert_eq!(decision, Decision::Follow(Leftover::Keep));
    assert_eq!(ownership.poll_former_replicas(Duration::from_secs(1)), None);
    assert_eq!(ownership.poll_former_replicas(Duration::from_secs(60)), Some(Epoch::default()));
}
