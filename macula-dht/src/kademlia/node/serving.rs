//! Handles inbound find, store and notify requests, and pushes changes to watchers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Access, Action, Contact, Gate, Key, NodeId, Realm, wire};
use prost::Message;

use super::super::message::{
    BATCH_RECORDS_MAX, Find, Findings, Request, Response, StoreOutcome, Stored, WATCHER_IDS_MAX,
};
use super::super::record::{RecordBody, SignedRecord};
use super::super::store::{Page, Put, Refusal};
use super::super::table::TableEntry;
use super::{Effect, Node, Now, Purpose, PushId, ReplyTo, RequestId, StoreOpId, Timer};

/// Maximum total size of the records that a store response returns in place of outdated ones.
const NEWER_BYTES_MAX: usize = 8 * 1024;

/// Returns whether the gate allows the record's announcer to announce under the record's key.
pub(super) fn may_announce(gate: &dyn Gate, body: &RecordBody) -> bool {
    let action = Action::Announce(body.key);
    gate.check_further(Access { peer: body.announcer.id, realm: &Realm::default(), action }).is_ok()
}

/// A change that is being pushed to the watchers of its key.
#[derive(Debug)]
pub(super) struct Push {
    waiting: BTreeMap<RequestId, NodeId>,
    notified: Vec<NodeId>,
    lapsed: Vec<NodeId>,
    then: AfterPush,
}

/// The action to take once a push has completed.
#[derive(Debug)]
pub(super) enum AfterPush {
    Reply(ReplyTo, Vec<StoreOutcome>),
    StoreOp(StoreOpId),
    /// Continues a store operation whose recipients were connected peers, which need not be watchers.
    Fallback(StoreOpId),
    Nothing,
}

impl Node {
    pub(super) fn on_find(
        &mut self,
        now: Now,
        from: NodeId,
        sender: Option<Contact>,
        find: Find,
        to: ReplyTo,
        out: &mut Vec<Effect>,
    ) {
        let wanted = |known: &TableEntry| {
            known.failures == 0 && known.contact.id != from && self.roles.may_refer_to(&known.contact.id)
        };
        let contacts = self.table.closest_where(&find.key, self.config.k, wanted);
        let mut findings = Findings { contacts, unix: now.unix, ..Findings::default() };
        if let (Some(lapse), Some(sender)) = (find.watch, sender) {
            let is_polling = self.watchers.is_fresh(now.at, find.key, from);
            findings.watching = self.watchers.register(now.at, find.key, sender, lapse);
            if self.roles.is_private(&from) && self.watchers.start_reminding(now.at, &from, is_polling) {
                self.owe_reminder(now, &from, Duration::ZERO);
            }
        }
        if find.records {
            let records = self.local_records(&find.key).into_values().collect();
            let page = Page::cut(records, find.after, self.config.quotas.answer_records, &mut self.rng);
            findings.records = page.records.iter().map(|record| record.envelope().clone()).collect();
            findings.estimate = page.estimate;
            // Include records rejected by a quota in the estimate, but only for watches. A higher estimate
            // keeps a lookup from finishing early, and watch lookups wait for all holders anyway.
            if find.watch.is_some() {
                findings.estimate += self.store.refused_at(now.at, &find.key);
            }
            findings.more = page.more;
        }
        out.push(Effect::Reply { to, response: Response::Found(findings) });
    }

    pub(super) fn on_store(
        &mut self,
        now: Now,
        envelopes: Vec<wire::Signed>,
        to: ReplyTo,
        out: &mut Vec<Effect>,
    ) {
        let mut outcomes = Vec::new();
        let mut changed = Vec::new();
        let mut newer_bytes = 0;
        for envelope in envelopes.into_iter().take(BATCH_RECORDS_MAX) {
            let mut outcome = self.store_one(now, envelope, &mut changed);
            newer_bytes += outcome.newer.as_ref().map_or(0, Message::encoded_len);
            if newer_bytes > NEWER_BYTES_MAX {
                outcome.newer = None;
            }
            match outcome.refusal {
                Some(refusal) => self.metrics.refused(refusal),
                None => {
                    self.metrics.stores_accepted.inc();
                }
            }
            outcomes.push(outcome);
        }
        if let Some(next) = self.store.next_expiry() {
            self.timers.set(Timer::Expire, next);
        }
        if self.roles.is_client() {
            self.forward_legacy(now, &changed, out);
        }
        self.notify_watchers(now, &changed, AfterPush::Reply(to, outcomes), out);
    }

    /// Applies changed records to local watches, then pushes them to remote watchers.
    pub(super) fn notify_watchers(
        &mut self,
        now: Now,
        changed: &[Arc<SignedRecord>],
        then: AfterPush,
        out: &mut Vec<Effect>,
    ) {
        let mut notified = Vec::new();
        for record in changed {
            // A local watch counts as one notified watcher.
            if self.apply_to_watch(now, record, out) && notified.is_empty() {
                notified.push(self.local.id);
            }
        }
        self.push(now, changed, notified, then, out);
    }

    pub(super) fn on_notify(
        &mut self,
        now: Now,
        envelopes: Vec<wire::Signed>,
        to: ReplyTo,
        out: &mut Vec<Effect>,
    ) {
        self.metrics.notifies_received.inc();
        let mut unwatched = Vec::new();
        for envelope in envelopes.into_iter().take(BATCH_RECORDS_MAX) {
            let Ok(body) = SignedRecord::peek(&envelope) else {
                self.metrics.garbage.inc();
                continue;
            };
            if !self.watched.contains_key(&body.key) {
                unwatched.push(body.key);
                continue;
            }
            let held = self.record_watched(&body.key, &body.announcer.id);
            if held.is_some_and(|held| !held.is_replaced_by(&body)) {
                // Skip duplicates from other holders and changes that arrive out of order.
                continue;
            }
            match SignedRecord::open(&*self.verifier, envelope) {
                Ok(record) if self.counts(now, &record) => {
                    self.apply_to_watch(now, &Arc::new(record), out);
                }
                Ok(_) => {}
                Err(_) => {
                    self.metrics.garbage.inc();
                }
            }
        }
        out.push(Effect::Reply { to, response: Response::Notified(unwatched) });
    }

    /// Returns whether a record should be accepted: it has not expired, does not come from an earlier
    /// instance of its announcer, and is allowed by the gate.
    pub(super) fn counts(&self, now: Now, record: &SignedRecord) -> bool {
        !record.is_expired(now.unix)
            && !self.instances.is_past(record.body())
            && may_announce(&*self.gate, record.body())
    }

    /// Removes stored and watched records that the gate no longer allows. Does nothing unless the gate's
    /// generation has changed. Call this periodically.
    pub fn apply_gate_changes(&mut self, now: Now, out: &mut Vec<Effect>) {
        let generation = self.gate.generation();
        if std::mem::replace(&mut self.gate_generation, generation) == generation {
            return;
        }
        let gate = self.gate.clone();
        let forgotten = self.store.forget_all(|body| !may_announce(&*gate, body));
        (0..forgotten).for_each(|_| self.metrics.refused(Refusal::Forbidden));
        self.forget_forbidden(now, out);
        self.gauge();
    }

    /// Pushes changed records to remote watchers, then runs `then`. `notified` lists watchers already notified.
    pub(super) fn push(
        &mut self,
        now: Now,
        changed: &[Arc<SignedRecord>],
        notified: Vec<NodeId>,
        then: AfterPush,
        out: &mut Vec<Effect>,
    ) {
        let changes = changed.iter().map(|record| (&**record, self.watchers.of(now.at, &record.body().key)));
        self.push_to(now, changes.collect(), notified, then, out);
    }

    /// Like [`push`](Self::push), but with the recipients of each record.
    pub(super) fn push_to(
        &mut self,
        now: Now,
        changes: Vec<(&SignedRecord, Vec<Contact>)>,
        notified: Vec<NodeId>,
        then: AfterPush,
        out: &mut Vec<Effect>,
    ) {
        let id = PushId(self.number());
        let mut push = Push { waiting: BTreeMap::new(), notified, lapsed: Vec::new(), then };
        for (record, watchers) in changes {
            let key = record.body().key;
            for watcher in watchers {
                // The announcer does not need to be notified of its own record.
                if watcher.id == record.body().announcer.id {
                    continue;
                }
                let watcher_id = watcher.id;
                let is_silent = self.silent.contains(&watcher_id);
                let request = Request::Notify(vec![record.envelope().clone()]);
                let purpose = Purpose::Push { push: id, key };
                let sent = self.send(now, watcher, request, purpose, self.config.request_timeout, out);
                if is_silent {
                    push.lapsed.push(watcher_id);
                } else {
                    push.waiting.insert(sent, watcher_id);
                }
                self.metrics.notifies_sent.inc();
            }
        }
        let is_over = push.waiting.is_empty();
        self.pushes.insert(id, push);
        if is_over {
            self.finish_push(now, id, out);
        } else {
            self.timers.set(Timer::Push(id), now.at + self.config.notify_timeout);
        }
    }

    /// Records a watcher's acknowledgement or failure.
    pub(super) fn push_settled(
        &mut self,
        now: Now,
        id: PushId,
        request: RequestId,
        is_acked: bool,
        out: &mut Vec<Effect>,
    ) {
        let Some(push) = self.pushes.get_mut(&id) else { return };
        let Some(watcher) = push.waiting.remove(&request) else { return };
        let settled = if is_acked { &mut push.notified } else { &mut push.lapsed };
        settled.push(watcher);
        if push.waiting.is_empty() {
            self.finish_push(now, id, out);
        }
    }

    /// Completes a push once all watchers have responded or it has timed out.
    pub(super) fn finish_push(&mut self, now: Now, id: PushId, out: &mut Vec<Effect>) {
        self.timers.cancel(Timer::Push(id));
        let Some(mut push) = self.pushes.remove(&id) else { return };
        for watcher in push.waiting.into_values() {
            self.peer_suspected(&watcher);
            push.lapsed.push(watcher);
        }
        self.metrics.notifies_lapsed.inc_by(push.lapsed.len() as u64);
        match push.then {
            AfterPush::Reply(to, outcomes) => {
                push.notified.truncate(WATCHER_IDS_MAX);
                push.lapsed.truncate(WATCHER_IDS_MAX - push.notified.len());
                let stored = Stored { outcomes, told: push.notified, lapsed: push.lapsed };
                out.push(Effect::Reply { to, response: Response::Stored(stored) });
            }
            AfterPush::Nothing => {}
            AfterPush::StoreOp(storing) => self.storing_pushed(now, storing, push.notified, push.lapsed, out),
            AfterPush::Fallback(storing) => self.storing_pushed(now, storing, Vec::new(), Vec::new(), out),
        }
    }

    pub(super) fn store_one(
        &mut self,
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
        let Ok(record) = SignedRecord::open(&*self.verifier, envelope) else {
            return refused(Refusal::Invalid);
        };
        let record = Arc::new(record);
        if let Some(own) = self.own_instead(&record) {
            return StoreOutcome { refusal: Some(Refusal::Outdated), newer: Some(own) };
        }
        match self.admit(now, &record) {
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

    /// If `record` was announced by this node, returns the version that this node currently announces. A node
    /// does not keep its own records in its store.
    fn own_instead(&self, record: &SignedRecord) -> Option<wire::Signed> {
        let is_own = record.body().announcer.id == self.local.id;
        let own = self.own.get(&record.body().key).filter(|_| is_own)?;
        Some(own.record.envelope().clone())
    }

    fn admit(&mut self, now: Now, record: &Arc<SignedRecord>) -> Result<Put, Refusal> {
        let body = record.body();
        let realm = Realm::default();
        let access = Access { peer: body.announcer.id, realm: &realm, action: Action::Announce(body.key) };
        self.gate.admit(access).map_err(|_| Refusal::Forbidden)?;
        if self.instances.is_past(body) {
            return Err(Refusal::Outdated);
        }
        if !self.roles.is_client() && self.is_far(&body.key) {
            return Err(Refusal::Far);
        }
        let put = self.store.put(now.at, now.unix, record.clone())?;
        if body.lasting {
            self.schedule_replication(now, body.key);
        }
        Ok(put)
    }

    /// Returns whether `key` is too distant for this node to store its records. Normally this is the case if
    /// 2k known nodes are closer, which allows for announcers that know fewer nodes near the key. Once the
    /// store is half full, the threshold drops to k.
    fn is_far(&self, key: &Key) -> bool {
        let own = key.distance(&self.local.id.into());
        let enough = if self.store.is_half_full() { self.config.k } else { 2 * self.config.k };
        self.table.closer_than(key, &own) >= enough
    }
}
