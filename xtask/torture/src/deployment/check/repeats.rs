//! Checks that a message is repeated only together with those that have followed it.

use super::{Findings, Violation};
use crate::deployment::history::{ClientRecord, Condition, Delivery, History, MessageIndex};

/// Checks the client's delivery number `at`, which repeats an earlier one. With `is_per_topic`, only its own topic has to follow.
pub(super) fn check(findings: &mut Findings<'_>, client: &ClientRecord, at: usize, is_per_topic: bool) {
    let history = findings.history;
    let (earlier, later) = client.deliveries.split_at(at);
    let repetition = &later[0];
    let Some(first) = earlier.iter().position(|it| it.message == repetition.message && !it.is_replay) else {
        return;
    };
    let message = &history.messages[repetition.message];
    // A will has no place in its client's order.
    if message.is_will {
        return;
    }
    findings.report.count("repetitions", 1);
    let is_due = |delivery: &&Delivery| {
        let follower = &history.messages[delivery.message];
        !delivery.is_replay
            && !follower.is_will
            && !follower.topic.expires()
            && follower.acknowledged.is_some()
            && follower.publisher == message.publisher
            && (!is_per_topic || follower.topic == message.topic)
            && delivery.message > repetition.message
    };
    let is_repeated = |index: MessageIndex| later.iter().any(|it| it.message == index);
    let Some(missing) = earlier[first..].iter().filter(is_due).find(|it| !is_repeated(it.message)) else {
        return;
    };
    match excuse(history, client, &earlier[first], repetition) {
        Some(limit) => findings.excuse(limit),
        None => {
            let what = format!("got again at {:.2?}, but without #{},", repetition.at, missing.message);
            findings.blame(Violation::Stale, client, &what, repetition.message);
        }
    }
}

fn excuse(
    history: &History,
    client: &ClientRecord,
    first: &Delivery,
    repetition: &Delivery,
) -> Option<&'static str> {
    let origin = history.origin(&history.messages[first.message]);
    let done = history.delivered(origin, client, repetition.at);
    if [origin, client.host].iter().any(|host| history.had(*host, first.at..done, Condition::loses_disk)) {
        return Some("a repetition from a lost disk (docs/reference/failures.md#duplicates)");
    }
    let mut stops = history.during(client.host, first.at..repetition.at).filter(|it| it.condition.is_down());
    stops
        .any(|stop| {
            history.had(stop.host, stop.period.start..stop.period.start, |it| it == Condition::FullDisk)
        })
        .then_some("a gateway that stopped on a full disk (docs/reference/failures.md#full-disks)")
}
