//! Chooses the actor for local updates.
//!
//! Replicas ignore a dot that they have already seen, so an actor must never reuse a sequence number. This
//! must also hold after a disk is restored from a backup, and when this node modifies an evicted object
//! before it has fetched the object again.

use std::collections::BTreeMap;

use macula_proto::NodeId;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::actor::Actor;
use super::object::{Object, ObjectId};
use super::object_table::tag;

/// Maximum number of evicted objects to track. Beyond this, the node switches to a fresh actor.
const EVICTED_MAX: usize = 100_000;

#[derive(Debug)]
pub(crate) struct Author {
    me: NodeId,
    actor: Actor,
    random: StdRng,
    /// The current actor's last sequence number in each evicted object, keyed by the hash of the object's id.
    evicted: BTreeMap<u64, u64>,
}

impl Author {
    pub(crate) fn new(me: NodeId, seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        Self { me, actor: Actor::new(&me, random.random()), random, evicted: BTreeMap::new() }
    }

    /// Returns the current actor's last sequence number in `object`.
    pub(crate) fn last_in(&self, object: Option<&Object>) -> u64 {
        object.map_or(0, |object| object.last_of(&self.actor))
    }

    /// Returns the actor for the next update, switching to a fresh one if `object` lacks earlier local
    /// updates.
    pub(crate) fn for_change(&mut self, id: &ObjectId, object: Option<&Object>) -> Actor {
        if self.evicted(id) > self.last_in(object) {
            self.renew();
        }
        self.actor
    }

    /// Switches to a fresh actor if a peer's delta contained updates in the current actor's name that this
    /// node never made. `before` is the actor's last sequence number before the delta was joined.
    pub(crate) fn check(&mut self, id: &ObjectId, before: u64, object: Option<&Object>) {
        if self.last_in(object) > before.max(self.evicted(id)) {
            self.renew();
        }
    }

    /// Records the actor's last sequence number in an object that is being evicted.
    pub(crate) fn note_eviction(&mut self, id: &ObjectId, object: &Object) {
        let last = self.last_in(Some(object)).max(self.evicted(id));
        if last > 0 {
            self.evicted.insert(tag(id), last);
        }
        if self.evicted.len() > EVICTED_MAX {
            self.renew();
        }
    }

    fn evicted(&self, id: &ObjectId) -> u64 {
        self.evicted.get(&tag(id)).copied().unwrap_or(0)
    }

    fn renew(&mut self) {
        self.actor = Actor::new(&self.me, self.random.random());
        self.evicted.clear();
    }
}
