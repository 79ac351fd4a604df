//! What other gateways have of a session.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use macula::gateway::SESSIONS_PROCEDURE;
use macula::rpc::CallError;
use macula::{CallRequest, Error, Node, NodeId};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::note::{Of, Request};
use super::{PEER_TIMEOUT, Replication, Snapshot, peer};
use crate::session::SessionName;

/// How long a client waits for gateways without which its session may lack something. Many give up after 15 s.
const FIND_TIMEOUT: Duration = Duration::from_secs(10);

/// Time after its start at which a gateway serves clients even though its node has not joined.
const JOIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Time after which a gateway that has not sent a session is checked for being reachable at all.
const PROBE_AFTER: Duration = Duration::from_millis(250);

/// How long a session may take on its way.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

/// Pause before a gateway is asked again.
const RETRY: Duration = Duration::from_millis(200);

/// A gateway did not answer.
#[derive(Debug)]
pub(crate) struct Unanswered;

impl Replication {
    /// What the home of a session has of it.
    pub(crate) async fn fetch(
        &self,
        owner: NodeId,
        name: &SessionName,
    ) -> Result<Option<Snapshot>, Unanswered> {
        ask(&self.0.node, owner, &Request::Copy { of: Of::from(name) }).await
    }

    /// Tells the home of a session that this gateway has messages which are missing there. If it does not hear that, it is told again later.
    pub(crate) async fn offer(&self, owner: NodeId, name: &SessionName) {
        let request = Request::More { of: Of::from(name) }.to_bytes().into();
        let request = request_to(&self.0.node, owner, request).timeout(TRANSFER_TIMEOUT);
        if let Err(error) = self.0.node.call_with(request).await {
            tracing::debug!(%error, "a client's gateway does not know what it has missed");
        }
    }

    /// Whether other gateways are the home of these sessions, since these stamps or later.
    pub(crate) async fn have_owners(&self, sessions: Vec<(Of, u64)>) -> Result<Vec<bool>, Unanswered> {
        let mut have_owners = vec![false; sessions.len()];
        let request = Bytes::from(Request::Homes(sessions).to_bytes());
        let gateways = self.0.gateways.borrow().clone();
        for id in gateways {
            let request =
                request_to(&self.0.node, id, request.clone()).timeout(TRANSFER_TIMEOUT).idempotent(true);
            let reply = match self.0.node.call_with(request).await {
                Ok(reply) => reply,
                // An earlier version does not know the question.
                Err(Error::Call(CallError::Handler(_))) => continue,
                Err(_) => return Err(Unanswered),
            };
            let answer: Vec<bool> = serde_json::from_slice(&reply.payload).map_err(|_| Unanswered)?;
            have_owners.iter_mut().zip(answer).for_each(|(has_owner, is_there)| *has_owner |= is_there);
        }
        Ok(have_owners)
    }

    /// Takes a session over from the other gateways, because its client has connected here. Returns their
    /// snapshots, and whether all gateways have answered. Those that have not pass their messages on later.
    ///
    /// `is_known` says that this gateway has the session, and `is_complete` that its replica is up to date.
    pub(crate) async fn find(
        &self,
        name: &SessionName,
        is_known: bool,
        is_complete: bool,
    ) -> (Vec<Snapshot>, bool) {
        let begun = Instant::now();
        let mut discovered = self.0.has_discovered.subscribe();
        if timeout_at(self.0.started + JOIN_TIMEOUT, self.0.node.arrived()).await.is_err() {
            return (Vec::new(), false);
        }
        let has_discovered =
            timeout_at(begun + FIND_TIMEOUT, discovered.wait_for(|has_discovered| *has_discovered))
                .await
                .is_ok();
        let mut unanswered = BTreeSet::new();
        let mut gateways = self.0.gateways.subscribe();
        let mut silent: BTreeSet<NodeId> = gateways.borrow_and_update().iter().copied().collect();
        let mut asked = JoinSet::new();
        for id in &silent {
            asked.spawn(take(self.0.node.clone(), *id, Of::from(name)));
        }
        let mut found: Vec<Snapshot> = Vec::new();
        while !silent.is_empty() {
            // Each session is at three gateways: if it is unknown here and to all others but one, there is none.
            let is_nowhere = !is_known && found.is_empty() && silent.len() == 1;
            let is_enough = is_complete
                || is_nowhere
                || found.iter().any(|found| !found.may_be_stale && !found.is_partial);
            let time_limit = if is_enough { PEER_TIMEOUT } else { FIND_TIMEOUT };
            tokio::select! {
                Some(Ok((id, answer))) = asked.join_next() => {
                    silent.remove(&id);
                    match answer {
                        // A session without an expiry interval ends with its connection.
                        Ok(answer) => found.extend(answer.filter(|found| found.record.expires_after_secs > 0)),
                        Err(Unanswered) => _ = unanswered.insert(id),
                    }
                }
                // Some may be gone.
                Ok(()) = gateways.changed() => {
                    let gateways = gateways.borrow_and_update();
                    silent.retain(|id| gateways.contains(id));
                }
                () = sleep_until(begun + time_limit) => unanswered.append(&mut silent),
            }
        }
        let mut lapses = self.0.lapses.lock();
        unanswered.iter().for_each(|id| lapses.unanswered(id, self.uptime()));
        (found, has_discovered && unanswered.is_empty() && !lapses.has_absent())
    }
}

/// Asks for a session until there is an answer, or until the gateway turns out to be unreachable.
async fn take(node: Node, id: NodeId, of: Of) -> (NodeId, Result<Option<Snapshot>, Unanswered>) {
    let request = Request::Take { of };
    let answer = async {
        loop {
            match ask(&node, id, &request).await {
                Ok(found) => return found,
                Err(Unanswered) => sleep(RETRY).await,
            }
        }
    };
    let is_unreachable = async {
        sleep(PROBE_AFTER).await;
        !peer::notify(&node, id, &[]).await
    };
    let mut answer = std::pin::pin!(answer);
    tokio::select! {
        found = &mut answer => (id, Ok(found)),
        is_unreachable = is_unreachable => (id, if is_unreachable { Err(Unanswered) } else { Ok(answer.await) }),
    }
}

fn request_to(node: &Node, id: NodeId, payload: Bytes) -> CallRequest {
    let procedure = SESSIONS_PROCEDURE.parse().expect("it is a name");
    CallRequest::new(procedure).realm(node.realm()).to(id).payload(payload)
}

/// Asks a gateway for a session. `None`: it has none of this name.
async fn ask(node: &Node, id: NodeId, request: &Request) -> Result<Option<Snapshot>, Unanswered> {
    let request = request_to(node, id, request.to_bytes().into()).timeout(TRANSFER_TIMEOUT);
    let mut parts = node.call_stream(request).await.map_err(|_| Unanswered)?;
    let mut bytes = Vec::new();
    while let Some(part) = parts.next().await.map_err(|_| Unanswered)? {
        bytes.extend_from_slice(&part.payload);
    }
    if bytes.is_empty() {
        return Ok(None);
    }
    Snapshot::read(bytes.into()).map(Some).ok_or(Unanswered)
}
