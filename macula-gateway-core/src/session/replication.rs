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

mod contacts;
mod departure;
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

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use macula::gateway::SESSIONS_PROCEDURE;
use macula::membership::MemberState;
use macula::network::{MemberNetwork, Reachability};
use macula::pubsub::MissHandler;
use macula::rpc::RegisterOptions;
use macula::{Call, HandlerError, Name, Node, NodeId, Reply};
use macula_proto::Capabilities;
use macula_proto::erase::boxed;
use macula_proto::limits::{PAYLOAD_BYTES_MAX, is_long_name};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::task_tracker::TaskTrackerToken;

pub(crate) use note::{Note, Of};
pub(crate) use reconcile::NamedClaim;
pub(crate) use snapshot::{Numbered, Part, Snapshot, Summary};

use self::contacts::{Contacts, Survey};
use self::foreign::ForeignMembers;
use self::note::Request;
use self::peer::{EncodedNote, Peer};
use self::ranking::{Location, Ranking};
use self::registry::Registries;
use self::roster::{Members, Roster};
use self::stored_lapses::StoredLapses;
use self::trust::Gateway;
use crate::client_requests;
use crate::clock;
use crate::delivery::SessionName;
use crate::protocol::{Duty, Epoch, EpochClock};
use crate::session::Sessions;
use crate::store::SavedDelivery;

/// Maximum number of other gateways that replicate a gateway's sessions.
const REPLICAS: usize = 2;

/// Interval between reviews of the other gateways. Most of them need no [lookup](Roster).
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);

/// Interval between lookups while the directory does not answer.
const DISCOVERY_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before looking up a new gateway. It lets the directory catch up, and limits the lookups that peers can trigger
/// to ten per second.
const DISCOVERY_DELAY: Duration = Duration::from_millis(100);

/// Maximum number of unknown callers that are remembered between two reviews.
const UNKNOWN_CALLERS_MAX: usize = 1_024;

/// Time after which a gateway that has found no other node continues alone.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout for a gateway whose answer is optional.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for a gateway whose answer is required, unless it is declared dead first.
const REQUIRED_PEER_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a new connection waits for other gateways to close the client's previous connection.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a will waits for the disk, so that a stalled disk does not withhold it.
const SAVE_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum size of one chunk of a snapshot.
const PART_BYTES: usize = 256 * 1024;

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
    started: Instant,
    epochs: Mutex<EpochClock>,
    lapses: Arc<StoredLapses>,
    /// Records missed messages in `lapses`.
    on_miss: MissHandler,
}

impl Sessions {
    /// Records that `found` are gateways, and returns them in order with all that were recorded earlier. A
    /// gateway is remembered until it leaves, or the membership forgets it.
    pub(crate) fn remember_gateways(&self, found: &[NodeId]) -> Vec<NodeId> {
        let inner = &self.replication().0;
        let gone = inner.node.operator().gone_members();
        let dead = gone.iter().filter(|member| member.state == MemberState::Dead);
        let mut members: BTreeSet<NodeId> = dead.map(macula::Member::id).collect();
        members.extend(inner.node.members().iter().map(macula::Member::id));
        let mut seen = inner.seen.lock();
        seen.retain(|id| members.contains(id));
        seen.extend(found.iter().copied());
        seen.iter().copied().collect()
    }

    /// Updates the registries if they have led `caller` to a session that has ended.
    fn prune_if_unknown(&self, caller: NodeId, name: &SessionName) {
        if self.replication().is_distant(&caller) && self.known(name).is_none() {
            self.replication().0.registries.prune();
        }
    }
}

impl Replication {
    /// Restores the events that have yet to be reported to other gateways. Blocks on disk I/O.
    pub(crate) fn new(node: Node, has_older: Arc<AtomicBool>) -> Self {
        let started = Instant::now();
        let lapses = Arc::new(StoredLapses::open(node.operator().data_dir()));
        let recorder = lapses.clone();
        Self(Arc::new(Inner {
            has_older,
            started,
            epochs: Mutex::new(EpochClock::new(&node.node_id())),
            lapses,
            on_miss: MissHandler::new(move |topic, node| {
                recorder.with(|lapses| lapses.missed(topic, node, started.elapsed()));
            }),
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

    /// Serves and tracks the other gateways until the node stops. For `reclaiming`, see [`Sessions::query_owners`].
    pub(crate) async fn run(self, sessions: Sessions, mut reclaiming: Option<TaskTrackerToken>) {
        let node = &self.0.node;
        tokio::spawn(boxed(self.0.lapses.clone().run(node.closed())));
        tokio::select! {
            () = node.closed().cancelled_owned() => return,
            () = self.0.is_wanted.notified() => {}
            () = self.keep_registry_only(&sessions) => {}
        }
        let options =
            RegisterOptions { description: "gateways: sessions of clients".into(), ..Default::default() };
        let asked = (node.clone(), sessions.clone());
        let handler = move |call: Call| answer(asked.0.clone(), asked.1.clone(), call);
        let registered = match node.operator().scope() {
            Some(_) => node.operator().proxy().serve_unlisted(handler),
            None => node.register_in(node.realm(), SESSIONS_PROCEDURE, options, handler).await,
        };
        match &registered {
            Ok(_) => node.operator().proxy().advertise(),
            Err(error) => tracing::warn!(%error, "could not register the procedure for session takeover"),
        }
        if timeout_at(self.0.started + find::JOIN_TIMEOUT, node.arrived()).await.is_err() {
            // Local clients must not wait for the uplink.
            reclaiming = None;
        }
        let _ = timeout(ARRIVAL_TIMEOUT, node.arrived()).await;
        let closed = node.closed();
        let mut events = node.member_events();
        let begun = Instant::now();
        let mut roster = Roster::default();
        while !closed.is_cancelled() {
            let has_found = self.discover(&sessions, &mut roster).await;
            let may_begin = has_found || begun.elapsed() > ARRIVAL_TIMEOUT;
            if may_begin && !self.0.has_discovered.send_replace(true) {
                tokio::spawn(boxed(sessions.clone().query_owners(reclaiming.take())));
                tokio::spawn(boxed(
                    node.closed().run_until_cancelled_owned(sessions.clone().return_foreign()),
                ));
                self.announce_self();
            }
            self.reconcile(&sessions);
            tokio::select! {
                () = closed.cancelled() => {}
                () = sleep(if has_found { DISCOVERY_INTERVAL } else { DISCOVERY_RETRY_INTERVAL }) => {}
                _ = events.recv() => {}
                () = self.0.has_newcomer.notified() => sleep(DISCOVERY_DELAY).await,
            }
        }
    }

    /// Contacts the gateways whose sessions this one should replicate. If that fails, they discover it within
    /// [`DISCOVERY_INTERVAL`].
    fn announce_self(&self) {
        let gateways = self.0.gateways.borrow().clone();
        for id in gateways.into_iter().filter(|id| self.is_replica_for(id)) {
            let node = self.0.node.clone();
            tokio::spawn(boxed(async move { peer::notify(&node, id, &[]).await }));
        }
    }

    /// Updates the set of gateways. Returns `false` if the directory was needed and did not answer.
    async fn discover(&self, sessions: &Sessions, roster: &mut Roster) -> bool {
        let node = &self.0.node;
        let me = node.node_id();
        // A member without network information or a gateway tag is treated as an older release. Read both before
        // and after the member list, so that a member that joins or dies in between is still covered.
        let mut networks = node.operator().member_networks();
        let mut advertised = node.operator().proxy().advertised();
        let instances: BTreeMap<NodeId, u64> =
            node.members().iter().map(|member| (member.id(), member.instance)).collect();
        networks.extend(node.operator().member_networks());
        advertised.extend(node.operator().proxy().advertised());
        let foreign = ForeignMembers::of(node, &networks);
        let mut reported = instances.clone();
        reported.retain(|id, _| foreign.is_gateway(id));
        *self.0.foreign.lock() = foreign;
        if let Some(scope) = node.operator().scope() {
            // The gateways of a scope work together as on one LAN, whatever their uplinks.
            networks = scope.members().into_iter().map(|id| (id, MemberNetwork::default())).collect();
        }
        let survey = Survey::of(node, &networks, &advertised);
        self.0.contacts.lock().update(&survey);
        let mut members = Members { instances: instances.clone(), advertised };
        members.instances.retain(|id, _| *id != me && !self.is_foreign(id));
        let is_lookup_due = roster.update(&members);
        let callers = std::mem::take(&mut *self.0.unknown_callers.lock());
        let is_unlisted = |id| members.instances.contains_key(id) && !roster.listed().contains_key(id);
        let mut has_found = true;
        // In a fleet, a caller's tag is awaited instead, since a lookup would return the gateways of all sites.
        let is_lookup_due = is_lookup_due || survey.remote.is_empty() && callers.iter().any(is_unlisted);
        if is_lookup_due && node.operator().scope().is_none() {
            match node.operator().providers(SESSIONS_PROCEDURE).await {
                Ok(providers) => roster.confirm(providers.iter().map(|it| it.contact.id), &members),
                Err(_) => has_found = false,
            }
        }
        let listed = roster.listed();
        sessions.remember_gateways(&listed.keys().copied().collect::<Vec<_>>());
        reported.extend(listed);
        // A node that is leaving loses its members, which must not count as an outage.
        if !node.operator().is_shutting_down() {
            self.0.lapses.with(|lapses| lapses.update(&reported, self.uptime()));
        }
        let live = listed.keys().copied().chain([me]);
        let mut chosen = {
            let mut ranking = self.0.ranking.lock();
            ranking.update(
                live.map(|id| (id, Location::new(networks.get(&id), members.advertised.contains_key(&id)))),
            );
            let has_older = node.operator().older_members().iter().any(|id| listed.contains_key(id));
            if self.0.has_older.swap(has_older, Relaxed) != has_older {
                sessions.inbox().update();
            }
            ranking.replicas_for(&me)
        };
        chosen.truncate(REPLICAS);
        // With older releases, a replica may be at another site.
        chosen.iter().for_each(|id| self.relate(*id));
        self.update_registries(sessions, &survey, &instances);
        let rest: Vec<NodeId> = listed.keys().copied().filter(|id| !chosen.contains(id)).collect();
        self.0.gateways.send_replace([&chosen[..], &rest].concat());
        self.choose(&chosen, &instances, sessions);
        self.follow(&mut self.0.rest.lock(), &rest, &instances, sessions);
        // If this gateway is private and has lost all public members, its own uplink has probably failed. In
        // that case, only take over sessions from gateways on the same uplink.
        let reachability = |id: &NodeId| networks.get(id).map(|network| network.reachability);
        let is_cut_off = reachability(&me) == Some(Reachability::Private)
            && !instances.keys().any(|id| reachability(id) == Some(Reachability::Public));
        let can_detect_failure =
            |owner: &NodeId| !is_cut_off || self.0.ranking.lock().are_neighbours(owner, &me);
        let duty = |owner: &NodeId| match Duty::of(instances.contains_key(owner), self.rank(owner), REPLICAS)
        {
            Duty::Succeed if !can_detect_failure(owner) => Duty::Replicate,
            duty => duty,
        };
        let has_new_contact = roster.has_new_contact(self.0.contacts.lock().unrelated());
        sessions.review_owners(duty, has_new_contact);
        sessions.end_retired(false);
        has_found
    }

    /// Makes `chosen` the replicas of this gateway's sessions.
    fn choose(&self, chosen: &[NodeId], instances: &BTreeMap<NodeId, u64>, sessions: &Sessions) {
        let mut peers = self.0.peers.lock();
        let (has_lost_some, new) = self.follow(&mut peers, chosen, instances, sessions);
        self.0.has_peers.store(!peers.is_empty(), Relaxed);
        drop(peers);
        if has_lost_some || !new.is_empty() {
            sessions.replicas_changed(|note| {
                let note = Arc::new(EncodedNote::from(note));
                new.iter().for_each(|peer| peer.notify(note.clone()));
            });
        }
    }

    /// Updates `peers` to the current instances of `chosen`. Returns whether any were removed, and those that were
    /// added.
    fn follow(
        &self,
        peers: &mut BTreeMap<NodeId, Arc<Peer>>,
        chosen: &[NodeId],
        instances: &BTreeMap<NodeId, u64>,
        sessions: &Sessions,
    ) -> (bool, Vec<Arc<Peer>>) {
        let before = peers.len();
        peers.retain(|id, peer| {
            let is_usable = chosen.contains(id) && peer.is_usable(instances.get(id).copied());
            if !is_usable {
                peer.give_up();
            }
            is_usable
        });
        let has_lost_some = peers.len() < before;
        let mut new = Vec::new();
        for id in chosen {
            if let (Entry::Vacant(place), Some(instance)) = (peers.entry(*id), instances.get(id)) {
                new.push(
                    place.insert(Peer::new(self.0.node.clone(), *id, *instance, sessions.clone())).clone(),
                );
            }
        }
        (has_lost_some, new)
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

    pub(crate) fn has_replicas(&self) -> bool {
        self.0.has_peers.load(Relaxed)
    }

    /// Returns the number of other gateways.
    #[cfg(feature = "testing")]
    pub(crate) fn others(&self) -> usize {
        self.0.gateways.borrow().len()
    }

    /// Waits until each replica has acknowledged all notes so far, has left, or has timed out.
    ///
    /// `is_needed` selects the longer timeout, for when an outdated replica would mishandle the client's next action.
    pub(crate) async fn flush(&self, is_needed: bool) {
        let time_limit = if is_needed { REQUIRED_PEER_TIMEOUT } else { PEER_TIMEOUT };
        if self.0.has_peers.load(Relaxed) {
            let peers: Vec<Arc<Peer>> = self.0.peers.lock().values().cloned().collect();
            join_all(peers.iter().map(|peer| peer.flush(time_limit))).await;
        }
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

/// Handles a request from another gateway.
async fn answer(node: Node, sessions: Sessions, call: Call) -> Result<Reply, HandlerError> {
    if let Some(request) = client_requests::decode(&call.payload) {
        return client_requests::answer(&node, &call, request).await;
    }
    let gateway = Gateway::new(node, call.caller);
    let request = Request::read(&call.payload).map_err(|error| HandlerError::new(error.to_string()))?;
    if sessions.replication().is_foreign(&call.caller) && !sessions.is_part_of_return(&gateway, &request) {
        let Request::Report(report) = request else {
            return Err(HandlerError::new("the gateway is in another scope"));
        };
        reconcile::on_foreign_report(&sessions, &gateway, report);
        return Ok(Reply::new("true"));
    }
    sessions.replication().relate(call.caller);
    let replication = &sessions.replication().0;
    if !replication.gateways.borrow().contains(&call.caller) {
        let mut callers = replication.unknown_callers.lock();
        if callers.len() < UNKNOWN_CALLERS_MAX {
            callers.insert(call.caller);
        }
        replication.has_newcomer.notify_one();
    }
    match request {
        Request::Notes(notes) => {
            let mut ended = Vec::new();
            for note in notes.into_iter().filter(|note| gateway.may_send(&sessions, note)) {
                if let Note::Ended { of, .. } = &note {
                    sessions.prune_if_unknown(call.caller, &of.name());
                    ended.push(of.name());
                }
                sessions.apply_note(call.caller, note);
            }
            sessions.wills_published(&ended).await;
        }
        Request::Report(report) => {
            let took_wills = sessions.replication().on_report(&sessions, &gateway, report);
            return Ok(Reply::new(took_wills.to_string()));
        }
        Request::Holding(names) => {
            let answer = sessions.replication().on_names(call.caller, &names);
            return Ok(Reply::new(serde_json::to_vec(&answer).unwrap_or_default()));
        }
        Request::Take { of } => {
            let name = of.name();
            sessions.prune_if_unknown(call.caller, &name);
            let is_allowed = gateway.may_take(&sessions, &name);
            let mut snapshot = is_allowed.then(|| sessions.hand_over(call.caller, &name)).flatten();
            sessions.wills_published(&[name]).await;
            if let Some(snapshot) = snapshot.as_mut().filter(|snapshot| !snapshot.record.is_copy) {
                let marks = replication.node.operator().proxy().outbox_marks(call.caller);
                snapshot.outbox_marks = marks.await.unwrap_or_default();
            }
            send(&replication.node, &call, snapshot).await?;
        }
        Request::Copy { of, is_summary } => {
            let part = if is_summary { Part::Summary } else { Part::Queue };
            send(&replication.node, &call, export(&sessions, &gateway, &of, part).await).await?;
        }
        Request::Spill { of, before } => {
            send(&replication.node, &call, export(&sessions, &gateway, &of, Part::Spill { before }).await)
                .await?;
        }
        Request::Departing(backlogs) => {
            let missing = |(of, messages): &(Of, u64)| match gateway.may_change(&sessions, &of.name()) {
                true => sessions.missing_from(call.caller, &of.name(), *messages),
                false => *messages,
            };
            let mut missing: Vec<u64> = backlogs.iter().map(missing).collect();
            if !sessions.is_stored().await {
                missing = backlogs.iter().map(|(_, messages)| *messages).collect();
            }
            return Ok(Reply::new(serde_json::to_vec(&missing).unwrap_or_default()));
        }
        Request::More { of, is_unknown } => {
            if gateway.may_change(&sessions, &of.name()) {
                sessions.on_offer(call.caller, &of.name(), is_unknown);
            }
        }
        Request::Unreleased { of, packets } => {
            if gateway.may_change(&sessions, &of.name()) {
                sessions.on_unreleased(&of.name(), packets);
            }
        }
        Request::Returning { of, is_replica } => {
            return Ok(Reply::new(sessions.take_back(&gateway, of.name(), is_replica).await.to_string()));
        }
        Request::Homes(of) => {
            let are_here: Vec<bool> =
                of.iter().map(|(of, stamp)| sessions.on_query(call.caller, &of.name(), *stamp)).collect();
            return Ok(Reply::new(serde_json::to_vec(&are_here).unwrap_or_default()));
        }
    }
    Ok(Reply::default())
}

/// Returns as much of a session's `part` as `gateway` may read.
async fn export(sessions: &Sessions, gateway: &Gateway, of: &Of, part: Part) -> Option<Snapshot> {
    let name = Some(of.name()).filter(|name| gateway.may_take(sessions, name))?;
    let mut snapshot = sessions.export(gateway.id, &name, part).await?;
    snapshot.queue.retain(|saved| gateway.may_read(&saved.delivery.message.topic));
    Some(snapshot)
}

async fn send(node: &Node, call: &Call, mut snapshot: Option<Snapshot>) -> Result<(), HandlerError> {
    if let Some(snapshot) = snapshot.as_mut().filter(|snapshot| snapshot.queue.iter().any(is_large))
        && is_outdated(node, call.caller)
    {
        // An older release discards the whole snapshot if it cannot read one message.
        let queued = snapshot.queue.len();
        snapshot.queue.retain(|saved| !is_large(saved));
        tracing::warn!(
            gateway = %call.caller.short(),
            messages = queued - snapshot.queue.len(),
            "a session misses messages on a gateway that does not support long topics or large payloads: upgrade it"
        );
    }
    let mut bytes = snapshot.map_or_else(Bytes::new, Snapshot::into_bytes);
    while !bytes.is_empty() {
        let part = bytes.split_to(PART_BYTES.min(bytes.len()));
        call.progress(part).await.map_err(|error| HandlerError::new(error.to_string()))?;
    }
    Ok(())
}

fn is_large(saved: &SavedDelivery) -> bool {
    let message = &saved.delivery.message;
    is_long_name(message.topic.as_str()) || message.payload.bytes.len() > PAYLOAD_BYTES_MAX
}

fn is_outdated(node: &Node, id: NodeId) -> bool {
    let peers = node.operator().peers();
    peers.iter().any(|peer| peer.id == id && !peer.capabilities.contains(Capabilities::LARGE_MESSAGES))
}
