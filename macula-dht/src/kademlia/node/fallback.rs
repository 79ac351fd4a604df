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

use macula_proto::{Contact, NodeId, Timestamp};

use super::super::message::{Find, Request};
use super::super::record::SignedRecord;
use super::context::{Context, LookupId, Purpose};
use super::results::merge;
use super::{Effect, Now};
use crate::kademlia::lookup::Lookup;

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

    pub(super) fn set_peer_list(&mut self, list: ListPeers) {
        self.list = Some(list);
    }
    pub(super) fn on_connected(&mut self, now: Now, id: NodeId, instance: u64) {
        let arrivals = &mut self.arrivals;
        let known = arrivals.get(&id);
        let is_restart = known.is_some_and(|known| known.instance != instance);
        if known.map_or(arrivals.len() < ARRIVALS_MAX, |known| is_restart || known.is_lost) {
            arrivals.insert(id, Arrival { at: now.at, instance, is_restart, is_lost: false });
        }
    }

    pub(super) fn prune_arrivals(&mut self, cx: &Context, now: Now) {
        let arrivals = &mut self.arrivals;
        arrivals.retain(|id, arrival| cx.roles.is_member(id) || now.at < arrival.at + REFILL_TIME);
    }

    /// Returns whether `id`, which may be this node, can be expected to hold the records of all clients.
    pub(super) fn is_complete_holder(&self, cx: &Context, now: Now, id: &NodeId) -> bool {
        let is_new = if *id == cx.local.id {
            now.at < cx.roles.assigned_at() + REFILL_TIME
        } else {
            self.has_arrived_within(now.at, id, REFILL_TIME)
        };
        cx.roles.serves_all_sites(id) && !is_new
    }

    /// Returns whether a lookup or change is incomplete unless it reaches a complete holder.
    pub(super) fn may_fall_back(&self, cx: &Context, now: Now) -> bool {
        self.list.is_some()
            && cx.roles.private_members() > 0
            && !self.is_complete_holder(cx, now, &cx.local.id)
    }

    /// Returns whether a complete holder is likely to respond.
    pub(super) fn expects_complete_holder(&self, cx: &Context, now: Now) -> bool {
        let mut responsive = cx.roles.servers().filter(|server| !cx.silent.contains(&server.id));
        responsive.any(|server| self.is_complete_holder(cx, now, &server.id))
    }

    /// Returns whether a lookup would query any peer, even with an empty routing table.
    pub(super) fn has_fallback_peers(&self, cx: &Context, now: Now) -> bool {
        self.may_fall_back(cx, now) && self.fallback_peers(cx, now).iter().any(|peer| !peer.is_silent)
    }

    /// Returns the fallback for a new lookup of records, if it may need one.
    pub(super) fn new_fallback(&self, cx: &Context, now: Now) -> Option<Fallback> {
        self.may_fall_back(cx, now).then(|| match self.expects_complete_holder(cx, now) {
            // Even if a neighbour answers at once, a server that has just restarted needs time for a new handshake.
            true => Fallback {
                due: Some(now.at + cx.config.hedge_max),
                held_until: now.at + WAIT_MIN,
                ..Fallback::default()
            },
            false => Fallback { due: Some(now.at), ..Fallback::default() },
        })
    }

    /// Returns the peers to notify of a change that no complete holder has stored.
    pub(super) fn peers_to_notify(&self, cx: &Context, now: Now) -> Vec<Contact> {
        within_limits(cx, self.fallback_peers(cx, now)).into_iter().map(|peer| peer.contact).collect()
    }

    /// Returns the connected peers whose records the servers may lack.
    fn fallback_peers(&self, cx: &Context, now: Now) -> Vec<ConnectedPeer> {
        let mut peers = self.list.as_ref().map(|list| list()).unwrap_or_default();
        // Lookups wait for responsive servers anyway.
        peers.retain(|peer| !cx.roles.is_server(&peer.contact.id) || cx.silent.contains(&peer.contact.id));
        if cx.roles.serves_all_sites(&cx.local.id) {
            // A server is connected to all of its clients, and has the records of the earlier ones.
            peers.retain(|peer| self.has_arrived_within(now.at, &peer.contact.id, CLIENT_REFILL_TIME));
        }
        // A transport may take a few seconds longer to notice that requests go unanswered.
        let mut oldest_queries = BTreeMap::new();
        for (_, sent) in cx.requests.iter() {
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
}

impl Fallback {
    /// Returns the next time at which the fallback needs attention, or `None` if it has finished.
    pub(super) fn next_timeout(&self, now: Timestamp) -> Option<Timestamp> {
        let waits = self.waiting.values().copied().chain([self.held_until]);
        self.due.or_else(|| waits.filter(|until| *until > now).min())
    }

    /// Queries the connected peers if that is due, or if the holders have nothing more to add.
    pub(super) fn drive(
        &mut self,
        cx: &mut Context,
        connections: &Connections,
        now: Now,
        id: LookupId,
        lookup: &Lookup,
        out: &mut Vec<Effect>,
    ) {
        let Some(due) = self.due else { return };
        if now.at < due && !lookup.is_done(now.at) {
            return;
        }
        let key = lookup.params().target;
        let mut peers = connections.fallback_peers(cx, now);
        if cx.roles.serves_all_sites(&cx.local.id) && cx.roles.private_members() > QUERIED_CLIENTS_MAX {
            let clients = peers.extract_if(.., |peer| cx.roles.is_private(&peer.contact.id));
            let arrivals = clients.filter_map(|peer| connections.arrivals.get(&peer.contact.id));
            self.held_until =
                arrivals.map(|arrival| arrival.at + RESTART_GRACE_PERIOD).fold(self.held_until, Ord::max);
        }
        self.due = None;
        self.unanswered = peers.len();
        for peer in within_limits(cx, peers) {
            self.waiting.insert(peer.contact.id, now.at + peer.timeout());
            let request = Request::Find(Find { key, records: true, watch: None, after: None });
            let purpose = Purpose::Fallback { lookup: id, key };
            cx.send(now, peer.contact, request, purpose, cx.config.request_timeout, out);
        }
    }

    /// Gives a server that has just restarted time to push its records to a watch. A find would gain nothing from waiting.
    pub(super) fn await_refill(&mut self, cx: &Context, connections: &Connections, holder: &NodeId) {
        let is_server = !cx.roles.is_private(holder) && !cx.roles.is_site_holder(holder);
        if let Some(restart) =
            connections.arrivals.get(holder).filter(|arrival| arrival.is_restart && is_server)
        {
            self.held_until = self.held_until.max(restart.at + RESTART_GRACE_PERIOD);
        }
    }

    pub(super) fn on_answer(&mut self, from: &NodeId, records: Vec<Arc<SignedRecord>>) {
        self.waiting.remove(from);
        self.unanswered -= 1;
        self.answered += 1;
        merge(
            &mut self.records,
            records.into_iter().map(|record| (record.body().announcer.id, record)).collect(),
        );
    }

    pub(super) fn on_failure(&mut self, peer: &NodeId) {
        self.waiting.remove(peer);
    }
}

/// Removes the silent peers, and the most distant ones if there are too many.
fn within_limits(cx: &Context, mut peers: Vec<ConnectedPeer>) -> Vec<ConnectedPeer> {
    peers.retain(|peer| !peer.is_silent);
    peers.sort_by_key(|peer| peer.rtt);
    peers.truncate(PEERS_MAX.min(REQUESTS_MAX.saturating_sub(cx.requests.iter().len())));
    peers
}
