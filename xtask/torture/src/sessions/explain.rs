//! Formats the timeline of a run, and the events that led to its violations.

use std::collections::BTreeMap;
use std::time::Duration;

use super::check::{Kind, Violation};
use super::history::{Entry, Event, Eviction, History, MESH, MessageId, Outage};

/// Maximum number of violations of each kind to explain.
const SHOWN_PER_KIND: usize = 2;

/// Number of events to show for a violation that concerns no message.
const RECENT_EVENTS: usize = 30;

/// Returns the faults, or all events if `is_verbose`, followed by the first violations.
pub(super) fn run(history: &History, violations: &[Violation], is_verbose: bool) -> String {
    let in_timeline = |entry: &&Entry| is_verbose || entry.client == MESH;
    let mut lines: Vec<String> = history.entries.iter().filter(in_timeline).map(line).collect();
    if is_verbose {
        lines.extend(conditions(history));
    }
    let mut by_kind: BTreeMap<Kind, Vec<&Violation>> = BTreeMap::new();
    for violation in violations {
        by_kind.entry(violation.kind).or_default().push(violation);
    }
    for (kind, mut violations) in by_kind {
        violations.sort_by_key(|violation| violation.at);
        for violation in violations.iter().take(SHOWN_PER_KIND) {
            lines.push(format!(
                "\n{kind:?} (one of {}): {} {}",
                violations.len(),
                violation.client,
                violation.text
            ));
            lines.extend(context(history, violation).into_iter().map(line));
        }
    }
    lines.join("\n")
}

/// Describes the conditions on which excuses depend, and which the events do not show.
fn conditions(history: &History) -> Vec<String> {
    let mut lines = Vec::new();
    for Outage { side, from, until, cause } in &history.outages {
        lines.push(format!("outage {:.3?} {cause:?} at {side:?}", from..=until));
    }
    lines.extend(
        history.full_disks.iter().map(|(gateway, period)| format!("full disk {period:.3?} at g{gateway}")),
    );
    lines.extend(history.lost_backlogs.iter().map(|period| format!("lost backlog {period:.3?}")));
    lines.extend(history.without_replicas.iter().map(|gateway| format!("no replica for g{gateway}")));
    for Eviction { at, gateway, client, message, is_replica } in &history.evictions {
        let role = if *is_replica { "replica" } else { "owner" };
        lines.push(format!("eviction {at:.3?} of {message} for {client} by its {role} g{gateway}"));
    }
    lines
}

/// Returns the events of the violation's messages, between the faults and the connections of their clients.
fn context<'a>(history: &'a History, violation: &Violation) -> Vec<&'a Entry> {
    let is_involved = |entry: &Entry| {
        entry.client == violation.client || violation.messages.iter().any(|it| it.publisher == entry.client)
    };
    let is_relevant = |entry: &&Entry| match message(entry) {
        Some(id) => violation.messages.contains(&id) && is_involved(entry),
        None => entry.at <= violation.at && (entry.client == MESH || is_involved(entry)),
    };
    let mut entries: Vec<&Entry> = history.entries.iter().filter(is_relevant).collect();
    let Some(first) = entries.iter().position(|entry| message(entry).is_some()) else {
        return entries.split_off(entries.len().saturating_sub(RECENT_EVENTS));
    };
    // Start early enough to show the gateway of each client.
    let connected_at = |client: &str| {
        let mut earlier = entries[..first].iter();
        let connected =
            earlier.rfind(|entry| entry.client == client && matches!(entry.event, Event::Connected { .. }));
        connected.map_or(Duration::ZERO, |entry| entry.at)
    };
    let start = connected_at(violation.client).min(connected_at(entries[first].client));
    entries.retain(|entry| entry.at >= start || entry.client == violation.client);
    entries
}

fn message(entry: &Entry) -> Option<MessageId> {
    match entry.event {
        Event::Sent { message, .. }
        | Event::Acknowledged(message)
        | Event::Delivered { message, .. }
        | Event::Suppressed { message, .. } => Some(message),
        _ => None,
    }
}

fn line(entry: &Entry) -> String {
    let text = match &entry.event {
        Event::Note(text) | Event::Failure(text) => text.clone(),
        Event::Connecting { gateway } => format!("connects to g{gateway}"),
        Event::Connected { gateway, session } => format!("is connected to g{gateway}, session {session:?}"),
        Event::Closed(reason) => format!("is disconnected: {reason}"),
        Event::Subscribed(topic) => format!("is subscribed to topic {topic}"),
        Event::Unsubscribing(topic) => format!("unsubscribes from topic {topic}"),
        Event::Sent { message, topic, qos } => format!("sends {message} at QoS {qos} on topic {topic}"),
        Event::Acknowledged(message) => format!("got the acknowledgement of {message}"),
        Event::Delivered { message, qos, packet_id } => {
            format!("got {message} at QoS {qos} as packet {packet_id}")
        }
        Event::Suppressed { message, packet_id } => {
            format!("ignores {message}: packet {packet_id} is unreleased")
        }
        Event::Status { gateway, payload } => format!("has the status {payload:?} on g{gateway}"),
        Event::Counted(count) => format!("has {count} messages counted as lost"),
        Event::CountedOnLostDisk(count) => format!("had {count} messages counted on lost disks"),
        Event::OpenConnections(count) => format!("has {count} open connections"),
    };
    format!("{:8.3} {:9} {text}", entry.at.as_secs_f64(), entry.client)
}
