use macula_proto::{SecretKey, UnixMillis};

use super::*;
use crate::gossip::Statement;

fn id(n: u8) -> NodeId {
    NodeId::from_bytes([n; 32])
}

fn at(seconds: u64) -> Timestamp {
    Timestamp::from_start(Duration::from_secs(seconds))
}

fn notice(n: u64) -> Notice {
    let statement = Statement::Closed { is_lifted: false };
    Notice::statement(&SecretKey::from_seed([1; 32]), UnixMillis(n), &statement).unwrap()
}

/// Returns a scheduler that is connected to and synchronized with nodes 1 to 3.
fn settled() -> Scheduler {
    let mut scheduler = Scheduler::default();
    (1..=3).for_each(|n| scheduler.connected(at(0), id(n), n == 1));
    assert_eq!(scheduler.next(at(0)), Some((id(1), Exchange::Sync)), "the dialling side initiates");
    scheduler.done(at(0), &id(1), Outcome::Done);
    assert_eq!(scheduler.next(at(0)), None);
    scheduler
}

#[test]
fn notice_is_pushed_once_to_all_but_its_sender() {
    let mut scheduler = settled();
    scheduler.push(at(1), &notice(1), |peer| *peer != id(2));
    // Node 3 sends the notice before this node forwards it.
    scheduler.knows(&id(3), &notice(1));
    assert_eq!(scheduler.next(at(1)), Some((id(1), Exchange::Push(vec![notice(1)]))));
    scheduler.push(at(1), &notice(2), |peer| *peer != id(2));
    assert_eq!(scheduler.next(at(1)), Some((id(3), Exchange::Push(vec![notice(2)]))));
    assert_eq!(scheduler.next(at(1)), None, "one exchange at a time per peer");
    scheduler.done(at(1), &id(1), Outcome::Done);
    assert_eq!(scheduler.next(at(1)), Some((id(1), Exchange::Push(vec![notice(2)]))));
}

#[test]
fn failure_or_overflow_triggers_sync() {
    let mut scheduler = settled();
    scheduler.push(at(1), &notice(1), |_| true);
    while let Some((id, _)) = scheduler.next(at(1)) {
        scheduler.done(at(1), &id, Outcome::Failed);
    }
    assert_eq!((scheduler.next(at(5)), scheduler.deadline()), (None, Some(at(6))));
    (0..2 * PENDING_MAX as u64).for_each(|n| {
        scheduler.push(at(5), &notice(n), |_| true);
    });
    for n in 1..=3 {
        assert_eq!(scheduler.next(at(5)), Some((id(n), Exchange::Sync)));
    }
}

#[test]
fn pushes_are_deferred_until_first_sync() {
    let mut scheduler = settled();
    assert!(!scheduler.postpones(at(1), &id(1)));
    scheduler.sync_with_all(at(1), true);
    let comparisons = |scheduler: &mut Scheduler| std::iter::from_fn(|| scheduler.next(at(1))).count();
    assert_eq!(comparisons(&mut scheduler), 3);
    assert!(scheduler.postpones(at(1), &id(2)), "the first synchronization is in progress");
    (1..=3).for_each(|n| scheduler.done(at(1), &id(n), Outcome::Done));
    assert!(!scheduler.postpones(at(1), &id(1)) && !scheduler.postpones(at(1), &id(9)));
    assert_eq!(comparisons(&mut scheduler), 1, "only with the peer whose push was deferred");
    scheduler.done(at(1), &id(2), Outcome::Failed);
    assert!(scheduler.postpones(at(6), &id(2)));
    assert_eq!(scheduler.next(at(6)), Some((id(2), Exchange::Sync)));
    scheduler.done(at(6), &id(2), Outcome::Done);
    assert!(!scheduler.postpones(at(6), &id(2)));
}

#[test]
fn peer_without_authority_is_skipped_until_it_initiates() {
    let mut scheduler = settled();
    scheduler.sync_with_all(at(1), false);
    assert_eq!(scheduler.next(at(1)), Some((id(1), Exchange::Sync)));
    scheduler.done(at(1), &id(1), Outcome::Unsupported);
    scheduler.push(at(1), &notice(1), |peer| *peer != id(2));
    scheduler.sync_with_all(at(1), false);
    let mut asked: Vec<NodeId> = std::iter::from_fn(|| scheduler.next(at(1))).map(|(id, _)| id).collect();
    assert_eq!(asked, [id(2), id(3)]);
    assert!(scheduler.serve(at(2), &id(1)));
    scheduler.push(at(2), &notice(2), |_| true);
    asked = std::iter::from_fn(|| scheduler.next(at(2))).map(|(id, _)| id).collect();
    assert_eq!(asked, [id(1)]);
}

#[test]
fn inbound_work_is_limited_per_peer() {
    let mut scheduler = settled();
    assert!(scheduler.serve(at(100), &id(1)) && scheduler.serve(at(100), &id(1)));
    assert!(!scheduler.serve(at(100), &id(1)), "two at a time");
    scheduler.served(&id(1));
    let checked = (0..10_000).take_while(|_| scheduler.fault(&id(1))).count();
    assert!(checked < FAULTS_MAX as usize, "{checked}");
    assert!(!scheduler.serve(at(101), &id(1)) && scheduler.serve(at(101), &id(2)));
    assert!(scheduler.serve(at(160), &id(1)), "a minute later");
    assert!(!scheduler.serve(at(160), &id(9)), "the peer is not connected");
}

#[test]
fn aborted_exchanges_are_rescheduled() {
    let mut scheduler = settled();
    scheduler.push(at(1), &notice(1), |_| true);
    while scheduler.next(at(1)).is_some() {}
    scheduler.reschedule_all(at(2));
    for n in 1..=3 {
        assert_eq!(scheduler.next(at(2)), Some((id(n), Exchange::Sync)));
    }
}

#[test]
fn no_deadline_is_reported_while_no_exchange_can_start() {
    let mut scheduler = Scheduler::default();
    (0..=OUTBOUND_MAX as u8).for_each(|n| scheduler.connected(at(0), id(n), true));
    while scheduler.next(at(0)).is_some() {}
    assert_eq!(scheduler.deadline(), None);
    scheduler.done(at(1), &id(0), Outcome::Done);
    assert_eq!(scheduler.deadline(), Some(at(0)));
}
