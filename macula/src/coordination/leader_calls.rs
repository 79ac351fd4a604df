//! Calls to the leader of an election.

use std::time::Duration;

use macula_platform::{CoordinationError, FencingToken, Leader};
use macula_rpc::{Caching, CallError, CallRequest, Reply};
use macula_transport::deadline_in;
use tokio::time::Instant;

use crate::payload::IntoPayload;
use crate::rpc::request;
use crate::{Answer, Election, Error};

impl Election {
    /// Calls a procedure on the election's leader, which must have registered it.
    ///
    /// The leader may change during the call, so the handler should check [`is_leader`](Self::is_leader)
    /// before it acts as leader.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// let reply = node.election("matchmaking")?.call("matchmaking.join", "anna").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`CoordinationError::NoLeader`] if there is no leader. Otherwise as for
    /// [`Node::call`](crate::Node::call).
    pub fn call(&self, procedure: &str, payload: impl IntoPayload) -> Answer<Reply> {
        let request = request(procedure, payload.into_payload());
        let election = self.clone();
        Answer::new(async move { election.call_leader(request?).await })
    }

    /// Like [`call`](Self::call), with the options of a [`CallRequest`]. Its realm and target are replaced
    /// with the election's realm and leader, and cached replies are not used.
    ///
    /// If the leader is unreachable and the call has certainly not run, the call waits for the next leader
    /// until its timeout. A call that may have run fails instead, unless it is idempotent: then the next
    /// leader gets it too.
    ///
    /// # Errors
    /// As for [`call`](Self::call).
    pub fn call_with(&self, request: CallRequest) -> Answer<Reply> {
        let election = self.clone();
        Answer::new(async move { election.call_leader(request).await })
    }

    async fn call_leader(&self, mut request: CallRequest) -> Result<Reply, Error> {
        let timeout = request.timeout.unwrap_or_else(|| self.node.operator().config().rpc.default_timeout);
        let until = deadline_in(timeout);
        request.realm = self.realm.clone();
        request.caching = Some(Caching::Off);
        let mut leader = self.current_leader().await?;
        loop {
            request.target = Some(leader.owner);
            request.timeout = Some(until.saturating_duration_since(Instant::now()).max(ATTEMPT_TIMEOUT_MIN));
            let failed = match self.node.call_with(request.clone()).await {
                Err(Error::Call(error)) if is_retryable(&error, request.idempotent) => error,
                done => return done,
            };
            match tokio::time::timeout_at(until, self.leader_after(leader.token)).await {
                Ok(next) => leader = next.ok_or(Error::Closed)?,
                Err(_) => return Err(failed.into()),
            }
        }
    }

    /// Returns the last known leader, or queries the group if none is known.
    async fn current_leader(&self) -> Result<Leader, Error> {
        if let Some(leader) = self.view().leader {
            return Ok(leader);
        }
        let no_leader = || CoordinationError::NoLeader { election: self.inner.name().clone() };
        Ok(self.get_leader().await?.ok_or_else(no_leader)?)
    }

    async fn leader_after(&self, token: FencingToken) -> Option<Leader> {
        let mut changes = self.changes();
        loop {
            if let Some(leader) = changes.recv().await?.leader.filter(|leader| leader.token > token) {
                return Some(leader);
            }
        }
    }
}

/// Minimum timeout of an attempt.
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_millis(1);

/// Returns whether the call can be retried on the next leader.
fn is_retryable(error: &CallError, idempotent: bool) -> bool {
    match error {
        CallError::NoProviderReachable { .. } => idempotent || !error.may_have_run(),
        CallError::Lost { .. } => idempotent,
        _ => false,
    }
}
