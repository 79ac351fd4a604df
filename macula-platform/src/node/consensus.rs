//! Non-generic wrappers for the types of [`crate::consensus`].

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula_proto::{Events, Frame, NodeId, Realm, UnixMillis};
use macula_transport::{AnyRx, AnyTransport, AnyTx};
use tokio_util::sync::CancellationToken;

use super::NodeStore;
use crate::consensus::{
    self, CallbackId, CandidateInfo, CaptureInfo, ConsumerInfo, ConsumerName, ConsumerOptions,
    CoordinationConfig, CoordinationEnvironment, CoordinationError, ElectionInfo, ElectionName, ElectionView,
    FencingToken, GroupId, GroupMetrics, GroupStatus, HistoryPage, JobBatch, JobReceipt, Leader, LeaseTarget,
    LockInfo, LockMode, LockName, LogEntry, LogInfo, LogName, LogOffset, LogPage, LogUsage, Manage, Nonce,
    RealmStatus, Recovered, RequestInfo, Retention, SessionId, SessionInfo, Standing, StoreError,
};

type Outcome<T> = Result<T, CoordinationError>;

/// See [`consensus::Coordination`].
#[derive(Clone)]
pub struct Coordination(consensus::Coordination<AnyTransport, NodeStore>);

macula_proto::opaque_debug!(Coordination);

impl Coordination {
    pub fn new(
        environment: CoordinationEnvironment<AnyTransport, NodeStore>,
        realms: Vec<Realm>,
        config: &CoordinationConfig,
    ) -> Self {
        Self(consensus::Coordination::new(environment, realms, config))
    }

    /// Returns the wrapped value, for tests that also use other instantiations.
    #[cfg(feature = "testing")]
    pub fn generic(&self) -> consensus::Coordination<AnyTransport, NodeStore> {
        self.0.clone()
    }

    pub fn election(&self, realm: &Realm, name: ElectionName) -> Outcome<Election> {
        self.0.election(realm, name).map(Election)
    }

    pub fn lock(&self, realm: &Realm, name: LockName) -> Outcome<Lock> {
        self.0.lock(realm, name).map(Lock)
    }

    /// See [`consensus::Coordination::lease`].
    pub fn lease<'a>(
        &'a self,
        realm: &'a Realm,
        target: LeaseTarget,
        ttl: Duration,
        wait: Duration,
    ) -> BoxFuture<'a, Outcome<DelegatedLease>> {
        Box::pin(async move { Ok(DelegatedLease(Arc::new(self.0.lease(realm, target, ttl, wait).await?))) })
    }

    pub fn log(&self, realm: &Realm, name: LogName) -> Outcome<Log> {
        self.0.log(realm, name).map(Log)
    }

    #[deprecated(since = "0.2.0", note = "use `fetch_status`")]
    #[doc(hidden)]
    pub async fn status_asked(&self) -> Vec<RealmStatus> {
        self.fetch_status().await
    }

    pub fn return_to_mesh(&self) {
        self.0.return_to_mesh();
    }

    forward! {
        awaits_absent_group(realm: &Realm) -> bool;
        events() -> &Events;
        fullest_log_share(realm: &Realm) -> Option<(NodeId, u64)>;
        has_left(realm: &Realm) -> bool;
        has_part(realm: &Realm) -> bool;
        is_disk_full() -> bool;
        metrics() -> &GroupMetrics;
        before_log_queries(hook: &Arc<dyn Fn(Realm) -> BoxFuture<'static, ()> + Send + Sync>) -> ();
        misses_group(realm: &Realm) -> bool;
        part_at_rest(realm: &Realm) -> Option<GroupStatus>;
        replace_absent_groups() -> bool;
        status() -> Vec<RealmStatus>;
        troubles() -> Vec<(Realm, StoreError)>;
    }

    forward_async! {
        abandon(realm: &'a Realm) -> Outcome<GroupId>;
        elections(realm: &'a Realm, after: Option<ElectionName>) -> Outcome<Vec<ElectionInfo>>;
        fetch_status() -> Vec<RealmStatus>;
        leave_mesh() -> ();
        locks(realm: &'a Realm, after: Option<LockName>) -> Outcome<Vec<LockInfo>>;
        logs(realm: &'a Realm, after: Option<LogName>) -> Outcome<Vec<LogInfo>>;
        manage(realm: &'a Realm, change: Manage) -> Outcome<()>;
        on_stream(from: NodeId, first: Frame, tx: AnyTx, rx: AnyRx) -> ();
        recover(realm: &'a Realm, force: bool) -> Outcome<Recovered>;
        run(stop: CancellationToken) -> ();
        sessions(realm: &'a Realm, after: Option<SessionId>) -> Outcome<Vec<SessionInfo>>;
    }
}

/// See [`consensus::Election`].
#[derive(Clone)]
pub struct Election(consensus::Election<AnyTransport, NodeStore>);

macula_proto::opaque_debug!(Election);

impl Election {
    pub fn changes(&self) -> ElectionChanges {
        ElectionChanges(self.0.changes())
    }

    pub fn register_callback(&self, callback: Box<dyn FnMut(ElectionView) + Send>) -> CallbackId {
        self.0.register_callback(callback)
    }

    /// The returned future does not borrow the election.
    pub fn resigned(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.0.resigned())
    }

    forward! {
        is_candidate() -> bool;
        is_leader() -> bool;
        name() -> &ElectionName;
        token() -> Option<FencingToken>;
        unregister_callback(id: CallbackId) -> bool;
        valid_for() -> Duration;
        view() -> ElectionView;
    }

    forward_async! {
        campaign(value: Bytes) -> Outcome<Standing>;
        get_leader() -> Outcome<Option<Leader>>;
        get_members() -> Outcome<Vec<CandidateInfo>>;
        resign() -> Outcome<()>;
    }
}

/// See [`consensus::ElectionChanges`].
pub struct ElectionChanges(consensus::ElectionChanges<AnyTransport, NodeStore>);

macula_proto::opaque_debug!(ElectionChanges);

impl ElectionChanges {
    pub fn next_view(&mut self) -> BoxFuture<'_, ElectionView> {
        Box::pin(self.0.next())
    }
}

/// See [`consensus::Lock`].
#[derive(Clone)]
pub struct Lock(consensus::Lock<AnyTransport, NodeStore>);

macula_proto::opaque_debug!(Lock);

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

    forward! {
        name() -> &LockName;
    }

    forward_async! {
        requests() -> Outcome<Vec<RequestInfo>>;
    }
}

/// See [`consensus::LockGuard`].
// The `Arc` is never cloned. Its drop code is compiled once, which keeps the code that releases a lock out of
// other crates.
pub struct LockGuard(Arc<consensus::LockGuard<AnyTransport, NodeStore>>);

macula_proto::opaque_debug!(LockGuard);

impl LockGuard {
    fn new(guard: consensus::LockGuard<AnyTransport, NodeStore>) -> Self {
        Self(Arc::new(guard))
    }

    /// Releases the lock in the same way as dropping the guard.
    pub fn give_back(self) {
        drop(self.0);
    }

    pub fn release(self) -> BoxFuture<'static, Outcome<()>> {
        let guard = Arc::into_inner(self.0).expect("the guard is never cloned");
        Box::pin(guard.release())
    }

    forward! {
        is_held() -> bool;
        token() -> FencingToken;
        valid_for() -> Duration;
    }

    forward_async! {
        lost() -> ();
    }
}

/// See [`consensus::Log`].
#[derive(Clone)]
pub struct Log(consensus::Log<AnyTransport, NodeStore>);

macula_proto::opaque_debug!(Log);

impl Log {
    pub fn tail(&self, from: LogOffset) -> LogTail {
        LogTail(self.0.tail(from))
    }

    pub fn report_uncaptured(&self, messages: u64, cause: &str) {
        self.0.report_uncaptured(messages, cause);
    }

    forward_async! {
        append_all(entries: Vec<Bytes>) -> Outcome<LogOffset>;
        append_all_fenced(token: FencingToken, entries: Vec<Bytes>) -> Outcome<LogOffset>;
        capture(nonce: Nonce, first: u64, missed: u64, entries: Vec<Bytes>) -> Outcome<()>;
        capture_info() -> Outcome<Option<CaptureInfo>>;
        close_capture(own_only: bool) -> Outcome<bool>;
        consumers() -> Outcome<Vec<ConsumerInfo>>;
        delete() -> Outcome<()>;
        delete_consumer(name: &'a ConsumerName) -> Outcome<bool>;
        delete_site(site: &'a str) -> Outcome<()>;
        share_by_site(prefix: &'a str) -> Outcome<()>;
        usage() -> Outcome<LogUsage>;
        info() -> Outcome<Option<LogInfo>>;
        info_with_free_bytes() -> Outcome<(Option<LogInfo>, Option<u64>)>;
        open_capture(nonce: Nonce, floor: u64, pattern: Option<String>) -> Outcome<()>;
        open_consumer(name: &'a ConsumerName, options: ConsumerOptions) -> Outcome<()>;
        pull(name: &'a ConsumerName, count: usize, wait: Duration) -> Outcome<JobBatch>;
        read(from: LogOffset) -> Outcome<LogPage>;
        retain(retention: Retention) -> Outcome<()>;
        search(pattern: &'a str, times: Range<UnixMillis>, from: LogOffset) -> Outcome<HistoryPage>;
        settle(receipts: &'a [JobReceipt], is_done: bool) -> Outcome<()>;
    }
}

/// See [`consensus::LogTail`].
pub struct LogTail(consensus::LogTail<AnyTransport, NodeStore>);

macula_proto::opaque_debug!(LogTail);

impl LogTail {
    pub fn next_entry(&mut self) -> BoxFuture<'_, Outcome<LogEntry>> {
        Box::pin(self.0.next())
    }

    forward! {
        position() -> LogOffset;
    }
}

/// A [`consensus::DelegatedLease`]. Clones refer to the same lease.
#[derive(Clone)]
pub struct DelegatedLease(Arc<consensus::DelegatedLease<AnyTransport, NodeStore>>);

macula_proto::opaque_debug!(DelegatedLease);

impl DelegatedLease {
    forward! {
        token() -> FencingToken;
    }

    forward_async! {
        release() -> Outcome<()>;
        renew() -> Outcome<Duration>;
    }
}
