//! Collects the results of storing one of this node's records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use macula_proto::{Contact, NodeId, wire};

use super::context::{Context, Purpose, StoreOpId};
use super::results::unreachable;
use super::{Done, Effect, Now, Op};
use crate::kademlia::lookup::Outcome;
use crate::kademlia::message::{Refusal, Request, Stored};
use crate::kademlia::record::SignedRecord;
use crate::{Announced, DirectoryError};

/// Maximum number of times a record is re-signed with a higher sequence number. This is needed when a holder
/// has a version from an earlier run of this node, whose clock was further ahead.
const SUPERSEDE_ATTEMPTS_MAX: u32 = 3;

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

impl StoreOp {
    /// Starts an operation, which looks up the holders unless this node has no contacts.
    pub(super) fn new(
        cx: &Context,
        record: Arc<SignedRecord>,
        op: Option<Op>,
        supersede_attempts: u32,
    ) -> Self {
        Self {
            record,
            op,
            is_looking: !cx.table.is_empty(),
            waiting: 0,
            pushes: 0,
            may_fall_back: false,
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
        }
    }

    /// Returns the operation that stores the re-signed `record` for the same caller.
    pub(super) fn retry(&self, cx: &Context, record: Arc<SignedRecord>) -> Self {
        Self::new(cx, record, self.op, self.supersede_attempts + 1)
    }

    pub(super) const fn record(&self) -> &Arc<SignedRecord> {
        &self.record
    }

    pub(super) const fn op(&self) -> Option<Op> {
        self.op
    }

    pub(super) const fn holders(&self) -> &BTreeMap<NodeId, Contact> {
        &self.holders
    }

    /// Returns whether this node is among the closest to the key.
    pub(super) const fn is_holder(&self) -> bool {
        self.is_holder
    }

    pub(super) const fn is_partial(&self) -> bool {
        self.is_partial
    }

    pub(super) const fn is_pending(&self) -> bool {
        self.is_looking || self.waiting > 0 || self.pushes > 0
    }

    /// Returns the sequence number above which the record has to be signed again, if any.
    pub(super) fn to_supersede(&self) -> Option<u64> {
        self.newer.filter(|_| self.supersede_attempts < SUPERSEDE_ATTEMPTS_MAX)
    }

    /// Makes the operation wait for a push to this node's watchers.
    pub(super) const fn begin_push(&mut self, may_fall_back: bool) {
        self.pushes += 1;
        self.may_fall_back = may_fall_back;
    }

    /// Returns whether the connected peers have yet to be notified, and makes the operation wait for that push if so.
    pub(super) fn begin_fallback(&mut self) -> bool {
        let is_due = std::mem::take(&mut self.may_fall_back);
        self.pushes += usize::from(is_due);
        is_due
    }

    pub(super) fn on_pushed(&mut self, notified: Vec<NodeId>, lapsed: Vec<NodeId>) {
        self.pushes -= 1;
        self.notified.extend(notified);
        self.lapsed.extend(lapsed);
    }

    pub(super) const fn on_failure(&mut self) {
        self.waiting -= 1;
    }

    /// Stores a record at the closest nodes that a lookup has found.
    pub(super) fn send(
        &mut self,
        cx: &mut Context,
        now: Now,
        id: StoreOpId,
        outcome: Outcome,
        out: &mut Vec<Effect>,
    ) {
        let key = self.record.body().key;
        self.is_looking = false;
        self.is_partial = !outcome.silent.is_empty();
        if outcome.answered == 0 {
            self.unreachable = Some(unreachable(&outcome));
        }
        let mut holders = outcome.closest;
        let own_distance = key.distance(&cx.local.id.into());
        let farther = |contact: &&Contact| key.distance(&contact.id.into()) > own_distance;
        let closer = holders.len() - holders.iter().filter(farther).count();
        self.is_holder = closer < cx.config.k;
        holders.truncate(if self.is_holder { cx.config.k - 1 } else { cx.config.k }.max(1));
        for site_holder in cx.roles.site_holders() {
            if !cx.silent.contains(&site_holder.id) && holders.iter().all(|it| it.id != site_holder.id) {
                holders.push(site_holder.clone());
            }
        }
        self.waiting = holders.len();
        self.asked = holders.len();
        let request = Request::Store(vec![self.record.envelope().clone()]);
        for holder in holders {
            let timeout = cx.config.store_timeout;
            cx.send(now, holder, request.clone(), Purpose::Store(id), timeout, out);
        }
    }

    pub(super) fn on_stored(&mut self, cx: &Context, from: Contact, stored: Stored) {
        self.waiting -= 1;
        self.notified.extend(stored.told);
        self.lapsed.extend(stored.lapsed);
        match stored.outcomes.into_iter().next() {
            Some(outcome) if outcome.refusal == Some(Refusal::Outdated) => {
                let newer = outcome.newer.and_then(|newer| self.own_newer(cx, newer));
                self.newer = self.newer.max(newer);
                self.refusal = Some(Refusal::Outdated);
            }
            Some(outcome) if outcome.refusal.is_some() => {
                self.refusal = outcome.refusal;
                self.without_room += usize::from(outcome.refusal.is_some_and(Refusal::is_capacity_limit));
            }
            Some(_) => {
                self.site_holders += usize::from(cx.roles.is_site_holder(&from.id));
                self.holders.insert(from.id, from);
            }
            None => self.refusal = Some(Refusal::Other),
        }
    }

    /// Returns the sequence number of `newer` if it is a validly signed record of this node that is newer
    /// than the one being stored.
    fn own_newer(&self, cx: &Context, newer: wire::Signed) -> Option<u64> {
        let newer = SignedRecord::open(&*cx.verifier, newer).ok()?;
        let body = newer.body();
        (body.announcer.id == cx.local.id && body.sequence > self.record.body().sequence)
            .then_some(body.sequence)
    }

    /// Returns whether more nodes rejected the record for quota reasons than stored it. Site holders do not
    /// count, because other sites cannot find the record there.
    pub(super) fn lacks_room(&self) -> bool {
        self.without_room + self.site_holders > self.holders.len()
    }

    /// Returns the result for the caller. If this node has since announced a newer version of the record, the
    /// operation is not reported as failed.
    pub(super) fn outcome(&self, is_superseded: bool) -> Done {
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
