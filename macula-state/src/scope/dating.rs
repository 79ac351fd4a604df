//! Corrects the times in the values that a node of a scope has written.
//!
//! A write is *blind* if it precedes the first answer of the replicas. The node may then have a wrong clock, and a new
//! or restored disk, so that the write could lose to an older value. It is dated again once the answer is there.
//! Likewise, an *early* write precedes the first comparison with another member, and is dated again if that displaces it.
//! A value with a lifetime is also dated again whenever the [time](crate::mesh_time) makes a step.

use macula_proto::{Realm, UnixMillis};
use macula_transport::Transport;

use crate::mesh_time::TOLERANCE_MS;
use crate::object::{Delta, ObjectId};
use crate::register::Register;
use crate::scope_link::{OwnWrite, OwnWrites};
use crate::service::{LinkedRealms, SharedState};
use crate::stamp::Stamp;

/// Number of ticks after which the writes are checked for having been replaced.
const TICKS_PER_SWEEP: u64 = 64;

/// Number of ticks after which a node stops expecting the values of other members.
const TICKS_TO_MEET_MEMBERS: u64 = TICKS_PER_SWEEP;

/// Number of ticks after which a node that is itself a replica trusts its copies. A new site briefly takes itself for one.
const TICKS_AS_REPLICA: u32 = 30;

impl OwnWrites {
    /// Returns whether this node has the other members' version of a register, if there are any.
    fn knows_members(&self, sides: LinkedRealms<'_>, id: &ObjectId) -> bool {
        self.ticks >= TICKS_TO_MEET_MEMBERS || sides.scope.replica.lock().anti_entropy.is_compared(id.shard())
    }
}

impl OwnWrite {
    fn may_need_dating(&self) -> bool {
        self.is_blind || self.is_early || self.register.expires().is_some() && !self.register.is_tombstone()
    }

    /// Returns whether a value with a greater stamp was in fact written before this one: by this node, at an earlier
    /// time, or by a clock that was ahead.
    fn follows(&self, other: &Stamp, now: UnixMillis) -> bool {
        let since = self.at.0..=now.0.saturating_add_signed(TOLERANCE_MS);
        other.author() == self.register.stamp().author() || !since.contains(&other.unix().0)
    }
}

impl<T: Transport> SharedState<T> {
    /// Records a local write that has not crossed the boundary yet.
    pub(crate) fn note_own_write(&self, realm: &Realm, id: &ObjectId, change: &Delta) {
        let (Some(sides), Some(register)) = (self.sides(), change.register()) else { return };
        let mut own = sides.link.own_writes.lock();
        let knows_members = own.knows_members(sides, id);
        let mesh = sides.mesh.replica.lock();
        let is_held = mesh.watch.holds(id);
        let is_shared = is_held && realm == sides.boundary().realm();
        if !is_shared && realm != sides.boundary().store_realm() {
            return;
        }
        let is_unknown = mesh.watch.is_unsupported() && !mesh.is_caught_up(id);
        let is_blind = is_held && (!own.has_had_answer || is_unknown || own.is_blind(id));
        // The replicas drop the value of a retired board, which an absent member may still have and issue again.
        let lacks_predecessor = || {
            let is_first = mesh.table.register(id).is_none_or(|known| known.raw().is_none());
            (is_first || own.writes.get(id).is_some_and(|write| write.is_early))
                && !sides.boundary().is_alone()
        };
        let is_early = !knows_members && !is_shared && (is_blind || !is_held || lacks_predecessor());
        let at = self.inner.now().unix;
        let steps_ms = self.inner.time.lock().steps_ms();
        let write = OwnWrite { register: register.clone(), is_shared, is_early, is_blind, at, steps_ms };
        own.has_blind |= is_blind || is_early;
        own.inherited.remove(id);
        if is_blind && !is_shared {
            sides.boundary().set_uncompared(&id.name, true);
        }
        if write.may_need_dating() {
            own.writes.insert(id.clone(), write);
        } else {
            own.writes.remove(id);
        }
    }

    /// Dates the writes again that need it. Called at each tick.
    pub(crate) fn date_own_writes(&self) {
        let Some(sides) = self.sides() else { return };
        let is_cut_off = self.is_cut_off(sides.boundary().realm());
        self.update_placement(sides.boundary().realm(), sides.mesh);
        let is_watching = sides.mesh.replica.lock().watch.is_active();
        let is_answered = !is_cut_off && sides.mesh.replica.lock().is_watch_answered();
        // This adopts the time in the answer.
        self.cross_boundary();
        let own = &mut *sides.link.own_writes.lock();
        let steps_ms = self.inner.time.lock().steps_ms();
        let has_stepped = std::mem::replace(&mut own.steps_ms, steps_ms) != steps_ms;
        own.answered_ticks = if is_answered { own.answered_ticks.saturating_add(1) } else { 0 };
        own.has_had_answer |= is_answered && is_watching || own.answered_ticks >= TICKS_AS_REPLICA;
        own.ticks += 1;
        if is_answered && own.has_had_answer {
            self.date_inherited(sides, own);
        }
        let may_see = is_answered || own.ticks < TICKS_TO_MEET_MEMBERS;
        if !(has_stepped || own.has_blind && may_see || own.ticks.is_multiple_of(TICKS_PER_SWEEP)) {
            return;
        }
        own.has_blind = false;
        for (id, mut write) in std::mem::take(&mut own.writes) {
            let is_answered = is_answered && !sides.mesh.replica.lock().follows.unanswered().contains(&id);
            let is_current = self.date(sides, &id, &mut write, steps_ms, is_answered);
            let sees = write.is_blind && is_answered && own.has_had_answer;
            if sees || !is_current {
                sides.boundary().set_uncompared(&id.name, false);
            }
            write.is_blind &= !sees;
            write.is_early &= !sees && !own.knows_members(sides, &id);
            if is_current && write.may_need_dating() {
                own.has_blind |= write.is_blind || write.is_early;
                own.writes.insert(id.clone(), write);
            }
            self.join_sides(sides, own, &id);
        }
    }

    /// Dates the blind writes of earlier runs after any value of this node that only the replicas have kept.
    fn date_inherited(&self, sides: LinkedRealms<'_>, own: &mut OwnWrites) {
        for id in std::mem::take(&mut own.inherited) {
            if sides.mesh.replica.lock().follows.unanswered().contains(&id) {
                own.inherited.insert(id);
                continue;
            }
            let current = sides.scope.register(&id);
            let rival = sides.mesh.register(&id);
            if rival.stamp() > current.stamp() && rival.stamp().author() == current.stamp().author() {
                self.reissue(sides, sides.scope, &id, &current, rival.next_time(), 0);
            }
            sides.boundary().set_uncompared(&id.name, false);
            self.join_sides(sides, own, &id);
        }
    }

    /// Dates one write again if necessary. Returns `false` if its value has been replaced.
    fn date(
        &self,
        sides: LinkedRealms<'_>,
        id: &ObjectId,
        write: &mut OwnWrite,
        steps_ms: i64,
        is_answered: bool,
    ) -> bool {
        let now = self.inner.now();
        let side = if write.is_shared { sides.mesh } else { sides.scope };
        let current = side.register(id);
        let is_displaced = current.stamp() != write.register.stamp();
        if is_displaced && !write.is_early && !(write.is_blind && write.is_shared) {
            return false;
        }
        let mut rival = if write.is_blind { sides.mesh.register(id) } else { Register::default() };
        if is_displaced && write.is_early {
            if !is_answered || current.stamp() > rival.stamp() {
                rival = current.clone();
            }
        } else if rival.stamp() > write.register.stamp() && !is_answered {
            return true;
        }
        let is_outranked = rival.stamp() > write.register.stamp();
        let shift_ms = steps_ms.saturating_sub(std::mem::replace(&mut write.steps_ms, steps_ms));
        write.at = UnixMillis(write.at.0.saturating_add_signed(shift_ms));
        if is_outranked && !write.follows(rival.stamp(), now.unix) {
            return false;
        }
        if is_outranked || shift_ms != 0 {
            let mut at = write.at.max(current.next_time()).max(rival.next_time());
            if is_answered && write.is_shared && self.is_sealed_ahead(at) {
                at = write.at;
            }
            let Some(register) = self.reissue(sides, side, id, &write.register, at, shift_ms) else {
                return false;
            };
            write.register = register;
        }
        true
    }
}
