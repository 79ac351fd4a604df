//! Signs this node's records, stores them at the closest nodes and republishes them.
//!
//! ```text
//!   announce ─► sign ─► look up the closest ─► store at each ─► settled
//!                 └──► push to watchers here ───────────────────┘   │
//!                                                                   ▼
//!          republish interval over · half of the holders lost ─► store again
//! ```
//!
//! When a new node becomes a holder, it receives the missing records in batches, together with the records
//! that this node holds for other nodes (see `replication.rs`).

use bytes::Bytes;
use macula_proto::{Key, NodeId, UnixMillis};

use super::super::lookup::LookupParams;
use super::context::{Context, PATHS_MAX, StoreOpId, Timer};
use super::lookups::LookupPurpose;
use super::own_records::Kind;
use super::pushes::AfterPush;
use super::store_op::StoreOp;
use super::{Done, Effect, Node, Now, Op};
use crate::{DirectoryError, VALUE_BYTES_MAX};

impl Node {
    /// Announces `value` under `key` and keeps republishing it. Completes with [`Done::Announced`].
    pub fn announce(&mut self, now: Now, op: Op, key: Key, value: Bytes, out: &mut Vec<Effect>) {
        self.announce_as(Kind::Regular, now, op, key, value, out);
    }

    /// Like [`announce`](Self::announce), but for a persistent record, which stays visible after this node is
    /// gone.
    pub fn announce_lasting(&mut self, now: Now, op: Op, key: Key, value: Bytes, out: &mut Vec<Effect>) {
        self.announce_as(Kind::Persistent, now, op, key, value, out);
    }

    fn announce_as(&mut self, kind: Kind, now: Now, op: Op, key: Key, value: Bytes, out: &mut Vec<Effect>) {
        if value.len() > VALUE_BYTES_MAX {
            let error = DirectoryError::ValueTooLarge { bytes: value.len(), bytes_max: VALUE_BYTES_MAX };
            out.push(Effect::Done { op, outcome: Done::Announced(Err(error)) });
            return;
        }
        self.put_own(now, key, value, kind, Some(op), out);
    }

    /// Withdraws this node's record under `key`. Completes with [`Done::Withdrawn`].
    pub fn withdraw(&mut self, now: Now, op: Op, key: Key, out: &mut Vec<Effect>) {
        let kind = match self.own.get(&key).map(|own| Kind::of(own.body())) {
            Some(Kind::Regular) => Kind::Withdrawal,
            Some(Kind::Persistent) => Kind::PersistentWithdrawal,
            None | Some(Kind::Withdrawal | Kind::PersistentWithdrawal) => {
                out.push(Effect::Done { op, outcome: Done::Withdrawn(Ok(())) });
                return;
            }
        };
        self.put_own(now, key, Bytes::new(), kind, Some(op), out);
    }

    /// Stores one of this node's records at the currently closest nodes, re-signing it first if it is old.
    pub(super) fn republish(&mut self, now: Now, key: Key, out: &mut Vec<Effect>) {
        let Some(record) = self.own.get(&key).cloned() else { return };
        let left = record.remaining(now.unix);
        if record.body().withdrawn && left.is_zero() {
            self.own.remove(&key);
            return;
        }
        if self.lookups.is_busy(&self.cx) {
            self.lookups.defer(Timer::Republish(key));
            return;
        }
        let moved = record.body().announcer != self.cx.local;
        let is_old = record.body().ttl - left >= self.cx.config.republish_interval * 3 / 4;
        // Re-sign a record whose timestamp is in the future because the clock was ahead. It would never
        // appear old locally, but would still expire at the holders.
        let is_from_future = record.body().issued > now.unix;
        if is_from_future || !record.body().withdrawn && (is_old || moved) {
            self.put_own(now, key, record.body().value.clone(), Kind::of(record.body()), None, out);
        } else {
            self.store_own(now, StoreOp::new(&self.cx, record, None, 0), false, out);
        }
    }

    /// Passes a peer's wall-clock time to the skew estimator, and republishes all records if the clock
    /// correction changes.
    pub(super) fn observe_time(&mut self, now: Now, peer: NodeId, theirs: UnixMillis) {
        let own = self.skew.uncorrected(now.unix);
        if self.skew.observe(peer, theirs, own) {
            self.cx.metrics.clock_skew.set(self.skew.millis() / 1_000);
            self.own.republish_all(&mut self.cx, now);
        }
    }

    /// Returns `now` with the wall clock corrected for the estimated skew.
    pub fn correct(&self, now: Now) -> Now {
        Now { unix: self.skew.correct(now.unix), ..now }
    }

    fn put_own(
        &mut self,
        now: Now,
        key: Key,
        value: Bytes,
        kind: Kind,
        op: Option<Op>,
        out: &mut Vec<Effect>,
    ) {
        // Another node may have handed over a record that this node announced before a restart. The new
        // record needs a higher sequence number.
        let earlier = self.holder.store_mut().take_out(&key, &self.cx.local.id);
        self.own.skip_sequence(earlier.map_or(0, |earlier| earlier.body().sequence));
        let before = self.own.get(&key).cloned();
        let record = self.own.sign(&self.cx, now, key, value, kind);
        let is_changed = before.is_none_or(|before| !before.has_same_content(&record));
        self.watches.apply(&self.cx, now, &record, out);
        self.store_own(now, StoreOp::new(&self.cx, record, op, 0), is_changed, out);
    }

    /// Starts the lookup of a record's holders, and notifies the watchers registered at this node in
    /// parallel.
    fn store_own(&mut self, now: Now, mut storing: StoreOp, is_changed: bool, out: &mut Vec<Effect>) {
        let record = storing.record().clone();
        let background = storing.op().is_none();
        let key = record.body().key;
        let id = StoreOpId(self.cx.number());
        let is_alone = self.cx.table.is_empty();
        if is_changed {
            storing.begin_push(self.connections.may_fall_back(&self.cx, now));
        }
        self.storing.insert(id, storing);
        // The next republish is scheduled when this operation completes.
        self.cx.timers.cancel(Timer::Republish(key));
        if is_changed {
            if !self.connections.expects_complete_holder(&self.cx, now) {
                self.notify_peers(now, id, out);
            }
            self.push(now, &[record], Vec::new(), AfterPush::StoreOp(id), out);
        }
        if is_alone {
            self.advance_store(now, id, out, |_, _, _| ());
            return;
        }
        let hints = self.own.holders(&key);
        let paths = self.cx.config.paths.clamp(1, PATHS_MAX);
        let params = LookupParams { paths, ..self.cx.params(now, key, self.cx.config.k) };
        self.start(now, params, hints, LookupPurpose::Announce { storing: id, background }, out);
    }

    /// Pushes a changed record to the connected peers, at most once. Returns whether it has done so now.
    fn notify_peers(&mut self, now: Now, id: StoreOpId, out: &mut Vec<Effect>) -> bool {
        let Some(storing) = self.storing.get_mut(&id) else { return false };
        if !storing.begin_fallback() {
            return false;
        }
        let record = storing.record().clone();
        let changes = vec![(&*record, self.connections.peers_to_notify(&self.cx, now))];
        let done = self.pushes.start(&mut self.cx, now, changes, Vec::new(), AfterPush::Fallback(id), out);
        self.finish_push(now, done, out);
        true
    }

    /// Passes an event to a store operation, and completes the operation if it waits for nothing else.
    pub(super) fn advance_store(
        &mut self,
        now: Now,
        id: StoreOpId,
        out: &mut Vec<Effect>,
        event: impl FnOnce(&mut StoreOp, &mut Context, &mut Vec<Effect>),
    ) {
        let Some(storing) = self.storing.get_mut(&id) else { return };
        event(storing, &mut self.cx, out);
        if storing.is_pending() {
            return;
        }
        let is_complete =
            storing.holders().keys().any(|id| self.connections.is_complete_holder(&self.cx, now, id));
        if (is_complete || !self.notify_peers(now, id, out))
            && let Some(storing) = self.storing.remove(&id)
        {
            self.finish_store(now, &storing, out);
        }
    }

    fn finish_store(&mut self, now: Now, storing: &StoreOp, out: &mut Vec<Effect>) {
        let body = storing.record().body();
        let is_current = self.own.get(&body.key).is_some_and(|own| own.body().sequence == body.sequence);
        if let Some(newer) = storing.to_supersede().filter(|_| is_current) {
            self.own.skip_sequence(newer);
            let record = self.own.sign(&self.cx, now, body.key, body.value.clone(), Kind::of(body));
            self.watches.apply(&self.cx, now, &record, out);
            return self.store_own(now, storing.retry(&self.cx, record), true, out);
        }
        if is_current {
            self.own.on_stored(&mut self.cx, now, &body.key, storing);
        }
        out.extend(storing.op().map(|op| Effect::Done { op, outcome: storing.outcome(!is_current) }));
    }

    /// Moves records and watches away from a node that no longer holds any.
    pub(super) fn replace_holder(&mut self, now: Now, id: &NodeId) {
        self.own.remove_holder(&mut self.cx, now, id);
        self.watches.rewatch_without(&mut self.cx, now, id);
    }
}
