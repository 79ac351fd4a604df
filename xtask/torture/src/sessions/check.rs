//! Checks a history against the delivery guarantees.
//!
//! The guarantees have three limits, and the anomalies that they allow are counted separately:
//!
//! 1. A message that is only in one outbox is lost with that disk, and so is a session without a current replica.
//!    A machine that stops while its disk is full loses the progress of its sessions in the same way, but no messages.
//! 2. A gateway stores messages only for the subscriptions that it knows. While it is cut off, it does not learn that a
//!    session has moved to a gateway without a replica. Its messages then arrive through the replicas, and may be late.
//!    No gateway learns of a move to a gateway whose disk is full.
//! 3. Order and QoS 2 deduplication do not span a client's move to a gateway that cannot reach its old one. If the
//!    old one is down and a replica has the session, QoS 2 deduplication does, unless the publisher keeps
//!    repeating a packet identifier and a payload. Nor does order span a publisher's move
//!    while an outage holds up its earlier messages. No message may be lost.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use super::client::WORKERS;
use super::facts::{Facts, Message, SeparatedMove, Subscription};
use super::history::{Cause, Event, History, MessageId, Outage};
use super::session::SWITCH_TOPIC;
use crate::report::{ALLOWED, Report};

/// Prefix of the counters of violations.
pub(super) const VIOLATIONS: &str = "violations of kind";

const COUNTED: &str = "a quota, messages that were counted as lost";
const LOST_DISK: &str = "limit 1, messages on a destroyed disk";
const LOST_STATUS: &str = "limit 1, statuses whose will or value was on a destroyed disk";
const UNKNOWN_SUBSCRIPTION: &str = "limit 2, messages sent before a subscription was known";
const UNKNOWN_MOVE: &str = "limit 2, reorderings after a move that the publisher could not see";
const STRANDED: &str = "limit 3, reorderings after a publisher's move during an outage";
const ABSENT_SESSION: &str = "limit 3, moves without a session";
const ACROSS_MOVE: &str = "limit 3, duplicates and reorderings across such a move";

/// Time within which a clean client is disconnected once its gateway can learn of a gap.
const DISCONNECT_TIME: Duration = Duration::from_secs(10);

/// Time within which a connected client gets its backlog.
const DRAIN_TIME: Duration = Duration::from_secs(10);

/// Time for which subscribers wait for a backlog that a returning gateway has lost.
const LOST_BACKLOG_TIME: Duration = Duration::from_secs(60);

/// Number of gateways that hold a session: its owner and two replicas.
const SESSION_HOLDERS: usize = 3;

/// Time that a subscription needs to reach the other gateways, if an outage follows it.
const ANNOUNCE_TIME: Duration = Duration::from_secs(1);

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
    report: Report,
    violations: Vec<Violation>,
}

/// Returns the counters and all violations.
pub(super) fn all(history: &History) -> (Report, Vec<Violation>) {
    let facts = Facts::new(history);
    let mut checker = Checker { history, facts: &facts, report: Report::default(), violations: Vec::new() };
    checker.allow(UNKNOWN_SUBSCRIPTION, 0);
    checker.allow(UNKNOWN_MOVE, 0);
    checker.allow(ACROSS_MOVE, 0);
    checker.allow(ABSENT_SESSION, facts.moves.iter().filter(|moved| !moved.is_resumed).count());
    for subscription in &facts.subscriptions {
        checker.check_completeness(subscription);
        // A shared subscription promises no order.
        if !WORKERS.contains(&subscription.client) {
            checker.check_count(subscription);
            checker.check_deliveries(subscription);
        }
    }
    checker.check_clients();

    let Checker { mut report, violations, .. } = checker;
    report.count(
        "acknowledged messages",
        facts.messages.values().filter(|message| message.is_acknowledged).count(),
    );
    report.count("deliveries", facts.subscriptions.iter().map(|it| it.deliveries.len()).sum());
    for violation in &violations {
        report.count(&format!("{VIOLATIONS} {:?}", violation.kind), 1);
        report.problems.push(format!("{} {}", violation.client, violation.text));
    }
    (report, violations)
}

impl<'a> Checker<'a> {
    /// Checks that a persistent session gets all acknowledged messages, and that a clean one is disconnected after
    /// a gap.
    fn check_completeness(&mut self, subscription: &Subscription) {
        let facts = self.facts;
        let client = subscription.client;
        let partners =
            facts.subscriptions.iter().filter(|it| WORKERS.contains(&client) && WORKERS.contains(&it.client));
        let deliveries = partners.chain([subscription]).flat_map(|it| &it.deliveries);
        let received: BTreeSet<MessageId> = deliveries.map(|it| it.message).collect();
        let mut counted =
            if self.history.has_quota { subscription.counted + subscription.counted_on_lost_disk } else { 0 };
        for (&id, message) in &facts.messages {
            if !message.is_acknowledged || received.contains(&id) || !is_sent_after(message, subscription) {
                continue;
            }
            let has_lapsed = subscription
                .lapses
                .iter()
                .any(|(topic, period)| *topic == message.topic && period.contains(&message.first_sent));
            if has_lapsed {
                continue;
            }
            let previous =
                received.range(..id).next_back().copied().filter(|it| it.publisher == id.publisher);
            let next = received.range(id..).next().copied().filter(|it| it.publisher == id.publisher);
            let following = subscription.deliveries.iter().find(|delivery| Some(delivery.message) == next);
            let at = following.map_or(Duration::MAX, |delivery| delivery.at);
            let has_stayed =
                subscription.is_open || subscription.closed_at.saturating_sub(at) > DISCONNECT_TIME;
            let is_gap = previous.is_some() && has_stayed;
            if !subscription.is_persistent && !is_gap {
                continue;
            }
            if self.was_unknown(subscription, message) {
                self.allow(UNKNOWN_SUBSCRIPTION, 1);
                continue;
            }
            if self.was_on_lost_disk(message)
                || (WORKERS.contains(&client) && self.was_with_lost_worker(message))
            {
                self.allow(LOST_DISK, 1);
                continue;
            }
            if counted > 0 {
                counted -= 1;
                self.allow(COUNTED, 1);
                continue;
            }
            let messages = [previous, Some(id), next].into_iter().flatten().collect();
            if subscription.is_persistent {
                self.violations.push(Violation {
                    kind: Kind::Lost,
                    client,
                    at,
                    messages,
                    text: format!("never got {id}"),
                });
            } else {
                let moves = next.map(|next| self.publisher_moves(id, next)).unwrap_or_default();
                let text = format!("missed {id} and stayed connected");
                self.report_unless_moved(&moves, Violation { kind: Kind::Gap, client, at, messages, text });
            }
        }
    }

    /// Checks that the gateways report no more losses than the client has had.
    fn check_count(&mut self, subscription: &Subscription) {
        let received: BTreeSet<MessageId> = subscription.deliveries.iter().map(|it| it.message).collect();
        let messages = self.facts.messages.iter();
        let missing = messages
            .filter(|(id, it)| subscription.topics.contains(&it.topic) && !received.contains(id))
            .count();
        if subscription.counted > missing {
            let text = format!("lacks {missing} messages, but {} were counted as lost", subscription.counted);
            self.report_client(Kind::Overcounted, subscription.client, Duration::MAX, text);
        }
    }

    /// Checks that no message is repeated at QoS 2, and that first deliveries are in each publisher's order.
    fn check_deliveries(&mut self, subscription: &Subscription) {
        let facts = self.facts;
        let client = subscription.client;
        let mut seen = BTreeSet::new();
        let mut latest: BTreeMap<&str, MessageId> = BTreeMap::new();
        for delivery in &subscription.deliveries {
            let id = delivery.message;
            let at = delivery.at;
            let Some(message) = facts.messages.get(&id) else {
                self.report_client(Kind::Other, client, at, format!("got {id}, which was never sent"));
                continue;
            };
            let is_first = seen.insert(id);
            let newest = latest.get(id.publisher).map_or(id, |newest| id.max(*newest));
            latest.insert(id.publisher, newest);
            let (kind, later, text) = if !is_first && delivery.qos == 2 && message.qos == 2 {
                (Kind::Duplicated, id, format!("got {id} again at QoS 2"))
            } else if is_first && id < newest && is_sent_after(message, subscription) {
                (
                    Kind::Reordered,
                    newest,
                    format!(
                        "got {id} after {newest} (sent to {:?} and {:?})",
                        message.gateways, facts.messages[&newest].gateways
                    ),
                )
            } else {
                continue;
            };
            // Such a message is not owed, but may still come live, through a replica or as a resend.
            if kind == Kind::Reordered
                && [message, &facts.messages[&later]].iter().any(|it| self.was_unknown(subscription, it))
            {
                self.allow(UNKNOWN_SUBSCRIPTION, 1);
                continue;
            }
            if kind == Kind::Reordered
                && (self.has_moved_unseen(subscription, message)
                    || self.has_moved_unannounced(subscription, message, at))
            {
                self.allow(UNKNOWN_MOVE, 1);
                continue;
            }
            if kind == Kind::Reordered && self.was_stranded(message, &facts.messages[&later], at) {
                self.allow(STRANDED, 1);
                continue;
            }
            let mut moves = self.publisher_moves(id, later);
            if kind == Kind::Duplicated && message.topic == SWITCH_TOPIC && !moves.is_empty() {
                self.allow(ACROSS_MOVE, 1);
                continue;
            }
            moves.extend(facts.moves.iter().filter(|moved| {
                moved.client == client && moved.at <= at && message.first_sent <= moved.healed_at
            }));
            self.report_unless_moved(&moves, Violation { kind, client, at, messages: vec![id, later], text });
        }
    }

    /// Checks sessions, retained statuses and the number of connections.
    fn check_clients(&mut self) {
        let history = self.history;
        let facts = self.facts;
        for entry in &facts.lost_sessions {
            let text = "found no session, although its previous gateway was reachable".to_owned();
            self.report_client(Kind::SessionLost, entry.client, entry.at, text);
        }
        let connections = history.connections();
        for entry in &history.entries {
            let truth = if connections.contains_key(entry.client) { "online" } else { "offline" };
            let (kind, text) = match &entry.event {
                Event::Status { gateway, payload }
                    if !payload.as_ref().is_some_and(|it| it.starts_with(truth)) =>
                {
                    (Kind::WrongStatus, format!("is {truth}, but g{gateway} retains {payload:?}"))
                }
                Event::OpenConnections(count) if *count > 1 => {
                    (Kind::SeveralConnections, format!("has {count} connections"))
                }
                Event::Failure(text) => (Kind::Other, text.clone()),
                _ => continue,
            };
            if kind == Kind::WrongStatus && history.data_losses().any(|loss| self.was_isolated(loss)) {
                self.allow(LOST_STATUS, 1);
                continue;
            }
            self.report_client(kind, entry.client, entry.at, text);
        }
    }

    /// Returns whether a gateway has lost its data while the others could not all have a copy.
    fn was_isolated(&self, loss: &Outage) -> bool {
        let overlapping =
            self.history.outages.iter().filter(|it| it.from <= loss.from && loss.from <= it.until);
        overlapping.count() > 1 || self.history.without_replicas.contains(&loss.side[0])
    }

    /// Returns whether a gateway that got the message was cut off from the subscription ever since it was made.
    fn was_unknown(&self, subscription: &Subscription, message: &Message) -> bool {
        let Some(&(subscribed_at, home)) = subscription.starts.get(&message.topic) else { return true };
        let history = self.history;
        // A gateway announces only the subscriptions that it has stored.
        let mut announced_at = subscribed_at;
        for (_, period) in history.full_disks.iter().filter(|(gateway, _)| *gateway == home) {
            announced_at = if period.contains(&announced_at) { *period.end() } else { announced_at };
        }
        let known_at = |gateway: &usize| {
            // A gateway that has lost its data has to learn the subscriptions again.
            let losses =
                history.data_losses().filter(|it| it.side == [*gateway] && it.from <= message.last_sent);
            let since = losses.map(|loss| loss.from).fold(announced_at, Duration::max);
            let homes = subscription.arrivals.iter().filter(|(at, _)| *at <= since && since > announced_at);
            let home = homes.map(|(_, gateway)| *gateway).next_back().unwrap_or(home);
            // If it had the session itself, only the client's next gateway can tell it.
            let next = subscription.arrivals.iter().find(|(at, _)| (since..=message.first_sent).contains(at));
            let home = next.filter(|_| home == *gateway && since > announced_at).map_or(home, |it| it.1);
            history.next_contact(*gateway, home, since, ANNOUNCE_TIME)
        };
        message.gateways.iter().any(|gateway| message.first_sent <= known_at(gateway))
    }

    /// Returns whether a gateway that got the message lost its disk before all the others could store it.
    fn was_on_lost_disk(&self, message: &Message) -> bool {
        let mut losses = self
            .history
            .outages
            .iter()
            .filter(|it| it.cause == Cause::DiskLost && message.first_sent <= it.from);
        losses.any(|loss| {
            let source = loss.side[0];
            let contact =
                |other: &usize| self.history.next_transfer(source, *other, message.last_sent, ANNOUNCE_TIME);
            message.gateways.contains(&source)
                && (self.facts.gateways.iter().any(|other| contact(other) > loss.from)
                    || self.was_held_up(message, loss))
        })
    }

    /// Returns whether a message was still in the outbox at the `loss` of its disk, because subscribers were waiting for the
    /// backlog on a disk that was lost earlier.
    fn was_held_up(&self, message: &Message, loss: &Outage) -> bool {
        let is_awaited = |earlier: &Outage| {
            earlier.from < loss.from
                && loss.from < earlier.until.saturating_add(LOST_BACKLOG_TIME)
                && self.has_lost_backlog(earlier)
        };
        self.history.outages.iter().any(is_awaited)
            && self
                .history
                .lost_backlogs
                .iter()
                .any(|it| *it.end() == loss.from && it.contains(&message.last_sent))
    }

    fn has_lost_backlog(&self, outage: &Outage) -> bool {
        self.history.lost_backlogs.iter().any(|period| *period.end() == outage.from)
    }

    /// Returns whether a gateway lost its disk while it may have had the message for a member of the shared subscription.
    /// Only that gateway stores such a message.
    fn was_with_lost_worker(&self, message: &Message) -> bool {
        let history = self.history;
        let mut losses = history.outages.iter().filter(|it| it.cause == Cause::DiskLost);
        losses.any(|loss| {
            message.first_sent <= loss.from && !self.could_drain_workers(message.last_sent..loss.from)
        })
    }

    /// Returns whether all members of the shared subscription were connected to a healthy mesh for some time in `period`.
    fn could_drain_workers(&self, period: Range<Duration>) -> bool {
        let history = self.history;
        let mut disturbances: Vec<_> = history.outages.iter().map(|it| it.from..=it.until).collect();
        disturbances.extend(history.full_disks.iter().map(|(_, period)| period.clone()));
        disturbances.extend(WORKERS.iter().flat_map(|worker| history.absences(worker)));
        let mut starts = disturbances.iter().map(|it| *it.end()).chain([period.start]);
        starts.any(|start| {
            let end = start.saturating_add(DRAIN_TIME);
            period.start <= start
                && end <= period.end
                && disturbances.iter().all(|it| *it.end() <= start || end <= *it.start())
        })
    }

    /// Returns whether a publisher has moved between two messages, and a gateway was out of reach before the earlier one was
    /// delivered. Subscribers do not wait long for a backlog that cannot come.
    fn was_stranded(&self, earlier: &Message, later: &Message, delivered_at: Duration) -> bool {
        let period = earlier.first_sent..=delivered_at;
        let outages = self.history.outages.iter().filter(|it| it.cause != Cause::Join).map(|it| {
            let wait = if self.has_lost_backlog(it) { LOST_BACKLOG_TIME } else { Duration::ZERO };
            it.from..=it.until.saturating_add(wait)
        });
        let mut periods = outages.chain(self.history.full_disks.iter().map(|(_, period)| period.clone()));
        earlier.gateways.union(&later.gateways).count() > 1
            && periods.any(|it| it.start() <= period.end() && period.start() <= it.end())
    }

    /// Returns whether the session moved while the message's gateway was cut off, in a mesh that is large enough for
    /// the new gateway to have had no replica.
    fn has_moved_unseen(&self, subscription: &Subscription, message: &Message) -> bool {
        let has_moved = |outage: &Outage| {
            subscription.arrivals.iter().any(|&(at, gateway)| {
                (outage.from..=outage.until).contains(&at)
                    && message.gateways.iter().any(|source| outage.separates(*source, gateway))
            })
        };
        let mut outages = self.history.outages.iter().filter(|outage| outage.cause == Cause::Network);
        self.facts.gateways.len() > SESSION_HOLDERS
            && outages
                .any(|outage| (outage.from..=outage.until).contains(&message.first_sent) && has_moved(outage))
    }

    /// Returns whether the session moved to a gateway whose full disk kept it from announcing that, while the message was
    /// on its way.
    fn has_moved_unannounced(
        &self,
        subscription: &Subscription,
        message: &Message,
        delivered_at: Duration,
    ) -> bool {
        self.history.full_disks.iter().any(|(full, period)| {
            let is_affected = |&(at, gateway): &(Duration, usize)| {
                gateway == *full && period.contains(&at) && at <= delivered_at
            };
            message.first_sent <= *period.end() && subscription.arrivals.iter().any(is_affected)
        })
    }

    /// Returns the publisher's moves between its first transmission of `earlier` and its last one of `later`.
    fn publisher_moves(&self, earlier: MessageId, later: MessageId) -> Vec<&'a SeparatedMove> {
        let facts = self.facts;
        let (Some(first), Some(last)) = (facts.messages.get(&earlier), facts.messages.get(&later)) else {
            return Vec::new();
        };
        let moves = facts.moves.iter().filter(|moved| moved.client == earlier.publisher);
        moves.filter(|moved| first.first_sent < moved.at && moved.at <= last.last_sent).collect()
    }

    fn report_unless_moved(&mut self, moves: &[&SeparatedMove], mut violation: Violation) {
        if moves.iter().any(|moved| !moved.is_failover || violation.kind != Kind::Duplicated) {
            self.allow(ACROSS_MOVE, 1);
        } else {
            if let Some(moved) = moves.last() {
                let SeparatedMove { client, at, .. } = moved;
                violation.text = format!("{} ({client} failed over at {at:.3?})", violation.text);
            }
            self.violations.push(violation);
        }
    }

    fn report_client(&mut self, kind: Kind, client: &'static str, at: Duration, text: String) {
        self.violations.push(Violation { kind, client, at, messages: Vec::new(), text });
    }

    fn allow(&mut self, limit: &str, count: usize) {
        self.report.count(&format!("{ALLOWED} {limit}"), count);
    }
}

fn is_sent_after(message: &Message, subscription: &Subscription) -> bool {
    subscription
        .starts
        .get(&message.topic)
        .is_some_and(|(subscribed_at, _)| *subscribed_at < message.first_sent)
}
