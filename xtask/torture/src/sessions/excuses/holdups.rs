//! Finds the periods in which a subscribing node holds back a gateway's messages, because a client has come to that
//! gateway while another one could not deliver its backlog.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{LOST_BACKLOG_TIME, TRANSIT_TIME};
use crate::sessions::facts::Facts;
use crate::sessions::history::{Cause, History, Presence};

/// A period in which the messages of `source` wait before `receiver` accepts them.
pub(super) struct Holdup {
    pub(super) source: usize,
    pub(super) receiver: usize,
    pub(super) from: Duration,
    pub(super) until: Duration,
}

pub(super) fn all(history: &History, facts: &Facts) -> Vec<Holdup> {
    // The time of each backlog's first message, by its gateway, its receiver and the end of the wait for it.
    let mut backlogs = BTreeMap::new();
    for message in facts.messages.values() {
        for &holder in &message.gateways {
            for &receiver in facts.gateways.iter().filter(|it| **it != holder) {
                let until = awaited_until(history, holder, receiver, message.first_sent);
                if until > message.first_sent {
                    let since = backlogs.entry((holder, receiver, until)).or_insert(Duration::MAX);
                    *since = message.first_sent.min(*since);
                }
            }
        }
    }
    let connections = facts.connections.values().flatten().filter(|it| it.session != Presence::Clean);
    let mut holdups = Vec::new();
    for &(from, source) in connections.flat_map(|it| &it.attempts) {
        for (&(_, receiver, until), &since) in &backlogs {
            // A gateway that has lost its backlog waits too, behind the gateways that are waiting for it.
            if source != receiver && (since..until).contains(&from) {
                holdups.push(Holdup { source, receiver, from, until });
            }
        }
    }
    holdups
}

/// Returns the time until which `receiver` may wait for a message that `holder` has accepted `at` some time.
fn awaited_until(history: &History, holder: usize, receiver: usize, at: Duration) -> Duration {
    let contact = history.next_transfer(holder, receiver, at, TRANSIT_TIME);
    let mut losses = history.outages.iter().filter(|it| it.cause == Cause::DiskLost && it.stops(holder));
    let is_lost = losses.any(|loss| (at..=contact).contains(&loss.from));
    if is_lost { contact.saturating_add(LOST_BACKLOG_TIME) } else { contact }
}
