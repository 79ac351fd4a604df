use super::*;

const LATER: u64 = 2 * RESUBSCRIBE_GRACE_MS;

#[test]
fn a_new_session_inherits_the_subscriptions_that_its_client_has_had_no_time_to_repeat() {
    let mut old = Revisions::since(5);
    let unrepeated = Some(old.issue(5, 1));
    let mut new = Revisions::since(1_000);
    new.issue(1_000, 2);
    assert!(new.lacks(unrepeated, &old, 3_000));
    assert!(!new.lacks(unrepeated, &old, LATER));
    new.record_unsubscribe();
    assert!(!new.lacks(unrepeated, &old, 3_000));
}

#[test]
fn a_replica_lacks_only_the_subscriptions_that_it_has_missed() {
    let mut owner = Revisions::since(5);
    let [first, missed, last] = [(); 3].map(|()| owner.issue(5, 1));
    let mut replica = Revisions::since(5);
    replica.observe(first, 5);
    replica.observe(last, 5);
    assert!(!replica.lacks(Some(first), &owner, LATER) && replica.lacks(Some(missed), &owner, LATER));
    assert!(!Revisions::since(6).lacks(Some(missed), &owner, LATER), "the client has started anew");
    replica.merge(&owner, std::iter::empty());
    assert!(!replica.lacks(Some(missed), &owner, LATER));
}

#[test]
fn a_roaming_client_s_revisions_stay_short() {
    let mut revisions = Revisions::default();
    let lasting = revisions.issue(0, 1);
    for author in 2..100 {
        let mut next = Revisions::default();
        next.follow(&revisions, [lasting].into_iter());
        next.issue(0, author);
        revisions = next;
    }
    assert!(revisions.has_seen(lasting) && revisions.seen.len() <= AUTHORS_MAX + 2);
}
