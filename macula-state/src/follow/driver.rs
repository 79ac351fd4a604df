//! Serves followers, and evicts the objects that this node no longer needs.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_proto::NodeId;

use super::{
    Acceptance, EXPIRY_GRACE, FOLLOWS_MAX, Following, IDLE_MAX, PRIVATE_DOUBLINGS_MAX, TOMBSTONE_RETENTION,
};
use crate::anti_entropy::ShardSync;
use crate::content::Kind;
use crate::message::{FollowStatus, Message};
use crate::now::Now;
use crate::object::{Delta, Object, ObjectId};
use crate::object_table::ObjectEntry;
use crate::outbox::Outbox;
use crate::placement::COPIES_MIN;
use crate::replica::Replica;
use crate::shard::{SHARDS, Shard};

impl Replica {
    /// Marks an object as used, and follows it unless this node is one of its replicas.
    pub(crate) fn follow(&mut self, now: Now, id: &ObjectId) {
        self.unpack(id);
        self.cache.mark_used(&self.placement, &self.table, now.clock, id);
        self.follows.keep_track(&mut self.peers, &self.placement, &self.table, now, id);
        if let Some(following) = self.follows.get_mut(id) {
            following.used = now.clock;
        }
    }

    /// Opens an object. This node receives its updates until it is closed.
    pub(crate) fn open(&mut self, now: Now, id: &ObjectId) {
        self.unpack(id);
        self.table.open(id);
        self.note_expiry(id);
        self.follow(now, id);
    }

    pub(crate) fn close(&mut self, id: &ObjectId) {
        self.table.close(id);
        self.cache.mark_used(&self.placement, &self.table, self.now.clock, id);
        self.note_expiry(id);
        if let Some(following) = self.follows.get_mut(id) {
            following.used = self.now.clock;
        }
    }

    /// Returns whether this node has caught up with the reachable replicas since the object was opened.
    pub(crate) fn is_caught_up(&self, id: &ObjectId) -> bool {
        let shard = id.shard();
        if self.placement.is_mine(shard) {
            return self.is_complete(shard);
        }
        let has_come = |at| !self.pulls.contains_key(&(id.clone(), at));
        let is_caught_up =
            |following: &Following| following.is_caught_up && following.at.is_none_or(has_come);
        self.placement.others(shard).is_empty() || self.follows.get(id).is_some_and(is_caught_up)
    }

    /// Returns whether the replicas have confirmed this node's copy. Unlike
    /// [`is_caught_up`](Self::is_caught_up), this is false if the requests to them timed out.
    pub(crate) fn is_confirmed(&self, id: &ObjectId) -> bool {
        let others = self.placement.others(id.shard()).len();
        let is_answered = |following: &Following| {
            following.failures == 0 || following.has_complete_answer && following.failures < others
        };
        self.is_caught_up(id) && (others == 0 || self.follows.get(id).is_none_or(is_answered))
    }

    pub(crate) fn on_follow(&mut self, now: Now, from: NodeId, objects: Vec<(ObjectId, u64)>) {
        for (id, digest) in objects {
            let follows = &mut self.peers.peer(from).follows;
            if !follows.contains(&id) && follows.len() >= FOLLOWS_MAX || self.peers.is_full(&from) {
                // The follower times out and tries another replica.
                return;
            }
            self.peers.peer(from).follows.insert(id.clone());
            self.followers.entry(id.clone()).or_default().insert(from);
            let own = self.table.digest_of(&id);
            if own == 0 && digest != 0 {
                let change = Object::new(id.kind).whole();
                self.peers.send(from, Message::Whole { id: id.clone(), change, wants_reply: true });
            } else if own != digest {
                self.peers.send_object(&self.table, from, &id, digest != 0);
            }
            // If the peer wrongly assumes that this node is a replica, follow the object and relay its
            // updates.
            self.follows.keep_track(&mut self.peers, &self.placement, &self.table, now, &id);
            let status = FollowStatus { is_complete: self.is_complete(id.shard()), is_same: own == digest };
            self.peers.send(from, Message::Followed(vec![(id, status)]));
        }
    }

    pub(crate) fn on_unfollow(&mut self, from: NodeId, ids: &[ObjectId]) {
        if let Some(peer) = self.peers.get_mut(&from) {
            ids.iter().for_each(|id| _ = peer.follows.remove(id));
        }
        self.forget_follower(&from, ids);
    }

    pub(crate) fn forget_follower(&mut self, node: &NodeId, ids: &[ObjectId]) {
        for id in ids {
            let Some(followers) = self.followers.get_mut(id) else { continue };
            followers.remove(node);
            if followers.is_empty() {
                self.followers.remove(id);
            }
        }
    }

    pub(crate) fn on_followed(&mut self, now: Now, from: NodeId, objects: Vec<(ObjectId, FollowStatus)>) {
        for (id, FollowStatus { is_complete, is_same }) in objects {
            let is_used = self.is_needed(&id);
            let digest = self.table.digest_of(&id);
            let following = self.follows.get_mut(&id);
            let Some(following) =
                following.filter(|following| following.at == Some(from) && !following.is_partial)
            else {
                continue;
            };
            following.is_answered = true;
            if is_complete {
                following.is_caught_up = true;
                following.has_complete_answer = true;
                following.failures = 0;
            }
            following.answers = following.answers.saturating_add(1);
            let tried = following.tried + 1;
            if !following.is_caught_up {
                self.follows.request(&mut self.peers, &self.placement, &self.table, now, &id, tried);
                continue;
            }
            // Local updates since the request may have been dropped from a full outbox.
            let is_same = is_same && following.digest == digest;
            following.has_own_changes &= !is_same;
            // The watch reports whatever this node might miss.
            if is_same && is_complete && self.watch.holds(&id) {
                following.answers = PRIVATE_DOUBLINGS_MAX;
            }
            following.note_answer(now.clock, following.has_own_changes && following.digest == digest);
            self.follows.unanswered.remove(&id);
            if is_same && !is_used {
                let save = self.peers.post(from, Outbox::want_saved);
                self.follows.following[id.shard().index()]
                    .entry(id)
                    .and_modify(|following| following.save = Some(save));
            }
        }
    }

    /// Returns whether the object is open locally or followed through this node.
    pub(crate) fn is_used(&self, id: &ObjectId) -> bool {
        self.table.get(id).is_some_and(|entry| entry.opened > 0) || self.followers.contains_key(id)
    }

    /// Returns whether a followed object must not be evicted.
    fn is_needed(&self, id: &ObjectId) -> bool {
        self.is_used(id)
            || self.blobs.is_needed(id)
            || self.cache.is_second_copy(&self.placement, &self.table, id)
            || (self.cache.holds(id) || self.watch.holds(id)) && self.table.digest_of(id) != 0
    }

    /// Resynchronizes with a peer that had to drop updates destined for this node.
    pub(crate) fn on_missed(&mut self, now: Now, from: NodeId) {
        self.anti_entropy.lost(now.clock, &from);
        self.watch.lost(&from);
        for id in self.peers.peer(from).followed.clone() {
            let tried = self.follows.get(&id).map_or(0, |following| following.tried);
            self.follows.request(&mut self.peers, &self.placement, &self.table, now, &id, tried);
        }
    }

    /// Resynchronizes with all peers.
    pub(crate) fn resynchronize(&mut self, now: Now) {
        self.watch.repeat();
        self.peers.ids().into_iter().for_each(|peer| self.on_missed(now, peer));
    }

    /// Updates the subscriptions of a shard after its replica set has changed.
    pub(crate) fn update_subscriptions(&mut self, now: Now, shard: Shard) {
        if self.placement.is_mine(shard) {
            for (id, following) in std::mem::take(&mut self.follows.following[shard.index()]) {
                self.follows.unanswered.remove(&id);
                following.at.into_iter().for_each(|at| self.peers.unfollow_at(at, &id));
            }
            return;
        }
        *self.anti_entropy.shard(shard) = ShardSync::default();
        let held = self.table.in_shard(shard).map(|(id, _)| id);
        let mut ids: BTreeSet<ObjectId> =
            held.chain(self.follows.following[shard.index()].keys()).cloned().collect();
        let replicas = self.placement.others(shard);
        ids.retain(|id| {
            let at = self.follows.get(id).and_then(|following| following.at);
            !at.is_some_and(|at| replicas.contains(&at))
        });
        for id in ids {
            self.follows.request(&mut self.peers, &self.placement, &self.table, now, &id, 0);
        }
    }

    /// Returns whether a deleted or expired object is old enough to be garbage-collected.
    fn is_collectable(&self, now: Now, id: &ObjectId, object: &Object) -> bool {
        let Some(over) =
            object.expired_for(now.unix).filter(|_| self.wall_clock.may_collect(&self.table, now))
        else {
            return false;
        };
        let gone = if id.kind == Kind::Sealed { self.sealed.gone_by(object) } else { object.gone_by() };
        if let Some(gone) = gone {
            let since = Duration::from_millis(now.unix.0.saturating_sub(gone.0));
            return since >= EXPIRY_GRACE || over >= TOMBSTONE_RETENTION;
        }
        over >= TOMBSTONE_RETENTION
    }

    /// Sweeps the next shard: collects garbage, refreshes subscriptions and evicts unused objects.
    pub(crate) fn sweep_next_shard(&mut self, now: Now) {
        let shard = self.sweep;
        self.sweep = Shard((shard.0 + 1) % SHARDS as u8);
        if shard.0 == 0 {
            self.peers.forget_idle();
            self.cache.trim(self.now.clock, &self.table);
        }
        self.correct_stamps(now, shard);
        let mut forgotten = Vec::new();
        let mut trimmed = Vec::new();
        for (id, ObjectEntry { object, .. }) in self.table.in_shard(shard) {
            if self.is_collectable(now, id, object) && !self.is_used(id) {
                forgotten.push(id.clone());
            } else if id.kind == Kind::Lww
                && self.wall_clock.may_collect(&self.table, now)
                && object.expired_for(now.unix) >= Some(EXPIRY_GRACE)
            {
                trimmed.push(id.clone());
            }
        }
        for (id, object) in self.table.packed_in(shard) {
            if self.is_collectable(now, &id, &object) {
                forgotten.push(id);
            }
        }
        for id in &forgotten {
            self.table.unpack(id);
            self.evict(id);
        }
        trimmed.iter().for_each(|id| self.table.trim(id, now.unix));
        if !self.placement.is_mine(shard) {
            self.sweep_followed(now, shard);
        }
        self.follows.note_refused(shard);
    }

    fn sweep_followed(&mut self, now: Now, shard: Shard) {
        let mut replicas = self.placement.others(shard).to_vec();
        // Count only durable replicas if there are any, since an in-memory copy is lost on restart.
        if replicas.iter().any(|node| self.placement.is_durable(node)) {
            replicas.retain(|node| self.placement.is_durable(node));
        }
        let others = self.placement.others(shard).len().max(1);
        let near = self.placement.near_replicas(shard);
        let ids: Vec<_> = self.follows.following[shard.index()].keys().cloned().collect();
        for id in ids {
            let digest = self.table.digest_of(&id);
            let is_used = self.is_needed(&id);
            let Some(following) = self.follows.get_mut(&id) else { continue };
            let (Some(at), true) = (following.at, following.is_answered) else { continue };
            // Each request sends a refused object again, so they back off.
            if is_used
                || following.acceptance == Acceptance::Refused
                || now.clock.since(following.used) < IDLE_MAX
            {
                let is_misplaced = near > 0 && self.placement.in_other_sites.contains(&at);
                if following.is_answer_old(now.clock, self.cache.is_enabled && !is_misplaced) {
                    let next = following.tried + 1;
                    let tried = if near > 0 && next % others >= near { 0 } else { next };
                    self.follows.request(&mut self.peers, &self.placement, &self.table, now, &id, tried);
                }
                continue;
            }
            let saved = self.peers.get(&at).map_or(0, |peer| peer.saved);
            if following.save.is_some_and(|save| save <= saved) {
                following.saved_at.insert(at);
            }
            let copies = following.saved_at.iter().filter(|node| replicas.contains(node)).count();
            let tried = following.tried + 1;
            let is_unchanged = following.digest == digest;
            if is_unchanged && copies >= COPIES_MIN.min(replicas.len()) {
                self.evict(&id);
            } else {
                self.follows.request(&mut self.peers, &self.placement, &self.table, now, &id, tried);
            }
        }
    }

    /// Evicts an object unless it is in use, even if no replica has it.
    pub(crate) fn discard(&mut self, id: &ObjectId) {
        if !self.is_used(id) {
            self.evict(id);
        }
    }

    /// Evicts an unused object from memory and from the disk.
    fn evict(&mut self, id: &ObjectId) {
        let following = self.follows.following[id.shard().index()].remove(id);
        self.follows.unanswered.remove(id);
        if let Some(at) = following.and_then(|following| following.at) {
            self.peers.unfollow_at(at, id);
        }
        self.stop_pulls(id);
        if let Some(entry) = self.table.get(id) {
            self.author.note_eviction(id, &entry.object);
            self.table.forget(id);
        }
    }

    /// Returns whether a delta would only recreate an object that is already due for garbage collection.
    pub(crate) fn is_forgotten(&self, now: Now, id: &ObjectId, change: &Delta) -> bool {
        self.table.get(id).is_none()
            && change.to_object(id.kind).is_ok_and(|object| self.is_collectable(now, id, &object))
    }

    /// Follows an object of about `bytes` that a local program has received by other means, if the cache is
    /// enabled and has room.
    pub(crate) fn prefetch(&mut self, now: Now, id: &ObjectId, bytes: usize) {
        if self.cache.admit(&self.table, id, bytes) {
            self.follow(now, id);
        }
    }

    pub(crate) fn set_standby(&mut self, is_standby: bool) {
        self.cache.set_standby(&self.placement, &self.table, is_standby);
    }
}
