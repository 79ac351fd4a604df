//! Sends connected MQTT clients the retained values and clearing messages that they missed during an outage.
//!
//! They are sent as live messages: MQTT reserves the retain flag for new subscriptions, and clients may ignore it
//! otherwise.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula::pubsub::{Pattern, Payload, RetainedLookup};
use macula::{Message, Name};
use macula_proto::{Clock as _, SystemClock};
use tokio::task::coop::consume_budget;
use tokio::time::Instant;

use super::known_values::Lacking;
use super::{Origin, Routed, Router};

/// Upper bound on the time between the end of an outage and its report, in either order.
const MARGIN: Duration = Duration::from_secs(15);

/// Maximum number of cleared topics in an [`Outage`].
const CLEARED_MAX: usize = 16_384;

/// A period in which this gateway may have missed retained messages.
#[derive(Debug)]
pub(crate) struct Outage {
    /// Start and end as Unix times.
    start: Duration,
    end: Duration,
    reported_at: Instant,
    /// Whether the gateway has just started, so that its subscribers' lookups are recent.
    pub(super) is_at_startup: bool,
    /// The topics that other gateways have cleared. A lookup cannot tell these from expired values.
    cleared: BTreeSet<Name>,
}

impl Outage {
    /// Creates an outage that has just ended after `period`.
    pub(crate) fn ended(period: Duration, is_at_startup: bool, cleared: impl Iterator<Item = Name>) -> Self {
        // Nodes date values by the system's clock, even where the gateway's is simulated.
        let now = Duration::from_millis(SystemClock::default().unix().0);
        Self {
            start: now.saturating_sub(period),
            end: now + MARGIN,
            reported_at: Instant::now(),
            is_at_startup,
            cleared: cleared.take(CLEARED_MAX).collect(),
        }
    }

    /// Extends this outage to include a `later` one.
    pub(crate) fn merge(&mut self, mut later: Self) {
        self.start = self.start.min(later.start);
        self.end = self.end.max(later.end);
        self.is_at_startup &= later.is_at_startup;
        if self.cleared.len() + later.cleared.len() > CLEARED_MAX {
            self.cleared.clear();
        }
        self.cleared.append(&mut later.cleared);
    }

    /// Returns whether `value` was published during the outage.
    pub(super) fn includes(&self, value: &Message) -> bool {
        value.published_at.is_some_and(|at| (self.start..=self.end).contains(&Duration::from_millis(at.0)))
    }

    /// Returns whether the outage may have been over `at` this time.
    pub(super) fn had_ended(&self, at: Instant) -> bool {
        at + MARGIN >= self.reported_at
    }
}

impl Router {
    /// Compares the store with the subscribers' values, and sends the differences. Repeating this sends nothing twice.
    pub(crate) async fn refresh(&self, outage: &Outage) {
        let patterns: Vec<Pattern> = self.interests.lock().keys().cloned().collect();
        for pattern in patterns {
            let Some(found) = self.stored(pattern.as_str()).await else { continue };
            for value in &found.values {
                self.refresh_value(value, outage);
                consume_budget().await;
            }
            for value in &found.deferred {
                if self.is_lacking(&value.without_payload(), outage)
                    && let Ok(Some(value)) = self.node.load_retained(value).await
                {
                    self.refresh_value(&value, outage);
                }
            }
        }
        for topic in &outage.cleared {
            if self.has_value(topic) && self.is_unset(topic).await && self.has_value(topic) {
                self.send_clearing(topic);
            }
        }
    }

    async fn stored(&self, pattern: &str) -> Option<RetainedLookup> {
        self.node.retained_deferring(&self.feed, self.node.realm(), pattern).await.ok()
    }

    /// Returns whether the store confirms that `topic` has no value.
    async fn is_unset(&self, topic: &Name) -> bool {
        let found = self.stored(topic.as_str()).await;
        found.is_some_and(|found| found.failed == 0 && found.values.is_empty() && found.deferred.is_empty())
    }

    fn has_value(&self, topic: &Name) -> bool {
        self.known_values.lock().has_value(topic)
    }

    fn is_lacking(&self, value: &Message, outage: &Outage) -> bool {
        self.known_values.lock().lacking(value, Routed::of(value).1, outage) != Lacking::default()
    }

    fn refresh_value(&self, value: &Message, outage: &Outage) {
        let (routed, quality) = Routed::of(value);
        // Held while queueing, so that a newer live message cannot be queued first.
        let mut known_values = self.known_values.lock();
        let lacking = known_values.lacking(value, quality, outage);
        if lacking == Lacking::default() {
            return;
        }
        known_values.routed(value);
        let routed = Arc::new(routed);
        let may_be_own = value.publisher == self.node.node_id();
        for recipient in self.audience(&value.topic).iter() {
            let lacks_value = if recipient.is_durable() { lacking.durable } else { lacking.live };
            if lacks_value && recipient.session.has_mqtt_client() && !(recipient.no_local && may_be_own) {
                recipient.session.push(recipient, recipient.incoming(&routed, quality, value), value);
            }
        }
    }

    fn send_clearing(&self, topic: &Name) {
        let mut known_values = self.known_values.lock();
        known_values.cleared(topic);
        let origin = Origin { publisher: self.node.node_id(), epoch: 0, sequence: 0 };
        let empty = Arc::new(Routed::new(topic.clone(), Payload::default(), origin));
        for recipient in self.audience(topic).iter() {
            if recipient.session.has_mqtt_client() && recipient.session.may_read(topic) {
                recipient.session.inherit(recipient.clearing(&empty));
            }
        }
    }
}
