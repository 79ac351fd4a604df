//! Checks a history against the delivery guarantees, and counts the anomalies that have an [excuse](super::excuses).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::client::WORKERS;
use super::excuses::{Anomaly, EXCUSES, Excuse, Limits};
use super::facts::{Delivery, Facts, Subscription};
use super::history::{Event, History, MessageId, Presence};
use crate::batch::VIOLATIONS;
use crate::report::{ALLOWED, Report};

/// Time within which a clean client is disconnected once its gateway can learn of a gap.
const DISCONNECT_TIME: Duration = Duration::from_secs(10);

/// Time within which a new session is on disk.
const STORE_TIME: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Kind {
    Lost,
    Duplicated,
    Reordered,
    Gap,
    WrongStatus,
    SeveralConnections,
    SessionLost,
    Overcounted,
    Other,
}

#[derive(Debug)]
pub(super) struct Violation {
    pub(super) kind: Kind,
    pub(super) client: &'static str,
    /// The time at which the client could observe it, or `Duration::MAX` for the end of the run.
    pub(super) at: Duration,
    pub(super) messages: Vec<MessageId>,
    pub(super) text: String,
}

struct Checker<'a> {
    history: &'a History,
    facts: &'a Facts,
    limits: Limits<'a>,
    /// Number of the cases that were checked for each anomaly.
    checked: BTreeMap<Anomaly, usize>,
    excused: BTreeMap<Excuse, usize>,
    violations: Vec<Violation>,
}

/// Returns the counters and all violations.
pub(super) fn all(history: &History) -> (Report, Vec<Violation>) {
    let facts = &Facts::new(history);
    let mut checker = Checker {
        history,
        facts,
        limits: Limits::new(history, facts),
        checked: BTreeMap::new(),
        excused: BTreeMap::new(),
        violations: Vec::new(),
    };
    let (workers, others): (Vec<_>, Vec<_>) =
        facts.subscriptions.iter().partition(|it| WORKERS.contains(&it.client));
    for subscription in others {
        let deliveries = Vec::from_iter(&subscription.deliveries);
        checker.check_completeness(subscription, &deliveries);
        checker.check_order(subscription);
        checker.check_duplicates(&deliveries);
    }
    // A shared subscription delivers to any member, and promises no order.
    let mut shared: Vec<_> = workers.iter().flat_map(|it| &it.deliveries).collect();
    shared.sort_by_key(|it| it.at);
    for worker in workers {
        checker.check_completeness(worker, &shared);
    }
    checker.check_duplicates(&shared);
    checker.check_sessions();
    checker.check_final_states();
    (checker.report(), checker.violations)
}

impl Checker<'_> {
    /// Checks that a persistent session gets all acknowledged messages, and that a clean one is disconnected after
    /// a gap.
    fn check_completeness(&mut self, subscription: &Subscription, deliveries: &[&Delivery]) {
        let facts = self.facts;
        let client = subscription.client;
        let received: BTreeSet<MessageId> = deliveries.iter().map(|it| it.message).collect();
        let counted = self.check_count(subscription, &received);
        for (&id, message) in &facts.messages {
            if !message.is_acknowledged
                || subscription.terms_of(message).next().is_none()
                || message.first_sent > subscription.closed_at && !subscription.is_persistent
            {
                continue;
            }
            self.count(Anomaly::Loss);
            if received.contains(&id) {
                continue;
            }
            let previous =
                received.range(..id).next_back().copied().filter(|it| it.publisher == id.publisher);
            let next = received.range(id..).next().copied().filter(|it| it.publisher == id.publisher);
            let following = subscription.deliveries.iter().find(|delivery| Some(delivery.message) == next);
            let at = following.map_or(Duration::MAX, |delivery| delivery.at);
            let has_stayed = subscription.closed_at >= at.saturating_add(DISCONNECT_TIME);
            let excuse = counted
                .contains(&id)
                .then_some(Excuse::Counted)
                .or_else(|| self.limits.loss(subscription, message));
            let messages = [previous, Some(id), next].into_iter().flatten().collect();
            if subscription.is_persistent {
                self.judge(
                    excuse,
                    Violation { kind: Kind::Lost, client, at, messages, text: format!("never got {id}") },
                );
            } else if previous.is_some() && has_stayed {
                let next = next.and_then(|it| facts.messages.get(&it));
                let has_crossed = next.is_some_and(|next| self.limits.has_publisher_crossed(message, next));
                let text = format!("missed {id} and stayed connected");
                self.judge(
                    excuse.or(has_crossed.then_some(Excuse::CutOffPublisher)),
                    Violation { kind: Kind::Gap, client, at, messages, text },
                );
            }
        }
    }

    /// Checks that the gateways count only messages that they have dropped and the client lacks. Returns those that the
    /// count covers.
    fn check_count(&mut self, subscription: &Subscription, received: &BTreeSet<MessageId>) -> Vec<MessageId> {
        let Subscription { client, counted, counted_on_lost_disk, .. } = *subscription;
        let evictions = self.history.evictions.iter().filter(|it| it.client == client);
        let mut dropped = Vec::from_iter(evictions.clone().map(|it| it.message).collect::<BTreeSet<_>>());
        // A resent message may have been published several times, and each copy counts.
        let missing_copies = |id: &MessageId| {
            let resent =
                self.facts.messages.get(id).filter(|it| self.limits.republication(client, it).is_some());
            let missing = resent.map_or(1, |it| it.gateways.len()) - usize::from(received.contains(id));
            let drops = evictions.clone().filter(|it| it.message == *id);
            // So does the duplicate that a crash has left in the queue.
            let mut deliveries = subscription.deliveries.iter().filter(|it| it.message == *id && it.qos == 1);
            let is_repeated = deliveries
                .any(|it| drops.clone().any(|dropped| self.limits.has_crashed_after(it, dropped.at)));
            (missing + usize::from(is_repeated)).min(drops.count())
        };
        let missing: usize = dropped.iter().map(missing_copies).sum();
        dropped.retain(|id| !received.contains(id));
        if counted > missing {
            let text = format!("lacks {missing} dropped messages, but {counted} were counted as lost");
            self.violations.push(Violation::of_client(Kind::Overcounted, client, Duration::MAX, text));
        }
        // An owner counts all that it drops. The rest of the count is for messages that it expected from a replica.
        dropped.sort_by_cached_key(|id| {
            let is_needed = self.facts.messages.get(id).is_some_and(|it| {
                it.is_acknowledged
                    && subscription.terms_of(it).next().is_some()
                    && self.limits.loss(subscription, it).is_none()
            });
            (evictions.clone().all(|it| it.message != *id || it.is_replica), !is_needed)
        });
        dropped.truncate(if self.history.has_quota { counted + counted_on_lost_disk } else { 0 });
        dropped
    }

    /// Checks that first deliveries are in each publisher's order. A late message needs an excuse for each that overtook it.
    fn check_order(&mut self, subscription: &Subscription) {
        let facts = self.facts;
        let mut seen = BTreeSet::new();
        for &Delivery { at, client, message: id, .. } in &subscription.deliveries {
            let Some(message) = facts.messages.get(&id) else { continue };
            if !seen.insert(id) || subscription.terms_of(message).next().is_none() {
                continue;
            }
            self.count(Anomaly::Order);
            let overtakers = seen.range(id..).skip(1).take_while(|it| it.publisher == id.publisher);
            let excuses = overtakers.map(|later| {
                (self.limits.reordering(subscription, message, &facts.messages[later], at), *later)
            });
            if let Some((excuse, later)) = excuses.min() {
                let text = format!(
                    "got {id} after {later} (sent to {:?} and {:?})",
                    message.gateways, facts.messages[&later].gateways
                );
                self.judge(
                    excuse,
                    Violation { kind: Kind::Reordered, client, at, messages: vec![id, later], text },
                );
            }
        }
    }

    /// Checks that each repetition of a message has a cause of its own.
    fn check_duplicates(&mut self, deliveries: &[&Delivery]) {
        // The deliveries of each message that have not explained a repetition yet.
        let mut unrepeated: BTreeMap<MessageId, Vec<&Delivery>> = BTreeMap::new();
        let mut publications = BTreeMap::new();
        for &delivery in deliveries {
            let Delivery { at, client, message: id, qos, .. } = *delivery;
            let Some(message) = self.facts.messages.get(&id) else {
                self.violations.push(Violation::of_client(
                    Kind::Other,
                    client,
                    at,
                    format!("got {id}, which was never sent"),
                ));
                continue;
            };
            self.count(Anomaly::Duplicate);
            let earlier = unrepeated.entry(id).or_default();
            if earlier.is_empty() {
                earlier.push(delivery);
                continue;
            }
            let redelivery = |previous: &Delivery| self.limits.redelivery(message, previous, delivery);
            let original = earlier.extract_if(.., |it| redelivery(it).is_some()).next();
            earlier.push(delivery);
            let excuse = original.and_then(redelivery).or_else(|| {
                let count = publications.entry(id).or_insert(1);
                *count += 1;
                self.limits.republication(client, message).filter(|_| *count <= message.gateways.len())
            });
            let text = format!("got {id} again at QoS {}", qos.min(message.qos));
            self.judge(excuse, Violation { kind: Kind::Duplicated, client, at, messages: vec![id], text });
        }
    }

    /// Checks that persistent clients find their sessions.
    fn check_sessions(&mut self) {
        for (client, connections) in &self.facts.connections {
            // A CONNACK does not wait until the empty session is on disk.
            let stored =
                connections.iter().skip_while(|it| !it.has_state && it.until <= it.from + STORE_TIME);
            for connection in stored.skip(1).filter(|it| it.session != Presence::Clean) {
                self.count(Anomaly::Session);
                if connection.session == Presence::Absent {
                    let text = "found no session, although a gateway with a copy was reachable".to_owned();
                    self.judge(
                        self.limits.absent_session(client, connection),
                        Violation::of_client(Kind::SessionLost, client, connection.from, text),
                    );
                }
            }
        }
    }

    /// Checks retained statuses and the number of connections.
    fn check_final_states(&mut self) {
        let connections = self.history.connections();
        for entry in &self.history.entries {
            let violation = |kind, text| Violation::of_client(kind, entry.client, entry.at, text);
            match &entry.event {
                Event::Status { gateway, payload } => {
                    self.count(Anomaly::Status);
                    let truth = if connections.contains_key(entry.client) { "online" } else { "offline" };
                    if !payload.as_ref().is_some_and(|it| it.starts_with(truth)) {
                        let text = format!("is {truth}, but g{gateway} retains {payload:?}");
                        self.judge(
                            self.limits.wrong_status(entry.client, payload.is_some()),
                            violation(Kind::WrongStatus, text),
                        );
                    }
                }
                Event::OpenConnections(count) if *count > 1 => {
                    self.violations
                        .push(violation(Kind::SeveralConnections, format!("has {count} connections")));
                }
                Event::Failure(text) => self.violations.push(violation(Kind::Other, text.clone())),
                _ => {}
            }
        }
    }

    fn count(&mut self, anomaly: Anomaly) {
        *self.checked.entry(anomaly).or_default() += 1;
    }

    fn judge(&mut self, excuse: Option<Excuse>, violation: Violation) {
        match excuse {
            Some(excuse) => *self.excused.entry(excuse).or_default() += 1,
            None => self.violations.push(violation),
        }
    }

    fn report(&self) -> Report {
        let mut report = Report::default();
        report.count(
            "acknowledged messages",
            self.facts.messages.values().filter(|it| it.is_acknowledged).count(),
        );
        report.count("deliveries", self.facts.subscriptions.iter().map(|it| it.deliveries.len()).sum());
        for description in EXCUSES {
            let name = match description.anomaly {
                Anomaly::Loss => "lost messages",
                Anomaly::Order => "reorderings",
                Anomaly::Duplicate => "duplicates",
                Anomaly::Status => "wrong statuses",
                Anomaly::Session => "missing sessions",
            };
            let excused = self.excused.get(&description.excuse).copied().unwrap_or(0);
            let checked = self.checked.get(&description.anomaly).copied().unwrap_or(0);
            report.count_share(
                &format!("{ALLOWED} the manual, {name} {}", description.label),
                excused,
                checked,
            );
        }
        for violation in &self.violations {
            report.count(&format!("{VIOLATIONS} {:?}", violation.kind), 1);
            report.problems.push(format!("{} {}", violation.client, violation.text));
        }
        report
    }
}

impl Violation {
    fn of_client(kind: Kind, client: &'static str, at: Duration, text: String) -> Self {
        Self { kind, client, at, messages: Vec::new(), text }
    }
}
