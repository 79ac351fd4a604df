use macula_proto::{SecretKey, UnixMillis};

use super::*;
use crate::mesh::notices::Statement;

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
fn settled() -> Peers {
    let mut peers = Peers::default();
    (1..=3).for_each(|n| peers.connected(at(0), id(n), n == 1));
    assert_eq!(peers.next(at(0)), Some((id(1), Errand::Compare)), "the dialling side initiates");
    peers.done(at(0), &id(1), Outcome::Done);
    assert_eq!(peers.next(at(0)), None);
    peers
}

#[test]
fn news_go_once_to_everybody_but_whoever_told_it() {
    let mut peers = settled();
    peers.tell(at(1), &notice(1), Some(id(2)));
    // Node 3 sends the notice before this node forwards it.
    peers.knows(&id(3), &notice(1));
    assert_eq!(peers.next(at(1)), Some((id(1), Errand::Tell(vec![notice(1)]))));
    peers.tell(at(1), &notice(2), Some(id(2)));
    assert_eq!(peers.next(at(1)), Some((id(3), Errand::Tell(vec![notice(2)]))));
    assert_eq!(peers.next(at(1)), None, "one exchange at a time per peer");
    peers.done(at(1), &id(1), Outcome::Done);
    assert_eq!(peers.next(at(1)), Some((id(1), Errand::Tell(vec![notice(2)]))));
}

#[test]
fn what_fails_or_is_too_much_ends_in_a_comparison() {
    let mut peers = settled();
    peers.tell(at(1), &notice(1), None);
    while let Some((id, _)) = peers.next(at(1)) {
        peers.done(at(1), &id, Outcome::Failed);
    }
    assert_eq!((peers.next(at(5)), peers.deadline()), (None, Some(at(6))));
    (0..2 * NEWS_MAX as u64).for_each(|n| {
        peers.tell(at(5), &notice(n), None);
    });
    for n in 1..=3 {
        assert_eq!(peers.next(at(5)), Some((id(n), Errand::Compare)));
    }
}

#[test]
fn news_are_left_aside_until_it_is_known_what_was_before() {
    let mut peers = settled();
    assert!(!peers.postpones(at(1), &id(1)));
    peers.compare_with_all(at(1), true);
    let comparisons = |peers: &mut Peers| std::iter::from_fn(|| peers.next(at(1))).count();
    assert_eq!(comparisons(&mut peers), 3);
    assert!(peers.postpones(at(1), &id(2)), "the first synchronization is in progress");
    (1..=3).for_each(|n| peers.done(at(1), &id(n), Outcome::Done));
    assert!(!peers.postpones(at(1), &id(1)) && !peers.postpones(at(1), &id(9)));
    assert_eq!(comparisons(&mut peers), 1, "only with the peer whose push was deferred");
    peers.done(at(1), &id(2), Outcome::Failed);
    assert!(peers.postpones(at(6), &id(2)));
    assert_eq!(peers.next(at(6)), Some((id(2), Errand::Compare)));
    peers.done(at(6), &id(2), Outcome::Done);
    assert!(!peers.postpones(at(6), &id(2)));
}

#[test]
fn a_node_without_an_authority_is_left_alone_until_it_asks() {
    let mut peers = settled();
    peers.compare_with_all(at(1), false);
    assert_eq!(peers.next(at(1)), Some((id(1), Errand::Compare)));
    peers.done(at(1), &id(1), Outcome::Deaf);
    peers.tell(at(1), &notice(1), Some(id(2)));
    peers.compare_with_all(at(1), false);
    let mut asked: Vec<NodeId> = std::iter::from_fn(|| peers.next(at(1))).map(|(id, _)| id).collect();
    assert_eq!(asked, [id(2), id(3)]);
    assert!(peers.serve(at(2), &id(1)));
    peers.tell(at(2), &notice(2), None);
    asked = std::iter::from_fn(|| peers.next(at(2))).map(|(id, _)| id).collect();
    assert_eq!(asked, [id(1)]);
}

#[test]
fn one_peer_cannot_make_this_node_check_for_ever() {
    let mut peers = settled();
    assert!(peers.serve(at(100), &id(1)) && peers.serve(at(100), &id(1)));
    assert!(!peers.serve(at(100), &id(1)), "two at a time");
    peers.served(&id(1));
    let checked = (0..10_000).take_while(|_| peers.fault(&id(1))).count();
    assert!(checked < FAULTS_MAX as usize, "{checked}");
    assert!(!peers.serve(at(101), &id(1)) && peers.serve(at(101), &id(2)));
    assert!(peers.serve(at(160), &id(1)), "a minute later");
    assert!(!peers.serve(at(160), &id(9)), "the peer is not connected");
}

#[test]
fn what_a_failed_task_had_begun_is_done_again() {
    let mut peers = settled();
    peers.tell(at(1), &notice(1), None);
    while peers.next(at(1)).is_some() {}
    peers.begin_again(at(2));
    for n in 1..=3 {
        assert_eq!(peers.next(at(2)), Some((id(n), Errand::Compare)));
    }
}
