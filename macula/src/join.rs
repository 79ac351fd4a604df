//! Finding a mesh, staying in it, leaving it.

mod saving;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use macula_membership::{Membership, MembershipError};
use macula_proto::{Clock, NodeId, report};
use macula_transport::{Target, Transport, TransportError};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::bootstrap::{
    BootstrapPlan, BootstrapTarget, History, PEERS_MAX, PeersFile, PlanConfig, Resolver, Seed, SeedEntry,
    SeedList, SeedOrigin, TableFile, TargetStatus,
};
use crate::coordination::Groups;
use crate::core::Core;
use crate::dial::first_to_answer;
use crate::mesh::Ticket;
use crate::nearby::NearbyNodes;
use crate::{Error, JoinError};

/// What to do about a node that was told to leave its mesh: the end of a sentence that says so.
pub const REJOIN_ADVICE: &str = "`macula_ctl join ADDR` takes it back in";

/// How long joining may take, name resolution and all.
const JOIN_PATIENCE: Duration = Duration::from_secs(20);

/// How long nodes on the local network may take to answer and to let this one in.
const NEIGHBOURS_PATIENCE: Duration = Duration::from_secs(3);

/// How long a goodbye may take.
const LEAVE_PATIENCE: Duration = Duration::from_secs(2);

/// How often the peers are written to disk while nothing changes.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// How soon a change of the members is on disk, should the process be killed; also the shortest time between writes.
const SAVE_SOON: Duration = Duration::from_secs(1);

/// The plan is looked at at least this often, whatever its deadline says.
const POLL_MAX: Duration = Duration::from_secs(5);

/// What a join achieved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    /// Who answered at the address.
    pub seed: NodeId,
    /// Live members known now, this node included.
    pub members: usize,
    /// How long it took.
    pub took: Duration,
}

/// What outlives the process, so that the next one finds back.
#[derive(Clone, Debug)]
pub(crate) struct KeptFiles {
    /// Members.
    pub(crate) peers: PeersFile,
    /// Contacts of the directory.
    pub(crate) table: TableFile,
}

/// How a node's way into a mesh goes.
#[derive(Debug, Default)]
struct Way {
    /// It has met somebody since it started, or has nobody more to look for: whoever is not there now comes by himself.
    is_over: bool,
    /// Which attempt failed last and why, if none has succeeded since.
    failure: Option<(BootstrapTarget, JoinError)>,
}

/// A node's place in the mesh: whom it may join through, and whether it wants to be in at all.
pub(crate) struct Presence<T: Transport> {
    pub(crate) core: Core<T>,
    groups: Groups,
    clock: Arc<dyn Clock>,
    pub(crate) seeds: Mutex<SeedList>,
    pub(crate) resolver: Resolver,
    /// Whom beacons on the local network named.
    pub(crate) nearby: NearbyNodes,
    history: Mutex<History>,
    /// The list of seeds has changed, or the node wants to be in again.
    pub(crate) changed: Notify,
    /// The operator said `leave`: nothing is joined until they say `join`.
    left: AtomicBool,
    /// Cancelled by `leave`: a join that is still under way must not bring the node back.
    stay: Mutex<CancellationToken>,
    /// How many other members the log last spoke of: several seeds that answer at once are one join.
    told: AtomicUsize,
    way: watch::Sender<Way>,
    kept: Option<KeptFiles>,
    /// It was said that a seed is this node itself.
    own_seed_told: AtomicBool,
    /// Files that could not be written the last time.
    unsaved: Mutex<BTreeSet<PathBuf>>,
    seed: u64,
}

impl<T: Transport> Presence<T> {
    pub(crate) fn new(
        core: Core<T>,
        groups: Groups,
        clock: Arc<dyn Clock>,
        seeds: SeedList,
        kept: Option<KeptFiles>,
        seed: u64,
    ) -> Self {
        let seeds = Mutex::new(seeds);
        let changed = Notify::new();
        let left = AtomicBool::new(false);
        let stay = Mutex::default();
        let told = AtomicUsize::new(0);
        let unsaved = Mutex::default();
        let way = watch::Sender::default();
        let own_seed_told = AtomicBool::new(false);
        Self {
            core,
            groups,
            clock,
            seeds,
            resolver: Resolver::default(),
            nearby: NearbyNodes::default(),
            history: Mutex::default(),
            changed,
            left,
            stay,
            told,
            way,
            own_seed_told,
            kept,
            unsaved,
            seed,
        }
    }

    /// Joins through whoever listens at `host:port`.
    pub(crate) async fn join(&self, addr: &str) -> Result<Joined, JoinError> {
        let seed: Seed = addr.parse().map_err(|error| JoinError::Address {
            addr: Ticket::redact(addr).into(),
            cause: format!("{error}"),
        })?;
        self.left.store(false, Ordering::Relaxed);
        self.changed.notify_one();
        let stay = self.stay.lock().clone();
        let was_alone = self.is_alone();
        let timeout = || JoinError::Timeout { addr: addr.into(), waited: JOIN_PATIENCE };
        let gone =
            || JoinError::Sync { addr: addr.into(), cause: "the node was told to leave meanwhile".into() };
        tokio::select! {
            biased;
            () = stay.cancelled() => Err(gone()),
            joined = tokio::time::timeout(JOIN_PATIENCE, self.through(&seed)) => {
                joined.unwrap_or_else(|_| Err(timeout())).inspect(|_| {
                    self.note_joined();
                    if was_alone {
                        self.note_entrance(&BootstrapTarget::Seed(seed.clone()));
                    }
                })
            }
        }
    }

    /// Joins through a peer that has just become reachable, without waiting for the plan's next attempt.
    pub(crate) async fn join_peer(&self, id: NodeId) {
        if !self.has_left() && matches!(self.attempt(&BootstrapTarget::Peer(id)).await, Some(Ok(()))) {
            self.note_joined();
        }
    }

    /// Returns the current addresses of the seeds and of the nodes on the local network.
    pub(crate) async fn discovered_addrs(&self) -> Vec<SocketAddr> {
        let seeds = self.seeds.lock().entries();
        let mut lookups = JoinSet::new();
        for SeedEntry { seed, .. } in seeds {
            let resolver = self.resolver.clone();
            lookups
                .spawn(async move { tokio::time::timeout(JOIN_PATIENCE, resolver.addresses(&seed)).await });
        }
        let resolved = lookups.join_all().await.into_iter().flatten().flatten().flatten();
        resolved.chain(self.nearby.addrs()).collect()
    }

    /// Everybody through whom the node may join, and what came of it: seeds, whom it heard on the local network, and those peers of its last run
    /// that it has tried.
    pub(crate) fn targets(&self) -> Vec<TargetStatus> {
        let seeds = self.seeds.lock().entries();
        let seeds = seeds.into_iter().map(|SeedEntry { seed, origin }| (BootstrapTarget::Seed(seed), origin));
        let mut targets: Vec<_> = seeds.collect();
        let nearby = self.nearby.addrs().into_iter().map(BootstrapTarget::Nearby);
        targets.extend(nearby.map(|target| (target, SeedOrigin::Multicast)));
        let history = self.history.lock();
        for target in history.tried().chain(history.entrance()) {
            let origin = match target {
                BootstrapTarget::Seed(_) => SeedOrigin::Join,
                BootstrapTarget::Peer(_) => SeedOrigin::LastRun,
                BootstrapTarget::Nearby(_) => SeedOrigin::Multicast,
            };
            if !targets.iter().any(|(known, _)| known == target) {
                targets.push((target.clone(), origin));
            }
        }
        let status = |(target, origin)| {
            let addr = self.place_of(&target);
            history.status(target, addr, origin)
        };
        targets.into_iter().map(status).collect()
    }

    fn place_of(&self, target: &BootstrapTarget) -> String {
        match target {
            BootstrapTarget::Seed(seed) => seed.to_string(),
            BootstrapTarget::Nearby(addr) => addr.to_string(),
            BootstrapTarget::Peer(id) => {
                self.core.book.addrs(id).first().map_or_else(|| id.to_string(), ToString::to_string)
            }
        }
    }

    /// Waits until the node has joined, or has nobody to join through: until then it cannot know who else is there.
    pub(crate) async fn arrived(&self) {
        // The sender is a part of `self`, so it is there for as long.
        let _ = self.way.subscribe().wait_for(|way| way.is_over).await;
    }

    /// Waits for the same, but not for ever; says how much of the time is left.
    pub(crate) async fn arrived_within(&self, within: Duration) -> Result<Duration, Error> {
        let begun = Instant::now();
        match tokio::time::timeout(within, self.arrived()).await {
            Ok(()) => Ok(within.saturating_sub(begun.elapsed())),
            Err(_) => Err(Error::NotJoined { waited: within, cause: self.failure().map(Box::new) }),
        }
    }

    /// Waits for the same, but not for ever, for whoever goes on in any case.
    pub(crate) async fn arrived_at_best(&self, within: Duration) {
        let _ = tokio::time::timeout(within, self.arrived()).await;
    }

    /// Waits until the nodes on the local network had time to answer and to let this one in, if it asks them at all.
    #[cfg_attr(not(feature = "coordination"), expect(dead_code, reason = "only coordination asks for it"))]
    pub(crate) async fn met_neighbours(&self) {
        if self.nearby.is_awaited() {
            self.arrived_at_best(NEIGHBOURS_PATIENCE).await;
        }
    }

    /// Whether that is over.
    pub(crate) fn has_arrived(&self) -> bool {
        self.way.borrow().is_over
    }

    /// Why the last attempt to join failed, if none has succeeded since.
    pub(crate) fn failure(&self) -> Option<JoinError> {
        self.way.borrow().failure.as_ref().map(|(_, error)| error.clone())
    }

    /// Gives up what the node has in groups, says goodbye, and forgets who else takes part.
    pub(crate) async fn leave(&self) {
        report!(self.core.events, Info, "mesh_left", "leaving the mesh, as an operator or the program asked");
        self.left.store(true, Ordering::Relaxed);
        // Whoever said goodbye is not listened to.
        self.groups.leave_mesh().await;
        let others: Vec<NodeId> = self.core.swim.members().iter().map(|member| member.contact.id).collect();
        self.say_goodbye().await;
        for id in others {
            self.core.directory.peer_lost(id);
            self.groups.peer_lost(&id);
        }
    }

    /// Says goodbye.
    pub(crate) async fn say_goodbye(&self) {
        self.left.store(true, Ordering::Relaxed);
        std::mem::take(&mut *self.stay.lock()).cancel();
        self.way.send_modify(|way| way.is_over = true);
        if let Err(MembershipError::GoodbyeUnheard(patience)) = self.core.swim.leave(LEAVE_PATIENCE).await {
            tracing::debug!(?patience, "nobody acknowledged the goodbye");
        }
    }

    /// The configured seeds are these now; those that were added at run time stay.
    pub(crate) fn configured(&self, seeds: &[Seed]) {
        self.seeds.lock().replace(SeedOrigin::Config, seeds);
        self.changed.notify_one();
    }

    /// Keeps the node in the mesh until `stop`: tries seeds and known peers as the plan says, and saves
    /// peers and routing table.
    pub(crate) async fn keep(self: Arc<Self>, stop: CancellationToken) {
        let mut plan = BootstrapPlan::new(PlanConfig::default(), self.seed);
        self.recall(&mut plan);
        let mut events = self.core.swim.subscribe();
        let mut save_at = tokio::time::Instant::now() + SAVE_SOON;
        let mut attempts: JoinSet<(BootstrapTarget, Option<Result<(), JoinError>>)> = JoinSet::new();
        let mut due = Vec::new();
        let mut known = BTreeSet::new();
        loop {
            let now = self.clock.now();
            self.follow_targets(&mut plan, &mut known);
            plan.on_members(now, self.others());
            if self.is_alone() {
                self.history.lock().lost();
            }
            if !self.has_left() {
                plan.poll(now, &mut due);
            }
            for target in due.drain(..) {
                let presence = self.clone();
                attempts.spawn(async move { (target.clone(), presence.attempt(&target).await) });
            }
            self.note_way(&plan, attempts.is_empty());
            let pause = plan.deadline().map_or(POLL_MAX, |deadline| deadline.since(now).min(POLL_MAX));
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(done) = attempts.join_next() => self.report(&mut plan, done.ok()),
                () = self.changed.notified() => {}
                // Lagging behind is fine: the members themselves are read from their snapshot.
                _ = events.recv() => save_at = save_at.min(tokio::time::Instant::now() + SAVE_SOON),
                () = tokio::time::sleep_until(save_at) => {
                    self.save().await;
                    save_at = tokio::time::Instant::now() + SAVE_INTERVAL;
                }
                () = tokio::time::sleep(pause.max(Duration::from_millis(10))) => {}
            }
        }
        self.save().await;
    }

    /// Connects to the first of a seed's addresses that answers, and learns the mesh from there.
    async fn through(&self, seed: &Seed) -> Result<Joined, JoinError> {
        let started = Instant::now();
        let addr = seed.to_string();
        let unresolved = |cause: String| JoinError::Address { addr: addr.clone(), cause };
        let addrs = self.resolver.addresses(seed).await.map_err(|error| unresolved(error.to_string()))?;
        match first_to_answer(&self.core.transport, addrs).await {
            Ok((at, peer)) => {
                let (seed, members) = self.sync_at(&addr, at, peer.id).await?;
                Ok(Joined { seed, members, took: started.elapsed() })
            }
            // Its own address may well be in a list of seeds that all nodes share.
            Err(TransportError::Myself) if !self.is_alone() => {
                let seed = self.core.transport.local().id;
                Ok(Joined { seed, members: self.others() + 1, took: started.elapsed() })
            }
            Err(cause) => Err(JoinError::Connect { addr, cause }),
        }
    }

    /// Learns the mesh from whoever is at an address. The first answer may be that of a connection to a process that
    /// was there before and has died unnoticed: using it shows that, and the address is dialled anew.
    async fn sync_at(&self, addr: &str, at: SocketAddr, peer: NodeId) -> Result<(NodeId, usize), JoinError> {
        let failure = match self.sync(addr, peer).await {
            Ok(members) => return Ok((peer, members)),
            Err(failure) => failure,
        };
        match self.core.transport.connect(Target::Addr(at)).await {
            Ok(now) if now.id != peer => Ok((now.id, self.sync(addr, now.id).await?)),
            _ => Err(failure),
        }
    }

    /// Learns members and contacts from a peer (the spec's bootstrap flow: find self, then random keys).
    async fn sync(&self, addr: &str, peer: NodeId) -> Result<usize, JoinError> {
        let was_alone = self.others() == 0;
        let failed = |cause: String| JoinError::Sync { addr: addr.into(), cause };
        self.core.swim.join(vec![Target::Id(peer)]).await.map_err(|error| failed(error.to_string()))?;
        self.core
            .directory
            .bootstrap(vec![Target::Id(peer)])
            .await
            .map_err(|error| failed(error.to_string()))?;
        if was_alone {
            self.core.pubsub.mesh_joined();
        }
        Ok(self.others() + 1)
    }

    /// One attempt of the plan. `None`: the node was told to leave meanwhile.
    async fn attempt(&self, target: &BootstrapTarget) -> Option<Result<(), JoinError>> {
        let stay = self.stay.lock().clone();
        tokio::select! {
            biased;
            () = stay.cancelled() => None,
            outcome = self.rejoin(target) => Some(outcome),
        }
    }

    async fn rejoin(&self, target: &BootstrapTarget) -> Result<(), JoinError> {
        let before = self.others();
        self.told.fetch_min(before, Ordering::Relaxed);
        let joined = self.rejoin_through(target).await;
        let now = self.others();
        if joined.is_ok() && before == 0 {
            self.note_entrance(target);
        }
        // Looking for lost members where they may be again is nothing to talk about until they are.
        if joined.is_ok() && now > before && now > self.told.fetch_max(now, Ordering::Relaxed) {
            let events = &self.core.events;
            report!(events, Info, "mesh_joined", "joined", through = target, members = now + 1);
        }
        joined
    }

    async fn rejoin_through(&self, target: &BootstrapTarget) -> Result<(), JoinError> {
        match target {
            BootstrapTarget::Seed(seed) => {
                let timeout = JoinError::Timeout { addr: seed.to_string(), waited: JOIN_PATIENCE };
                let joined = tokio::time::timeout(JOIN_PATIENCE, self.through(seed)).await;
                joined.unwrap_or(Err(timeout)).map(drop)
            }
            BootstrapTarget::Peer(id) => {
                let addr = id.short();
                match self.core.transport.connect(Target::Id(*id)).await {
                    Ok(peer) => self.sync(&addr, peer.id).await.map(drop),
                    Err(cause) => Err(JoinError::Connect { addr, cause }),
                }
            }
            BootstrapTarget::Nearby(at) => {
                let addr = at.to_string();
                match self.core.transport.connect(Target::Addr(*at)).await {
                    Ok(peer) => self.sync(&addr, peer.id).await.map(drop),
                    Err(cause) => Err(JoinError::Connect { addr, cause }),
                }
            }
        }
    }

    fn report(
        &self,
        plan: &mut BootstrapPlan,
        done: Option<(BootstrapTarget, Option<Result<(), JoinError>>)>,
    ) {
        let now = self.clock.now();
        match done {
            Some((target, Some(Ok(())))) => {
                self.note_joined();
                self.note_attempt(plan, &target, None);
                plan.on_success(now, &target);
            }
            Some((target, None)) => plan.on_failure(now, &target),
            Some((target, Some(Err(error)))) => {
                self.explain(&target, &error);
                self.note_attempt(plan, &target, Some(&error));
                plan.on_failure(now, &target);
            }
            // A panicked attempt is reported by nobody: the plan counts it as failed in time.
            None => {}
        }
    }

    /// Keeps what came of an attempt, for as long as its target is one.
    fn note_attempt(&self, plan: &BootstrapPlan, target: &BootstrapTarget, error: Option<&JoinError>) {
        if !plan.has(target) {
            return;
        }
        let failure = error.map(|error| match error {
            JoinError::Connect { cause: TransportError::Myself, .. } => "it is this node itself".into(),
            other => other.to_string(),
        });
        self.history.lock().note(self.clock.now(), target.clone(), failure);
    }

    /// The node was alone, and has others around it by way of this target.
    fn note_entrance(&self, target: &BootstrapTarget) {
        if !self.is_alone() {
            self.history.lock().joined(self.clock.now(), target);
        }
    }

    /// Whoever is the first in a list of seeds that all nodes share finds only itself there, until others come.
    fn explain(&self, target: &BootstrapTarget, error: &JoinError) {
        if matches!(target, BootstrapTarget::Nearby(_)) {
            // Nobody said that this node belongs to them.
            report!(
                self.core.events,
                Info,
                "neighbour_join_failed",
                "could not join a node on the local network; retrying",
                error = error
            );
        } else if !matches!(error, JoinError::Connect { cause: TransportError::Myself, .. }) {
            report!(self.core.events, Warn, "mesh_join_failed", "could not join; retrying", error = error);
            self.way.send_modify(|way| way.failure = Some((target.clone(), error.clone())));
        } else {
            // Its name may have been unknown at first, as that of a new pod is.
            self.way.send_if_modified(|way| way.failure.take_if(|(failed, _)| failed == target).is_some());
            if !self.own_seed_told.swap(true, Ordering::Relaxed) {
                tracing::info!(through = %target, "this node is its own seed: it waits for others to join");
            }
        }
    }

    fn note_joined(&self) {
        self.way.send_replace(Way { is_over: true, failure: None });
        if !self.has_left() {
            self.groups.return_to_mesh();
        }
    }

    /// Without a success, the way is over when others have joined through this node, and when there is nobody to join through:
    /// no seed but this node itself, and nobody of the last run who answers.
    fn note_way(&self, plan: &BootstrapPlan, is_idle: bool) {
        let is_first = || {
            let is_own = || self.own_seed_told.load(Ordering::Relaxed);
            !self.nearby.is_awaited() && (self.seeds.lock().is_empty() || is_own())
        };
        let is_over = is_idle && self.others() > 0 || plan.has_tried_all() && is_first();
        self.way.send_if_modified(|way| {
            let is_news = is_over && !way.is_over;
            way.is_over |= is_over;
            is_news
        });
    }

    fn others(&self) -> usize {
        self.core.swim.members_len() - 1
    }

    /// Whether this node knows no other member.
    pub(crate) fn is_alone(&self) -> bool {
        self.others() == 0
    }

    /// Whether the operator told it to leave.
    pub(crate) fn has_left(&self) -> bool {
        self.left.load(Ordering::Relaxed)
    }

    /// Seeds come and go, and so does whoever is heard on the local network.
    fn follow_targets(&self, plan: &mut BootstrapPlan, known: &mut BTreeSet<BootstrapTarget>) {
        let now = self.clock.now();
        let seeds = self.seeds.lock().entries().into_iter().map(|entry| BootstrapTarget::Seed(entry.seed));
        let nearby = self.nearby.addrs().into_iter().map(BootstrapTarget::Nearby);
        let targets: BTreeSet<_> = seeds.chain(nearby).collect();
        for gone in known.difference(&targets) {
            plan.remove(gone);
            self.history.lock().forget(gone);
        }
        for new in targets.difference(known) {
            plan.add(now, new.clone());
        }
        *known = targets;
    }

    /// Reads what the last run left: its members are joined through, and so are its contacts where members are few;
    /// every contact that answers gets back into the routing table.
    fn recall(&self, plan: &mut BootstrapPlan) {
        let Some(kept) = &self.kept else { return };
        let members = kept.peers.load().into_iter().map(|peer| peer.contact);
        let table = kept.table.load();
        let contacts = table.iter().flat_map(|table| table.contacts.iter().cloned());
        for (place, contact) in members.chain(contacts).enumerate() {
            self.core.book.learn(&contact);
            if place < PEERS_MAX {
                plan.add(self.clock.now(), BootstrapTarget::Peer(contact.id));
            }
        }
        if let Some(table) = table {
            let tried = self.core.directory.import_table(table.bytes);
            tracing::info!(contacts = tried, "trying the contacts of the last run");
        }
    }
}
