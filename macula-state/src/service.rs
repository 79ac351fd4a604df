//! The shared state service, which connects one [`Replica`] per realm to the disk and the transport.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macula_files::sys::DiskBytes;
use macula_proto::{Access, Action, Clock, Events, Gate, NodeId, Permit, Realm};
use macula_transport::{Transport, deadline_in};
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{Notify, watch};
use tokio::time::{timeout, timeout_at};

use super::blob_store::BlobStore;
use super::blob_transfer::TransferLimits;
use super::delivered_blobs::DeliveredBlobs;
use super::edit::{Edit, EditError, View, contains, exists, view};
use super::handover::Handover;
use super::inbound::VerificationBatch;
use super::listing::SearchRequests;
use super::metrics::StateMetrics;
use super::object::ObjectId;
use super::outbound::PeerLink;
use super::persistence::{Progress, Saving};
use super::placement::{REPLICATION_FACTOR, ReplicaNode};
use super::replica::{LocalWrite, Replica};
use super::sealed::Proofs;
use super::store::StateStore;
use crate::content::{Content, Kind};
use crate::error::{HandoverCause, HandoverError, Result, StateError};
use crate::mesh_time::MeshTime;
use crate::now::Now;
use crate::scope_link::ScopeLink;
use crate::selection::Selection;
use crate::site_shares::SiteShares;
use crate::written_registers::WrittenRegisters;

/// How long opening an object waits for its replicas.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a write waits for acknowledgements from replicas.
const ACK_TIMEOUT: Duration = Duration::from_secs(10);

/// The argument of [`SharedState::adopt_copies`]. It gets an object's realm and name, its content, and the content that
/// it would have with the copy.
pub type CopyCheck = Box<dyn Fn(&Realm, &macula_proto::Name, &View, &View) -> bool + Send + Sync>;

/// The membership information that shared state needs.
pub trait StatePeers: Send + Sync + 'static {
    /// Returns the live nodes that replicate a realm's shared state, including this one if it does. Each
    /// comes with a number that changes when the node restarts.
    fn keepers(&self, realm: &Realm) -> Vec<(ReplicaNode, u64)>;

    /// Returns the live replica nodes that [`keepers`](Self::keepers) omits, for example because they are in
    /// other sites. They get this node's writes from the other replicas, unless it needs their acknowledgements.
    fn omitted_keepers(&self, _realm: &Realm) -> Vec<ReplicaNode> {
        Vec::new()
    }

    /// Returns the replica nodes of a realm that have failed, as opposed to leaving gracefully.
    fn failed_keepers(&self, _realm: &Realm) -> Vec<NodeId> {
        Vec::new()
    }

    /// Returns whether this node depends on an uplink to reach the replicas. It then caches the objects that
    /// it uses, so that they stay readable during an outage.
    fn is_behind_nat(&self) -> bool {
        false
    }

    /// Returns whether this node also caches the sealed values that the public replicas write, before it uses them.
    fn caches_values_of_replicas(&self, _realm: &Realm) -> bool {
        false
    }

    /// Returns whether `node` is behind the uplink of another site. This node follows objects through such a
    /// replica only if the others do not answer.
    fn is_in_other_site(&self, _node: &NodeId) -> bool {
        false
    }

    /// Returns the nodes of each site other than this node's. A replica lets one site take only a share of its capacity.
    fn other_sites(&self) -> Vec<Vec<NodeId>> {
        Vec::new()
    }

    /// Returns whether this node is behind a NAT and does not offer to be a replica of the realm.
    fn is_standby(&self, _realm: &Realm) -> bool {
        false
    }

    /// Returns the other nodes of this site that are on standby and accept copies of single objects, best first.
    fn spares_in_site(&self, _realm: &Realm) -> Vec<ReplicaNode> {
        Vec::new()
    }

    /// Like [`spares_in_site`](Self::spares_in_site), for the other sites. They receive only the writes that ask
    /// for more copies than the replicas and this site can provide.
    fn spares_in_other_sites(&self, _realm: &Realm) -> Vec<ReplicaNode> {
        Vec::new()
    }

    /// Returns whether this node is separated from the main part of its mesh. The replicas that it can reach
    /// are then substitutes, which may lack objects.
    fn is_cut_off(&self) -> bool {
        false
    }

    /// Returns whether only the nodes that may replicate a realm use it. The messages of other nodes are then rejected,
    /// and the last replica stops without a successor.
    fn is_private(&self, _realm: &Realm) -> bool {
        false
    }
}

/// The dependencies of [`SharedState`].
pub struct StateEnvironment<T> {
    /// The transport for messages to other nodes.
    pub transport: T,
    /// The local storage.
    pub store: StateStore,
    /// The source of membership information.
    pub peers: Arc<dyn StatePeers>,
    /// The monotonic and wall clocks.
    pub clock: Arc<dyn Clock>,
    /// The access policy.
    pub gate: Arc<dyn Gate>,
    /// Seed for all randomness. It must be different at each start of the node.
    pub seed: u64,
}

macula_proto::opaque_debug!(StateEnvironment<T>);

/// Limits of shared state.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StateConfig {
    /// Maximum memory size of the objects of one realm, in bytes. Defaults to 256 MiB.
    pub memory_max: usize,
    /// Maximum total size of the blobs of one realm, in bytes. Defaults to 1 GiB. A store without a file holds
    /// blobs in memory, up to `memory_max` if that is less.
    pub disk_max: DiskBytes,
    /// Whether [`seal`](SharedState::seal) acts like [`seal_unsynced`](SharedState::seal_unsynced). Defaults to `false`.
    pub defers_sealed_sync: bool,
}

impl Default for StateConfig {
    fn default() -> Self {
        Self { memory_max: 256 << 20, disk_max: 1 << 30, defers_sealed_sync: false }
    }
}

/// The shared state service of one node. Clones are handles to the same service.
pub struct SharedState<T: Transport> {
    pub(super) inner: Arc<Inner<T>>,
}

macula_proto::opaque_debug!(SharedState<T: Transport>);

impl<T: Transport> Clone for SharedState<T> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone() }
    }
}

pub(super) struct Inner<T> {
    pub(super) me: NodeId,
    pub(super) transport: T,
    pub(super) store: Arc<StateStore>,
    pub(super) peers: Arc<dyn StatePeers>,
    clock: Arc<dyn Clock>,
    pub(super) written: Mutex<WrittenRegisters>,
    /// Locked last.
    pub(super) time: Mutex<MeshTime>,
    pub(super) scope: OnceLock<ScopeLink>,
    pub(super) defers_sealed_sync: bool,
    pub(super) gate: Arc<dyn Gate>,
    pub(super) realms: BTreeMap<Realm, RealmState>,
    pub(super) bytes_max: usize,
    pub(super) metrics: StateMetrics,
    pub(super) under_replicated: Gauge,
    pub(super) events: Events,
    /// Wakes the sending task.
    pub(super) to_send: Notify,
    /// Wakes the persistence task.
    pub(super) to_save: Arc<Notify>,
    /// Wakes the maintenance of blobs.
    pub(super) ticked: Notify,
    pub(super) transfers: TransferLimits,
    pub(super) links: Mutex<BTreeMap<NodeId, PeerLink>>,
    /// Locked only by the persistence task.
    pub(super) saving: tokio::sync::Mutex<Saving>,
    pub(super) requests: SearchRequests,
    pub(super) surveys: SearchRequests<u64>,
    pub(super) proofs: OnceLock<Arc<dyn Proofs>>,
    pub(super) copy_check: OnceLock<CopyCheck>,
    pub(super) verification_batch: Mutex<VerificationBatch>,
    is_leaving: AtomicBool,
}

/// The shared state of one realm.
pub(super) struct RealmState {
    pub(super) replica: Mutex<Replica>,
    pub(super) watched: Mutex<BTreeMap<ObjectId, watch::Sender<()>>>,
    /// Incremented on each incoming message and each tick, to wake tasks that are waiting for a reply.
    pub(super) activity: watch::Sender<u64>,
    pub(super) saved: watch::Sender<Progress>,
    /// Wakes the persistence task.
    pub(super) to_save: Arc<Notify>,
    /// Whether the realm has been loaded from the disk.
    pub(super) is_loaded: AtomicBool,
    /// The last known incarnation number of each replica node.
    runs: Mutex<BTreeMap<NodeId, u64>>,
    /// Seconds for which this node has had objects while no replica node was reachable.
    pub(super) unreplicated_seconds: AtomicU32,
    /// Number of failed replica nodes. Zero while there are enough live nodes to replace them.
    pub(super) failed_replicas: AtomicUsize,
    /// Seconds for which some objects have been under-replicated.
    pub(super) under_replicated: AtomicU32,
    pub(super) blobs: Arc<BlobStore>,
    pub(super) delivered_blobs: Mutex<DeliveredBlobs>,
    /// Held while blobs are collected.
    pub(super) collecting: tokio::sync::Mutex<()>,
    /// Number of blobs that this node has repeatedly failed to fetch, or to copy to a holder.
    pub(super) under_replicated_blobs: AtomicUsize,
}

/// A scope's link with the realms on its two sides.
#[derive(Clone, Copy)]
pub(crate) struct LinkedRealms<'a> {
    pub(crate) link: &'a ScopeLink,
    pub(crate) scope: &'a RealmState,
    pub(crate) mesh: &'a RealmState,
}

impl<T: Transport> SharedState<T> {
    /// Creates the service and loads `realms` from the store. If loading fails, it is retried later. Nothing
    /// is sent or written until [`run`](Self::run) is called.
    pub fn new(
        environment: StateEnvironment<T>,
        realms: impl IntoIterator<Item = Realm>,
        config: &StateConfig,
    ) -> Self {
        let StateEnvironment { transport, store, peers, clock, gate, seed } = environment;
        let me = transport.local().id;
        let blob_bytes_max = if store.is_durable() {
            config.disk_max
        } else {
            config.disk_max.min(config.memory_max as DiskBytes)
        };
        let to_save = Arc::new(Notify::new());
        let mut realm_states = BTreeMap::new();
        for (number, realm) in realms.into_iter().enumerate() {
            let mut replica =
                Replica::new(me, realm.clone(), config.memory_max, seed.wrapping_add(number as u64));
            replica.set_standby(peers.is_standby(&realm));
            replica.to_pack = peers.is_private(&realm).then(BTreeSet::new);
            let realm_state = RealmState {
                replica: Mutex::new(replica),
                watched: Mutex::default(),
                activity: watch::Sender::new(0),
                saved: watch::Sender::default(),
                to_save: to_save.clone(),
                is_loaded: AtomicBool::default(),
                runs: Mutex::default(),
                unreplicated_seconds: AtomicU32::default(),
                failed_replicas: AtomicUsize::default(),
                under_replicated: AtomicU32::default(),
                blobs: Arc::new(BlobStore::open(store.blob_directory(&realm), blob_bytes_max)),
                delivered_blobs: Mutex::default(),
                collecting: tokio::sync::Mutex::default(),
                under_replicated_blobs: AtomicUsize::default(),
            };
            match store.load(&realm) {
                Ok(loaded) => realm_state.restore(loaded),
                Err(cause) => tracing::error!(%cause, %realm, "failed to load shared state; will retry"),
            }
            realm_states.insert(realm, realm_state);
        }
        let inner = Inner {
            me,
            transport,
            store: Arc::new(store),
            peers,
            clock,
            written: Mutex::default(),
            time: Mutex::default(),
            scope: OnceLock::new(),
            defers_sealed_sync: config.defers_sealed_sync,
            gate,
            realms: realm_states,
            bytes_max: config.memory_max,
            metrics: StateMetrics::default(),
            under_replicated: Gauge::default(),
            events: Events::default(),
            to_send: Notify::new(),
            to_save,
            ticked: Notify::new(),
            transfers: TransferLimits::default(),
            links: Mutex::default(),
            saving: tokio::sync::Mutex::default(),
            requests: SearchRequests::default(),
            surveys: SearchRequests::default(),
            proofs: OnceLock::new(),
            copy_check: OnceLock::new(),
            verification_batch: Mutex::default(),
            is_leaving: AtomicBool::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Returns the service's metrics.
    pub fn metrics(&self) -> &StateMetrics {
        &self.inner.metrics
    }

    /// Returns the service's event source.
    pub fn events(&self) -> &Events {
        &self.inner.events
    }

    pub(super) fn realm_state(&self, realm: &Realm) -> Result<&RealmState> {
        self.inner.realms.get(realm).ok_or_else(|| StateError::NotInRealm(realm.clone()))
    }

    /// Opens an object, and receives its updates for as long as the handle exists. An object that does not
    /// exist yet is empty.
    ///
    /// Waits until this node has caught up with the object's replicas. If they are unreachable, it returns
    /// the local state within two seconds.
    ///
    /// # Errors
    /// [`StateError::NotInRealm`], [`StateError::Forbidden`], or [`StateError::Edit`] for [`Kind::Sealed`].
    pub async fn open(&self, realm: &Realm, id: ObjectId) -> Result<SharedObject<T>> {
        if id.kind == Kind::Sealed {
            return Err(EditError::Kind(id.kind).into());
        }
        let me = self.inner.me;
        self.inner.gate.check(Access { peer: me, realm, action: Action::Share(&id.name) })?;
        self.open_any(realm, id).await
    }

    pub(super) async fn open_any(&self, realm: &Realm, id: ObjectId) -> Result<SharedObject<T>> {
        let realm_state = self.realm_state(realm)?;
        self.update_placement(realm, realm_state);
        realm_state.replica.lock().open(self.inner.now(), &id);
        let object =
            SharedObject { state: self.clone(), realm: realm.clone(), id, permit: Permit::default() };
        self.inner.to_send.notify_one();
        let is_over = || {
            let replica = realm_state.replica.lock();
            if replica.is_caught_up(&object.id) {
                return true;
            }
            let others = replica.placement.others(object.id.shard()).to_vec();
            drop(replica);
            self.are_silent(&others)
        };
        realm_state.wait_until(OPEN_TIMEOUT, is_over).await;
        Ok(object)
    }

    /// Returns whether none of `nodes` acknowledges packets. The transport notices that long before the failure
    /// detector does.
    pub(super) fn are_silent(&self, nodes: &[NodeId]) -> bool {
        nodes.iter().all(|node| self.inner.transport.silent_for(node).is_some())
    }

    /// Returns whether a realm's regular replicas are out of reach, so that any read may be incomplete.
    pub fn is_cut_off(&self, realm: &Realm) -> bool {
        let has_replicas = |realm_state: &RealmState| realm_state.replica.lock().placement.count() > 0;
        !self.realm_state(realm).is_ok_and(has_replicas) || self.inner.peers.is_cut_off()
    }

    /// Reports that a node is gone, or that messages sent to it may have been lost.
    pub fn lost(&self, node: &NodeId) {
        for realm_state in self.inner.realms.values() {
            realm_state.replica.lock().lost(self.inner.now(), node);
        }
        self.inner.to_send.notify_one();
    }

    /// Copies this node's objects to the nodes that will replace it as their replicas, and waits up to
    /// `within` for them to be persisted. Call this before leaving the mesh, while [`run`](Self::run) is
    /// active.
    ///
    /// Other departing nodes do not choose this node as a successor until
    /// [`end_handover`](Self::end_handover) is called.
    ///
    /// # Errors
    /// [`HandoverError`] if some objects were not confirmed by any other node. They stay in this node's
    /// store.
    pub async fn hand_over(&self, within: Duration) -> std::result::Result<(), HandoverError> {
        let deadline = deadline_in(within);
        for (realm, realm_state) in &self.inner.realms {
            self.update_placement(realm, realm_state);
            realm_state.replica.lock().begin_handover(self.inner.now());
        }
        self.inner.to_send.notify_one();
        let mut failure: Option<HandoverError> = None;
        for (realm, realm_state) in &self.inner.realms {
            let mut activity = realm_state.activity.subscribe();
            let is_done = || realm_state.replica.lock().handover.as_ref().is_none_or(Handover::is_done);
            let done = async { while !is_done() && activity.changed().await.is_ok() {} };
            // A timeout is reported through the outcome below.
            let _ = timeout_at(deadline, done).await;
            let outcome = realm_state.replica.lock().handover.as_ref().map(Handover::outcome);
            let blobs = self.hand_over_blobs(realm, realm_state, deadline).await;
            let Some(Err(mut error)) = outcome.map(|outcome| outcome.and(blobs)) else { continue };
            if error.cause == HandoverCause::NoSuccessor && self.inner.peers.is_private(realm) {
                continue;
            }
            if error.cause == HandoverCause::NoSuccessor && self.failed_replicas(realm) > 0 {
                error.cause = HandoverCause::Unreachable;
            }
            if let Some(earlier) = failure {
                error.objects += earlier.objects;
                error.cause = error.cause.max(earlier.cause);
            }
            failure = Some(error);
        }
        failure.map_or(Ok(()), Err)
    }

    /// Resumes normal operation after [`hand_over`](Self::hand_over), for a node that keeps running.
    pub fn end_handover(&self) {
        for realm_state in self.inner.realms.values() {
            realm_state.replica.lock().handover = None;
        }
    }

    /// Freezes the replica placement before this node leaves the mesh and loses its membership view. Until it
    /// stops, the node keeps sending updates to the current replicas.
    pub fn say_goodbye(&self) {
        self.inner.is_leaving.store(true, Relaxed);
    }

    /// Refreshes the replica placement from membership, which may have changed since the last tick.
    pub(super) fn update_placement(&self, realm: &Realm, realm_state: &RealmState) {
        if !self.inner.is_leaving.load(Relaxed) {
            let replica_nodes = realm_state.note_runs(self.inner.now(), self.replica_nodes(realm));
            realm_state.replica.lock().update_placement(self.inner.now(), &replica_nodes);
        }
    }

    /// Runs the periodic work. Called about once a second.
    pub(super) fn tick(&self) {
        if self.inner.is_leaving.load(Relaxed) {
            return;
        }
        let has_clock_jumped = self.inner.time.lock().take_jump();
        for (realm, realm_state) in &self.inner.realms {
            if has_clock_jumped {
                realm_state.replica.lock().on_clock_set();
            }
            if self.inner.scope.get().is_none() {
                let is_wanted = self.inner.peers.caches_values_of_replicas(realm);
                realm_state.replica.lock().select(if is_wanted {
                    Selection::OfReplicas
                } else {
                    Selection::Nothing
                });
            }
            let replica_nodes = realm_state.note_runs(self.inner.now(), self.replica_nodes(realm));
            let failed =
                if replica_nodes.len() < REPLICATION_FACTOR { self.failed_replicas(realm) } else { 0 };
            realm_state.failed_replicas.store(failed, Relaxed);
            let is_behind_nat = self.inner.peers.is_behind_nat();
            realm_state.replica.lock().cache.is_enabled = is_behind_nat;
            // With more candidates, the private ones are about to withdraw.
            let few = replica_nodes.iter().map(|replica_node| replica_node.node).take(4 * REPLICATION_FACTOR);
            let remote = few.filter(|node| self.inner.peers.is_in_other_site(node)).collect();
            realm_state.replica.lock().placement.in_other_sites = remote;
            let site_spares = if is_behind_nat { self.site_spares(realm) } else { Vec::new() };
            realm_state.replica.lock().site_spares = site_spares;
            let is_standby = self.inner.peers.is_standby(realm);
            realm_state.replica.lock().set_standby(is_standby);
            let serves_sites = !is_standby && !self.inner.peers.is_private(realm);
            let sites = if serves_sites { self.inner.peers.other_sites() } else { Vec::new() };
            realm_state.replica.lock().sites = SiteShares(sites);
            realm_state.replica.lock().tick(self.inner.now(), &replica_nodes);
            realm_state.notify_watchers();
            realm_state.activity.send_modify(|activity| *activity += 1);
        }
        self.review_authors();
        self.date_own_writes();
        self.pack_tombstones();
        self.prune_outdated();
        self.note_status();
        self.inner.ticked.notify_waiters();
        self.inner.to_send.notify_one();
        self.inner.to_save.notify_one();
    }
}

impl<T: Transport> Inner<T> {
    pub(super) fn now(&self) -> Now {
        self.time.lock().at(Now { clock: self.clock.now(), unix: self.clock.unix() })
    }
}

impl RealmState {
    /// Treats restarted nodes as lost, since they have forgotten their subscriptions even if no connection
    /// was closed. Returns the nodes without their incarnation numbers.
    fn note_runs(&self, now: Now, members: Vec<(ReplicaNode, u64)>) -> Vec<ReplicaNode> {
        let runs = members.iter().map(|(replica_node, run)| (replica_node.node, *run)).collect();
        let before = std::mem::replace(&mut *self.runs.lock(), runs);
        for (ReplicaNode { node, .. }, run) in &members {
            if before.get(node).is_some_and(|before| before != run) {
                self.replica.lock().lost(now, node);
            }
        }
        members.into_iter().map(|(replica_node, _)| replica_node).collect()
    }

    /// Waits up to `within` for a condition, which is checked after each incoming message and each tick. Returns
    /// whether it was met.
    pub(super) async fn wait_until(&self, within: Duration, condition: impl Fn() -> bool) -> bool {
        let mut activity = self.activity.subscribe();
        timeout(within, async { while !condition() && activity.changed().await.is_ok() {} }).await.is_ok()
    }

    pub(super) fn notify_watchers(&self) {
        let changed = self.replica.lock().take_changed();
        if changed.is_empty() {
            return;
        }
        let mut watched = self.watched.lock();
        for id in changed {
            match watched.get(&id) {
                Some(watcher) if watcher.receiver_count() > 0 => watcher.send_replace(()),
                _ => drop(watched.remove(&id)),
            }
        }
    }

    fn watch(&self, id: &ObjectId) -> watch::Receiver<()> {
        self.watched.lock().entry(id.clone()).or_default().subscribe()
    }
}

/// A handle to an open shared object.
pub struct SharedObject<T: Transport> {
    state: SharedState<T>,
    realm: Realm,
    id: ObjectId,
    /// The cached permission to modify the object.
    permit: Permit,
}

macula_proto::opaque_debug!(SharedObject<T: Transport>);

impl<T: Transport> Clone for SharedObject<T> {
    fn clone(&self) -> Self {
        self.realm_state().replica.lock().open(self.state.inner.now(), &self.id);
        let Self { state, realm, id, .. } = self;
        Self { state: state.clone(), realm: realm.clone(), id: id.clone(), permit: Permit::default() }
    }
}

impl<T: Transport> Drop for SharedObject<T> {
    fn drop(&mut self) {
        let realm_state = self.realm_state();
        realm_state.replica.lock().close(&self.id);
        let mut watched = realm_state.watched.lock();
        if watched.get(&self.id).is_some_and(|watcher| watcher.receiver_count() == 0) {
            watched.remove(&self.id);
        }
    }
}

impl<T: Transport> SharedObject<T> {
    fn realm_state(&self) -> &RealmState {
        self.state.realm_state(&self.realm).expect("the realm was checked when the object was opened")
    }

    /// Returns the object's name and kind.
    pub const fn id(&self) -> &ObjectId {
        &self.id
    }

    /// Applies an edit, and waits until it is on this node's disk and on those of `copies` other replicas.
    ///
    /// `copies` can be at most four. With 0, replication continues in the background.
    ///
    /// # Errors
    /// After [`StateError::Edit`] or [`StateError::TooFewKeepers`], nothing was changed. After
    /// [`StateError::Unsaved`] or [`StateError::Copies`], the edit was applied but is not yet as durable as
    /// requested.
    pub async fn edit(&self, edit: Edit, copies: usize) -> Result<()> {
        self.change(copies, |replica, now| Ok(replica.edit(now, &self.id, edit, copies > 0)?)).await
    }

    /// Deletes the object on all nodes, including any concurrent updates. It is empty afterwards and can be
    /// used again.
    ///
    /// # Errors
    /// [`StateError::TooFewKeepers`], [`StateError::Unsaved`] or [`StateError::Copies`], as for
    /// [`edit`](Self::edit).
    pub async fn delete(&self, copies: usize) -> Result<()> {
        self.change(copies, |replica, now| Ok(replica.delete(now, &self.id, copies > 0))).await
    }

    async fn change(
        &self,
        copies: usize,
        change: impl FnOnce(&mut Replica, Now) -> Result<LocalWrite>,
    ) -> Result<()> {
        self.permit.check(&*self.state.inner.gate, || self.state.may_change(&self.realm, &self.id))?;
        let mut extra = Vec::new();
        if copies > 0 {
            self.state.update_placement(&self.realm, self.realm_state());
            extra = self.state.extra_holders(&self.realm, self.realm_state(), &self.id, copies);
        }
        let write = {
            let mut replica = self.realm_state().replica.lock();
            extra.retain(|(node, _)| !replica.placement.is_live(node));
            let possible = replica.placement.copies_max(&self.id) + extra.len();
            if copies > possible {
                return Err(StateError::TooFewKeepers { possible, wanted: copies });
            }
            let write = change(&mut replica, self.state.inner.now())?;
            if let Some(id) = write.copies {
                replica.want_extra_copies(id, &extra);
            }
            write
        };
        self.until_durable(write, copies).await
    }

    async fn until_durable(&self, write: LocalWrite, wanted: usize) -> Result<()> {
        let inner = &self.state.inner;
        let realm_state = self.realm_state();
        let copies = write.copies.map(|id| AckGuard { realm_state, id });
        inner.metrics.made.inc();
        realm_state.notify_watchers();
        inner.to_send.notify_one();
        inner.to_save.notify_one();
        if inner.store.is_durable() {
            realm_state.until_saved(write.save).await?;
        }
        match copies {
            Some(copies) => copies.until(wanted).await,
            None => Ok(()),
        }
    }

    /// Returns the local content of the object, or of the nested map field at `path` if that is not empty.
    pub fn view(&self, path: &[(String, Kind)]) -> View {
        let kind = self.id.kind;
        let unix = self.state.inner.now().unix;
        let replica = self.realm_state().replica.lock();
        match replica.get(&self.id) {
            Some(entry) => view(entry.object.content(), kind, path, unix),
            None => view(&Content::empty(kind), kind, path, unix),
        }
    }

    /// Returns whether a set contains `element`. The set is the object itself, or the nested map field at
    /// `path`.
    pub fn contains(&self, path: &[(String, Kind)], element: &[u8]) -> bool {
        let replica = self.realm_state().replica.lock();
        let content = replica.get(&self.id).map(|entry| entry.object.content());
        matches!(content, Some(Content::Rows(rows)) if contains(rows, path, element))
    }

    /// Returns whether the object, or the nested map field at `path`, has any content.
    pub fn exists(&self, path: &[(String, Kind)]) -> bool {
        let unix = self.state.inner.now().unix;
        let replica = self.realm_state().replica.lock();
        let object = replica.get(&self.id).map(|entry| &entry.object);
        object.is_some_and(|object| object.expired_for(unix).is_none() && exists(object.content(), path))
    }

    /// Returns whether the object's replicas have confirmed the local content. If not, it may lack changes
    /// that were made on other nodes.
    pub fn is_complete(&self) -> bool {
        !self.state.is_cut_off(&self.realm)
            && !self.are_sources_silent()
            && self.realm_state().replica.lock().is_confirmed(&self.id)
    }

    /// Returns whether the nodes that would send this object's updates have stopped acknowledging.
    fn are_sources_silent(&self) -> bool {
        let transport = &self.state.inner.transport;
        let mut sources = {
            let replica = self.realm_state().replica.lock();
            replica.follows.sources_of(&replica.placement, &self.id)
        };
        sources.retain(|node| transport.is_connected(node));
        !sources.is_empty() && self.state.are_silent(&sources)
    }

    /// Returns a receiver that is notified of each local or remote change.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.realm_state().watch(&self.id)
    }
}

/// A guard that stops tracking an update's acknowledgements when dropped.
struct AckGuard<'a> {
    realm_state: &'a RealmState,
    id: super::write_acks::WriteId,
}

impl AckGuard<'_> {
    /// Waits until `wanted` other replicas have acknowledged the update, or until no more acknowledgements
    /// can arrive.
    async fn until(&self, wanted: usize) -> Result<()> {
        let copies = || self.realm_state.replica.lock().copies(self.id);
        let is_over = |(copies, possible): (usize, usize)| copies >= wanted.min(possible);
        self.realm_state.wait_until(ACK_TIMEOUT, || is_over(copies())).await;
        let (copies, _) = copies();
        let refusal = StateError::Copies { copies, wanted, waited: ACK_TIMEOUT };
        if copies >= wanted { Ok(()) } else { Err(refusal) }
    }
}

impl Drop for AckGuard<'_> {
    fn drop(&mut self) {
        self.realm_state.replica.lock().copies.forget(self.id);
    }
}

#[cfg(test)]
#[path = "service_test.rs"]
pub(crate) mod tests;
