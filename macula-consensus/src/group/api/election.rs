//! The application handle for an election.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::erase::boxed;
use macula_transport::Transport;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::LogStore;
use crate::group::error::{CoordinationError, Result};
use crate::group::session::client::{Client, SessionView};
use crate::group::session::query::Query;
use crate::group::session::watched::Observed;
use crate::group::wire::message::RequestBody;
use crate::objects::{Answer, CandidateInfo, ElectionName, FencingToken, GrantStatus, Leader, Request};

/// Default timeout for a request to the group.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// One node's view of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElectionView {
    /// The last known leader. A crashed leader remains here until its session expires.
    pub leader: Option<Leader>,
    /// Whether this node is the leader and its lease is valid.
    pub is_leader: bool,
}

/// Identifies a registered callback.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallbackId(u64);

/// A handle for campaigning in or observing an election. Clones refer to the same election.
///
/// # Guarantees
/// [`is_leader`](Self::is_leader) returns `true` on at most one node of the realm at a time, provided that
/// clocks drift by no more than [`HolderConfig::drift_permille`](crate::lease::HolderConfig). A
/// process can still be paused beyond its lease after that check. Work that only one node may perform should
/// therefore pass [`token`](Self::token) to a resource that rejects tokens lower than the highest it has
/// seen.
pub struct Election<T: Transport, S: LogStore> {
    name: ElectionName,
    client: Arc<Client<T, S>>,
    observed: Arc<Observed>,
    callbacks: Arc<Mutex<Callbacks>>,
}

macula_proto::opaque_debug!(Election<T: Transport, S: LogStore>);

#[derive(Default)]
struct Callbacks {
    last: u64,
    running: BTreeMap<CallbackId, DropGuard>,
}

impl<T: Transport, S: LogStore> Clone for Election<T, S> {
    fn clone(&self) -> Self {
        let Self { name, client, observed, callbacks } = self;
        Self {
            name: name.clone(),
            client: client.clone(),
            observed: observed.clone(),
            callbacks: callbacks.clone(),
        }
    }
}

impl<T: Transport, S: LogStore> Election<T, S> {
    pub(crate) fn new(client: Arc<Client<T, S>>, name: ElectionName) -> Self {
        let observed = client.watched.election(&name);
        Self { name, client, observed, callbacks: Arc::default() }
    }

    /// Returns the election's name.
    pub const fn name(&self) -> &ElectionName {
        &self.name
    }

    /// Becomes a candidate, or updates the value that observers see for this candidate.
    ///
    /// The node remains a candidate until it calls [`resign`](Self::resign), and campaigns again with a new
    /// session if its session is lost.
    ///
    /// Returns the grant, or the position in the queue. [`is_leader`](Self::is_leader) turns `true` shortly
    /// after a grant, and only then may the node act as leader.
    ///
    /// # Errors
    /// [`CoordinationError::Unavailable`] or [`NoGroup`](CoordinationError::NoGroup) if the group does not
    /// respond within ten seconds. The node still becomes a candidate as soon as it can.
    /// [`CoordinationError::Refused`] if a limit is exceeded.
    pub async fn campaign(&self, value: Bytes) -> Result<GrantStatus> {
        let answered = self.client.campaign(&self.name, value, REQUEST_TIMEOUT).await;
        if let Err(CoordinationError::Refused(_) | CoordinationError::Forbidden(_)) = &answered {
            self.observed.end_candidacy();
        }
        match answered? {
            Answer::Standing(grant_status) => Ok(grant_status),
            other => Err(CoordinationError::Protocol(format!("{other:?}"))),
        }
    }

    /// Withdraws this node's candidacy. If it is the leader, the next candidate takes over.
    ///
    /// [`is_leader`](Self::is_leader) returns `false` from the start of the call.
    ///
    /// # Errors
    /// [`CoordinationError::Unavailable`] if the request did not reach the group. The session then keeps its
    /// position in the election.
    pub async fn resign(&self) -> Result<()> {
        self.observed.end_candidacy();
        let Some(session) = self.client.session_now().session else { return Ok(()) };
        let election = self.name.clone();
        let campaign = *self.observed.request.lock();
        let resign = Request::Resign { session, election, campaign };
        let reply = self.client.requester.call(RequestBody::Request(resign), REQUEST_TIMEOUT).await?;
        let mut resigned = self.observed.resigned.lock();
        *resigned = reply.applied.max(*resigned);
        Ok(())
    }

    /// Returns whether this node is a candidate or the leader.
    pub fn is_candidate(&self) -> bool {
        self.observed.is_candidate()
    }

    /// Completes when the current candidacy is ended through this or any other handle. A later candidacy does
    /// not affect the returned future.
    pub fn resigned(&self) -> impl Future<Output = ()> + Send + 'static {
        self.observed.clone().candidacy_ended()
    }

    /// Returns whether this node is the leader. This is a local check of the lease against the clock.
    pub fn is_leader(&self) -> bool {
        self.token().is_some()
    }

    /// Returns the fencing token if this node is currently the leader.
    pub fn token(&self) -> Option<FencingToken> {
        let session = self.client.session_now().session?;
        let leader = self.observed.own(self.client.agent.me(), session)?;
        (!self.client.valid_for(session).is_zero()).then_some(leader.token)
    }

    /// Returns the remaining lease time, or zero if this node is not the leader.
    pub fn valid_for(&self) -> Duration {
        let session = self.client.session_now().session.filter(|_| self.is_leader());
        session.map_or(Duration::ZERO, |session| self.client.valid_for(session))
    }

    /// Returns the last known leader without contacting the group.
    pub fn leader(&self) -> Option<Leader> {
        self.observed.leader.borrow().clone()
    }

    /// Fetches the current leader from the group.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond.
    pub async fn get_leader(&self) -> Result<Option<Leader>> {
        let seen = self.client.requester.query(Query::Election(self.name.clone()), REQUEST_TIMEOUT).await?;
        Ok(seen.elections.into_iter().next().map(|election| election.leader))
    }

    /// Fetches up to 256 candidates in queue order, starting with the leader.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond.
    pub async fn get_members(&self) -> Result<Vec<CandidateInfo>> {
        Ok(self
            .client
            .requester
            .query(Query::Candidates(self.name.clone()), REQUEST_TIMEOUT)
            .await?
            .candidates)
    }

    /// Returns this node's current view.
    pub fn view(&self) -> ElectionView {
        ElectionView { leader: self.leader(), is_leader: self.is_leader() }
    }

    /// Returns a stream that yields the current view and then every change.
    pub fn changes(&self) -> ElectionChanges<T, S> {
        ElectionChanges {
            election: self.clone(),
            leader: self.observed.leader.subscribe(),
            session: self.client.session(),
            last: None,
        }
    }

    /// Alias for [`register_callback`](Self::register_callback).
    pub fn on_change(&self, callback: impl FnMut(ElectionView) + Send + 'static) -> CallbackId {
        self.register_callback(callback)
    }

    /// Calls `callback` with the current view and then on every change, including when this node's lease
    /// expires before a new leader is known.
    ///
    /// Calls are sequential, so a callback that blocks delays later ones.
    pub fn register_callback(&self, mut callback: impl FnMut(ElectionView) + Send + 'static) -> CallbackId {
        let mut changes = self.changes();
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        tokio::spawn(boxed(async move {
            loop {
                tokio::select! {
                    biased;
                    () = stopped.cancelled() => return,
                    view = changes.next() => callback(view),
                }
            }
        }));
        let mut callbacks = self.callbacks.lock();
        callbacks.last += 1;
        let id = CallbackId(callbacks.last);
        callbacks.running.insert(id, stop.drop_guard());
        id
    }

    /// Removes a callback. Returns whether it was registered.
    pub fn unregister_callback(&self, id: CallbackId) -> bool {
        self.callbacks.lock().running.remove(&id).is_some()
    }
}

/// The stream returned by [`Election::changes`].
pub struct ElectionChanges<T: Transport, S: LogStore> {
    election: Election<T, S>,
    leader: watch::Receiver<Option<Leader>>,
    session: watch::Receiver<SessionView>,
    last: Option<ElectionView>,
}

macula_proto::opaque_debug!(ElectionChanges<T: Transport, S: LogStore>);

impl<T: Transport, S: LogStore> ElectionChanges<T, S> {
    /// Waits for the view to change. The first call returns the current view immediately.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is dropped before it completes, no change is lost.
    pub async fn next(&mut self) -> ElectionView {
        loop {
            self.leader.borrow_and_update();
            let until = self.session.borrow_and_update().lease.until();
            let view = self.election.view();
            if self.last.as_ref() != Some(&view) {
                self.last = Some(view.clone());
                return view;
            }
            // A leader's view also changes when its lease expires.
            let left = until.since(self.election.client.now());
            tokio::select! {
                changed = self.leader.changed() => if changed.is_err() { std::future::pending::<()>().await; },
                changed = self.session.changed() => if changed.is_err() { std::future::pending::<()>().await; },
                () = tokio::time::sleep(left + Duration::from_millis(1)), if view.is_leader => {}
            }
        }
    }
}
