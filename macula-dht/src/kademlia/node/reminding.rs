//! Lets private members renew their watches rarely, since each renewal crosses their uplink.
//!
//! A renewal also repairs what a watcher has missed. Instead, a holder *reminds* a private watcher to renew all its
//! watches after a push has failed, and after it has forgotten them. A reminder is a notification without records. The
//! holder also sends one to each new private watcher, which shows that it can be relied on. It repeats that for a watcher
//! that keeps polling, because it has restarted, has wrongly declared the holder dead, or did not know it yet.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::{Contact, NodeId, Timestamp};

use super::super::message::Request;
use super::super::watchers::LAPSE_MAX;
use super::context::{Context, Purpose, Timer};
use super::{Effect, Now};
use crate::kademlia::watchers::Watchers;

/// Interval between attempts to deliver a reminder.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Reminders {
    /// The watchers to remind, each with the time by which it will have renewed its watches anyway.
    owed: BTreeMap<NodeId, (Contact, Timestamp)>,
}

impl Reminders {
    /// Schedules a reminder for a watcher, if it relies on them.
    pub(super) fn schedule(
        &mut self,
        cx: &mut Context,
        watchers: &Watchers,
        now: Now,
        id: &NodeId,
        after: Duration,
    ) {
        if let Some(contact) = watchers.reminded(id) {
            self.owed.insert(*id, (contact.clone(), now.at + LAPSE_MAX));
            cx.timers.set_by(Timer::Remind, now.at + after);
        }
    }

    /// Sends the reminders that a member missed while it was absent.
    pub(super) fn on_returned(&mut self, cx: &mut Context, now: Now, id: &NodeId) {
        if self.owed.contains_key(id) {
            cx.timers.set_by(Timer::Remind, now.at);
        }
    }

    pub(super) fn send_due(&mut self, cx: &mut Context, now: Now, out: &mut Vec<Effect>) {
        self.owed.retain(|_, (_, until)| *until > now.at);
        let due: Vec<_> = self.owed.extract_if(.., |id, _| cx.roles.is_member(id)).collect();
        for (_, (contact, until)) in due {
            let purpose = Purpose::Reminder { until };
            cx.send(now, contact, Request::Notify(Vec::new()), purpose, cx.config.request_timeout, out);
        }
        if !self.owed.is_empty() {
            cx.timers.set_by(Timer::Remind, now.at + RETRY_INTERVAL);
        }
    }

    pub(super) fn on_failure(&mut self, cx: &mut Context, now: Now, to: &Contact, until: Timestamp) {
        self.owed.entry(to.id).or_insert_with(|| (to.clone(), until));
        cx.timers.set_by(Timer::Remind, now.at + RETRY_INTERVAL);
    }
}
