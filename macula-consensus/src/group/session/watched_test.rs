use super::*;

fn name(number: usize) -> ElectionName {
    format!("match.{number}").parse().unwrap()
}

fn led(by: NodeId, election: ElectionName, at: u64, token: &str) -> Change {
    let session = "0.1".parse().unwrap();
    let token = token.parse().unwrap();
    let leader = Leader { session, owner: by, value: Bytes::new(), token };
    Change::Election { at: LogIndex(at), election, leader: Some(leader) }
}

#[test]
fn unused_names_are_swept() {
    let watched = Watched::default();
    let kept = watched.election(&name(0));
    watched.election(&name(1)).start_candidacy(Bytes::new());
    for number in 2..100_000 {
        watched.election(&name(number));
        watched.log(&format!("orders.{number}").parse().unwrap());
    }
    let all = watched.all();
    assert!(all.elections.contains(&name(0)) && all.elections.contains(&name(1)));
    assert!(all.elections.len() <= SWEEP_THRESHOLD + 1 && all.logs.len() <= SWEEP_THRESHOLD + 1);
    assert!(Arc::ptr_eq(&kept, &watched.election(&name(0))));
}

#[test]
fn stale_grant_is_ignored_after_a_sweep() {
    let watched = Watched::default();
    let me = NodeId::from_bytes([7; 32]);
    let session = "0.1".parse().unwrap();
    let first = watched.election(&name(0));
    first.start_candidacy(Bytes::new());
    watched.on_change(&led(me, name(0), 5, "0.5"));
    assert!(first.own(me, session).is_some());
    first.end_candidacy();
    *first.resigned.lock() = "0.8".parse().unwrap();
    drop(first);
    for number in 1..=SWEEP_THRESHOLD {
        watched.election(&name(number));
    }
    assert!(!watched.all().elections.contains(&name(0)));

    let again = watched.election(&name(0));
    again.start_candidacy(Bytes::new());
    watched.on_change(&led(me, name(0), 5, "0.5"));
    assert!(again.own(me, session).is_none(), "the grant predates the resignation");
    watched.on_change(&led(me, name(0), 9, "0.9"));
    assert!(again.own(me, session).is_some());
}

#[test]
fn new_subscriptions_are_reported_once() {
    let watched = Watched::default();
    let _first = watched.election(&name(0));
    assert_eq!(watched.all().elections.len(), 1);
    assert!(watched.take_fresh().is_empty(), "`all` consumes the new subscriptions");
    let mut fresh = watched.fresh();
    let _second = watched.election(&name(1));
    assert!(fresh.has_changed().unwrap());
    fresh.mark_unchanged();
    assert_eq!(watched.take_fresh().elections, [name(1)].into());
    assert!(!fresh.has_changed().unwrap(), "taking them must not notify again");
    assert!(watched.take_fresh().is_empty());
}
