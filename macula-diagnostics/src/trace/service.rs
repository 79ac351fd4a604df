//! Client and server of trace queries, which use streams of [`Service::Trace`](macula_proto::Service::Trace).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_dht::Directory;
use macula_proto::limits::NAME_BYTES_MAX;
use macula_proto::sort::CollectTree as _;
use macula_proto::{
    Access, Action, Clock as _, Forbidden, Frame, FrameKind, Gate, Name, NodeId, RateLimit, RateLimiter,
    Realm, SystemClock, Timestamp, wire,
};
use macula_pubsub::{Pattern, PubSub, SubscriptionId, SubscriptionInfo, SubscriptionState};
use macula_rpc::{RegistrationInfo, Rpc};
use macula_transport::{ResetCode, StreamError, StreamRx, StreamTx, Transport};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::timeout;

use super::query::{Query, TargetKind, TraceTarget, entry_from_wire, entry_to_wire, truncate};
use super::similarity::distance;
use super::{TracedAnswer, TracedEntry, TracedNode};

/// Timeout for one query, including the time to connect.
const QUERY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Maximum number of entries in the response to a query for a name.
const ENTRIES_MAX: usize = 32;

/// Maximum number of inexact matches in the response to a query for a name.
const SIMILAR_MAX: usize = 8;

/// Maximum number of entries in the response to a survey.
pub(super) const SURVEY_ENTRIES_MAX: usize = 256;

/// Maximum total size of the entries in a response, which must fit in a frame header of 64 KiB.
const SURVEY_BYTES_MAX: usize = 48 * 1024;

/// Upper bound on the encoded size of one entry.
const ENTRY_BYTES_MAX: usize = NAME_BYTES_MAX + 2 * 1024;

/// Limit on the queries served for all peers together. Each query may scan many subscriptions.
const TOTAL_RATE: RateLimit = RateLimit::per(20, Duration::from_secs(1));

/// Limit on the queries served for one peer.
const PEER_RATE: RateLimit = RateLimit::per(10, Duration::from_secs(1));

/// Maximum length of the reason for a refusal.
const REFUSAL_BYTES_MAX: usize = 1_024;

/// Runs traces and surveys, and answers the trace queries of other nodes. Cheap to clone.
pub struct TraceService<T: Transport, D: Directory> {
    pub(super) transport: T,
    pub(super) pubsub: PubSub<T, D>,
    pub(super) rpc: Rpc<T, D>,
    gate: Arc<dyn Gate>,
    /// The realms that this node is in.
    realms: Arc<BTreeSet<Realm>>,
    clock: SystemClock,
    limiter: Arc<Mutex<QueryLimiter>>,
    /// Subscriptions that are excluded from traces and surveys.
    hidden: Arc<Mutex<BTreeSet<SubscriptionId>>>,
}

macula_proto::opaque_debug!(TraceService<T: Transport, D: Directory>);

/// An entry and its distance from the traced name. Zero means an exact match.
struct RankedEntry {
    rank: u32,
    entry: TracedEntry,
}

impl<T: Transport, D: Directory> TraceService<T, D> {
    /// Creates the service for a node in `realms`. `gate` decides which entries a requester may see.
    pub fn new(
        transport: T,
        pubsub: PubSub<T, D>,
        rpc: Rpc<T, D>,
        gate: Arc<dyn Gate>,
        realms: BTreeSet<Realm>,
    ) -> Self {
        Self {
            transport,
            pubsub,
            rpc,
            gate,
            realms: Arc::new(realms),
            clock: SystemClock::default(),
            limiter: Arc::default(),
            hidden: Arc::default(),
        }
    }

    /// Hides a local subscription, such as a monitoring tool's, from traces and surveys started on any node.
    pub fn hide(&self, subscription: SubscriptionId) {
        let live: BTreeSet<_> = self.pubsub.subscriptions().iter().map(|info| info.id).collect_tree();
        let mut hidden = self.hidden.lock();
        hidden.retain(|id| live.contains(id));
        hidden.insert(subscription);
    }

    /// Answers the query in the first frame of an incoming stream.
    ///
    /// Resets the stream if the query is malformed or exceeds the rate limit.
    pub async fn on_stream(&self, from: NodeId, first: Frame, mut tx: T::Tx, mut rx: T::Rx) {
        let request = match first.kind() {
            FrameKind::TRACE_ASK => first.header::<wire::TraceAsk>().ok(),
            _ => None,
        };
        let code = match request.and_then(|request| Query::from_wire(&request)) {
            None => ResetCode::PROTOCOL,
            Some(_) if !self.admit(from) => ResetCode::OVERLOADED,
            Some(query) => {
                let response = match query {
                    Query::Name(target) => self.name_response(from, &target),
                    Query::Realm(realm) => self.survey_response(from, &realm),
                };
                let frame = Frame::new(FrameKind::TRACE_TOLD, &response, Bytes::new());
                if let Ok(frame) = frame
                    && tx.send(frame).await.is_ok()
                {
                    // This fails only if the requester has gone away.
                    let _ = tx.finish();
                }
                return;
            }
        };
        tx.reset(code);
        rx.stop(code);
    }

    /// Counts a query against the rate limits, and returns whether it may be answered.
    pub fn admit(&self, requester: NodeId) -> bool {
        self.limiter.lock().try_acquire(requester, self.clock.now())
    }

    fn name_response(&self, requester: NodeId, target: &TraceTarget) -> wire::TraceTold {
        if let Err(forbidden) = self.authorize(requester, target) {
            let refusal = truncate(&forbidden.to_string(), REFUSAL_BYTES_MAX);
            return wire::TraceTold { refusal, ..Default::default() };
        }
        let entries = encode_entries(&self.entries_near(requester, target));
        wire::TraceTold { is_outside: !self.realms.contains(&target.realm), entries, ..Default::default() }
    }

    fn survey_response(&self, requester: NodeId, realm: &Realm) -> wire::TraceTold {
        let entries = encode_entries(&self.entries_in(requester, realm));
        wire::TraceTold { is_outside: !self.realms.contains(realm), entries, ..Default::default() }
    }

    /// Checks whether the local policy lets `peer` publish to the topic or call the procedure.
    pub(super) fn authorize(&self, peer: NodeId, target: &TraceTarget) -> Result<(), Forbidden> {
        let access = Access { peer, realm: &target.realm, action: target.action() };
        match target.kind {
            // Outgoing calls go through `check_further`, because `Gate` implementations written for the first
            // release do not expect them in `check`.
            TargetKind::Procedure if peer == self.local_id() => self.gate.check_further(access),
            _ => self.gate.check(access),
        }
    }

    pub(super) fn local_id(&self) -> NodeId {
        self.transport.local().id
    }

    fn allows(&self, peer: NodeId, realm: &Realm, action: Action<'_>) -> bool {
        self.gate.check(Access { peer, realm, action }).is_ok()
    }

    fn is_hidden(&self, info: &SubscriptionInfo) -> bool {
        self.hidden.lock().contains(&info.id)
    }

    /// Returns the local entries in `realm` that `requester` may see, procedures first.
    pub(super) fn entries_in(&self, requester: NodeId, realm: &Realm) -> Vec<TracedEntry> {
        let allows = |action: Action<'_>| self.allows(requester, realm, action);
        let procedures = self.rpc.registrations().into_iter();
        let procedures = procedures
            .filter(|info| info.realm == *realm && allows(Action::Call(&info.procedure)))
            .map(|info| procedure_entry(&info));
        let is_visible = |pattern: &str| {
            allows(Action::Subscribe(pattern))
                || pattern.parse().is_ok_and(|topic: Name| allows(Action::Publish(&topic)))
        };
        let subscriptions = self.pubsub.subscriptions().into_iter();
        let subscriptions = subscriptions
            .filter(|info| info.realm == *realm && !self.is_hidden(info) && is_visible(info.pattern.as_str()))
            .map(subscription_entry);
        procedures.chain(subscriptions).take(SURVEY_ENTRIES_MAX).collect()
    }

    /// Returns the local entries that match or resemble `target` and that `requester` may see, closest first.
    pub(super) fn entries_near(&self, requester: NodeId, target: &TraceTarget) -> Vec<TracedEntry> {
        let mut entries = match target.kind {
            TargetKind::Topic => self.ranked_subscriptions(requester, target),
            TargetKind::Procedure => self.ranked_procedures(requester, target),
        };
        macula_proto::sort::by_key(&mut entries, |ranked| ranked.rank);
        let exact = entries.iter().take_while(|ranked| ranked.rank == 0).count();
        entries.truncate(ENTRIES_MAX.min(exact + SIMILAR_MAX));
        entries.into_iter().map(|ranked| ranked.entry).collect()
    }

    fn ranked_subscriptions(&self, requester: NodeId, target: &TraceTarget) -> Vec<RankedEntry> {
        let topic = &target.name;
        let is_similar = |pattern: &Pattern| distance(pattern.as_str(), topic.as_str()).is_some();
        let ranked = self.pubsub.subscriptions_about(topic, is_similar).into_iter().filter_map(|state| {
            let SubscriptionState { info, is_full, is_barred, .. } = state;
            let rank = rank(target, &info.realm, info.pattern.as_str(), info.pattern.matches(topic))?;
            if self.is_hidden(&info) || !self.may_see(requester, &info, topic) {
                return None;
            }
            Some(RankedEntry { rank, entry: TracedEntry { is_full, is_barred, ..subscription_entry(info) } })
        });
        ranked.collect()
    }

    /// Returns whether `peer` may learn of a subscription while tracing `topic`.
    fn may_see(&self, peer: NodeId, info: &SubscriptionInfo, topic: &Name) -> bool {
        let allows = |action: Action<'_>| self.allows(peer, &info.realm, action);
        match info.pattern.as_str().parse::<Name>() {
            _ if info.pattern.matches(topic) => allows(Action::Publish(topic)),
            Ok(other) => allows(Action::Publish(&other)),
            Err(_) => allows(Action::Subscribe(info.pattern.as_str())),
        }
    }

    fn ranked_procedures(&self, requester: NodeId, target: &TraceTarget) -> Vec<RankedEntry> {
        let ranked = self.rpc.registrations().into_iter().filter_map(|info| {
            let procedure = &info.procedure;
            let rank = rank(target, &info.realm, procedure.as_str(), *procedure == target.name)?;
            let is_barred = !self.allows(self.local_id(), &info.realm, Action::Register(procedure));
            self.allows(requester, &info.realm, Action::Call(procedure))
                .then(|| RankedEntry { rank, entry: TracedEntry { is_barred, ..procedure_entry(&info) } })
        });
        ranked.collect()
    }

    /// Queries another node. Failures are reported in [`TracedNode::answer`].
    pub(super) async fn query(&self, peer: NodeId, query: &Query) -> TracedNode {
        let timed_out = || TracedAnswer::Silent(format!("no answer within {QUERY_TIMEOUT:?}"));
        let response =
            timeout(QUERY_TIMEOUT, self.request(peer, query)).await.unwrap_or_else(|_| Err(timed_out()));
        let is_cut = response.as_ref().is_ok_and(|response| {
            response.entries.len() >= SURVEY_ENTRIES_MAX
                || response.encoded_len() > SURVEY_BYTES_MAX - ENTRY_BYTES_MAX
        });
        let (answer, entries) = match response {
            Ok(response) if !response.refusal.is_empty() => {
                (TracedAnswer::Refused(truncate(&response.refusal, REFUSAL_BYTES_MAX)), Vec::new())
            }
            Ok(response) => {
                let entries =
                    response.entries.into_iter().take(SURVEY_ENTRIES_MAX).filter_map(entry_from_wire);
                (TracedAnswer::Told, entries.collect())
            }
            Err(answer) => (answer, Vec::new()),
        };
        TracedNode { id: peer, rtt: None, answer, entries, is_cut }
    }

    async fn request(&self, peer: NodeId, query: &Query) -> Result<wire::TraceTold, TracedAnswer> {
        let failed = TracedAnswer::Silent;
        let frame = Frame::new(FrameKind::TRACE_ASK, &query.to_wire(), Bytes::new());
        let frame = frame.map_err(|error| failed(error.to_string()))?;
        let (mut tx, mut rx) =
            self.transport.stream(peer, frame).await.map_err(|error| failed(error.to_string()))?;
        // If the peer has stopped reading, `recv` below reports the reason.
        let _ = tx.finish();
        let response = match rx.recv().await {
            Ok(Some(frame)) if frame.kind() == FrameKind::TRACE_TOLD => frame.header().ok(),
            Ok(_) => None,
            Err(StreamError::Reset(ResetCode::UNKNOWN) | StreamError::Stopped(ResetCode::UNKNOWN)) => {
                return Err(TracedAnswer::TooOld);
            }
            Err(StreamError::Reset(ResetCode::OVERLOADED)) => return Err(TracedAnswer::Busy),
            Err(error) => return Err(failed(error.to_string())),
        };
        response.ok_or_else(|| failed("its response is malformed".into()))
    }
}

impl<T: Transport, D: Directory> Clone for TraceService<T, D> {
    fn clone(&self) -> Self {
        Self {
            transport: self.transport.clone(),
            pubsub: self.pubsub.clone(),
            rpc: self.rpc.clone(),
            gate: self.gate.clone(),
            realms: self.realms.clone(),
            clock: self.clock,
            limiter: self.limiter.clone(),
            hidden: self.hidden.clone(),
        }
    }
}

/// Returns an entry's sort key, or `None` if the entry is unrelated to `target`. Exact matches sort first,
/// then matches in another realm, then similar names in the same realm.
fn rank(target: &TraceTarget, realm: &Realm, name: &str, is_match: bool) -> Option<u32> {
    match (*realm == target.realm, is_match) {
        (true, true) => Some(0),
        (false, true) => Some(1),
        (true, false) => Some(1 + distance(name, target.name.as_str())?),
        (false, false) => None,
    }
}

fn subscription_entry(info: SubscriptionInfo) -> TracedEntry {
    TracedEntry {
        filter: info.filter.map(|filter| filter.to_string()),
        group: info.group.map(|group| group.to_string()),
        waiting: info.queued as u64,
        lost: info.dropped,
        ..TracedEntry::new(info.realm, info.pattern.to_string(), false)
    }
}

fn procedure_entry(info: &RegistrationInfo) -> TracedEntry {
    TracedEntry {
        description: info.description.clone(),
        waiting: info.in_flight.into(),
        lost: info.errors,
        is_full: info.in_flight >= info.concurrency_max,
        ..TracedEntry::new(info.realm.clone(), info.procedure.to_string(), true)
    }
}

/// Limits queries, in total and per peer. A rejected query counts towards neither limit.
#[derive(Default)]
struct QueryLimiter {
    total: RateLimiter,
    /// Only admitted queries add entries, so [`TOTAL_RATE`] bounds the size.
    peers: BTreeMap<NodeId, RateLimiter>,
}

impl QueryLimiter {
    fn try_acquire(&mut self, requester: NodeId, now: Timestamp) -> bool {
        self.peers.retain(|_, peer| !peer.is_idle(now));
        let mut peer = self.peers.get(&requester).copied().unwrap_or_default();
        let is_admitted = peer.try_acquire(PEER_RATE, now) && self.total.try_acquire(TOTAL_RATE, now);
        if is_admitted {
            self.peers.insert(requester, peer);
        }
        is_admitted
    }
}

/// Encodes as many of the leading entries as fit in a response.
fn encode_entries(entries: &[TracedEntry]) -> Vec<wire::TraceEntry> {
    let mut bytes = 0;
    let fits = |entry: &wire::TraceEntry| {
        bytes += entry.encoded_len();
        bytes <= SURVEY_BYTES_MAX
    };
    entries.iter().map(entry_to_wire).take_while(fits).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_limited_per_peer_and_in_total() {
        let start = Timestamp::ZERO;
        let mut limiter = QueryLimiter::default();
        let mut admitted = |peer: u8, at| {
            let peer = NodeId::from_bytes([peer; 32]);
            (0..100).filter(|_| limiter.try_acquire(peer, at)).count()
        };
        assert_eq!((1..=3).map(|peer| admitted(peer, start)).collect::<Vec<_>>(), [10, 10, 0]);
        assert_eq!(admitted(3, start + Duration::from_secs(1)), 10);
    }
}
