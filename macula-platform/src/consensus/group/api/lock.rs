//! Locks, as applications use them.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::Object;
use macula_transport::Transport;
use tokio::sync::watch;

use crate::consensus::LogStore;
use crate::consensus::group::api::election::PATIENCE;
use crate::consensus::group::error::{CoordinationError, Result};
use crate::consensus::group::session::client::Client;
use crate::consensus::group::session::seen::Look;
use crate::consensus::group::session::watched::Hold;
use crate::consensus::objects::{
    Answer, FencingToken, LockMode, LockName, Refusal, Request, RequestId, RequestInfo, SessionId, Standing,
};

/// Who waits in line asks so often how it stands, should it have missed what it was told.
const ASK_AGAIN: Duration = Duration::from_secs(2);

/// Who takes a lock now or not at all waits so long for a session, and so long for an answer: the group may be electing its leader.
const TRY_MAX: Duration = Duration::from_secs(3);

/// A lock of a realm. Clones are the same lock.
///
/// Who waits is served in order; shared holders are let in together, but not past somebody who waits for the lock alone.
pub struct Lock<T: Transport, S: LogStore> {
    name: LockName,
    client: Arc<Client<T, S>>,
}

impl<T: Transport, S: LogStore> Clone for Lock<T, S> {
    fn clone(&self) -> Self {
        Self { name: self.name.clone(), client: self.client.clone() }
    }
}

impl<T: Transport, S: LogStore> Lock<T, S> {
    pub(crate) const fn new(client: Arc<Client<T, S>>, name: LockName) -> Self {
        Self { name, client }
    }

    /// Its name.
    pub const fn name(&self) -> &LockName {
        &self.name
    }

    /// Waits for the lock, alone, for at most `timeout`.
    ///
    /// # Errors
    /// [`CoordinationError::Timeout`]: others have it, and it waits no more. [`CoordinationError::Unavailable`]: the group did not
    /// even put it in line.
    pub async fn acquire(&self, timeout: Duration) -> Result<LockGuard<T, S>> {
        self.wait_for(LockMode::Exclusive, timeout).await
    }

    /// The same, together with others who share it.
    ///
    /// # Errors
    /// The same.
    pub async fn acquire_shared(&self, timeout: Duration) -> Result<LockGuard<T, S>> {
        self.wait_for(LockMode::Shared, timeout).await
    }

    /// Takes the lock if it is free.
    ///
    /// # Errors
    /// [`CoordinationError::Busy`] if it is not; [`CoordinationError::Unavailable`] if nobody can tell.
    pub async fn try_lock(&self, mode: LockMode) -> Result<LockGuard<T, S>> {
        let place = tokio::select! {
            place = self.place(mode) => place,
            refusal = self.client.refused_session() => Err(refusal),
            () = tokio::time::sleep(TRY_MAX) => Err(self.client.no_session(TRY_MAX)),
        };
        let place = place?;
        match place.ask(false, TRY_MAX).await? {
            Standing::Granted(token) => Ok(place.granted(token)),
            Standing::Busy | Standing::Waiting { .. } => Err(CoordinationError::Busy),
        }
    }

    /// Who holds it and who waits, in order; at most 256.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not answer.
    pub async fn requests(&self) -> Result<Vec<RequestInfo>> {
        Ok(self.client.agent.look(Look::LockRequests(self.name.clone()), PATIENCE).await?.requests)
    }

    async fn wait_for(&self, mode: LockMode, timeout: Duration) -> Result<LockGuard<T, S>> {
        let until = tokio::time::Instant::now() + timeout;
        loop {
            let place = tokio::time::timeout_at(until, self.place(mode)).await;
            let place = place.unwrap_or_else(|_| Err(self.client.no_session(timeout)))?;
            match tokio::time::timeout_at(until, place.stand_in_line()).await {
                // This node may have slept while its turn came and went.
                Ok(Ok(token)) => {
                    let guard = place.granted(token);
                    match tokio::time::timeout_at(until, guard.counts()).await {
                        Ok(true) => return Ok(guard),
                        Ok(false) => {}
                        Err(_) => return Err(CoordinationError::Timeout(timeout)),
                    }
                }
                // The session was lost, and the place in line with it: again, from the end.
                Ok(Err(CoordinationError::SessionLost)) => {}
                Ok(Err(cause)) => return Err(cause),
                Err(_) => return place.give_up(timeout).await,
            }
        }
    }

    async fn place(&self, mode: LockMode) -> Result<Place<T, S>> {
        self.client.agent.may_use(Some(Object::Lock(self.name.as_str())))?;
        let session = self.client.open_session().await?;
        let request = self.client.next_request();
        let hold = self.client.watched.hold(session, request);
        Ok(Place { lock: self.clone(), session, request, mode, hold, is_over: false })
    }
}

/// A place in a lock's line: the first one holds the lock. It is given up when it is dropped, unless it is over.
struct Place<T: Transport, S: LogStore> {
    lock: Lock<T, S>,
    session: SessionId,
    request: RequestId,
    mode: LockMode,
    hold: watch::Receiver<Hold>,
    is_over: bool,
}

impl<T: Transport, S: LogStore> Place<T, S> {
    async fn ask(&self, wait: bool, patience: Duration) -> Result<Standing> {
        let session = self.session;
        let request = self.request;
        let mode = self.mode;
        let acquire = Request::Acquire { session, lock: self.lock.name.clone(), request, mode, wait };
        match self.lock.client.agent.request(acquire, patience).await {
            Ok(Answer::Standing(standing)) => Ok(standing),
            Ok(other) => Err(CoordinationError::Protocol(format!("{other:?}"))),
            Err(CoordinationError::Refused(
                Refusal::SessionUnknown(_) | Refusal::RequestOver(_) | Refusal::RequestLate(_),
            )) => Err(CoordinationError::SessionLost),
            Err(other) => Err(other),
        }
    }

    /// Waits until it is granted.
    async fn stand_in_line(&self) -> Result<FencingToken> {
        let mut hold = self.hold.clone();
        loop {
            if let Standing::Granted(token) = self.ask(true, PATIENCE).await? {
                return Ok(token);
            }
            let told = async {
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
            if let Ok(told) = tokio::time::timeout(ASK_AGAIN, told).await {
                return told;
            }
        }
    }

    /// Leaves the line, unless it was granted meanwhile.
    async fn give_up(mut self, waited: Duration) -> Result<LockGuard<T, S>> {
        let session = self.session;
        let acquired = self.request;
        let withdraw = Request::Withdraw { session, lock: self.lock.name.clone(), acquired };
        match self.lock.client.agent.request(withdraw, PATIENCE).await {
            Ok(Answer::Standing(Standing::Granted(token))) => return Ok(self.granted(token)),
            Ok(_) | Err(CoordinationError::Refused(_)) => {
                self.is_over = true;
                self.lock.client.watched.release_hold(session, acquired);
            }
            // The group has not heard of it: it is told until it has.
            Err(_) => {}
        }
        Err(CoordinationError::Timeout(waited))
    }

    fn granted(self, token: FencingToken) -> LockGuard<T, S> {
        LockGuard { place: self, token }
    }
}

impl<T: Transport, S: LogStore> Drop for Place<T, S> {
    fn drop(&mut self) {
        if !self.is_over {
            self.lock.client.release_later(&self.lock.name, self.session, self.request);
        }
    }
}

/// A lock that is held. Dropping it gives it back soon; [`release`](Self::release) does so before it returns.
///
/// # Guarantees
/// At any moment at most one node gets `true` from [`is_held`](Self::is_held) of a guard that holds the lock alone. As with
/// elections, what is done under the lock should carry [`token`](Self::token) to a resource that checks it.
pub struct LockGuard<T: Transport, S: LogStore> {
    place: Place<T, S>,
    token: FencingToken,
}

impl<T: Transport, S: LogStore> LockGuard<T, S> {
    /// The fencing token of this grant.
    pub const fn token(&self) -> FencingToken {
        self.token
    }

    /// How it is held.
    pub const fn mode(&self) -> LockMode {
        self.place.mode
    }

    /// Whether the lock is held now: compares the lease with the clock, and asks nobody.
    pub fn is_held(&self) -> bool {
        !self.valid_for().is_zero()
    }

    /// Waits until it is known whether the lock is held: `false` if it was lost before this node could rely on it.
    async fn counts(&self) -> bool {
        let mut session = self.place.lock.client.session();
        let mut hold = self.place.hold.clone();
        loop {
            let is_over = matches!(*hold.borrow_and_update(), Hold::Over);
            if is_over || session.borrow_and_update().session != Some(self.place.session) {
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

    /// For how long the lock may be relied on if the group is not heard again; nothing once it is lost.
    pub fn valid_for(&self) -> Duration {
        let Place { lock, session, hold, .. } = &self.place;
        let is_lost = matches!(*hold.borrow(), Hold::Over);
        if is_lost { Duration::ZERO } else { lock.client.valid_for(*session) }
    }

    /// Returns when the lock is lost: the session of this node ended, or its lease ran out.
    pub async fn lost(&self) {
        let mut session = self.place.lock.client.session();
        let mut hold = self.place.hold.clone();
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

    /// Gives the lock back, and returns when the group knows.
    ///
    /// # Errors
    /// [`CoordinationError::Unavailable`] if it does not answer; then the lock is free when this node's session ends.
    pub async fn release(mut self) -> Result<()> {
        self.place.is_over = true;
        let Place { lock, session, request, .. } = &self.place;
        let session = *session;
        let acquired = *request;
        let release = Request::Release { session, lock: lock.name.clone(), acquired };
        let released = lock.client.agent.request(release, PATIENCE).await;
        lock.client.watched.release_hold(session, acquired);
        match released {
            Ok(_) | Err(CoordinationError::Refused(_)) => Ok(()),
            Err(other) => Err(other),
        }
    }
}
