//! The sans-IO Kademlia state machine.
//!
//! Pass the current time to every command and `on_*` method, and call [`Node::on_timeout`] when
//! [`Node::deadline`] is reached. Methods append effects to `out`. The caller must perform these effects in
//! order before the next call.
//!
//! Each part of the node keeps its own state, and reaches the mesh through the shared `Context`. The node passes the results
//! of one part to the next, in `announcing.rs`, `finding.rs`, `serving.rs`, `assigning.rs` and `maintenance.rs`.

mod announcing;
mod assigning;
mod bootstrap;
mod context;
mod effect;
mod fallback;
mod finding;
mod hedge;
mod holder;
mod lookups;
mod maintenance;
mod own_records;
mod probes;
mod pushes;
mod reminding;
mod replication;
mod results;
mod serving;
mod store_op;
mod watching;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Contact, Events, Gate, Key, NodeId, Signer, Timers, Timestamp, Verifier, report, wire};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::config::KademliaConfig;
use super::instances::PeerInstances;
use super::message::{Request, Response};
use super::metrics::DhtMetrics;
use super::record::SignedRecord;
use super::roles::Roles;
use super::skew::Skew;
use super::store::Store;
use super::table::{InsertOutcome, Table, TableSnapshot};
use super::watchers::Watchers;
use bootstrap::Bootstrap;
use context::{Context, Purpose, Requests, StoreOpId};
use fallback::{Connections, ListPeers};
use holder::{Holder, LocalRecords};
use lookups::Lookups;
use own_records::OwnRecords;
use probes::Probes;
use pushes::{AfterPush, Pushes};
use reminding::Reminders;
use replication::Handovers;
use store_op::StoreOp;
use watching::Watches;

pub use effect::{Done, Effect, Failure, Now, Op, ReplyTo, RequestId};

pub(super) use fallback::ConnectedPeer;
#[cfg(test)]
pub(super) use watching::WATCHES_SCANNED;

/// The sans-IO Kademlia state machine of one node.
pub struct Node {
    cx: Context,
    own: OwnRecords,
    holder: Holder,
    watches: Watches,
    lookups: Lookups,
    pushes: Pushes,
    handovers: Handovers,
    probes: Probes,
    /// The gate's generation when the records were last checked against its policy.
    gate_generation: u64,
    connections: Connections,
    watchers: Watchers,
    reminders: Reminders,
    skew: Skew,
    storing: BTreeMap<StoreOpId, StoreOp>,
    bootstrap: Option<Bootstrap>,
    /// Delay before the next lookup of this node's own id.
    self_lookup_interval: Duration,
}

/// The first self-lookup after a bootstrap is delayed by the refresh interval divided by this value, which
/// gives 15 s by default.
const SELF_LOOKUPS_PER_REFRESH: u32 = 60;

/// Growth factor of the interval between self-lookups.
const SELF_LOOKUP_BACKOFF: u32 = 4;

/// Delay before a bucket refresh is retried when the limit on background lookups has been reached.
const BUSY_PAUSE: Duration = Duration::from_millis(50);

impl Node {
    /// Creates a node with an empty routing table. `seed` initialises the random number generator.
    #[allow(clippy::too_many_arguments)] // All dependencies are injected here.
    pub fn new(
        now: Now,
        local: Contact,
        config: KademliaConfig,
        signer: Arc<dyn Signer>,
        verifier: Arc<dyn Verifier>,
        gate: Arc<dyn Gate>,
        metrics: DhtMetrics,
        seed: u64,
    ) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let cx = Context {
            table: Table::new(local.id, &config, rng.random()),
            local,
            config,
            signer,
            verifier,
            gate,
            metrics,
            events: Events::default(),
            rng,
            roles: Roles::default(),
            instances: PeerInstances::default(),
            silent: BTreeSet::new(),
            timers: Timers::default(),
            requests: Requests::default(),
        };
        let mut node = Self {
            own: OwnRecords::default(),
            holder: Holder::new(Store::new(cx.local.id, cx.config.quotas, cx.config.subnets), now),
            watches: Watches::default(),
            lookups: Lookups::new(cx.config.hedge_max),
            pushes: Pushes::default(),
            handovers: Handovers::default(),
            probes: Probes::default(),
            gate_generation: cx.gate.generation(),
            connections: Connections::default(),
            watchers: Watchers::new(cx.config.quotas),
            reminders: Reminders::default(),
            skew: Skew::default(),
            storing: BTreeMap::new(),
            bootstrap: None,
            self_lookup_interval: cx.config.refresh_interval / SELF_LOOKUPS_PER_REFRESH,
            cx,
        };
        node.schedule_maintenance(now);
        node
    }

    /// Returns this node's contact.
    pub fn local(&self) -> &Contact {
        &self.cx.local
    }

    /// Returns the node's event stream.
    pub const fn events(&self) -> &Events {
        &self.cx.events
    }

    /// Returns the routing table.
    pub fn table(&self) -> &Table {
        &self.cx.table
    }

    /// Returns the records held for other nodes.
    pub fn store(&self) -> &Store {
        self.holder.store()
    }

    /// Returns the contacts that failed their last request or are suspected dead, and have not been seen
    /// since.
    pub fn silent(&self) -> &BTreeSet<NodeId> {
        &self.cx.silent
    }

    /// Returns the signed envelopes of all persistent records on this node, including its own.
    pub fn persistent_records(&self) -> Vec<wire::Signed> {
        let held = self.holder.store().keys().flat_map(|key| self.holder.store().at(key));
        let own = self.own.iter();
        held.chain(own)
            .filter(|record| record.is_persistent())
            .map(|record| record.envelope().clone())
            .collect()
    }

    /// Sets whether to retain persistent records that their announcer has stopped renewing. They are retained
    /// only while the store has space.
    pub fn keep_abandoned(&mut self, keeps: bool) {
        self.holder.keep_abandoned(keeps);
    }

    /// Returns a snapshot of the routing table.
    pub fn snapshot(&self, now: Now) -> TableSnapshot {
        self.cx.table.snapshot(now.at)
    }

    /// Returns the time at which [`on_timeout`](Self::on_timeout) must next be called.
    pub fn deadline(&self) -> Option<Timestamp> {
        self.cx.timers.next()
    }

    /// Updates this node's contact and, if it changed, republishes the records that contain it.
    pub fn set_local(&mut self, now: Now, local: Contact) {
        if self.cx.local == local {
            return;
        }
        self.cx.local = local;
        self.own.republish_all(&mut self.cx, now);
    }

    /// Probes a contact learned from a third party, and adds it to the routing table if it responds.
    pub fn add_contact(&mut self, now: Now, contact: Contact, out: &mut Vec<Effect>) {
        self.probes.offer(&mut self.cx, now, contact, out);
    }

    /// Handles a new authenticated connection to `contact`.
    pub fn peer_up(&mut self, now: Now, contact: Contact, out: &mut Vec<Effect>) {
        self.observe(now, contact, None, out);
    }

    /// Marks a node as suspected dead. Lookups do not wait for the node until it is seen again.
    pub fn peer_suspected(&mut self, id: &NodeId) {
        self.cx.suspect(id);
    }

    /// Removes a node that died or left, and hides its records. Do not call this merely because a connection
    /// closed.
    pub fn peer_lost(&mut self, now: Now, id: &NodeId, out: &mut Vec<Effect>) {
        self.cx.table.remove(id);
        self.cx.silent.remove(id);
        self.connections.mark_lost(id);
        self.skew.forget(id);
        self.holder.store_mut().hide(id);
        self.watches.hide(id, now, out);
        self.reminders.schedule(&mut self.cx, &self.watchers, now, id, Duration::ZERO);
        self.watches.forget_reminders_of(id);
        self.watchers.forget(id);
        self.handovers.remove(id);
        self.probes.dequeue(id);
        let asked: Vec<RequestId> =
            self.cx.requests.iter().filter(|(_, sent)| sent.to.id == *id).map(|(id, _)| *id).collect();
        for request in asked {
            self.on_failure(now, request, Failure::Peer, out);
        }
        self.replace_holder(now, id);
        self.gauge();
    }

    #[cfg(test)]
    pub(super) fn is_watched(&self, now: Now, key: &Key) -> bool {
        !self.watchers.of(now.at, key).is_empty()
    }

    #[cfg(test)]
    pub(super) fn set_life(&mut self, life: u64) {
        self.cx.config.life = life;
    }

    /// Sets a peer's current process instance, as reported by the membership layer. Non-persistent records
    /// from the peer's earlier instances are discarded.
    pub fn set_peer_instance(&mut self, now: Now, id: &NodeId, life: u64, out: &mut Vec<Effect>) {
        if self.cx.instances.set(*id, life) {
            self.holder.store_mut().forget(id, |body| self.cx.instances.is_past(body));
            self.watches.forget_past(&self.cx, id, now, out);
            self.watches.forget_reminders_of(id);
            self.own.forget_persistent_at(id);
            if self.cx.roles.private_members() > 0 {
                // The peer may have been the only holder.
                self.replace_holder(now, id);
            } else if let Some(known) = self.cx.table.get(id).filter(|_| self.cx.table.len() == 1) {
                // Its clock may now be ahead, and a single peer cannot set that back.
                let contact = known.contact.clone();
                self.probes.start(&mut self.cx, now, contact, out);
            }
            self.handovers.restart(&mut self.cx, LocalRecords::new(&self.own, &self.holder), now, id);
            self.gauge();
        }
    }

    /// Restores the hidden records of a node that is alive again, and notifies the watchers of those records.
    pub fn peer_back(&mut self, now: Now, id: &NodeId, out: &mut Vec<Effect>) {
        self.watches.unhide(id, now, out);
        let records = self.holder.store_mut().show(id);
        if !records.is_empty() {
            self.notify_watchers(now, &records, AfterPush::Nothing, out);
        }
    }

    /// Handles a peer's request. `sender` is the contact information that the peer included in the request.
    pub fn on_request(
        &mut self,
        now: Now,
        from: NodeId,
        sender: Option<Contact>,
        request: Request,
        to: ReplyTo,
        out: &mut Vec<Effect>,
    ) {
        self.holder.note_time(now.unix);
        // A peer may only supply its own addresses.
        let sender = sender.filter(|sender| sender.id == from && !sender.addrs.is_empty());
        if let Some(sender) = sender.clone() {
            self.observe(now, sender, None, out);
        }
        match request {
            Request::Find(find) => self.on_find(now, from, sender, find, to, out),
            Request::Store(records) => self.on_store(now, records, to, out),
            Request::Notify(records) => {
                if records.is_empty() {
                    self.watches.on_reminder(&mut self.cx, now, from);
                }
                self.watches.on_notify(&self.cx, now, records, to, out);
            }
        }
        self.gauge();
    }

    /// Handles a peer's response.
    pub fn on_response(&mut self, now: Now, id: RequestId, response: Response, out: &mut Vec<Effect>) {
        let Some(sent) = self.cx.take_request(id) else { return };
        let took = now.at - sent.at;
        // The round trips within a site would make every server appear slow.
        if !(self.cx.roles.is_client() && self.cx.roles.is_private(&sent.to.id)) {
            self.lookups.sample_round_trip(took);
        }
        self.observe(now, sent.to.clone(), Some(took), out);
        if let Response::Found(found) = &response {
            self.observe_time(now, sent.to.id, found.unix);
        }
        match (sent.purpose, response) {
            (Purpose::Lookup(lookup), Response::Found(found)) => {
                self.lookup_answered(now, lookup, &sent.to.id, found, out);
            }
            (Purpose::Fallback { lookup, key }, Response::Found(found)) => {
                self.fallback_answered(now, lookup, key, &sent.to.id, &found, out);
            }
            (Purpose::Store(storing), Response::Stored(stored)) => {
                self.advance_store(now, storing, out, |op, cx, _| op.on_stored(cx, sent.to, stored));
            }
            (Purpose::Push { push, key }, Response::Notified(unwatched)) => {
                if unwatched.contains(&key) {
                    self.watchers.remove(&key, &sent.to.id);
                }
                let done = self.pushes.on_response(&mut self.cx, push, id, true);
                self.finish_push(now, done, out);
            }
            (Purpose::Handover(number), Response::Stored(stored)) => {
                self.handed_over(now, &sent.to.id, number, stored.outcomes, out);
            }
            (Purpose::Probe, Response::Found(_)) | (Purpose::Reminder { .. }, Response::Notified(_)) => {}
            (purpose, _) => {
                self.cx.metrics.garbage.inc();
                self.request_failed(now, id, &sent.to, purpose, out);
            }
        }
        self.probes.start_queued(&mut self.cx, now, out);
        self.gauge();
    }

    /// Handles the failure of an outbound request.
    pub fn on_failure(&mut self, now: Now, id: RequestId, failure: Failure, out: &mut Vec<Effect>) {
        let Some(sent) = self.cx.take_request(id) else { return };
        match failure {
            Failure::Peer => {
                self.cx.metrics.requests_failed.inc();
                // An assigned holder has no replacement, so it stays until membership reports its death.
                if !self.cx.roles.is_holder(&sent.to.id) {
                    self.cx.table.failed(&sent.to.id, sent.at);
                }
                self.cx.suspect(&sent.to.id);
            }
            Failure::Local => {
                self.cx.metrics.overloads.inc();
            }
        }
        self.request_failed(now, id, &sent.to, sent.purpose, out);
        self.probes.start_queued(&mut self.cx, now, out);
        self.gauge();
    }

    /// Handles expired timers. Call this when the [`deadline`](Self::deadline) is reached.
    pub fn on_timeout(&mut self, now: Now, out: &mut Vec<Effect>) {
        self.holder.note_time(now.unix);
        while let Some(timer) = self.cx.timers.pop(now.at) {
            self.fire(now, timer, out);
        }
        self.gauge();
    }

    /// Serialises the routing table's contacts for storage on disk.
    pub fn save_table(&self) -> Bytes {
        self.cx.table.save()
    }

    /// Updates the routing table after a response or authenticated connection from `contact`.
    fn observe(&mut self, now: Now, contact: Contact, rtt: Option<Duration>, out: &mut Vec<Effect>) {
        self.holder.note_time(now.unix);
        self.probes.end(&contact.id);
        if self.cx.silent.remove(&contact.id) && self.cx.roles.is_holder(&contact.id) {
            self.on_holder_recovered(now, &contact);
        }
        self.peer_back(now, &contact.id, out);
        if contact.addrs.is_empty() || !self.cx.roles.admits(&contact.id) {
            return;
        }
        let buckets = self.cx.table.bucket_count();
        match self.cx.table.observe(now.at, contact.clone(), rtt) {
            InsertOutcome::Added => self.new_contact(now, &contact, out),
            InsertOutcome::Drawn => {
                self.cx.metrics.contacts_drawn.inc();
                self.new_contact(now, &contact, out);
            }
            InsertOutcome::SubnetFull => {
                self.cx.metrics.contacts_crowded.inc();
            }
            InsertOutcome::Waiting { oldest } => {
                let is_silent = now.at.since(oldest.seen) >= self.cx.config.probe_after;
                if is_silent && self.probes.has_room() && !self.probes.is_probing(&oldest.contact.id) {
                    self.probes.start(&mut self.cx, now, oldest.contact, out);
                }
            }
            InsertOutcome::Updated | InsertOutcome::Myself => {}
        }
        let split = self.cx.table.bucket_count() - buckets;
        if split > 0 {
            self.cx.metrics.buckets_split.inc_by(split as u64);
            report!(self.cx.events, Debug, "bucket_split", "a bucket was split", buckets = buckets + split);
        }
    }

    /// Schedules the record handover and watch registrations for a newly added contact.
    fn new_contact(&mut self, now: Now, contact: &Contact, out: &mut Vec<Effect>) {
        if self.cx.table.len() == 1 {
            self.start_bootstrap(now, out);
        }
        self.own.republish_unplaced(&mut self.cx, now);
        self.watches.rewatch_at(&mut self.cx, now, contact);
        self.handovers.schedule(&mut self.cx, LocalRecords::new(&self.own, &self.holder), now, contact);
    }

    fn request_failed(
        &mut self,
        now: Now,
        id: RequestId,
        to: &Contact,
        purpose: Purpose,
        out: &mut Vec<Effect>,
    ) {
        match purpose {
            Purpose::Lookup(lookup) => {
                self.lookups.on_failure(now, lookup, &to.id);
                self.settle_lookup(now, lookup, out);
            }
            Purpose::Fallback { lookup, .. } => {
                if let Some(fallback) = self.lookups.fallback_mut(lookup) {
                    fallback.on_failure(&to.id);
                    self.drive(now, lookup, out);
                }
            }
            Purpose::Store(storing) => self.advance_store(now, storing, out, |op, _, _| op.on_failure()),
            Purpose::Push { push, .. } => {
                let delay = self.cx.config.request_timeout;
                self.reminders.schedule(&mut self.cx, &self.watchers, now, &to.id, delay);
                let done = self.pushes.on_response(&mut self.cx, push, id, false);
                self.finish_push(now, done, out);
            }
            Purpose::Reminder { until } => self.reminders.on_failure(&mut self.cx, now, to, until),
            Purpose::Handover(number) => self.handovers.on_failure(&mut self.cx, now, &to.id, number),
            Purpose::Probe => {
                self.probes.end(&to.id);
            }
        }
    }

    /// Returns the newest local record of each announcer under `key`, including this node's own.
    fn local_records(&self, key: &Key) -> BTreeMap<NodeId, Arc<SignedRecord>> {
        let mut records: BTreeMap<_, _> = self
            .holder
            .store()
            .shown_at(key)
            .map(|record| (record.body().announcer.id, record.clone()))
            .collect();
        if let Some(own) = self.own.get(key) {
            records.insert(self.cx.local.id, own.clone());
        }
        records
    }

    fn gauge(&self) {
        let count = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
        self.cx.metrics.table_size.set(count(self.cx.table.len()));
        self.cx.metrics.records_held.set(count(self.holder.store().len()));
        self.cx.metrics.watches_held.set(count(self.watchers.len()));
        self.cx.metrics.records_announced.set(count(self.own.iter().len()));
    }

    /// Sets the source of the connected peers. Without one, nothing falls back.
    pub(super) fn set_peer_list(&mut self, list: ListPeers) {
        self.connections.set_peer_list(list);
    }

    /// Records a connection to a peer's process `instance`. It reveals a restart before membership does.
    pub(super) fn note_connection(&mut self, now: Now, id: NodeId, instance: u64) {
        self.connections.on_connected(now, id, instance);
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.cx.local.id)
            .field("contacts", &self.cx.table.len())
            .field("records", &self.holder.store().len())
            .finish_non_exhaustive()
    }
}
