//! Mitigations for wall clock errors.
//!
//! | Fault | Mitigation |
//! |---|---|
//! | A peer's clock is ahead | Its register values are deferred, and fetched again once they are due |
//! | A stamp is ahead of this clock | The next local write replaces the value, whichever clock is right |
//! | This clock was ahead | Values written here are restamped, or replaced by those of other nodes |
//! | This clock may be ahead | Garbage collection pauses for an hour after a start or a jump |
//! | This clock is not set | No value is deferred, and deletions use the newest timestamp seen |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_proto::{NodeId, Timestamp, UnixMillis};

use super::actor::Actor;
use super::object::{Delta, Object, ObjectId};
use super::replica::Replica;
use super::stamp::{AHEAD_MAX, Stamp};
use crate::content::{DeltaPayload, Kind, PLAUSIBLE_TIME_MIN, horizon};
use crate::now::Now;
use crate::object_table::ObjectTable;
use crate::register::Register;
use crate::shard::Shard;

/// Maximum number of deltas that are deferred because their timestamps are in the future.
const HELD_MAX: usize = 1_000;

/// Maximum total size of the deferred deltas, in bytes.
const HELD_BYTES_MAX: usize = 4 << 20;

/// Maximum number of nodes for which a clock skew warning is logged.
const WARNED_NODES_MAX: usize = 100;

/// How long garbage collection pauses after a start or a jump of the clock.
const COLLECTION_PAUSE: Duration = Duration::from_secs(3_600);

/// Tolerated clock skew for the values of scopes. A century still leaves room for the stamp of a successor.
const SCOPED_AHEAD_MAX_MS: u64 = 100 * 365 * 86_400_000;

/// Observations of this node's wall clock.
#[derive(Debug, Default)]
pub(super) struct WallClock {
    /// Deferred register deltas with future timestamps, ordered by time, each with its sender.
    deferred: BTreeMap<(UnixMillis, ObjectId), (NodeId, Delta)>,
    /// Nodes for which a clock skew warning has already been logged.
    ahead: BTreeSet<u64>,

    last: Option<Now>,
    /// The size of the last jump backwards, in milliseconds.
    set_back_ms: u64,
    /// Registers whose stamps this node has moved back. If the correction was itself caused by a wrong local
    /// clock, peers still hold the original stamps.
    backdated: BTreeSet<ObjectId>,
    /// The start of the current pause in garbage collection.
    paused_at: Option<Timestamp>,
    /// The latest time in any stamp that this node has accepted.
    newest: UnixMillis,
    /// Whether objects were read from the disk. The clock may have become wrong since they were written.
    pub(super) has_old_data: bool,
}

impl WallClock {
    /// Returns whether the wall clock has jumped relative to the monotonic clock since the last call.
    fn has_jumped(&mut self, now: Now) -> bool {
        let Some(last) = self.last.replace(now) else { return false };
        let expected = last.unix.0.saturating_add(now.clock.since(last.clock).as_millis() as u64);
        if Duration::from_millis(expected.abs_diff(now.unix.0)) <= AHEAD_MAX {
            return false;
        }
        self.set_back_ms = expected.saturating_sub(now.unix.0);
        self.paused_at = Some(now.clock);
        true
    }

    pub(super) fn note_stamp(&mut self, stamp: &Stamp) {
        self.newest = self.newest.max(stamp.unix());
    }

    /// Returns `now`, or the newest timestamp seen if the clock is unset. Peers apply deletions regardless of
    /// their timestamps, and one dated 1970 would be garbage-collected immediately.
    pub(super) fn plausible(&self, now: UnixMillis) -> UnixMillis {
        if now < PLAUSIBLE_TIME_MIN { now.max(self.newest) } else { now }
    }

    /// Logs a warning about a delta whose timestamp is in the future, once per author. Either
    /// the author's clock or this node's is wrong.
    pub(crate) fn note_ahead(&mut self, now: Now, from: NodeId, id: &ObjectId, stamp: &Stamp) {
        let author = stamp.actor();
        if self.ahead.len() < WARNED_NODES_MAX && self.ahead.insert(author.node) {
            let ahead = Duration::from_millis(stamp.unix().0.saturating_sub(now.unix.0));
            tracing::warn!(
                author = %short(author.node), peer = %from.short(), object = %id, ?ahead,
                "a node's clock is ahead of this node's; its shared state writes are deferred until this clock catches up"
            );
        }
    }

    /// Defers a delta until its timestamp is reached. Deltas beyond the limits are dropped and left to
    /// anti-entropy.
    pub(crate) fn defer(&mut self, from: NodeId, id: &ObjectId, change: &Delta, until: UnixMillis) {
        self.deferred.insert((until, id.clone()), (from, change.clone()));
        while self.deferred.len() > HELD_MAX
            || self.deferred.values().map(|(_, change)| change.bytes()).sum::<usize>() > HELD_BYTES_MAX
        {
            self.deferred.pop_last();
        }
    }

    /// Returns the latest epoch among a register's deferred values.
    fn deferred_epoch(&self, id: &ObjectId) -> Option<Stamp> {
        self.deferred.iter().filter(|((_, held), _)| held == id).map(|(_, (_, change))| change.epoch).max()
    }

    /// Returns whether some replica of a register may have a stamp that is ahead of this node's clock.
    pub(crate) fn has_disputed_stamp(&self, table: &ObjectTable, now: Now, id: &ObjectId) -> bool {
        let own = table.get(id).map(|entry| &entry.object);
        let epoch = own.map(|object| *object.epoch()).unwrap_or_default();
        own.and_then(Object::stamp).is_some_and(|stamp| stamp.is_ahead(horizon(id.kind, now.unix)))
            || self.backdated.contains(id)
            || self.deferred_epoch(id).is_some_and(|held| held >= epoch)
    }

    /// Deletes a register just before it is written, if some replica may hold a stamp for it that is ahead of
    /// this node's clock.
    ///
    /// No stamp for the new value is safe in that situation. If the existing stamp is wrong, peers would
    /// defer an even later stamp. If this node's clock is behind, a stamp with the local time would lose to
    /// the existing one. A deletion starts a new epoch, so the write that follows it wins either way, on all
    /// releases.
    pub(crate) fn discard_disputed_value(
        &mut self,
        table: &mut ObjectTable,
        now: Now,
        id: &ObjectId,
        actor: Actor,
    ) {
        self.backdated.remove(id);
        if let Some(epoch) = self.deferred_epoch(id) {
            let joined = table.join(id, &Delta { epoch, ..Object::new(id.kind).whole() });
            debug_assert!(joined.is_ok(), "the id determines the kind");
        }
        table.delete(id, now.unix, actor);
    }

    /// Removes the next deferred delta whose time has come, and returns it with its sender.
    pub(super) fn pop_due(&mut self, now: UnixMillis) -> Option<(NodeId, ObjectId, Delta)> {
        let ((_, id), (from, change)) =
            self.deferred.first_entry().filter(|entry| entry.key().0 <= now)?.remove_entry();
        Some((from, id, change))
    }

    /// Returns whether expired values and tombstones may be garbage-collected. Unless memory is low,
    /// collection pauses after a start or a clock jump, so that a wrong clock can be corrected first.
    pub(super) fn may_collect(&self, table: &ObjectTable, now: Now) -> bool {
        self.paused_at.is_none_or(|since| now.clock.since(since) >= COLLECTION_PAUSE)
            || table.bytes() > table.bytes_max / 2
    }
}

impl Replica {
    /// Checks whether the wall clock has jumped. If so, corrects future stamps and resynchronizes with all
    /// peers, since any object may now differ.
    pub(super) fn watch_clock(&mut self, now: Now) {
        if self.wall_clock.last.is_none() && self.wall_clock.has_old_data {
            self.wall_clock.paused_at = Some(now.clock);
        }
        if !self.wall_clock.has_jumped(now) {
            return;
        }
        Shard::all().for_each(|shard| self.correct_stamps(now, shard));
        self.resynchronize(now);
    }

    /// Returns the time against which a register's stamp and its `new` one count as [ahead](Stamp::is_ahead).
    ///
    /// All writers of a scope's value hold its predecessor, so its stamps only grow, whatever the clocks show.
    pub(super) fn horizon(&self, now: Now, id: &ObjectId, new: Option<&Stamp>) -> UnixMillis {
        let usual = horizon(id.kind, now.unix);
        let is_ahead = |stamp: Option<&Stamp>| stamp.is_some_and(|stamp| stamp.is_ahead(usual));
        let is_disputed = || is_ahead(new) || is_ahead(self.table.register(id).map(Register::stamp));
        if id.kind == Kind::Sealed && is_disputed() && self.sealed.is_scoped(&id.name) {
            return UnixMillis(usual.0.saturating_add(SCOPED_AHEAD_MAX_MS));
        }
        usual
    }

    /// Restamps the values in a shard that this node wrote while its clock was ahead, so that peers accept
    /// them.
    pub(super) fn correct_stamps(&mut self, now: Now, shard: Shard) {
        // Wait until other replicas are known, since one of them may have a later value.
        if self.placement.others(shard).is_empty() {
            return;
        }
        let own = Actor::new(&self.me, 0).node;
        let mut wrong = Vec::new();
        for (id, entry) in self.table.in_shard(shard).filter(|(id, _)| id.kind == Kind::Lww) {
            if let Some(stamp) = entry.object.stamp()
                && stamp.actor().node == own
                && stamp.is_ahead(horizon(id.kind, now.unix))
                && (self.wall_clock.set_back_ms > 0 || self.is_caught_up(id))
            {
                let written = UnixMillis(stamp.unix().0.saturating_sub(self.wall_clock.set_back_ms).max(1));
                wrong.push((id.clone(), entry.object.whole(), written.min(now.unix)));
            }
        }
        for (id, whole, written) in wrong {
            let DeltaPayload::Register(register) = &whole.part else { continue };
            let change =
                Delta { epoch: whole.epoch, part: DeltaPayload::Register(register.backdated(written)) };
            self.table.discard_future_value(&id, now.unix, &change);
            if self.table.join(&id, &change).is_ok() {
                self.on_local_write(now, &id, &change, None);
                self.wall_clock.backdated.insert(id);
            }
        }
    }
}

/// Formats a node id for logging, given only its first eight bytes.
fn short(node: u64) -> String {
    let mut id = [0; 32];
    id[..8].copy_from_slice(&node.to_be_bytes());
    NodeId::from_bytes(id).short()
}
