//! Shared state as a node has it: a [`Replica`] for each realm, its disk, and the way to others.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macula_proto::{Access, Action, Clock, Events, Forbidden, Gate, NodeId, Permit, Realm};
use macula_transport::Transport;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::edit::{Edit, EditError, View, contains, exists, view};
use super::handover::{Handover, HandoverCause, HandoverError};
use super::intake::HeldBack;
use super::keepers::{KEEPERS, Keeper};
use super::listing::Questions;
use super::metrics::StateMetrics;
use super::object::{Content, Kind, ObjectId};
use super::replica::{Made, Now, Replica};
use super::saving::{Progress, Saving};
use super::sealed::Proofs;
use super::sending::Line;
use super::store::StateStore;

/// How long opening an object waits for its keepers.
const KEEPERS_MAX: Duration = Duration::from_secs(2);

/// How long a change may take to get to the disks of keepers.
const COPIED_MAX: Duration = Duration::from_secs(10);

/// Who keeps shared state, as somebody knows who watches over the nodes.
pub trait StatePeers: Send + Sync + 'static {
    /// The living nodes that keep shared state of a realm, with this one if it does; each with a number that is another one after a restart.
    fn keepers(&self, realm: &Realm) -> Vec<(Keeper, u64)>;

    /// Returns the nodes that kept shared state of a realm and have failed, as opposed to leaving in order.
    fn failed_keepers(&self, _realm: &Realm) -> Vec<NodeId> {
        Vec::new()
    }
}

/// What shared state is injected with.
pub struct StateEnvironment<T> {
    /// The way to other nodes.
    pub transport: T,
    /// Where it is kept.
    pub store: StateStore,
    /// Who is around.
    pub peers: Arc<dyn StatePeers>,
    /// Time.
    pub clock: Arc<dyn Clock>,
    /// Who may do what.
    pub gate: Arc<dyn Gate>,
    /// Where all chance comes from: another one at each start of a node.
    pub seed: u64,
}

/// Limits of shared state.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StateConfig {
    /// How many bytes the objects of a realm may take in memory.
    pub memory_max: usize,
}

impl Default for StateConfig {
    fn default() -> Self {
        Self { memory_max: 256 << 20 }
    }
}

/// Why shared state could not be changed or read.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum StateError {
    /// This node is not in the realm.
    #[error("this node is not in realm `{0}`")]
    NotInRealm(Realm),
    /// Policy says no. Nothing has changed.
    #[error(transparent)]
    Forbidden(#[from] Forbidden),
    /// The change breaks a rule. Nothing has changed.
    #[error(transparent)]
    Edit(#[from] EditError),
    /// The change is made, and other nodes get it, but it is not on this node's disk.
    #[error("the change is made, but not on this node's disk yet: {0}")]
    Unsaved(Arc<str>),
    /// More copies were requested than the object can have. Nothing has changed.
    #[error("nothing has changed: {wanted} other nodes were to keep a copy, and {}", too_few(*possible))]
    TooFewKeepers {
        /// How many copies there can be.
        possible: usize,
        /// How many were wanted.
        wanted: usize,
    },
    /// The change is made, and on fewer disks than wanted.
    #[error("the change is made, but only {copies} of {wanted} keepers have it on their disks")]
    Copies {
        /// How many have it.
        copies: usize,
        /// How many were to have it.
        wanted: usize,
        /// How long they were given at most.
        waited: Duration,
    },
}

fn too_few(possible: usize) -> String {
    match possible {
        0 => "none that can be reached keeps shared state on a disk (`state.keep`, `node.data_dir`)".into(),
        _ if possible + 1 == KEEPERS => format!("never more than {possible} do"),
        _ => format!("only {possible} can"),
    }
}

pub(super) type Result<T> = std::result::Result<T, StateError>;

/// Shared state on one node. Clones are the same.
pub struct SharedState<T: Transport> {
    pub(super) inner: Arc<Inner<T>>,
}

impl<T: Transport> Clone for SharedState<T> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone() }
    }
}

pub(super) struct Inner<T> {
    pub(super) transport: T,
    pub(super) store: Arc<StateStore>,
    pub(super) peers: Arc<dyn StatePeers>,
    clock: Arc<dyn Clock>,
    pub(super) gate: Arc<dyn Gate>,
    pub(super) realms: BTreeMap<Realm, Part>,
    pub(super) bytes_max: usize,
    pub(super) metrics: StateMetrics,
    pub(super) under_replicated: Gauge,
    pub(super) events: Events,
    /// There is something to be sent, and something to be written.
    pub(super) to_send: Notify,
    pub(super) to_save: Notify,
    pub(super) lines: Mutex<BTreeMap<NodeId, Line>>,
    /// Only the task that saves locks it.
    pub(super) saving: tokio::sync::Mutex<Saving>,
    pub(super) questions: Questions,
    pub(super) proofs: OnceLock<Arc<dyn Proofs>>,
    pub(super) held_back: Mutex<HeldBack>,
    is_leaving: AtomicBool,
}

/// The shared state of one realm.
pub(super) struct Part {
    pub(super) replica: Mutex<Replica>,
    pub(super) watched: Mutex<BTreeMap<ObjectId, watch::Sender<()>>>,
    /// Grows whenever another node has said something, or time went by: for those who wait for an answer.
    pub(super) heard: watch::Sender<u64>,
    pub(super) saved: watch::Sender<Progress>,
    /// What was on the disk is here.
    pub(super) is_read: AtomicBool,
    /// Of each keeper, the number that tells its runs apart.
    runs: Mutex<BTreeMap<NodeId, u64>>,
    /// How many seconds there have been objects here, and nobody who keeps any.
    pub(super) unkept: AtomicU32,
    /// The number of failed keepers, counted while there are too few others to replace them.
    pub(super) failed_keepers: AtomicUsize,
    /// For how many seconds some objects have had too few replicas.
    pub(super) under_replicated: AtomicU32,
}

impl<T: Transport> SharedState<T> {
    /// For these realms, with what the store has of them. What cannot be read is tried again later. Nothing is sent or written before
    /// [`run`](Self::run).
    pub fn new(
        environment: StateEnvironment<T>,
        realms: impl IntoIterator<Item = Realm>,
        config: &StateConfig,
    ) -> Self {
        let StateEnvironment { transport, store, peers, clock, gate, seed } = environment;
        let me = transport.local().id;
        let mut parts = BTreeMap::new();
        for (number, realm) in realms.into_iter().enumerate() {
            let replica =
                Replica::new(me, realm.clone(), config.memory_max, seed.wrapping_add(number as u64));
            let part = Part {
                replica: Mutex::new(replica),
                watched: Mutex::default(),
                heard: watch::Sender::new(0),
                saved: watch::Sender::default(),
                is_read: AtomicBool::default(),
                runs: Mutex::default(),
                unkept: AtomicU32::default(),
                failed_keepers: AtomicUsize::default(),
                under_replicated: AtomicU32::default(),
            };
            match store.load(&realm) {
                Ok(loaded) => part.restore(loaded),
                Err(cause) => tracing::error!(%cause, %realm, "shared state cannot be read yet"),
            }
            parts.insert(realm, part);
        }
        let inner = Inner {
            transport,
            store: Arc::new(store),
            peers,
            clock,
            gate,
            realms: parts,
            bytes_max: config.memory_max,
            metrics: StateMetrics::default(),
            under_replicated: Gauge::default(),
            events: Events::default(),
            to_send: Notify::new(),
            to_save: Notify::new(),
            lines: Mutex::default(),
            saving: tokio::sync::Mutex::default(),
            questions: Questions::default(),
            proofs: OnceLock::new(),
            held_back: Mutex::default(),
            is_leaving: AtomicBool::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// What it does, in numbers.
    pub fn metrics(&self) -> &StateMetrics {
        &self.inner.metrics
    }

    /// What happens to it.
    pub fn events(&self) -> &Events {
        &self.inner.events
    }

    pub(super) fn part(&self, realm: &Realm) -> Result<&Part> {
        self.inner.realms.get(realm).ok_or_else(|| StateError::NotInRealm(realm.clone()))
    }

    /// Opens an object: its changes come here for as long as this is held. There need not be one; then it is empty.
    ///
    /// Returns once it has what the keepers know of it, and after two seconds with what there is, if they cannot be reached.
    ///
    /// # Errors
    /// [`StateError::NotInRealm`], [`StateError::Forbidden`]; [`StateError::Edit`] for a kind that is not for applications.
    pub async fn open(&self, realm: &Realm, id: ObjectId) -> Result<SharedObject<T>> {
        if id.kind == Kind::Sealed {
            return Err(EditError::Kind(id.kind).into());
        }
        let me = self.inner.transport.local().id;
        self.inner.gate.check(Access { peer: me, realm, action: Action::Share(&id.name) })?;
        self.open_any(realm, id).await
    }

    pub(super) async fn open_any(&self, realm: &Realm, id: ObjectId) -> Result<SharedObject<T>> {
        let part = self.part(realm)?;
        let mut heard = part.heard.subscribe();
        self.meet(realm, part);
        part.replica.lock().open(self.inner.now(), &id);
        let object =
            SharedObject { state: self.clone(), realm: realm.clone(), id, permit: Permit::default() };
        self.inner.to_send.notify_one();
        let known =
            async { while !part.replica.lock().is_known(&object.id) && heard.changed().await.is_ok() {} };
        let _ = timeout(KEEPERS_MAX, known).await;
        Ok(object)
    }

    /// A node is gone, or what was sent to it may be lost.
    pub fn lost(&self, node: &NodeId) {
        for part in self.inner.realms.values() {
            part.replica.lock().lost(self.inner.now(), node);
        }
        self.inner.to_send.notify_one();
    }

    /// Copies this node's objects to the nodes that will be their replicas without it, and waits at most `within` until they are on
    /// those disks. Call it before the node leaves its mesh, while [`run`](Self::run) is running.
    ///
    /// From then on, other departing nodes do not choose this one as a successor, until [`end_handover`](Self::end_handover).
    ///
    /// # Errors
    /// [`HandoverError`] if some objects were not confirmed by any other node. They stay in this node's store.
    pub async fn hand_over(&self, within: Duration) -> std::result::Result<(), HandoverError> {
        let deadline = Instant::now() + within;
        for (realm, part) in &self.inner.realms {
            self.meet(realm, part);
            part.replica.lock().begin_handover(self.inner.now());
        }
        self.inner.to_send.notify_one();
        let mut failure: Option<HandoverError> = None;
        for (realm, part) in &self.inner.realms {
            let mut heard = part.heard.subscribe();
            let is_done = || part.replica.lock().handover.as_ref().is_none_or(Handover::is_done);
            let done = async { while !is_done() && heard.changed().await.is_ok() {} };
            // The outcome reports a timeout.
            let _ = timeout_at(deadline, done).await;
            let outcome = part.replica.lock().handover.as_ref().map(Handover::outcome);
            let Some(Err(mut error)) = outcome else { continue };
            if error.cause == HandoverCause::NoSuccessor && self.failed_keepers(realm) > 0 {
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
        for part in self.inner.realms.values() {
            part.replica.lock().handover = None;
        }
    }

    /// This node is about to say goodbye to the mesh, and then knows nobody any more. Until it ends, it tells the nodes that keep shared state
    /// now what changes.
    pub fn say_goodbye(&self) {
        self.inner.is_leaving.store(true, Relaxed);
    }

    /// Takes note of who keeps shared state: this node may just have joined them.
    pub(super) fn meet(&self, realm: &Realm, part: &Part) {
        if !self.inner.is_leaving.load(Relaxed) {
            let keepers = part.note_runs(self.inner.now(), self.keepers(realm));
            part.replica.lock().meet(self.inner.now(), &keepers);
        }
    }

    /// Does what is due, about once a second.
    pub(super) fn tick(&self) {
        if self.inner.is_leaving.load(Relaxed) {
            return;
        }
        for (realm, part) in &self.inner.realms {
            let keepers = part.note_runs(self.inner.now(), self.keepers(realm));
            let failed = if keepers.len() < KEEPERS { self.failed_keepers(realm) } else { 0 };
            part.failed_keepers.store(failed, Relaxed);
            part.replica.lock().tick(self.inner.now(), &keepers);
            part.tell_watchers();
            part.heard.send_modify(|heard| *heard += 1);
        }
        self.note_status();
        self.inner.to_send.notify_one();
        self.inner.to_save.notify_one();
    }
}

impl<T: Transport> Inner<T> {
    pub(super) fn now(&self) -> Now {
        Now { clock: self.clock.now(), unix: self.clock.unix() }
    }
}

impl Part {
    /// Who was restarted has forgotten what it was told, even if no connection was lost with it.
    fn note_runs(&self, now: Now, around: Vec<(Keeper, u64)>) -> Vec<Keeper> {
        let runs = around.iter().map(|(keeper, run)| (keeper.node, *run)).collect();
        let before = std::mem::replace(&mut *self.runs.lock(), runs);
        for (Keeper { node, .. }, run) in &around {
            if before.get(node).is_some_and(|before| before != run) {
                self.replica.lock().lost(now, node);
            }
        }
        around.into_iter().map(|(keeper, _)| keeper).collect()
    }

    pub(super) fn tell_watchers(&self) {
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

/// An object that is open on this node.
pub struct SharedObject<T: Transport> {
    state: SharedState<T>,
    realm: Realm,
    id: ObjectId,
    /// That this node may change it.
    permit: Permit,
}

impl<T: Transport> Clone for SharedObject<T> {
    fn clone(&self) -> Self {
        self.part().replica.lock().open(self.state.inner.now(), &self.id);
        let Self { state, realm, id, .. } = self;
        Self { state: state.clone(), realm: realm.clone(), id: id.clone(), permit: Permit::default() }
    }
}

impl<T: Transport> Drop for SharedObject<T> {
    fn drop(&mut self) {
        let part = self.part();
        part.replica.lock().close(&self.id);
        let mut watched = part.watched.lock();
        if watched.get(&self.id).is_some_and(|watcher| watcher.receiver_count() == 0) {
            watched.remove(&self.id);
        }
    }
}

impl<T: Transport> SharedObject<T> {
    fn part(&self) -> &Part {
        self.state.part(&self.realm).expect("it was opened in this realm")
    }

    /// Its name and kind.
    pub const fn id(&self) -> &ObjectId {
        &self.id
    }

    /// Changes it. Returns when the change is on this node's disk, and on those of so many other keepers, at most four; 0: their copies come soon.
    ///
    /// # Errors
    /// [`StateError::Edit`], [`StateError::TooFewKeepers`]: nothing has changed. Else it has, and [`StateError::Unsaved`] or
    /// [`StateError::Copies`] say on which disks it is not.
    pub async fn edit(&self, edit: Edit, copies: usize) -> Result<()> {
        self.change(copies, |replica, now| Ok(replica.edit(now, &self.id, edit, copies > 0)?)).await
    }

    /// Deletes it, for all nodes. What others change without knowing of that is deleted, too. It can be used again, and is empty.
    ///
    /// # Errors
    /// [`StateError::TooFewKeepers`]: nothing has changed. [`StateError::Unsaved`], [`StateError::Copies`].
    pub async fn delete(&self, copies: usize) -> Result<()> {
        self.change(copies, |replica, now| Ok(replica.delete(now, &self.id, copies > 0))).await
    }

    async fn change(
        &self,
        copies: usize,
        change: impl FnOnce(&mut Replica, Now) -> Result<Made>,
    ) -> Result<()> {
        self.permit.check(&*self.state.inner.gate, || self.state.may_change(&self.realm, &self.id))?;
        if copies > 0 {
            self.state.meet(&self.realm, self.part());
        }
        let made = {
            let mut replica = self.part().replica.lock();
            let possible = replica.copies_max(&self.id);
            if copies > possible {
                return Err(StateError::TooFewKeepers { possible, wanted: copies });
            }
            change(&mut replica, self.state.inner.now())?
        };
        self.until_kept(made, copies).await
    }

    async fn until_kept(&self, made: Made, wanted: usize) -> Result<()> {
        let inner = &self.state.inner;
        let part = self.part();
        let copies = made.copies.map(|id| Copying { part, id });
        inner.metrics.made.inc();
        part.tell_watchers();
        inner.to_send.notify_one();
        inner.to_save.notify_one();
        if inner.store.is_durable() {
            part.until_saved(made.save).await?;
        }
        match copies {
            Some(copies) => copies.until(wanted).await,
            None => Ok(()),
        }
    }

    /// What is in it, as this node knows it; of a map, what is at the end of a way through its fields, if one is given.
    pub fn view(&self, way: &[(String, Kind)]) -> View {
        let kind = self.id.kind;
        let unix = self.state.inner.clock.unix();
        let replica = self.part().replica.lock();
        match replica.get(&self.id) {
            Some(holding) => view(holding.object.content(), kind, way, unix),
            None => view(&Content::empty(kind), kind, way, unix),
        }
    }

    /// Whether a set has an element: the object, or what is at the end of a way through the fields of a map.
    pub fn contains(&self, way: &[(String, Kind)], element: &[u8]) -> bool {
        let replica = self.part().replica.lock();
        let content = replica.get(&self.id).map(|holding| holding.object.content());
        matches!(content, Some(Content::Rows(rows)) if contains(rows, way, element))
    }

    /// Whether there is anything: in the object, or at the end of a way through the fields of a map.
    pub fn exists(&self, way: &[(String, Kind)]) -> bool {
        let unix = self.state.inner.clock.unix();
        let replica = self.part().replica.lock();
        let object = replica.get(&self.id).map(|holding| &holding.object);
        object.is_some_and(|object| object.over_for(unix).is_none() && exists(object.content(), way))
    }

    /// Is told when something has changed, here or elsewhere.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.part().watch(&self.id)
    }
}

/// A change of which somebody waits for copies.
struct Copying<'a> {
    part: &'a Part,
    id: super::copies::CopiesId,
}

impl Copying<'_> {
    /// Waits until so many other keepers have it, or cannot get it any more.
    async fn until(&self, wanted: usize) -> Result<()> {
        let mut heard = self.part.heard.subscribe();
        let copies = || self.part.replica.lock().copies(self.id);
        let is_open = |(copies, possible): (usize, usize)| copies < wanted.min(possible);
        let over = async { while is_open(copies()) && heard.changed().await.is_ok() {} };
        let _ = timeout(COPIED_MAX, over).await;
        let (copies, _) = copies();
        let refusal = StateError::Copies { copies, wanted, waited: COPIED_MAX };
        if copies >= wanted { Ok(()) } else { Err(refusal) }
    }
}

impl Drop for Copying<'_> {
    fn drop(&mut self) {
        self.part.replica.lock().forget_copies(self.id);
    }
}

#[cfg(test)]
#[path = "service_test.rs"]
mod tests;
