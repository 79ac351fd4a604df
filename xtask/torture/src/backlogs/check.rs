//! Compares the messages that each destination lacks with the losses that were counted for it.
//!
//! A counter covers a loss only where a limit or a destroyed disk can have caused one, so that a counter that is too
//! high cannot hide a bug.

use std::collections::{BTreeMap, BTreeSet};

use super::accounts::{Account, Accounts, DESTINATIONS, Destination, Kind, Limit, Outcome, Sent};
use crate::report::{ALLOWED, Report};

/// Maximum number of message numbers in a problem.
const NUMBERS_SHOWN: usize = 40;

pub(super) fn all(accounts: &Accounts) -> Report {
    let mut report = Report::default();
    report.problems.clone_from(&accounts.failures);
    check_publishers(&accounts.sent, &mut report);
    for destination in DESTINATIONS {
        let account = &accounts.destinations[destination.name];
        let mut problems = check_losses(accounts, destination, account, &mut report);
        if destination.is_fixed {
            problems.extend(check_order(&accounts.sent, &account.received));
        }
        report.problems.extend(problems.iter().map(|problem| format!("{} {problem}", destination.name)));
    }
    if accounts.limit == Limit::Outbox {
        report.count("messages dropped for gateways", accounts.gateway_losses as usize);
    } else if accounts.gateway_losses > 0 {
        report.problems.push(format!("gateways missed {} messages below the limit", accounts.gateway_losses));
    }
    report
}

fn check_publishers(sent: &[Sent], report: &mut Report) {
    for (number, message) in sent.iter().enumerate() {
        let is_refused = matches!(message.outcome, Outcome::Refused(_));
        report.count("messages acknowledged", usize::from(message.outcome == Outcome::Acknowledged));
        report.count("messages refused by full backlogs", usize::from(is_refused));
        if let Outcome::Refused(cause) = &message.outcome
            && !message.may_be_refused
        {
            report.problems.push(format!("#{number} of {:?} was refused: {cause}", message.publisher));
        }
    }
}

fn check_losses(
    accounts: &Accounts,
    destination: Destination,
    account: &Account,
    report: &mut Report,
) -> Vec<String> {
    let Account { gaps, losses, destroyed, .. } = *account;
    let received: BTreeSet<usize> = account.received.iter().copied().collect();
    let absent = |outcome: Outcome| -> Vec<usize> {
        let is_owed =
            |sent: &Sent| sent.outcome == outcome && (sent.is_strict || !destination.kind.refuses());
        (0..accounts.sent.len()).filter(|it| is_owed(&accounts.sent[*it]) && !received.contains(it)).collect()
    };
    let missing = absent(Outcome::Acknowledged);
    let lost = missing.len() as u64;
    let mut problems = Vec::new();

    let may_drop = match destination.kind {
        Kind::Session => accounts.limit == Limit::SessionQuota,
        Kind::Dropping => true,
        Kind::Refusing | Kind::Capture => false,
    };
    if !may_drop && gaps + losses > 0 {
        problems.push(format!("must drop nothing, but has gaps of {gaps} and {losses} losses"));
    }
    let dropped = if destination.kind == Kind::Session { losses + accounts.gateway_losses } else { gaps };
    if lost > dropped + destroyed {
        problems.push(format!(
            "lacks {lost} messages, but only {dropped} were dropped and {destroyed} destroyed: {:?}",
            &missing[..missing.len().min(NUMBERS_SHOWN)]
        ));
    }
    if let Some(number) = missing.iter().find(|number| accounts.sent[**number].is_final) {
        problems.push(format!("lacks #{number}, which was sent after the backlogs had drained"));
    }
    if destination.is_fixed && gaps > lost + absent(Outcome::Unknown).len() as u64 {
        problems.push(format!("has gaps of {gaps}, but lacks only {lost} messages"));
    }
    if destination.is_fixed && gaps != losses {
        problems.push(format!("has gaps of {gaps}, but its node reports {losses} losses"));
    }

    report.count("messages delivered", received.len());
    if may_drop {
        let what = if destination.kind == Kind::Session { "sessions" } else { "named subscriptions" };
        report.count(&format!("messages dropped by {what}"), lost.min(dropped) as usize);
    }
    report.count(&format!("{ALLOWED} destroyed disks: losses"), lost.saturating_sub(dropped) as usize);
    report.count(
        &format!("{ALLOWED} overcounting: counted but delivered"),
        (dropped + destroyed).saturating_sub(lost) as usize,
    );
    problems
}

/// Checks that each publisher's messages have arrived once and in order.
fn check_order(sent: &[Sent], received: &[usize]) -> Option<String> {
    let mut latest = BTreeMap::new();
    received.iter().find_map(|&number| {
        let previous =
            latest.insert(sent[number].publisher, number).filter(|previous| *previous >= number)?;
        Some(format!("got #{number} after #{previous}"))
    })
}
