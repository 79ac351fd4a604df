//! Subscriptions that begin with retained values: a machine without I/O.
//!
//! ```text
//!   begin ── messages that match wait ──► end: the values first, then what waited
//! ```
//!
//! A value that is published while it is looked up comes once: as a message if that came since the subscription stands, else as a value.

use std::sync::Arc;
use std::time::Duration;

use macula::pubsub::Pattern;
use macula::{Message, Name};
use tokio::time::Instant;

use super::Incoming;

/// A message that says the same as a retained value comes no later than this: its publisher has the value kept first, and then sends it.
const DEDUPLICATION_WINDOW: Duration = Duration::from_secs(60);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Starts {
    begun: Vec<Start>,
    last: u64,
    delivered: Vec<DeliveredValues>,
}

/// Which beginning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StartId(u64);

#[derive(Debug)]
struct Start {
    id: StartId,
    pattern: Pattern,
    held: Vec<Held>,
}

/// A message that waits for retained values.
#[derive(Debug)]
pub(super) struct Held {
    pub(super) incoming: Incoming,
    pub(super) message: Message,
}

/// Values that the client was given.
#[derive(Debug)]
struct DeliveredValues {
    at: Instant,
    /// In order of topic.
    values: Arc<[Message]>,
    /// Places of those that it was not given.
    left_out: Vec<usize>,
}

impl Starts {
    /// From now on, messages that match wait.
    pub(super) fn begin(&mut self, pattern: Pattern) -> StartId {
        self.last += 1;
        let id = StartId(self.last);
        self.begun.push(Start { id, pattern, held: Vec::new() });
        id
    }

    /// Returns whether any lookup is in progress.
    pub(super) const fn is_waiting(&self) -> bool {
        !self.begun.is_empty()
    }

    /// Whether a message of this topic has to wait.
    pub(super) fn holds(&self, topic: &Name) -> bool {
        self.begun.iter().any(|start| start.pattern.matches(topic))
    }

    /// Has a message wait. `false`: there are `held_max` already.
    pub(super) fn hold(&mut self, held: Held, held_max: usize) -> bool {
        let topic = &held.message.topic;
        let at = self.begun.iter().position(|start| start.pattern.matches(topic));
        let start = self.begun.get_mut(at.unwrap_or(0));
        let start = start.filter(|start| start.held.len() < held_max);
        start.map(|start| start.held.push(held)).is_some()
    }

    /// Whether the client has a retained value that says the same as this message.
    pub(super) fn was_delivered(&mut self, message: &Message) -> bool {
        if self.delivered.is_empty() {
            return false;
        }
        self.delivered.retain(|delivered| delivered.at.elapsed() < DEDUPLICATION_WINDOW);
        self.delivered.iter().any(|delivered| delivered.covers(message))
    }

    /// The values are there, in order of topic. Returns the places of those to be given to the client, and what waited.
    pub(super) fn end(&mut self, id: StartId, values: &Arc<[Message]>) -> (Vec<usize>, Vec<Held>) {
        let Some(at) = self.begun.iter().position(|start| start.id == id) else { return Default::default() };
        let held = self.begun.remove(at).held;
        let is_brought = |value: &Message| held.iter().any(|held| brings(&held.message, value));
        let (left_out, given): (Vec<usize>, Vec<usize>) =
            (0..values.len()).partition(|at| !held.is_empty() && is_brought(&values[*at]));
        if !given.is_empty() {
            self.delivered.push(DeliveredValues { at: Instant::now(), values: values.clone(), left_out });
        }
        (given, held)
    }
}

/// Whether what a value says, or something in its place, comes as a message since the subscription stands.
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
