//! Handles inbound find, store and notify requests, and pushes changes to watchers.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, NodeId, wire};
use prost::Message;

use super::super::message::{
    BATCH_RECORDS_MAX, Find, Findings, Response, StoreOutcome, Stored, WATCHER_IDS_MAX,
};
use super::super::record::SignedRecord;
use super::super::store::Page;
use super::context::{Timer, may_announce};
use super::holder::LocalRecords;
use super::pushes::{AfterPush, Push};
use super::{Effect, Node, Now, ReplyTo};
use crate::kademlia::bucket::TableEntry;
use crate::kademlia::message::Refusal;

/// Maximum total size of the records that a store response returns in place of outdated ones.
const NEWER_BYTES_MAX: usize = 8 * 1024;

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
            known.failures == 0 && known.contact.id != from && self.cx.roles.may_refer_to(&known.contact.id)
        };
        let contacts = self.cx.table.closest_where(&find.key, self.cx.config.k, wanted);
        let mut findings = Findings { contacts, unix: now.unix, ..Findings::default() };
        if let (Some(lapse), Some(sender)) = (find.watch, sender) {
            let is_polling = self.watchers.is_fresh(now.at, find.key, from);
            findings.watching = self.watchers.register(now.at, find.key, sender, lapse);
            if self.cx.roles.is_private(&from) && self.watchers.start_reminding(now.at, &from, is_polling) {
                self.reminders.schedule(&mut self.cx, &self.watchers, now, &from, Duration::ZERO);
            }
        }
        if find.records {
            let records = self.local_records(&find.key).into_values().collect();
            let page = Page::cut(records, find.after, self.cx.config.quotas.answer_records, &mut self.cx.rng);
            findings.records = page.records.iter().map(|record| record.envelope().clone()).collect();
            findings.estimate = page.estimate;
            // Include records rejected by a quota in the estimate, but only for watches. A higher estimate
            // keeps a lookup from finishing early, and watch lookups wait for all holders anyway.
            if find.watch.is_some() {
                findings.estimate += self.holder.store_mut().refused_at(now.at, &find.key);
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
            let mut outcome = self.holder.put(&mut self.cx, &self.own, now, envelope, &mut changed);
            newer_bytes += outcome.newer.as_ref().map_or(0, Message::encoded_len);
            if newer_bytes > NEWER_BYTES_MAX {
                outcome.newer = None;
            }
            match outcome.refusal {
                Some(refusal) => self.cx.metrics.refused(refusal),
                None => {
                    self.cx.metrics.stores_accepted.inc();
                }
            }
            outcomes.push(outcome);
        }
        if let Some(next) = self.holder.store().next_expiry() {
            self.cx.timers.set(Timer::Expire, next);
        }
        if self.cx.roles.is_client() {
            self.handovers.forward_legacy(
                &mut self.cx,
                LocalRecords::new(&self.own, &self.holder),
                now,
                &changed,
                out,
            );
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
            if self.watches.apply(&self.cx, now, record, out) && notified.is_empty() {
                notified.push(self.cx.local.id);
            }
        }
        self.push(now, changed, notified, then, out);
    }

    /// Removes stored and watched records that the gate no longer allows. Does nothing unless the gate's
    /// generation has changed. Call this periodically.
    pub fn apply_gate_changes(&mut self, now: Now, out: &mut Vec<Effect>) {
        let generation = self.cx.gate.generation();
        if std::mem::replace(&mut self.gate_generation, generation) == generation {
            return;
        }
        let gate = self.cx.gate.clone();
        let forgotten = self.holder.store_mut().forget_all(|body| !may_announce(&*gate, body));
        (0..forgotten).for_each(|_| self.cx.metrics.refused(Refusal::Forbidden));
        self.watches.forget_forbidden(&self.cx, now, out);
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
        let done = self.pushes.start(&mut self.cx, now, changes.collect(), notified, then, out);
        self.finish_push(now, done, out);
    }

    /// Continues the operation that has waited for a push, if one has completed.
    pub(super) fn finish_push(&mut self, now: Now, completed: Option<Push>, out: &mut Vec<Effect>) {
        let Some(mut push) = completed else { return };
        match push.then {
            AfterPush::Reply(to, outcomes) => {
                push.notified.truncate(WATCHER_IDS_MAX);
                push.lapsed.truncate(WATCHER_IDS_MAX - push.notified.len());
                let stored = Stored { outcomes, told: push.notified, lapsed: push.lapsed };
                out.push(Effect::Reply { to, response: Response::Stored(stored) });
            }
            AfterPush::Nothing => {}
            AfterPush::StoreOp(storing) => {
                self.advance_store(now, storing, out, |op, _, _| op.on_pushed(push.notified, push.lapsed));
            }
            AfterPush::Fallback(storing) => {
                self.advance_store(now, storing, out, |op, _, _| op.on_pushed(Vec::new(), Vec::new()));
            }
        }
    }

    /// Handles the response to the last batch of a handover.
    pub(super) fn handed_over(
        &mut self,
        now: Now,
        to: &NodeId,
        number: u64,
        outcomes: Vec<StoreOutcome>,
        out: &mut Vec<Effect>,
    ) {
        let is_current =
            self.handovers.on_batch_stored(&mut self.cx, &mut self.own, now, to, number, &outcomes);
        // Store any newer records that the peer returned.
        let mut changed = Vec::new();
        for newer in outcomes.into_iter().filter_map(|outcome| outcome.newer) {
            self.holder.put(&mut self.cx, &self.own, now, newer, &mut changed);
        }
        if !changed.is_empty() {
            self.notify_watchers(now, &changed, AfterPush::Nothing, out);
        }
        if is_current {
            self.handovers.send_next(&mut self.cx, LocalRecords::new(&self.own, &self.holder), now, to, out);
        }
    }
}
