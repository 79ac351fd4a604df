//! Decides which records of other nodes this one holds, and for how long.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Access, Action, Contact, Key, Realm, Timestamp, UnixMillis, wire};

use super::Now;
use super::context::{Context, Timer};
use super::own_records::OwnRecords;
use crate::kademlia::message::{Refusal, StoreOutcome};
use crate::kademlia::record::{SignedRecord, WITHDRAWN_TTL};
use crate::kademlia::store::{Put, Store};

pub(super) struct Holder {
    store: Store,
    /// Whether to retain persistent records that their announcer has stopped renewing.
    keeps_abandoned: bool,
    /// Wall-clock time of the last activity, used to detect a long suspension.
    last_active: UnixMillis,
}

impl Holder {
    pub(super) const fn new(store: Store, now: Now) -> Self {
        Self { store, keeps_abandoned: true, last_active: now.unix }
    }

    pub(super) const fn store(&self) -> &Store {
        &self.store
    }

    pub(super) const fn store_mut(&mut self) -> &mut Store {
        &mut self.store
    }

    pub(super) const fn keep_abandoned(&mut self, keeps: bool) {
        self.keeps_abandoned = keeps;
    }

    pub(super) fn put(
        &mut self,
        cx: &mut Context,
        own: &OwnRecords,
        now: Now,
        envelope: wire::Signed,
        changed: &mut Vec<Arc<SignedRecord>>,
    ) -> StoreOutcome {
        let refused = |refusal| StoreOutcome { refusal: Some(refusal), newer: None };
        let Ok(body) = SignedRecord::peek(&envelope) else { return refused(Refusal::Invalid) };
        let held = self.store.get(&body.key, &body.announcer.id);
        if held.is_some_and(|held| *held.envelope() == envelope) {
            self.store.sent_again(now.at, &body.key, &body.announcer.id);
            return StoreOutcome::default();
        }
        let Ok(record) = SignedRecord::open(&*cx.verifier, envelope) else {
            return refused(Refusal::Invalid);
        };
        let record = Arc::new(record);
        // A node does not keep its own records in its store.
        if let Some(own) = own.get(&body.key).filter(|_| body.announcer.id == cx.local.id) {
            return StoreOutcome { refusal: Some(Refusal::Outdated), newer: Some(own.envelope().clone()) };
        }
        match self.admit(cx, now, &record) {
            Ok(Put::Changed) => {
                changed.push(record);
                StoreOutcome::default()
            }
            Ok(Put::Refreshed) => StoreOutcome::default(),
            Err(Refusal::Outdated) => {
                let newer = self.store.get(&body.key, &body.announcer.id).map(|held| held.envelope().clone());
                StoreOutcome { refusal: Some(Refusal::Outdated), newer }
            }
            Err(refusal) => refused(refusal),
        }
    }

    pub(super) fn expire(&mut self, cx: &mut Context, now: Now) {
        self.store.expire(now.at);
        if let Some(next) = self.store.next_expiry() {
            cx.timers.set(Timer::Expire, next);
        }
    }

    /// Returns the other holders of `key` if a persistent record has not been republished recently, so that they need it.
    pub(super) fn review_persistent(&mut self, cx: &mut Context, now: Now, key: Key) -> Vec<Contact> {
        // Drop persistent records past their TTL if space is short or retention is disabled.
        self.store.drop_abandoned(&key, now.unix, self.keeps_abandoned);
        let stale_after = cx.config.republish_interval * 5 / 4;
        let since = Timestamp::from_start(now.at.since_start().saturating_sub(stale_after));
        let Some(is_neglected) = self.store.replicate(&key, since, now.at) else { return Vec::new() };
        self.schedule_replication(cx, now, key);
        if is_neglected { cx.table.closest(&key, cx.config.k, false) } else { Vec::new() }
    }

    /// Records the current time. If this node was suspended for longer than withdrawals are retained, it
    /// drops the persistent records that it holds, because it may have missed their withdrawal.
    pub(super) fn note_time(&mut self, unix: UnixMillis) {
        let slept = Duration::from_millis(unix.0.saturating_sub(self.last_active.0));
        self.last_active = unix;
        if slept >= WITHDRAWN_TTL {
            self.store.drop_persistent();
        }
    }

    fn admit(&mut self, cx: &mut Context, now: Now, record: &Arc<SignedRecord>) -> Result<Put, Refusal> {
        let body = record.body();
        let realm = Realm::default();
        let access = Access { peer: body.announcer.id, realm: &realm, action: Action::Announce(body.key) };
        cx.gate.admit(access).map_err(|_| Refusal::Forbidden)?;
        if cx.instances.is_past(body) {
            return Err(Refusal::Outdated);
        }
        if !cx.roles.is_client() && self.is_far(cx, &body.key) {
            return Err(Refusal::Far);
        }
        let put = self.store.put(now.at, now.unix, record.clone())?;
        if body.lasting {
            self.schedule_replication(cx, now, body.key);
        }
        Ok(put)
    }

    /// Returns whether `key` is too distant for this node to store its records. Normally this is the case if
    /// 2k known nodes are closer, which allows for announcers that know fewer nodes near the key. Once the
    /// store is half full, the threshold drops to k.
    fn is_far(&self, cx: &Context, key: &Key) -> bool {
        let own = key.distance(&cx.local.id.into());
        let enough = if self.store.is_half_full() { cx.config.k } else { 2 * cx.config.k };
        cx.table.closer_than(key, &own) >= enough
    }

    /// Schedules the next replication check for the persistent records under `key`.
    fn schedule_replication(&mut self, cx: &mut Context, now: Now, key: Key) {
        let pause = cx.jitter(cx.config.republish_interval * 2);
        cx.timers.set_by(Timer::Replicate(key), now.at + pause);
    }
}

/// All records on this node.
#[derive(Clone, Copy)]
pub(super) struct LocalRecords<'a> {
    pub(super) own: &'a OwnRecords,
    pub(super) held: &'a Store,
}

impl<'a> LocalRecords<'a> {
    pub(super) const fn new(own: &'a OwnRecords, holder: &'a Holder) -> Self {
        Self { own, held: &holder.store }
    }
}
