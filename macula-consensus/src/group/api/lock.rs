//! The application handle for a lock.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::Object;
use macula_transport::{Transport, deadline_in};
use tokio::sync::watch;

use crate::LogStore;
use crate::group::api::election::REQUEST_TIMEOUT;
use crate::group::error::{CoordinationError, Result};
use crate::group::session::client::Client;
use crate::group::session::query::Query;
use crate::group::session::watched::Hold;
use crate::objects::{
    Answer, FencingToken, GrantStatus, LockMode, LockName, Refusal, Request, RequestId, RequestInfo,
    SessionId,
};

/// Interval at which a waiter polls its request, in case it missed the grant notification.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Timeout that `try_lock` applies first to opening a session and then to the reply. It is long enough for a
/// leader election.
const TRY_LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// A distributed lock. Clones refer to the same lock.
///
/// Waiters are served in FIFO order. Shared requests are granted together, but never overtake a waiting
/// exclusive request.
pub struct Lock<T: Transport, S: LogStore> {
    name: LockName,
    client: Arc<Client<T, S>>,
}

macula_proto::opaque_debug!(Lock<T: Transport, S: LogStore>);

impl<T: Transport, S: LogStore> Clone for Lock<T, S> {
    fn clone(&self) -> Self {
        Self { name: self.name.clone(), client: self.client.clone() }
    }
}

impl<T: Transport, S: LogStore> Lock<T, S> {
    pub(crate) const fn new(client: Arc<Client<T, S>>, name: LockName) -> Self {
        Self { name, client }
    }

    /// Returns the lock's name.
    pub const fn name(&self) -> &LockName {
        &self.name
    }

    /// Acquires the lock exclusively, waiting for at most `timeout`. Zero makes one [attempt](Self::try_lock).
    ///
    /// # Errors
    /// [`CoordinationError::Timeout`] if the lock stayed held. The request is withdrawn.
    /// [`CoordinationError::Unavailable`] if the request could not be queued.
    pub async fn acquire(&self, timeout: Duration) -> Result<LockGuard<T, S>> {
        self.wait_for(LockMode::Exclusive, timeout).await
    }

    /// Acquires the lock in shared mode, waiting for at most `timeout`.
    ///
    /// # Errors
    /// See [`acquire`](Self::acquire).
    pub async fn acquire_shared(&self, timeout: Duration) -> Result<LockGuard<T, S>> {
        self.wait_for(LockMode::Shared, timeout).await
    }

    /// Acquires the lock if it is free.
    ///
    /// # Errors
    /// [`CoordinationError::Busy`] if it is held, or [`CoordinationError::Unavailable`] if the group does not
    /// respond.
    pub async fn try_lock(&self, mode: LockMode) -> Result<LockGuard<T, S>> {
        let pending = tokio::select! {
            pending = self.pending(mode) => pending,
            refusal = self.client.refused_session() => Err(refusal),
            () = tokio::time::sleep(TRY_LOCK_TIMEOUT) => Err(self.client.no_session(TRY_LOCK_TIMEOUT)),
        };
        let pending = pending?;
        match pending.call(false, TRY_LOCK_TIMEOUT).await? {
            GrantStatus::Granted(token) => Ok(pending.granted(token)),
            GrantStatus::Busy | GrantStatus::Waiting { .. } => Err(CoordinationError::Busy),
        }
    }

    /// Fetches up to 256 holders and waiters, in queue order.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond.
    pub async fn requests(&self) -> Result<Vec<RequestInfo>> {
        Ok(self
            .client
            .requester
            .query(Query::LockRequests(self.name.clone()), REQUEST_TIMEOUT)
            .await?
            .requests)
    }

    async fn wait_for(&self, mode: LockMode, timeout: Duration) -> Result<LockGuard<T, S>> {
        if timeout.is_zero() {
            return match Box::pin(self.try_lock(mode)).await {
                Err(CoordinationError::Busy) => Err(CoordinationError::Timeout(timeout)),
                attempt => attempt,
            };
        }
        let until = deadline_in(timeout);
        loop {
            let pending = tokio::time::timeout_at(until, self.pending(mode)).await;
            let pending = pending.unwrap_or_else(|_| Err(self.client.no_session(timeout)))?;
            match tokio::time::timeout_at(until, pending.wait_for_grant()).await {
                // The grant may already have been lost while this node was suspended.
                Ok(Ok(token)) => {
                    let guard = pending.granted(token);
                    match tokio::time::timeout_at(until, guard.is_confirmed()).await {
                        Ok(true) => return Ok(guard),
                        Ok(false) => {}
                        Err(_) => return Err(CoordinationError::Timeout(timeout)),
                    }
                }
                // The queued request was lost with the session. Queue a new one.
                Ok(Err(CoordinationError::SessionLost)) => {}
                Ok(Err(cause)) => return Err(cause),
                Err(_) => return pending.give_up(timeout).await,
            }
        }
    }

    async fn pending(&self, mode: LockMode) -> Result<LockRequest<T, S>> {
        self.client.agent.guard.may_use(Some(Object::Lock(self.name.as_str())))?;
        let session = self.client.open_session().await?;
        let request = self.client.next_request();
        let hold = self.client.watched.hold(session, request);
        Ok(LockRequest { lock: self.clone(), session, request, mode, hold, is_over: false })
    }
}

/// A queued or granted lock request. Dropping it releases the request unless it has already ended.
struct LockRequest<T: Transport, S: LogStore> {
    lock: Lock<T, S>,
    session: SessionId,
    request: RequestId,
    mode: LockMode,
    hold: watch::Receiver<Hold>,
    is_over: bool,
}

impl<T: Transport, S: LogStore> LockRequest<T, S> {
    async fn call(&self, wait: bool, timeout: Duration) -> Result<GrantStatus> {
        let session = self.session;
        let request = self.request;
        let mode = self.mode;
        let acquire = Request::Acquire { session, lock: self.lock.name.clone(), request, mode, wait };
        match self.lock.client.requester.request(acquire, timeout).await {
            Ok(Answer::Standing(grant_status)) => Ok(grant_status),
            Ok(other) => Err(CoordinationError::Protocol(format!("{other:?}"))),
            Err(CoordinationError::Refused(
                Refusal::SessionUnknown(_) | Refusal::RequestOver(_) | Refusal::RequestLate(_),
            )) => Err(CoordinationError::SessionLost),
            Err(other) => Err(other),
        }
    }

    /// Queues the request and waits for the grant.
    async fn wait_for_grant(&self) -> Result<FencingToken> {
        let mut hold = self.hold.clone();
        loop {
            if let GrantStatus::Granted(token) = self.call(true, REQUEST_TIMEOUT).await? {
                return Ok(token);
            }
            let notified = async {
                loop {
                    match *hold.borrow_and_update() {
                        Hold::Granted(token) => return Ok(token),
                        Hold::Over => return Err(CoordinationError::SessionLost),
                        Hold::Waiting => {}
                    }
                    if hold.changed().await.is_err() {
                        return Err(CoordinationError::SessionLost);
                    }
                }
            };
            if let Ok(notified) = tokio::time::timeout(POLL_INTERVAL, notified).await {
                return notified;
            }
        }
    }

    /// Withdraws the request, or returns the guard if it was granted in the meantime.
    async fn give_up(mut self, waited: Duration) -> Result<LockGuard<T, S>> {
        let session = self.session;
        let acquired = self.request;
        let withdraw = Request::Withdraw { session, lock: self.lock.name.clone(), acquired };
        match self.lock.client.requester.request(withdraw, REQUEST_TIMEOUT).await {
            Ok(Answer::Standing(GrantStatus::Granted(token))) => return Ok(self.granted(token)),
            Ok(_) | Err(CoordinationError::Refused(_)) => {
                self.is_over = true;
                self.lock.client.watched.release_hold(session, acquired);
            }
            // The withdrawal may not have arrived. `Drop` retries it in the background.
            Err(_) => {}
        }
        Err(CoordinationError::Timeout(waited))
    }

    fn granted(self, token: FencingToken) -> LockGuard<T, S> {
        LockGuard { pending: self, token }
    }
}

impl<T: Transport, S: LogStore> Drop for LockRequest<T, S> {
    fn drop(&mut self) {
        if !self.is_over {
            self.lock.client.release_later(&self.lock.name, self.session, self.request);
        }
    }
}

/// A held lock. Dropping the guard releases the lock in the background. Call [`release`](Self::release) to
/// wait for the release.
///
/// # Guarantees
/// For exclusive locks, [`is_held`](Self::is_held) returns `true` on at most one node at a time. As with
/// elections, work done under the lock should pass [`token`](Self::token) to a resource that checks it.
#[must_use = "dropping it releases the lock"]
pub struct LockGuard<T: Transport, S: LogStore> {
    pending: LockRequest<T, S>,
    token: FencingToken,
}

macula_proto::opaque_debug!(LockGuard<T: Transport, S: LogStore>);

impl<T: Transport, S: LogStore> LockGuard<T, S> {
    /// Returns the fencing token of this grant.
    pub const fn token(&self) -> FencingToken {
        self.token
    }

    /// Returns whether the lock is shared or exclusive.
    pub const fn mode(&self) -> LockMode {
        self.pending.mode
    }

    /// Returns whether the lock is still held. This is a local check of the lease against the clock.
    pub fn is_held(&self) -> bool {
        !self.valid_for().is_zero()
    }

    /// Waits until the lease is valid. Returns `false` if the lock is lost first.
    async fn is_confirmed(&self) -> bool {
        let mut session = self.pending.lock.client.session();
        let mut hold = self.pending.hold.clone();
        loop {
            let is_over = matches!(*hold.borrow_and_update(), Hold::Over);
            if is_over || session.borrow_and_update().session != Some(self.pending.session) {
                return false;
            }
            if self.is_held() {
                return true;
            }
            let changed = tokio::select! {
                changed = session.changed() => changed,
                changed = hold.changed() => changed,
            };
            if changed.is_err() {
                return false;
            }
        }
    }

    /// Returns the remaining lease time, or zero if the lock is lost.
    pub fn valid_for(&self) -> Duration {
        let LockRequest { lock, session, hold, .. } = &self.pending;
        let is_lost = matches!(*hold.borrow(), Hold::Over);
        if is_lost { Duration::ZERO } else { lock.client.valid_for(*session) }
    }

    /// Completes when the lock is lost because the session ended or the lease expired.
    pub async fn lost(&self) {
        let mut session = self.pending.lock.client.session();
        let mut hold = self.pending.hold.clone();
        loop {
            hold.borrow_and_update();
            session.borrow_and_update();
            let left = self.valid_for();
            if left.is_zero() {
                return;
            }
            tokio::select! {
                changed = session.changed() => if changed.is_err() { return; },
                changed = hold.changed() => if changed.is_err() { return; },
                () = tokio::time::sleep(left + Duration::from_millis(1)) => {}
            }
        }
    }

    /// Releases the lock and waits for the group to confirm.
    ///
    /// # Errors
    /// [`CoordinationError::Unavailable`] if the group does not respond. The lock is then freed when this
    /// node's session ends.
    pub async fn release(mut self) -> Result<()> {
        self.pending.is_over = true;
        let LockRequest { lock, session, request, .. } = &self.pending;
        let session = *session;
        let acquired = *request;
        let release = Request::Release { session, lock: lock.name.clone(), acquired };
        let released = lock.client.requester.request(release, REQUEST_TIMEOUT).await;
        lock.client.watched.release_hold(session, acquired);
        match released {
            Ok(_) | Err(CoordinationError::Refused(_)) => Ok(()),
            Err(other) => Err(other),
        }
    }
}
