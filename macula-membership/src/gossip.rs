//! The queue of updates being disseminated. Each is sent to every neighbour that is not known to have it.
//!
//! The overlay is a connected graph, so an update reaches all reachable members in as many rounds as the
//! graph's diameter. Updates are not sent back to their sources, so each costs a member at most one message
//! per neighbour. SWIM §4.1 instead sends each update to random members λ log n times. For feedback, see
//! Demers et al., "Epidemic algorithms", §1.4.

use std::collections::BTreeMap;
use std::time::Duration;

use hashbrown::HashTable;
use macula_proto::{NodeId, Timestamp};

use crate::Update;
use crate::config::RINGS_MAX;
use crate::message::ACCUSATION_BYTES_MAX;
use crate::roster::keyed;

/// Maximum number of updates skipped while filling a packet, because they do not fit or the receiver has
/// them.
const SKIPPED_MAX: usize = 128;

/// Accusations may use up to a third of a packet.
const ACCUSATIONS_SHARE: usize = 3;

/// Maximum number of recipients tracked per update, equal to the maximum number of neighbours.
const RECIPIENTS_MAX: usize = 2 * RINGS_MAX;

/// Sentinel send count for a member that sent us the update.
const KNOWN: u32 = 15;

/// Kind of update. The queue holds at most one update per category and subject.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Category {
    Statement,
    Suspicion { by: NodeId },
    Death,
}

/// Transmit count and a decreasing serial number. The lowest is sent first, which prefers the least
/// transmitted and then the newest update.
type Priority = (u32, u64);

type Queue = BTreeMap<Priority, u32>;

/// Index of the statement queue.
const STATEMENTS: usize = 0;

/// Index of the accusation queue.
const ACCUSATIONS: usize = 1;

/// A bounded priority queue of updates. When it is full, the most transmitted update is dropped.
///
/// Statements and accusations each get half of the capacity, so that a flood of false accusations cannot
/// evict the statements that refute them.
///
/// Updates stay in a fixed slot. Sending one only moves its slot index within the priority queue.
#[derive(Debug)]
pub(crate) struct GossipQueue {
    /// Indexed by [`STATEMENTS`] and [`ACCUSATIONS`].
    queues: [Queue; 2],
    /// Slot indices, hashed by subject only so that one lookup finds all updates about a member.
    slots: HashTable<u32>,
    items: Vec<Option<Item>>,
    free: Vec<u32>,
    serial: u64,
    hash_key: u64,
    items_max: usize,
}

#[derive(Debug)]
struct Item {
    update: Update,
    priority: Priority,
    since: Timestamp,
    sends: SendCounts,
    /// Encoded size of the update.
    bytes: u32,
}

/// Per-neighbour transmit counts of an update, keyed by id prefix. If two prefixes collide, one of the
/// members may miss the update from this node, but still gets it from its other neighbours.
#[derive(Debug, Default)]
struct SendCounts {
    /// Each entry packs 28 bits of the id and a 4-bit count.
    marks: [u32; RECIPIENTS_MAX],
    len: u8,
}

impl SendCounts {
    fn times(&self, id: &NodeId) -> u32 {
        self.of(mark(id)).map_or(0, |known| known & KNOWN)
    }

    fn set(&mut self, id: &NodeId, times: u32) {
        let mark = mark(id);
        let times = times.min(KNOWN);
        let known = &mut self.marks[..usize::from(self.len)];
        if let Some(known) = known.iter_mut().find(|known| **known & !KNOWN == mark) {
            *known = mark | times;
        } else if usize::from(self.len) < RECIPIENTS_MAX {
            self.marks[usize::from(self.len)] = mark | times;
            self.len += 1;
        }
    }

    fn of(&self, mark: u32) -> Option<u32> {
        self.marks[..usize::from(self.len)].iter().copied().find(|known| known & !KNOWN == mark)
    }
}

fn mark(id: &NodeId) -> u32 {
    let [a, b, c, d, ..] = *id.as_bytes();
    u32::from_le_bytes([a, b, c, d]) & !KNOWN
}

/// The members that should receive an update, and the number of transmissions to each.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Recipients<'a> {
    /// An update leaves the queue once all of these members have it.
    pub(crate) neighbours: &'a [NodeId],
    /// Transmissions per neighbour. At least 1, and higher with few neighbours to compensate for packet loss.
    pub(crate) times: u32,
}

impl Recipients<'_> {
    fn is_done(&self, sends: &SendCounts) -> bool {
        !self.neighbours.is_empty() && self.neighbours.iter().all(|id| sends.times(id) >= self.times)
    }
}

fn category(update: &Update) -> Category {
    match update {
        Update::Statement(_) => Category::Statement,
        Update::Suspect(accusation) => Category::Suspicion { by: accusation.accuser() },
        Update::Dead(_) | Update::Doubt(_) => Category::Death,
    }
}

impl GossipQueue {
    /// Creates an empty queue with capacity `items_max`. The secret `hash_key` prevents hash flooding.
    pub(crate) const fn new(items_max: usize, hash_key: u64) -> Self {
        Self {
            queues: [Queue::new(), Queue::new()],
            slots: HashTable::new(),
            items: Vec::new(),
            free: Vec::new(),
            serial: 0,
            hash_key,
            items_max,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn len(&self) -> usize {
        self.queues.iter().map(Queue::len).sum()
    }

    /// Returns whether any update has not been sent yet.
    pub(crate) fn has_fresh(&self) -> bool {
        let firsts = self.queues.iter().filter_map(Queue::first_key_value);
        firsts.map(|(priority, _)| priority).any(|(times_sent, _)| *times_sent == 0)
    }

    /// Queues an update received from `source` and drops those that it supersedes. Returns whether another
    /// update was evicted to make room.
    ///
    /// If the member's previous statement is still queued, the new one is ranked behind all unsent updates.
    pub(crate) fn push(&mut self, now: Timestamp, update: Update, source: Option<NodeId>) -> bool {
        let subject = update.subject();
        let mut deprioritised = false;
        match category(&update) {
            Category::Statement => {
                deprioritised = self.has_statement(&subject);
                self.retract(&subject, |_| true);
            }
            Category::Death => self.retract(&subject, |category| category != Category::Statement),
            again @ Category::Suspicion { .. } => self.retract(&subject, |category| category == again),
        }
        let half = self.items_max / 2;
        let queue = &mut self.queues[queue_of(&update)];
        let full = queue.len() >= half;
        if full && let Some((_, last)) = queue.pop_last() {
            self.vacate(last);
        }
        let bytes = update.wire_len() as u32;
        let mut sends = SendCounts::default();
        source.iter().for_each(|source| sends.set(source, KNOWN));
        self.serial = self.serial.wrapping_sub(1);
        let priority = (u32::from(deprioritised), self.serial);
        let slot = self.free.pop().unwrap_or_else(|| {
            self.items.push(None);
            self.items.len() as u32 - 1
        });
        self.queues[queue_of(&update)].insert(priority, slot);
        self.items[slot as usize] = Some(Item { update, priority, since: now, sends, bytes });
        let key = self.hash_key;
        let items = &self.items;
        self.slots.insert_unique(keyed(key, &subject), slot, |slot| subject_hash(items, *slot, key));
        full
    }

    /// Records that `from` already has `update`, so that it is not sent there.
    pub(crate) fn mark_known(&mut self, from: &NodeId, update: &Update, recipients: Recipients<'_>) {
        let hash = keyed(self.hash_key, &update.subject());
        let found = self.slots.find(hash, |slot| self.is_of(*slot, update));
        if let Some(slot) = found.copied()
            && let Some(item) = &mut self.items[slot as usize]
        {
            item.sends.set(from, KNOWN);
            if recipients.is_done(&item.sends) {
                self.remove(slot);
            }
        }
    }

    /// Resets the transmit counts for `id` after a reconnect, since packets on the old connection may have
    /// been lost.
    pub(crate) fn on_link(&mut self, id: &NodeId) {
        for item in self.items.iter_mut().flatten() {
            if (1..KNOWN).contains(&item.sends.times(id)) {
                item.sends.set(id, 0);
            }
        }
    }

    /// Appends up to `room` bytes of updates for `to` to `out` and counts them as sent. Accusations get a
    /// third of the space, or all of it if no statements are queued.
    pub(crate) fn take(
        &mut self,
        to: &NodeId,
        room: usize,
        recipients: Recipients<'_>,
        out: &mut Vec<Update>,
    ) {
        let share = if self.queues[STATEMENTS].is_empty() { room } else { room / ACCUSATIONS_SHARE };
        let (accusations, bytes) = self.pick(ACCUSATIONS, to, share, recipients);
        let (statements, _) = self.pick(STATEMENTS, to, room - bytes, recipients);
        for slot in statements.into_iter().chain(accusations) {
            if let Some(item) = &self.items[slot as usize] {
                out.push(item.update.clone());
            }
            self.count(slot, to, recipients);
        }
    }

    /// Selects up to `room` bytes of updates for `to` from one queue. Returns their slots and total size.
    fn pick(&self, queue: usize, to: &NodeId, room: usize, recipients: Recipients<'_>) -> (Vec<u32>, usize) {
        let mut picked = Vec::new();
        let mut left = room;
        let mut skipped = 0;
        for slot in self.queues[queue].values() {
            let Some(item) = &self.items[*slot as usize] else { continue };
            let rest = left.checked_sub(item.bytes as usize);
            let wanted = item.sends.times(to) < recipients.times && item.update.subject() != *to;
            let Some(rest) = rest.filter(|_| wanted) else {
                skipped += 1;
                if skipped > SKIPPED_MAX {
                    break;
                }
                continue;
            };
            left = rest;
            picked.push(*slot);
            if left < ACCUSATION_BYTES_MAX {
                break;
            }
        }
        (picked, room - left)
    }

    /// Drops updates that are older than `age` and were sent at least once. Members that missed them catch up
    /// through anti-entropy.
    pub(crate) fn expire(&mut self, now: Timestamp, age: Duration) {
        let stale = |slot: &u32| {
            let item = self.items[*slot as usize].as_ref();
            item.is_some_and(|item| item.priority.0 > 0 && now.since(item.since) > age)
        };
        let stale: Vec<u32> = self.queues.iter().flat_map(Queue::values).copied().filter(stale).collect();
        for slot in stale {
            self.remove(slot);
        }
        if self.is_empty() {
            // Release the memory allocated during a burst of updates.
            self.items = Vec::new();
            self.free = Vec::new();
            self.slots = HashTable::new();
        }
    }

    fn count(&mut self, slot: u32, to: &NodeId, recipients: Recipients<'_>) {
        let Some(item) = &mut self.items[slot as usize] else { return };
        item.sends.set(to, item.sends.times(to) + 1);
        let queue = &mut self.queues[queue_of(&item.update)];
        queue.remove(&item.priority);
        item.priority.0 += 1;
        if recipients.is_done(&item.sends) {
            self.vacate(slot);
        } else {
            queue.insert(item.priority, slot);
        }
    }

    /// Returns whether a statement by `subject` is queued.
    fn has_statement(&self, subject: &NodeId) -> bool {
        let is_it = |slot: &u32| match self.items[*slot as usize].as_ref().map(|item| &item.update) {
            Some(Update::Statement(statement)) => statement.id() == *subject,
            _ => false,
        };
        self.slots.find(keyed(self.hash_key, subject), is_it).is_some()
    }

    /// Drops the updates about `subject` whose category satisfies `outdated`.
    fn retract(&mut self, subject: &NodeId, outdated: impl Fn(Category) -> bool) {
        let hash = keyed(self.hash_key, subject);
        let is_outdated = |slot: &&u32| {
            let update = self.items[**slot as usize].as_ref().map(|item| &item.update);
            update.is_some_and(|update| update.subject() == *subject && outdated(category(update)))
        };
        let mut found: Vec<u32> = Vec::new();
        // A search without a match visits all slots that have the hash.
        self.slots.find(hash, |slot| {
            found.extend(is_outdated(&slot).then_some(*slot));
            false
        });
        for slot in found {
            self.remove(slot);
        }
    }

    fn remove(&mut self, slot: u32) {
        if let Some(item) = &self.items[slot as usize] {
            self.queues[queue_of(&item.update)].remove(&item.priority);
            self.vacate(slot);
        }
    }

    /// Frees the slot of an update that was taken out of its queue.
    fn vacate(&mut self, slot: u32) {
        let Some(item) = self.items[slot as usize].take() else { return };
        let hash = keyed(self.hash_key, &item.update.subject());
        if let Ok(entry) = self.slots.find_entry(hash, |other| *other == slot) {
            entry.remove();
        }
        self.free.push(slot);
    }

    fn is_of(&self, slot: u32, other: &Update) -> bool {
        let update = self.items[slot as usize].as_ref().map(|item| &item.update);
        update
            .is_some_and(|update| update.subject() == other.subject() && category(update) == category(other))
    }
}

fn queue_of(update: &Update) -> usize {
    if category(update) == Category::Statement { STATEMENTS } else { ACCUSATIONS }
}

fn subject_hash(items: &[Option<Item>], slot: u32, key: u64) -> u64 {
    items[slot as usize].as_ref().map_or(0, |item| keyed(key, &item.update.subject()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use macula_proto::SecretKey;

    use super::*;
    use crate::{Accusation, Incarnation};

    /// Packet space for exactly one accusation.
    const ONE: usize = ACCUSATION_BYTES_MAX;

    fn id(n: u8) -> NodeId {
        NodeId::from_bytes([n; 32])
    }

    fn accusation(about: u8, by: u8) -> Arc<Accusation> {
        Arc::new(Accusation::new(&SecretKey::from_seed([by; 32]), id(about), Incarnation(1)))
    }

    fn suspect(about: u8, by: u8) -> Update {
        Update::Suspect(accusation(about, by))
    }

    fn push(queue: &mut GossipQueue, update: Update) -> bool {
        queue.push(Timestamp::ZERO, update, None)
    }

    fn recipients(neighbours: &[NodeId]) -> Recipients<'_> {
        Recipients { neighbours, times: 1 }
    }

    fn subjects(queue: &mut GossipQueue, to: u8, room: usize) -> Vec<u8> {
        let mut out = Vec::new();
        queue.take(&id(to), room, recipients(&[id(7), id(8), id(9)]), &mut out);
        out.iter().map(|update| update.subject().as_bytes()[0]).collect()
    }

    #[test]
    fn least_sent_update_goes_first_and_once_per_neighbour() {
        let mut queue = GossipQueue::new(16, 7);
        push(&mut queue, suspect(1, 0));
        assert_eq!(subjects(&mut queue, 9, ONE), [1]);
        push(&mut queue, suspect(2, 0));
        assert_eq!(subjects(&mut queue, 8, ONE), [2]);
        assert_eq!(subjects(&mut queue, 8, 2 * ONE), [1]);
        assert_eq!(subjects(&mut queue, 7, 2 * ONE), [2, 1]);
        assert_eq!(queue.len(), 1, "the first update should have reached all neighbours");
        assert_eq!(subjects(&mut queue, 7, 2 * ONE), []);
        assert_eq!(subjects(&mut queue, 9, 2 * ONE), [2]);
        assert!(queue.is_empty());
    }

    #[test]
    fn update_is_not_sent_to_its_source_or_subject() {
        let mut queue = GossipQueue::new(16, 7);
        queue.push(Timestamp::ZERO, suspect(1, 0), Some(id(7)));
        assert!(subjects(&mut queue, 7, 1_000).is_empty());
        assert!(subjects(&mut queue, 1, 1_000).is_empty());
        let neighbours = [id(7), id(8), id(9)];
        queue.mark_known(&id(8), &suspect(1, 0), recipients(&neighbours));
        assert!(subjects(&mut queue, 8, 1_000).is_empty());
        queue.mark_known(&id(9), &suspect(1, 0), recipients(&neighbours));
        assert!(queue.is_empty(), "all neighbours have the update");
    }

    #[test]
    fn update_is_resent_after_reconnect() {
        let mut queue = GossipQueue::new(16, 7);
        push(&mut queue, suspect(1, 0));
        let neighbours = [id(9)];
        let mut out = Vec::new();
        let twice = Recipients { neighbours: &neighbours, times: 2 };
        queue.take(&id(9), 1_000, twice, &mut out);
        queue.on_link(&id(9));
        queue.take(&id(9), 1_000, twice, &mut out);
        assert_eq!((out.len(), queue.len()), (2, 1));
        queue.take(&id(9), 1_000, twice, &mut out);
        assert_eq!((out.len(), queue.len()), (3, 0));
    }

    #[test]
    fn death_replaces_suspicions_and_full_queue_drops_most_sent() {
        let mut queue = GossipQueue::new(4, 7);
        push(&mut queue, suspect(1, 1));
        push(&mut queue, suspect(1, 2));
        push(&mut queue, Update::Dead(accusation(1, 3)));
        assert_eq!(subjects(&mut queue, 9, 1_000), [1]);
        assert!(!push(&mut queue, suspect(2, 0)));
        assert!(push(&mut queue, suspect(3, 0)), "full");
        assert_eq!(subjects(&mut queue, 8, 1_000), [3, 2]);
    }

    #[test]
    fn only_sent_updates_expire() {
        let mut queue = GossipQueue::new(16, 7);
        push(&mut queue, suspect(1, 0));
        assert_eq!(subjects(&mut queue, 9, ONE), [1]);
        push(&mut queue, suspect(2, 0));
        let age = Duration::from_secs(5);
        queue.expire(Timestamp::ZERO + age, age);
        assert_eq!(queue.len(), 2);
        queue.expire(Timestamp::ZERO + age * 2, age);
        assert_eq!(subjects(&mut queue, 9, 1_000), [2]);
    }
}
