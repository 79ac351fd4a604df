//! Leader elections, distributed locks and replicated logs.
//!
//! Each realm has a Raft group that stores them. Start with [`Node::election`], [`Node::lock`] or
//! [`Node::log`].

pub(crate) mod copies;
mod election;
mod history;
mod leader_calls;
mod lease;
mod metrics;
mod pull;
mod queue;
mod tail;
mod voting;

use std::fmt;
use std::mem::ManuallyDrop;
use std::time::Duration;

use bytes::Bytes;
pub use macula_diagnostics::health::group::FOUNDING_ADVICE;
use macula_platform::node;
pub use macula_platform::objects::limits::APPEND_BYTES_MAX;
pub use macula_platform::{
    CallbackId, CandidateInfo, ElectionInfo, ElectionName, ElectionView, Epoch, FenceError, FencedStore,
    Fences, FencingToken, FileFences, GrantStatus, GroupId, GroupLineage, GroupStatus, Leader, LockInfo,
    LockMode, LockName, LogEntry, LogInfo, LogName, LogOffset, LogRecovery, Manage, MemoryFences,
    RealmStatus, Recovered, Refusal, RequestInfo, Retention, RivalGroup, SessionId, SessionInfo, VoterId,
};
pub use macula_platform::{
    CaptureInfo, CapturedMessage, ConsumerId, ConsumerInfo, ConsumerName, ConsumerOptions, Job, JobBatch,
    JobReceipt,
};
pub use macula_platform::{CoordinationError, HistoryPage, LeaseTarget, LogPage, LogUsage, SiteShare};
use macula_proto::Realm;
use macula_transport::runtime::anywhere;

use crate::node::wiring::capture::Target;
use crate::payload::{CodecError, IntoEntry};
use crate::{Answer, BoxFuture, Decode, Error, Node, Operator};
pub use election::{Election, ElectionChanges};
pub use history::HistoryQuery;
#[doc(hidden)]
pub use history::captures;
pub use lease::DelegatedLease;
pub use queue::Consumer;
pub use tail::{LogStream, LogTail};

#[cfg(feature = "testing")]
impl Node {
    /// Returns the consensus layer behind the node's elections, locks and logs.
    pub fn coordination(
        &self,
    ) -> macula_platform::Coordination<macula_transport::AnyTransport, node::NodeStore> {
        self.inner.groups.layer.generic()
    }
}

/// Elections, locks and logs. Each realm stores them in a Raft group, which a node without seeds founds on
/// first use.
impl Node {
    /// Returns a handle to an election in the node's first realm. Any node may campaign, or just observe.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// let election = node.election("matchmaking")?;
    /// election.on_change(|view| println!("leads: {}", view.is_leader));
    /// election.campaign("10.0.0.7:9000").await?;
    /// if let Some(token) = election.token() {
    ///     println!("this node leads with token {token}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Name`] if the name is invalid.
    pub fn election(&self, name: &str) -> Result<Election, Error> {
        self.election_in(self.realm(), name)
    }

    /// Like [`election`](Self::election), in a given realm.
    ///
    /// # Errors
    /// [`Error::Name`] for an invalid name, [`CoordinationError::NotInRealm`] for a realm that the node is
    /// not in.
    pub fn election_in(&self, realm: Realm, name: &str) -> Result<Election, Error> {
        let name: ElectionName = name.parse()?;
        let inner = self.inner.groups.layer.election(&realm, name)?;
        Ok(Election { node: self.clone(), realm, inner })
    }

    /// Returns a handle to a lock in the node's first realm, without acquiring it.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// use std::time::Duration;
    ///
    /// let guard = node.lock("inventory")?.acquire(Duration::from_secs(5)).await?;
    /// println!("holding the lock with token {}", guard.token());
    /// guard.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Name`] if the name is invalid.
    pub fn lock(&self, name: &str) -> Result<Lock, Error> {
        self.lock_in(self.realm(), name)
    }

    /// Like [`lock`](Self::lock), in a given realm.
    ///
    /// # Errors
    /// [`Error::Name`] for an invalid name, [`CoordinationError::NotInRealm`] for a realm that the node is
    /// not in.
    pub fn lock_in(&self, realm: Realm, name: &str) -> Result<Lock, Error> {
        let name: LockName = name.parse()?;
        Ok(Lock { node: self.clone(), inner: self.inner.groups.layer.lock(&realm, name)? })
    }

    /// Returns a handle to a replicated log in the node's first realm. The first append creates the log.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// use macula::coordination::LogOffset;
    ///
    /// let log = node.log("orders")?;
    /// log.append("one chair").await?;
    /// let mut tail = log.tail(LogOffset(0));
    /// loop {
    ///     let entry = tail.next().await?;
    ///     println!("{}: {:?}", entry.offset, entry.entry);
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Name`] if the name is invalid.
    pub fn log(&self, name: &str) -> Result<Log, Error> {
        self.log_in(self.realm(), name)
    }

    /// Like [`log`](Self::log), in a given realm.
    ///
    /// # Errors
    /// [`Error::Name`] for an invalid name, [`CoordinationError::NotInRealm`] for a realm that the node is
    /// not in.
    pub fn log_in(&self, realm: Realm, name: &str) -> Result<Log, Error> {
        let name: LogName = name.parse()?;
        let inner = self.inner.groups.layer.log(&realm, name.clone())?;
        Ok(Log { node: self.clone(), inner, target: Target { realm, log: name } })
    }

    fn coordinate<F, R>(&self, work: impl FnOnce(node::Coordination) -> F) -> Answer<R>
    where
        F: Future<Output = Result<R, CoordinationError>> + Send + 'static,
        R: Send + 'static,
    {
        let work = work(self.inner.groups.layer.clone());
        self.on_node(async move { Ok(work.await?) })
    }
}

impl Operator<'_> {
    /// Returns the last known status of each realm's group.
    pub fn groups(self) -> Vec<RealmStatus> {
        self.node.inner.groups.layer.status()
    }

    /// Like [`groups`](Self::groups), but first queries each leader, because the cached status may be seconds
    /// old.
    ///
    /// # Errors
    /// [`Error::Closed`] if the node is shut down.
    pub fn refresh_groups(self) -> Answer<Vec<RealmStatus>> {
        self.node.coordinate(|layer| async move { Ok(layer.fetch_status().await) })
    }

    /// Returns whether this node has a copy of a realm's group on disk, even an unusable one.
    /// [`recover_group`](Self::recover_group) starts from that copy.
    pub fn has_group_copy(self, realm: &Realm) -> bool {
        self.node.inner.groups.layer.has_part(realm)
    }

    /// Returns the status of this node's copy of a realm's group, if it is readable and the node is not an
    /// active member.
    pub fn inactive_group_status(self, realm: &Realm) -> Option<GroupStatus> {
        self.node.inner.groups.layer.part_at_rest(realm)
    }

    /// Asks the leader of a realm's group to change its members.
    ///
    /// # Errors
    /// [`CoordinationError::Unwilling`] with the reason if the leader refuses.
    pub fn manage_group(self, realm: Realm, change: Manage) -> Answer<()> {
        self.node.coordinate(|layer| async move { layer.manage(&realm, change).await })
    }

    /// Leaves a realm's group and discards this node's copy of it; see
    /// [`Coordination::abandon`](macula_platform::Coordination::abandon).
    ///
    /// # Errors
    /// [`CoordinationError::NoMember`] if this node is not a member. [`CoordinationError::Unwilling`] if it
    /// is the only voter and knows no other group, or the other group does not respond.
    pub fn abandon_group(self, realm: Realm) -> Answer<GroupId> {
        self.node.coordinate(|layer| async move { layer.abandon(&realm).await })
    }

    /// Creates a new group from this node's copy, after a majority of the voters is permanently lost.
    /// [`Coordination::recover`](macula_platform::Coordination::recover) describes which data may be lost.
    ///
    /// # Errors
    /// [`CoordinationError::NoMember`] if this node is not a member. [`CoordinationError::Unwilling`] if the
    /// group has a leader or a running majority, unless `force` is set.
    pub fn recover_group(self, realm: Realm, force: bool) -> Answer<Recovered> {
        self.node.coordinate(|layer| async move { layer.recover(&realm, force).await })
    }

    /// Lists up to 256 elections that have a leader, sorted by name and starting after `after`.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond.
    pub fn elections(self, realm: Realm, after: Option<ElectionName>) -> Answer<Vec<ElectionInfo>> {
        self.node.coordinate(|layer| async move { layer.elections(&realm, after).await })
    }

    /// Lists up to 256 held locks, sorted by name and starting after `after`.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond.
    pub fn locks(self, realm: Realm, after: Option<LockName>) -> Answer<Vec<LockInfo>> {
        self.node.coordinate(|layer| async move { layer.locks(&realm, after).await })
    }

    /// Lists up to 256 logs, sorted by name and starting after `after`.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond.
    pub fn logs(self, realm: Realm, after: Option<LogName>) -> Answer<Vec<LogInfo>> {
        self.node.coordinate(|layer| async move { layer.logs(&realm, after).await })
    }

    /// Lists up to 256 sessions, sorted by age and starting after `after`.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond.
    pub fn sessions(self, realm: Realm, after: Option<SessionId>) -> Answer<Vec<SessionInfo>> {
        self.node.coordinate(|layer| async move { layer.sessions(&realm, after).await })
    }
}

/// A distributed lock, from [`Node::lock`]. Clones refer to the same lock. Waiters are served in order;
/// shared holders enter together, but never ahead of a waiting exclusive request.
#[derive(Clone)]
pub struct Lock {
    node: Node,
    inner: node::Lock,
}

impl Lock {
    /// Waits at most `timeout` for the lock, and holds it exclusively. A timeout of zero takes it only if it is free.
    ///
    /// A node that has a fixed port, but neither seeds nor a data directory, first waits up to 5 s from its start for the
    /// members of an earlier run.
    ///
    /// # Cancel safety
    /// Dropping the future withdraws the request, which loses its place in the queue. In a `select!` loop, create the
    /// future outside the loop.
    ///
    /// # Errors
    /// [`CoordinationError::Timeout`] if the lock was not granted in time; the request is withdrawn. Another
    /// [`Error::Coordination`] if the group does not respond.
    pub fn acquire(&self, timeout: Duration) -> Answer<LockGuard> {
        self.node.warn_if_volatile();
        let lock = self.clone();
        self.node.on_node(async move {
            lock.node.inner.groups.ready().await;
            Ok(lock.guard(lock.inner.acquire(timeout).await?))
        })
    }

    /// Waits at most `timeout` for the lock, and holds it together with other shared holders.
    ///
    /// # Errors
    /// As for [`acquire`](Self::acquire).
    pub fn acquire_shared(&self, timeout: Duration) -> Answer<LockGuard> {
        self.node.warn_if_volatile();
        let lock = self.clone();
        self.node.on_node(async move {
            lock.node.inner.groups.ready().await;
            Ok(lock.guard(lock.inner.acquire_shared(timeout).await?))
        })
    }

    /// Takes the lock if it is available in this mode, without waiting for its holders.
    ///
    /// # Errors
    /// [`CoordinationError::Busy`] if it is not. Another [`Error::Coordination`] if the group does not
    /// respond.
    pub fn try_lock(&self, mode: LockMode) -> Answer<LockGuard> {
        self.node.warn_if_volatile();
        let lock = self.clone();
        self.node.on_node(async move {
            lock.node.inner.groups.ready().await;
            Ok(lock.guard(lock.inner.try_lock(mode).await?))
        })
    }

    /// Lists up to 256 requests: first the holders, then the waiters in order.
    ///
    /// # Errors
    /// [`Error::Coordination`] if the group does not respond.
    pub fn requests(&self) -> Answer<Vec<RequestInfo>> {
        let inner = self.inner.clone();
        self.node.on_node(async move { Ok(inner.requests().await?) })
    }

    fn guard(&self, inner: node::LockGuard) -> LockGuard {
        LockGuard { node: self.node.clone(), inner: ManuallyDrop::new(Some(inner)) }
    }
}

/// A held lock, which is released in the background when dropped.
///
/// For an exclusive lock, [`is_held`](Self::is_held) returns `true` on at most one node. A process can be
/// paused right after that check, so send the [`token`](Self::token) with every write.
///
/// ```no_run
/// # async fn count_stock(_: macula::coordination::FencingToken) {}
/// # async fn example(guard: macula::coordination::LockGuard) -> Result<(), macula::Error> {
/// tokio::select! {
///     () = count_stock(guard.token()) => {}
///     () = guard.lost() => eprintln!("lost the lock; stopped counting"),
/// }
/// guard.release().await
/// # }
/// ```
///
/// A guard that is not bound to a variable would release the lock at once, so the compiler warns:
///
/// ```compile_fail
/// #![deny(unused_must_use)]
/// async fn example(lock: macula::Lock) -> Result<(), macula::Error> {
///     lock.acquire(std::time::Duration::from_secs(5)).await?;
///     Ok(())
/// }
/// # fn main() {}
/// ```
#[must_use = "dropping it releases the lock"]
pub struct LockGuard {
    node: Node,
    /// `None` once released. `ManuallyDrop` keeps the drop glue, which includes all of the release logic,
    /// from being compiled in every application.
    inner: ManuallyDrop<Option<node::LockGuard>>,
}

impl LockGuard {
    fn held(&self) -> &node::LockGuard {
        self.inner.as_ref().expect("the guard is present until it is released or dropped")
    }

    /// Returns the fencing token of this grant.
    pub fn token(&self) -> FencingToken {
        self.held().token()
    }

    /// Returns whether the lock is still held, by checking the lease locally.
    pub fn is_held(&self) -> bool {
        self.held().is_held()
    }

    /// Returns the time left on the lease, or zero if the lock is lost.
    pub fn valid_for(&self) -> Duration {
        self.held().valid_for()
    }

    /// Waits until the lock is lost, because this node stopped, its session ended or its lease expired.
    ///
    /// If only the lease expired, [`is_held`](Self::is_held) may become true again once the group responds.
    /// The lock had no other holder in between.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn lost(&self) {
        self.losing().await;
    }

    /// Boxes the future so that it is compiled in this crate. See [`Answer`].
    fn losing(&self) -> BoxFuture<'_, ()> {
        Box::pin(
            async move { _ = self.node.inner.closed.run_until_cancelled(anywhere(self.held().lost())).await },
        )
    }

    /// Releases the lock, and returns once the group has recorded that.
    ///
    /// # Errors
    /// [`Error::Coordination`] if the group does not respond; the lock is then free when this node's session
    /// ends.
    pub fn release(mut self) -> Answer<()> {
        let node = self.node.clone();
        // The future owns the guard, so the lock is released even if the future is never awaited.
        node.on_node(async move {
            let inner = self.inner.take().expect("the guard is present until it is released or dropped");
            Ok(inner.release().await?)
        })
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        // Releasing spawns a task, which must run on the node's runtime.
        let _on_node = self.node.inner.runtime.enter();
        if let Some(inner) = self.inner.take() {
            inner.give_back();
        }
    }
}

/// A replicated, totally ordered log, returned by [`Node::log`]. Clones share one writer, so their appends
/// run sequentially.
#[derive(Clone)]
pub struct Log {
    node: Node,
    inner: node::Log,
    target: Target,
}

impl Log {
    /// Appends one entry of at most 960 KiB and returns its offset. The entry may be text, bytes or
    /// `Json(…)`. Creates the log if needed. Internal retries never append twice.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), Box<dyn std::error::Error>> {
    /// use macula::{Decode, Json};
    ///
    /// let orders = node.log("orders")?;
    /// let offset = orders.append(Json(("chair", 4))).await?;
    /// for entry in orders.read(offset).await?.entries {
    ///     let Json((what, count)) = entry.decode::<Json<(String, u32)>>()?;
    ///     println!("{}: {count} of {what}", entry.offset);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Codec`] if the entry cannot be encoded, [`CoordinationError::Refused`] if it breaks a limit.
    /// [`CoordinationError::Unavailable`] if the group does not respond: the entry may have been appended.
    pub fn append<M>(&self, entry: impl IntoEntry<M>) -> Answer<LogOffset> {
        self.append_read(None, entry.into_entry().map(|entry| vec![entry]))
    }

    /// Like [`append_all`](Self::append_all), for any entries that [`append`](Self::append) takes.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node, samples: Vec<f64>) -> Result<(), macula::Error> {
    /// use macula::Json;
    ///
    /// let first = node.log("kitchen")?.append_many(samples.into_iter().map(Json)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`append`](Self::append).
    pub fn append_many<M>(&self, entries: impl IntoIterator<Item: IntoEntry<M>>) -> Answer<LogOffset> {
        self.append_read(None, entries.into_iter().map(IntoEntry::into_entry).collect())
    }

    /// Appends consecutive entries, all or none, and returns the offset of the first. One call takes at most
    /// 1,024 entries, with 960 KiB in all.
    ///
    /// # Errors
    /// As for [`append`](Self::append).
    pub fn append_all(&self, entries: Vec<Bytes>) -> Answer<LogOffset> {
        self.append_read(None, Ok(entries))
    }

    fn append_read(
        &self,
        token: Option<FencingToken>,
        entries: Result<Vec<Bytes>, CodecError>,
    ) -> Answer<LogOffset> {
        self.node.warn_if_volatile();
        let inner = self.inner.clone();
        self.node.on_node_with(entries, move |entries| async move {
            Ok(match token {
                Some(token) => inner.append_all_fenced(token, entries).await?,
                None => inner.append_all(entries).await?,
            })
        })
    }

    /// Appends one entry under the fencing token of a leader or a lock holder. The log refuses it if an
    /// earlier entry came with a newer token. So once a new leader has appended, the old one cannot.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// let (election, ledger) = (node.election("cashier")?, node.log("ledger")?);
    /// election.campaign("till 3").await?;
    /// if let Some(token) = election.token() {
    ///     ledger.append_fenced(token, "till 3 is open").await?;
    ///     // Earlier leaders can no longer append.
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Refusal::Fenced`] if an entry came with a newer token,
    /// [`Refusal::Version`] while a member of the group runs a release
    /// without fencing; nothing was appended then. Otherwise as [`append`](Self::append).
    pub fn append_fenced<M>(&self, token: FencingToken, entry: impl IntoEntry<M>) -> Answer<LogOffset> {
        self.append_read(Some(token), entry.into_entry().map(|entry| vec![entry]))
    }

    /// Like [`append_all`](Self::append_all), under a fencing token.
    ///
    /// # Errors
    /// As for [`append_fenced`](Self::append_fenced).
    pub fn append_all_fenced(&self, token: FencingToken, entries: Vec<Bytes>) -> Answer<LogOffset> {
        self.append_read(Some(token), Ok(entries))
    }

    /// Reads up to 256 entries, starting at `from` or at the oldest retained entry. The page is empty at the
    /// end of the log.
    ///
    /// # Errors
    /// [`Error::Coordination`] if the group does not respond.
    pub fn read(&self, from: LogOffset) -> Answer<LogPage> {
        let inner = self.inner.clone();
        self.node.on_node(async move { Ok(inner.read(from).await?) })
    }

    /// Returns a stream of the existing entries from offset `from`, followed by new ones as they are
    /// appended.
    pub fn tail(&self, from: LogOffset) -> LogTail {
        LogTail::new(self.node.clone(), self.inner.clone(), from)
    }

    /// Returns the log's offsets, size and retention; `None` if the log does not exist.
    ///
    /// # Errors
    /// [`Error::Coordination`] if the group does not respond.
    pub fn info(&self) -> Answer<Option<LogInfo>> {
        let inner = self.inner.clone();
        self.node.on_node(async move { Ok(inner.info().await?) })
    }

    /// Sets the log's retention limits. By default all entries are retained.
    ///
    /// ```no_run
    /// # async fn example(log: macula::Log) -> Result<(), macula::Error> {
    /// log.retain(macula::coordination::Retention { entries: 10_000, ..Default::default() }).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`CoordinationError::Refused`] if the log does not exist, or the retention keeps nothing or breaks a
    /// limit. Another [`Error::Coordination`] if the group does not respond.
    pub fn retain(&self, retention: Retention) -> Answer<()> {
        let inner = self.inner.clone();
        self.node.on_node(async move { Ok(inner.retain(retention).await?) })
    }

    /// Deletes the log with all its entries. A later append creates a new log, with offsets from 0.
    ///
    /// # Errors
    /// [`Error::Coordination`] if the group does not respond.
    pub fn delete(&self) -> Answer<()> {
        let inner = self.inner.clone();
        self.node.on_node(async move { Ok(inner.delete().await?) })
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Lock({})", self.inner.name())
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LockGuard({})", self.token())
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Log({} in {})", self.target.log, self.target.realm)
    }
}

impl Decode for LogEntry {
    fn bytes(&self) -> &Bytes {
        &self.entry
    }
}

/// Decodes the value that the leader campaigned with.
impl Decode for Leader {
    fn bytes(&self) -> &Bytes {
        &self.value
    }
}

/// Decodes the value that the candidate campaigned with.
impl Decode for CandidateInfo {
    fn bytes(&self) -> &Bytes {
        &self.value
    }
}
