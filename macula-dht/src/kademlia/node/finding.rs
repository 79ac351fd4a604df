//! Runs lookups, including those for bootstrapping and bucket refresh.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, Key, NodeId, Timestamp, report};
use rand::Rng;

use super::super::lookup::{LookupParams, LookupTrace, Outcome};
use super::super::message::Findings;
use super::super::record::SignedRecord;
use super::bootstrap::Bootstrap;
use super::context::{LookupId, PATHS_MAX, Timer};
use super::fallback::Fallback;
use super::lookups::LookupPurpose;
use super::results::{merge, to_found, unreachable};
use super::{BUSY_PAUSE, Done, Effect, Node, Now, Op, SELF_LOOKUP_BACKOFF, SELF_LOOKUPS_PER_REFRESH};
use crate::kademlia::lookup::Answer;
use crate::{DirectoryError, Found};

/// Maximum number of records processed per response. Valid responses always contain fewer.
const ANSWER_RECORDS_MAX: usize = 1_024;

impl Node {
    /// Looks up the records under `key` over `paths` disjoint paths, or the
    /// [configured](super::super::KademliaConfig::paths) number if `None`. Completes with [`Done::Found`].
    pub fn find(&mut self, now: Now, op: Op, key: Key, paths: Option<usize>, out: &mut Vec<Effect>) {
        if self.cx.table.is_empty() && !self.connections.has_fallback_peers(&self.cx, now) {
            let found = to_found(self.local_records(&key).values(), now.unix, 0);
            let is_unknown = found.records.is_empty() && !self.cx.is_only_server();
            let outcome = if is_unknown { Err(DirectoryError::NoPeers) } else { Ok(found) };
            out.push(Effect::Done { op, outcome: Done::Found(outcome) });
            return;
        }
        let paths = paths.unwrap_or(self.cx.config.paths).clamp(1, PATHS_MAX);
        // Multiple paths are used when holders are untrusted, so do not stop early just because several of
        // them agree. Site holders have only some of the records, so their agreement is not enough.
        let agree =
            (paths == 1).then_some(self.cx.config.agree.max(1) + self.cx.roles.site_holders().count());
        let params =
            LookupParams { records: true, agree, paths, ..self.cx.params(now, key, self.cx.config.k) };
        self.start(now, params, Vec::new(), LookupPurpose::Find(op), out);
    }

    /// Looks up the k nodes closest to `key`. Completes with [`Done::Nodes`].
    pub fn find_node(&mut self, now: Now, op: Op, key: Key, out: &mut Vec<Effect>) {
        if self.cx.table.is_empty() {
            out.push(Effect::Done { op, outcome: Done::Nodes(Err(DirectoryError::NoPeers)) });
            return;
        }
        let params = self.cx.params(now, key, self.cx.config.k);
        self.start(now, params, Vec::new(), LookupPurpose::Nodes(op), out);
    }

    /// Looks up the records under `key` at all of the closest nodes and traces the requests. Completes with
    /// [`Done::Traced`].
    pub fn trace(&mut self, now: Now, op: Op, key: Key, out: &mut Vec<Effect>) {
        if self.cx.is_only_server() {
            let trace =
                LookupTrace { key, took: Duration::ZERO, steps: Vec::new(), closest: Vec::new(), hops: 0 };
            let found = to_found(self.local_records(&key).values(), now.unix, 0);
            out.push(Effect::Done { op, outcome: Done::Traced(Ok((trace, found))) });
            return;
        }
        if self.cx.table.is_empty() {
            out.push(Effect::Done { op, outcome: Done::Traced(Err(DirectoryError::NoPeers)) });
            return;
        }
        let paths = self.cx.config.paths.clamp(1, PATHS_MAX);
        let params = LookupParams { records: true, paths, ..self.cx.params(now, key, self.cx.config.k) };
        self.start(now, params, Vec::new(), LookupPurpose::Trace(op), out);
    }

    /// Fills the routing table by looking up this node's id, and then a random id in each more distant bucket
    /// that is less than half full. Inbound requests and refreshes fill the remaining slots later. Requires
    /// at least one contact. Completes with [`Done::Bootstrapped`].
    pub fn bootstrap(&mut self, now: Now, op: Op, out: &mut Vec<Effect>) {
        if self.cx.table.is_empty() {
            // With roles, the seed may be a client, and the table is filled from the member list.
            let outcome = if self.cx.roles.is_assigned() { Ok(0) } else { Err(DirectoryError::NoPeers) };
            out.push(Effect::Done { op, outcome: Done::Bootstrapped(outcome) });
            return;
        }
        self.start_bootstrap(now, out);
        if let Some(bootstrap) = &mut self.bootstrap {
            bootstrap.add_caller(op);
        }
    }

    /// Starts a bootstrap unless one is already running.
    pub(super) fn start_bootstrap(&mut self, now: Now, out: &mut Vec<Effect>) {
        if self.bootstrap.is_some() {
            return;
        }
        self.bootstrap = Some(Bootstrap::new());
        let params = self.cx.params(now, self.cx.local.id.into(), self.cx.config.k);
        self.start(now, params, Vec::new(), LookupPurpose::Bootstrap, out);
    }

    /// Looks up a random id in each bucket without recent lookups.
    pub(super) fn refresh_stale(&mut self, now: Now, out: &mut Vec<Effect>) {
        if self.cx.table.is_empty() {
            return;
        }
        let age = now.at.since_start();
        let Some(since) = age.checked_sub(self.cx.config.refresh_interval) else { return };
        for at in self.cx.table.stale(Timestamp::from_start(since)) {
            if self.lookups.is_busy(&self.cx) {
                self.cx.timers.set_by(Timer::Maintenance, now.at + BUSY_PAUSE);
                return;
            }
            self.cx.metrics.buckets_refreshed.inc();
            report!(self.cx.events, Debug, "bucket_refreshed", "refreshing a bucket", bucket = at);
            self.lookup_in_bucket(now, at, self.cx.config.k, LookupPurpose::Refresh, out);
        }
    }

    /// Looks up this node's own id again, with a second path that starts from the oldest contacts.
    ///
    /// This first runs soon after a bootstrap, because the bootstrap may have missed nodes that joined
    /// concurrently or may have relied on malicious referrals. The interval then grows until it reaches the
    /// refresh interval.
    pub(super) fn self_lookup(&mut self, now: Now, out: &mut Vec<Effect>) {
        self.self_lookup_interval =
            (self.self_lookup_interval * SELF_LOOKUP_BACKOFF).min(self.cx.config.refresh_interval);
        let pause = self.cx.jitter(self.self_lookup_interval);
        self.cx.timers.set(Timer::Neighbours, now.at + pause);
        if !self.cx.table.is_empty() {
            let paths = self.cx.config.paths.clamp(2, PATHS_MAX);
            // Each of the two paths finds the requested number of nodes, so requesting k/2 yields k in total.
            let params = LookupParams {
                paths,
                ..self.cx.params(now, self.cx.local.id.into(), self.cx.config.k.div_ceil(2))
            };
            self.start(now, params, Vec::new(), LookupPurpose::Refresh, out);
        }
    }

    /// Starts a lookup from the routing table and `hints`.
    pub(super) fn start(
        &mut self,
        now: Now,
        params: LookupParams,
        hints: Vec<Contact>,
        purpose: LookupPurpose,
        out: &mut Vec<Effect>,
    ) {
        let needs_records = match purpose {
            LookupPurpose::Watch { key, .. } => self.watches.needs_fallback(&key),
            _ => params.records,
        };
        let fallback = needs_records.then(|| self.connections.new_fallback(&self.cx, now)).flatten();
        let id = self.lookups.insert(&mut self.cx, now, params, hints, purpose, fallback);
        self.drive(now, id, out);
    }

    /// Sends the next requests of a lookup, or finishes the lookup if it is done.
    pub(super) fn drive(&mut self, now: Now, id: LookupId, out: &mut Vec<Effect>) {
        self.lookups.send_requests(&mut self.cx, &self.connections, now, id, out);
        if self.lookups.is_done(now, id) {
            self.finish(now, id, out);
        }
    }

    pub(super) fn lookup_answered(
        &mut self,
        now: Now,
        id: LookupId,
        from: &NodeId,
        found: Findings,
        out: &mut Vec<Effect>,
    ) {
        let Some(lookup) = self.lookups.get(id) else { return };
        let key = lookup.params().target;
        let records = self.checked(now, id, &key, &found);
        let Findings { mut contacts, estimate, more, watching, .. } = found;
        contacts.retain(|contact| self.cx.roles.follows_referral_to(&contact.id));
        let answer = Answer { contacts, records, estimate, more, watching };
        self.lookups.on_answer(&self.cx, &self.connections, now, id, from, answer);
        self.settle_lookup(now, id, out);
    }

    /// Finishes the lookup if it is done, and otherwise sends its next requests.
    pub(super) fn settle_lookup(&mut self, now: Now, id: LookupId, out: &mut Vec<Effect>) {
        if self.lookups.is_done(now, id) { self.finish(now, id, out) } else { self.drive(now, id, out) }
    }

    /// Returns the valid records of a response, skipping signature checks for envelopes that are already
    /// known.
    pub(super) fn checked(
        &self,
        now: Now,
        id: LookupId,
        key: &Key,
        found: &Findings,
    ) -> Vec<Arc<SignedRecord>> {
        let mut records = Vec::new();
        for envelope in found.records.iter().take(ANSWER_RECORDS_MAX) {
            let Ok(body) = SignedRecord::peek(envelope) else {
                self.cx.metrics.garbage.inc();
                continue;
            };
            let announcer = body.announcer.id;
            let in_lookup = self.lookups.get(id).and_then(|lookup| lookup.record_of(&announcer));
            let known =
                [in_lookup, self.watches.record(key, &announcer), self.holder.store().get(key, &announcer)];
            let same = known.into_iter().flatten().find(|record| record.envelope() == envelope);
            let record = match same {
                Some(record) => Ok(record.clone()),
                None => SignedRecord::open(&*self.cx.verifier, envelope.clone()).map(Arc::new),
            };
            match record {
                Ok(record) if record.body().key == *key => {
                    if self.cx.accepts(now, &record) {
                        records.push(record);
                    }
                }
                Ok(_) | Err(_) => {
                    self.cx.metrics.garbage.inc();
                }
            }
        }
        records
    }

    fn finish(&mut self, now: Now, id: LookupId, out: &mut Vec<Effect>) {
        let Some((purpose, outcome, fallback)) = self.lookups.finish(&mut self.cx, now, id) else { return };
        match purpose {
            LookupPurpose::Find(op) => {
                let found = self.found(now, &outcome, fallback);
                out.push(Effect::Done { op, outcome: Done::Found(found) });
            }
            LookupPurpose::Nodes(op) => {
                let nodes =
                    if outcome.answered == 0 { Err(unreachable(&outcome)) } else { Ok(outcome.trace) };
                out.push(Effect::Done { op, outcome: Done::Nodes(nodes) });
            }
            LookupPurpose::Trace(op) => {
                let traced = self.found(now, &outcome, fallback).map(|found| (outcome.trace, found));
                out.push(Effect::Done { op, outcome: Done::Traced(traced) });
            }
            LookupPurpose::Announce { storing, .. } => {
                self.advance_store(now, storing, out, |op, cx, out| op.send(cx, now, storing, outcome, out));
            }
            LookupPurpose::Watch { key, .. } => {
                let local = self.local_records(&key);
                self.watches.end_lookup(&mut self.cx, now, outcome, &fallback, local, out);
            }
            LookupPurpose::Refresh => {}
            LookupPurpose::Bootstrap => self.bootstrap_step(now, out),
        }
        self.catch_up(now, out);
    }

    fn found(&self, now: Now, outcome: &Outcome, fallback: Fallback) -> Result<Found, DirectoryError> {
        let mut records = outcome.records.clone();
        merge(&mut records, fallback.records);
        merge(&mut records, self.local_records(&outcome.trace.key));
        let found = to_found(records.values(), now.unix, outcome.unseen);
        let is_answered = outcome.answered + fallback.answered > 0 || self.cx.is_only_server();
        if !is_answered && found.records.is_empty() {
            return Err(unreachable(outcome));
        }
        Ok(found)
    }

    fn bootstrap_step(&mut self, now: Now, out: &mut Vec<Effect>) {
        let Some(bootstrap) = &mut self.bootstrap else { return };
        bootstrap.on_lookup_done();
        while let Some(bootstrap) = &mut self.bootstrap
            && let Some((at, missing)) = bootstrap.next_fill(&self.cx.table, self.cx.config.k)
        {
            self.lookup_in_bucket(now, at, missing, LookupPurpose::Bootstrap, out);
        }
        if self.bootstrap.as_ref().is_some_and(Bootstrap::is_waiting) {
            return;
        }
        self.self_lookup_interval = self.cx.config.refresh_interval / SELF_LOOKUPS_PER_REFRESH;
        self.cx.timers.set_by(Timer::Neighbours, now.at + self.self_lookup_interval);
        let ops = self.bootstrap.take().map(Bootstrap::into_callers).unwrap_or_default();
        let contacts = self.cx.table.len();
        out.extend(ops.into_iter().map(|op| Effect::Done { op, outcome: Done::Bootstrapped(Ok(contacts)) }));
    }

    fn lookup_in_bucket(
        &mut self,
        now: Now,
        at: usize,
        want: usize,
        purpose: LookupPurpose,
        out: &mut Vec<Effect>,
    ) {
        let mut random = [0; 32];
        self.cx.rng.fill_bytes(&mut random);
        let target = self.cx.table.target_in(at, random);
        let params = self.cx.params(now, target, want);
        self.start(now, params, Vec::new(), purpose, out);
    }

    /// Handles a connected peer's response. A watch gets the records even if its lookup has finished.
    pub(super) fn fallback_answered(
        &mut self,
        now: Now,
        id: LookupId,
        key: Key,
        from: &NodeId,
        found: &Findings,
        out: &mut Vec<Effect>,
    ) {
        let records = self.checked(now, id, &key, found);
        for record in &records {
            self.watches.apply(&self.cx, now, record, out);
        }
        let Some(fallback) = self.lookups.fallback_mut(id) else { return };
        fallback.on_answer(from, records);
        self.drive(now, id, out);
    }

    /// Watches `key` and reports changes through [`Effect::Watched`] until [`unwatch`](Self::unwatch) is
    /// called. If the key is already watched, the last result is reported again, unless it was produced
    /// without any peers.
    pub fn watch(&mut self, now: Now, key: Key, out: &mut Vec<Effect>) {
        if !self.watches.insert(now, key, out) {
            self.look_up_watched(now, key, out);
        }
    }

    /// Stops watching `key`. Holders drop the watch after their next notification or when the registration
    /// expires.
    pub fn unwatch(&mut self, key: &Key) {
        self.watches.remove(key);
        self.cx.timers.cancel(Timer::Renew(*key));
    }

    /// Returns the number of watched keys.
    pub fn watch_count(&self) -> usize {
        self.watches.len()
    }

    pub(super) fn renew(&mut self, now: Now, key: Key, out: &mut Vec<Effect>) {
        if self.lookups.is_busy(&self.cx) && self.watches.is_ready(&key) {
            self.lookups.defer(Timer::Renew(key));
            return;
        }
        self.look_up_watched(now, key, out);
    }

    fn look_up_watched(&mut self, now: Now, key: Key, out: &mut Vec<Effect>) {
        let local = self.local_records(&key);
        if let Some((params, hints)) =
            self.watches.begin_lookup(&mut self.cx, &self.connections, now, key, local, out)
        {
            self.start(
                now,
                params,
                hints,
                LookupPurpose::Watch { key, background: self.watches.is_ready(&key) },
                out,
            );
        }
    }
}
