use proptest::prelude::*;

use super::*;

fn id(begun: Begun) -> String {
    match begun {
        Begun::Publish(exchange) => exchange.id(0),
        Begun::Known => panic!("expected a new message"),
    }
}

#[test]
fn a_retransmission_keeps_its_id_across_gateways_and_a_new_message_gets_another() {
    let mut old = Exchanges::new(7);
    let mut new = Exchanges::new(8);
    new.restore([], old.ends());
    let first = id(old.begin(1, false));
    assert_eq!(old.begin(1, true), Begun::Known, "this connection has sent it");
    new.attach();
    assert_eq!(id(new.begin(1, true)), first, "the old gateway failed before replicating");

    new.apply_end(&old.end(1));
    let second = id(old.begin(1, false));
    assert_ne!(second, first);
    assert_eq!(id(new.begin(1, true)), second);
    assert_ne!(id(old.begin(2, false)), second);
    assert_ne!(id(Exchanges::new(9).begin(1, false)), first, "another session of this name");
}

#[test]
fn a_message_is_republished_only_if_it_may_be_a_new_one() {
    let mut exchanges = Exchanges::new(7);
    let Begun::Publish(first) = exchanges.begin(1, false) else { panic!("expected a new message") };
    assert_eq!((exchanges.published(&first), exchanges.published(&first)), (Some(1), None));
    exchanges.attach();
    assert_eq!(exchanges.begin(1, true), Begun::Known);
    exchanges.attach();
    let Begun::Publish(second) = exchanges.begin(1, false) else {
        panic!("a message without the DUP flag must be published")
    };
    assert_eq!(second.id(7), first.id(7), "it is the same");
    assert_ne!(second.id(8), first.id(7), "the client has lost its state");
    assert_eq!(exchanges.published(&second), Some(1));
    assert_eq!(exchanges.seen().collect::<Vec<_>>(), [1]);
    exchanges.end(1);
    let Begun::Publish(third) = exchanges.begin(1, false) else { panic!("expected a new message") };
    assert_eq!(exchanges.published(&second), None, "the identifier has been reused");
    assert_ne!(third.id(7), second.id(7));
}

#[test]
fn a_message_whose_rejection_was_lost_keeps_its_id() {
    let mut exchanges = Exchanges::new(7);
    let first = id(exchanges.begin(1, false));
    for _ in 0..2 {
        exchanges.reject(1);
        exchanges.attach();
        assert_eq!(id(exchanges.begin(1, true)), first);
    }
    exchanges.end(1);
    let second = id(exchanges.begin(1, true));
    assert_ne!(second, first, "the client has released the identifier");
    exchanges.reject(1);
    assert_ne!(id(exchanges.begin(1, false)), second, "the client has seen the rejection");
}

#[test]
fn an_outdated_replica_gives_new_messages_unused_ids() {
    let mut old = Exchanges::new(7);
    let mut new = Exchanges::new(7);
    let unanswered = id(old.begin(2, false));
    new.attach();
    assert!(!new.switch_ids(2, true, 8));
    assert_eq!(id(new.begin(2, true)), unanswered);
    let mut ids = BTreeSet::new();
    for gateway in [&mut old, &mut new] {
        for _ in 0..3 {
            gateway.switch_ids(1, false, 9 + ids.len() as u64);
            assert!(ids.insert(id(gateway.begin(1, false))));
            gateway.end(1);
        }
    }
    new.attach();
    assert_eq!(id(new.begin(2, true)), unanswered);
}

#[test]
fn a_retransmission_at_an_outdated_replica_is_not_taken_for_an_earlier_message() {
    let mut owner = Exchanges::new(7);
    owner.end(1);
    let resent_at = |known: &Ends| {
        let mut replica = Exchanges::new(0);
        replica.restore([], known);
        replica.attach();
        replica.switch_ids(1, true, 9);
        id(replica.begin(1, true))
    };
    let outdated = owner.ends().clone();
    assert!(owner.switch_ids(1, false, 8));
    let original = id(owner.begin(1, false));
    assert_eq!(resent_at(owner.ends()), original);
    assert_ne!(resent_at(&outdated), original);

    let mut after_failover = |content| {
        owner.note_content(1, content);
        let mut replica = Exchanges::new(0);
        replica.restore([], owner.ends());
        replica.forget_reused(false, 3);
        resent_at(replica.ends()) == original
    };
    assert_eq!([5, 6, 5, 7].map(&mut after_failover), [true, true, false, false]);
}

#[test]
fn a_restarted_replica_keeps_only_the_ids_of_a_client_that_counts() {
    for (packets, is_kept) in [(&[1][..], false), (&[1, 1], false), (&[1, 1, 1], false), (&[1, 2], true)] {
        let mut owner = Exchanges::new(7);
        let (last, earlier) = packets.split_last().unwrap();
        earlier.iter().for_each(|packet| _ = owner.end(*packet));
        owner.switch_ids(*last, false, 8);
        let original = id(owner.begin(*last, false));
        let mut replica = Exchanges::new(0);
        replica.restore([], owner.ends());
        replica.forget_reused(true, 9);
        replica.attach();
        replica.switch_ids(*last, true, 10);
        assert_eq!(id(replica.begin(*last, true)) == original, is_kept, "{packets:?}");
    }
}

#[test]
fn the_first_message_counts_when_a_client_repeats_it() {
    let mut exchanges = Exchanges::new(7);
    assert!(!exchanges.note_content(1, 5));
    assert!(!exchanges.note_content(2, 5));
    exchanges.end(1);
    assert!(exchanges.note_content(1, 5));
}

#[test]
fn merging_never_lowers_release_counts() {
    let mut ahead = Exchanges::new(7);
    let mut behind = Exchanges::new(7);
    for packet in [1, 2, 3, 1] {
        ahead.end(packet);
    }
    behind.end(1);
    behind.end(9);
    ahead.restore([5], behind.ends());
    assert_eq!([1, 2, 3, 4, 9].map(|packet| ahead.ends.of(packet)), [2, 1, 1, 0, 1]);
}

proptest! {
    #[test]
    fn runs_match_a_counter_per_identifier(packets in proptest::collection::vec(0..12_u16, 0..200)) {
        let mut ends = Ends::default();
        let mut counts = [0; 13];
        for packet in packets {
            ends.count(packet);
            counts[usize::from(packet)] += 1;
            prop_assert_eq!(std::array::from_fn(|packet| ends.of(packet as u16)), counts);
        }
    }
}

#[test]
fn sequential_identifiers_need_few_runs() {
    for under_way in [0, 1, 3] {
        let mut ends = Ends::default();
        // Exchanges end out of order.
        for packet in (0..3).flat_map(|_| 1..=u16::MAX) {
            ends.count(packet ^ under_way);
            assert!(ends.runs.len() < 12, "{:?}", ends.runs);
        }
        assert_eq!(ends.session, 0);
    }
}

#[test]
fn scattered_identifiers_never_reuse_a_message_id() {
    let mut exchanges = Exchanges::new(7);
    let mut replica = Exchanges::new(7);
    let mut ids = BTreeSet::new();
    for packet in (0..RUNS_MAX as u16).map(|packet| packet * 5).chain(0..20) {
        assert!(ids.insert(id(exchanges.begin(packet, false))));
        replica.apply_end(&exchanges.end(packet));
        assert!(exchanges.ends.runs.len() <= RUNS_MAX);
        assert_eq!(replica.ends, exchanges.ends);
    }
    assert_ne!(exchanges.ends.session, 7);
}
