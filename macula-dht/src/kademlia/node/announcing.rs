//! This node's own records: signs them, stores them at the closest nodes, and keeps them there.
//!
//! ```text
//!   announce ─► sign ─► look up the closest ─► store at each ─► settled
//!                 └──► push to watchers here ───────────────────┘   │
//!                                                                   ▼
//!          republish interval over · half of the holders lost ─► store again
//! ```
//!
//! A new node that belongs to the holders gets the records that it lacks in batches, together with those stored for
//! others (`keeping.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{self, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Contact, Distance, Key, NodeId, Timestamp, UnixMillis, wire};

use super::super::lookup::{Goal, Outcome};
use super::super::message::{BATCH_RECORDS_MAX, Request, Stored};
use super::super::record::{RecordBody, SignedRecord, TTL_MAX, WITHDRAWN_TTL};
use super::super::store::Refusal;
use super::finding::{LookupPurpose, PATHS_MAX, unreachable};
use super::serving::Then;
use super::{Done, Effect, Node, Now, Op, Purpose, StoringId, Timer};
use crate::{Announced, DirectoryError, VALUE_BYTES_MAX};

/// New nodes often arrive together: wait this long for the others before storing a record again.
const SPREAD_DELAY: Duration = Duration::from_millis(250);

/// Shortest time between storing the same record twice, however many new nodes arrive.
const SPREAD_INTERVAL_MIN: Duration = Duration::from_secs(2);

/// The pause before retrying if no node stored a record. Nodes without room will not have any sooner.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// How often a record is signed again because a holder has a newer one of this node (from an earlier run with another
/// clock).
const OVERTAKES_MAX: u32 = 3;

/// The kinds of record that this node signs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Usual,
    /// A record that outlives its announcer.
    Lasting,
    Withdrawal,
    /// The withdrawal of a lasting record, which is remembered longer, since copies may return late.
    LastingWithdrawal,
}

impl Kind {
    const fn of(body: &RecordBody) -> Self {
        match (body.withdrawn, body.lasting) {
            (true, false) => Self::Withdrawal,
            (true, true) => Self::LastingWithdrawal,
            (false, true) => Self::Lasting,
            (false, false) => Self::Usual,
        }
    }
}

#[derive(Debug)]
pub(super) struct OwnRecord {
    pub(super) record: Arc<SignedRecord>,
    /// The nodes known to hold it.
    holders: BTreeMap<NodeId, Contact>,
    /// The number of nodes that must hold it.
    wanted: usize,
    /// The distance of the farthest holder from the key; `None` while there are fewer holders than wanted.
    reach: Option<Distance>,
    stored_at: Timestamp,
    /// Whether a node that may belong to the holders was too slow the last time.
    is_partial: bool,
}

/// A record that is being stored.
#[derive(Debug)]
pub(super) struct Storing {
    record: Arc<SignedRecord>,
    op: Option<Op>,
    /// Whether the lookup of the closest nodes is still running.
    is_looking: bool,
    /// The number of holders that have not answered yet.
    waiting: usize,
    /// Whether watchers that are registered at this node are being told.
    is_pushing: bool,
    asked: usize,
    holders: BTreeMap<NodeId, Contact>,
    is_holder: bool,
    told: BTreeSet<NodeId>,
    lapsed: BTreeSet<NodeId>,
    refusal: Option<Refusal>,
    /// The number of nodes that refused it for lack of room.
    without_room: usize,
    /// The sequence number of a holder's newer record, if one has it.
    newer: Option<u64>,
    overtakes: u32,
    unreachable: Option<DirectoryError>,
    /// Whether a node that may belong to the holders was too slow.
    is_partial: bool,
}

impl Node {
    /// Announces `value` at `key` as this node, and keeps it announced. Ends in [`Done::Announced`].
    pub fn announce(&mut self, now: Now, op: Op, key: Key, value: Bytes, out: &mut Vec<Effect>) {
        self.announce_as(Kind::Usual, now, op, key, value, out);
    }

    /// The same for a lasting record, which is shown even when this node is gone.
    pub fn announce_lasting(&mut self, now: Now, op: Op, key: Key, value: Bytes, out: &mut Vec<Effect>) {
        self.announce_as(Kind::Lasting, now, op, key, value, out);
    }

    fn announce_as(&mut self, kind: Kind, now: Now, op: Op, key: Key, value: Bytes, out: &mut Vec<Effect>) {
        if value.len() > VALUE_BYTES_MAX {
            let error = DirectoryError::ValueTooLarge { bytes: value.len(), bytes_max: VALUE_BYTES_MAX };
            out.push(Effect::Done { op, outcome: Done::Announced(Err(error)) });
            return;
        }
        self.put_own(now, key, value, kind, Some(op), out);
    }

    /// Withdraws this node's record at `key`. Ends in [`Done::Withdrawn`].
    pub fn withdraw(&mut self, now: Now, op: Op, key: Key, out: &mut Vec<Effect>) {
        let kind = match self.own.get(&key).map(|own| Kind::of(own.record.body())) {
            Some(Kind::Usual) => Kind::Withdrawal,
            Some(Kind::Lasting) => Kind::LastingWithdrawal,
            None | Some(Kind::Withdrawal | Kind::LastingWithdrawal) => {
                out.push(Effect::Done { op, outcome: Done::Withdrawn(Ok(())) });
                return;
            }
        };
        self.put_own(now, key, Bytes::new(), kind, Some(op), out);
    }

    /// Announces an own record again: signs it again if it is old, and stores it at the nodes that are closest by now.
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
        // It was signed while the clock was ahead. It would never look old here, though it expires at the holders.
        let is_from_future = record.body().issued > now.unix;
        if is_from_future || !record.body().withdrawn && (is_old || moved) {
            self.put_own(now, key, record.body().value.clone(), Kind::of(record.body()), None, out);
        } else {
            self.store_own(now, record, None, false, 0, out);
        }
    }

    /// Stores those records again soon that may not be at the closest nodes, since a new node is known.
    pub(super) fn place_again(&mut self, now: Now) {
        let is_small = self.is_small();
        for (key, own) in self.own.iter().filter(|(_, own)| !own.is_placed(is_small)) {
            self.timers.set_by(Timer::Republish(*key), own.again_at(now));
        }
    }

    /// The next batch of this node's own records that belong at a new node and are not there, starting at a key.
    pub(super) fn own_for(&self, newcomer: &Contact, from: Bound<Key>) -> Vec<Arc<SignedRecord>> {
        let is_small = self.is_small();
        let is_missing = |(key, own): &(&Key, &OwnRecord)| {
            own.is_placed(is_small) && is_wanted(key, newcomer, &own.holders, own.reach)
        };
        let missing = self.own.range((from, Unbounded)).filter(is_missing);
        missing.take(BATCH_RECORDS_MAX).map(|(_, own)| own.record.clone()).collect()
    }

    /// Notes that a new node has answered for one of this node's own records. If it is a holder now, the farthest one
    /// may not be any more.
    pub(super) fn own_taken(&mut self, now: Now, key: &Key, by: &Contact, refusal: Option<Refusal>) {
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
            // It must be signed again: see `overtake`.
            Some(Refusal::Outdated) => self.timers.set_by(Timer::Republish(*key), now.at),
            Some(_) => {}
        }
    }

    /// Replaces a lost node as a holder. Its records are stored elsewhere once fewer than half of their holders are
    /// left, if there are other nodes; until then, the next republish is soon enough.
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

    /// Notes that a restarted node has lost this node's lasting records. Others are found at the remaining holders
    /// until they are due.
    pub(super) fn forget_lasting_at(&mut self, id: &NodeId) {
        for own in self.own.values_mut().filter(|own| own.record.body().lasting) {
            own.holders.remove(id);
        }
    }

    /// Whether the mesh is so small that all nodes should hold every record.
    fn is_small(&self) -> bool {
        self.table.len() <= self.config.k
    }

    /// Stores a record at the closest nodes that a lookup has found.
    pub(super) fn store_at(&mut self, now: Now, id: StoringId, outcome: Outcome, out: &mut Vec<Effect>) {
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
        id: StoringId,
        from: Contact,
        stored: Stored,
        out: &mut Vec<Effect>,
    ) {
        let Some(storing) = self.storing.get_mut(&id) else { return };
        storing.waiting -= 1;
        storing.told.extend(stored.told);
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
                storing.without_room += usize::from(outcome.refusal.is_some_and(Refusal::is_for_room));
            }
            Some(_) => {
                storing.holders.insert(from.id, from);
            }
            None => storing.refusal = Some(Refusal::Other),
        }
        self.settle_storing(now, id, out);
    }

    pub(super) fn store_failed(&mut self, now: Now, id: StoringId, out: &mut Vec<Effect>) {
        if let Some(storing) = self.storing.get_mut(&id) {
            storing.waiting -= 1;
            self.settle_storing(now, id, out);
        }
    }

    /// Notes that the watchers registered at this node were told.
    pub(super) fn storing_pushed(
        &mut self,
        now: Now,
        id: StoringId,
        told: Vec<NodeId>,
        lapsed: Vec<NodeId>,
        out: &mut Vec<Effect>,
    ) {
        if let Some(storing) = self.storing.get_mut(&id) {
            storing.is_pushing = false;
            storing.told.extend(told);
            storing.lapsed.extend(lapsed);
            self.settle_storing(now, id, out);
        }
    }

    /// Takes a peer's time. If this node's own clock turns out to be off, its records are announced again.
    pub(super) fn heard_time(&mut self, now: Now, peer: NodeId, theirs: UnixMillis) {
        let own = self.skew.uncorrected(now.unix);
        if self.skew.heard(peer, theirs, own) {
            self.metrics.clock_skew.set(self.skew.millis() / 1_000);
            for key in self.own.keys() {
                self.timers.set_by(Timer::Republish(*key), now.at);
            }
        }
    }

    /// This node's time, corrected if its clock is off.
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
        // A record from before this node's restart may have been stored here by another node.
        let earlier = self.store.take_out(&key, &self.local.id);
        let earlier = earlier.map_or(0, |earlier| earlier.body().sequence);
        self.last_sequence = self.last_sequence.max(earlier);
        let record = self.sign(now, key, value, kind);
        let before = self.own.get(&key).map(|own| own.record.clone());
        let is_changed = before.is_none_or(|before| !before.says_the_same(&record));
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

    /// Looks up the holders of an own record. Meanwhile, watchers registered at this node are told already.
    fn store_own(
        &mut self,
        now: Now,
        record: Arc<SignedRecord>,
        op: Option<Op>,
        is_changed: bool,
        overtakes: u32,
        out: &mut Vec<Effect>,
    ) {
        let key = record.body().key;
        let id = StoringId(self.number());
        let is_alone = self.table.is_empty();
        let storing = Storing {
            record: record.clone(),
            op,
            is_looking: !is_alone,
            waiting: 0,
            is_pushing: is_changed,
            asked: 0,
            holders: BTreeMap::new(),
            is_holder: true,
            told: BTreeSet::new(),
            lapsed: BTreeSet::new(),
            refusal: None,
            without_room: 0,
            newer: None,
            overtakes,
            unreachable: None,
            is_partial: false,
        };
        self.storing.insert(id, storing);
        // It is not due while it is being stored; the next time is set when that has ended.
        self.timers.cancel(Timer::Republish(key));
        if is_changed {
            self.push(now, &[record], Vec::new(), Then::Storing(id), out);
        }
        if is_alone {
            self.settle_storing(now, id, out);
            return;
        }
        let hints = self.own.get(&key).map(|own| own.holders.values().cloned().collect()).unwrap_or_default();
        let paths = self.config.paths.clamp(1, PATHS_MAX);
        let goal = Goal { paths, ..self.goal(now, key, self.config.k) };
        self.start(now, goal, hints, LookupPurpose::Announce { storing: id, background: op.is_none() }, out);
    }

    fn sign(&mut self, now: Now, key: Key, value: Bytes, kind: Kind) -> Arc<SignedRecord> {
        // The wall clock's milliseconds grow across restarts, and within one run no number is used twice.
        self.last_sequence = now.unix.0.max(self.last_sequence.saturating_add(1));
        let ttl = match kind {
            Kind::Usual | Kind::Withdrawal => self.config.record_ttl.clamp(Duration::from_millis(1), TTL_MAX),
            Kind::Lasting => TTL_MAX,
            Kind::LastingWithdrawal => WITHDRAWN_TTL,
        };
        let body = RecordBody {
            key,
            announcer: self.local.clone(),
            value,
            sequence: self.last_sequence,
            issued: now.unix,
            ttl,
            withdrawn: matches!(kind, Kind::Withdrawal | Kind::LastingWithdrawal),
            lasting: matches!(kind, Kind::Lasting | Kind::LastingWithdrawal),
            life: self.config.life,
        };
        Arc::new(SignedRecord::sign(&*self.signer, body))
    }

    /// The sequence number of this node's record that a holder has, if it is newer than the one sent there. This node's
    /// own signature proves it.
    fn own_newer(&self, id: StoringId, newer: wire::Signed) -> Option<u64> {
        let given = self.storing.get(&id)?.record.body().sequence;
        let newer = SignedRecord::open(&*self.verifier, newer).ok()?;
        let body = newer.body();
        (body.announcer.id == self.local.id && body.sequence > given).then_some(body.sequence)
    }

    fn settle_storing(&mut self, now: Now, id: StoringId, out: &mut Vec<Effect>) {
        let Some(storing) = self.storing.get(&id) else { return };
        if storing.is_looking || storing.waiting > 0 || storing.is_pushing {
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
            && storing.overtakes < OVERTAKES_MAX
        {
            self.last_sequence = self.last_sequence.max(newer);
            self.overtake(now, storing, out);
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

    /// Signs a record again, with a higher sequence number than the holder's.
    fn overtake(&mut self, now: Now, storing: Storing, out: &mut Vec<Effect>) {
        let body = storing.record.body();
        let record = self.sign(now, body.key, body.value.clone(), Kind::of(body));
        if let Some(own) = self.own.get_mut(&body.key) {
            own.record = record.clone();
        }
        self.apply_to_watch(now, &record, out);
        self.store_own(now, record, storing.op, true, storing.overtakes + 1, out);
    }

    fn note_holders(&mut self, now: Now, key: &Key, storing: &Storing) {
        let was_partial = self.own.get(key).is_some_and(|own| own.is_partial);
        let pause = if storing.record.body().withdrawn {
            // It is removed then.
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
    /// Whether it is at the closest nodes, so that only a new node may lack it. If it was announced while this node was
    /// alone, that is not known: this node may just be joining a large mesh.
    fn is_placed(&self, is_small: bool) -> bool {
        self.reach.is_some() || (is_small && !self.holders.is_empty())
    }

    /// The earliest time at which it may be stored again.
    fn again_at(&self, now: Now) -> Timestamp {
        (now.at + SPREAD_DELAY).max(self.stored_at + SPREAD_INTERVAL_MIN)
    }
}

impl Storing {
    /// Whether more nodes refused it for lack of room than stored it.
    fn lacks_room(&self) -> bool {
        self.without_room > self.holders.len()
    }

    /// The result for the caller. It is no failure if this node has announced a newer record since.
    fn outcome(&self, is_superseded: bool) -> Done {
        let holders = self.holders.len() + usize::from(self.is_holder);
        // A record that only this node has room for would be found by no other.
        let refused = self.asked > 0 && (holders == 0 || self.lacks_room()) && !is_superseded;
        if self.record.body().withdrawn {
            let nobody = self.holders.is_empty() && !is_superseded;
            return Done::Withdrawn(match (&self.unreachable, self.refusal) {
                (Some(error), _) if nobody => Err(error.clone()),
                // Where there was no room for the record, there is nothing to take back.
                (None, Some(refusal)) if refused && !refusal.is_for_room() => {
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
            watchers_told: self.told.len(),
            watchers_lapsed: self.lapsed.difference(&self.told).count(),
        }))
    }
}

/// Whether a record or watch at `key` belongs at a new node.
pub(super) fn is_wanted(
    key: &Key,
    contact: &Contact,
    holders: &BTreeMap<NodeId, Contact>,
    reach: Option<Distance>,
) -> bool {
    let closer = reach.is_none_or(|reach| key.distance(&contact.id.into()) < reach);
    closer && !holders.contains_key(&contact.id)
}

/// The distance of the farthest holder; `None` if there are fewer than `wanted`.
pub(super) fn reach(key: &Key, holders: &BTreeMap<NodeId, Contact>, wanted: usize) -> Option<Distance> {
    if holders.len() < wanted {
        return None;
    }
    holders.keys().map(|id| key.distance(&(*id).into())).max()
}
