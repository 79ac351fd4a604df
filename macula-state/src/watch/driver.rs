//! Sends and answers the messages of watches.

use macula_proto::patterns::matches;
use macula_proto::{NodeId, UnixMillis};

use super::WatchRequest;
use crate::cache::CACHED_OBJECTS_MAX;
use crate::content::Kind;
use crate::follow::FOLLOWS_MAX;
use crate::mesh_time::ClockReading;
use crate::message::Message;
use crate::now::Now;
use crate::object::{Delta, ObjectId};
use crate::outbox::Outbox;
use crate::replica::Replica;
use crate::selection::Selection;
use crate::shard::Shard;
use crate::site_shares::author;

/// Maximum number of registers in one reply, which fit into a frame even with the longest names.
const OFFERED_AT_ONCE: usize = 128;

impl Replica {
    /// Replaces the selection of this node's watch.
    pub(crate) fn select(&mut self, selection: Selection) {
        if self.watch.selection != selection {
            self.watch.selection = selection;
            self.watch.repeat();
        }
    }

    /// Watches one replica of each shard that this node does not replicate, and sends the requests that are due.
    pub(crate) fn renew_watch(&mut self, now: Now) {
        let Self { watch, placement, peers, .. } = self;
        let mut replicas = Vec::new();
        for shard in Shard::all().filter(|_| watch.selection != Selection::Nothing) {
            let replica = placement.preferred_replica(shard, 0).filter(|_| !placement.is_mine(shard));
            replicas.extend(replica.filter(|node| !replicas.contains(node)));
        }
        watch.requests.retain(|request| {
            let is_wanted = replicas.contains(&request.replica);
            if !is_wanted && placement.is_live(&request.replica) {
                peers.send(request.replica, Message::Watch { number: 0, selection: Selection::Nothing });
            }
            is_wanted
        });
        for replica in replicas {
            if !watch.requests.iter().any(|request| request.replica == replica) {
                watch.requests.push(WatchRequest::new(replica));
                watch.has_values = false;
            }
        }
        for request in watch.requests.iter_mut().filter(|request| request.is_due(now.clock)) {
            watch.last_number += 1;
            request.sent = Some((watch.last_number, now.clock));
            request.is_pending = true;
            peers.send(
                request.replica,
                Message::Watch { number: watch.last_number, selection: watch.selection.clone() },
            );
        }
    }

    /// Returns whether the replicas have answered the watch, and have sent the held registers that they have named.
    pub(crate) fn is_watch_answered(&mut self) -> bool {
        if !self.watch.has_values && self.watch.requests.iter().all(|request| request.answers > 0) {
            let is_missing = |id| self.watch.holds(id) && self.table.digest_of(id) == 0;
            self.watch.has_values = !self.follows.unanswered().iter().any(is_missing);
        }
        let (replicated, complete) = self.anti_entropy.shard_counts(&self.placement);
        self.watch.has_values && replicated == complete
    }

    pub(crate) fn on_watch(&mut self, now: Now, from: NodeId, number: u64, selection: Selection) {
        if self.peers.is_full(&from) {
            return;
        }
        let mut offered = Vec::new();
        let offered_max = if selection == Selection::OfReplicas { CACHED_OBJECTS_MAX } else { FOLLOWS_MAX };
        for prefix in selection.prefixes() {
            for (id, entry) in self.table.sealed_with_prefix(prefix) {
                // A site packs its own tombstones, and does not want them back.
                let is_own_tombstone = self.table.register(id).is_some_and(|register| {
                    register.is_tombstone() && register.stamp().author() == Some(author(&from))
                });
                if offered.len() < offered_max && !is_own_tombstone && self.is_offered(&from, &selection, id)
                {
                    offered.push((id.clone(), entry.object.bytes() as u64));
                }
            }
        }
        while offered.len() > OFFERED_AT_ONCE {
            let offered = offered.split_off(offered.len() - OFFERED_AT_ONCE);
            self.peers.send(from, Message::Watched { number: 0, unix: now.unix, offered });
        }
        if selection != Selection::Nothing {
            self.peers.send(from, Message::Watched { number, unix: now.unix, offered });
        }
        self.peers.peer(from).watches = selection;
    }

    pub(crate) fn on_watched(
        &mut self,
        now: Now,
        from: NodeId,
        number: u64,
        unix: UnixMillis,
        offered: &[(ObjectId, u64)],
    ) {
        let Some(position) = self.watch.requests.iter().position(|request| request.replica == from) else {
            return;
        };
        for (id, bytes) in offered {
            if self.watch.holds(id) {
                self.follows.keep_track(&mut self.peers, &self.placement, &self.table, now, id);
            } else if let Ok(bytes) = i32::try_from(*bytes) {
                self.prefetch(now, id, bytes as usize);
            }
        }
        let request = &mut self.watch.requests[position];
        if let Some((_, sent_at)) = request.sent.filter(|(sent, _)| *sent == number) {
            request.is_pending = false;
            request.answers = request.answers.saturating_add(1);
            if position == 0 {
                self.watch.reading = Some(ClockReading { unix, round_trip: now.clock.since(sent_at) });
            }
        }
    }

    /// Returns whether a watcher may select a register after `change` without following it. It may have collected an
    /// expired value, or have had no interest in the previous author.
    pub(crate) fn is_news(&self, id: &ObjectId, change: &Delta) -> bool {
        let (Kind::Sealed, Some(new)) = (id.kind, change.register()) else { return false };
        let old = self.table.register(id);
        old.is_none_or(|old| old.expires().is_some() || old.stamp().author() != new.stamp().author())
    }

    /// Sends a value to the watchers that do not follow its register.
    pub(crate) fn tell_watchers(&mut self, id: &ObjectId, change: &Delta, from: NodeId) {
        let mut receivers = Vec::new();
        for (node, selection) in self.peers.watchers() {
            if node != from && self.is_offered(&node, selection, id) {
                receivers.push(node);
            }
        }
        for node in receivers {
            if !self.peers.send_to_spare(node, id, change) {
                self.peers.post(node, Outbox::miss);
            }
        }
    }

    /// Repeats the watches in both directions, since their replies carry the time.
    pub(crate) fn on_clock_set(&mut self) {
        self.watch.repeat();
        let watchers: Vec<NodeId> = self.peers.watchers().map(|(node, _)| node).collect();
        watchers.into_iter().for_each(|node| self.peers.post(node, Outbox::miss));
    }

    fn is_offered(&self, watcher: &NodeId, selection: &Selection, id: &ObjectId) -> bool {
        let is_selected = match selection {
            Selection::Nothing => false,
            Selection::Matching(patterns) => {
                patterns.iter().any(|pattern| matches(pattern, id.name.as_str()))
            }
            Selection::OfReplicas => {
                let writer = self.table.register(id).and_then(|register| register.stamp().author());
                let is_writer = |node: &NodeId| {
                    writer == Some(author(node)) && !self.placement.in_other_sites.contains(node)
                };
                self.blobs.key_of(id).is_none() && self.placement.of(id.shard()).iter().any(is_writer)
            }
        };
        is_selected && !self.followers.get(id).is_some_and(|followers| followers.contains(watcher))
    }
}
