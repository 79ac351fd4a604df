//! Checks that a gateway serves its own clients promptly, whatever the state of the uplinks and the other sites.

use std::ops::Range;
use std::time::Duration;

use super::{Findings, Violation};
use crate::deployment::history::{
    CLOUD, ClientRecord, Condition, Ending, History, HostIndex, MessageIndex, Role, Topic,
};

/// Longest time from a PUBLISH to its delivery in the same site. It is less than one trip over a slow uplink.
const DELIVERY_TIME_MAX: Duration = Duration::from_millis(250);

/// Time after which a gateway checks that a client's announcement has replaced its will.
const WILL_CHECK_DELAY: Range<Duration> = Duration::from_secs(55)..Duration::from_secs(70);

/// Longest time until an acknowledgement. It is less than a round trip over a slow uplink.
const RESPONSE_TIME_MAX: Duration = Duration::from_millis(550);

pub(super) fn check(findings: &mut Findings<'_>) {
    let history = findings.history;
    for client in history.clients.iter().filter(|it| it.role.uses_mqtt()) {
        check_connections(findings, client);
    }
    for index in (0..history.messages.len()).filter(|it| !history.messages[*it].is_will) {
        check_message(findings, index);
    }
}

fn check_connections(findings: &mut Findings<'_>, client: &ClientRecord) {
    let history = findings.history;
    let name = findings.name(client);
    let mut created = None;
    for connection in &client.connections {
        let Range { start, end } = connection.period;
        let deadline = start + RESPONSE_TIME_MAX;
        if connection.ready.unwrap_or(end) > deadline && must_be_prompt(history, client.host, start..deadline)
        {
            findings.add(
                Violation::Delay,
                format!("{name} connected at {start:.2?}, and was served at {:.2?}", connection.ready),
            );
        }
        if connection.ending == Some(Ending::Closed) && is_working(history, client.host, end..end) {
            match is_told_of_gap(history, client, end) {
                true => {
                    findings.excuse(
                        "a subscriber that has missed a message (docs/reference/mqtt.md#queues-and-losses)",
                    );
                }
                false if has_misdated_will(history, client, start..end) => {
                    findings
                        .excuse("a will that a wrong clock has kept as the retained value (docs/reference/failures.md#wills)");
                }
                false => findings.add(Violation::Refusal, format!("{name} was disconnected at {end:.2?}")),
            }
        }
        let Some(ready) = connection.ready.filter(|_| !connection.has_session) else { continue };
        if let Some(created) = created.replace(ready) {
            let stored = history.transferred(client.host, client.host, created) + RESPONSE_TIME_MAX;
            let may_be_lost = history.during(client.host, created..start).any(|it| match it.condition {
                Condition::Destroyed => true,
                Condition::Restored(backup) => backup <= stored,
                condition => condition.is_down() && it.period.start <= stored,
            });
            if !may_be_lost {
                findings.add(Violation::Refusal, format!("{name} had no session at {start:.2?}"));
            }
        }
    }
}

/// Returns whether a client with a will has connected while the two gateways of its site were meeting again, and was
/// disconnected a minute later. One of them must have had a wrong clock at some time while they were apart.
fn has_misdated_will(history: &History, client: &ClientRecord, connection: Range<Duration>) -> bool {
    let Range { start, end } = connection;
    let mut hosts = [client.host].into_iter().chain(history.partner(client.host));
    let was_wrong_while_apart = |host| {
        let wrong =
            history.during(host, Duration::ZERO..start).filter(|it| it.condition == Condition::WrongClock);
        wrong.map(|it| it.period.end.min(start)).any(|until| history.stay_apart(client.host, until..start))
    };
    client.role == Role::Sensor
        && WILL_CHECK_DELAY.contains(&end.saturating_sub(start))
        && hosts.any(was_wrong_while_apart)
}

/// Returns whether a subscriber's gateway has reported a gap that a restore explains.
fn is_told_of_gap(history: &History, client: &ClientRecord, at: Duration) -> bool {
    let mut losses = history.losses.iter().chain(&history.former_losses);
    matches!(client.role, Role::Hub | Role::Valve | Role::Backend)
        && (history.had(client.host, Duration::ZERO..at, |it| matches!(it, Condition::Restored(_)))
            || has_publisher_advanced(history, client.host, at))
        && losses.any(|it| it.reporter == client.host && it.name == "gateway-sessions")
}

/// Returns whether a node was returning to `host` at a time, restored from a later backup than in an earlier restore.
fn has_publisher_advanced(history: &History, host: HostIndex, at: Duration) -> bool {
    history.disturbances.iter().any(|second| {
        let Condition::Restored(later) = second.condition else { return false };
        let is_earlier = |it| matches!(it, Condition::Restored(backup) if backup < later);
        (second.period.end..history.transferred(second.host, host, second.period.end)).contains(&at)
            && history.had(second.host, later..second.period.start, is_earlier)
    })
}

fn check_message(findings: &mut Findings<'_>, index: MessageIndex) {
    let history = findings.history;
    let message = &history.messages[index];
    let publisher = &history.clients[message.publisher];
    if message.topic == Topic::Forged {
        if message.acknowledged.is_some() {
            findings.blame(Violation::Leak, publisher, "could publish", index);
        }
        return;
    }
    if message.refused.is_some_and(|at| is_working(history, publisher.host, message.sent[0]..at)) {
        findings.blame(Violation::Refusal, publisher, "could not publish", index);
    }
    let sent = message.sent[0];
    let deadline = sent + RESPONSE_TIME_MAX;
    if history.connection_of(message).period.end <= deadline
        || !must_be_prompt(history, publisher.host, sent..deadline)
    {
        return;
    }
    findings.report.count("prompt acknowledgements due", 1);
    if message.acknowledged.is_none_or(|at| at > deadline) {
        findings.blame(Violation::Delay, publisher, "waited for the acknowledgement of", index);
    }
    let is_listening = |client: &&ClientRecord| {
        let is_subscribed = |ready| history.transferred(client.host, publisher.host, ready) < sent;
        client.role == Role::Hub
            && history.wants(client, message)
            && client
                .connections
                .iter()
                .any(|it| it.ready.is_some_and(is_subscribed) && deadline < it.period.end)
    };
    if let Some(hub) = history.clients.iter().find(is_listening).filter(|_| !message.clears) {
        findings.report.count("prompt deliveries due", 1);
        let delivered = hub.deliveries.iter().find(|it| it.message == index).map(|it| it.at);
        if delivered.is_none_or(|at| at > sent + DELIVERY_TIME_MAX) {
            findings.blame(Violation::Delay, hub, &format!("got at {delivered:.2?}"), index);
        }
    }
}

fn must_be_prompt(history: &History, host: HostIndex, period: Range<Duration>) -> bool {
    history.places[host].site != CLOUD && is_working(history, host, period)
}

/// Returns whether a gateway was running with room on its disk, and in contact with the site's other gateway if there is one.
fn is_working(history: &History, host: HostIndex, period: Range<Duration>) -> bool {
    let is_own_fault =
        |it: Condition| it.is_down() || matches!(it, Condition::FullDisk | Condition::Enrolling);
    !history.had(host, period.clone(), is_own_fault) && !history.is_apart_from_partner(host, period.start)
}
