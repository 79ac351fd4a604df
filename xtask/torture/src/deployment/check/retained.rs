//! Checks that each retained topic ends with one value on both sides of its scope, which is the last one published.

use std::time::Duration;

use super::delivery::is_will_stored;
use super::timeline::{RECONNECT_TIME, TRANSFER_TIME};
use super::{Findings, Violation};
use crate::deployment::history::{
    CLOUD, Condition, Disturbance, Ending, History, HostIndex, Message, MessageIndex, SERVER, SiteIndex,
    Topic,
};

pub(super) fn check(findings: &mut Findings<'_>) {
    let history = findings.history;
    for place in history.places.iter().filter(|it| it.site != CLOUD && it.number == 0) {
        // A retired site has no values.
        if history.retained.keys().any(|host| history.places[*host].site == place.site) {
            Topic::RETAINED.into_iter().for_each(|topic| check_topic(findings, place.site, topic));
        }
    }
}

fn check_topic(findings: &mut Findings<'_>, site: SiteIndex, topic: Topic) {
    let history = findings.history;
    let mut allowed = possible_values(history, site, topic);
    for (host, values) in &history.retained {
        let viewer = history.places[*host];
        let value = values.get(&topic.name(site, viewer.site)).copied();
        let text = format!("{viewer} has {value:?} for {}", topic.name(site, CLOUD));
        if viewer.site == CLOUD && topic == Topic::Scene {
            value.into_iter().for_each(|_| findings.add(Violation::Leak, text.clone()));
        } else if viewer.site == CLOUD || viewer.site == site {
            findings.report.count("retained values", 1);
            match allowed.contains(&value) {
                true => allowed = vec![value],
                false => findings.add(Violation::Retained, format!("{text} instead of {allowed:?}")),
            }
        }
    }
}

/// Returns the last value that was safely stored, and all later ones.
fn possible_values(history: &History, site: SiteIndex, topic: Topic) -> Vec<Option<MessageIndex>> {
    let mut values = vec![None];
    let mut will = None;
    for (index, message) in
        history.messages.iter().enumerate().filter(|(_, it)| it.site == site && it.topic == topic)
    {
        if message.is_will {
            values.extend(will.take().map(Some));
            let ending = history.connection_of(message).ending;
            let may_be_published = |ending| ending != Ending::Orderly || is_will_stored(history, message);
            will = ending.is_some_and(may_be_published).then_some(index);
            continue;
        }
        if is_safe(history, message) {
            values.retain(|it| it.is_some_and(|it| may_stay(history, &history.messages[it], message)));
        }
        values.push((!message.clears).then_some(index));
    }
    values.extend(will.map(Some));
    values
}

/// Returns whether a site's other board may have published a `will` after a `status`, and lost its data before it could hear of that
/// (docs/reference/failures.md#wills).
fn may_stay(history: &History, will: &Message, status: &Message) -> bool {
    let origin = history.origin(will);
    let Some(partner) = history.partner(origin).filter(|_| will.is_will) else { return false };
    let ended = history.connection_of(will).period.end;
    history.during(partner, status.sent[0]..Duration::MAX).any(|it| {
        it.condition.loses_disk()
            && it.period.start > status.sent[0]
            && history.stay_apart(origin, ended.min(status.sent[0])..it.period.start)
    })
}

/// Returns whether a value was acknowledged, and a disk has had it ever since
/// (docs/reference/backup.md#restoring).
fn is_safe(history: &History, message: &Message) -> bool {
    let Some(acknowledged) = message.acknowledged else { return false };
    let origin = history.origin(message);
    let lost_at = |host, stored| {
        let loss = history.during(host, acknowledged..Duration::MAX).find(|it| match it.condition {
            Condition::Restored(backup) => backup <= stored,
            condition => condition == Condition::Destroyed,
        });
        loss.map(|it| it.period.start)
    };
    let Some(lost) = lost_at(origin, acknowledged) else { return true };
    let is_on_server = message.topic.is_exported() && !was_retired_first(history, origin, acknowledged);
    let has_copy =
        |host: &usize| history.places[*host].site == message.site || (*host == SERVER && is_on_server);
    (0..history.places.len()).filter(has_copy).any(|host| {
        let synced = history.synced_at(origin, host, acknowledged);
        synced < lost && lost_at(host, synced).is_none()
    })
}

/// Returns whether a board that was destroyed after `since` was retired before a replacement had its values
/// (docs/reference/scopes.md#retained-values).
fn was_retired_first(history: &History, host: HostIndex, since: Duration) -> bool {
    history.disturbances.iter().enumerate().any(|(index, it)| {
        it.host == host
            && it.condition == Condition::Destroyed
            && it.period.start >= since
            && history.retirements.get(&index).is_none_or(|retired| *retired < fetched_at(history, it))
    })
}

/// Returns the time by which the replacement of a `destroyed` board has the server's values.
fn fetched_at(history: &History, destroyed: &Disturbance) -> Duration {
    let Disturbance { host, period, .. } = destroyed;
    let reconnected = history.transferred(SERVER, *host, period.end);
    let around = period.end.saturating_sub(RECONNECT_TIME)..reconnected;
    let mut faults = history.during(SERVER, around.clone()).chain(history.during(*host, around));
    // A board that has just enrolled is connected, unless another fault intervenes.
    match faults.all(|it| std::ptr::eq(it, destroyed) || it.condition == Condition::Enrolling) {
        true => period.end.saturating_add(TRANSFER_TIME),
        false => reconnected,
    }
}
