//! The dependencies and the view of the mesh that all parts of a node share, and their requests and timers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{
    Access, Action, Contact, Events, Gate, Key, NodeId, Realm, Signer, Timers, Timestamp, Verifier,
};
use rand::RngExt;
use rand::rngs::StdRng;

use super::effect::RequestId;
use super::{Effect, Now};
use crate::kademlia::config::KademliaConfig;
use crate::kademlia::instances::PeerInstances;
use crate::kademlia::lookup::LookupParams;
use crate::kademlia::message::Request;
use crate::kademlia::metrics::DhtMetrics;
use crate::kademlia::record::{RecordBody, SignedRecord};
use crate::kademlia::roles::Roles;
use crate::kademlia::table::Table;

/// Maximum number of disjoint paths per lookup.
pub(in super::super) const PATHS_MAX: usize = 8;

pub(super) struct Context {
    pub(super) local: Contact,
    pub(super) config: KademliaConfig,
    pub(super) signer: Arc<dyn Signer>,
    pub(super) verifier: Arc<dyn Verifier>,
    pub(super) gate: Arc<dyn Gate>,
    pub(super) metrics: DhtMetrics,
    pub(super) events: Events,
    pub(super) rng: StdRng,
    pub(super) table: Table,
    pub(super) roles: Roles,
    pub(super) instances: PeerInstances,
    /// Contacts that are suspected dead or whose last request failed. Lookups do not wait for them.
    pub(super) silent: BTreeSet<NodeId>,
    pub(super) timers: Timers<Timer>,
    pub(super) requests: Requests,
}

/// The outbound requests that await a response.
#[derive(Debug, Default)]
pub(super) struct Requests {
    in_flight: BTreeMap<RequestId, Sent>,
    /// The latest id of a request or an operation.
    last_number: u64,
}

impl Requests {
    /// Returns the requests, oldest first.
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&RequestId, &Sent)> {
        self.in_flight.iter()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LookupId(pub(super) u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StoreOpId(pub(super) u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PushId(pub(super) u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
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
pub(super) struct Sent {
    pub(crate) to: Contact,
    pub(crate) at: Timestamp,
    pub(crate) purpose: Purpose,
}

/// The operation that a request belongs to.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose {
    Lookup(LookupId),
    Fallback { lookup: LookupId, key: Key },
    Store(StoreOpId),
    Push { push: PushId, key: Key },
    Handover(u64),
    Reminder { until: Timestamp },
    Probe,
}

impl Context {
    pub(super) fn send(
        &mut self,
        now: Now,
        to: Contact,
        request: Request,
        purpose: Purpose,
        timeout: Duration,
        out: &mut Vec<Effect>,
    ) -> RequestId {
        let id = RequestId(self.number());
        self.requests.in_flight.insert(id, Sent { to: to.clone(), at: now.at, purpose });
        self.timers.set(Timer::Request(id), now.at + timeout);
        self.metrics.requests_sent.inc();
        out.push(Effect::Send { id, to, request, timeout });
        id
    }

    pub(super) fn take_request(&mut self, id: RequestId) -> Option<Sent> {
        self.timers.cancel(Timer::Request(id));
        self.requests.in_flight.remove(&id)
    }

    pub(super) fn number(&mut self) -> u64 {
        self.requests.last_number += 1;
        self.requests.last_number
    }

    /// Returns a random duration between 80 % and 100 % of `interval`.
    pub(super) fn jitter(&mut self, interval: Duration) -> Duration {
        interval * self.rng.random_range(800..=1000) / 1000
    }

    pub(super) fn params(&self, now: Now, target: Key, want: usize) -> LookupParams {
        LookupParams {
            target,
            want,
            records: false,
            watch: None,
            agree: None,
            paths: 1,
            subnets: self.config.subnets,
            alpha: self.config.alpha,
            alpha_max: self.config.alpha_max,
            requests_max: self.config.lookup_requests_max,
            hops_max: self.config.hops_max,
            deadline: now.at + self.config.lookup_timeout,
        }
    }

    /// Returns whether a record should be accepted: it has not expired, does not come from an earlier
    /// instance of its announcer, and is allowed by the gate.
    pub(super) fn accepts(&self, now: Now, record: &SignedRecord) -> bool {
        !record.is_expired(now.unix)
            && !self.instances.is_past(record.body())
            && may_announce(&*self.gate, record.body())
    }

    /// Returns whether this node is the only one that stores records, so that its own results are complete.
    pub(super) fn is_only_server(&self) -> bool {
        self.table.is_empty() && self.roles.is_server(&self.local.id)
    }

    pub(super) fn schedule_review(&mut self, now: Now) {
        if self.roles.private_members() > 0 || self.roles.is_assigned() {
            self.timers.set_by(Timer::Roles, now.at);
        }
    }

    /// Marks a contact as [silent](super::Node::silent).
    pub(super) fn suspect(&mut self, id: &NodeId) {
        if self.table.get(id).is_some() {
            self.silent.insert(*id);
        }
    }
}

/// Returns whether the gate allows the record's announcer to announce under the record's key.
pub(super) fn may_announce(gate: &dyn Gate, body: &RecordBody) -> bool {
    let action = Action::Announce(body.key);
    gate.check_further(Access { peer: body.announcer.id, realm: &Realm::default(), action }).is_ok()
}
