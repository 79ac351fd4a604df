//! Lets private members renew their watches rarely, since each renewal crosses their uplink.
//!
//! A renewal also repairs what a watcher has missed. Instead, a holder *reminds* a private watcher to renew all its
//! watches after a push has failed, and after it has forgotten them. A reminder is a notification without records. The
//! holder also sends one to each new private watcher, which shows that it can be relied on. It repeats that for a watcher
//! that keeps polling, because it has restarted, has wrongly declared the holder dead, or did not know it yet.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_proto::{Contact, NodeId, Timestamp};

use super::super::message::Request;
use super::super::watchers::LAPSE_MAX;
use super::{Effect, Node, Now, Purpose, Timer};

/// Interval between attempts to deliver a reminder.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Interval at which a client renews a watch whose holders all remind it.
const RARE_RENEWAL: Duration = Duration::from_mins(8);

#[derive(Debug, Default)]
pub(super) struct Reminders {
    /// The watchers to remind, each with the time by which it will have renewed its watches anyway.
    owed: BTreeMap<NodeId, (Contact, Timestamp)>,
    /// The holders that have reminded this node.
    reliable: BTreeSet<NodeId>,
}

impl Node {
    /// Schedules a reminder for a watcher, if it relies on them.
    pub(super) fn owe_reminder(&mut self, now: Now, id: &NodeId, after: Duration) {
        if let Some(contact) = self.watchers.reminded(id) {
            self.reminders.owed.insert(*id, (contact.clone(), now.at + LAPSE_MAX));
            self.timers.set_by(Timer::Remind, now.at + after);
        }
    }

    /// Sends the reminders that a member missed while it was absent.
    pub(super) fn remind_returned(&mut self, now: Now, id: &NodeId) {
        if self.reminders.owed.contains_key(id) {
            self.timers.set_by(Timer::Remind, now.at);
        }
    }

    pub(super) fn remind(&mut self, now: Now, out: &mut Vec<Effect>) {
        self.reminders.owed.retain(|_, (_, until)| *until > now.at);
        let due: Vec<_> = self.reminders.owed.extract_if(.., |id, _| self.roles.is_member(id)).collect();
        for (_, (contact, until)) in due {
            let purpose = Purpose::Reminder { until };
            self.send(now, contact, Request::Notify(Vec::new()), purpose, self.config.request_timeout, out);
        }
        if !self.reminders.owed.is_empty() {
            self.timers.set_by(Timer::Remind, now.at + RETRY_INTERVAL);
        }
    }

    pub(super) fn reminder_failed(&mut self, now: Now, to: &Contact, until: Timestamp) {
        self.reminders.owed.entry(to.id).or_insert_with(|| (to.clone(), until));
        self.timers.set_by(Timer::Remind, now.at + RETRY_INTERVAL);
    }

    pub(super) fn on_reminder(&mut self, now: Now, holder: NodeId) {
        if self.roles.is_member(&holder) {
            self.reminders.reliable.insert(holder);
            self.rewatch(now, |_, watched| watched.may_be_held_by(&holder));
        }
    }

    /// Stops relying on a node that has died or restarted.
    pub(super) fn forget_reminders_of(&mut self, id: &NodeId) {
        self.reminders.reliable.remove(id);
    }

    /// Returns the interval between renewals of a watch with these holders, if it may exceed the usual one.
    pub(super) fn rare_renewal<'a>(&self, mut holders: impl Iterator<Item = &'a NodeId>) -> Option<Duration> {
        // A republished record is not pushed, so it has to be fetched before its predecessor expires.
        let interval = RARE_RENEWAL.min(self.config.republish_interval / 2);
        let may_be_rare = self.roles.is_client() && interval > self.config.cache_ttl;
        (may_be_rare && holders.all(|id| self.reminders.reliable.contains(id))).then_some(interval)
    }
}
