//! Mitigations for wall clock errors.
//!
//! | Fault | Mitigation |
//! |---|---|
//! | A peer's clock is ahead | Its register values are deferred, and fetched again once they are due |
//! | A stamp is ahead of this clock | The next local write replaces the value, whichever clock is right |
//! | This clock was ahead | Values written here are restamped, or replaced by those of other nodes |
//! | This clock may be ahead | Garbage collection pauses for an hour after a start or a jump |
//! | This clock is not set | No value is deferred, and deletions use the newest timestamp seen |

use std::collections::BTreeSet;
use std::time::Duration;

use macula_proto::{NodeId, Timestamp, UnixMillis};

use super::actor::Actor;
use super::object::{Delta, DeltaPayload, Kind, Object, ObjectId};
use super::placement::Shard;
use super::replica::{Now, Replica};
use super::stamp::{AHEAD_MAX, Stamp};

/// 2020-01-01. A clock that shows an earlier time is assumed to be unset, as on a board without a
/// battery-backed clock.
const PLAUSIBLE_TIME_MIN: UnixMillis = UnixMillis(1_577_836_800_000);

/// Tolerated clock skew for sealed values. It can be large because the next writer picks a later timestamp
/// than the current value's.
const SEALED_AHEAD_MAX: Duration = Duration::from_secs(86_400);

/// How long garbage collection pauses after a start or a jump of the clock.
const COLLECTION_PAUSE: Duration = Duration::from_secs(3_600);

/// Returns the reference time to pass to [`Stamp::is_ahead`] for objects of this kind.
pub(super) const fn horizon(kind: Kind, now: UnixMillis) -> UnixMillis {
    match kind {
        _ if now.0 < PLAUSIBLE_TIME_MIN.0 => UnixMillis(u64::MAX),
        Kind::Sealed => UnixMillis(now.0.saturating_add(SEALED_AHEAD_MAX.as_millis() as u64)),
        _ => now,
    }
}

/// Observations of this node's wall clock.
#[derive(Debug, Default)]
pub(super) struct WallClock {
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
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        for peer in peers {
            self.on_missed(now, peer);
        }
    }

    /// Returns whether expired values and tombstones may be garbage-collected. Unless memory is low,
    /// collection pauses after a start or a clock jump, so that a wrong clock can be corrected first.
    pub(super) fn may_collect(&self, now: Now) -> bool {
        self.wall_clock.paused_at.is_none_or(|since| now.clock.since(since) >= COLLECTION_PAUSE)
            || self.table.bytes() > self.bytes_max / 2
    }

    /// Returns the latest epoch among a register's deferred values.
    fn deferred_epoch(&self, id: &ObjectId) -> Option<Stamp> {
        self.deferred.iter().filter(|((_, held), _)| held == id).map(|(_, (_, change))| change.epoch).max()
    }

    /// Returns whether some replica of a register may have a stamp that is ahead of this node's clock.
    pub(super) fn has_disputed_stamp(&self, now: Now, id: &ObjectId) -> bool {
        let own = self.table.get(id).map(|entry| &entry.object);
        let epoch = own.map(|object| *object.epoch()).unwrap_or_default();
        own.and_then(Object::stamp).is_some_and(|stamp| stamp.is_ahead(horizon(id.kind, now.unix)))
            || self.wall_clock.backdated.contains(id)
            || self.deferred_epoch(id).is_some_and(|held| held >= epoch)
    }

    /// Deletes a register just before it is written, if some replica may hold a stamp for it that is ahead of
    /// this node's clock.
    ///
    /// No stamp for the new value is safe in that situation. If the existing stamp is wrong, peers would
    /// defer an even later stamp. If this node's clock is behind, a stamp with the local time would lose to
    /// the existing one. A deletion starts a new epoch, so the write that follows it wins either way, on all
    /// releases.
    pub(super) fn discard_disputed_value(&mut self, now: Now, id: &ObjectId, actor: Actor) {
        self.wall_clock.backdated.remove(id);
        if let Some(epoch) = self.deferred_epoch(id) {
            let joined = self.table.join(id, &Delta { epoch, ..Object::new(id.kind).whole() });
            debug_assert!(joined.is_ok(), "the id determines the kind");
        }
        self.table.delete(id, now.unix, actor);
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
