//! The sans-IO Kademlia state machine.
//!
//! Pass the current time to every command and `on_*` method, and call [`Node::on_timeout`] when
//! [`Node::deadline`] is reached. Methods append effects to `out`. The caller must perform these effects in
//! order before the next call.

mod announcing;
mod assigning;
mod effect;
mod fallback;
mod finding;
mod hedge;
mod maintenance;
mod reminding;
mod replication;
mod serving;
mod watching;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{
    Contact, Events, Gate, Key, NodeId, Signer, Timers, Timestamp, UnixMillis, Verifier, report, wire,
};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

use super::config::KademliaConfig;
use super::instances::PeerInstances;
use super::message::{Find, Request, Response};
use super::metrics::DhtMetrics;
use super::record::SignedRecord;
use super::roles::Roles;
use super::skew::Skew;
use super::store::Store;
use super::table::{InsertOutcome, Table, TableSnapshot};
use super::watch_holders::SharedContacts;
use super::watchers::Watchers;

pub use effect::{Done, Effect, Failure, Now, Op, ReplyTo, RequestId};

pub(super) use fallback::ConnectedPeer;
#[cfg(test)]
pub(super) use watching::WATCHES_SCANNED;

use announcing::{OwnRecord, StoreOp};
use fallback::Connections;
use finding::{Bootstrap, RunningLookup};
use hedge::HedgeTimer;
use reminding::Reminders;
use replication::Handover;
use serving::{AfterPush, Push};
use watching::WatchedKey;

/// The sans-IO Kademlia state machine of one node.
pub struct Node {
    local: Contact,
    config: KademliaConfig,
    signer: Arc<dyn Signer>,
    verifier: Arc<dyn Verifier>,
    gate: Arc<dyn Gate>,
    /// The gate's generation when the records were last checked against its policy.
    gate_generation: u64,
    metrics: DhtMetrics,
    events: Events,
    rng: StdRng,
    table: Table,
    roles: Roles,
    connections: Connections,
    store: Store,
    /// Whether to retain persistent records that their announcer has stopped renewing.
    keeps_abandoned: bool,
    watchers: Watchers,
    reminders: Reminders,
    instances: PeerInstances,
    skew: Skew,
    own: BTreeMap<Key, OwnRecord>,
    watched: BTreeMap<Key, WatchedKey>,
    watch_contacts: SharedContacts,
    /// Dead or departed nodes whose records are hidden from at least one watch.
    hidden: BTreeSet<NodeId>,
    /// Contacts that are suspected dead or whose last request failed. Lookups do not wait for them.
    silent: BTreeSet<NodeId>,
    running: BTreeMap<LookupId, RunningLookup>,
    /// Number of running background lookups.
    background: usize,
    storing: BTreeMap<StoreOpId, StoreOp>,
    pushes: BTreeMap<PushId, Push>,
    handovers: BTreeMap<NodeId, Handover>,
    requests: BTreeMap<RequestId, Sent>,
    bootstrap: Option<Bootstrap>,
    /// Delay before the next lookup of this node's own id.
    self_lookup_interval: Duration,
    /// Contacts learned from a third party that are waiting to be probed.
    unprobed: VecDeque<Contact>,
    probing: BTreeSet<NodeId>,
    timers: Timers<Timer>,
    /// Maintenance tasks deferred by the limit on background lookups.
    backlog: BTreeSet<Timer>,
    /// The last task taken from `backlog`, used as a round-robin cursor.
    caught_up: Option<Timer>,
    hedge_timer: HedgeTimer,
    /// Wall-clock time of the last activity, used to detect a long suspension.
    last_active: UnixMillis,
    last_sequence: u64,
    last_number: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LookupId(u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct StoreOpId(u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PushId(u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// A request has timed out.
    Request(RequestId),
    /// A lookup has a slow peer, or has timed out.
    Lookup(LookupId),
    /// Watchers did not acknowledge in time.
    Push(PushId),
    /// One of this node's records must be republished.
    Republish(Key),
    /// A watched key must be looked up again.
    Renew(Key),
    /// A stored record expires.
    Expire,
    /// The persistent records under a key may need to be replicated.
    Replicate(Key),
    /// The next batch of records must be sent to a new node.
    HandOver(NodeId),
    /// This node's own id must be looked up again.
    Neighbours,
    /// Stale buckets must be refreshed, and expired watches removed.
    Maintenance,
    /// The roles must be assigned again.
    Roles,
    /// Watchers must be reminded to renew their watches.
    Remind,
}

#[derive(Debug)]
struct Sent {
    to: Contact,
    at: Timestamp,
    purpose: Purpose,
}

/// The operation that a request belongs to.
#[derive(Clone, Copy, Debug)]
enum Purpose {
    Lookup(LookupId),
    Fallback { lookup: LookupId, key: Key },
    Store(StoreOpId),
    Push { push: PushId, key: Key },
    Handover(u64),
    Reminder { until: Timestamp },
    Probe,
}

/// Maximum number of contacts waiting to be probed.
const UNPROBED_MAX: usize = 256;

/// Maximum number of concurrent probes.
const PROBING_MAX: usize = 16;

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
        let mut node = Self {
            table: Table::new(local.id, &config, rng.random()),
            store: Store::new(local.id, config.quotas, config.subnets),
            watchers: Watchers::new(config.quotas),
            reminders: Reminders::default(),
            hedge_timer: HedgeTimer::new(config.hedge_max),
            self_lookup_interval: config.refresh_interval / SELF_LOOKUPS_PER_REFRESH,
            rng,
            local,
            config,
            signer,
            verifier,
            gate_generation: gate.generation(),
            gate,
            metrics,
            events: Events::default(),
            roles: Roles::default(),
            connections: Connections::default(),
            keeps_abandoned: true,
            instances: PeerInstances::default(),
            skew: Skew::default(),
            own: BTreeMap::new(),
            watched: BTreeMap::new(),
            watch_contacts: SharedContacts::default(),
            hidden: BTreeSet::new(),
            silent: BTreeSet::new(),
            running: BTreeMap::new(),
            background: 0,
            storing: BTreeMap::new(),
            pushes: BTreeMap::new(),
            handovers: BTreeMap::new(),
            requests: BTreeMap::new(),
            bootstrap: None,
            unprobed: VecDeque::new(),
            probing: BTreeSet::new(),
            timers: Timers::default(),
            backlog: BTreeSet::new(),
            caught_up: None,
            last_active: now.unix,
            last_sequence: 0,
            last_number: 0,
        };
        node.schedule_maintenance(now);
        node
    }

    /// Returns this node's contact.
    pub fn local(&self) -> &Contact {
        &self.local
    }

    /// Returns the node's event stream.
    pub const fn events(&self) -> &Events {
        &self.events
    }

    /// Returns the routing table.
    pub fn table(&self) -> &Table {
        &self.table
    }

    /// Returns the records held for other nodes.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the contacts that failed their last request or are suspected dead, and have not been seen
    /// since.
    pub fn silent(&self) -> &BTreeSet<NodeId> {
        &self.silent
    }

    /// Returns the signed envelopes of all persistent records on this node, including its own.
    pub fn persistent_records(&self) -> Vec<wire::Signed> {
        let held = self.store.keys().flat_map(|key| self.store.at(key));
        let own = self.own.values().map(|own| &own.record);
        held.chain(own)
            .filter(|record| record.is_persistent())
            .map(|record| record.envelope().clone())
            .collect()
    }

    /// Sets whether to retain persistent records that their announcer has stopped renewing. They are retained
    /// only while the store has space.
    pub fn keep_abandoned(&mut self, keeps: bool) {
        self.keeps_abandoned = keeps;
    }

    /// Returns a snapshot of the routing table.
    pub fn snapshot(&self, now: Now) -> TableSnapshot {
        self.table.snapshot(now.at)
    }

    /// Returns the time at which [`on_timeout`](Self::on_timeout) must next be called.
    pub fn deadline(&self) -> Option<Timestamp> {
        self.timers.next()
    }

    /// Updates this node's contact and, if it changed, republishes the records that contain it.
    pub fn set_local(&mut self, now: Now, local: Contact) {
        if self.local == local {
            return;
        }
        self.local = local;
        let keys: Vec<Key> = self.own.keys().copied().collect();
        for key in keys {
            self.timers.set_by(Timer::Republish(key), now.at);
        }
    }

    /// Probes a contact learned from a third party, and adds it to the routing table if it responds.
    pub fn add_contact(&mut self, now: Now, contact: Contact, out: &mut Vec<Effect>) {
        let is_known = contact.id == self.local.id
            || contact.addrs.is_empty()
            || self.table.get(&contact.id).is_some()
            || self.probing.contains(&contact.id);
        if is_known || !self.roles.admits(&contact.id) {
            return;
        }
        if self.probing.len() < PROBING_MAX {
            self.probe(now, contact, out);
        } else if self.unprobed.len() < UNPROBED_MAX {
            self.unprobed.push_back(contact);
        } else {
            self.metrics.overloads.inc();
        }
    }

    /// Handles a new authenticated connection to `contact`.
    pub fn peer_up(&mut self, now: Now, contact: Contact, out: &mut Vec<Effect>) {
        self.observe(now, contact, None, out);
    }

    /// Marks a node as suspected dead. Lookups do not wait for the node until it is seen again.
    pub fn peer_suspected(&mut self, id: &NodeId) {
        if self.table.get(id).is_some() {
            self.silent.insert(*id);
        }
    }

    /// Removes a node that died or left, and hides its records. Do not call this merely because a connection
    /// closed.
    pub fn peer_lost(&mut self, now: Now, id: &NodeId, out: &mut Vec<Effect>) {
        self.table.remove(id);
        self.silent.remove(id);
        self.connections.mark_lost(id);
        self.skew.forget(id);
        self.store.hide(id);
        self.hide_watched(id, now, out);
        self.owe_reminder(now, id, Duration::ZERO);
        self.forget_reminders_of(id);
        self.watchers.forget(id);
        self.handovers.remove(id);
        self.unprobed.retain(|contact| contact.id != *id);
        let asked: Vec<RequestId> =
            self.requests.iter().filter(|(_, sent)| sent.to.id == *id).map(|(id, _)| *id).collect();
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
        self.config.life = life;
    }

    /// Sets a peer's current process instance, as reported by the membership layer. Non-persistent records
    /// from the peer's earlier instances are discarded.
    pub fn set_peer_instance(&mut self, now: Now, id: &NodeId, life: u64, out: &mut Vec<Effect>) {
        if self.instances.set(*id, life) {
            self.store.forget(id, |body| self.instances.is_past(body));
            self.forget_watched(id, now, out);
            self.forget_reminders_of(id);
            self.forget_persistent_at(id);
            if self.roles.private_members() > 0 {
                // The peer may have been the only holder.
                self.replace_holder(now, id);
            } else if let Some(known) = self.table.get(id).filter(|_| self.table.len() == 1) {
                // Its clock may now be ahead, and a single peer cannot set that back.
                self.probe(now, known.contact.clone(), out);
            }
            self.hand_over_again(now, id);
            self.gauge();
        }
    }

    /// Restores the hidden records of a node that is alive again, and notifies the watchers of those records.
    pub fn peer_back(&mut self, now: Now, id: &NodeId, out: &mut Vec<Effect>) {
        self.show_watched(id, now, out);
        let records = self.store.show(id);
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
        self.note_time(now.unix);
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
                    self.on_reminder(now, from);
                }
                self.on_notify(now, records, to, out);
            }
        }
        self.gauge();
    }

    /// Handles a peer's response.
    pub fn on_response(&mut self, now: Now, id: RequestId, response: Response, out: &mut Vec<Effect>) {
        let Some(sent) = self.take_request(id) else { return };
        let took = now.at - sent.at;
        // The round trips within a site would make every server appear slow.
        if !(self.roles.is_client() && self.roles.is_private(&sent.to.id)) {
            self.hedge_timer.sample(took);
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
                self.store_answered(now, storing, sent.to, stored, out);
            }
            (Purpose::Push { push, key }, Response::Notified(unwatched)) => {
                if unwatched.contains(&key) {
                    self.watchers.remove(&key, &sent.to.id);
                }
                self.push_settled(now, push, id, true, out);
            }
            (Purpose::Handover(number), Response::Stored(stored)) => {
                self.handed_over(now, &sent.to.id, number, stored.outcomes, out);
            }
            (Purpose::Probe, Response::Found(_)) | (Purpose::Reminder { .. }, Response::Notified(_)) => {}
            (purpose, _) => {
                self.metrics.garbage.inc();
                self.request_failed(now, id, &sent.to, purpose, out);
            }
        }
        self.probe_next(now, out);
        self.gauge();
    }

    /// Handles the failure of an outbound request.
    pub fn on_failure(&mut self, now: Now, id: RequestId, failure: Failure, out: &mut Vec<Effect>) {
        let Some(sent) = self.take_request(id) else { return };
        match failure {
            Failure::Peer => {
                self.metrics.requests_failed.inc();
                // An assigned holder has no replacement, so it stays until membership reports its death.
                if !self.roles.is_holder(&sent.to.id) {
                    self.table.failed(&sent.to.id, sent.at);
                }
                self.peer_suspected(&sent.to.id);
            }
            Failure::Local => {
                self.metrics.overloads.inc();
            }
        }
        self.request_failed(now, id, &sent.to, sent.purpose, out);
        self.probe_next(now, out);
        self.gauge();
    }

    /// Handles expired timers. Call this when the [`deadline`](Self::deadline) is reached.
    pub fn on_timeout(&mut self, now: Now, out: &mut Vec<Effect>) {
        self.note_time(now.unix);
        while let Some(timer) = self.timers.pop(now.at) {
            self.fire(now, timer, out);
        }
        self.gauge();
    }

    /// Serialises the routing table's contacts for storage on disk.
    pub fn save_table(&self) -> Bytes {
        self.table.save()
    }

    /// Updates the routing table after a response or authenticated connection from `contact`.
    fn observe(&mut self, now: Now, contact: Contact, rtt: Option<Duration>, out: &mut Vec<Effect>) {
        self.note_time(now.unix);
        self.probing.remove(&contact.id);
        if self.silent.remove(&contact.id) && self.roles.is_holder(&contact.id) {
            self.on_holder_recovered(now, &contact);
        }
        self.peer_back(now, &contact.id, out);
        if contact.addrs.is_empty() || !self.roles.admits(&contact.id) {
            return;
        }
        let buckets = self.table.bucket_count();
        match self.table.observe(now.at, contact.clone(), rtt) {
            InsertOutcome::Added => self.new_contact(now, &contact, out),
            InsertOutcome::Drawn => {
                self.metrics.contacts_drawn.inc();
                self.new_contact(now, &contact, out);
            }
            InsertOutcome::SubnetFull => {
                self.metrics.contacts_crowded.inc();
            }
            InsertOutcome::Waiting { oldest } => {
                let is_silent = now.at.since(oldest.seen) >= self.config.probe_after;
                if is_silent && self.probing.len() < PROBING_MAX && !self.probing.contains(&oldest.contact.id)
                {
                    self.probe(now, oldest.contact, out);
                }
            }
            InsertOutcome::Updated | InsertOutcome::Myself => {}
        }
        let split = self.table.bucket_count() - buckets;
        if split > 0 {
            self.metrics.buckets_split.inc_by(split as u64);
            report!(self.events, Debug, "bucket_split", "a bucket was split", buckets = buckets + split);
        }
    }

    /// Schedules the record handover and watch registrations for a newly added contact.
    fn new_contact(&mut self, now: Now, contact: &Contact, out: &mut Vec<Effect>) {
        if self.table.len() == 1 {
            self.start_bootstrap(now, out);
        }
        self.republish_unplaced(now);
        self.rewatch_at(now, contact);
        self.hand_over_to(now, contact);
    }

    fn probe(&mut self, now: Now, contact: Contact, out: &mut Vec<Effect>) {
        self.probing.insert(contact.id);
        let find = Find { key: self.local.id.into(), records: false, watch: None, after: None };
        self.send(now, contact, Request::Find(find), Purpose::Probe, self.config.request_timeout, out);
    }

    fn probe_next(&mut self, now: Now, out: &mut Vec<Effect>) {
        while self.probing.len() < PROBING_MAX
            && let Some(next) = self.unprobed.pop_front()
        {
            self.add_contact(now, next, out);
        }
    }

    fn send(
        &mut self,
        now: Now,
        to: Contact,
        request: Request,
        purpose: Purpose,
        timeout: Duration,
        out: &mut Vec<Effect>,
    ) -> RequestId {
        let id = RequestId(self.number());
        self.requests.insert(id, Sent { to: to.clone(), at: now.at, purpose });
        self.timers.set(Timer::Request(id), now.at + timeout);
        self.metrics.requests_sent.inc();
        out.push(Effect::Send { id, to, request, timeout });
        id
    }

    fn take_request(&mut self, id: RequestId) -> Option<Sent> {
        self.timers.cancel(Timer::Request(id));
        self.requests.remove(&id)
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
            Purpose::Lookup(lookup) => self.lookup_failed(now, lookup, &to.id, out),
            Purpose::Fallback { lookup, .. } => self.fallback_failed(now, lookup, &to.id, out),
            Purpose::Store(storing) => self.store_failed(now, storing, out),
            Purpose::Push { push, .. } => {
                self.owe_reminder(now, &to.id, self.config.request_timeout);
                self.push_settled(now, push, id, false, out);
            }
            Purpose::Reminder { until } => self.reminder_failed(now, to, until),
            Purpose::Handover(number) => self.handover_failed(now, &to.id, number),
            Purpose::Probe => {
                self.probing.remove(&to.id);
            }
        }
    }

    /// Returns the newest local record of each announcer under `key`, including this node's own.
    fn local_records(&self, key: &Key) -> BTreeMap<NodeId, Arc<SignedRecord>> {
        let mut records: BTreeMap<_, _> =
            self.store.shown_at(key).map(|record| (record.body().announcer.id, record.clone())).collect();
        if let Some(own) = self.own.get(key) {
            records.insert(self.local.id, own.record.clone());
        }
        records
    }

    fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn random_bytes(&mut self) -> [u8; 32] {
        let mut bytes = [0; 32];
        self.rng.fill_bytes(&mut bytes);
        bytes
    }

    fn gauge(&self) {
        let count = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
        self.metrics.table_size.set(count(self.table.len()));
        self.metrics.records_held.set(count(self.store.len()));
        self.metrics.watches_held.set(count(self.watchers.len()));
        self.metrics.records_announced.set(count(self.own.len()));
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.local.id)
            .field("contacts", &self.table.len())
            .field("records", &self.store.len())
            .finish_non_exhaustive()
    }
}
