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

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{self, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Contact, Distance, Key, NodeId, Timestamp, UnixMillis, wire};

use super::super::lookup::{LookupParams, Outcome};
use super::super::message::{BATCH_RECORDS_MAX, Request, Stored};
use super::super::record::{RecordBody, SignedRecord, TTL_MAX, WITHDRAWN_TTL};
use super::super::store::Refusal;
use super::finding::{LookupPurpose, PATHS_MAX, unreachable};
use super::serving::AfterPush;
use super::{Done, Effect, Node, Now, Op, Purpose, StoreOpId, Timer};
use crate::{Announced, DirectoryError, VALUE_BYTES_MAX};

/// Delay before storing a record again after a new node appears, since nodes often join in groups.
const SPREAD_DELAY: Duration = Duration::from_millis(250);

/// Minimum interval between two stores of the same record.
const SPREAD_INTERVAL_MIN: Duration = Duration::from_secs(2);

/// Delay before retrying when no node stored a record. It does not apply if the holders were full, since a
/// quick retry would not help.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of times a record is re-signed with a higher sequence number. This is needed when a holder
/// has a version from an earlier run of this node, whose clock was further ahead.
const SUPERSEDE_ATTEMPTS_MAX: u32 = 3;

/// The kinds of record that this node signs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Regular,
    /// A record that outlives its announcer.
    Persistent,
    Withdrawal,
    /// The withdrawal of a persistent record. It is retained longer than other withdrawals, because stale
    /// replicas can reappear much later.
    PersistentWithdrawal,
}

impl Kind {
    const fn of(body: &RecordBody) -> Self {
        match (body.withdrawn, body.lasting) {
            (true, false) => Self::Withdrawal,
            (true, true) => Self::PersistentWithdrawal,
            (false, true) => Self::Persistent,
            (false, false) => Self::Regular,
        }
    }
}

#[derive(Debug)]
pub(super) struct OwnRecord {
    pub(super) record: Arc<SignedRecord>,
    /// Nodes known to hold the record.
    holders: BTreeMap<NodeId, Contact>,
    /// Target number of remote holders.
    wanted: usize,
    /// The distance of the farthest holder from the key; `None` while there are fewer holders than wanted.
    reach: Option<Distance>,
    stored_at: Timestamp,
    /// Whether the last store operation skipped a potential holder because it was too slow to respond.
    is_partial: bool,
}

/// An operation that stores one record at the closest nodes.
#[derive(Debug)]
pub(super) struct StoreOp {
    record: Arc<SignedRecord>,
    op: Option<Op>,
    /// Whether the lookup of the closest nodes is still running.
    is_looking: bool,
    /// The number of holders that have not answered yet.
    waiting: usize,
    /// Number of pending pushes, to the watchers registered at this node and to the connected peers.
    pushes: usize,
    /// Whether the connected peers must be notified unless a complete holder stores the record.
    may_fall_back: bool,
    asked: usize,
    holders: BTreeMap<NodeId, Contact>,
    is_holder: bool,
    notified: BTreeSet<NodeId>,
    lapsed: BTreeSet<NodeId>,
    refusal: Option<Refusal>,
    /// Number of nodes that rejected the record because of a quota.
    without_room: usize,
    /// Number of site holders among `holders`.
    site_holders: usize,
    /// The highest sequence number that a holder reported when rejecting the record as outdated.
    newer: Option<u64>,
    supersede_attempts: u32,
    unreachable: Option<DirectoryError>,
    /// Whether a potential holder was too slow to respond.
    is_partial: bool,
}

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
        let kind = match self.own.get(&key).map(|own| Kind::of(own.record.body())) {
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
        let Some(own) = self.own.get(&key) else { return };
        let record = own.record.clone();
        let left = record.remaining(now.unix);
        if record.body().withdrawn && left.is_zero() {
            self.own.remove(&key);
            return;
        }
        if self.is_busy() {
            self.backlog.insert(Timer::Republish(key));
            return;
        }
        let moved = record.body().announcer != self.local;
        let is_old = record.body().ttl - left >= self.config.republish_interval * 3 / 4;
        // Re-sign a record whose timestamp is in the future because the clock was ahead. It would never
        // appear old locally, but would still expire at the holders.
        let is_from_future = record.body().issued > now.unix;
        if is_from_future || !record.body().withdrawn && (is_old || moved) {
            self.put_own(now, key, record.body().value.clone(), Kind::of(record.body()), None, out);
        } else {
            self.store_own(now, record, None, false, 0, out);
        }
    }

    /// Schedules an early republish of this node's records that may not be stored at the nodes closest to
    /// their keys. Called when a contact is added.
    pub(super) fn republish_unplaced(&mut self, now: Now) {
        let is_small = self.is_small();
        for (key, own) in self.own.iter().filter(|(_, own)| !own.is_placed(is_small)) {
            self.timers.set_by(Timer::Republish(*key), own.again_at(now));
        }
    }

    /// Returns the next batch of this node's records that `newcomer` should hold but lacks, starting at
    /// `from`.
    pub(super) fn own_for(&self, newcomer: &Contact, from: Bound<Key>) -> Vec<Arc<SignedRecord>> {
        let is_small = self.is_small();
        let is_missing = |(key, own): &(&Key, &OwnRecord)| {
            let reach = own.reach.filter(|_| !self.roles.is_site_holder(&newcomer.id));
            own.is_placed(is_small) && is_wanted(key, newcomer, &own.holders, reach)
        };
        let missing = self.own.range((from, Unbounded)).filter(is_missing);
        missing.take(BATCH_RECORDS_MAX).map(|(_, own)| own.record.clone()).collect()
    }

    /// Handles a new node's response to a request to store one of this node's records. If the new node
    /// accepted the record, it becomes a holder and may replace the farthest one.
    pub(super) fn on_own_record_stored(
        &mut self,
        now: Now,
        key: &Key,
        by: &Contact,
        refusal: Option<Refusal>,
    ) {
        let Some(own) = self.own.get_mut(key) else { return };
        match refusal {
            None => {
                own.holders.insert(by.id, by.clone());
                let farthest = own.holders.keys().copied().max_by_key(|id| key.distance(&(*id).into()));
                if let Some(farthest) = farthest.filter(|_| own.holders.len() > own.wanted) {
                    own.holders.remove(&farthest);
                }
                own.reach = reach(key, &own.holders, own.wanted);
            }
            // The record must be re-signed with a higher sequence number. See `supersede`.
            Some(Refusal::Outdated) => self.timers.set_by(Timer::Republish(*key), now.at),
            Some(_) => {}
        }
    }

    /// Removes a dead or departed node from the holders of all of this node's records. A record is
    /// republished early only if fewer than k/2 holders remain and other nodes are available.
    pub(super) fn replace_holder(&mut self, now: Now, id: &NodeId) {
        let enough = self.config.k.div_ceil(2);
        let known = self.table.len();
        for (key, own) in &mut self.own {
            if own.holders.remove(id).is_none() || own.holders.len() >= enough {
                continue;
            }
            own.reach = None;
            if own.holders.len() < known {
                self.timers.set_by(Timer::Republish(*key), own.again_at(now));
            }
        }
        self.rewatch_without(now, id);
    }

    /// Removes a restarted node from the holders of this node's persistent records. Regular records remain
    /// available at their other holders until the next republish.
    pub(super) fn forget_persistent_at(&mut self, id: &NodeId) {
        for own in self.own.values_mut().filter(|own| own.record.body().lasting) {
            own.holders.remove(id);
        }
    }

    /// Returns whether the mesh is small enough that every node should hold every record.
    fn is_small(&self) -> bool {
        self.table.len() <= self.config.k
    }

    /// Stores a record at the closest nodes that a lookup has found.
    pub(super) fn store_at(&mut self, now: Now, id: StoreOpId, outcome: Outcome, out: &mut Vec<Effect>) {
        let Some(storing) = self.storing.get_mut(&id) else { return };
        let key = storing.record.body().key;
        storing.is_looking = false;
        storing.is_partial = !outcome.silent.is_empty();
        if outcome.answered == 0 {
            storing.unreachable = Some(unreachable(&outcome));
        }
        let mut holders = outcome.closest;
        let own_distance = key.distance(&self.local.id.into());
        let farther = |contact: &&Contact| key.distance(&contact.id.into()) > own_distance;
        let closer = holders.len() - holders.iter().filter(farther).count();
        storing.is_holder = closer < self.config.k;
        holders.truncate(if storing.is_holder { self.config.k - 1 } else { self.config.k }.max(1));
        for site_holder in self.roles.site_holders() {
            if !self.silent.contains(&site_holder.id) && holders.iter().all(|it| it.id != site_holder.id) {
                holders.push(site_holder.clone());
            }
        }
        storing.waiting = holders.len();
        storing.asked = holders.len();
        let request = Request::Store(vec![storing.record.envelope().clone()]);
        for holder in holders {
            let timeout = self.config.store_timeout;
            self.send(now, holder, request.clone(), Purpose::Store(id), timeout, out);
        }
        self.settle_storing(now, id, out);
    }

    pub(super) fn store_answered(
        &mut self,
        now: Now,
        id: StoreOpId,
        from: Contact,
        stored: Stored,
        out: &mut Vec<Effect>,
    ) {
        let Some(storing) = self.storing.get_mut(&id) else { return };
        storing.waiting -= 1;
        storing.notified.extend(stored.told);
        storing.lapsed.extend(stored.lapsed);
        match stored.outcomes.into_iter().next() {
            Some(outcome) if outcome.refusal == Some(Refusal::Outdated) => {
                let newer = outcome.newer.and_then(|newer| self.own_newer(id, newer));
                if let Some(storing) = self.storing.get_mut(&id) {
                    storing.newer = storing.newer.max(newer);
                    storing.refusal = Some(Refusal::Outdated);
                }
            }
            Some(outcome) if outcome.refusal.is_some() => {
                storing.refusal = outcome.refusal;
                storing.without_room += usize::from(outcome.refusal.is_some_and(Refusal::is_capacity_limit));
            }
            Some(_) => {
                storing.site_holders += usize::from(self.roles.is_site_holder(&from.id));
                storing.holders.insert(from.id, from);
            }
            None => storing.refusal = Some(Refusal::Other),
        }
        self.settle_storing(now, id, out);
    }

    pub(super) fn store_failed(&mut self, now: Now, id: StoreOpId, out: &mut Vec<Effect>) {
        if let Some(storing) = self.storing.get_mut(&id) {
            storing.waiting -= 1;
            self.settle_storing(now, id, out);
        }
    }

    /// Records the result of notifying the watchers registered at this node.
    pub(super) fn storing_pushed(
        &mut self,
        now: Now,
        id: StoreOpId,
        notified: Vec<NodeId>,
        lapsed: Vec<NodeId>,
        out: &mut Vec<Effect>,
    ) {
        if let Some(storing) = self.storing.get_mut(&id) {
            storing.pushes -= 1;
            storing.notified.extend(notified);
            storing.lapsed.extend(lapsed);
            self.settle_storing(now, id, out);
        }
    }

    /// Passes a peer's wall-clock time to the skew estimator, and republishes all records if the clock
    /// correction changes.
    pub(super) fn observe_time(&mut self, now: Now, peer: NodeId, theirs: UnixMillis) {
        let own = self.skew.uncorrected(now.unix);
        if self.skew.observe(peer, theirs, own) {
            self.metrics.clock_skew.set(self.skew.millis() / 1_000);
            for key in self.own.keys() {
                self.timers.set_by(Timer::Republish(*key), now.at);
            }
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
        let earlier = self.store.take_out(&key, &self.local.id);
        let earlier = earlier.map_or(0, |earlier| earlier.body().sequence);
        self.last_sequence = self.last_sequence.max(earlier);
        let record = self.sign(now, key, value, kind);
        let before = self.own.get(&key).map(|own| own.record.clone());
        let is_changed = before.is_none_or(|before| !before.has_same_content(&record));
        let fresh = || OwnRecord {
            record: record.clone(),
            holders: BTreeMap::new(),
            wanted: self.config.k,
            reach: None,
            stored_at: Timestamp::ZERO,
            is_partial: false,
        };
        self.own.entry(key).or_insert_with(fresh).record = record.clone();
        self.apply_to_watch(now, &record, out);
        self.store_own(now, record, op, is_changed, 0, out);
    }

    /// Starts the lookup of a record's holders, and notifies the watchers registered at this node in
    /// parallel.
    fn store_own(
        &mut self,
        now: Now,
        record: Arc<SignedRecord>,
        op: Option<Op>,
        is_changed: bool,
        supersede_attempts: u32,
        out: &mut Vec<Effect>,
    ) {
        let key = record.body().key;
        let id = StoreOpId(self.number());
        let is_alone = self.table.is_empty();
        let storing = StoreOp {
            record: record.clone(),
            op,
            is_looking: !is_alone,
            waiting: 0,
            pushes: usize::from(is_changed),
            may_fall_back: is_changed && self.may_fall_back(now),
            asked: 0,
            holders: BTreeMap::new(),
            is_holder: true,
            notified: BTreeSet::new(),
            lapsed: BTreeSet::new(),
            refusal: None,
            without_room: 0,
            site_holders: 0,
            newer: None,
            supersede_attempts,
            unreachable: None,
            is_partial: false,
        };
        self.storing.insert(id, storing);
        // The next republish is scheduled when this operation completes.
        self.timers.cancel(Timer::Republish(key));
        if is_changed {
            if !self.expects_complete_holder(now) {
                self.notify_peers(now, id, out);
            }
            self.push(now, &[record], Vec::new(), AfterPush::StoreOp(id), out);
        }
        if is_alone {
            self.settle_storing(now, id, out);
            return;
        }
        let hints = self.own.get(&key).map(|own| own.holders.values().cloned().collect()).unwrap_or_default();
        let paths = self.config.paths.clamp(1, PATHS_MAX);
        let params = LookupParams { paths, ..self.params(now, key, self.config.k) };
        self.start(
            now,
            params,
            hints,
            LookupPurpose::Announce { storing: id, background: op.is_none() },
            out,
        );
    }

    /// Pushes a changed record to the connected peers, at most once. See `fallback.rs`.
    fn notify_peers(&mut self, now: Now, id: StoreOpId, out: &mut Vec<Effect>) {
        let Some(storing) = self.storing.get_mut(&id).filter(|storing| storing.may_fall_back) else { return };
        storing.may_fall_back = false;
        storing.pushes += 1;
        let record = storing.record.clone();
        let changes = vec![(&*record, self.peers_to_notify(now))];
        self.push_to(now, changes, Vec::new(), AfterPush::Fallback(id), out);
    }

    fn sign(&mut self, now: Now, key: Key, value: Bytes, kind: Kind) -> Arc<SignedRecord> {
        // Sequence numbers are based on the wall clock so that they increase across restarts. The counter
        // keeps them unique within a run.
        self.last_sequence = now.unix.0.max(self.last_sequence.saturating_add(1));
        let ttl = match kind {
            Kind::Regular | Kind::Withdrawal => {
                self.config.record_ttl.clamp(Duration::from_millis(1), TTL_MAX)
            }
            Kind::Persistent => TTL_MAX,
            Kind::PersistentWithdrawal => WITHDRAWN_TTL,
        };
        let body = RecordBody {
            key,
            announcer: self.local.clone(),
            value,
            sequence: self.last_sequence,
            issued: now.unix,
            ttl,
            withdrawn: matches!(kind, Kind::Withdrawal | Kind::PersistentWithdrawal),
            lasting: matches!(kind, Kind::Persistent | Kind::PersistentWithdrawal),
            life: self.config.life,
        };
        Arc::new(SignedRecord::sign(&*self.signer, body))
    }

    /// Returns the sequence number of `newer` if it is a validly signed record of this node that is newer
    /// than the one being stored.
    fn own_newer(&self, id: StoreOpId, newer: wire::Signed) -> Option<u64> {
        let given = self.storing.get(&id)?.record.body().sequence;
        let newer = SignedRecord::open(&*self.verifier, newer).ok()?;
        let body = newer.body();
        (body.announcer.id == self.local.id && body.sequence > given).then_some(body.sequence)
    }

    fn settle_storing(&mut self, now: Now, id: StoreOpId, out: &mut Vec<Effect>) {
        let Some(storing) = self.storing.get(&id) else { return };
        if storing.is_looking || storing.waiting > 0 || storing.pushes > 0 {
            return;
        }
        if storing.may_fall_back && !storing.holders.keys().any(|id| self.is_complete_holder(now, id)) {
            self.notify_peers(now, id, out);
            return;
        }
        let Some(storing) = self.storing.remove(&id) else { return };
        let body = storing.record.body();
        let key = body.key;
        let current = self.own.get(&key).map(|own| own.record.body().sequence);
        let is_current = current == Some(body.sequence);
        if let Some(newer) = storing.newer
            && is_current
            && newer > body.sequence
            && storing.supersede_attempts < SUPERSEDE_ATTEMPTS_MAX
        {
            self.last_sequence = self.last_sequence.max(newer);
            self.supersede(now, storing, out);
            return;
        }
        if is_current {
            self.note_holders(now, &key, &storing);
        }
        if let Some(op) = storing.op {
            let is_superseded = !is_current;
            out.push(Effect::Done { op, outcome: storing.outcome(is_superseded) });
        }
    }

    /// Re-signs a record with a higher sequence number than the version that a holder has, and stores it
    /// again.
    fn supersede(&mut self, now: Now, storing: StoreOp, out: &mut Vec<Effect>) {
        let body = storing.record.body();
        let record = self.sign(now, body.key, body.value.clone(), Kind::of(body));
        if let Some(own) = self.own.get_mut(&body.key) {
            own.record = record.clone();
        }
        self.apply_to_watch(now, &record, out);
        self.store_own(now, record, storing.op, true, storing.supersede_attempts + 1, out);
    }

    fn note_holders(&mut self, now: Now, key: &Key, storing: &StoreOp) {
        let was_partial = self.own.get(key).is_some_and(|own| own.is_partial);
        let pause = if storing.record.body().withdrawn {
            // The withdrawal is removed when this timer fires.
            storing.record.remaining(now.unix) + Duration::from_millis(1)
        } else if storing.holders.is_empty() && !self.table.is_empty() && !storing.lacks_room() {
            RETRY_INTERVAL
        } else if storing.is_partial && !was_partial {
            SPREAD_INTERVAL_MIN
        } else {
            self.jitter(self.config.republish_interval)
        };
        let Some(own) = self.own.get_mut(key) else { return };
        own.holders = storing.holders.clone();
        own.wanted = self.config.k - usize::from(storing.is_holder);
        own.reach = reach(key, &own.holders, own.wanted);
        own.stored_at = now.at;
        own.is_partial = storing.is_partial;
        self.timers.set_by(Timer::Republish(*key), now.at + pause);
    }
}

impl OwnRecord {
    /// Returns whether the record is known to be stored at the nodes closest to its key. This is false for a
    /// record announced without any peers, since this node may be about to join a large mesh.
    fn is_placed(&self, is_small: bool) -> bool {
        self.reach.is_some() || (is_small && !self.holders.is_empty())
    }

    /// Returns the earliest time at which the record may be stored again.
    fn again_at(&self, now: Now) -> Timestamp {
        (now.at + SPREAD_DELAY).max(self.stored_at + SPREAD_INTERVAL_MIN)
    }
}

impl StoreOp {
    /// Returns whether more nodes rejected the record for quota reasons than stored it. Site holders do not
    /// count, because other sites cannot find the record there.
    fn lacks_room(&self) -> bool {
        self.without_room + self.site_holders > self.holders.len()
    }

    /// Returns the result for the caller. If this node has since announced a newer version of the record, the
    /// operation is not reported as failed.
    fn outcome(&self, is_superseded: bool) -> Done {
        let holders = self.holders.len() + usize::from(self.is_holder);
        // Report a failure if most peers had no space, even if this node holds the record, because other
        // nodes would be unlikely to find it.
        let refused = self.asked > 0 && (holders == 0 || self.lacks_room()) && !is_superseded;
        if self.record.body().withdrawn {
            let no_holders = self.holders.is_empty() && !is_superseded;
            return Done::Withdrawn(match (&self.unreachable, self.refusal) {
                (Some(error), _) if no_holders => Err(error.clone()),
                // A holder that had no space for the record has nothing to withdraw.
                (None, Some(refusal)) if refused && !refusal.is_capacity_limit() => {
                    Err(DirectoryError::Refused(refusal.to_string()))
                }
                _ => Ok(()),
            });
        }
        if refused {
            let reason = self.refusal.map_or_else(|| "none answered".into(), |refusal| refusal.to_string());
            return Done::Announced(Err(DirectoryError::Refused(reason)));
        }
        Done::Announced(Ok(Announced {
            holders,
            watchers_told: self.notified.len(),
            watchers_lapsed: self.lapsed.difference(&self.notified).count(),
        }))
    }
}

/// Returns whether `contact` should become a holder of the record under `key`.
fn is_wanted(
    key: &Key,
    contact: &Contact,
    holders: &BTreeMap<NodeId, Contact>,
    reach: Option<Distance>,
) -> bool {
    let closer = reach.is_none_or(|reach| key.distance(&contact.id.into()) < reach);
    closer && !holders.contains_key(&contact.id)
}

/// Returns the distance of the farthest holder, or `None` if there are fewer than `wanted`.
fn reach(key: &Key, holders: &BTreeMap<NodeId, Contact>, wanted: usize) -> Option<Distance> {
    if holders.len() < wanted {
        return None;
    }
    holders.keys().map(|id| key.distance(&(*id).into())).max()
}
