//! Replicates sessions to other gateways, so that clients can resume there when this one fails.
//!
//! ```text
//!   owner: the gateway that the client uses, or used last
//!     │ notes: subscriptions and completed messages
//!     ▼
//!   0–2 replicas, which also subscribe ──► one becomes the owner when the owner fails or the client connects to it
//! ```
//!
//! A publisher that waits for an acknowledgement also waits until each replica has the message on disk.

mod answer;
mod contacts;
mod departure;
mod discovery;
mod find;
mod foreign;
#[cfg(feature = "testing")]
mod fuzzing;

mod note;
mod peer;
mod ranking;
mod reconcile;
mod registry;
mod returning;
mod roster;
mod snapshot;
mod stored_lapses;
mod trust;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::join_all;
use macula::pubsub::MissHandler;
use macula::{Name, Node, NodeId};
use macula_gateway_clients::resent::ResendableMessages;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

pub(crate) use note::{NamedClaim, Note, WireName};
pub(crate) use snapshot::{Numbered, Part, Snapshot, Summary};

use macula_gateway_clients::clock;

use self::contacts::Contacts;
use self::foreign::ForeignMembers;
use self::peer::{EncodedNote, PEER_TIMEOUT, Peer};
use self::ranking::{REPLICAS, Ranking};
use self::registry::Registries;
use self::stored_lapses::StoredLapses;
use crate::delivery::SessionName;
use crate::protocol::{Epoch, EpochClock};
use crate::router::Router;

/// Timeout for a gateway whose answer is required, unless it is declared dead first.
const REQUIRED_PEER_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a new connection waits for other gateways to close the client's previous connection.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a will waits for the disk, so that a stalled disk does not withhold it.
const SAVE_TIMEOUT: Duration = Duration::from_millis(500);

/// Handle for replicating sessions to and from the other gateways. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Replication(Arc<Inner>);

struct Inner {
    node: Node,
    /// All other gateways, starting with this one's replicas.
    gateways: watch::Sender<Vec<NodeId>>,
    /// The members that have been seen to run a gateway, including dead ones.
    seen: Mutex<BTreeSet<NodeId>>,
    ranking: Mutex<Ranking>,
    contacts: Mutex<Contacts>,
    foreign: Mutex<ForeignMembers>,
    registries: Registries,
    /// The gateways that replicate this one's sessions.
    peers: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
    has_peers: AtomicBool,
    /// The remaining gateways, which are only notified of clean starts and outdated claims.
    rest: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
    /// Signalled once clients can connect.
    is_wanted: Notify,
    /// Signalled by a request from a node that is not in `gateways`, or when a report is due.
    has_newcomer: Notify,
    /// The senders of those requests since the last review.
    unknown_callers: Mutex<BTreeSet<NodeId>>,
    /// Whether the first lookup of the other gateways has finished.
    has_discovered: watch::Sender<bool>,
    /// Whether a live gateway runs an older release.
    has_older: Arc<AtomicBool>,
    resendable: Arc<Mutex<ResendableMessages>>,
    /// Whether a live gateway runs a release [without series](crate::legacy).
    needs_legacy_ranges: AtomicBool,
    started: Instant,
    epochs: Mutex<EpochClock>,
    lapses: Arc<StoredLapses>,
    /// Records missed messages in `lapses`.
    on_miss: MissHandler,
}

impl Replication {
    /// Restores the events that have yet to be reported to other gateways. Blocks on disk I/O.
    pub(crate) fn new(node: Node, router: &Router) -> Self {
        let started = Instant::now();
        let lapses = Arc::new(StoredLapses::open(node.operator().data_dir()));
        let [misses, doubts] = [lapses.clone(), lapses.clone()];
        Self(Arc::new(Inner {
            has_older: router.has_older.clone(),
            resendable: router.resendable.clone(),
            needs_legacy_ranges: AtomicBool::new(false),
            started,
            epochs: Mutex::new(EpochClock::new(&node.node_id())),
            lapses,
            on_miss: MissHandler::with_doubts(
                move |topic, node| misses.with(|lapses| lapses.missed(topic, node, started.elapsed())),
                move |node| doubts.with(|lapses| lapses.doubted(&node, started.elapsed())),
            ),
            node,
            gateways: watch::Sender::default(),
            seen: Mutex::default(),
            ranking: Mutex::default(),
            contacts: Mutex::default(),
            foreign: Mutex::default(),
            registries: Registries::default(),
            peers: Mutex::default(),
            has_peers: AtomicBool::new(false),
            rest: Mutex::default(),
            is_wanted: Notify::new(),
            has_newcomer: Notify::new(),
            unknown_callers: Mutex::default(),
            has_discovered: watch::Sender::new(false),
        }))
    }

    pub(super) fn node(&self) -> &Node {
        &self.0.node
    }

    pub(super) fn needs_legacy_ranges(&self) -> bool {
        self.0.needs_legacy_ranges.load(Relaxed)
    }

    pub(super) fn uptime(&self) -> Duration {
        self.0.started.elapsed()
    }

    /// Returns whether a live gateway runs an older release.
    pub(crate) fn has_older(&self) -> bool {
        self.0.has_older.load(Relaxed)
    }

    /// Returns the epoch for a new connection, given the stamp of the client's previous one.
    pub(crate) fn next_epoch(&self, previous: u64) -> Epoch {
        self.0.epochs.lock().next(clock::unix(), previous)
    }

    pub(crate) fn observe_epoch(&self, epoch: Epoch) {
        self.0.epochs.lock().observe(clock::unix(), epoch);
    }

    /// Records a QoS 1 or 2 message, and returns a handler for missed deliveries. Returns `None` if the
    /// publish must wait for all subscribers, because sessions on older gateways only receive live messages.
    pub(crate) fn publishing(&self, topic: &Name) -> Option<MissHandler> {
        self.0.lapses.with(|lapses| lapses.published(topic, self.uptime()));
        self.miss_handler()
    }

    /// Like [`publishing`](Self::publishing), for a message that need not be recorded.
    pub(crate) fn miss_handler(&self) -> Option<MissHandler> {
        (!self.has_older()).then(|| self.0.on_miss.clone())
    }

    /// Enters a new session in the registries, unless the search for it has just done so.
    pub(crate) fn session_added(&self, name: &SessionName) {
        self.0.registries.add(name);
    }

    /// Returns whether `gateway` is at another private site, and only hears of the sessions that it holds.
    fn is_distant(&self, gateway: &NodeId) -> bool {
        self.0.contacts.lock().is_distant(gateway)
    }

    /// Returns whether `gateway` is at another private site, and has had nothing to do with this one lately.
    pub(super) fn is_unrelated(&self, gateway: &NodeId) -> bool {
        if self.is_foreign(gateway) {
            return !self.0.foreign.lock().is_near(gateway);
        }
        self.0.contacts.lock().unrelated().contains(gateway)
    }

    /// Returns whether a scope's boundary separates `member` from this gateway.
    pub(super) fn is_foreign(&self, member: &NodeId) -> bool {
        let is_outside = self.0.node.operator().scope().is_some_and(|scope| !scope.has_member(member));
        is_outside || self.0.foreign.lock().contains(member)
    }

    /// Returns whether this gateway enters its sessions in the registry of `gateway`.
    pub(super) fn is_registered_with(&self, gateway: &NodeId) -> bool {
        self.0.registries.contains(gateway)
    }

    fn relate(&self, gateway: NodeId) {
        if self.0.contacts.lock().relate(gateway) {
            self.0.has_newcomer.notify_one();
        }
    }

    pub(crate) fn will_published(&self, name: &SessionName) {
        self.0.registries.keep(name);
        self.0.lapses.with(|lapses| lapses.will_published(name.digest(), self.uptime()));
    }

    /// See [`Lapses::connected_late`](crate::protocol::Lapses::connected_late).
    pub(crate) fn connected_late(&self, begun: Duration) {
        self.0.lapses.with(|lapses| lapses.connected_late(begun));
    }

    /// Reports a will to all gateways, which disconnect its client so that it announces itself again.
    pub(crate) fn will_was_late(&self, name: &SessionName) {
        self.0.lapses.with(|lapses| lapses.will_was_late(name.digest(), self.uptime()));
        self.0.has_newcomer.notify_one();
    }

    /// Waits briefly until the events that other gateways may have missed are on disk.
    pub(crate) async fn save_lapses(&self) {
        let _ = timeout(SAVE_TIMEOUT, self.0.lapses.save()).await;
    }

    /// Starts replication, because clients can now connect.
    pub(crate) fn begin(&self) {
        self.0.is_wanted.notify_one();
    }

    /// Returns this gateway's rank for the sessions of `owner`. The first [`REPLICAS`] gateways replicate them,
    /// and the very first takes them over when `owner` is gone.
    fn rank(&self, owner: &NodeId) -> usize {
        self.0.ranking.lock().rank(owner, &self.0.node.node_id())
    }

    pub(crate) fn is_replica_for(&self, owner: &NodeId) -> bool {
        self.rank(owner) < REPLICAS
    }

    /// Sends a note to the replicas. Calls `note` only if there are any.
    pub(crate) fn notify(&self, note: impl FnOnce() -> Note) {
        if self.0.has_peers.load(Relaxed) {
            let note = Arc::new(EncodedNote::from(note()));
            let peers = self.0.peers.lock();
            note.unacked.store(peers.values().filter(|peer| peer.is_responding()).count().max(1), Relaxed);
            peers.values().for_each(|peer| peer.notify(note.clone()));
        }
    }

    pub(crate) fn notify_one(&self, gateway: &NodeId, note: Note) {
        let replica = self.0.peers.lock().get(gateway).cloned();
        if let Some(peer) = replica.or_else(|| self.0.rest.lock().get(gateway).cloned()) {
            peer.notify(Arc::new(note.into()));
        }
    }

    fn all_peers(&self) -> BTreeMap<NodeId, Arc<Peer>> {
        let mut peers = self.0.peers.lock().clone();
        peers.extend(self.0.rest.lock().clone());
        peers
    }

    /// Returns whether `failed` is a replica, and no replica has answered its latest request.
    fn has_only_failing_replicas(&self, failed: &NodeId) -> bool {
        let peers = self.0.peers.lock();
        peers.contains_key(failed) && !peers.values().any(|peer| peer.is_responding())
    }

    /// Returns whether another gateway is out of reach, and may have served this one's clients.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.0.lapses.with(|lapses| lapses.has_absent())
            || self.0.peers.lock().values().any(|peer| !peer.is_responding())
    }

    pub(crate) fn resendable(&self) -> &Mutex<ResendableMessages> {
        &self.0.resendable
    }

    pub(crate) fn has_replicas(&self) -> bool {
        self.0.has_peers.load(Relaxed)
    }

    /// Returns the number of other gateways.
    #[cfg(feature = "testing")]
    pub(crate) fn others(&self) -> usize {
        self.0.gateways.borrow().len()
    }

    /// Waits until each replica has acknowledged all notes so far, has left, or has timed out. Returns `false` in the last case.
    ///
    /// `is_needed` selects the longer timeout, for when an outdated replica would mishandle the client's next action.
    pub(crate) async fn flush(&self, is_needed: bool) -> bool {
        let time_limit = if is_needed { REQUIRED_PEER_TIMEOUT } else { PEER_TIMEOUT };
        if !self.has_replicas() {
            return true;
        }
        let peers: Vec<Arc<Peer>> = self.0.peers.lock().values().cloned().collect();
        !join_all(peers.iter().map(|peer| peer.flush(time_limit))).await.contains(&false)
    }

    /// Waits briefly for all other gateways to acknowledge pending notes, including those of a clean start that is
    /// [`ending`](Self::end_elsewhere) earlier sessions.
    pub(crate) async fn flush_all(&self, ending: Option<&CancellationToken>) {
        let ending = ending.filter(|ending| !ending.is_cancelled());
        let unresponsive = self.flush_peers().await;
        if let Some(ending) = ending
            && !unresponsive.iter().any(|id| self.is_registered_with(id))
        {
            let _ = timeout(TAKEOVER_TIMEOUT, ending.cancelled()).await;
            self.flush_peers().await;
        }
    }

    /// Returns the gateways that have not acknowledged their notes in time. They are sent a report later.
    async fn flush_peers(&self) -> Vec<NodeId> {
        let peers = self.all_peers();
        let known = join_all(peers.values().map(|peer| peer.flush(TAKEOVER_TIMEOUT))).await;
        let unresponsive: Vec<NodeId> =
            peers.into_keys().zip(known).filter(|(_, is_known)| !is_known).map(|(id, _)| id).collect();
        for id in &unresponsive {
            self.0.lapses.with(|lapses| lapses.unanswered(id, self.uptime()));
        }
        unresponsive
    }
}
