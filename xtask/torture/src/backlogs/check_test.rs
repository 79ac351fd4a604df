//! Accounts with injected bugs, which the checker must detect.

use super::accounts::{Accounts, DESTINATIONS, Limit, Machine, Outcome, Sent};
use super::check;

/// Returns accounts in which every destination has received the messages 0 to 3, of which the last is final.
fn complete(limit: Limit) -> Accounts {
    let mut accounts = Accounts::new(limit);
    accounts.sent.extend((0..4).map(|number| Sent {
        publisher: Machine::Edge,
        is_strict: true,
        may_be_refused: false,
        is_final: number == 3,
        outcome: Outcome::Acknowledged,
    }));
    DESTINATIONS.iter().for_each(|it| accounts.of(it.name).received = vec![0, 1, 2, 3]);
    accounts
}

/// Returns accounts in which `name` lacks the messages 0 and 1, and has `counted` losses.
fn lacking(limit: Limit, name: &'static str, counted: u64) -> Accounts {
    let mut accounts = complete(limit);
    let account = accounts.of(name);
    account.received = vec![2, 3];
    account.gaps = counted;
    account.losses = counted;
    accounts
}

#[track_caller]
fn assert_passes(accounts: &Accounts) {
    assert_eq!(check::all(accounts).problems, [""; 0]);
}

#[track_caller]
fn assert_finds(accounts: &Accounts, expected: &str) {
    let problems = check::all(accounts).problems;
    assert!(problems.len() == 1 && problems[0].contains(expected), "{problems:?}");
}

#[test]
fn an_uncounted_loss_is_found_for_each_destination() {
    assert_passes(&complete(Limit::None));
    for destination in DESTINATIONS {
        let mut accounts = lacking(Limit::SessionQuota, destination.name, 0);
        accounts.of(destination.name).destroyed = 1;
        assert_finds(&accounts, "lacks 2 messages");
        accounts.of(destination.name).destroyed = 2;
        assert_passes(&accounts);
    }
}

#[test]
fn gaps_must_be_exact() {
    assert_finds(&lacking(Limit::None, "dashboard", 1), "lacks 2 messages");
    assert_finds(&lacking(Limit::None, "dashboard", 3), "lacks only 2");
    let mut accounts = lacking(Limit::None, "dashboard", 2);
    assert_passes(&accounts);
    accounts.of("dashboard").losses = 0;
    assert_finds(&accounts, "reports 0 losses");
}

#[test]
fn a_counter_covers_nothing_below_its_limit() {
    assert_passes(&lacking(Limit::SessionQuota, "laptop", 2));
    for name in ["laptop", "billing", "readings"] {
        assert_finds(&lacking(Limit::Outbox, name, 2), "must drop nothing");
    }
    let mut accounts = lacking(Limit::Outbox, "laptop", 0);
    accounts.gateway_losses = 2;
    assert_passes(&accounts);
    accounts.limit = Limit::None;
    assert_finds(&accounts, "below the limit");
}

#[test]
fn a_counter_does_not_cover_a_destination_that_has_stopped() {
    let mut accounts = lacking(Limit::None, "monitor", 2);
    accounts.of("monitor").received = vec![0, 1];
    assert_finds(&accounts, "lacks #3");
}

#[test]
fn only_a_refusing_destination_may_refuse() {
    let mut accounts = complete(Limit::None);
    accounts.sent[0].outcome = Outcome::Refused("full".to_owned());
    assert_finds(&accounts, "was refused");
    accounts.sent[0].may_be_refused = true;
    assert_passes(&accounts);
}

#[test]
fn duplicates_and_reordering_are_found_unless_the_subscription_moves() {
    for received in [vec![0, 1, 1, 2, 3], vec![0, 2, 1, 3]] {
        let mut accounts = complete(Limit::None);
        accounts.of("billing").received.clone_from(&received);
        assert_passes(&accounts);
        accounts.of("archive").received = received;
        assert_finds(&accounts, "got #1 after");
    }
}
