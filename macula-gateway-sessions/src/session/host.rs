//! The sessions of a gateway by name, and the node, store and router on which they run.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula::pubsub::Turn;
use macula::state::VALUE_BYTES_MAX;
use macula::{Name, Node, NodeId};
use macula_gateway_clients::publish::{self, Ingress, Outgoing, PublishFailure, Reached};
use macula_gateway_clients::quota::{Exceeded, Quotas};
use macula_gateway_clients::state_usage::{OVERHEAD_BYTES, StateReservation, StateUsage};
use macula_gateway_clients::users::{Access, Rights};
use macula_mqtt::QoS;
use macula_proto::erase::{BoxFuture, boxed};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::activity::ActiveNames;
use super::occupancy::Occupancy;
use super::queue::{Limits, Queue};
use super::replication::Replication;
use super::sequences::Sequences;
use super::spill::Spill;
use super::state::{Session, SessionState};
use super::stored::LazyStore;
use super::subscriptions::{Changes, Subscribed};
use super::types::SessionInfo;
use crate::delivery::{SessionId, SessionName};
use crate::protocol::Ownership;
use crate::router::Router;
use crate::store::{Loaded, LoadedSession, SessionWriter, Store};

/// How long a publisher waits for the disk write after a local session fails to acknowledge its message.
const DISK_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum wait for the messages whose subscribers are still being looked up.
const UNSENT_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Host {
    node: Node,
    store: LazyStore,
    router: Arc<Router>,
    replication: Replication,
    quotas: Arc<Quotas>,
    pub state_usage: StateUsage,
    /// The user credentials that were last [enforced](super::Sessions::enforce_access).
    access: Mutex<Option<Access>>,
    by_name: Mutex<BTreeMap<SessionName, Arc<Session>>>,
    active: ActiveNames,
    /// Locked while `active` lacks the names that are being examined.
    reviewing: Mutex<()>,
    sequences: Mutex<Sequences>,
    last_id: AtomicU64,
    /// The highest id among the sessions that were restored from disk.
    last_restored_id: u64,
    /// Number of dropped messages not attributed to any live session.
    dropped: AtomicU64,
    /// The gateway's runtime, since an operator may end a session from any thread.
    runtime: Handle,
}

impl Host {
    /// Creates an empty host, and returns the sessions that an earlier run has stored. Blocks on disk I/O.
    pub(super) fn open(node: &Node, quotas: Arc<Quotas>) -> (Arc<Self>, Vec<LoadedSession>) {
        let earlier = node.operator().data_dir().filter(|data_dir| Store::is_in(data_dir));
        let (store, loaded) = earlier.and_then(Store::open).unzip();
        let Loaded { sessions, routed } = loaded.unwrap_or_default();
        let last_restored_id = sessions.iter().map(|loaded| loaded.session).max().unwrap_or(0);
        let router = Router::new(node.clone(), routed);
        let host = Self {
            node: node.clone(),
            store: LazyStore::new(node.clone(), earlier.map(|_| store)),
            replication: Replication::new(node.clone(), &router),
            router,
            quotas,
            state_usage: StateUsage::new(node.state()),
            access: Mutex::default(),
            by_name: Mutex::default(),
            active: ActiveNames::default(),
            reviewing: Mutex::default(),
            sequences: Mutex::default(),
            last_id: AtomicU64::new(last_restored_id),
            last_restored_id,
            dropped: AtomicU64::new(0),
            runtime: Handle::current(),
        };
        (Arc::new(host), sessions)
    }

    /// Unregisters and returns the named session, if `is_meant` selects it.
    pub(super) fn remove_if(
        &self,
        name: &SessionName,
        is_meant: impl FnOnce(&Arc<Session>) -> bool,
    ) -> Option<Arc<Session>> {
        let mut by_name = self.by_name.lock();
        by_name.get(name).is_some_and(is_meant).then(|| by_name.remove(name))?
    }

    pub(super) fn node(&self) -> &Node {
        &self.node
    }

    pub fn store(&self) -> Option<&Store> {
        self.store.get()
    }

    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Runs a task on the gateway's runtime until the node stops.
    pub(super) fn spawn_until_closed(&self, task: BoxFuture<'static, ()>) {
        self.runtime.spawn(boxed(self.node.closed().run_until_cancelled_owned(task)));
    }

    pub(super) fn len(&self) -> usize {
        self.by_name.lock().len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_name.lock().is_empty()
    }

    pub(super) fn router(&self) -> &Router {
        &self.router
    }

    pub(super) fn replication(&self) -> &Replication {
        &self.replication
    }

    /// Charges the user for a retained value that adds to the mesh's state. Boxed, since few messages do.
    pub fn reserve_retained(
        &self,
        user: &Arc<str>,
        message: &Outgoing,
    ) -> Result<Option<Box<StateReservation<'_>>>, Exceeded> {
        if !message.retain || message.payload.bytes.is_empty() {
            return Ok(None);
        }
        let topic = self.router().namespace.key(&message.topic);
        if self.node().operator().scope().is_some_and(|scope| !scope.may_leave(&self.node().realm(), &topic))
        {
            return Ok(None);
        }
        // A larger payload is stored on disk.
        let payload =
            Some(message.payload.bytes.len()).filter(|bytes| *bytes <= VALUE_BYTES_MAX).unwrap_or(0);
        let headers: usize =
            message.payload.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
        let usage = &self.state_usage;
        if usage.size(&topic) > (payload + headers) as u64 {
            return Ok(None);
        }
        let bytes = (OVERHEAD_BYTES + 3 * topic.as_str().len() + payload + headers) as u64;
        usage.refresh(&self.quotas.state_bytes, user, bytes);
        Ok(Some(Box::new(usage.reserve(&self.quotas.state_bytes, user, topic.into_owned(), bytes)?)))
    }

    pub(super) fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    /// Records the credentials that are being enforced, and returns the previous ones.
    pub(super) fn set_access(&self, access: Access) -> Option<Access> {
        self.access.lock().replace(access)
    }

    pub(super) fn known(&self, name: &SessionName) -> Option<Arc<Session>> {
        self.by_name.lock().get(name).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<Session>> {
        self.by_name.lock().values().cloned().collect()
    }

    /// Returns the sessions that [need a review](SessionState::needs_review), without visiting the idle ones.
    pub(super) fn to_review(&self) -> Vec<Arc<Session>> {
        let _reviewing = self.reviewing.lock();
        let names = std::mem::take(&mut *self.active.lock());
        let sessions = names.iter().filter_map(|name| self.known(name));
        sessions.filter(|session| session.state.reactivate_if(SessionState::needs_review)).collect()
    }

    /// Returns the named session, or creates an unconfirmed one.
    pub(super) fn known_or_new(&self, name: &SessionName) -> Arc<Session> {
        self.known(name).unwrap_or_else(|| {
            let rights = Arc::new(Rights::new(self.node(), &name.user).with_client(&name.id));
            let session = self.make(name, rights, self.limits(u16::MAX));
            session.state.lock().ownership = Ownership::unconfirmed(Default::default(), false);
            self.add(session)
        })
    }

    /// Creates a session without registering it.
    pub(super) fn make(&self, name: &SessionName, rights: Arc<Rights>, limits: Limits) -> Arc<Session> {
        let session = self.make_with_id(self.next_id(), name, rights, limits);
        let listed = self.access.lock().as_ref().and_then(|access| access.listed(&name.user));
        session.state.lock().credential = listed;
        session
    }

    pub(super) fn was_restored(&self, session: &Session) -> bool {
        session.id.0 <= self.last_restored_id
    }

    pub(super) fn next_id(&self) -> SessionId {
        SessionId(self.last_id.fetch_add(1, Relaxed) + 1)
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
        Session::new(id, name.clone(), rights, queue, spill, self.replication().clone(), self.active.clone())
    }

    /// Returns the named session, creating it if necessary, and whether it existed.
    pub(super) fn find_or_make(
        &self,
        name: SessionName,
        rights: &Arc<Rights>,
        limits: Limits,
    ) -> (Arc<Session>, bool) {
        let mut by_name = self.by_name.lock();
        if let Some(known) = by_name.get(&name) {
            return (known.clone(), true);
        }
        let session = self.make(&name, rights.clone(), limits);
        by_name.insert(name, session.clone());
        (session, false)
    }

    /// Reserves the next slot in the publish order of a session's client.
    pub(super) fn turn(&self, state: &mut SessionState, topic: &Name) -> Turn {
        let name = &state.name;
        state
            .sequence
            .get_or_insert_with(|| self.sequences.lock().of(name))
            .turn(&self.router().namespace.key(topic))
    }

    /// Waits until the router has had the messages that clients have begun to publish.
    pub(super) async fn flush_publishes(&self) {
        let unsent: Vec<_> = self.sequences.lock().all().map(|sequence| sequence.drained()).collect();
        let _ = timeout(UNSENT_TIMEOUT, async {
            for drained in unsent {
                drained.await;
            }
        })
        .await;
        self.router().flush().await;
    }

    pub(super) fn writer(&self, session: SessionId) -> Option<SessionWriter> {
        self.store.writer(session)
    }

    /// Registers and returns `session`, or returns the existing session of that name.
    pub(super) fn add(&self, session: Arc<Session>) -> Arc<Session> {
        let session = self.by_name.lock().entry(session.name.clone()).or_insert(session).clone();
        // A review may have discarded the name before the session was registered.
        self.active.lock().insert(session.name.clone());
        self.replication().session_added(&session.name);
        session
    }

    pub(super) fn limits(&self, in_flight: u16) -> Limits {
        let config = self.node.operator().config();
        let messages = config.gateway.queue_messages_max;
        let bytes = config.gateway.queue_bytes_max;
        Limits { messages, bytes, in_flight }
    }

    /// Caps a requested expiry interval at the configured maximum.
    pub(super) fn allowed_expiry(&self, asked: Duration) -> Duration {
        asked.min(self.node.operator().config().gateway.session_expiry_max)
    }

    /// Publishes an MQTT client's message. Success means that it is stored for all persistent sessions and durable
    /// subscriptions. Other clients that miss it are disconnected once their gateway can be reached.
    pub async fn publish(&self, rights: &Rights, message: Outgoing) -> Result<Reached, PublishFailure> {
        if message.qos == QoS::AtMostOnce {
            // At QoS 0, this only matters within a scope.
            let on_miss = self.node().operator().scope().and_then(|_| self.replication().miss_handler());
            return publish::publish(self.node(), rights, message, Ingress::Mqtt(on_miss)).await;
        }
        let on_miss = self.replication().publishing(&self.router().namespace.key(&message.topic));
        let lost = self.router().lost();
        let past_failures = || self.store().map_or(Some(0), Store::past_failures);
        let failures = past_failures();
        let declined = self.router().declined.load(Relaxed);
        let reached = publish::publish(self.node(), rights, message, Ingress::Mqtt(on_miss)).await?;
        // The client must learn this at once, because its later messages are accepted when the disk has recovered.
        let has_declined = self.router().declined.load(Relaxed) != declined;
        if reached.is_missed_here && (has_declined || failures.is_none() || past_failures() != failures) {
            return Err(PublishFailure::NotStored);
        }
        // Local sessions have no durable copy to fall back on, so the client has to resend.
        if reached.is_missed_here && (!self.router().flush().await || self.router().lost() > lost) {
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
        self.store.warning()
    }

    /// Flushes and closes the store. Later changes are not persisted.
    pub async fn close(&self) {
        if let Some(store) = self.store() {
            store.close().await;
        }
    }

    /// Counts dropped messages that belong to no live session.
    pub(super) fn count_dropped(&self, messages: u64) {
        self.dropped.fetch_add(messages, Relaxed);
    }

    /// Returns the number of messages that sessions have dropped since the gateway started.
    pub fn dropped(&self) -> u64 {
        let dropped = |session: &Arc<Session>| session.state.lock().losses.dropped;
        let now: u64 = self.by_name.lock().values().map(dropped).sum();
        now + self.dropped.load(Relaxed) + self.router().lost()
    }

    /// Counts messages that the durable subscription has lost. If `disconnects` is set, also disconnects the clients
    /// that may have missed them.
    pub(super) fn report_gap(&self, messages: u64, disconnects: bool) {
        tracing::warn!(
            messages,
            "messages for persistent sessions were dropped before they reached this gateway"
        );
        self.dropped.fetch_add(messages, Relaxed);
        self.router().interrupt_series();
        for session in self.all() {
            let mut state = session.state.lock();
            // The topics of the lost messages are unknown.
            if state.is_persistent() && state.subscriptions.has_durable() {
                state.losses.missed += messages;
            }
            if disconnects && state.is_persistent() && state.subscriptions.has_durable() {
                state.missed_message();
                if state.ownership.is_owner() && state.ownership.has_replicas() {
                    // The client's next connection then fetches the messages from the replicas.
                    state.ownership.set_partial(true);
                }
            }
        }
    }

    /// Disconnects every client with an unshared QoS 1 or 2 subscription, since the topics of the lost messages are
    /// unknown.
    /// `are_stored` means that persistent sessions get those messages from the durable subscription.
    pub(super) fn disconnect_reliable_subscribers(&self, are_stored: bool) {
        for session in self.all() {
            let mut state = session.state.lock();
            if state.subscriptions.has_durable() && !(are_stored && state.is_persistent()) {
                state.missed_message();
            }
        }
    }

    /// Returns the sessions that this gateway owns, sorted by name.
    pub fn list(&self) -> Vec<SessionInfo> {
        let is_owned_here = |session: &Arc<Session>| {
            let state = session.state.lock();
            state.ownership.follows().is_none() && !state.is_will_only()
        };
        self.all().into_iter().filter(is_owned_here).map(|session| session.info()).collect()
    }

    /// Returns the offline sessions whose clients last connected to one of the selected other gateways.
    pub(super) fn with_home(&self, is_meant: impl Fn(&NodeId) -> bool) -> Vec<Arc<Session>> {
        let mut sessions = self.to_review();
        sessions.retain(|session| {
            let state = session.state.lock();
            state.presence.is_offline() && state.ownership.claim().home.as_ref().is_some_and(&is_meant)
        });
        sessions
    }

    /// Updates the router after a session has [adopted](SessionState::subscribe_as) another gateway's subscriptions.
    pub(super) fn subscriptions_changed(&self, session: &Arc<Session>, changes: Changes) {
        for Subscribed { subscription, interest, .. } in changes.gone {
            self.router().unsubscribe(session.id, &subscription, interest);
        }
        changes.other.iter().for_each(|subscription| self.router().put(session.clone(), subscription));
    }
}
