//! The watches that other nodes have registered at this node.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::{Contact, Key, NodeId, Timestamp};

use super::config::Quotas;

/// Maximum time for which a watch stays registered without being renewed.
pub(super) const LAPSE_MAX: Duration = Duration::from_mins(10);

/// A client that renews a watch within this time does not rely on reminders.
const POLL_INTERVAL_MAX: Duration = Duration::from_mins(1);

/// Minimum interval between the reminders for such a client, which may have other reasons to poll.
const REMINDER_INTERVAL: Duration = Duration::from_mins(5);

/// Number of watches that each client adds to the total quota.
const WATCHES_PER_CLIENT: usize = 256;

/// Maximum number of clients that extend the quotas.
const CLIENTS_MAX: usize = 2_000;

/// Remote watches by key and peer. Entries must be small, because there can be many: peers do not cancel
/// watches, so a publisher that keeps using new topics fills its whole quota.
#[derive(Debug)]
pub(super) struct Watchers {
    quotas: Quotas,
    clients: usize,
    /// Expiry time of each watch.
    watches: BTreeMap<(Key, NodeId), Timestamp>,
    peers: BTreeMap<NodeId, Watcher>,
}

#[derive(Debug)]
struct Watcher {
    contact: Contact,
    /// Number of keys that the peer watches.
    watches: usize,
    /// When the peer was last shown that it may rely on reminders.
    reminded_at: Option<Timestamp>,
}

impl Watchers {
    pub(super) fn new(quotas: Quotas) -> Self {
        Self { quotas, clients: 0, watches: BTreeMap::new(), peers: BTreeMap::new() }
    }

    /// Extends the quotas for `clients` private members, which all register their watches at the same servers.
    pub(super) fn set_clients(&mut self, clients: usize) {
        self.clients = clients.min(CLIENTS_MAX);
    }

    pub(super) fn len(&self) -> usize {
        self.watches.len()
    }

    /// Registers or renews a watch. Returns `false` if a quota is exhausted.
    pub(super) fn register(&mut self, now: Timestamp, key: Key, contact: Contact, lapse: Duration) -> bool {
        let id = contact.id;
        let mut watches = self.peers.get(&id).map_or(0, |peer| peer.watches);
        if !self.watches.contains_key(&(key, id)) {
            let is_full = watches >= self.quotas.watches_per_peer
                || self.watches.len()
                    >= self.quotas.watches.saturating_add(self.clients * WATCHES_PER_CLIENT)
                || self.at(&key).count() >= self.quotas.watchers_per_key.saturating_add(self.clients);
            if is_full {
                return false;
            }
            watches += 1;
        }
        self.watches.insert((key, id), now + lapse.min(LAPSE_MAX));
        let reminded_at = self.peers.get(&id).and_then(|peer| peer.reminded_at);
        self.peers.insert(id, Watcher { contact, watches, reminded_at });
        true
    }

    fn at(&self, key: &Key) -> impl Iterator<Item = (&(Key, NodeId), &Timestamp)> {
        self.watches.range((*key, NodeId::from_bytes([0; 32]))..=(*key, NodeId::from_bytes([u8::MAX; 32])))
    }

    /// Returns the peers with an unexpired watch on `key`.
    pub(super) fn of(&self, now: Timestamp, key: &Key) -> Vec<Contact> {
        let live = self.at(key).filter(|(_, until)| **until > now);
        live.filter_map(|((_, id), _)| Some(self.peers.get(id)?.contact.clone())).collect()
    }

    /// Returns whether a client has registered this watch only a short while ago.
    pub(super) fn is_fresh(&self, now: Timestamp, key: Key, id: NodeId) -> bool {
        self.watches.get(&(key, id)).is_some_and(|until| *until + POLL_INTERVAL_MAX > now + LAPSE_MAX)
    }

    /// Records that a watcher gets reminders. Returns whether it has to be shown that, because it is new or still polls.
    pub(super) fn start_reminding(&mut self, now: Timestamp, id: &NodeId, is_polling: bool) -> bool {
        let Some(peer) = self.peers.get_mut(id) else { return false };
        let is_due = peer.reminded_at.is_none_or(|at| is_polling && now >= at + REMINDER_INTERVAL);
        if is_due {
            peer.reminded_at = Some(now);
        }
        is_due
    }

    /// Returns the contact of a watcher that gets reminders.
    pub(super) fn reminded(&self, id: &NodeId) -> Option<&Contact> {
        self.peers.get(id).filter(|peer| peer.reminded_at.is_some()).map(|peer| &peer.contact)
    }

    /// Removes a peer's watch of a key.
    pub(super) fn remove(&mut self, key: &Key, id: &NodeId) {
        if self.watches.remove(&(*key, *id)).is_some() {
            uncount(&mut self.peers, id);
        }
    }

    /// Removes all watches of a peer.
    pub(super) fn forget(&mut self, id: &NodeId) {
        if self.peers.remove(id).is_some() {
            self.watches.retain(|(_, watcher), _| watcher != id);
        }
    }

    /// Removes watches that were not renewed.
    pub(super) fn expire(&mut self, now: Timestamp) {
        for ((_, id), _) in self.watches.extract_if(.., |_, until| *until <= now) {
            uncount(&mut self.peers, &id);
        }
    }
}

fn uncount(peers: &mut BTreeMap<NodeId, Watcher>, id: &NodeId) {
    if let Some(peer) = peers.get_mut(id) {
        peer.watches -= 1;
        if peer.watches == 0 {
            peers.remove(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_start(Duration::from_secs(seconds))
    }

    fn contact(n: u8) -> Contact {
        Contact { id: NodeId::from_bytes([n; 32]), addrs: Vec::new() }
    }

    fn key(n: u8) -> Key {
        Key::from_bytes([n; 32])
    }

    #[test]
    fn watch_expires_unless_renewed() {
        let mut watchers = Watchers::new(Quotas::default());
        assert!(watchers.register(at(0), key(1), contact(1), Duration::from_secs(30)));
        assert!(watchers.register(at(0), key(1), contact(2), Duration::from_secs(30)));
        assert!(watchers.register(at(20), key(1), contact(1), Duration::from_secs(30)));
        assert_eq!(watchers.of(at(40), &key(1)), [contact(1)]);
        watchers.expire(at(40));
        assert_eq!(watchers.len(), 1);
        watchers.expire(at(60));
        assert_eq!((watchers.len(), watchers.peers.len()), (0, 0));
    }

    #[test]
    fn quotas_are_enforced_and_freed_with_peer() {
        let quotas = Quotas { watchers_per_key: 2, watches_per_peer: 2, watches: 3, ..Quotas::default() };
        let mut watchers = Watchers::new(quotas);
        let register =
            |watchers: &mut Watchers, k, n| watchers.register(at(0), key(k), contact(n), LAPSE_MAX);
        assert!(register(&mut watchers, 1, 1));
        assert!(register(&mut watchers, 2, 1));
        assert!(!register(&mut watchers, 3, 1), "per-peer quota");
        assert!(register(&mut watchers, 1, 2));
        assert!(!register(&mut watchers, 1, 3), "per-key quota");
        assert!(!register(&mut watchers, 4, 3), "overall quota");
        watchers.forget(&NodeId::from_bytes([1; 32]));
        assert_eq!(watchers.len(), 1);
        assert!(register(&mut watchers, 4, 3));
        watchers.set_clients(2);
        assert!((4..=6).all(|n| register(&mut watchers, 1, n)), "clients extend the quotas");
        assert!(!register(&mut watchers, 1, 7));
    }
}
