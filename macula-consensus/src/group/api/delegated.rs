//! Locks and candidacies that a node holds for another process, such as a gateway's client.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use macula_proto::Object;
use macula_proto::erase::boxed;
use macula_transport::Transport;
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{sleep, timeout};

use crate::group::api::election::REQUEST_TIMEOUT;
use crate::group::error::{CoordinationError, Result};
use crate::group::session::client::{Client, DELEGATED_MAX};
use crate::group::session::query::Query;
use crate::group::wire::message::RequestBody;
use crate::lease::{KeepAlive, KeepAliveOutcome, KeptAlive};
use crate::objects::limits::Bounded;
use crate::objects::{
    Answer, ElectionName, FencingToken, GrantStatus, LockMode, LockName, Nonce, Refusal, Request, RequestId,
    SessionId,
};
use crate::{GroupId, LogStore};

/// Bounds of the interval at which a waiter polls its lock. The node's watch stream covers only its own session.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// The object of a [`DelegatedLease`].
#[derive(Clone, Debug)]
pub enum LeaseTarget {
    /// A lock in the given mode.
    Lock(LockName, LockMode),
    /// The leadership of an election, with the value that observers see.
    Election(ElectionName, Bytes),
}

/// A lock or leadership with a session of its own, which only [`renew`](Self::renew) keeps alive.
///
/// The holder may be out of reach, so dropping a lease that was renewed does not release it. It expires instead.
#[must_use = "the lease expires unless it is renewed"]
pub struct DelegatedLease<T: Transport, S: LogStore> {
    client: Arc<Client<T, S>>,
    group: Option<GroupId>,
    session: SessionId,
    ttl: Duration,
    token: FencingToken,
    keep_alives: AtomicU64,
    /// Whether the holder may be relying on the lease.
    is_relied_on: AtomicBool,
    is_released: AtomicBool,
    /// Held until the session has ended.
    permit: Option<OwnedSemaphorePermit>,
    runtime: Handle,
}

macula_proto::opaque_debug!(DelegatedLease<T: Transport, S: LogStore>);

impl<T: Transport, S: LogStore> DelegatedLease<T, S> {
    pub(crate) async fn acquire(
        client: Arc<Client<T, S>>,
        target: LeaseTarget,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Self> {
        client.agent.guard.may_use(Some(match &target {
            LeaseTarget::Lock(name, _) => Object::Lock(name.as_str()),
            LeaseTarget::Election(name, _) => Object::Election(name.as_str()),
        }))?;
        let mut lease = Self::open(client, ttl).await?;
        lease.token = tokio::select! {
            token = lease.wait_for_grant(&target, wait) => token?,
            error = lease.keep_alive_until_lost() => return Err(error),
        };
        Ok(lease)
    }

    async fn open(client: Arc<Client<T, S>>, ttl: Duration) -> Result<Self> {
        let full = |_| Refusal::Full { of: Bounded::SessionsOfNode, bound: DELEGATED_MAX as u64 };
        let permit = client.delegated.clone().try_acquire_owned().map_err(full)?;
        let open = Request::OpenSession { nonce: Nonce(client.agent.draw()), ttl };
        match client.requester.request(open, REQUEST_TIMEOUT).await? {
            Answer::SessionOpened { session, ttl } => Ok(Self {
                group: client.agent.group_id(),
                client,
                session,
                ttl,
                token: FencingToken::default(),
                keep_alives: AtomicU64::new(0),
                is_relied_on: AtomicBool::new(false),
                is_released: AtomicBool::new(false),
                permit: Some(permit),
                runtime: Handle::current(),
            }),
            other => Err(CoordinationError::Protocol(format!("{other:?}"))),
        }
    }

    /// Returns the fencing token of the grant.
    pub const fn token(&self) -> FencingToken {
        self.token
    }

    /// Renews the lease. Returns the time for which it is valid, counted from any moment before this call.
    ///
    /// # Errors
    /// [`CoordinationError::SessionLost`] if it has ended. Another [`CoordinationError`] if the group does not respond.
    pub async fn renew(&self) -> Result<Duration> {
        self.is_relied_on.store(true, Relaxed);
        self.keep_alive().await?;
        Ok(self.client.agent.config.lease.span(self.ttl))
    }

    /// Ends the lease, so that the next holder can start at once.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond. The lease then expires.
    pub async fn release(&self) -> Result<()> {
        self.close().await?;
        self.is_released.store(true, Relaxed);
        Ok(())
    }

    async fn wait_for_grant(&self, target: &LeaseTarget, wait: Duration) -> Result<FencingToken> {
        let session = self.session;
        let request = RequestId(1);
        let request = match target.clone() {
            LeaseTarget::Lock(lock, mode) => {
                Request::Acquire { session, lock, request, mode, wait: !wait.is_zero() }
            }
            LeaseTarget::Election(election, value) => Request::Campaign { session, election, request, value },
        };
        match self.client.requester.request(request, REQUEST_TIMEOUT).await {
            Ok(Answer::Standing(GrantStatus::Granted(token))) => return Ok(token),
            Ok(_) if wait.is_zero() => return Err(CoordinationError::Busy),
            Ok(_) => {}
            Err(CoordinationError::Refused(Refusal::SessionUnknown(_))) => {
                return Err(CoordinationError::SessionLost);
            }
            Err(other) => return Err(other),
        }
        let granted = match target {
            LeaseTarget::Lock(name, _) => timeout(wait, self.wait_for_lock(name)).await,
            LeaseTarget::Election(name, _) => timeout(wait, self.wait_for_leadership(name)).await,
        };
        granted.unwrap_or(Err(CoordinationError::Timeout(wait)))
    }

    async fn wait_for_lock(&self, name: &LockName) -> Result<FencingToken> {
        let mut interval = POLL_INTERVAL_MIN;
        loop {
            sleep(interval).await;
            interval = POLL_INTERVAL_MAX.min(interval + interval / 4);
            let requests = self
                .client
                .requester
                .query(Query::LockRequests(name.clone()), REQUEST_TIMEOUT)
                .await?
                .requests;
            if let Some(token) = requests.iter().find(|it| it.session == self.session).and_then(|it| it.token)
            {
                return Ok(token);
            }
        }
    }

    async fn wait_for_leadership(&self, name: &ElectionName) -> Result<FencingToken> {
        let observed = self.client.watched.election(name);
        let mut leader = observed.leader.subscribe();
        let own =
            leader.wait_for(|leader| leader.as_ref().is_some_and(|it| it.session == self.session)).await;
        own.ok().and_then(|leader| Some(leader.as_ref()?.token)).ok_or(CoordinationError::SessionLost)
    }

    async fn keep_alive_until_lost(&self) -> CoordinationError {
        loop {
            sleep(self.ttl / 3).await;
            match self.keep_alive().await {
                Ok(()) | Err(CoordinationError::Unreachable(_)) => {}
                Err(error) => return error,
            }
        }
    }

    async fn keep_alive(&self) -> Result<()> {
        let agent = &self.client.agent;
        let keep_alive =
            KeepAlive { session: self.session, number: self.keep_alives.fetch_add(1, Relaxed) + 1 };
        let reply = self.client.requester.call(RequestBody::KeepAlive(keep_alive), self.ttl).await?;
        match KeptAlive::decode(reply.answer).map(|answer| answer.outcome) {
            // Session ids are log positions, so in another group the same id may belong to any holder.
            _ if agent.group_id() != self.group => Err(CoordinationError::SessionLost),
            Ok(KeepAliveOutcome::Alive) => Ok(()),
            Ok(KeepAliveOutcome::Ended) => Err(CoordinationError::SessionLost),
            _ => Err(CoordinationError::Unreachable("the leader has not confirmed the lease".into())),
        }
    }

    fn close(&self) -> impl Future<Output = Result<()>> + use<T, S> {
        let Self { group, session, .. } = *self;
        let client = self.client.clone();
        async move {
            if client.agent.group_id() != group {
                return Ok(());
            }
            match client.requester.request(Request::CloseSession { session }, REQUEST_TIMEOUT).await {
                Ok(_) | Err(CoordinationError::Refused(_)) => Ok(()),
                Err(other) => Err(other),
            }
        }
    }
}

impl<T: Transport, S: LogStore> Drop for DelegatedLease<T, S> {
    fn drop(&mut self) {
        if *self.is_released.get_mut() {
            return;
        }
        let is_relied_on = *self.is_relied_on.get_mut();
        let permit = self.permit.take();
        let closing = self.close();
        let ttl = self.ttl;
        self.runtime.spawn(boxed(async move {
            if is_relied_on || closing.await.is_err() {
                sleep(ttl).await;
            }
            drop(permit);
        }));
    }
}
