//! The client side of a realm's group. One session backs all of the node's elections and locks.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use macula_proto::erase::boxed;
use macula_proto::{Object, Timestamp, report};
use macula_transport::tasks::TaskSet;
use macula_transport::{Transport, deadline_in};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::LogStore;
use crate::group::error::{CoordinationError, Result};
use crate::group::injected_bug::CoordinationBug;
use crate::group::member::agent::Agent;
use crate::group::member::rollback::DiskAudit;
use crate::group::member::run::Participant;
use crate::group::session::watched::{Campaign, Watched};
use crate::group::session::writers::IdleWriters;
use crate::group::wire::client::Requester;
use crate::group::wire::message::RequestBody;
use crate::group::wire::messenger::Messenger;
use crate::group::wire::server::Responder;
use crate::lease::{Holder, HolderEffect, KeptAlive, Lease};
use crate::objects::{Answer, ElectionName, LockName, Nonce, Request, RequestId, SessionId};

/// Timeout for one attempt of a request that is retried indefinitely, such as opening a session.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay between retries of a request that must eventually succeed.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of concurrent campaigns after a new session opens.
const CONCURRENT_CAMPAIGNS_MAX: usize = 32;

/// Timeout for closing the session on shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Time after which an unused session is closed in a mesh with private or metered nodes, so that the keep-alives
/// stop and the group can become quiet.
const SESSION_IDLE_MAX: Duration = Duration::from_secs(5);

/// Interval at which a node checks whether its session is in use.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of [delegated leases](crate::DelegatedLease). It leaves room below the group's limit of sessions per node.
pub(crate) const DELEGATED_MAX: usize = 768;

/// The current session and its lease.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct SessionView {
    pub(crate) session: Option<SessionId>,
    pub(crate) lease: Lease,
}

/// This node's client for the group of one realm.
pub(crate) struct Client<T: Transport, S: LogStore> {
    pub(crate) agent: Arc<Agent<T, S>>,
    pub(crate) messenger: Arc<Messenger<T, S>>,
    pub(crate) audit: Arc<DiskAudit<T, S>>,
    pub(crate) responder: Arc<Responder<T, S>>,
    pub(crate) requester: Arc<Requester<T, S>>,
    pub(crate) participant: Arc<Participant<T, S>>,
    session: watch::Sender<SessionView>,
    /// The last request id used in the session.
    requests: AtomicU64,
    is_session_wanted: watch::Sender<bool>,
    /// Time until which the session counts as used. Locked while the session is handed out or given up.
    used_until: Mutex<Instant>,
    /// Error from the last attempt to open a session.
    unopened: watch::Sender<Option<CoordinationError>>,
    pub(crate) watched: Watched,
    pub(crate) idle_writers: IdleWriters,
    pub(crate) delegated: Arc<Semaphore>,
}

impl<T: Transport, S: LogStore> Client<T, S> {
    pub(crate) fn new(agent: Arc<Agent<T, S>>) -> Arc<Self> {
        let messenger = Messenger::new(agent.clone());
        let audit = DiskAudit::new(agent.clone(), messenger.clone());
        let responder = Responder::new(agent.clone(), messenger.clone(), audit.clone());
        let requester = Requester::new(agent.clone(), messenger.clone(), responder.clone());
        let participant = Participant::new(
            agent.clone(),
            messenger.clone(),
            audit.clone(),
            responder.clone(),
            requester.clone(),
        );
        Arc::new(Self {
            agent,
            messenger,
            audit,
            responder,
            requester,
            participant,
            session: watch::Sender::new(SessionView::default()),
            requests: AtomicU64::new(0),
            is_session_wanted: watch::Sender::new(false),
            used_until: Mutex::new(Instant::now()),
            unopened: watch::Sender::default(),
            watched: Watched::default(),
            idle_writers: IdleWriters::default(),
            delegated: Arc::new(Semaphore::new(DELEGATED_MAX)),
        })
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.agent.env.clock.now()
    }

    /// Subscribes to the session and its lease.
    pub(crate) fn session(&self) -> watch::Receiver<SessionView> {
        self.session.subscribe()
    }

    pub(crate) fn session_now(&self) -> SessionView {
        *self.session.borrow()
    }

    /// Returns the remaining lease time of `session`, or zero if it has ended.
    pub(crate) fn valid_for(&self, session: SessionId) -> Duration {
        let view = self.session_now();
        let now = self.now();
        match view.session == Some(session) && view.lease.valid(now) {
            true => view.lease.until().since(now),
            false => Duration::ZERO,
        }
    }

    pub(crate) fn next_request(&self) -> RequestId {
        RequestId(self.requests.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Waits for a session with a valid lease. If the reply that opens the session arrives too late, the
    /// lease becomes valid only once the first keep-alive is acknowledged.
    ///
    /// # Errors
    /// Fails if this node has left the mesh or its group was superseded.
    pub(crate) async fn open_session(&self) -> Result<SessionId> {
        let mut session = self.session();
        loop {
            self.use_session_for(Duration::ZERO);
            let view = *session.borrow_and_update();
            if let Some(session) = view.session.filter(|_| view.lease.valid(self.now())) {
                return Ok(session);
            }
            self.agent.check_can_call()?;
            // Poll, since there is no notification for `check_can_call`.
            let _ = tokio::time::timeout(RETRY_DELAY, session.changed()).await;
        }
    }

    /// Requests a session, and prevents it from being closed as unused for at least `duration`.
    pub(crate) fn use_session_for(&self, duration: Duration) {
        let mut used_until = self.used_until.lock();
        *used_until = deadline_in(duration).max(*used_until);
        self.is_session_wanted.send_if_modified(|is_wanted| !std::mem::replace(is_wanted, true));
    }

    /// Completes once the session has been unused for [`SESSION_IDLE_MAX`], and withdraws it from callers.
    async fn give_up_unused_session(&self) {
        loop {
            tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
            let is_idle = self.used_until.lock().elapsed() >= SESSION_IDLE_MAX;
            if self.watched.needs_session() || (is_idle && !self.agent.saves_traffic()) {
                self.use_session_for(Duration::ZERO);
            }
            let used_until = self.used_until.lock();
            if is_idle && used_until.elapsed() >= SESSION_IDLE_MAX {
                self.is_session_wanted.send_replace(false);
                self.unopened.send_replace(None);
                return self.publish_view(SessionView::default());
            }
        }
    }

    /// Builds the error for a session that did not become available within `waited`.
    pub(crate) fn no_session(&self, waited: Duration) -> CoordinationError {
        let why = match &*self.unopened.borrow() {
            Some(CoordinationError::Unavailable { why, .. }) => why.clone(),
            Some(forbidden @ CoordinationError::Forbidden(_)) => return forbidden.clone(),
            Some(other) => other.to_string(),
            None => "this node could not open a session or keep it alive".into(),
        };
        CoordinationError::Unavailable { realm: self.agent.realm.clone(), waited, why }
    }

    /// Completes when the group refuses to open a session.
    pub(crate) async fn refused_session(&self) -> CoordinationError {
        let is_refusal = |cause: &Option<_>| {
            matches!(cause, Some(CoordinationError::Refused(_) | CoordinationError::Forbidden(_)))
        };
        let mut unopened = self.unopened.subscribe();
        let refusal = unopened.wait_for(is_refusal).await.map_or(None, |refusal| refusal.clone());
        match refusal {
            Some(refusal) => refusal,
            None => std::future::pending().await,
        }
    }

    /// Maintains a session while it is needed, and closes it when `stop` is cancelled.
    pub(crate) async fn maintain_session(self: Arc<Self>, stop: CancellationToken) {
        loop {
            let wanted = async {
                let _ = self.is_session_wanted.subscribe().wait_for(|is_wanted| *is_wanted).await;
                tokio::select! {
                    biased;
                    holder = self.new_session() => Some(holder),
                    () = self.give_up_unused_session() => None,
                }
            };
            let holder = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                holder = wanted => holder,
            };
            let Some(holder) = holder else { continue };
            let session = holder.session();
            tokio::select! {
                biased;
                () = stop.cancelled() => {
                    self.publish_view(SessionView::default());
                    self.watched.lose_holds(session);
                    let close = Request::CloseSession { session };
                    let _ = self.requester.request(close, CLOSE_TIMEOUT).await;
                    return;
                }
                () = self.hold(holder) => {}
                () = self.give_up_unused_session() => {
                    self.watched.lose_holds(session);
                    // If this fails, the session expires.
                    let _ = self.requester.request(Request::CloseSession { session }, CLOSE_TIMEOUT).await;
                    continue;
                }
                // Session ids are log positions, so in another group the same id may belong to any node.
                () = self.agent.wait_for_group_change() => {}
            }
            self.agent.metrics.sessions_lost.inc();
            report!(
                self.agent.events,
                Warn,
                "session_lost",
                "this node's session ended: it has lost its locks and elections",
                realm = self.agent.realm,
                session = session
            );
            self.watched.lose_holds(session);
            self.publish_view(SessionView::default());
        }
    }

    fn publish_view(&self, view: SessionView) {
        let before = self.session.send_replace(view);
        if before.session != view.session {
            self.watched.begin_session(view.session);
        }
    }

    async fn new_session(&self) -> Holder {
        let config = &self.agent.config;
        loop {
            // Use a new nonce for each attempt. With the same nonce, the lease would count from the first
            // attempt, and retries can last for minutes. If an earlier attempt opens a session late, that
            // session simply expires.
            let nonce = Nonce(self.agent.draw());
            let sent = self.now();
            let request = Request::OpenSession { nonce, ttl: config.session_ttl };
            match self.requester.request(request, ATTEMPT_TIMEOUT).await {
                Ok(Answer::SessionOpened { session, ttl }) => {
                    self.unopened.send_replace(None);
                    let events = &self.agent.events;
                    report!(events, Debug, "session_opened", "opened a session", realm = self.agent.realm);
                    return Holder::new(config.lease, session, ttl, sent, self.now());
                }
                Ok(other) => tracing::warn!(?other, "the group gave an unexpected answer"),
                Err(cause) => {
                    tracing::debug!(realm = %self.agent.realm, %cause, "could not open a session yet");
                    self.unopened.send_replace(Some(cause));
                }
            }
            tokio::time::sleep(config.session_ttl).await;
        }
    }

    /// Sends keep-alives until the session is lost.
    async fn hold(&self, mut holder: Holder) {
        self.requests.store(0, Ordering::Relaxed);
        self.publish_view(SessionView { session: Some(holder.session()), lease: holder.lease() });
        self.campaign_again(holder.session());
        let mut answers = TaskSet::default();
        let mut out = Vec::new();
        while let Some(deadline) = holder.deadline() {
            tokio::select! {
                biased;
                Some(answer) = answers.join_next() => {
                    if let Ok(Some(answer)) = answer {
                        holder.on_answer(self.now(), answer, &mut out);
                    }
                }
                () = tokio::time::sleep(deadline.since(self.now())) => holder.on_timeout(self.now(), &mut out),
            }
            for effect in out.drain(..) {
                match effect {
                    HolderEffect::Send(keep_alive) => {
                        let requester = self.requester.clone();
                        let ttl = holder.ttl();
                        answers.spawn(boxed(async move {
                            let reply = requester.call(RequestBody::KeepAlive(keep_alive), ttl).await.ok()?;
                            KeptAlive::decode(reply.answer).ok()
                        }));
                    }
                    HolderEffect::Lease(lease) => {
                        let lease = self.published_lease(lease);
                        self.publish_view(SessionView { session: Some(holder.session()), lease });
                    }
                    // No notification is needed: readers compare the lease with the clock, and callbacks have
                    // their own timers.
                    HolderEffect::Lapsed => {}
                    HolderEffect::Lost(_) => return,
                }
            }
        }
    }

    /// Returns the lease to publish. It differs from `lease` only if a test has injected a bug.
    fn published_lease(&self, lease: Lease) -> Lease {
        let config = &self.agent.config;
        match config.has(CoordinationBug::LeaseFromReply) && lease.valid(self.now()) {
            true => lease.ending_at(self.now() + config.lease.span(config.session_ttl)),
            false => lease,
        }
    }

    /// Retries `request` for as long as `session` is current. Fails only if the group refuses it.
    fn retry_in_session(
        &self,
        session: SessionId,
        request: Request,
    ) -> impl Future<Output = Result<()>> + Send + use<T, S> {
        let requester = self.requester.clone();
        let session_now = self.session();
        async move {
            while session_now.borrow().session == Some(session) {
                match requester.request(request.clone(), ATTEMPT_TIMEOUT).await {
                    Ok(_) => return Ok(()),
                    Err(refusal @ (CoordinationError::Refused(_) | CoordinationError::Forbidden(_))) => {
                        return Err(refusal);
                    }
                    Err(cause) => tracing::debug!(%cause, "the request did not reach the group; retrying"),
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Ok(())
        }
    }

    /// Releases or withdraws a lock request in the background.
    pub(crate) fn release_later(&self, lock: &LockName, session: SessionId, acquired: RequestId) {
        self.watched.release_hold(session, acquired);
        // Outside a runtime, the lock is released when the session ends.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            // Retry until it succeeds, since the lock stays blocked for as long as the session lives.
            runtime.spawn(boxed(
                self.retry_in_session(session, Request::Release { session, lock: lock.clone(), acquired }),
            ));
        }
    }

    /// Re-enters all of this node's elections with a new session.
    fn campaign_again(&self, session: SessionId) {
        let again = |Campaign { election, observed, request, value }| {
            let campaigning =
                self.retry_in_session(session, Request::Campaign { session, election, request, value });
            async move {
                if let Err(cause) = campaigning.await {
                    observed.end_candidacy();
                    tracing::warn!(%cause, "this node is no longer a candidate");
                }
            }
        };
        let campaigns: Vec<_> =
            self.watched.campaigns(|| self.next_request()).into_iter().map(again).collect();
        let campaigns = futures_util::stream::iter(campaigns);
        tokio::spawn(boxed(
            campaigns.for_each_concurrent(CONCURRENT_CAMPAIGNS_MAX, |campaigning| campaigning),
        ));
    }

    /// Campaigns in an election and returns the group's answer.
    pub(crate) async fn campaign(
        &self,
        election: &ElectionName,
        value: Bytes,
        timeout: Duration,
    ) -> Result<Answer> {
        self.agent.guard.may_use(Some(Object::Election(election.as_str())))?;
        let observed = self.watched.election(election);
        observed.start_candidacy(value.clone());
        let campaigning = async {
            let session = self.open_session().await?;
            let request = self.next_request();
            *observed.request.lock() = request;
            self.requester
                .request(Request::Campaign { session, election: election.clone(), request, value }, timeout)
                .await
        };
        let campaigned = tokio::time::timeout(timeout, campaigning).await;
        campaigned.unwrap_or_else(|_| Err(self.no_session(timeout)))
    }
}
