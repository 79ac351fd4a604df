use super::*;

const HOME: NodeId = NodeId::from_bytes([1; 32]);
const SHOP: NodeId = NodeId::from_bytes([2; 32]);
const START: Duration = Duration::ZERO;

fn names(range: std::ops::Range<u32>) -> Vec<NameHash> {
    range.map(NameHash).collect()
}

fn holders_of(holders: &Holders, name: u32, now: Duration) -> Vec<NodeId> {
    holders.find(&[NameHash(name)], now).into_keys().collect()
}

#[test]
fn a_whole_list_replaces_the_earlier_names_of_its_sender_only() {
    let mut holders = Holders::default();
    holders.record(HOME, &Names::More(names(0..2)), START);
    holders.record(SHOP, &Names::All(names(1..2)), START);
    assert_eq!(holders_of(&holders, 1, START), [HOME, SHOP]);
    assert!(holders.needs_list(&HOME) && !holders.needs_list(&SHOP));
    holders.record(HOME, &Names::All(names(0..1)), START);
    assert_eq!(holders_of(&holders, 1, START), [SHOP]);
    assert_eq!(holders_of(&holders, 0, START), [HOME]);
}

#[test]
fn the_list_of_an_absent_gateway_is_kept_until_it_is_forgotten() {
    let mut holders = Holders::default();
    holders.record(HOME, &Names::All(names(0..1)), START);
    holders.update(&BTreeSet::new(), |_| true, START);
    assert_eq!(holders_of(&holders, 0, START), [HOME]);
    holders.update(&BTreeSet::new(), |_| false, START);
    assert_eq!(holders_of(&holders, 0, START), []);
}

#[test]
fn a_gateway_that_sends_no_list_may_hold_any_session() {
    let mut holders = Holders::default();
    holders.update(&[HOME].into(), |_| true, START);
    assert!(!holders.is_complete(START) && holders_of(&holders, 7, START).is_empty());
    assert!(holders.is_complete(LIST_TIMEOUT));
    assert_eq!(holders_of(&holders, 7, LIST_TIMEOUT), [HOME]);
    holders.record(HOME, &Names::All(Vec::new()), LIST_TIMEOUT);
    assert_eq!(holders_of(&holders, 7, LIST_TIMEOUT), []);
}

#[test]
fn a_gateway_with_too_many_names_may_hold_any_session() {
    let mut holders = Holders::default();
    holders.record(HOME, &Names::All(names(0..NAMES_MAX as u32)), START);
    holders.record(HOME, &Names::More(vec![NameHash(u32::MAX)]), START);
    holders.record(SHOP, &Names::TooMany, START);
    assert!(holders.by_name.is_empty() && holders.is_complete(START));
    assert_eq!(holders_of(&holders, 1 << 20, START), [HOME, SHOP]);
    holders.record(HOME, &Names::All(names(0..1)), START);
    assert_eq!(holders_of(&holders, 1 << 20, START), [SHOP]);
}
