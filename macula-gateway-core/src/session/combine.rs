//! Merges several gateways' snapshots of one session. Performs no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use macula::pubsub::durable::SpanSet;
use macula_mqtt::QoS;

use crate::delivery::Delivery;
use crate::lane;
use crate::message::Routed;
use crate::session::replication::Snapshot;
use crate::store::SavedDelivery;

/// The result of merging snapshots.
#[derive(Debug, Default)]
pub(super) struct Combined {
    /// Deliveries that were sent but not completed, with the delivery numbers the client saw.
    pub(super) given: Vec<SavedDelivery>,
    /// All other deliveries, in publishing order for each publisher and topic.
    pub(super) waiting: Vec<Delivery>,
    /// Keys of recently completed messages, ending with those of the first snapshot.
    pub(super) done: Vec<u64>,
    /// The unions of the snapshots' [queued](Snapshot::queued) and [completed](Snapshot::completed) positions.
    pub(super) queued: SpanSet,
    pub(super) completed: SpanSet,
}

/// Sorts snapshots with the most authoritative first: the freshest, then that of the client's own gateway, then by latest
/// epoch, current before stale, and owner before replica.
pub(super) fn sort(snapshots: &mut [Snapshot]) {
    snapshots.sort_by_key(|Snapshot { record, may_be_stale, .. }| {
        (
            Reverse((record.claim().freshness(), record.is_first_hand(), record.epoch())),
            *may_be_stale,
            record.is_copy,
        )
    });
}

/// Merges [sorted](sort) snapshots, omitting duplicates and completed messages. Messages from a stale
/// snapshot are kept only if no current snapshot can tell whether they were completed.
pub(super) fn combine(mut snapshots: Vec<Snapshot>) -> Combined {
    let mut queued = <SpanSet>::default();
    let mut completed = <SpanSet>::default();
    for snapshot in &snapshots {
        queued.extend(snapshot.queued.iter());
        completed.extend(snapshot.completed.iter());
    }
    if let Some(first) = snapshots.first().filter(|first| !first.may_be_stale) {
        // Drop stale messages without an outbox position. Only a position shows whether an old message was completed.
        let may_lack_some = !first.record.is_original;
        for stale in snapshots.iter_mut().filter(|snapshot| snapshot.may_be_stale) {
            stale.queue.retain(|saved| may_lack_some && saved.delivery.message.position.is_some());
            stale.done.clear();
        }
    }
    // Another owner's messages may lie between those that the client has completed.
    if let Some((first, others)) = snapshots.split_first_mut() {
        let is_rival = |it: &&mut Snapshot| {
            !it.record.is_copy && !it.may_be_stale && !lane::have_common_past(&it.completed, &first.completed)
        };
        for rival in others.iter_mut().filter(is_rival) {
            remove_doubtful_positions(&mut rival.queue, &first.completed);
        }
    }
    for (at, Snapshot { queue, completed: own, record, .. }) in snapshots.iter_mut().enumerate() {
        queue.retain(|SavedDelivery { delivery, .. }| {
            let Some(position) = delivery.message.position else { return true };
            // A replica learns the number of a QoS 2 delivery before it is sent, unless it has missed the owner's notes.
            let is_missed = record.is_copy && delivery.quality == QoS::ExactlyOnce && !delivery.repeated;
            let covers = |ranges: &SpanSet| match record.is_copy {
                true => lane::is_completed_at_replica(ranges, position),
                false => lane::is_completed(ranges, position),
            };
            // The first snapshot's own ranges also cover the messages that it still has to deliver.
            !covers(&completed) || (at == 0 && covers(own) && !is_missed)
        });
    }
    let done: Vec<u64> = snapshots.iter().rev().flat_map(|snapshot| &snapshot.done).copied().collect();
    let done_keys: BTreeSet<u64> = done.iter().copied().collect();
    let newest = snapshots.first().map_or(0, |first| first.record.stamp);
    // A replica that was restored from disk has its own numbering.
    let has_numbers = |of: &Snapshot| of.record.stamp == newest && !(of.may_be_stale && of.record.is_copy);
    // One replica may know a delivery's number before the other.
    let mut numbered = BTreeMap::new();
    for saved in
        snapshots.iter().filter(|snapshot| has_numbers(snapshot)).flat_map(|snapshot| &snapshot.queue)
    {
        if saved.is_received || saved.delivery.repeated {
            let entry =
                numbered.entry(saved.delivery.message.key()).or_insert((saved.delivery.number, false));
            entry.1 |= saved.is_received;
        }
    }
    let mut given = Vec::new();
    let mut waiting = Vec::new();
    let mut numbers = BTreeSet::new();
    // Index of each message in the first snapshot. A message that is missing there gets its predecessor's index.
    let mut places: BTreeMap<u64, usize> = BTreeMap::new();
    for (at, snapshot) in snapshots.into_iter().enumerate() {
        let has_numbers = has_numbers(&snapshot);
        let mut place = 0;
        for (nth, saved) in snapshot.queue.into_iter().enumerate() {
            let SavedDelivery { delivery, is_received } = &saved;
            let key = delivery.message.key();
            let was_given = *is_received || (delivery.repeated && delivery.message.position.is_none());
            if let Some(known) = places.get(&key) {
                place = *known;
                continue;
            }
            // Skip QoS 2 deliveries that a previous gateway sent, if the client has them or may have completed them
            // at a later one. A position would have shown that.
            let is_once = delivery.quality == QoS::ExactlyOnce;
            if done_keys.contains(&key) || (at > 0 && was_given && is_once && !has_numbers) {
                continue;
            }
            if at == 0 {
                place = nth + 1;
            }
            places.insert(key, place);
            match numbered.get(&key) {
                Some(&(number, is_received)) if numbers.insert(number) => {
                    given.push(SavedDelivery {
                        delivery: Delivery { number, repeated: true, ..saved.delivery },
                        is_received,
                    });
                }
                _ => waiting.push(((place, at), saved.delivery)),
            }
        }
    }
    waiting.sort_by_key(|(place, _)| *place);
    let waiting = waiting.into_iter().map(|(_, delivery)| delivery).collect();
    Combined { given, waiting: in_order(waiting), done, queued, completed }
}

/// Removes the positions that `completed` may include by mistake, so that those messages are recognized by key alone.
pub(super) fn remove_doubtful_positions(queue: &mut [SavedDelivery], completed: &SpanSet) {
    for SavedDelivery { delivery, .. } in queue {
        if delivery.message.position.is_some_and(|position| lane::is_doubtful(completed, position)) {
            delivery.message = Arc::new(delivery.message.without_position());
        }
    }
}

/// Restores each publisher's order: by position where there is one, and otherwise within each topic.
fn in_order(deliveries: Vec<Delivery>) -> Vec<Delivery> {
    let mut sources: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for (at, delivery) in deliveries.iter().enumerate() {
        let Routed { topic, origin, position, .. } = &*delivery.message;
        let source = position.map(|position| position.source).ok_or((topic, origin.publisher, origin.epoch));
        sources.entry(source).or_default().push(at);
    }
    let mut order: Vec<usize> = (0..deliveries.len()).collect();
    for places in sources.into_values() {
        let mut sorted = places.clone();
        sorted.sort_by_key(|at| {
            let message = &deliveries[*at].message;
            message.position.map_or(message.origin.sequence, |position| position.number)
        });
        places.into_iter().zip(sorted).for_each(|(place, at)| order[place] = at);
    }
    order.into_iter().map(|at| deliveries[at].clone()).collect()
}

#[cfg(test)]
mod tests {
    use macula::NodeId;
    use macula::pubsub::Payload;
    use macula::pubsub::durable::Span;

    use super::*;
    use crate::message::{Origin, Position};
    use crate::store::SavedSession;

    fn delivery(topic: &str, sequence: u64) -> Delivery {
        let origin = Origin { publisher: NodeId::from_bytes([1; 32]), epoch: 1, sequence };
        let message = Arc::new(Routed::new(topic.parse().unwrap(), Payload::new(""), origin));
        let quality = QoS::ExactlyOnce;
        let identifiers = Arc::default();
        Delivery { number: 0, message, quality, retain: false, repeated: false, identifiers }
    }

    /// Builds a snapshot from pairs of sequence and delivery number. Number 0 marks an unsent message.
    fn snapshot(stamp: u64, messages: &[(u64, u64)]) -> Snapshot {
        let saved = |&(sequence, number): &(u64, u64)| {
            let delivery = Delivery { number, repeated: number > 0, ..delivery("a", sequence) };
            SavedDelivery { delivery, is_received: false }
        };
        let record = SavedSession { stamp, ..SavedSession::default() };
        let queue = messages.iter().map(saved).collect();
        Snapshot { record, queue, ..Snapshot::default() }
    }

    fn sequences<'d>(deliveries: impl IntoIterator<Item = &'d Delivery>) -> Vec<u64> {
        deliveries.into_iter().map(|delivery| delivery.message.origin.sequence).collect()
    }

    #[test]
    fn messages_are_reordered_only_within_their_source() {
        let mixed = [("a", 11), ("b", 2), ("a", 12), ("a", 3), ("b", 1)].map(|(topic, n)| delivery(topic, n));
        assert_eq!(sequences(&in_order(mixed.into())), [3, 1, 11, 12, 2]);
    }

    #[test]
    fn merging_keeps_the_uncompleted_messages_of_all_gateways() {
        let mut owner = snapshot(7, &[(2, 5), (3, 0)]);
        owner.done = vec![delivery("a", 1).message.key()];
        let mut replica = snapshot(7, &[(1, 4), (4, 0), (5, 6)]);
        let mut earlier = snapshot(3, &[(6, 5), (7, 0)]);
        replica.record.is_copy = true;
        earlier.may_be_stale = true;
        let mut all = vec![earlier, replica, owner];
        sort(&mut all);
        let Combined { given, waiting, .. } = combine(all);
        let numbers: Vec<u64> = given.iter().map(|saved| saved.delivery.number).collect();
        assert_eq!((sequences(given.iter().map(|saved| &saved.delivery)), numbers), (vec![2, 5], vec![5, 6]));
        assert_eq!(sequences(&waiting), [3, 4], "a stale gateway cannot know whether 6 and 7 were completed");
    }

    #[test]
    fn a_replica_drops_the_messages_whose_completion_it_has_missed() {
        let mut replica = snapshot(7, &[(1, 0), (2, 9), (4, 0)]);
        replica.record.is_copy = true;
        replica.completed.insert(Span { source: 1, first: 1, last: 3 });
        for SavedDelivery { delivery, .. } in &mut replica.queue {
            let mut message = delivery.message.without_position();
            message.position = Some(Position {
                source: 1,
                number: message.origin.sequence,
                is_local: false,
                is_live: false,
            });
            delivery.message = Arc::new(message);
        }
        let Combined { given, waiting, .. } = combine(vec![replica]);
        assert_eq!(sequences(given.iter().map(|saved| &saved.delivery)), [2]);
        assert_eq!(sequences(&waiting), [4]);
    }

    #[test]
    fn missed_messages_are_inserted_in_the_order_of_other_snapshots() {
        let of = |topics: &[&str]| {
            let queue = topics.iter().map(|topic| delivery(topic, 1));
            let queue = queue.map(|delivery| SavedDelivery { delivery, is_received: false }).collect();
            Snapshot { queue, ..snapshot(1, &[]) }
        };
        let all = vec![of(&["b", "d"]), of(&["a", "b", "c", "d", "e"])];
        let topics = combine(all).waiting.into_iter().map(|delivery| delivery.message.topic.to_string());
        assert_eq!(topics.collect::<Vec<_>>(), ["a", "b", "c", "d", "e"]);
    }

    #[test]
    fn delivery_numbers_of_a_restored_replica_are_ignored() {
        let mut replica = snapshot(7, &[(1, 4)]);
        replica.record.is_copy = true;
        replica.may_be_stale = true;
        let Combined { given, waiting, .. } = combine(vec![replica]);
        assert_eq!((given.len(), sequences(&waiting)), (0, vec![1]));
    }
}
