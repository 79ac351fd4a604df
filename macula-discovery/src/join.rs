//! The join loop, which dials bootstrap targets to join a mesh and to rejoin it after losing contact.

mod anchors;
mod history;
mod mesh;
mod persistence;
pub(crate) mod plan;
mod uplink;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use macula_proto::erase::boxed;
use macula_proto::sort::CollectTree as _;
use macula_proto::{Clock, Contact, Events, NodeId, report};
use macula_transport::tasks::TaskSet;
use macula_transport::{Target, Transport as _, TransportError, is_global};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use self::anchors::Anchors;
use self::history::JoinHistory;
use crate::peer_sources::{JOIN_TIMEOUT, PeerSources};
use crate::{JoinError, SavedFiles, Seed, SeedOrigin, first_to_answer};

pub(crate) use self::anchors::ANCHORS_MAX;
pub use self::anchors::{Anchor, AnchorStatus, CutOff};
pub use self::history::{Attempt, TargetStatus};
pub use self::mesh::Mesh;
pub use self::plan::{BootstrapPlan, BootstrapTarget, MeshState, PlanConfig};

/// Interval between saves of the peers while the membership is unchanged.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// Delay between a membership change and the next save, which also limits the rate of writes.
const SAVE_DELAY: Duration = Duration::from_secs(1);

/// Maximum time between polls of the bootstrap plan, even if its next deadline is later.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// Interval between reviews of the anchors and the uplink.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for finding another node in place of a suspected one. It covers the third packet of a handshake.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_millis(3_500);

/// The result of a successful join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    /// The node that answered at the address.
    pub seed: NodeId,
    /// Number of live members after the join, including the local node.
    pub members: usize,
    /// Duration of the join.
    pub took: Duration,
}

/// Joins a mesh through seeds, saved peers and multicast, and rejoins it after a partition.
///
/// Run [`run`](Self::run) as a task. Clones are handles to the same joiner.
pub struct Joiner<M> {
    /// The sources of bootstrap targets. This field may only be replaced before the joiner is cloned or run.
    pub sources: PeerSources,
    shared: Arc<Shared<M>>,
}

macula_proto::opaque_debug!(Joiner<M>);

struct Shared<M> {
    mesh: M,
    clock: Arc<dyn Clock>,
    events: Events,
    files: Option<SavedFiles>,
    rng_seed: u64,
    history: Mutex<JoinHistory>,
    progress: watch::Sender<Progress>,
    /// Set when the node leaves, and cleared by an explicit join. No attempts start while it is set.
    has_left: AtomicBool,
    /// Cancelled when the node leaves, so that an attempt in progress cannot rejoin the mesh.
    cancel_attempts: Mutex<CancellationToken>,
    /// Number of peers reported by the last `mesh_joined` event. Used to log concurrent successful attempts
    /// only once.
    logged_peers: AtomicUsize,
    /// Whether a seed resolved to the local node.
    is_own_seed: AtomicBool,
    is_muted: AtomicBool,
    /// The seeds that have answered in this run, each with its node. That may be the local one.
    answered: Mutex<Vec<(Seed, NodeId)>>,
    /// Files whose last save failed.
    unsaved: Mutex<BTreeSet<PathBuf>>,
    /// The most recent non-empty list of live public members.
    public_peers: Mutex<Vec<Contact>>,
    anchors: Mutex<Anchors>,
}

/// Progress of the initial join.
#[derive(Debug, Default)]
struct Progress {
    /// Whether the initial join is over, because the node has found a peer, has left, or has no more targets
    /// to try.
    is_settled: bool,
    /// The last failed attempt, if none has succeeded since.
    failure: Option<(BootstrapTarget, JoinError)>,
}

/// The outcome of one scheduled attempt.
enum Outcome {
    Joined,
    Failed(JoinError),
    /// The node left the mesh during the attempt.
    Cancelled,
}

impl<M> Clone for Joiner<M> {
    fn clone(&self) -> Self {
        Self { sources: self.sources.clone(), shared: self.shared.clone() }
    }
}

impl<M: Mesh> Joiner<M> {
    /// Creates a joiner. If `files` is `None`, no peers are loaded or saved. `rng_seed` initializes the retry
    /// jitter.
    pub fn new(
        mesh: M,
        sources: PeerSources,
        files: Option<SavedFiles>,
        clock: Arc<dyn Clock>,
        events: Events,
        rng_seed: u64,
    ) -> Self {
        let shared = Shared {
            mesh,
            clock,
            events,
            files,
            rng_seed,
            history: Mutex::default(),
            progress: watch::Sender::default(),
            has_left: AtomicBool::new(false),
            cancel_attempts: Mutex::default(),
            logged_peers: AtomicUsize::new(0),
            is_muted: AtomicBool::new(false),
            is_own_seed: AtomicBool::new(false),
            answered: Mutex::default(),
            unsaved: Mutex::default(),
            public_peers: Mutex::default(),
            anchors: Mutex::default(),
        };
        Self { sources, shared: Arc::new(shared) }
    }

    /// Stops logging failed attempts, for a node that cannot connect before its next start.
    pub fn mute(&self) {
        self.shared.is_muted.store(true, Ordering::Relaxed);
    }

    /// Returns the mesh that this joiner acts on.
    pub fn mesh(&self) -> &M {
        &self.shared.mesh
    }

    /// Dials targets as scheduled by a [`BootstrapPlan`], and saves peers and the routing table, until `stop`
    /// is cancelled.
    pub async fn run(self, stop: CancellationToken) {
        let mut plan = BootstrapPlan::new(PlanConfig::default(), self.shared.rng_seed);
        self.load_saved(&mut plan);
        let mut changes = self.mesh().subscribe();
        let mut save_at = tokio::time::Instant::now() + SAVE_DELAY;
        let mut attempts: TaskSet<(BootstrapTarget, Outcome)> = TaskSet::default();
        let mut due = Vec::new();
        let mut planned = BTreeSet::new();
        let mut review_at = tokio::time::Instant::now();
        let mut are_anchors_stale = true;
        loop {
            if tokio::time::Instant::now() >= review_at {
                review_at = tokio::time::Instant::now() + REVIEW_INTERVAL;
                if are_anchors_stale {
                    plan.on_missing_servers(self.shared.clock.now(), &self.missing_servers());
                    plan.on_lost_seeds(self.shared.clock.now(), &self.lost_seeds());
                }
                if self.review_uplink(std::mem::take(&mut are_anchors_stale)) {
                    save_at = save_at.min(review_at);
                }
            }
            let now = self.shared.clock.now();
            self.update_targets(&mut plan, &mut planned);
            plan.on_members(now, self.mesh().peer_count());
            if self.is_alone() {
                self.shared.history.lock().clear_join();
            }
            if !self.has_left() {
                plan.poll(now, &mut due);
            }
            for target in due.drain(..) {
                let joiner = self.clone();
                attempts.spawn(boxed(async move {
                    let outcome = joiner.attempt(&target).await;
                    (target, outcome)
                }));
            }
            self.update_progress(&plan, attempts.is_empty());
            // The plan is not polled after a leave, so its deadline would stay in the past.
            let deadline = plan.deadline().filter(|_| !self.has_left());
            let delay = deadline.map_or(POLL_INTERVAL_MAX, |deadline| deadline.since(now));
            let has_anchors = are_anchors_stale || !self.shared.anchors.lock().all().is_empty();
            let poll_interval = if has_anchors { REVIEW_INTERVAL } else { POLL_INTERVAL_MAX };
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(finished) = attempts.join_next() => {
                    // If an attempt panics, no outcome is reported, and the plan eventually treats it as
                    // timed out.
                    if let Ok((target, outcome)) = finished {
                        self.on_outcome(&mut plan, &target, outcome);
                    }
                }
                () = self.sources.changed.notified() => {}
                () = M::next_change(&mut changes) => {
                    save_at = save_at.min(tokio::time::Instant::now() + SAVE_DELAY);
                    are_anchors_stale = true;
                }
                () = sleep_until(save_at) => {
                    self.review_uplink(true);
                    plan.on_missing_servers(self.shared.clock.now(), &self.missing_servers());
                    self.save().await;
                    save_at = tokio::time::Instant::now() + SAVE_INTERVAL;
                }
                () = sleep(delay.clamp(Duration::from_millis(10), poll_interval)) => {}
            }
        }
        self.review_uplink(true);
        self.save().await;
    }

    /// Makes one attempt to join through `seed`, and resumes automatic attempts if the node had left.
    ///
    /// `addr` is the seed as the user wrote it, for error messages.
    ///
    /// # Errors
    /// Fails if the seed cannot be resolved or reached, if the exchange of member lists fails, if the node
    /// leaves in the meantime, or if the attempt takes longer than 20 seconds.
    pub async fn join(&self, seed: &Seed, addr: &str) -> Result<Joined, JoinError> {
        self.shared.has_left.store(false, Ordering::Relaxed);
        self.sources.changed.notify_one();
        let cancel = self.shared.cancel_attempts.lock().clone();
        let was_alone = self.is_alone();
        let Some(result) = until_cancelled(&cancel, timeout(JOIN_TIMEOUT, self.join_seed(seed))).await else {
            let cause = "the node left the mesh during the attempt".into();
            return Err(JoinError::Sync { addr: addr.into(), cause });
        };
        let Ok(result) = result else {
            return Err(JoinError::Timeout { addr: addr.into(), waited: JOIN_TIMEOUT });
        };
        let joined = result?;
        self.on_joined();
        if was_alone {
            self.record_join(&BootstrapTarget::Seed(seed.clone()));
        }
        Ok(joined)
    }

    /// Joins through a peer that has just become reachable, without waiting for the next scheduled attempt.
    pub async fn join_peer(&self, id: NodeId) {
        if !self.has_left() && matches!(self.attempt(&BootstrapTarget::Peer(id)).await, Outcome::Joined) {
            self.on_joined();
        }
    }

    /// Stops starting new attempts until the next call to [`join`](Self::join). Running attempts continue.
    pub fn begin_leave(&self) {
        self.shared.has_left.store(true, Ordering::Relaxed);
    }

    /// Stops new attempts, cancels the running ones, and wakes all callers of [`settled`](Self::settled).
    pub fn leave(&self) {
        self.begin_leave();
        std::mem::take(&mut *self.shared.cancel_attempts.lock()).cancel();
        self.shared.progress.send_modify(|progress| progress.is_settled = true);
    }

    /// Returns whether the node has left and has not been asked to join since.
    pub fn has_left(&self) -> bool {
        self.shared.has_left.load(Ordering::Relaxed)
    }

    /// Returns whether the node knows no other member.
    pub fn is_alone(&self) -> bool {
        self.mesh().peer_count() == 0
    }

    /// Waits until the node has joined, has left, or has no target to join through.
    pub async fn settled(&self) {
        // `self` owns the sender, so the channel cannot close.
        let _ = self.shared.progress.subscribe().wait_for(|progress| progress.is_settled).await;
    }

    /// Like [`settled`](Self::settled), but also completes when there is a [`failure`](Self::failure).
    pub async fn settled_or_failed(&self) {
        let mut progress = self.shared.progress.subscribe();
        let _ = progress.wait_for(|progress| progress.is_settled || progress.failure.is_some()).await;
    }

    /// Returns whether [`settled`](Self::settled) would complete immediately.
    pub fn is_settled(&self) -> bool {
        self.shared.progress.borrow().is_settled
    }

    /// Returns the error of the last failed attempt, if none has succeeded since. Seeds and public peers take
    /// precedence over saved peers that were not found at their private addresses.
    pub fn failure(&self) -> Option<JoinError> {
        self.shared.progress.borrow().failure.as_ref().map(|(_, error)| error.clone())
    }

    /// Returns the nodes that have answered at a seed, possibly including this one.
    pub fn seed_nodes(&self) -> Vec<NodeId> {
        self.shared.answered.lock().iter().map(|(_, node)| *node).collect()
    }

    /// Returns whether a configured seed has yet to answer.
    pub fn has_silent_seed(&self) -> bool {
        let targets = self.sources.targets();
        let answered = self.shared.answered.lock();
        targets.iter().any(|(target, _)| {
            matches!(target, BootstrapTarget::Seed(seed) if answered.iter().all(|(known, _)| known != seed))
        })
    }

    /// Returns the status of every seed, every node discovered by multicast, and every saved peer that was
    /// tried.
    pub fn targets(&self) -> Vec<TargetStatus> {
        let mut targets = self.sources.targets();
        let hosts: Vec<Seed> = self.shared.anchors.lock().hosts().cloned().collect();
        let history = self.shared.history.lock();
        for target in history.tried().chain(history.joined_through()) {
            let origin = match target {
                BootstrapTarget::Seed(seed) if hosts.contains(seed) => SeedOrigin::LastRun,
                BootstrapTarget::Seed(_) => SeedOrigin::Join,
                BootstrapTarget::Peer(_) => SeedOrigin::LastRun,
                BootstrapTarget::Nearby(_) => SeedOrigin::Multicast,
            };
            if !targets.iter().any(|(listed, _)| listed == target) {
                targets.push((target.clone(), origin));
            }
        }
        let status = |(target, origin)| {
            let addr = self.display_addr(&target);
            history.status(target, addr, origin)
        };
        targets.into_iter().map(status).collect()
    }

    fn display_addr(&self, target: &BootstrapTarget) -> String {
        match target {
            BootstrapTarget::Seed(seed) => seed.to_string(),
            BootstrapTarget::Nearby(addr) => addr.to_string(),
            BootstrapTarget::Peer(id) => {
                let addrs = self.mesh().address_book().addrs(id);
                addrs.first().map_or_else(|| id.to_string(), ToString::to_string)
            }
        }
    }

    /// Adds new seeds, multicast addresses and anchors to the plan, and removes those that are gone. `planned`
    /// holds the targets seen by the previous call.
    fn update_targets(&self, plan: &mut BootstrapPlan, planned: &mut BTreeSet<BootstrapTarget>) {
        let now = self.shared.clock.now();
        let mut anchors = self.anchor_targets();
        let sources = self.sources.targets().into_iter().map(|(target, _)| target);
        let targets: BTreeSet<_> = sources.chain(anchors.iter().cloned()).collect_tree();
        for removed in planned.difference(&targets) {
            plan.remove(removed);
            self.shared.history.lock().forget(removed);
        }
        for added in targets.difference(planned) {
            plan.add(now, added.clone());
        }
        *planned = targets;
        anchors.retain(|target| matches!(target, BootstrapTarget::Peer(_)));
        plan.on_uplink(now, self.shared.anchors.lock().uplink(), anchors);
    }

    /// Marks the initial join as finished even though no attempt succeeded. This happens if other nodes have
    /// joined through this one, or if all targets were tried and this node is the first in its mesh.
    fn update_progress(&self, plan: &BootstrapPlan, is_idle: bool) {
        let is_first_node = || {
            !self.sources.nearby.is_awaited()
                && (self.sources.seeds.lock().is_empty() || self.shared.is_own_seed.load(Ordering::Relaxed))
        };
        if (is_idle && !self.is_alone()) || (plan.has_tried_all() && is_first_node()) {
            self.shared
                .progress
                .send_if_modified(|progress| !std::mem::replace(&mut progress.is_settled, true));
        }
    }

    async fn attempt(&self, target: &BootstrapTarget) -> Outcome {
        let cancel = self.shared.cancel_attempts.lock().clone();
        let before = self.mesh().peer_count();
        self.shared.logged_peers.fetch_min(before, Ordering::Relaxed);
        match until_cancelled(&cancel, self.join_target(target)).await {
            None => return Outcome::Cancelled,
            Some(Err(error)) => return Outcome::Failed(error),
            Some(Ok(())) => {}
        }
        let after = self.mesh().peer_count();
        if before == 0 {
            self.record_join(target);
        }
        // Periodic attempts usually find no new members, so log only those that increase the member count.
        // Of the attempts that began while the node was alone, only the first to finish has joined it.
        let logged = self.shared.logged_peers.fetch_max(after, Ordering::Relaxed);
        if after > before.max(logged) && (before > 0 || logged == 0) {
            report!(self.shared.events, Info, "mesh_joined", "joined", through = target, members = after + 1);
        }
        Outcome::Joined
    }

    async fn join_target(&self, target: &BootstrapTarget) -> Result<(), JoinError> {
        let (addr, target) = match target {
            BootstrapTarget::Seed(seed) => {
                return match timeout(JOIN_TIMEOUT, self.join_seed(seed)).await {
                    Ok(result) => result.map(drop),
                    Err(_) => Err(JoinError::Timeout { addr: seed.to_string(), waited: JOIN_TIMEOUT }),
                };
            }
            BootstrapTarget::Peer(id) => (id.short(), Target::Id(*id)),
            BootstrapTarget::Nearby(addr) => (addr.to_string(), Target::Addr(*addr)),
        };
        let hub = if let Target::Id(id) = target { self.hub_contact(id) } else { None };
        let accepts_successor = self.mesh().is_closed()
            && (hub.is_some()
                || self.is_alone()
                || matches!(target, Target::Id(id) if self.missing_servers().contains(&id)));
        let connected = match hub {
            // The transport's own backoff would delay the return of the uplink.
            Some(hub) => self.mesh().transport().reconnect(hub).await,
            None => self.mesh().transport().connect(target).await,
        };
        match connected {
            Ok(peer) => self.sync(&addr, peer.id).await,
            // Sites often use the same private range, so a saved peer can have this node's own address.
            Err(TransportError::WrongPeer { expected, found, .. })
                if found == self.mesh().transport().local().id =>
            {
                Err(JoinError::Connect { addr, cause: TransportError::NoAddress(expected) })
            }
            // A server that was rebuilt from the authority's key has its old address and a new id.
            Err(cause @ TransportError::WrongPeer { found, addr: at, .. }) if accepts_successor => {
                match self.mesh().transport().reconnect(Contact::new(found, at)).await {
                    Ok(_) => self.sync(&addr, found).await,
                    Err(_) => Err(JoinError::Connect { addr, cause }),
                }
            }
            Err(cause) => Err(JoinError::Connect { addr, cause }),
        }
    }

    /// Connects to the first of a seed's addresses that answers, and synchronizes with that peer.
    async fn join_seed(&self, seed: &Seed) -> Result<Joined, JoinError> {
        let started = Instant::now();
        let addr = seed.to_string();
        let addrs = match self.sources.resolver.addresses(seed).await {
            Ok(addrs) => addrs,
            Err(error) => return Err(JoinError::Address { addr, cause: error.to_string() }),
        };
        let transport = self.mesh().transport();
        let answer = match boxed(self.successor_at(seed, &addrs)).await {
            Some((id, at)) => transport.reconnect(Contact::new(id, at)).await.map(|peer| (at, peer)),
            None => first_to_answer(transport, addrs.clone()).await,
        };
        match &answer {
            Ok((_, peer)) => self.record_answer(seed, peer.id),
            Err(TransportError::Myself) => self.record_answer(seed, transport.local().id),
            Err(_) => {}
        }
        let seed = match answer {
            Ok((socket_addr, peer)) => self.sync_or_redial(&addr, socket_addr, peer.id).await?,
            // The seed is this node's own address, which is normal if all nodes share one seed list. The node
            // already has peers, so report success.
            Err(TransportError::Myself) if !self.is_alone() => transport.local().id,
            // A ticket lists all addresses of its issuer, and one is enough. The others may be IPv6, for example.
            Err(cause) => self.connected_peer_at(&addrs).ok_or(JoinError::Connect { addr, cause })?,
        };
        Ok(Joined { seed, members: self.mesh().peer_count() + 1, took: started.elapsed() })
    }

    /// Returns the node that now answers at `seed`, if the one that did before is suspected and has been replaced.
    async fn successor_at(&self, seed: &Seed, addrs: &[SocketAddr]) -> Option<(NodeId, SocketAddr)> {
        let before =
            self.shared.answered.lock().iter().find(|(known, _)| known == seed).map(|(_, node)| *node);
        let suspect = before.filter(|node| self.mesh().is_suspect(*node))?;
        timeout(SUCCESSOR_TIMEOUT, self.mesh().find_successor(suspect, addrs)).await.ok()?
    }

    /// Returns the seeds at which another node has answered that is now suspected or no longer a member.
    fn lost_seeds(&self) -> Vec<BootstrapTarget> {
        let transport = self.mesh().transport();
        let mut answered = self.shared.answered.lock().clone();
        answered.retain(|(_, node)| *node != transport.local().id);
        let peers = if answered.is_empty() { Vec::new() } else { self.mesh().peers() };
        answered
            .retain(|(_, node)| self.mesh().is_suspect(*node) || peers.iter().all(|peer| peer.id != *node));
        answered.into_iter().map(|(seed, _)| BootstrapTarget::Seed(seed)).collect()
    }

    fn record_answer(&self, seed: &Seed, node: NodeId) {
        let mut answered = self.shared.answered.lock();
        answered.retain(|(known, _)| known != seed);
        answered.push((seed.clone(), node));
    }

    /// Returns the connected member that advertises one of `addrs`. Private addresses don't identify a node.
    fn connected_peer_at(&self, addrs: &[SocketAddr]) -> Option<NodeId> {
        let is_wanted = |addr: &SocketAddr| is_global(addr.ip()) && addrs.contains(addr);
        let peers = self.mesh().public_peers().into_iter().filter(|peer| peer.addrs.iter().any(is_wanted));
        peers.map(|peer| peer.id).find(|id| self.mesh().transport().is_connected(id))
    }

    /// Synchronizes with the node at `socket_addr`, and returns its id.
    ///
    /// The existing connection to `peer` may be stale because that process has died. If the exchange fails,
    /// the address is therefore dialed once more, in case another node now listens there.
    async fn sync_or_redial(
        &self,
        addr: &str,
        socket_addr: SocketAddr,
        peer: NodeId,
    ) -> Result<NodeId, JoinError> {
        let Err(error) = self.sync(addr, peer).await else { return Ok(peer) };
        match self.mesh().transport().connect(Target::Addr(socket_addr)).await {
            Ok(current) if current.id != peer => self.sync(addr, current.id).await.map(|()| current.id),
            _ => Err(error),
        }
    }

    async fn sync(&self, addr: &str, peer: NodeId) -> Result<(), JoinError> {
        self.mesh().sync(peer).await.map_err(|cause| JoinError::Sync { addr: addr.into(), cause })
    }

    fn on_outcome(&self, plan: &mut BootstrapPlan, target: &BootstrapTarget, outcome: Outcome) {
        let now = self.shared.clock.now();
        match outcome {
            Outcome::Joined => {
                self.on_joined();
                self.record_attempt(plan, target, None);
                plan.on_success(now, target);
            }
            // The target was removed during the attempt.
            Outcome::Failed(_) if !plan.has(target) => {}
            Outcome::Failed(error) => {
                self.report_failure(plan, target, &error);
                self.record_attempt(plan, target, Some(&error));
                if matches!(target, BootstrapTarget::Peer(id) if self.hub_contact(*id).is_some()) {
                    // An exchange that fails on a connection that has gone silent is no refusal.
                    let is_refusal = matches!(error, JoinError::Connect { .. }) && !error.is_unanswered();
                    self.shared.anchors.lock().refusal = is_refusal.then(|| error.clone());
                }
                if error.is_unanswered() {
                    plan.on_silence(now, target);
                } else {
                    plan.on_failure(now, target);
                }
            }
            Outcome::Cancelled => plan.on_failure(now, target),
        }
    }

    fn on_joined(&self) {
        self.shared.progress.send_replace(Progress { is_settled: true, failure: None });
        if !self.has_left() {
            self.mesh().on_joined();
        }
    }

    fn report_failure(&self, plan: &BootstrapPlan, target: &BootstrapTarget, error: &JoinError) {
        let Shared { events, progress, is_own_seed, is_muted, .. } = &*self.shared;
        let is_news = self.shared.history.lock().is_news(target, error) && !is_muted.load(Ordering::Relaxed);
        if matches!(target, BootstrapTarget::Nearby(_)) {
            // A node discovered by multicast may simply belong to another mesh, so do not log a warning.
            if is_news {
                report!(
                    events,
                    Info,
                    "neighbour_join_failed",
                    "could not join a node on the local network; retrying",
                    error = error
                );
            }
        } else if self.is_remembered_host(target) {
            // The name's owner may have been stopped on purpose, and several nodes may share one name.
            if is_news {
                tracing::info!(%error, "could not join through a member's host name; retrying");
            }
        } else if plan.is_missing_server(target)
            && self.is_settled()
            && (error.is_unanswered() || !self.is_alone())
        {
            // The membership has reported its absence.
            tracing::debug!(%error, "could not reach a missing server; retrying");
        } else if error.is_own_address() {
            // If all nodes share one seed list, the first node to start finds only itself. Clear any earlier
            // failure of this seed, such as a new pod's name that did not resolve at first.
            progress.send_if_modified(|progress| {
                progress.failure.take_if(|(failed, _)| failed == target).is_some()
            });
            if !is_own_seed.swap(true, Ordering::Relaxed) {
                tracing::info!(through = %target, "this node is its own seed; waiting for others to join");
            }
        } else {
            if is_news {
                report!(events, Warn, "mesh_join_failed", "could not join; retrying", error = error);
            }
            let previous = progress.borrow().failure.clone();
            let has_better_cause = self.is_inconclusive(target, error)
                && previous.is_some_and(|(failed, cause)| {
                    failed != *target && plan.has(&failed) && !self.is_inconclusive(&failed, &cause)
                });
            if !has_better_cause {
                progress.send_modify(|progress| progress.failure = Some((target.clone(), error.clone())));
            }
        }
    }

    /// Returns whether an attempt only failed to find a saved peer at its private addresses. That is expected
    /// for a peer in another site, so it does not explain why this node cannot join.
    fn is_inconclusive(&self, target: &BootstrapTarget, error: &JoinError) -> bool {
        let (BootstrapTarget::Peer(id), JoinError::Connect { cause, .. }) = (target, error) else {
            return false;
        };
        let addrs = self.mesh().address_book().addrs(id);
        !matches!(cause, TransportError::Refused { .. }) && !addrs.iter().any(|addr| is_global(addr.ip()))
    }

    /// Adds an attempt to the history, unless its target has been removed from the plan.
    fn record_attempt(&self, plan: &BootstrapPlan, target: &BootstrapTarget, error: Option<&JoinError>) {
        if !plan.has(target) {
            return;
        }
        let failure = error.map(|error| match error.is_own_address() {
            true => "it is this node itself".into(),
            false => error.to_string(),
        });
        self.shared.history.lock().record(self.shared.clock.now(), target.clone(), failure);
    }

    /// Records that the node joined through `target`, provided that it now has peers. Called only if the node
    /// was alone before the attempt.
    fn record_join(&self, target: &BootstrapTarget) {
        if !self.is_alone() {
            self.shared.history.lock().record_join(self.shared.clock.now(), target);
        }
    }
}

/// Runs `future` unless `cancel` fires. Cancellation wins if both are ready.
async fn until_cancelled<F: Future>(cancel: &CancellationToken, future: F) -> Option<F::Output> {
    tokio::select! {
        biased;
        () = cancel.cancelled() => None,
        output = future => Some(output),
    }
}

#[cfg(test)]
#[path = "join/join_test.rs"]
mod tests;
