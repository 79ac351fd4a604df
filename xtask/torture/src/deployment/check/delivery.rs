//! Checks one consumer for leaked, lost, duplicated and reordered messages.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use super::{Findings, Violation, repeats};
use crate::deployment::history::{
    ClientRecord, Condition, Delivery, Ending, History, HostIndex, LIFETIME, Message, MessageIndex,
    ReportedLoss, Role, Topic,
};

/// Time in which a client's packet takes effect, and a durable subscription's acknowledgement reaches the disk.
const PROCESSING_TIME: Duration = Duration::from_millis(1_500);

/// Time for which a gateway may keep a delivered message on its disk.
const SESSION_REPEAT_PERIOD: Duration = Duration::from_secs(35);

/// Time in which an outbox writes the positions of the messages that were acknowledged promptly.
const OUTBOX_SYNC_PERIOD: Duration = Duration::from_secs(35);

enum Absence {
    Excused(&'static str),
    /// Allowed only if `health` reports it.
    Counted(&'static str),
    Lost,
}

/// The excuse for a repetition that restores a topic's newest value, and so is not followed by the messages on other topics.
const STATUS_AFTER_WILL: &str =
    "a status that an older will has followed (docs/reference/failures.md#retained-values-after-an-outage)";

pub(super) fn check(findings: &mut Findings<'_>, client: &ClientRecord) {
    let history = findings.history;
    let mut received = BTreeMap::new();
    let mut newest = BTreeMap::new();
    for (at, delivery) in client.deliveries.iter().enumerate() {
        let index = delivery.message;
        let message = &history.messages[index];
        let topic = message.topic.name(message.site, history.places[client.host].site);
        if !history.wants(client, message) || delivery.topic != topic {
            findings.blame(Violation::Leak, client, &format!("got on {}", delivery.topic), index);
        } else if delivery.is_replay {
            continue;
        } else if let Some(previous) = received.insert(index, delivery.at) {
            match repetition_excuse(history, client, delivery, previous) {
                Some(limit) => {
                    findings.excuse(limit);
                    repeats::check(findings, client, at, limit == STATUS_AFTER_WILL);
                }
                None => {
                    let what = format!("got at {previous:.2?} and {:.2?}", delivery.at);
                    findings.blame(Violation::Duplicate, client, &what, index);
                }
            }
        } else if message.acknowledged.is_some() {
            check_order(findings, client, delivery, newest.entry(message.publisher).or_insert(index));
        } else if message.is_will {
            check_will(findings, client, delivery);
        }
    }
    check_losses(findings, client);
}

fn check_losses(findings: &mut Findings<'_>, client: &ClientRecord) {
    let history = findings.history;
    let mut counted = Vec::new();
    for (index, message) in history.messages.iter().enumerate() {
        let is_due = history.wants(client, message) && !message.clears;
        let Some(acknowledged) = message.acknowledged.filter(|_| is_due) else { continue };
        findings.report.count("deliveries due", 1);
        // A retained value stands in for the queued message.
        if client.deliveries.iter().any(|it| it.message == index) {
            continue;
        }
        match absence(history, client, message, acknowledged) {
            Absence::Excused(limit) => findings.excuse(limit),
            Absence::Counted(limit) => {
                findings.excuse(limit);
                counted.push(index);
            }
            Absence::Lost => findings.blame(Violation::Lost, client, "never got", index),
        }
    }
    let is_its_own = |loss: &ReportedLoss| {
        let is_for_gateway = client.role.uses_mqtt() && loss.name == "gateway-sessions";
        loss.owner == client.host && (is_for_gateway || loss.name.contains(client.role.name()))
    };
    let reported = reported(history, |loss| loss.reporter == client.host && is_its_own(loss));
    if counted.len() > reported {
        let what = format!("has {reported} reported losses, but lacks {counted:?}, such as");
        findings.blame(Violation::Unreported, client, &what, counted[0]);
    }
}

fn reported(history: &History, is_meant: impl Fn(&ReportedLoss) -> bool) -> usize {
    history.losses.iter().chain(&history.former_losses).filter(|it| is_meant(it)).map(|it| it.messages).sum()
}

fn absence(history: &History, client: &ClientRecord, message: &Message, acknowledged: Duration) -> Absence {
    let origin = history.origin(message);
    let published = history.earliest(message);
    let arrived = history.transferred(origin, client.host, acknowledged);
    let delivered = history.delivered(origin, client, acknowledged);
    if !is_subscription_known(history, client, message) {
        return Absence::Excused(
            "a subscription that the publisher could not know (docs/reference/delivery.md#limits)",
        );
    }
    if message.topic.expires()
        && client.role.uses_mqtt()
        && delivered > published + LIFETIME - PROCESSING_TIME
    {
        return Absence::Excused("the message's expiry (docs/reference/mqtt.md#expiry)");
    }
    if message.topic.expires()
        && client.role.uses_mqtt()
        && history.is_age_unknown(client, message, delivered)
    {
        return Absence::Excused(
            "a clock that changed while a message waited (docs/reference/failures.md#wrong-clocks)",
        );
    }
    if message.is_will {
        let period = published..published + PROCESSING_TIME;
        let is_listed = reported(history, |loss| loss.reporter == origin && loss.name == "wills") > 0;
        if history.had(origin, period, |it| it.is_down() || (it == Condition::FullDisk && is_listed)) {
            return Absence::Excused(
                "a client that returned before its will was stored (docs/reference/failures.md#wills)",
            );
        }
    }
    let is_undone = |condition| match condition {
        Condition::Restored(backup) => backup <= acknowledged,
        _ => condition == Condition::Destroyed,
    };
    if history
        .during(origin, acknowledged..arrived)
        .any(|it| it.period.start >= published && is_undone(it.condition))
    {
        return Absence::Excused("a lost outbox (docs/reference/delivery.md#limits)");
    }
    // A capture's entries stay on the server's disk.
    let safe = if client.role == Role::Capture { Duration::MAX } else { delivered };
    let mut absence = Absence::Lost;
    for loss in history.during(client.host, published..safe) {
        match loss.condition {
            Condition::Destroyed => {
                return Absence::Excused(
                    "a destroyed destination (docs/reference/delivery.md#loss-by-subscriber-and-failure)",
                );
            }
            Condition::Restored(backup) if backup <= arrived && published <= loss.period.start => {
                let compared = history.transferred(origin, client.host, loss.period.end);
                if has_forgotten(history, origin, backup..compared, arrived) {
                    return Absence::Excused(
                        "a restore that no publisher could count (docs/reference/failures.md#restored-nodes)",
                    );
                }
                absence = Absence::Counted(
                    "a restored destination, and counted (docs/reference/backup.md#restoring)",
                );
            }
            _ => {}
        }
    }
    absence
}

/// Returns whether a publisher may have forgotten, within `period`, a message that had `arrived` at its destination. A crash
/// loses only the positions that the outbox has yet to write.
fn has_forgotten(
    history: &History,
    publisher: HostIndex,
    period: Range<Duration>,
    arrived: Duration,
) -> bool {
    history.during(publisher, period).any(|it| match it.condition {
        Condition::Stopped => false,
        Condition::Crashed => {
            it.period.start <= arrived.saturating_add(OUTBOX_SYNC_PERIOD)
                || history.had(publisher, arrived..it.period.start, |it| it == Condition::FullDisk)
        }
        condition => condition.is_down(),
    })
}

/// The server's consumers are older than all sites, so even a new board has to serve them.
fn is_subscription_known(history: &History, client: &ClientRecord, message: &Message) -> bool {
    if !matches!(client.role, Role::Hub | Role::Valve) {
        return true;
    }
    let published = history.earliest(message);
    let earlier =
        &client.connections[..client.connections.partition_point(|it| it.period.start <= published)];
    let session =
        &earlier[earlier.iter().rposition(|it| !it.has_session && it.ready.is_some()).unwrap_or(0)..];
    let Some(subscribed) = session.iter().find_map(|it| it.ready) else { return false };
    let origin = history.origin(message);
    let known = history.transferred(client.host, origin, subscribed);
    let is_forgotten = history.during(origin, subscribed..published).any(|it| {
        matches!(it.condition, Condition::Restored(backup) if backup <= known)
            && published <= history.transferred(client.host, origin, it.period.end)
    });
    known < published
        && !is_forgotten
        && !history.had(client.host, subscribed..published, |it| it == Condition::Destroyed)
}

fn repetition_excuse(
    history: &History,
    client: &ClientRecord,
    delivery: &Delivery,
    previous: Duration,
) -> Option<&'static str> {
    let message = &history.messages[delivery.message];
    let origin = history.origin(message);
    let sending = message.sent[0]..*message.sent.last()?;
    let was_forgotten = history.had(origin, sending, |it| it.loses_disk() || it == Condition::FullDisk);
    if message.sent.len() > 1 && (message.qos == 1 || was_forgotten) {
        return Some("a publisher that resent a message (docs/reference/failures.md#duplicates)");
    }
    let is_exactly_once = client.role.uses_mqtt() && message.qos.min(client.qos) == 2;
    let was_interrupted =
        client.connections.iter().any(|it| (previous..previous + PROCESSING_TIME).contains(&it.period.end));
    if was_interrupted && !is_exactly_once {
        return Some("a consumer that left before acknowledging (docs/reference/failures.md#duplicates)");
    }
    let is_repeated = history.during(client.host, previous..delivery.at).any(|it| match it.condition {
        Condition::Restored(backup) => backup <= previous + SESSION_REPEAT_PERIOD,
        Condition::Stopped | Condition::Crashed
            if history.had(it.host, previous..it.period.start, |it| it == Condition::FullDisk) =>
        {
            true
        }
        Condition::Crashed | Condition::Destroyed => {
            client.role.uses_mqtt() && !is_exactly_once && it.period.start <= previous + SESSION_REPEAT_PERIOD
        }
        _ => false,
    });
    let has_outdated_replica = history.during(client.host, previous..delivery.at).any(|it| {
        it.condition == Condition::Destroyed && history.stay_apart(client.host, previous..it.period.start)
    });
    if has_outdated_replica && client.role.uses_mqtt() {
        return Some(
            "a replica that was out of reach until the disk was lost (docs/reference/failures.md#lost-disks)",
        );
    }
    if client.role.uses_mqtt()
        && Topic::RETAINED.contains(&message.topic)
        && is_fetched_anew(history, client, delivery)
    {
        return Some(
            "a value that a new disk has fetched (docs/reference/failures.md#retained-values-after-an-outage)",
        );
    }
    if Topic::RETAINED.contains(&message.topic) && has_lookup_missed(history, client, delivery, previous) {
        return Some(
            "a value that a later subscription did not find (docs/reference/failures.md#retained-values-after-an-outage)",
        );
    }
    let is_older_will = |it: &Delivery| {
        let will = &history.messages[it.message];
        will.is_will
            && it.topic == delivery.topic
            && will.sent[0] < message.sent[0]
            && is_will_stored(history, will)
    };
    let mut between = client.deliveries.iter().filter(|it| (previous..delivery.at).contains(&it.at));
    if client.role.uses_mqtt() && history.partner(origin).is_some() && between.any(is_older_will) {
        return Some(STATUS_AFTER_WILL);
    }
    if is_repeated {
        return Some("a gateway that lost its acknowledgements (docs/reference/failures.md#duplicates)");
    }
    (message.is_will && is_will_stored(history, message))
        .then_some("a stored will (docs/reference/failures.md#wills)")
}

/// Returns whether a delivery can be the one that a new disk causes. The queue may deliver the message once more.
fn is_fetched_anew(history: &History, client: &ClientRecord, delivery: &Delivery) -> bool {
    let sent = history.messages[delivery.message].sent[0];
    let new_disks = history.during(client.host, sent..delivery.at).filter(|it| it.condition.loses_disk());
    new_disks.map(|it| it.period.start).max().is_some_and(|since| {
        let earlier = client.deliveries.iter().take_while(|it| !std::ptr::eq(*it, delivery));
        earlier.filter(|it| it.message == delivery.message && !it.is_replay && it.at >= since).count() <= 1
    })
}

/// Returns whether a client has subscribed after getting a message at `previous`, but before the store had its value.
fn has_lookup_missed(
    history: &History,
    client: &ClientRecord,
    delivery: &Delivery,
    previous: Duration,
) -> bool {
    let stored =
        history.synced_at(history.origin(&history.messages[delivery.message]), client.host, previous);
    let connection = client.connections.iter().rfind(|it| it.period.start <= delivery.at);
    let connection = connection.filter(|it| it.period.start <= stored);
    connection.filter(|it| client.role.uses_mqtt() && it.ready >= Some(previous)).is_some_and(|connection| {
        let mut replays =
            client.deliveries.iter().filter(|it| it.is_replay && connection.period.contains(&it.at));
        replays.all(|it| it.message != delivery.message)
    })
}

/// Returns whether a will may have been on the disk from which its gateway started, or at a gateway that was out of reach.
pub(super) fn is_will_stored(history: &History, will: &Message) -> bool {
    let origin = history.origin(will);
    let period = &history.connection_of(will).period;
    if period.end < Duration::MAX && history.is_apart_from_partner(origin, period.end) {
        return true;
    }
    let deleted = history.transferred(origin, origin, period.end).saturating_add(PROCESSING_TIME);
    history.during(origin, period.start..Duration::MAX).any(|it| match it.condition {
        Condition::Restored(backup) => backup <= deleted,
        condition => condition.is_down() && it.period.start <= deleted,
    })
}

fn check_will(findings: &mut Findings<'_>, client: &ClientRecord, delivery: &Delivery) {
    let will = &findings.history.messages[delivery.message];
    if findings.history.connection_of(will).ending != Some(Ending::Closed)
        && !is_will_stored(findings.history, will)
    {
        findings.blame(Violation::Will, client, &format!("got at {:.2?}", delivery.at), delivery.message);
    }
}

/// Returns whether a message that may have expired has come back, and `newest` follows it. That takes a wrong clock, and a crashed
/// gateway's repetitions or a backup that has the message.
fn has_outlived_expiry(
    history: &History,
    client: &ClientRecord,
    delivery: &Delivery,
    newest: MessageIndex,
) -> bool {
    let message = &history.messages[delivery.message];
    let of_newest = || client.deliveries.iter().filter(|it| it.message == newest && !it.is_replay);
    of_newest().next().is_some_and(|first| {
        let since_then = |is_meant: &dyn Fn(Condition) -> bool| history.had(client.host, first.at..delivery.at, is_meant);
        let is_repeated = history.is_age_unknown(client, message, first.at)
            && since_then(&|it| it == Condition::Crashed)
            && of_newest().any(|it| it.at > first.at && it.at >= delivery.at);
        let is_restored = first.at > message.sent[0] + LIFETIME - PROCESSING_TIME
            && history.is_age_unknown(client, message, delivery.at)
            && since_then(&|it| matches!(it, Condition::Restored(backup) if (message.sent[0]..first.at).contains(&backup)));
        message.topic.expires() && (is_repeated || is_restored)
    })
}

/// `newest` is the latest message of the same publisher that the client has received.
fn check_order(
    findings: &mut Findings<'_>,
    client: &ClientRecord,
    delivery: &Delivery,
    newest: &mut MessageIndex,
) {
    let history = findings.history;
    let position = |index: MessageIndex| {
        let message = &history.messages[index];
        (history.earliest(message), message.is_will, index)
    };
    if position(delivery.message) >= position(*newest) {
        *newest = delivery.message;
        return;
    }
    let message = &history.messages[delivery.message];
    let may_have_expired = message.topic.expires()
        && (delivery.at > message.sent[0] + LIFETIME - PROCESSING_TIME
            || history.is_age_unknown(client, message, delivery.at));
    if history.messages[*newest].is_will && message.sent.len() > 1 {
        // The client has resent it on its next connection.
    } else if history.messages[*newest].is_will
        && [message.sent[0], history.connection_of(&history.messages[*newest]).period.end]
            .into_iter()
            .any(|at| at < Duration::MAX && history.is_apart_from_partner(history.origin(message), at))
    {
        findings.excuse(
            "a will from a gateway that could not reach the client's (docs/reference/failures.md#order)",
        );
    } else if may_have_expired && message.sent.last() > history.messages[*newest].sent.first() {
        findings.excuse("a resent message whose first copy had expired (docs/reference/failures.md#order)");
    } else if has_outlived_expiry(history, client, delivery, *newest) {
        findings.excuse(
            "an expired message that a wrong clock has brought back (docs/reference/failures.md#order)",
        );
    } else if !is_subscription_known(history, client, message) {
        findings.excuse("a backlog from before the subscription (docs/reference/failures.md#restored-nodes)");
    } else if was_on_lost_disk(history, client, message, delivery.at) {
        findings
            .excuse("a message from a lost disk that arrived after all (docs/reference/failures.md#order)");
    } else {
        findings.blame(
            Violation::Order,
            client,
            &format!("got at {:.2?}, after #{newest},", delivery.at),
            delivery.message,
        );
    }
}

/// Returns whether a disk was lost before `at` that may have had the only copy of a message on its way to `client`.
fn was_on_lost_disk(history: &History, client: &ClientRecord, message: &Message, at: Duration) -> bool {
    let Some(acknowledged) = message.acknowledged else { return false };
    let origin = history.origin(message);
    let was_lost = |host, until: Duration| {
        let mut disturbances = history.during(host, acknowledged..until.min(at));
        disturbances.any(|it| it.condition.loses_disk() && it.period.start >= history.earliest(message))
    };
    was_lost(origin, history.transferred(origin, client.host, acknowledged))
        || was_lost(client.host, history.delivered(origin, client, acknowledged))
}
