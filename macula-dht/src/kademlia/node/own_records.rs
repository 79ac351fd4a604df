//! Signs this node's records, and decides when to store them again.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::ops::Bound::Unbounded;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Contact, Distance, Key, NodeId, Timestamp};

use super::Now;
use super::context::{Context, Timer};
use super::store_op::StoreOp;
use crate::kademlia::message::{BATCH_RECORDS_MAX, Refusal};
use crate::kademlia::record::{RecordBody, SignedRecord, TTL_MAX, WITHDRAWN_TTL};

/// Delay before storing a record again after a new node appears, since nodes often join in groups.
const SPREAD_DELAY: Duration = Duration::from_millis(250);

/// Minimum interval between two stores of the same record.
const SPREAD_INTERVAL_MIN: Duration = Duration::from_secs(2);

/// Delay before retrying when no node stored a record. It does not apply if the holders were full, since a
/// quick retry would not help.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The kinds of record that this node signs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Regular,
    /// A record that outlives its announcer.
    Persistent,
    Withdrawal,
    /// The withdrawal of a persistent record. It is retained longer than other withdrawals, because stale
    /// replicas can reappear much later.
    PersistentWithdrawal,
}

impl Kind {
    pub(super) const fn of(body: &RecordBody) -> Self {
        match (body.withdrawn, body.lasting) {
            (true, false) => Self::Withdrawal,
            (true, true) => Self::PersistentWithdrawal,
            (false, true) => Self::Persistent,
            (false, false) => Self::Regular,
        }
    }
}

/// The current version of each of this node's records, and the nodes that hold it.
#[derive(Debug, Default)]
pub(super) struct OwnRecords {
    records: BTreeMap<Key, OwnRecord>,
    last_sequence: u64,
}

impl OwnRecords {
    pub(super) fn get(&self, key: &Key) -> Option<&Arc<SignedRecord>> {
        self.records.get(key).map(|own| &own.record)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<SignedRecord>> {
        self.records.values().map(|own| &own.record)
    }

    pub(super) fn holders(&self, key: &Key) -> Vec<Contact> {
        self.records.get(key).map(|own| own.holders.values().cloned().collect()).unwrap_or_default()
    }

    pub(super) fn remove(&mut self, key: &Key) {
        self.records.remove(key);
    }

    /// Makes the next version supersede one from an earlier run.
    pub(super) fn skip_sequence(&mut self, used: u64) {
        self.last_sequence = self.last_sequence.max(used);
    }

    pub(super) fn republish_all(&self, cx: &mut Context, now: Now) {
        self.records.keys().for_each(|key| cx.timers.set_by(Timer::Republish(*key), now.at));
    }

    /// Signs and returns the next version of a record.
    pub(super) fn sign(
        &mut self,
        cx: &Context,
        now: Now,
        key: Key,
        value: Bytes,
        kind: Kind,
    ) -> Arc<SignedRecord> {
        // Sequence numbers are based on the wall clock so that they increase across restarts. The counter
        // keeps them unique within a run.
        self.last_sequence = now.unix.0.max(self.last_sequence.saturating_add(1));
        let ttl = match kind {
            Kind::Regular | Kind::Withdrawal => cx.config.record_ttl.clamp(Duration::from_millis(1), TTL_MAX),
            Kind::Persistent => TTL_MAX,
            Kind::PersistentWithdrawal => WITHDRAWN_TTL,
        };
        let body = RecordBody {
            key,
            announcer: cx.local.clone(),
            value,
            sequence: self.last_sequence,
            issued: now.unix,
            ttl,
            withdrawn: matches!(kind, Kind::Withdrawal | Kind::PersistentWithdrawal),
            lasting: matches!(kind, Kind::Persistent | Kind::PersistentWithdrawal),
            life: cx.config.life,
        };
        let record = Arc::new(SignedRecord::sign(&*cx.signer, body));
        let new = || OwnRecord {
            record: record.clone(),
            holders: BTreeMap::new(),
            wanted: cx.config.k,
            reach: None,
            stored_at: Timestamp::ZERO,
            is_partial: false,
        };
        self.records.entry(key).or_insert_with(new).record = record.clone();
        record
    }

    pub(super) fn on_stored(&mut self, cx: &mut Context, now: Now, key: &Key, storing: &StoreOp) {
        let was_partial = self.records.get(key).is_some_and(|own| own.is_partial);
        let pause = if storing.record().body().withdrawn {
            // The withdrawal is removed when this timer fires.
            storing.record().remaining(now.unix) + Duration::from_millis(1)
        } else if storing.holders().is_empty() && !cx.table.is_empty() && !storing.lacks_room() {
            RETRY_INTERVAL
        } else if storing.is_partial() && !was_partial {
            SPREAD_INTERVAL_MIN
        } else {
            cx.jitter(cx.config.republish_interval)
        };
        let Some(own) = self.records.get_mut(key) else { return };
        own.holders = storing.holders().clone();
        own.wanted = cx.config.k - usize::from(storing.is_holder());
        own.reach = reach(key, &own.holders, own.wanted);
        own.stored_at = now.at;
        own.is_partial = storing.is_partial();
        cx.timers.set_by(Timer::Republish(*key), now.at + pause);
    }

    /// Schedules an early republish of this node's records that may not be stored at the nodes closest to
    /// their keys. Called when a contact is added.
    pub(super) fn republish_unplaced(&mut self, cx: &mut Context, now: Now) {
        let is_small = is_small(cx);
        for (key, own) in self.records.iter().filter(|(_, own)| !own.is_placed(is_small)) {
            cx.timers.set_by(Timer::Republish(*key), own.again_at(now));
        }
    }

    /// Returns the next batch of this node's records that `newcomer` should hold but lacks, starting at
    /// `from`.
    pub(super) fn missing_at(
        &self,
        cx: &Context,
        newcomer: &Contact,
        from: Bound<Key>,
    ) -> Vec<Arc<SignedRecord>> {
        let is_small = is_small(cx);
        let is_missing = |(key, own): &(&Key, &OwnRecord)| {
            let reach = own.reach.filter(|_| !cx.roles.is_site_holder(&newcomer.id));
            own.is_placed(is_small) && is_wanted(key, newcomer, &own.holders, reach)
        };
        let missing = self.records.range((from, Unbounded)).filter(is_missing);
        missing.take(BATCH_RECORDS_MAX).map(|(_, own)| own.record.clone()).collect()
    }

    /// Handles a new node's response to a request to store one of this node's records. If the new node
    /// accepted the record, it becomes a holder and may replace the farthest one.
    pub(super) fn on_handed_over(
        &mut self,
        cx: &mut Context,
        now: Now,
        key: &Key,
        by: &Contact,
        refusal: Option<Refusal>,
    ) {
        let Some(own) = self.records.get_mut(key) else { return };
        match refusal {
            None => {
                own.holders.insert(by.id, by.clone());
                let farthest = own.holders.keys().copied().max_by_key(|id| key.distance(&(*id).into()));
                if let Some(farthest) = farthest.filter(|_| own.holders.len() > own.wanted) {
                    own.holders.remove(&farthest);
                }
                own.reach = reach(key, &own.holders, own.wanted);
            }
            // The record must be re-signed with a higher sequence number.
            Some(Refusal::Outdated) => cx.timers.set_by(Timer::Republish(*key), now.at),
            Some(_) => {}
        }
    }

    /// Removes a dead or departed node from the holders of all of this node's records. A record is
    /// republished early only if fewer than k/2 holders remain and other nodes are available.
    pub(super) fn remove_holder(&mut self, cx: &mut Context, now: Now, id: &NodeId) {
        let enough = cx.config.k.div_ceil(2);
        let known = cx.table.len();
        for (key, own) in &mut self.records {
            if own.holders.remove(id).is_none() || own.holders.len() >= enough {
                continue;
            }
            own.reach = None;
            if own.holders.len() < known {
                cx.timers.set_by(Timer::Republish(*key), own.again_at(now));
            }
        }
    }

    /// Removes a restarted node from the holders of this node's persistent records. Regular records remain
    /// available at their other holders until the next republish.
    pub(super) fn forget_persistent_at(&mut self, id: &NodeId) {
        for own in self.records.values_mut().filter(|own| own.record.body().lasting) {
            own.holders.remove(id);
        }
    }
}

#[derive(Debug)]
struct OwnRecord {
    record: Arc<SignedRecord>,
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

/// Returns whether the mesh is small enough that every node should hold every record.
fn is_small(cx: &Context) -> bool {
    cx.table.len() <= cx.config.k
}
