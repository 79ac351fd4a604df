//! Orders the messages of a backlog that has received some from another gateway's copy.

use std::collections::{BTreeMap, HashMap};

use macula_gateway_clients::hash::hash;
use macula_gateway_clients::message::Routed;

/// The properties of a message that determine its place.
#[derive(Clone, Copy)]
pub(crate) struct OrderKey {
    key: u64,
    /// The publisher if the message has passed through its outbox, and otherwise its run and the topic.
    source: u64,
    /// The outbox's run. Each run has its own numbers, and no order among runs is recorded.
    run: u64,
    number: u64,
}

impl OrderKey {
    /// The key of a message that cannot be read.
    pub(crate) const UNKNOWN: Self = Self { key: 0, source: 0, run: 0, number: 0 };

    pub(crate) fn of(message: &Routed) -> Self {
        let Routed { topic, origin, .. } = message;
        let (source, run, number) = match message.outbox_position() {
            Some(position) => (hash(&[origin.publisher.as_bytes()]), position.source, position.number),
            None => {
                let epoch = origin.epoch.to_le_bytes();
                (hash(&[origin.publisher.as_bytes(), &epoch, topic.as_str().as_bytes()]), 0, origin.sequence)
            }
        };
        Self { key: message.key(), source, run, number }
    }
}

/// Returns the indices of `messages` in the order of delivery. `messages` has the received ones first, and `template` the
/// keys of all messages in the sender's copy.
///
/// The result follows the template, which also has the order of a client that has published through several nodes. Each
/// other message stays in front of its successor. Each publisher's own order overrides both.
pub(crate) fn merge_order(messages: &[OrderKey], template: &[u64]) -> Vec<usize> {
    let places: HashMap<u64, usize> = template.iter().enumerate().rev().map(|(at, key)| (*key, at)).collect();
    let mut next = usize::MAX;
    let mut ranked = Vec::with_capacity(messages.len());
    for (at, message) in messages.iter().enumerate().rev() {
        next = places.get(&message.key).copied().unwrap_or(next);
        ranked.push((next, at));
    }
    drop(places);
    ranked.sort_unstable();
    let mut order: Vec<usize> = ranked.into_iter().map(|(_, at)| at).collect();

    let mut slots_by_source: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
    let mut run_starts = HashMap::new();
    for (slot, at) in order.iter().enumerate() {
        run_starts.entry(messages[*at].run).or_insert(slot);
        slots_by_source.entry(messages[*at].source).or_default().push(slot);
    }
    for slots in slots_by_source.into_values() {
        let mut sorted: Vec<usize> = slots.iter().map(|slot| order[*slot]).collect();
        sorted.sort_by_key(|at| (run_starts[&messages[*at].run], messages[*at].number));
        slots.into_iter().zip(sorted).for_each(|(slot, at)| order[slot] = at);
    }
    order
}

/// Applies [`merge_order`] to items that each have a message.
pub(crate) fn merged<T: Clone>(items: &[T], message: impl Fn(&T) -> &Routed, template: &[u64]) -> Vec<T> {
    let keys: Vec<OrderKey> = items.iter().map(|item| OrderKey::of(message(item))).collect();
    merge_order(&keys, template).into_iter().map(|at| items[at].clone()).collect()
}

#[cfg(test)]
#[path = "order_test.rs"]
mod tests;
