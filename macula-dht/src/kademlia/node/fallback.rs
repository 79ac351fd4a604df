//! Exchanges records directly with the connected peers while no server is known to have all of them.
//!
//! In a mesh with private members, the records of other sites are stored only at the servers. A server may be
//! down, or may have restarted with an empty store, while connections between sites still work. A result
//! therefore counts as complete only if a *complete holder* contributed to it: a server that has been running for
//! long enough to have received every client's records. Without one:
//!
//! - A lookup also queries the connected peers, each of which returns at least its own record.
//! - An announcer notifies the connected peers of a change, in case they watch its key.
//!
//! A server with many clients waits briefly for their records instead of querying them. Otherwise each client would pay for
//! the server's lookups on behalf of all the others.
//!
//! Only new watches, finds and changes fall back. Renewing and republishing cost nothing extra.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, Key, NodeId, Timestamp};

use super::super::message::{Find, Findings, Request};
use super::super::record::SignedRecord;
use super::finding::merge;
use super::{Effect, LookupId, Node, Now, Purpose};

/// Time after which a new server has the records of all clients. An idle, metered client takes up to 55 s to
/// notice a restart.
const REFILL_TIME: Duration = Duration::from_secs(70);

/// Time after which a client that has connected to a new server has stored its records there. It includes the
/// server's probation.
const CLIENT_REFILL_TIME: Duration = Duration::from_secs(10);

/// Time after a server's restart during which a new watch waits for the records of clients that reconnect at once.
const RESTART_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Number of private members above which a server does not query its clients.
const QUERIED_CLIENTS_MAX: usize = 16;

/// Minimum time that a lookup waits for a connected peer or a responsive server.
const WAIT_MIN: Duration = Duration::from_secs(1);

/// Number of round trips that a lookup waits for a connected peer.
const WAIT_ROUND_TRIPS: u32 = 8;

/// Maximum number of peers per lookup or change. It exceeds the default size of a client's connection pool.
const PEERS_MAX: usize = 128;

/// Number of requests in flight above which no peers are added, to leave room for the requests to holders.
const REQUESTS_MAX: usize = 2_048;

/// Maximum number of peers whose arrival is remembered.
const ARRIVALS_MAX: usize = 65_536;

/// A peer with a live connection.
#[derive(Clone, Debug)]
pub(in super::super) struct ConnectedPeer {
    pub(in super::super) contact: Contact,
    pub(in super::super) rtt: Duration,
    /// Whether the peer has stopped acknowledging packets.
    pub(in super::super) is_silent: bool,
}

/// A function that returns the currently connected peers.
pub(in super::super) type ListPeers = Box<dyn Fn() -> Vec<ConnectedPeer> + Send + Sync>;

/// The current connections, and the time since which each peer has been present.
#[derive(Default)]
pub(super) struct Connections {
    list: Option<ListPeers>,
    arrivals: BTreeMap<NodeId, Arrival>,
}

/// The first connection to a peer since it started or was declared dead.
struct Arrival {
    at: Timestamp,
    instance: u64,
    /// Whether this node has been connected to an earlier instance.
    is_restart: bool,
    is_lost: bool,
}

/// The queries to connected peers that supplement one lookup.
#[derive(Debug, Default)]
pub(super) struct Fallback {
    /// Time at which to query the peers if the lookup is still running. `None` once they have been queried.
    due: Option<Timestamp>,
    /// The peers that have yet to respond, each with the time until which the lookup waits for it.
    waiting: BTreeMap<NodeId, Timestamp>,
    /// Earliest time at which the lookup may finish.
    held_until: Timestamp,
    /// Number of connected peers that have not responded, including those that could not be queried.
    pub(super) unanswered: usize,
    pub(super) answered: usize,
    pub(super) records: BTreeMap<NodeId, Arc<SignedRecord>>,
}

impl ConnectedPeer {
    /// Returns how long a lookup waits for the peer.
    fn timeout(&self) -> Duration {
        WAIT_MIN.max(self.rtt * WAIT_ROUND_TRIPS)
    }
}

impl Connections {
    pub(super) fn mark_lost(&mut self, id: &NodeId) {
        if let Some(arrival) = self.arrivals.get_mut(id) {
            arrival.is_lost = true;
        }
    }

    fn has_arrived_within(&self, now: Timestamp, id: &NodeId, span: Duration) -> bool {
        self.arrivals.get(id).is_some_and(|arrival| now < arrival.at + span)
    }
}

impl Fallback {
    /// Returns the next time at which the fallback needs attention, or `None` if it has finished.
    pub(super) fn next_timeout(&self, now: Timestamp) -> Option<Timestamp> {
        let waits = self.waiting.values().copied().chain([self.held_until]);
        self.due.or_else(|| waits.filter(|until| *until > now).min())
    }
}

impl Node {
    /// Sets the source of the connected peers. Without one, nothing falls back.
    pub(in super::super) fn set_peer_list(&mut self, list: ListPeers) {
        self.connections.list = Some(list);
    }

    /// Records a connection to a peer's process `instance`. It reveals a restart before membership does.
    pub(in super::super) fn note_connection(&mut self, now: Now, id: NodeId, instance: u64) {
        let arrivals = &mut self.connections.arrivals;
        let known = arrivals.get(&id);
        let is_restart = known.is_some_and(|known| known.instance != instance);
        if known.map_or(arrivals.len() < ARRIVALS_MAX, |known| is_restart || known.is_lost) {
            arrivals.insert(id, Arrival { at: now.at, instance, is_restart, is_lost: false });
        }
    }

    pub(super) fn prune_arrivals(&mut self, now: Now) {
        let arrivals = &mut self.connections.arrivals;
        arrivals.retain(|id, arrival| self.roles.is_member(id) || now.at < arrival.at + REFILL_TIME);
    }

    /// Returns whether `id`, which may be this node, can be expected to hold the records of all clients.
    pub(super) fn is_complete_holder(&self, now: Now, id: &NodeId) -> bool {
        let is_new = if *id == self.local.id {
            now.at < self.roles.assigned_at() + REFILL_TIME
        } else {
            self.connections.has_arrived_within(now.at, id, REFILL_TIME)
        };
        self.roles.serves_all_sites(id) && !is_new
    }

    /// Returns whether a lookup or change is incomplete unless it reaches a complete holder.
    pub(super) fn may_fall_back(&self, now: Now) -> bool {
        self.connections.list.is_some()
            && self.roles.private_members() > 0
            && !self.is_complete_holder(now, &self.local.id)
    }

    /// Returns whether a complete holder is likely to respond.
    pub(super) fn expects_complete_holder(&self, now: Now) -> bool {
        let mut responsive = self.roles.servers().filter(|server| !self.silent.contains(&server.id));
        responsive.any(|server| self.is_complete_holder(now, &server.id))
    }

    /// Returns whether a lookup would query any peer, even with an empty routing table.
    pub(super) fn has_fallback_peers(&self, now: Now) -> bool {
        self.may_fall_back(now) && self.fallback_peers(now).iter().any(|peer| !peer.is_silent)
    }

    /// Returns the fallback for a new lookup of records, if it may need one.
    pub(super) fn new_fallback(&self, now: Now) -> Option<Fallback> {
        self.may_fall_back(now).then(|| match self.expects_complete_holder(now) {
            // Even if a neighbour answers at once, a server that has just restarted needs time for a new handshake.
            true => Fallback {
                due: Some(now.at + self.config.hedge_max),
                held_until: now.at + WAIT_MIN,
                ..Fallback::default()
            },
            false => Fallback { due: Some(now.at), ..Fallback::default() },
        })
    }

    /// Queries the connected peers if that is due, or if the holders have nothing more to add.
    pub(super) fn drive_fallback(&mut self, now: Now, id: LookupId, out: &mut Vec<Effect>) {
        let Some(running) = self.running.get(&id) else { return };
        let Some(due) = running.fallback.as_ref().and_then(|fallback| fallback.due) else { return };
        if now.at < due && !running.lookup.is_done(now.at) {
            return;
        }
        let key = running.lookup.params().target;
        let mut peers = self.fallback_peers(now);
        let mut held_until = Timestamp::ZERO;
        if self.roles.serves_all_sites(&self.local.id) && self.roles.private_members() > QUERIED_CLIENTS_MAX {
            let clients = peers.extract_if(.., |peer| self.roles.is_private(&peer.contact.id));
            let arrivals = clients.filter_map(|peer| self.connections.arrivals.get(&peer.contact.id));
            held_until = arrivals.map(|arrival| arrival.at + RESTART_GRACE_PERIOD).fold(held_until, Ord::max);
        }
        let unanswered = peers.len();
        let mut waiting = BTreeMap::new();
        for peer in self.within_limits(peers) {
            waiting.insert(peer.contact.id, now.at + peer.timeout());
            let request = Request::Find(Find { key, records: true, watch: None, after: None });
            let purpose = Purpose::Fallback { lookup: id, key };
            self.send(now, peer.contact, request, purpose, self.config.request_timeout, out);
        }
        if let Some(fallback) = self.fallback_mut(id) {
            fallback.due = None;
            fallback.held_until = fallback.held_until.max(held_until);
            fallback.waiting = waiting;
            fallback.unanswered = unanswered;
        }
    }

    /// Adjusts a lookup's fallback to the response of one of the lookup's own contacts.
    pub(super) fn holder_answered(&mut self, now: Now, id: LookupId, holder: &NodeId) {
        let is_complete = self.is_complete_holder(now, holder);
        let restart = self.connections.arrivals.get(holder).filter(|arrival| arrival.is_restart);
        let restart =
            restart.filter(|_| !self.roles.is_private(holder) && !self.roles.is_site_holder(holder));
        let Some(running) = self.running.get_mut(&id) else { return };
        if is_complete {
            running.fallback = None;
        } else if let (Some(fallback), Some(restart)) = (&mut running.fallback, restart)
            // The holder pushes the records to a watch as they arrive. A find would gain nothing from waiting.
            && running.lookup.params().watch.is_some()
        {
            fallback.held_until = fallback.held_until.max(restart.at + RESTART_GRACE_PERIOD);
        }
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
            self.apply_to_watch(now, record, out);
        }
        let Some(fallback) = self.fallback_mut(id) else { return };
        fallback.waiting.remove(from);
        fallback.unanswered -= 1;
        fallback.answered += 1;
        let by_announcer = records.into_iter().map(|record| (record.body().announcer.id, record));
        merge(&mut fallback.records, by_announcer.collect());
        self.drive(now, id, out);
    }

    pub(super) fn fallback_failed(&mut self, now: Now, id: LookupId, peer: &NodeId, out: &mut Vec<Effect>) {
        if let Some(fallback) = self.fallback_mut(id) {
            fallback.waiting.remove(peer);
            self.drive(now, id, out);
        }
    }

    /// Returns the peers to notify of a change that no complete holder has stored.
    pub(super) fn peers_to_notify(&self, now: Now) -> Vec<Contact> {
        self.within_limits(self.fallback_peers(now)).into_iter().map(|peer| peer.contact).collect()
    }

    /// Returns the connected peers whose records the servers may lack.
    fn fallback_peers(&self, now: Now) -> Vec<ConnectedPeer> {
        let mut peers = self.connections.list.as_ref().map(|list| list()).unwrap_or_default();
        // Lookups wait for responsive servers anyway.
        peers
            .retain(|peer| !self.roles.is_server(&peer.contact.id) || self.silent.contains(&peer.contact.id));
        if self.roles.serves_all_sites(&self.local.id) {
            // A server is connected to all of its clients, and has the records of the earlier ones.
            peers.retain(|peer| {
                self.connections.has_arrived_within(now.at, &peer.contact.id, CLIENT_REFILL_TIME)
            });
        }
        // A transport may take a few seconds longer to notice that requests go unanswered.
        let mut oldest_queries = BTreeMap::new();
        for sent in self.requests.values() {
            if matches!(sent.purpose, Purpose::Lookup(_) | Purpose::Fallback { .. }) {
                oldest_queries.entry(sent.to.id).or_insert(sent.at);
            }
        }
        for peer in &mut peers {
            let oldest = oldest_queries.get(&peer.contact.id);
            peer.is_silent |= oldest.is_some_and(|at| now.at >= *at + peer.timeout());
        }
        peers
    }

    /// Removes the silent peers, and the most distant ones if there are too many.
    fn within_limits(&self, mut peers: Vec<ConnectedPeer>) -> Vec<ConnectedPeer> {
        peers.retain(|peer| !peer.is_silent);
        peers.sort_by_key(|peer| peer.rtt);
        peers.truncate(PEERS_MAX.min(REQUESTS_MAX.saturating_sub(self.requests.len())));
        peers
    }

    fn fallback_mut(&mut self, id: LookupId) -> Option<&mut Fallback> {
        self.running.get_mut(&id)?.fallback.as_mut()
    }
}
