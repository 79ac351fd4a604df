use macula_proto::NodeId;

use super::*;

#[test]
fn silence_and_recovery_are_each_reported_once() {
    let member = VoterId { node: NodeId::from_bytes([2; 32]), storage: 1 };
    let at = |millis| Timestamp::from_start(Duration::from_millis(millis));
    let heard = |age: Option<u64>| [(member, age.map(Duration::from_millis))].into();
    let mut silence = Silence::default();
    assert_eq!(silence.note(at(0), &heard(None)), [], "a new member gets a grace period");
    assert_eq!(silence.note(at(1_900), &heard(Some(10))), []);
    assert_eq!(silence.note(at(4_000), &heard(Some(1_500))), []);
    assert_eq!(silence.note(at(5_000), &heard(Some(30))), [], "a short restart is not reported");
    assert_eq!(silence.note(at(10_000), &heard(Some(2_000))), []);
    assert_eq!(silence.members(at(10_500)), []);
    assert_eq!(silence.members(at(11_000)), [member]);
    assert_eq!(silence.note(at(12_000), &heard(Some(4_000))), [ReachabilityChange::Silent(member)]);
    assert_eq!(silence.note(at(99_000), &heard(Some(91_000))), [], "reported only once");
    assert_eq!(silence.note(at(99_250), &heard(Some(0))), [ReachabilityChange::Back(member)]);
    assert_eq!(silence.members(at(99_250)), []);
    assert_eq!(silence.note(at(99_500), &heard(Some(0))), []);
    silence.note(at(100_000), &heard(None));
    assert_eq!(silence.note(at(200_000), &BTreeMap::new()), [], "a removed member is not reported");
}
