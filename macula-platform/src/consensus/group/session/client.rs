//! What this node wants of a realm's group, and holds there: one session for all its elections and locks.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use macula_proto::{Object, Timestamp, report};
use macula_transport::Transport;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::consensus::LogStore;
use crate::consensus::group::error::{CoordinationError, Result};
use crate::consensus::group::member::agent::Agent;
use crate::consensus::group::plant::Plant;
use crate::consensus::group::session::watched::{Campaign, Watched};
use crate::consensus::group::wire::message::Question;
use crate::consensus::lease::{Holder, HolderEffect, KeptAlive, Lease};
use crate::consensus::objects::{Answer, ElectionName, LockName, Nonce, Request, RequestId, SessionId};

/// How long one try to open a session takes; tries go on as long as one is wanted.
const OPEN_MAX: Duration = Duration::from_secs(5);

/// Between two tries of what must be heard in the end.
const AGAIN: Duration = Duration::from_secs(1);

/// Elections that a new session stands for at the same time.
const CAMPAIGNS_AT_ONCE: usize = 32;

/// How long a node that stops waits until its session is closed.
const CLOSE_MAX: Duration = Duration::from_secs(1);

/// The session of this node, as far as it may rely on it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct SessionView {
    pub(crate) session: Option<SessionId>,
    pub(crate) lease: Lease,
}

/// This node at the group of one realm.
pub(crate) struct Client<T: Transport, S: LogStore> {
    pub(crate) agent: Arc<Agent<T, S>>,
    session: watch::Sender<SessionView>,
    /// Numbers of the session's requests.
    requests: AtomicU64,
    is_session_wanted: watch::Sender<bool>,
    /// Why the last try to open a session failed.
    unopened: watch::Sender<Option<CoordinationError>>,
    pub(crate) watched: Watched,
}

impl<T: Transport, S: LogStore> Client<T, S> {
    pub(crate) fn new(agent: Arc<Agent<T, S>>) -> Arc<Self> {
        Arc::new(Self {
            agent,
            session: watch::Sender::new(SessionView::default()),
            requests: AtomicU64::new(0),
            is_session_wanted: watch::Sender::new(false),
            unopened: watch::Sender::default(),
            watched: Watched::default(),
        })
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.agent.env.clock.now()
    }

    /// The session now, with its lease.
    pub(crate) fn session(&self) -> watch::Receiver<SessionView> {
        self.session.subscribe()
    }

    pub(crate) fn session_now(&self) -> SessionView {
        *self.session.borrow()
    }

    /// For how long this node may rely on a session if the group is not heard again; nothing once it is over.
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

    /// The session, once there is one that this node may rely on: its first time to live may be over when the group
    /// answers late, until the first keep-alive is answered.
    ///
    /// # Errors
    /// This node has left the mesh, or the group goes on without it: there will be none.
    pub(crate) async fn open_session(&self) -> Result<SessionId> {
        self.is_session_wanted.send_replace(true);
        let mut session = self.session();
        loop {
            let view = *session.borrow_and_update();
            if let Some(session) = view.session.filter(|_| view.lease.valid(self.now())) {
                return Ok(session);
            }
            self.agent.may_ask()?;
            // Looked at again now and then, as nobody tells.
            let _ = tokio::time::timeout(AGAIN, session.changed()).await;
        }
    }

    /// There was no session to rely on within the time `waited`.
    pub(crate) fn no_session(&self, waited: Duration) -> CoordinationError {
        let why = match &*self.unopened.borrow() {
            Some(CoordinationError::Unavailable { why, .. }) => why.clone(),
            Some(forbidden @ CoordinationError::Forbidden(_)) => return forbidden.clone(),
            Some(other) => other.to_string(),
            None => "this node could not open a session or keep it alive".into(),
        };
        CoordinationError::Unavailable { realm: self.agent.realm.clone(), waited, why }
    }

    /// Returns when the group does not want to open a session: there will be none for a while.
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

    /// Keeps a session alive, from when one is wanted until told to stop; then it is closed.
    pub(crate) async fn keep_session(self: Arc<Self>, stop: CancellationToken) {
        loop {
            let wanted = async {
                let _ = self.is_session_wanted.subscribe().wait_for(|is_wanted| *is_wanted).await;
                self.new_session().await
            };
            let holder = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                holder = wanted => holder,
            };
            let session = holder.session();
            tokio::select! {
                biased;
                () = stop.cancelled() => {
                    self.show(SessionView::default());
                    self.watched.lose_holds(session);
                    let close = Request::CloseSession { session };
                    let _ = self.agent.request(close, CLOSE_MAX).await;
                    return;
                }
                () = self.hold(holder) => {}
                // Places in another group's log mean something else: a session of the same number could be anybody's.
                () = self.agent.until_elsewhere() => {}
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
            self.show(SessionView::default());
        }
    }

    fn show(&self, view: SessionView) {
        let before = self.session.send_replace(view);
        if before.session != view.session {
            self.watched.begin_session(view.session);
        }
    }

    async fn new_session(&self) -> Holder {
        let config = &self.agent.config;
        loop {
            // Each try is for another session: its time counts from when it was first asked for, and tries may go on for minutes.
            // One that is opened late by an earlier try ends by itself.
            let nonce = Nonce(self.agent.draw());
            let sent = self.now();
            let request = Request::OpenSession { nonce, ttl: config.session_ttl };
            match self.agent.request(request, OPEN_MAX).await {
                Ok(Answer::SessionOpened { session, ttl }) => {
                    self.unopened.send_replace(None);
                    let events = &self.agent.events;
                    report!(
                        events,
                        Debug,
                        "session_opened",
                        "this node has a session",
                        realm = self.agent.realm
                    );
                    return Holder::new(config.lease, session, ttl, sent, self.now());
                }
                Ok(other) => tracing::warn!(?other, "the group gave an unexpected answer"),
                Err(cause) => {
                    tracing::debug!(realm = %self.agent.realm, %cause, "no session yet");
                    self.unopened.send_replace(Some(cause));
                }
            }
            tokio::time::sleep(config.session_ttl).await;
        }
    }

    /// Keeps a session alive until it is lost.
    async fn hold(&self, mut holder: Holder) {
        self.requests.store(0, Ordering::Relaxed);
        self.show(SessionView { session: Some(holder.session()), lease: holder.lease() });
        self.campaign_again(holder.session());
        let mut answers = JoinSet::new();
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
                        let agent = self.agent.clone();
                        let ttl = self.agent.config.session_ttl;
                        answers.spawn(async move {
                            let reply = agent.ask(Question::KeepAlive(keep_alive), ttl).await.ok()?;
                            KeptAlive::decode(reply.answer).ok()
                        });
                    }
                    HolderEffect::Lease(lease) => {
                        let lease = self.counted(lease);
                        self.show(SessionView { session: Some(holder.session()), lease });
                    }
                    // Whoever asks compares the lease with the clock, and callbacks wait for its end by themselves.
                    HolderEffect::Lapsed => {}
                    HolderEffect::Lost(_) => return,
                }
            }
        }
    }

    /// The lease as it is shown.
    fn counted(&self, lease: Lease) -> Lease {
        let config = &self.agent.config;
        match config.has(Plant::LeaseFromReply) && lease.valid(self.now()) {
            true => lease.ending_at(self.now() + config.lease.span(config.session_ttl)),
            false => lease,
        }
    }

    /// Has something done, however often the group has to be asked, as long as a session lives. An error is a refusal.
    fn insist(
        &self,
        session: SessionId,
        request: Request,
    ) -> impl Future<Output = Result<()>> + Send + use<T, S> {
        let agent = self.agent.clone();
        let session_now = self.session();
        async move {
            while session_now.borrow().session == Some(session) {
                match agent.request(request.clone(), OPEN_MAX).await {
                    Ok(_) => return Ok(()),
                    Err(refusal @ (CoordinationError::Refused(_) | CoordinationError::Forbidden(_))) => {
                        return Err(refusal);
                    }
                    Err(cause) => tracing::debug!(%cause, "the group has not heard of it; asking again"),
                }
                tokio::time::sleep(AGAIN).await;
            }
            Ok(())
        }
    }

    /// Gives a lock back, or leaves its line, without anybody waiting for it.
    pub(crate) fn release_later(&self, lock: &LockName, session: SessionId, acquired: RequestId) {
        self.watched.release_hold(session, acquired);
        // Dropped outside of a runtime, the session's end has to do.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            // As long as the session lives, nobody else gets the lock, so the group must hear of it.
            runtime.spawn(self.insist(session, Request::Release { session, lock: lock.clone(), acquired }));
        }
    }

    /// There is a new session: what the last one stood for, this one does.
    fn campaign_again(&self, session: SessionId) {
        let again = |Campaign { election, observed, request, value }| {
            let campaigning = self.insist(session, Request::Campaign { session, election, request, value });
            async move {
                if let Err(cause) = campaigning.await {
                    observed.stand_down();
                    tracing::warn!(%cause, "this node is no longer a candidate");
                }
            }
        };
        let campaigns: Vec<_> =
            self.watched.campaigns(|| self.next_request()).into_iter().map(again).collect();
        let campaigns = futures_util::stream::iter(campaigns);
        tokio::spawn(campaigns.for_each_concurrent(CAMPAIGNS_AT_ONCE, |campaigning| campaigning));
    }

    /// Stands for an election, and says how it stands.
    pub(crate) async fn campaign(
        &self,
        election: &ElectionName,
        value: Bytes,
        patience: Duration,
    ) -> Result<Answer> {
        self.agent.may_use(Some(Object::Election(election.as_str())))?;
        let observed = self.watched.election(election);
        observed.stand(value.clone());
        let campaigning = async {
            let session = self.open_session().await?;
            let request = self.next_request();
            *observed.request.lock() = request;
            self.agent
                .request(Request::Campaign { session, election: election.clone(), request, value }, patience)
                .await
        };
        let campaigned = tokio::time::timeout(patience, campaigning).await;
        campaigned.unwrap_or_else(|_| Err(self.no_session(patience)))
    }
}
