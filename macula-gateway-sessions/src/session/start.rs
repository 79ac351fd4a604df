//! Orders a new subscription's retained values before its live messages. A sans-IO state machine.
//!
//! ```text
//!   begin ── matching messages are postponed ──► end: retained values, then the postponed messages
//! ```
//!
//! A value that is published during the lookup is delivered once: as a live message if that arrived after the
//! subscription was established, and otherwise as a retained value. A persistent session gets a QoS 1 or 2 message in any case.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula::pubsub::Pattern;
use macula::pubsub::durable::OutboxPosition;
use macula::{Message, Name};
use macula_gateway_clients::lazy_box::Empty;
use tokio::time::Instant;

use crate::delivery::Incoming;

/// How long a live message can lag behind its retained value. Publishers store the value before sending the message.
const DEDUPLICATION_WINDOW: Duration = Duration::from_secs(60);

/// A session's retained-value lookups.
#[derive(Debug, Default)]
pub(super) struct Starts {
    begun: Vec<Start>,
    last: u64,
    waiting: Vec<Waiting>,
    delivered: Vec<DeliveredValues>,
}

/// The identifier of one lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd)]
pub(super) struct StartId(u64);

#[derive(Debug)]
struct Start {
    id: StartId,
    pattern: Pattern,
    /// Set once the lookup holds no more messages: the topics of those that have passed it.
    overtaken: Option<BTreeSet<Name>>,
    /// Whether it waits for [claimed](super::claims) messages instead of retained values.
    is_claim: bool,
}

#[derive(Debug)]
struct Waiting {
    postponed: Postponed,
    /// The latest lookup at its arrival. It never waits for a later one, because the gateway's durable subscription
    /// deletes its own copy when the earlier ones have ended.
    latest: StartId,
    /// Whether it also waits for the lookups of other topics, to keep its place among the messages.
    keeps_order: bool,
}

/// A message that is postponed until a lookup ends.
#[derive(Debug)]
pub(super) struct Postponed {
    pub(super) incoming: Incoming,
    pub(super) message: Message,
}

/// The retained values that one lookup delivered.
#[derive(Debug)]
struct DeliveredValues {
    at: Instant,
    /// Sorted by topic.
    values: Arc<[Message]>,
    /// Indices of the values that were not delivered.
    left_out: Vec<usize>,
}

impl Empty for Starts {
    const EMPTY: &'static Self =
        &Self { begun: Vec::new(), last: 0, waiting: Vec::new(), delivered: Vec::new() };
}

impl Starts {
    /// Starts holding the messages that match `pattern`.
    pub(super) fn begin(&mut self, pattern: Pattern) -> StartId {
        self.last += 1;
        let id = StartId(self.last);
        self.begun.push(Start { id, pattern, overtaken: None, is_claim: false });
        id
    }

    /// Lets the claimed messages that match a lookup's pattern pass from now on.
    pub(super) fn admit_claimed(&mut self, id: StartId) {
        self.begun.iter_mut().filter(|start| start.id == id).for_each(|start| start.is_claim = true);
    }

    /// Returns whether claimed messages on `topic` are [admitted](Self::admit_claimed).
    pub(super) fn is_claiming(&self, topic: &Name) -> bool {
        self.begun.iter().any(|start| start.is_claim && start.pattern.matches(topic))
    }

    /// Returns whether `message` is a claimed one, for which the postponed messages wait.
    pub(super) fn awaits(&self, message: &Message) -> bool {
        self.is_claiming(&message.topic) && OutboxPosition::adoption_of(message) == OutboxPosition::CLAIMED
    }

    /// Returns whether any lookup is in progress.
    pub(super) const fn is_waiting(&self) -> bool {
        !self.begun.is_empty()
    }

    /// Records that a message is queued, which supersedes the value of its topic in the lookups that it has overtaken.
    pub(super) fn passed(&mut self, topic: &Name) {
        for start in self.begun.iter_mut().filter(|start| start.pattern.matches(topic)) {
            start.overtaken.iter_mut().for_each(|topics| _ = topics.insert(topic.clone()));
        }
    }

    /// Stops postponing messages for the current lookups, and returns the postponed ones.
    pub(super) fn release(&mut self) -> Vec<Postponed> {
        self.begun.iter_mut().for_each(|start| _ = start.overtaken.get_or_insert_default());
        self.waiting.drain(..).map(|waiting| waiting.postponed).collect()
    }

    /// Returns whether no lookup is in progress and no delivered value is recorded.
    pub(super) const fn is_empty(&self) -> bool {
        self.begun.is_empty() && self.delivered.is_empty()
    }

    /// Returns whether messages on `topic` have to be postponed.
    pub(super) fn holds(&self, topic: &Name) -> bool {
        self.begun.iter().any(|start| start.overtaken.is_none() && start.pattern.matches(topic))
    }

    /// Returns the number of postponed messages.
    pub(super) const fn postponed(&self) -> usize {
        self.waiting.len()
    }

    /// Holds a message until the current lookups of its topic have ended, or all current ones if it `keeps_order`.
    pub(super) fn hold(&mut self, postponed: Postponed, keeps_order: bool) {
        self.waiting.push(Waiting { postponed, latest: StartId(self.last), keeps_order });
    }

    /// Returns whether a delivered retained value makes this message a duplicate. Also frees the expired values.
    pub(super) fn was_delivered(&mut self, message: &Message) -> bool {
        if self.delivered.is_empty() {
            return false;
        }
        self.delivered.retain(|delivered| delivered.at.elapsed() < DEDUPLICATION_WINDOW);
        self.delivered.iter().any(|delivered| delivered.covers(message))
    }

    /// Ends a lookup with its `values`, sorted by topic. Returns the indices of those to deliver, and the messages
    /// that are no longer postponed.
    pub(super) fn end(&mut self, id: StartId, values: &Arc<[Message]>) -> (Vec<usize>, Vec<Postponed>) {
        let Some(at) = self.begun.iter().position(|start| start.id == id) else { return Default::default() };
        let overtaken = self.begun.remove(at).overtaken.unwrap_or_default();
        if self.begun.is_empty() {
            self.begun.shrink_to_fit();
        }
        let is_brought = |value: &Message| {
            overtaken.contains(&value.topic)
                || self.waiting.iter().any(|it| id <= it.latest && brings(&it.postponed.message, value))
        };
        let (left_out, to_send): (Vec<usize>, Vec<usize>) =
            (0..values.len()).partition(|at| is_brought(&values[*at]));
        if !to_send.is_empty() {
            self.delivered.push(DeliveredValues { at: Instant::now(), values: values.clone(), left_out });
        }
        let (waiting, released): (Vec<_>, Vec<_>) = std::mem::take(&mut self.waiting)
            .into_iter()
            .partition(|it| self.begun.iter().any(|start| it.waits_for(start)));
        self.waiting = waiting;
        (to_send, released.into_iter().map(|it| it.postponed).collect())
    }
}

impl Waiting {
    fn waits_for(&self, start: &Start) -> bool {
        start.overtaken.is_none()
            && start.id <= self.latest
            && (self.keeps_order || start.pattern.matches(&self.postponed.message.topic))
    }
}

/// Returns whether the live stream that contains `message` also delivers or supersedes `value`.
fn brings(message: &Message, value: &Message) -> bool {
    let is_of_source = message.publisher == value.publisher && message.epoch == value.epoch;
    message.topic == value.topic
        && (message.is_last_value() || is_of_source && message.sequence <= value.sequence)
}

impl DeliveredValues {
    fn covers(&self, message: &Message) -> bool {
        let at = self.values.binary_search_by(|value| value.topic.cmp(&message.topic));
        at.is_ok_and(|at| message.is_covered_by(&self.values[at]) && !self.left_out.contains(&at))
    }
}
