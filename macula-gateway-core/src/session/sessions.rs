//! The registry of a gateway's sessions: creation, attachment and expiry.

mod attach;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use macula::pubsub::durable::DropReason;
use macula::pubsub::{Pattern, Turn};
use macula::{Name, Node};
use macula_mqtt::QoS;
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::clean_starts::CleanStarts;
use super::inbox::Inbox;
use super::moves::Moves;
use super::occupancy::Occupancy;
use super::queue::{Limits, Queue};
use super::sequences::Sequences;
use super::spill::Spill;
use super::start::StartId;
use super::state::{Attachment, Session, SessionState};
use super::stored::LazyStore;
use super::subscriptions::Subscribed;
use super::types::SessionInfo;
use super::wills::Wills;
use crate::clock::Moment;
use crate::delivery::{SessionId, SessionName, Subscription};
use crate::publish::{self, Outgoing, PublishFailure, Reached};
use crate::quota::Quotas;
use crate::router::{RetainedValues, Router};
use crate::session::replication::Replication;
use crate::store::{SessionWriter, Store};
use crate::users::{Access, Rights};

/// How long a publisher waits for the disk write after a local session fails to acknowledge its message.
const DISK_TIMEOUT: Duration = Duration::from_secs(2);

/// How long live messages wait for a lookup of retained values, which may need the uplink.
const HOLD_TIMEOUT: Duration = Duration::from_secs(5);

/// All sessions of a gateway. Cheap to clone.
#[derive(Clone)]
pub struct Sessions(Arc<Inner>);

struct Inner {
    node: Node,
    store: LazyStore,
    /// Whether the warning about a missing data directory has been logged.
    has_warned: AtomicBool,
    router: Arc<Router>,
    replication: Replication,
    quotas: Arc<Quotas>,
    /// The user credentials that were last [enforced](Sessions::enforce_access).
    access: Mutex<Option<Access>>,
    by_name: Mutex<BTreeMap<SessionName, Arc<Session>>>,
    sequences: Mutex<Sequences>,
    last_id: AtomicU64,
    /// The highest id among the sessions that were restored from disk.
    last_restored_id: u64,
    /// Number of dropped messages not attributed to any live session.
    dropped: AtomicU64,
    wills: Wills,
    moves: Moves,
    clean_starts: CleanStarts,
    inbox: Inbox,
    /// Retained-value lookups started since the last call to [`Sessions::lookups_so_far`].
    lookups: Mutex<TaskTracker>,
    /// Tasks that announce the subscriptions restored from disk.
    restoring: TaskTracker,
    /// The gateway's runtime, since an operator may end a session from any thread.
    runtime: Handle,
}

impl Sessions {
    /// Creates the registry and restores any stored sessions. Blocks on disk I/O, and must be called on the gateway's
    /// runtime.
    pub fn open(node: &Node, quotas: Arc<Quotas>) -> Self {
        let earlier = node.operator().data_dir().filter(|data_dir| Store::is_in(data_dir));
        let (store, loaded) = earlier.and_then(Store::open).unzip();
        let store = LazyStore::new(node.clone(), earlier.map(|_| store));
        let loaded = loaded.unwrap_or_default();
        let last_restored_id = loaded.iter().map(|loaded| loaded.session).max().unwrap_or(0);
        let router = Router::new(node.clone());
        let sessions = Self(Arc::new(Inner {
            node: node.clone(),
            store,
            has_warned: AtomicBool::new(false),
            replication: Replication::new(node.clone(), router.has_older.clone()),
            router,
            quotas,
            access: Mutex::default(),
            by_name: Mutex::default(),
            sequences: Mutex::default(),
            last_id: AtomicU64::new(last_restored_id),
            last_restored_id,
            dropped: AtomicU64::new(0),
            wills: Wills::default(),
            moves: Moves::default(),
            clean_starts: CleanStarts::default(),
            inbox: Inbox::default(),
            lookups: Mutex::default(),
            restoring: TaskTracker::new(),
            runtime: Handle::current(),
        }));
        if !loaded.is_empty() {
            let restored = sessions.restore(loaded);
            sessions.0.restoring.spawn(boxed(sessions.clone().subscribe_all(restored)));
        }
        // Shared subscriptions are restored only once it is known that no other gateway has resumed them.
        let has_groups = sessions.all().iter().any(|session| session.state.lock().has_groups());
        let reclaiming = has_groups.then(|| sessions.0.restoring.token());
        sessions.0.restoring.close();
        tokio::spawn(boxed(sessions.replication().clone().run(sessions.clone(), reclaiming)));
        tokio::spawn(boxed(sessions.clone().run_inbox()));
        tokio::spawn(boxed(sessions.clone().report_overflows()));
        tokio::spawn(boxed(
            sessions.node().closed().run_until_cancelled_owned(sessions.clone().refresh_retained()),
        ));
        tokio::spawn(boxed(sessions.clone().relieve_offline_members()));
        sessions
    }

    /// Waits until the restored sessions receive all newly published messages.
    pub(crate) async fn restored(&self) {
        self.0.restoring.wait().await;
    }

    /// Starts replicating sessions with other gateways. Called when a listener opens.
    pub fn expect_clients(&self) {
        self.replication().begin();
    }

    /// Returns the number of other gateways that this one knows.
    #[cfg(feature = "testing")]
    pub fn other_gateways(&self) -> usize {
        self.replication().others()
    }

    /// Publishes an MQTT client's message. Success means that it is stored for all persistent sessions and durable
    /// subscriptions. Other clients that miss it are disconnected once their gateway can be reached.
    pub async fn publish(&self, rights: &Rights, message: Outgoing) -> Result<Reached, PublishFailure> {
        if message.quality == QoS::AtMostOnce {
            return publish::publish(self.node(), rights, message, None).await;
        }
        let on_miss = self.replication().publishing(&self.router().namespace.key(&message.topic));
        let lost = self.router().lost();
        let past_failures = || self.store().map_or(Some(0), Store::past_failures);
        let failures = past_failures();
        let reached = publish::publish(self.node(), rights, message, on_miss).await?;
        // Local sessions have no durable copy to fall back on, so the client has to resend.
        if reached.is_missed_here && self.router().lost() > lost {
            return Err(PublishFailure::Overloaded);
        }
        // A session may have declined the message while the disk was failing.
        if reached.is_missed_here
            && (timeout(DISK_TIMEOUT, self.is_stored()).await != Ok(true) || past_failures() != failures)
        {
            return Err(PublishFailure::NotStored);
        }
        Ok(reached)
    }

    /// Waits for the sessions' changes so far to be written, and returns whether that succeeded.
    pub(super) async fn is_stored(&self) -> bool {
        match self.store() {
            Some(store) => store.is_written().await,
            None => true,
        }
    }

    /// See [`LazyStore::warning`].
    pub fn storage_warning(&self) -> Option<(String, String)> {
        self.0.store.warning()
    }

    /// Returns whether other nodes store messages for this gateway's persistent sessions.
    pub(super) fn receives_durably(&self) -> bool {
        self.inbox().is_in_use()
    }

    /// Counts messages that the durable subscription has lost. If `disconnects` is set, also disconnects the clients
    /// that may have missed them.
    pub(super) fn report_gap(&self, messages: u64, disconnects: bool) {
        tracing::warn!(
            messages,
            "messages for persistent sessions were dropped before they reached this gateway"
        );
        self.0.dropped.fetch_add(messages, Relaxed);
        self.router().interrupt_series();
        for session in self.all() {
            let mut state = session.state.lock();
            // The topics of the lost messages are unknown.
            if state.is_persistent() && state.subscriptions.values().any(|it| it.wanted.is_durable()) {
                state.losses.missed += messages;
            }
            if disconnects && state.is_persistent() {
                state.missed_message();
            }
        }
    }

    /// Includes a lookup of retained values in [`lookups_so_far`](Self::lookups_so_far) for as long as it may hold the
    /// session's messages.
    pub(super) fn track_lookup<F: Future>(
        &self,
        session: Arc<Session>,
        lookup: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let token = self.0.lookups.lock().token();
        async move {
            let mut lookup = std::pin::pin!(lookup);
            if let Ok(output) = timeout(HOLD_TIMEOUT, &mut lookup).await {
                return output;
            }
            session.state.lock().release_held();
            drop(token);
            lookup.await
        }
    }

    /// Returns a tracker for the lookups that began since the previous call.
    pub(super) fn lookups_so_far(&self) -> TaskTracker {
        let lookups = std::mem::take(&mut *self.0.lookups.lock());
        lookups.close();
        lookups
    }

    /// Flushes and closes the store. Later changes are not persisted.
    pub async fn close(&self) {
        if let Some(store) = self.store() {
            store.close().await;
        }
    }

    pub(super) fn node(&self) -> &Node {
        &self.0.node
    }

    pub(super) fn store(&self) -> Option<&Store> {
        self.0.store.get()
    }

    pub(super) fn inbox(&self) -> &Inbox {
        &self.0.inbox
    }

    pub(super) fn wills(&self) -> &Wills {
        &self.0.wills
    }

    pub(super) fn moves(&self) -> &Moves {
        &self.0.moves
    }

    pub(super) fn clean_starts(&self) -> &CleanStarts {
        &self.0.clean_starts
    }

    pub fn runtime(&self) -> &Handle {
        &self.0.runtime
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.by_name.lock().is_empty()
    }

    pub(super) fn router(&self) -> &Router {
        &self.0.router
    }

    pub(super) fn replication(&self) -> &Replication {
        &self.0.replication
    }

    pub(super) fn quotas(&self) -> &Quotas {
        &self.0.quotas
    }

    /// Records the credentials that are being enforced, and returns the previous ones.
    pub(super) fn set_access(&self, access: Access) -> Option<Access> {
        self.0.access.lock().replace(access)
    }

    pub(super) fn known(&self, name: &SessionName) -> Option<Arc<Session>> {
        self.0.by_name.lock().get(name).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<Session>> {
        self.0.by_name.lock().values().cloned().collect()
    }

    /// Creates a session without registering it.
    pub(super) fn make(&self, name: &SessionName, rights: Arc<Rights>, limits: Limits) -> Arc<Session> {
        let session = self.make_with_id(self.next_id(), name, rights, limits);
        let listed = self.0.access.lock().as_ref().and_then(|access| access.listed(&name.user));
        session.state.lock().credential = listed;
        session
    }

    pub(super) fn was_restored(&self, session: &Session) -> bool {
        session.id.0 <= self.0.last_restored_id
    }

    fn next_id(&self) -> SessionId {
        SessionId(self.0.last_id.fetch_add(1, Relaxed) + 1)
    }

    pub(super) fn make_with_id(
        &self,
        id: SessionId,
        name: &SessionName,
        rights: Arc<Rights>,
        limits: Limits,
    ) -> Arc<Session> {
        let queue = Queue::new(limits, Occupancy::new(&self.quotas().queue_bytes, &name.user));
        let spill = Spill::new(self.quotas().queue_disk_bytes.user(&name.user).charge(0));
        Session::new(id, name.clone(), rights, queue, spill, self.replication().clone())
    }

    /// Reserves the next slot in the publish order of a session's client.
    pub(super) fn turn(&self, state: &mut SessionState, topic: &Name) -> Turn {
        let name = &state.name;
        state
            .sequence
            .get_or_insert_with(|| self.0.sequences.lock().of(name))
            .turn(&self.router().namespace.key(topic))
    }

    pub(super) fn writer(&self, session: SessionId) -> Option<SessionWriter> {
        self.0.store.writer(session)
    }

    /// Registers and returns `session`, or returns the existing session of that name.
    pub(super) fn add(&self, session: Arc<Session>) -> Arc<Session> {
        let session = self.0.by_name.lock().entry(session.name.clone()).or_insert(session).clone();
        self.replication().session_added(&session.name);
        session
    }

    pub(super) fn limits(&self, in_flight: u16) -> Limits {
        let config = self.0.node.operator().config();
        let messages = config.gateway.queue_messages_max;
        let bytes = config.gateway.queue_bytes_max;
        Limits { messages, bytes, in_flight }
    }

    /// Caps a requested expiry interval at the configured maximum.
    pub(super) fn allowed_expiry(&self, asked: Duration) -> Duration {
        asked.min(self.0.node.operator().config().gateway.session_expiry_max)
    }

    /// Detaches a connection, and ends its session or starts the expiry timer.
    pub(super) fn detach(&self, session: &Arc<Session>, attachment: &Arc<Attachment>) {
        let mut state = session.state.lock();
        if !state.is_of(attachment) {
            return;
        }
        state.attachment = None;
        state.since = Moment::now();
        state.queue.detach();
        if state.is_will_due() {
            self.release_will(session, &mut state);
        }
        if !state.expires_after.is_zero() {
            self.wait_for_client(session, &mut state, Duration::ZERO);
            state.changed();
        } else if !state.stored.is_will_under_way {
            drop(state);
            self.end_now(session);
        }
    }

    /// Starts the will and expiry timer of a session that has been disconnected for `away`.
    pub(super) fn wait_for_client(&self, session: &Arc<Session>, state: &mut SessionState, away: Duration) {
        let left = state.expires_after.saturating_sub(away);
        let will_after = state.will.as_ref().map(|will| will.delay.saturating_sub(away));
        let waiting = self.clone().wait(session.clone(), will_after, left);
        state.timer = Some(AbortOnDropHandle::new(tokio::spawn(boxed(waiting))));
    }

    /// Publishes the will of a connection that a new one replaces, or cancels it if it is delayed.
    pub(super) fn connection_replaced(&self, state: &mut SessionState) {
        let is_due = state.is_will_due();
        if let Some(will) = state.will.take().filter(|_| is_due) {
            self.publish_will(*will, state);
        }
    }

    /// Publishes a disconnected session's will when it is due, and ends the session when it expires.
    async fn wait(self, session: Arc<Session>, will_after: Option<Duration>, expires_after: Duration) {
        let has_stored_will = will_after.is_some() && session.state.lock().ownership.is_unconfirmed();
        let will_after = will_after.unwrap_or(expires_after).min(expires_after);
        tokio::time::sleep(will_after).await;
        if has_stored_will {
            self.wait_while_copy().await;
        }
        let had_will = {
            let mut state = session.state.lock();
            let had_will = state.will.is_some();
            self.release_will(&session, &mut state);
            if had_will && state.will.is_none() {
                state.changed();
            }
            had_will
        };
        if has_stored_will && had_will {
            self.report_stored_will(&session.name).await;
        }
        tokio::time::sleep(expires_after.saturating_sub(will_after)).await;
        // Dropping the timer aborts this task, so hold it until the end.
        let timer = {
            let mut state = session.state.lock();
            // Other members get the messages of shared subscriptions.
            let unshared =
                state.queue.to_confirm().filter(|(it, _)| it.message.mesh_group().is_none()).count();
            state.record_loss(unshared as u64 + state.spill.messages(), DropReason::Expired);
            state.timer.take()
        };
        self.end_now(&session);
        drop(timer);
    }

    /// Ends a session. A newer session of the same name stays registered.
    pub(super) fn end_now(&self, session: &Arc<Session>) {
        let mut by_name = self.0.by_name.lock();
        if by_name.get(&session.name).is_some_and(|current| Arc::ptr_eq(current, session)) {
            by_name.remove(&session.name);
        }
        drop(by_name);
        self.forget(session);
    }

    /// Tears down a session's subscriptions and state, and notifies its connection.
    fn forget(&self, session: &Arc<Session>) {
        let mut state = session.state.lock();
        if let Some(will) = state.will.take().filter(|_| !state.stored.is_will_under_way) {
            self.publish_will(*will, &mut state);
        }
        let unconfirmed = state.unconfirmed_shared();
        state.give_up();
        self.0.dropped.fetch_add(std::mem::take(&mut state.losses.dropped), Relaxed);
        let subscriptions = std::mem::take(&mut state.subscriptions);
        let timer = state.timer.take();
        drop(state);
        for Subscribed { wanted, interest, .. } in subscriptions.into_values() {
            self.router().unsubscribe(session.id, &wanted, interest);
        }
        self.pass_on(unconfirmed);
        drop(timer);
    }

    /// Looks up the retained values for an established subscription, and queues them.
    pub(super) async fn start(self, session: Arc<Session>, start: StartId, wanted: Arc<Subscription>) {
        let found = self.look_up_retained(&wanted.pattern).await;
        session.start(start, &wanted, &found);
    }

    /// Returns the retained values that match `pattern`. Logs a failure, and then returns none.
    pub(super) async fn look_up_retained(&self, pattern: &Pattern) -> Arc<RetainedValues> {
        self.router().retained(pattern).await.unwrap_or_else(|error| {
            tracing::warn!(%pattern, %error, "could not look up retained values for a client");
            Arc::default()
        })
    }

    /// Counts dropped messages that belong to no live session.
    pub(super) fn count_dropped(&self, messages: u64) {
        self.0.dropped.fetch_add(messages, Relaxed);
    }

    /// Returns the number of messages that sessions have dropped since the gateway started.
    pub fn dropped(&self) -> u64 {
        let dropped = |session: &Arc<Session>| session.state.lock().losses.dropped;
        let now: u64 = self.0.by_name.lock().values().map(dropped).sum();
        now + self.0.dropped.load(Relaxed) + self.router().lost()
    }

    /// Returns the sessions that this gateway owns, sorted by name.
    pub fn list(&self) -> Vec<SessionInfo> {
        let is_owned_here = |session: &Arc<Session>| {
            let state = session.state.lock();
            state.ownership.follows().is_none() && !state.is_will_only()
        };
        self.all().into_iter().filter(is_owned_here).map(|session| session.info()).collect()
    }

    /// Ends the sessions of a user, or the one with this id. Returns how many there were.
    pub fn end(&self, user: &str, id: Option<&str>) -> usize {
        let is_meant = |name: &SessionName| *name.user == *user && id.is_none_or(|id| *name.id == *id);
        let by_name = self.0.by_name.lock();
        let meant: Vec<Arc<Session>> =
            by_name.iter().filter(|(name, _)| is_meant(name)).map(|(_, session)| session.clone()).collect();
        drop(by_name);
        meant.iter().for_each(|session| self.end_now(session));
        meant.len()
    }
}

#[cfg(test)]
#[path = "sessions_test.rs"]
mod tests;
