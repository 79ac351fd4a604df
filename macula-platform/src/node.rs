//! Coordination as a node has it: over QUIC, with its groups on the disk. For the crate `macula`.
//!
//! The types that this crate shows to others are generic, and the compiler makes the code of generic types anew in each crate that uses them;
//! here that is Raft with all that is around it. The code of these types it makes once, with this crate. The same goes for the bodies of
//! `async fn`s, so what takes time returns a boxed future.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula_proto::{Events, Frame, Name, NodeId, Realm, UnixMillis};
use macula_transport::{PeerEvent, QuicRx, QuicTransport, QuicTx};
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{
    CallbackId, CandidateInfo, CoordinationConfig, CoordinationEnvironment, CoordinationError, Edit,
    ElectionInfo, ElectionName, ElectionView, FencingToken, GroupId, GroupMetrics, GroupStatus,
    HandoverError, Kind, Leader, LockInfo, LockMode, LockName, LogEntry, LogInfo, LogName, LogOffset,
    LogPage, Manage, ObjectId, ObjectInfo, Proofs, RealmStatus, Recovered, RedbStore, RequestInfo, Retention,
    SealedValue, SessionId, SessionInfo, Standing, StateConfig, StateEnvironment, StateError, StateMetrics,
    StateStatus, StoreError, View, Written,
};

type Outcome<T> = Result<T, CoordinationError>;

/// Methods of the generic type that answer at once.
macro_rules! at_once {
    ($($name:ident($($argument:ident: $type:ty),*) -> $answer:ty;)*) => {$(
        pub fn $name(&self, $($argument: $type),*) -> $answer {
            self.0.$name($($argument),*)
        }
    )*};
}

/// Methods of the generic type that take time.
macro_rules! in_time {
    ($($name:ident($($argument:ident: $type:ty),*) -> $answer:ty;)*) => {$(
        #[allow(clippy::needless_lifetimes, reason = "some need it for an argument")]
        pub fn $name<'a>(&'a self, $($argument: $type),*) -> BoxFuture<'a, $answer> {
            Box::pin(self.0.$name($($argument),*))
        }
    )*};
}

/// See [`crate::Coordination`].
#[derive(Clone)]
pub struct Coordination(crate::Coordination<QuicTransport, RedbStore>);

impl Coordination {
    pub fn new(
        environment: CoordinationEnvironment<QuicTransport, RedbStore>,
        realms: Vec<Realm>,
        config: &CoordinationConfig,
    ) -> Self {
        Self(crate::Coordination::new(environment, realms, config))
    }

    /// For tests that run others as well.
    #[cfg(feature = "testing")]
    pub fn generic(&self) -> crate::Coordination<QuicTransport, RedbStore> {
        self.0.clone()
    }

    pub fn election(&self, realm: &Realm, name: ElectionName) -> Outcome<Election> {
        self.0.election(realm, name).map(Election)
    }

    pub fn lock(&self, realm: &Realm, name: LockName) -> Outcome<Lock> {
        self.0.lock(realm, name).map(Lock)
    }

    pub fn log(&self, realm: &Realm, name: LogName) -> Outcome<Log> {
        self.0.log(realm, name).map(Log)
    }

    pub fn return_to_mesh(&self) {
        self.0.return_to_mesh();
    }

    at_once! {
        events() -> &Events;
        has_left(realm: &Realm) -> bool;
        has_part(realm: &Realm) -> bool;
        is_disk_full() -> bool;
        metrics() -> &GroupMetrics;
        misses_group(realm: &Realm) -> bool;
        part_at_rest(realm: &Realm) -> Option<GroupStatus>;
        status() -> Vec<RealmStatus>;
        troubles() -> Vec<(Realm, StoreError)>;
    }

    in_time! {
        abandon(realm: &'a Realm) -> Outcome<GroupId>;
        elections(realm: &'a Realm, after: Option<ElectionName>) -> Outcome<Vec<ElectionInfo>>;
        leave_mesh() -> ();
        locks(realm: &'a Realm, after: Option<LockName>) -> Outcome<Vec<LockInfo>>;
        logs(realm: &'a Realm, after: Option<LogName>) -> Outcome<Vec<LogInfo>>;
        manage(realm: &'a Realm, change: Manage) -> Outcome<()>;
        on_stream(from: NodeId, first: Frame, tx: QuicTx, rx: QuicRx) -> ();
        recover(realm: &'a Realm, force: bool) -> Outcome<Recovered>;
        run(stop: CancellationToken) -> ();
        sessions(realm: &'a Realm, after: Option<SessionId>) -> Outcome<Vec<SessionInfo>>;
        status_asked() -> Vec<RealmStatus>;
    }
}

/// See [`crate::Election`].
#[derive(Clone)]
pub struct Election(crate::Election<QuicTransport, RedbStore>);

impl Election {
    pub fn changes(&self) -> ElectionChanges {
        ElectionChanges(self.0.changes())
    }

    pub fn register_callback(&self, callback: Box<dyn FnMut(ElectionView) + Send>) -> CallbackId {
        self.0.register_callback(callback)
    }

    /// It does not borrow the election.
    pub fn resigned(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.0.resigned())
    }

    at_once! {
        is_candidate() -> bool;
        is_leader() -> bool;
        name() -> &ElectionName;
        token() -> Option<FencingToken>;
        unregister_callback(id: CallbackId) -> bool;
        valid_for() -> Duration;
        view() -> ElectionView;
    }

    in_time! {
        campaign(value: Bytes) -> Outcome<Standing>;
        get_leader() -> Outcome<Option<Leader>>;
        get_members() -> Outcome<Vec<CandidateInfo>>;
        resign() -> Outcome<()>;
    }
}

/// See [`crate::ElectionChanges`].
pub struct ElectionChanges(crate::ElectionChanges<QuicTransport, RedbStore>);

impl ElectionChanges {
    pub fn next_view(&mut self) -> BoxFuture<'_, ElectionView> {
        Box::pin(self.0.next())
    }
}

/// See [`crate::Lock`].
#[derive(Clone)]
pub struct Lock(crate::Lock<QuicTransport, RedbStore>);

impl Lock {
    pub fn acquire(&self, timeout: Duration) -> BoxFuture<'_, Outcome<LockGuard>> {
        Box::pin(async move { self.0.acquire(timeout).await.map(LockGuard::new) })
    }

    pub fn acquire_shared(&self, timeout: Duration) -> BoxFuture<'_, Outcome<LockGuard>> {
        Box::pin(async move { self.0.acquire_shared(timeout).await.map(LockGuard::new) })
    }

    pub fn try_lock(&self, mode: LockMode) -> BoxFuture<'_, Outcome<LockGuard>> {
        Box::pin(async move { self.0.try_lock(mode).await.map(LockGuard::new) })
    }

    in_time! {
        requests() -> Outcome<Vec<RequestInfo>>;
    }
}

/// See [`crate::LockGuard`].
// Nobody shares it. But what drops an `Arc` for the last time is compiled once, and all that a lock takes to be given back with it.
pub struct LockGuard(Arc<crate::LockGuard<QuicTransport, RedbStore>>);

impl LockGuard {
    fn new(guard: crate::LockGuard<QuicTransport, RedbStore>) -> Self {
        Self(Arc::new(guard))
    }

    /// As dropping it does.
    pub fn give_back(self) {
        drop(self.0);
    }

    pub fn release(self) -> BoxFuture<'static, Outcome<()>> {
        let guard = Arc::into_inner(self.0).expect("it has no clones");
        Box::pin(guard.release())
    }

    at_once! {
        is_held() -> bool;
        token() -> FencingToken;
        valid_for() -> Duration;
    }

    in_time! {
        lost() -> ();
    }
}

/// See [`crate::Log`].
#[derive(Clone)]
pub struct Log(crate::Log<QuicTransport, RedbStore>);

impl Log {
    pub fn tail(&self, from: LogOffset) -> LogTail {
        LogTail(self.0.tail(from))
    }

    in_time! {
        append_all(entries: Vec<Bytes>) -> Outcome<LogOffset>;
        append_all_fenced(token: FencingToken, entries: Vec<Bytes>) -> Outcome<LogOffset>;
        delete() -> Outcome<()>;
        info() -> Outcome<Option<LogInfo>>;
        read(from: LogOffset) -> Outcome<LogPage>;
        retain(retention: Retention) -> Outcome<()>;
    }
}

/// See [`crate::LogTail`].
pub struct LogTail(crate::LogTail<QuicTransport, RedbStore>);

impl LogTail {
    pub fn next_entry(&mut self) -> BoxFuture<'_, Outcome<LogEntry>> {
        Box::pin(self.0.next())
    }

    at_once! {
        position() -> LogOffset;
    }
}

/// See [`crate::SharedState`].
#[derive(Clone)]
pub struct SharedState(crate::SharedState<QuicTransport>);

impl SharedState {
    pub fn new(
        environment: StateEnvironment<QuicTransport>,
        realms: Vec<Realm>,
        config: &StateConfig,
    ) -> Self {
        Self(crate::SharedState::new(environment, realms, config))
    }

    /// It does not borrow the realm.
    pub fn open(&self, realm: Realm, id: ObjectId) -> BoxFuture<'_, Result<SharedObject, StateError>> {
        Box::pin(async move { Ok(SharedObject(Arc::new(self.0.open(&realm, id).await?))) })
    }

    at_once! {
        events() -> &Events;
        end_handover() -> ();
        is_sealed_ahead(at: UnixMillis) -> bool;
        has_other_sealed_replicas(realm: &Realm, name: &Name) -> bool;
        lost(node: &NodeId) -> ();
        metrics() -> &StateMetrics;
        on_frame(from: NodeId, frame: &Frame) -> bool;
        on_frame_of_many(from: NodeId, frame: &Frame) -> bool;
        on_pause() -> bool;
        on_peer(event: &PeerEvent) -> ();
        register_metrics(registry: &mut Registry) -> ();
        say_goodbye() -> ();
        status(realm: &Realm) -> Result<StateStatus, StateError>;
        with_proofs(proofs: Arc<dyn Proofs>) -> ();
    }

    in_time! {
        all_sealed(realm: &'a Realm, prefix: &'a str, with_over: bool) -> Result<(Vec<SealedValue>, usize), StateError>;
        close_store() -> ();
        hand_over(within: Duration) -> Result<(), HandoverError>;
        objects(realm: &'a Realm, prefix: &'a str, content_max: usize) -> Result<Vec<ObjectInfo>, StateError>;
        run(stop: CancellationToken) -> ();
        seal(realm: &'a Realm, name: &'a Name, value: Bytes, written: Written) -> Result<usize, StateError>;
        sealed(realm: &'a Realm, name: &'a Name) -> Result<(Option<SealedValue>, bool), StateError>;
    }
}

/// See [`crate::SharedObject`].
#[derive(Clone)]
pub struct SharedObject(Arc<crate::SharedObject<QuicTransport>>);

impl SharedObject {
    at_once! {
        changes() -> watch::Receiver<()>;
        contains(way: &[(String, Kind)], element: &[u8]) -> bool;
        exists(way: &[(String, Kind)]) -> bool;
        id() -> &ObjectId;
        view(way: &[(String, Kind)]) -> View;
    }

    in_time! {
        delete(copies: usize) -> Result<(), StateError>;
        edit(edit: Edit, copies: usize) -> Result<(), StateError>;
    }
}
