//! The gossip queue: updates that are being spread. Each goes once to each neighbour that does not know it yet.
//!
//! The neighbours form a connected graph (see the overlay), so that an update reaches all reachable members within as many
//! rounds as the graph is wide, and costs each member at most one message a neighbour: it is not sent back to those it came
//! from. (SWIM §4.1 sends to random members instead, and so λ log n times. On feedback see Demers et al., "Epidemic
//! algorithms", §1.4.)

use std::collections::BTreeMap;
use std::time::Duration;

use hashbrown::HashTable;
use macula_proto::{NodeId, Timestamp};

use crate::Update;
use crate::message::ACCUSATION_BYTES_MAX;
use crate::overlay::RINGS_MAX;
use crate::roster::keyed;

/// After skipping this many updates that do not fit or are known to the receiver, a packet counts as full.
const PASSED_OVER_MAX: usize = 128;

/// Accusations take up to a third of a packet.
const ACCUSATIONS_SHARE: usize = 3;

/// Most members for which an update's deliveries are counted: as many as there can be neighbours.
const RECIPIENTS_MAX: usize = 2 * RINGS_MAX;

/// In place of a count: the member knows the update, since it sent it here.
const KNOWN: u32 = 15;

/// The queue holds one update of each category about each member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Category {
    Statement,
    Suspicion { by: NodeId },
    Death,
}

/// How often an update was sent, then a serial number that counts down. The smallest goes first: the least sent, and of
/// those the newest.
type Priority = (u32, u64);

type Queue = BTreeMap<Priority, u32>;

/// Index of the queue of members' statements about themselves.
const STATEMENTS: usize = 0;

/// Index of the queue of accusations.
const ACCUSATIONS: usize = 1;

/// The gossip queue. Bounded: when it is full, the update that was sent most often is dropped.
///
/// Statements and accusations have half of the room each, so that a flood of false accusations does not push out the
/// statements that refute them.
///
/// An update stays in its slot until it is dropped; sending it only moves the slot's number in the queue.
#[derive(Debug)]
pub(crate) struct GossipQueue {
    /// At the indices [`STATEMENTS`] and [`ACCUSATIONS`].
    queues: [Queue; 2],
    /// Finds an update's slot. Hashed by subject alone, so that all updates about one member are found together.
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
    /// On the wire.
    bytes: u32,
}

/// How often an update was sent to each neighbour. A part of each id is enough: if two members share it, one of them
/// may miss the update from this node, and gets it from its other neighbours.
#[derive(Debug, Default)]
struct SendCounts {
    /// 28 bits of the id, four of the count.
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

/// Which members an update is sent to, and how often.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Audience<'a> {
    /// An update that all of these know is dropped from the queue.
    pub(crate) neighbours: &'a [NodeId],
    /// How often it is sent to each: at least once, more often with few neighbours, to make up for lost packets.
    pub(crate) times: u32,
}

impl Audience<'_> {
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
    /// An empty queue for at most `items_max` updates. With the secret `hash_key`, nobody can choose ids that collide
    /// in the table.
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

    /// Whether there is an update that was not sent yet.
    pub(crate) fn has_fresh(&self) -> bool {
        let firsts = self.queues.iter().filter_map(Queue::first_key_value);
        firsts.map(|(priority, _)| priority).any(|(times_sent, _)| *times_sent == 0)
    }

    /// Adds an update that came from `source`, and drops those that it replaces. Returns whether another one had to be
    /// dropped for lack of room.
    ///
    /// A member whose last statement is still in the queue has to wait: its new one goes after everybody else's first.
    pub(crate) fn push(&mut self, now: Timestamp, update: Update, source: Option<NodeId>) -> bool {
        let subject = update.subject();
        let mut hurried = false;
        match category(&update) {
            Category::Statement => {
                hurried = self.has_statement(&subject);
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
        let priority = (u32::from(hurried), self.serial);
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

    /// `from` sent an update that this node has: there is no need to send it there.
    pub(crate) fn mark_known(&mut self, from: &NodeId, update: &Update, audience: Audience<'_>) {
        let hash = keyed(self.hash_key, &update.subject());
        let found = self.slots.find(hash, |slot| self.is_of(*slot, update));
        if let Some(slot) = found.copied()
            && let Some(item) = &mut self.items[slot as usize]
        {
            item.sends.set(from, KNOWN);
            if audience.is_done(&item.sends) {
                self.remove(slot);
            }
        }
    }

    /// The connection with `id` is new: what was sent over the old one may not have arrived, and is sent again.
    pub(crate) fn on_link(&mut self, id: &NodeId) {
        for item in self.items.iter_mut().flatten() {
            if (1..KNOWN).contains(&item.sends.times(id)) {
                item.sends.set(id, 0);
            }
        }
    }

    /// Appends to `out` the updates that `to` should get and that fit into `room` bytes, and counts them as sent.
    /// Accusations get a third of the room, or all of it if there are no statements.
    pub(crate) fn take(&mut self, to: &NodeId, room: usize, audience: Audience<'_>, out: &mut Vec<Update>) {
        let share = if self.queues[STATEMENTS].is_empty() { room } else { room / ACCUSATIONS_SHARE };
        let (accusations, bytes) = self.pick(ACCUSATIONS, to, share, audience);
        let (statements, _) = self.pick(STATEMENTS, to, room - bytes, audience);
        for slot in statements.into_iter().chain(accusations) {
            if let Some(item) = &self.items[slot as usize] {
                out.push(item.update.clone());
            }
            self.count(slot, to, audience);
        }
    }

    /// Slots of one queue whose updates `to` should get and that fit into `room`, and the bytes that they take.
    fn pick(&self, queue: usize, to: &NodeId, room: usize, audience: Audience<'_>) -> (Vec<u32>, usize) {
        let mut picked = Vec::new();
        let mut left = room;
        let mut passed_over = 0;
        for slot in self.queues[queue].values() {
            let Some(item) = &self.items[*slot as usize] else { continue };
            let rest = left.checked_sub(item.bytes as usize);
            let wanted = item.sends.times(to) < audience.times && item.update.subject() != *to;
            let Some(rest) = rest.filter(|_| wanted) else {
                passed_over += 1;
                if passed_over > PASSED_OVER_MAX {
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

    /// Drops updates that were sent at least once and are older than `age`: by then all members know them, or learn of
    /// them from an exchange of member lists.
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
            // Frees the memory that a burst of updates took.
            (self.items, self.free) = (Vec::new(), Vec::new());
            self.slots = HashTable::new();
        }
    }

    fn count(&mut self, slot: u32, to: &NodeId, audience: Audience<'_>) {
        let Some(item) = &mut self.items[slot as usize] else { return };
        item.sends.set(to, item.sends.times(to) + 1);
        let queue = &mut self.queues[queue_of(&item.update)];
        queue.remove(&item.priority);
        item.priority.0 += 1;
        if audience.is_done(&item.sends) {
            self.vacate(slot);
        } else {
            queue.insert(item.priority, slot);
        }
    }

    /// Whether a statement of `subject` is in the queue.
    fn has_statement(&self, subject: &NodeId) -> bool {
        let is_it = |slot: &u32| match self.items[*slot as usize].as_ref().map(|item| &item.update) {
            Some(Update::Statement(statement)) => statement.id() == *subject,
            _ => false,
        };
        self.slots.find(keyed(self.hash_key, subject), is_it).is_some()
    }

    /// Drops updates about `subject` whose category is `outdated`.
    fn retract(&mut self, subject: &NodeId, outdated: impl Fn(Category) -> bool) {
        let hash = keyed(self.hash_key, subject);
        let is_outdated = |slot: &&u32| {
            let update = self.items[**slot as usize].as_ref().map(|item| &item.update);
            update.is_some_and(|update| update.subject() == *subject && outdated(category(update)))
        };
        let found: Vec<u32> = self.slots.iter_hash(hash).filter(is_outdated).copied().collect();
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

    /// Room for one accusation.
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

    fn push(news: &mut GossipQueue, update: Update) -> bool {
        news.push(Timestamp::ZERO, update, None)
    }

    fn audience(neighbours: &[NodeId]) -> Audience<'_> {
        Audience { neighbours, times: 1 }
    }

    fn subjects(news: &mut GossipQueue, to: u8, room: usize) -> Vec<u8> {
        let mut out = Vec::new();
        news.take(&id(to), room, audience(&[id(7), id(8), id(9)]), &mut out);
        out.iter().map(|update| update.subject().as_bytes()[0]).collect()
    }

    #[test]
    fn the_least_passed_goes_first_and_to_each_neighbour_once() {
        let mut news = GossipQueue::new(16, 7);
        push(&mut news, suspect(1, 0));
        assert_eq!(subjects(&mut news, 9, ONE), [1]);
        push(&mut news, suspect(2, 0));
        assert_eq!(subjects(&mut news, 8, ONE), [2]);
        assert_eq!(subjects(&mut news, 8, 2 * ONE), [1]);
        assert_eq!(subjects(&mut news, 7, 2 * ONE), [2, 1]);
        assert_eq!(news.len(), 1, "all were told of the first");
        assert_eq!(subjects(&mut news, 7, 2 * ONE), []);
        assert_eq!(subjects(&mut news, 9, 2 * ONE), [2]);
        assert!(news.is_empty());
    }

    #[test]
    fn whoever_brought_it_or_is_its_subject_is_not_told() {
        let mut news = GossipQueue::new(16, 7);
        news.push(Timestamp::ZERO, suspect(1, 0), Some(id(7)));
        assert!(subjects(&mut news, 7, 1_000).is_empty());
        assert!(subjects(&mut news, 1, 1_000).is_empty());
        let neighbours = [id(7), id(8), id(9)];
        news.mark_known(&id(8), &suspect(1, 0), audience(&neighbours));
        assert!(subjects(&mut news, 8, 1_000).is_empty());
        news.mark_known(&id(9), &suspect(1, 0), audience(&neighbours));
        assert!(news.is_empty(), "everybody knows");
    }

    #[test]
    fn where_there_are_few_each_is_told_again_and_over_a_new_link_as_well() {
        let mut news = GossipQueue::new(16, 7);
        push(&mut news, suspect(1, 0));
        let neighbours = [id(9)];
        let mut out = Vec::new();
        let twice = Audience { neighbours: &neighbours, times: 2 };
        news.take(&id(9), 1_000, twice, &mut out);
        news.on_link(&id(9));
        news.take(&id(9), 1_000, twice, &mut out);
        assert_eq!((out.len(), news.len()), (2, 1));
        news.take(&id(9), 1_000, twice, &mut out);
        assert_eq!((out.len(), news.len()), (3, 0));
    }

    #[test]
    fn a_death_replaces_the_suspicions_and_a_full_queue_drops_the_most_passed() {
        let mut news = GossipQueue::new(4, 7);
        push(&mut news, suspect(1, 1));
        push(&mut news, suspect(1, 2));
        push(&mut news, Update::Dead(accusation(1, 3)));
        assert_eq!(subjects(&mut news, 9, 1_000), [1]);
        assert!(!push(&mut news, suspect(2, 0)));
        assert!(push(&mut news, suspect(3, 0)), "full");
        assert_eq!(subjects(&mut news, 8, 1_000), [3, 2]);
    }

    #[test]
    fn what_was_passed_on_grows_old_and_what_was_not_waits() {
        let mut news = GossipQueue::new(16, 7);
        push(&mut news, suspect(1, 0));
        assert_eq!(subjects(&mut news, 9, ONE), [1]);
        push(&mut news, suspect(2, 0));
        let age = Duration::from_secs(5);
        news.expire(Timestamp::ZERO + age, age);
        assert_eq!(news.len(), 2);
        news.expire(Timestamp::ZERO + age * 2, age);
        assert_eq!(subjects(&mut news, 9, 1_000), [2]);
    }
}
