use super::*;

const OTHER: NodeId = NodeId::from_bytes([1; 32]);

fn member(instance: u64, advertises: Option<bool>) -> Members {
    let advertised = advertises.map(|advertises| (OTHER, advertises)).into_iter().collect();
    Members { instances: [(OTHER, instance)].into(), advertised }
}

#[test]
fn an_unrelated_gateway_is_new_only_once_it_becomes_related() {
    let mut roster = Roster::default();
    roster.update(&member(1, Some(true)));
    assert!(!roster.has_new_contact(&[OTHER].into()));
    assert!(roster.has_new_contact(&BTreeSet::new()) && !roster.has_new_contact(&BTreeSet::new()));
    roster.update(&member(2, Some(true)));
    assert!(roster.has_new_contact(&BTreeSet::new()));
}

#[test]
fn a_member_with_the_tag_is_never_looked_up() {
    let mut roster = Roster::default();
    for instance in [1, 2] {
        assert!(!roster.update(&member(instance, Some(false))) && roster.listed().is_empty());
        assert!(!roster.update(&member(instance, Some(true))));
        assert_eq!(roster.listed().get(&OTHER), Some(&instance));
    }
}

#[test]
fn a_member_without_the_tag_is_looked_up_until_it_is_listed() {
    let mut roster = Roster::default();
    for _ in 0..100 {
        assert!(roster.update(&member(1, None)));
        roster.confirm([], &member(1, None));
    }
    roster.confirm([OTHER], &member(1, None));
    assert!(!roster.update(&member(1, None)) && roster.update(&member(2, None)));
}

#[tokio::test(start_paused = true)]
async fn a_caller_is_joining_until_it_is_a_member_or_has_been_silent() {
    for (members, silence) in [([(OTHER, 1)].into(), Duration::ZERO), (BTreeMap::new(), JOIN_DELAY)] {
        let mut roster = Roster::default();
        roster.await_joins(&[OTHER].into(), &BTreeMap::new());
        roster.await_joins(&BTreeSet::new(), &BTreeMap::new());
        assert!(roster.joining.contains_key(&OTHER));
        tokio::time::advance(silence).await;
        roster.await_joins(&BTreeSet::new(), &members);
        assert!(roster.joining.is_empty());
    }
}
