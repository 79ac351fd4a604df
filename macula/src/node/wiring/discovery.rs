//! Connects the join loop of `macula-discovery` to a node's layers, and leaves the mesh on request.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_discovery::{
    Anchor, AnchorStatus, CutOff, Joined, Joiner, Mesh, PeerSources, SavedFiles, Seed, SeedList, SeedOrigin,
    TargetStatus,
};
use macula_membership::{Event, EventError, EventReceiver, Member, MemberState, Membership, MembershipError};
use macula_proto::erase::{BoxFuture, boxed};
use macula_proto::{Capabilities, Clock, Contact, NetworkInfo, NodeId, Reachability, Timestamp, report};
use macula_pubsub::Scope;
use macula_stream::JoinView;
use macula_transport::{AddressBook, AnyTransport, PeerInfo, Target, Transport as _, TransportError};
use macula_trust::Ticket;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;

use super::enrolment_wait::EnrolmentWait;
use crate::error::JoinError;
use crate::node::core::Core;
use crate::node::readiness::Deadline;
use crate::node::wiring::{anchors, first_seeds, network, segments};

/// Time allowed for discovering nodes by multicast and joining through them.
const MULTICAST_JOIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time for which a node that has been discovered, but not joined, delays the founding of a group.
const NEARBY_JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Time within which the members of a mesh dial a seed that has restarted. A dial that gets no answer repeats its first
/// packet after up to 3 s, and a crash takes about as long to be noticed.
const REDIAL_TIME: Duration = Duration::from_secs(5);
/// Maximum time for which joining waits to learn the mesh's durable subscriptions.
const DURABLE_SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for which joining then waits until messages go straight to those subscriptions.
const REPLAY_TIMEOUT: Duration = Duration::from_millis(300);
/// Interval at which a new node checks whether further seeds have answered.
const ASSESSMENT_INTERVAL: Duration = Duration::from_secs(1);

/// Time to wait for a peer to acknowledge that this node is leaving.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A stage of a node's join.
#[derive(Clone, Copy)]
pub(crate) enum Milestone {
    /// The node has joined, or an attempt has failed.
    Attempted,
    /// See [`Discovery::site_found`].
    SiteFound,
    /// See [`Discovery::arrived`].
    Joined,
}

/// The part of coordination and shared state in leaving the mesh and returning to it.
pub(crate) trait GroupDeparture: Send + Sync {
    fn leave_mesh(&self) -> BoxFuture<'_, ()>;

    fn return_to_mesh(&self);

    /// Stops sending state updates to a peer, after this node has left the mesh.
    fn peer_lost(&self, id: &NodeId);
}

/// Joins and leaves the mesh on behalf of a node. Dereferences to the node's [`PeerSources`].
pub(crate) struct Discovery {
    joiner: Joiner<Layers>,
    started: Instant,
    enrolment_wait: Mutex<Option<EnrolmentWait>>,
}

impl Discovery {
    pub(crate) fn new(
        core: Core,
        groups: Box<dyn GroupDeparture>,
        clock: Arc<dyn Clock>,
        mut seeds: SeedList,
        files: Option<SavedFiles>,
        rng_seed: u64,
    ) -> Self {
        let saved = files.as_ref().filter(|_| seeds.is_empty()).and_then(|it| first_seeds::load(&it.peers));
        for line in saved.unwrap_or_default().lines() {
            // An issuer at another site may have the same private address as this node.
            let is_own =
                line.parse::<SocketAddr>().is_ok_and(|it| core.transport.local().addrs.contains(&it));
            if let Some(seed) = line.parse::<Seed>().ok().filter(|_| !is_own) {
                // Seeds beyond the list's capacity can be skipped.
                let _ = seeds.add(seed, SeedOrigin::LastRun);
            }
        }
        let sources = PeerSources { seeds: Arc::new(Mutex::new(seeds)), ..PeerSources::default() };
        core.pubsub.set_joining(true);
        let events = core.events.clone();
        let joiner = Joiner::new(
            Layers { core, groups, synced: Mutex::default() },
            sources,
            files,
            clock,
            events,
            rng_seed,
        );
        Self { joiner, started: Instant::now(), enrolment_wait: Mutex::default() }
    }

    pub(crate) fn mute(&self) {
        self.joiner.mute();
    }

    /// Returns the reason why a node that enrols in the background has yet to join its mesh.
    pub(crate) fn enrolment_wait(&self) -> Option<EnrolmentWait> {
        self.enrolment_wait.lock().clone()
    }

    /// Records that reason, and returns whether it has changed.
    pub(crate) fn wait_for_enrolment(&self, wait: EnrolmentWait) -> bool {
        self.enrolment_wait.lock().replace(wait.clone()) != Some(wait)
    }

    pub(crate) fn core(&self) -> &Core {
        &self.joiner.mesh().core
    }

    /// Tells a new node's outbox about its seeds and the other members, until that has the mesh's subscriptions. Never returns.
    async fn assess_sources(&self) {
        let core = self.core();
        loop {
            let sources = core.durable.sources(None).await;
            if let Some(scope) = &core.scope {
                // The outbox copies its messages only for the nodes that are members by now.
                scope.review_claimants(core).await;
            }
            let mut events = core.membership.subscribe();
            let view = self.join_view();
            if boxed(self.learn_hidden(&view.servers)).await {
                core.durable.assess_sources(&sources, view);
            }
            tokio::select! {
                _ = core.durable.sources(Some(&sources)) => {}
                Ok(_) = events.recv() => {}
                () = sleep_until(Instant::now() + ASSESSMENT_INTERVAL) => {}
            }
        }
    }

    /// Lets a new node that declines its segment learn what `servers` hid before they had its member entry. Returns `false` if
    /// that has to be repeated.
    async fn learn_hidden(&self, servers: &[NodeId]) -> bool {
        let core = self.core();
        if core.peer_view.trust_store.declines_segment() {
            for server in servers.iter().filter(|id| core.transport.is_connected(id)) {
                if !segments::learn_from(&core.gossip, &core.durable, *server).await {
                    return false;
                }
            }
        }
        true
    }

    fn join_view(&self) -> JoinView {
        let core = self.core();
        let me = core.transport.local().id;
        let is_server = |member: &Member| {
            member.network().is_some_and(|it| it.reachability == Reachability::Public && it.site.is_none())
        };
        let mut view = JoinView::default();
        view.seeds = self.joiner.seed_nodes();
        view.has_silent_seed = self.joiner.has_silent_seed();
        for member in core.membership.members().iter() {
            if is_server(member) {
                view.servers.push(member.id());
            }
            view.sites.extend(super::scope::ScopeTag::of(member).map(|_| member.id()));
            if core.scope.as_ref().is_some_and(|scope| scope.is_claimed_by(member)) {
                view.inside.push(member.id());
            } else {
                view.outside.push(member.id());
            }
        }
        view.hubs = core.peer_view.trust_store.key_holders();
        view.hubs.extend(core.membership.gone_members().iter().filter(|it| is_server(it)).map(Member::id));
        // A server whose seed was never installed would otherwise keep all its sites waiting.
        let has_seeds = view.has_silent_seed || !view.seeds.is_empty();
        let is_server = view.servers.contains(&me) || view.seeds.contains(&me) || !has_seeds;
        view.may_found = is_server && core.scope.is_none();
        view
    }

    /// Runs the join loop until `stop` is cancelled.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let report_arrival = async {
            self.arrived().await;
            self.core().pubsub.set_joining(false);
            if !self.has_left() {
                self.core().durable.set_joined();
            }
        };
        let report = async { tokio::join!(report_arrival, self.assess_sources()) };
        tokio::select! {
            () = self.joiner.clone().run(stop) => {}
            _ = report => {}
        }
    }

    /// Makes one attempt to join through the seed `addr`.
    pub(crate) async fn join(&self, addr: &str) -> Result<Joined, JoinError> {
        let seed = addr.parse::<Seed>().map_err(|error| JoinError::Address {
            addr: Ticket::redact(addr).into(),
            cause: error.to_string(),
        })?;
        self.joiner.join(&seed, addr).await
    }

    pub(crate) async fn join_peer(&self, id: NodeId) {
        self.joiner.join_peer(id).await;
    }

    pub(crate) fn saved_public_addrs(&self) -> Vec<SocketAddr> {
        self.joiner.saved_public_addrs()
    }

    pub(crate) async fn discovered_addrs(&self) -> Vec<SocketAddr> {
        self.joiner.discovered_addrs().await
    }

    pub(crate) fn cut_off(&self) -> Option<CutOff> {
        self.joiner.cut_off()
    }

    pub(crate) fn targets(&self) -> Vec<TargetStatus> {
        let mut targets = self.joiner.targets();
        // The node's own transport refuses these attempts until it has enrolled.
        if self.enrolment_wait.lock().is_some() {
            targets.iter_mut().for_each(|target| target.last = None);
        }
        targets
    }

    /// Replaces the configured seeds, keeping those that were added at run time.
    pub(crate) fn set_configured_seeds(&self, seeds: &[Seed]) {
        self.seeds.lock().replace(SeedOrigin::Config, seeds);
        self.changed.notify_one();
    }

    /// Waits until the node has joined or has no target to join through. Until then, its view of the mesh is
    /// incomplete.
    pub(crate) async fn arrived(&self) {
        self.joiner.settled().await;
    }

    /// Stops joining for good, and releases the callers that wait for [`arrived`](Self::arrived).
    pub(crate) fn close(&self) {
        self.joiner.leave();
    }

    /// Waits for a milestone of the join, and returns whether the node has reached it by the deadline.
    pub(crate) async fn reaches(&self, milestone: Milestone, deadline: Deadline) -> bool {
        let reached = async {
            match milestone {
                Milestone::Attempted => self.joiner.settled_or_failed().await,
                Milestone::SiteFound => self.site_found().await,
                Milestone::Joined => self.arrived().await,
            }
        };
        self.has_arrived() || tokio::time::timeout(self.time_until(deadline), boxed(reached)).await.is_ok()
    }

    pub(crate) fn time_until(&self, deadline: Deadline) -> Duration {
        match deadline {
            Deadline::After(time) => time,
            Deadline::Uptime(uptime) => uptime.saturating_sub(self.started.elapsed()),
        }
    }

    /// Like [`arrived`](Self::arrived), but a node with a scope waits only for the other members that it knows.
    pub(crate) async fn site_found(&self) {
        let Some(scope) = &self.core().scope else { return self.arrived().await };
        let members = async {
            // A prompt join tells it of new members and subscriptions.
            sleep_until(self.started + Scope::UPLINK_WAIT_MAX).await;
            scope.members_found().await;
        };
        tokio::select! {
            biased;
            () = self.arrived() => {}
            () = members => {}
        }
    }

    /// Waits briefly for a join through multicast discovery, if its first replies are still pending.
    #[cfg_attr(not(feature = "coordination"), expect(dead_code, reason = "only coordination uses it"))]
    pub(crate) async fn wait_for_multicast(&self) {
        if self.nearby.is_awaited() {
            self.reaches(Milestone::Joined, Deadline::After(MULTICAST_JOIN_TIMEOUT)).await;
        }
    }

    /// Waits until multicast has had time to find any mesh, and this node has joined those that it has found.
    #[cfg_attr(not(feature = "coordination"), expect(dead_code, reason = "only coordination uses it"))]
    pub(crate) async fn wait_for_nearby_meshes(&self) {
        sleep_until(self.started + MULTICAST_JOIN_TIMEOUT).await;
        while !self.nearby.addrs().is_empty() && self.started.elapsed() < NEARBY_JOIN_TIMEOUT {
            sleep_until(Instant::now() + ASSESSMENT_INTERVAL).await;
        }
    }

    /// Waits until a member has dialled this node, or those of an earlier run would have done so. Also waits until the
    /// leases of that run have expired, which last for `lease_time`.
    #[cfg_attr(not(feature = "coordination"), expect(dead_code, reason = "only coordination uses it"))]
    pub(crate) async fn wait_for_former_mesh(&self, lease_time: Duration) {
        let mut events = self.core().membership.subscribe();
        let dialled = async {
            sleep_until(self.started + lease_time).await;
            while self.is_alone() && !matches!(events.recv().await, Err(EventError::Closed)) {}
        };
        let _ = timeout_at(self.started + REDIAL_TIME, boxed(dialled)).await;
    }

    pub(crate) fn has_arrived(&self) -> bool {
        self.joiner.is_settled()
    }

    /// Returns the error of the last failed attempt, if none has succeeded since.
    pub(crate) fn failure(&self) -> Option<JoinError> {
        self.enrolment_wait()
            .map(|wait| JoinError::Unenrolled(wait.message))
            .or_else(|| self.joiner.failure())
    }

    pub(crate) fn is_alone(&self) -> bool {
        self.joiner.is_alone()
    }

    pub(crate) fn has_left(&self) -> bool {
        self.joiner.has_left()
    }

    /// Leaves the coordination groups and the mesh, and drops the state held for the other members.
    pub(crate) async fn leave(&self) {
        let Layers { core, groups, .. } = self.joiner.mesh();
        report!(core.events, Info, "mesh_left", "leaving the mesh, as an operator or the program asked");
        self.joiner.begin_leave();
        self.joiner.forget_anchors();
        // Groups go first, because peers ignore a node once it has announced its departure.
        groups.leave_mesh().await;
        let members = core.membership.members();
        if let Some(swim) = core.membership.as_swim() {
            swim.leave_for_good();
        }
        self.announce_leave().await;
        for member in members.iter() {
            core.directory.on_member(&Event::Left(member.clone()));
            groups.peer_lost(&member.id());
        }
    }

    /// Cancels all join attempts and announces the node's departure to the other members.
    pub(crate) async fn announce_leave(&self) {
        self.joiner.leave();
        if let Err(MembershipError::GoodbyeUnheard(timeout)) =
            self.core().membership.leave(LEAVE_TIMEOUT).await
        {
            tracing::debug!(patience = ?timeout, "no peer acknowledged the leave announcement");
        }
    }
}

impl Deref for Discovery {
    type Target = PeerSources;

    fn deref(&self) -> &PeerSources {
        &self.joiner.sources
    }
}

impl DerefMut for Discovery {
    fn deref_mut(&mut self) -> &mut PeerSources {
        &mut self.joiner.sources
    }
}

/// Adapts a node's layers to [`Mesh`].
struct Layers {
    core: Core,
    groups: Box<dyn GroupDeparture>,
    /// The members through which this node has joined, each with the time since which it had been alive.
    synced: Mutex<BTreeMap<NodeId, Timestamp>>,
}

impl Layers {
    /// Returns whether this node is private, has joined through `peer`, and has not lost it since. Joining again
    /// would then only cost traffic.
    fn is_still_joined_through(&self, peer: NodeId) -> bool {
        let mut synced = self.synced.lock();
        synced.retain(|id, since| self.alive_since(*id) == Some(*since));
        synced.contains_key(&peer) && self.core.membership.local().network().is_some_and(|it| it.is_private())
    }

    fn alive_since(&self, id: NodeId) -> Option<Timestamp> {
        let members = self.core.membership.members();
        members.iter().find(|member| member.id() == id).map(|member| member.since)
    }
}

impl Mesh for Layers {
    type Transport = AnyTransport;
    type Subscription = EventReceiver;

    fn transport(&self) -> &AnyTransport {
        &self.core.transport
    }

    fn address_book(&self) -> &AddressBook {
        &self.core.book
    }

    fn peer_count(&self) -> usize {
        self.core.membership.members_len() - 1
    }

    fn peers(&self) -> Vec<Contact> {
        let local = self.core.transport.local().id;
        let members = self.core.membership.members();
        let own = self.core.membership.local().network();
        let peers = members.iter().filter(|member| member.state.is_present() && member.contact.id != local);
        let peers = peers.filter(|member| {
            !needs_relay(own.as_ref(), member.network().as_ref())
                || self.core.transport.is_connected(&member.id())
        });
        peers.map(|member| Contact::clone(&member.contact)).collect()
    }

    fn is_suspect(&self, id: NodeId) -> bool {
        let members = self.core.membership.members();
        members.iter().any(|member| member.id() == id && member.state == MemberState::Suspect)
    }

    async fn find_successor(&self, id: NodeId, addrs: &[SocketAddr]) -> Option<(NodeId, SocketAddr)> {
        match self.core.transport.as_quic()?.probe(id, addrs).await {
            Err(TransportError::WrongPeer { found, addr, .. }) => Some((found, addr)),
            _ => None,
        }
    }

    /// A node that restarts with an expired certificate can only connect to holders of the authority's key.
    fn essential_peers(&self) -> Vec<NodeId> {
        self.core.peer_view.trust_store.key_holders().into_iter().collect()
    }

    fn is_closed(&self) -> bool {
        self.core.peer_view.trust_store.is_closed()
    }

    fn missing_servers(&self) -> Vec<NodeId> {
        if self.is_closed() { anchors::missing_key_holders(&self.core) } else { Vec::new() }
    }

    fn public_peers(&self) -> Vec<Contact> {
        let local = self.core.transport.local().id;
        let members = self.core.membership.members();
        let public = members.iter().filter(|member| {
            let is_public = member.network().is_some_and(|info| info.reachability == Reachability::Public);
            is_public && member.state.is_present() && member.contact.id != local
        });
        public.map(|member| Contact::clone(&member.contact)).collect()
    }

    fn anchors(&self) -> Vec<Anchor> {
        anchors::live(&self.core)
    }

    fn anchor_status(&self, id: NodeId) -> AnchorStatus {
        anchors::status(&self.core, id)
    }

    fn needs_hub(&self) -> bool {
        anchors::needs_hub(&self.core)
    }

    fn on_uplink(&self, lost_hubs: &[Anchor]) {
        if let Some(quic) = self.core.transport.as_quic() {
            let ids = lost_hubs.iter().map(|hub| hub.contact.id).collect();
            quic.set_lost_hubs(ids, lost_hubs.iter().any(|hub| hub.is_tunnelled));
        }
        if lost_hubs.is_empty() {
            // Subscribers that were looked up during the outage include only this site's.
            self.core.pubsub.mesh_joined();
        }
    }

    fn subscribe(&self) -> EventReceiver {
        self.core.membership.subscribe()
    }

    async fn next_change(events: &mut EventReceiver) {
        // A lag error also signals a change, and the members are read from a snapshot anyway.
        let _ = events.recv().await;
    }

    async fn sync(&self, peer: NodeId) -> Result<(), String> {
        if self.is_still_joined_through(peer) {
            return Ok(());
        }
        let was_alone = self.peer_count() == 0;
        let has_table = |it: &PeerInfo| it.id == peer && it.capabilities.contains(Capabilities::DURABLE);
        let joining =
            self.core.transport.peers().iter().any(has_table).then(|| self.core.durable.begin_join());
        if was_alone {
            network::wait_for_first_test(&self.core, peer).await;
        }
        self.core.membership.join(vec![Target::Id(peer)]).await.map_err(|error| error.to_string())?;
        self.core.directory.bootstrap(peer).await.map_err(|error| error.to_string())?;
        // Otherwise a message that is published right after joining could miss durable subscriptions.
        self.core.durable.caught_up(DURABLE_SYNC_TIMEOUT).await;
        if let Some(scope) = &self.core.scope {
            scope.caught_up(&self.core).await;
        }
        drop(joining);
        self.core.durable.set_joined();
        if self.core.durable.is_learning() {
            let _ = tokio::time::timeout(REPLAY_TIMEOUT, boxed(self.core.durable.learnt())).await;
        }
        if was_alone {
            self.core.pubsub.mesh_joined();
        }
        self.synced.lock().extend(self.alive_since(peer).map(|since| (peer, since)));
        Ok(())
    }

    fn on_joined(&self) {
        self.core.durable.set_joined();
        self.groups.return_to_mesh();
    }

    async fn export_table(&self) -> Option<Bytes> {
        self.core.directory.as_kademlia()?.export_table().await.ok()
    }

    fn import_table(&self, table: Bytes) -> usize {
        self.core.directory.as_kademlia().map_or(0, |kademlia| kademlia.import_table(table))
    }
}

/// Returns whether two members are private and in different sites. Neither can then join through the other, and a dial
/// after a restart would only connect the two sites once the relay is back.
fn needs_relay(own: Option<&NetworkInfo>, other: Option<&NetworkInfo>) -> bool {
    own.zip(other)
        .is_some_and(|(own, other)| own.is_private() && other.is_private() && own.site != other.site)
}

#[cfg(test)]
#[path = "discovery_test.rs"]
mod tests;
