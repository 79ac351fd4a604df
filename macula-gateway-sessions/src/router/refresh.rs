//! Sends connected MQTT clients the retained values and clearing messages that they missed during an outage.
//!
//! They are sent as live messages: MQTT reserves the retain flag for new subscriptions, and clients may ignore it
//! otherwise. The exception is a value whose message may have arrived before the subscription or still be in a backlog.
//! It carries the retain flag, so that clients do not mistake it for a second publication.
//!
//! When any member returns, the gateway compares the stored values and tombstones with those that its
//! subscribers have. It reads the store instead of observing repairs, because it may not be a replica.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use macula::pubsub::{Pattern, Payload, RetainedEntries, RetainedEntry};
use macula::{Message, Name};
use macula_gateway_clients::message::{Origin, Routed};
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep};

use super::known_values::{KnownValues, Subscribers};
use super::{Recipient, Router};

/// Time allowed for the live message of a stored value to arrive. Its publisher first waits up to 2 s for the replicas.
const LIVE_MESSAGE_DELAY: Duration = Duration::from_secs(3);

/// Maximum number of topics that are read concurrently.
const READS_MAX: usize = 8;

/// The MQTT clients that lack a topic's value.
#[derive(Default)]
struct RefreshRecipients {
    /// Clients that receive the value as a live message.
    live: Vec<Recipient>,
    /// Clients that receive the value with the retain flag.
    retained: Vec<Recipient>,
}

/// The outcome of a refresh.
pub(crate) struct Refreshed {
    /// Whether neither a failed lookup nor a backlog can have hidden a difference.
    is_complete: bool,
    /// The patterns for which the store has yet to catch up with the routed messages.
    pub(crate) lagging: BTreeSet<Pattern>,
}

impl Router {
    /// Compares the store with the subscribers' values, and sends the differences. Returns `false` if a failed lookup
    /// or a backlog may have hidden some.
    pub(crate) async fn refresh(&self) -> bool {
        let patterns: Vec<Pattern> = self.interests.lock().keys().cloned().collect();
        self.refresh_patterns(patterns, None).await.is_complete
    }

    /// Returns the patterns of the subscriptions that have looked up their values since the last call, and those of
    /// `earlier` that are still in use.
    pub(crate) fn take_looked_up(&self, earlier: &mut BTreeSet<Pattern>) -> Vec<Pattern> {
        let mut recent = std::mem::take(&mut *self.look_ups.recent.lock());
        recent.append(earlier);
        let interests = self.interests.lock();
        recent.into_iter().filter(|pattern| interests.contains_key(pattern)).collect()
    }

    /// Like [`refresh`](Self::refresh), for some patterns, and the subscribers whose lookups have ended `since` a time.
    pub(crate) async fn refresh_patterns(&self, patterns: Vec<Pattern>, since: Option<Instant>) -> Refreshed {
        let mut is_complete = !self.known_values.lock().is_receiving_backlog();
        let mut stale = BTreeSet::new();
        let mut lagging = BTreeSet::new();
        for pattern in patterns {
            let entries = self.read_entries(pattern.as_str()).await;
            is_complete &= entries.is_complete;
            for (topic, entry) in entries.by_topic {
                let value = match entry {
                    RetainedEntry::Value(value) => Some(value),
                    RetainedEntry::Deferred(value) => Some(value.without_payload()),
                    RetainedEntry::Cleared(_) => None,
                };
                let lacking = self.lacking(&self.known_values.lock(), &topic, value.as_ref(), since);
                if !lacking.live.is_empty() || !lacking.retained.is_empty() {
                    stale.insert(topic);
                }
                if value.is_some_and(|value| self.known_values.lock().is_lagging(&value)) {
                    lagging.insert(pattern.clone());
                }
                consume_budget().await;
            }
        }
        let compared_at = self.known_values.lock().now();
        sleep(LIVE_MESSAGE_DELAY).await;
        stream::iter(stale)
            .for_each_concurrent(READS_MAX, |topic| self.refresh_topic(topic, compared_at, since))
            .await;
        Refreshed { is_complete, lagging }
    }

    /// Reads and records the stored versions. Omits those that are older than the result of an earlier lookup.
    pub(crate) async fn read_entries(&self, pattern: &str) -> RetainedEntries {
        let mut entries = self.stored(pattern).await;
        let mut known_values = self.known_values.lock();
        entries.by_topic.retain(|topic, entry| known_values.observe(topic, entry));
        entries
    }

    pub(crate) async fn stored(&self, pattern: &str) -> RetainedEntries {
        let Ok(pattern) = pattern.parse() else { return RetainedEntries::default() };
        self.namespace.retained_entries(&self.node, &pattern).await
    }

    /// Reads a topic again, and sends it unless it has changed since `compared_at`. Unlike a wildcard lookup, this read
    /// includes the writes that this node has yet to pass on to the replicas.
    async fn refresh_topic(&self, topic: Name, compared_at: Instant, since: Option<Instant>) {
        let entries = self.stored(topic.as_str()).await;
        let Some(entry) = entries.by_topic.get(&topic).filter(|_| entries.is_complete) else { return };
        let value = match entry {
            RetainedEntry::Value(value) => Some(value.clone()),
            RetainedEntry::Deferred(value) => {
                let Ok(Some(value)) = self.node.load_retained(value).await else { return };
                Some(value)
            }
            RetainedEntry::Cleared(_) => None,
        };
        // Held while queueing, so that a newer live message cannot be queued first.
        let mut known_values = self.known_values.lock();
        if !known_values.observe(&topic, entry) || known_values.has_changed_since(&topic, compared_at) {
            return;
        }
        let lacking = self.lacking(&known_values, &topic, value.as_ref(), since);
        for recipient in lacking.live.iter().chain(&lacking.retained) {
            let subscribers = if recipient.is_durable() { Subscribers::Durable } else { Subscribers::Live };
            known_values.delivered(&topic, value.as_ref(), subscribers);
        }
        let Some(value) = value else { return self.queue_clearing(topic, &lacking.live) };
        super::queue(&value, None, lacking.live.iter());
        for recipient in &lacking.retained {
            let (routed, qos) = Routed::of_value(&value);
            let mut incoming = recipient.incoming(&Arc::new(routed), qos, &value);
            incoming.retain = true;
            recipient.session.push(recipient, incoming, &value);
        }
    }

    /// Returns the MQTT clients that lack `value`, or a clearing message if it is `None`.
    fn lacking(
        &self,
        known_values: &KnownValues,
        topic: &Name,
        value: Option<&Message>,
        since: Option<Instant>,
    ) -> RefreshRecipients {
        let patterns = self.audiences.lock().patterns(topic);
        let may_be_own = value.is_some_and(|value| value.publisher == self.node.node_id());
        let is_scoped = self.node.operator().scope().is_some();
        let mut lacking = RefreshRecipients::default();
        for recipient in self.audience(topic).iter().filter(|it| !(it.no_local && may_be_own)) {
            let looked_up_at = recipient.session.last_lookup(&patterns).filter(|at| Some(*at) >= since);
            let Some(looked_up_at) = looked_up_at else { continue };
            let is_durable = recipient.is_durable();
            let was_missed = |value: &Message| {
                known_values.was_in_transit(value, is_durable, looked_up_at)
                    || (is_scoped && is_durable && known_values.was_missed(value, looked_up_at))
            };
            let list = if known_values.is_lacking(topic, value, is_durable, looked_up_at) {
                let is_also_queued =
                    |value| known_values.may_precede_backlog(value) || known_values.has_routed(value);
                if is_durable && value.is_some_and(is_also_queued) {
                    &mut lacking.retained
                } else {
                    &mut lacking.live
                }
            } else if value.is_some_and(was_missed) {
                &mut lacking.retained
            } else {
                continue;
            };
            if recipient.session.may_read(topic) {
                list.push(recipient.clone());
            }
        }
        lacking
    }

    fn queue_clearing(&self, topic: Name, recipients: &[Recipient]) {
        let origin = Origin { publisher: self.node.node_id(), epoch: 0, sequence: 0 };
        let empty = Arc::new(Routed::new(topic, Payload::default(), origin));
        for recipient in recipients {
            recipient.session.inherit(recipient.clearing(&empty));
        }
    }
}
