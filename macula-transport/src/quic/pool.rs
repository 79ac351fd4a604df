//! Sans-IO bookkeeping for the connection pool.
//!
//! Only the newest connection to a peer is used. Simultaneous dials are resolved earlier, in the `crossing`
//! module, so a second connection means that the peer has lost the first or has found a better path. The node
//! with the smaller id then drains the older connection, and the other node uses the newest one that is not
//! draining. If the peer's instance number has changed, the peer has restarted, and its old connections are
//! closed immediately.

use std::collections::BTreeMap;

use macula_proto::{IdPrefix, NodeId, Timestamp};

/// Maximum number of connections per peer, including draining ones. Beyond this limit, the oldest are closed.
const LINKS_MAX: usize = 4;
/// Maximum number of draining connections. Eviction is suspended while this limit is reached.
const DRAINING_MAX: usize = 32;

/// The pool's view of a connection.
pub(crate) trait Pooled: Clone {
    /// Returns whether the connection is closed.
    fn is_closed(&self) -> bool;
    /// Returns when the connection last carried an application frame.
    fn last_used(&self) -> Timestamp;
    /// Returns whether the connection has open streams or unacknowledged lane data.
    fn is_busy(&self, now: Timestamp) -> bool;
    /// Returns whether the connection is exempt from the size limit, eviction and the idle timeout.
    fn is_pinned(&self) -> bool {
        false
    }

    /// Returns whether both handles refer to the same connection.
    fn is_same(&self, other: &Self) -> bool;
}

/// The connections of one node.
#[derive(Debug)]
pub(crate) struct Pool<L> {
    me: NodeId,
    connections_max: usize,
    reserved: usize,
    peers: BTreeMap<NodeId, Peer<L>>,
}

#[derive(Debug)]
struct Peer<L> {
    instance: u64,
    /// The connections to this peer, oldest first.
    slots: Vec<Slot<L>>,
}

#[derive(Debug)]
struct Slot<L> {
    link: L,
    draining: bool,
}

/// The effects of adding a connection.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Added<L> {
    /// Whether this is the peer's first connection.
    pub(crate) is_new: bool,
    /// Whether the peer has restarted. If so, a `Down` event must precede the new `Up` event.
    pub(crate) restarted: bool,
    /// Connections to close gracefully.
    pub(crate) superseded: Vec<L>,
    /// Connections to close immediately.
    pub(crate) dead: Vec<L>,
}

/// The result of reserving capacity for a connection.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Room<L> {
    /// Capacity was reserved.
    Yes,
    /// Capacity was reserved, and the caller must drain this connection.
    Evict(L),
    /// The pool is full and nothing can be evicted.
    Full,
}

impl<L: Pooled> Pool<L> {
    pub(crate) fn new(me: NodeId, connections_max: usize) -> Self {
        Self { me, connections_max, reserved: 0, peers: BTreeMap::new() }
    }

    /// Returns the connection to use for a peer.
    pub(crate) fn current(&self, id: &NodeId) -> Option<L> {
        let slots = &self.peers.get(id)?.slots;
        slots.iter().rev().find(|slot| slot.is_usable()).map(|slot| slot.link.clone())
    }

    /// Returns the connected peer whose id starts with `prefix`.
    pub(crate) fn with_prefix(&self, prefix: IdPrefix) -> Option<NodeId> {
        self.peers.keys().find(|id| IdPrefix::from(**id) == prefix).copied()
    }

    /// Returns the current connection of each peer.
    pub(crate) fn all(&self) -> Vec<L> {
        self.peers.keys().filter_map(|id| self.current(id)).collect()
    }

    /// Returns all connections, including draining ones.
    pub(crate) fn every(&self) -> Vec<L> {
        self.peers.values().flat_map(|peer| &peer.slots).map(|slot| slot.link.clone()).collect()
    }

    /// Returns the number of connections, including draining ones.
    pub(crate) fn len(&self) -> usize {
        self.peers.values().map(|peer| peer.slots.len()).sum()
    }

    /// Returns all connections to one peer, including draining ones.
    pub(crate) fn with(&self, id: &NodeId) -> Vec<L> {
        let slots = self.peers.get(id).into_iter().flat_map(|peer| &peer.slots);
        slots.map(|slot| slot.link.clone()).collect()
    }

    /// Reserves capacity for a new connection, to be followed by [`add`](Self::add) or
    /// [`release`](Self::release). Always succeeds for a connected peer, whose new connection will replace
    /// the old one.
    pub(crate) fn reserve(&mut self, id: Option<&NodeId>, now: Timestamp) -> Room<L> {
        self.reserve_beside(self.reserved, id, now)
    }

    /// Like [`reserve`](Self::reserve), for a connection that is established. It takes precedence over pending dials, most of
    /// which fail if there are many.
    pub(crate) fn reserve_accepted(&mut self, id: &NodeId, now: Timestamp) -> Room<L> {
        self.reserve_beside(0, Some(id), now)
    }

    fn reserve_beside(&mut self, pending: usize, id: Option<&NodeId>, now: Timestamp) -> Room<L> {
        if id.is_some_and(|id| self.current(id).is_some()) {
            self.reserved += 1;
            return Room::Yes;
        }
        if self.in_use() + pending < self.connections_max {
            self.reserved += 1;
            return Room::Yes;
        }
        match self.evict(now) {
            Some(link) => {
                self.reserved += 1;
                Room::Evict(link)
            }
            None => Room::Full,
        }
    }

    /// Returns a connection to drain if there are too many, since accepted ones have taken the room of dials, or have lost
    /// their exemption.
    pub(crate) fn evict_surplus(&mut self, now: Timestamp) -> Option<L> {
        if self.in_use() > self.connections_max { self.evict(now) } else { None }
    }

    fn in_use(&self) -> usize {
        self.peers.values().filter(|peer| peer.slots.iter().any(Slot::is_counted)).count()
    }

    /// Cancels a reservation.
    pub(crate) fn release(&mut self) {
        self.reserved = self.reserved.saturating_sub(1);
    }

    /// Adds a connection, consuming a reservation.
    pub(crate) fn add(&mut self, id: NodeId, instance: u64, link: L) -> Added<L> {
        self.release();
        let decides = self.me < id;
        let is_new = !self.peers.contains_key(&id);
        let peer = self.peers.entry(id).or_insert_with(|| Peer { instance, slots: Vec::new() });
        let restarted = !is_new && peer.instance != instance;
        peer.instance = instance;
        let mut superseded = Vec::new();
        let mut dead = Vec::new();
        for slot in peer.slots.iter_mut().filter(|slot| slot.is_usable()) {
            if restarted {
                dead.push(slot.link.clone());
            } else if decides {
                superseded.push(slot.link.clone());
            }
            slot.draining |= restarted || decides;
        }
        let surplus = (peer.slots.len() + 1).saturating_sub(LINKS_MAX);
        dead.extend(peer.slots.iter().take(surplus).map(|slot| slot.link.clone()));
        peer.slots.push(Slot { link, draining: false });
        Added { is_new, restarted, superseded, dead }
    }

    /// Marks a connection as draining, so that it is no longer selected.
    pub(crate) fn drain(&mut self, id: &NodeId, link: &L) {
        let slots = self.peers.get_mut(id).map(|peer| &mut peer.slots);
        if let Some(slot) = slots.and_then(|slots| slots.iter_mut().find(|slot| slot.link.is_same(link))) {
            slot.draining = true;
        }
    }

    /// Removes a connection, and returns whether it was the peer's last.
    pub(crate) fn remove(&mut self, id: &NodeId, link: &L) -> bool {
        let Some(peer) = self.peers.get_mut(id) else { return false };
        peer.slots.retain(|slot| !slot.link.is_same(link));
        let last = peer.slots.is_empty();
        if last {
            self.peers.remove(id);
        }
        last
    }

    /// Returns the connections that are not busy and have carried no application frame for `idle`.
    pub(crate) fn idle(&self, now: Timestamp, idle: std::time::Duration) -> Vec<L> {
        let slots = self.peers.values().flat_map(|peer| &peer.slots);
        let idle = slots.filter(|slot| {
            slot.is_counted() && now.since(slot.link.last_used()) >= idle && !slot.link.is_busy(now)
        });
        idle.map(|slot| slot.link.clone()).collect()
    }

    /// Marks the least recently used connection that is not busy as draining, and returns it.
    fn evict(&mut self, now: Timestamp) -> Option<L> {
        let slots = || self.peers.values().flat_map(|peer| &peer.slots);
        if slots().filter(|slot| slot.draining && !slot.link.is_pinned()).count() >= DRAINING_MAX {
            return None;
        }
        let idlest = slots()
            .filter(|slot| slot.is_counted() && !slot.link.is_busy(now))
            .min_by_key(|slot| slot.link.last_used())?;
        let link = idlest.link.clone();
        let slots = self.peers.values_mut().flat_map(|peer| &mut peer.slots);
        slots.filter(|slot| slot.link.is_same(&link)).for_each(|slot| slot.draining = true);
        Some(link)
    }
}

impl<L: Pooled> Slot<L> {
    fn is_usable(&self) -> bool {
        !self.draining && !self.link.is_closed()
    }

    fn is_counted(&self) -> bool {
        !self.link.is_pinned() && self.is_usable()
    }
}

#[cfg(test)]
#[path = "pool_test.rs"]
mod tests;
