//! Withdraws from a realm's group when the node leaves the mesh, and rejoins when it returns.
//!
//! ```text
//! participating ──▶ close session ──▶ transfer leadership ──▶ give up vote ──▶ stop ──▶ out
//!       ▲                                                                                │
//!       └──────────────────────── rejoin with the stored replica ────────────────────────┘
//! ```
//!
//! A sole voter keeps running its group, since no other node has the data.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::erase::boxed;
use macula_transport::Transport;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::group::error::CoordinationError;
use crate::group::member::agent::Agent;
use crate::group::session::client::Client;
use crate::group::wire::message::{Manage, RequestBody};
use crate::raft::GroupStatus;
use crate::{LogStore, VoterId};

/// Time allowed for promoting a learner to succeed the sole voter. Otherwise the group stays on this node.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(2);

/// Time allowed for removing a departing voter, including a replacement's catch-up. After that the group
/// replaces it like any other node that left.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(4);

/// Delay between attempts while another membership change is in progress.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Timeout for the whole departure.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    TakesPart,
    Leaving,
    Out,
}

/// Whether this node participates in the group, is leaving, or has left.
#[derive(Debug, Default)]
pub(crate) struct MeshPresence(watch::Sender<Phase>);

impl MeshPresence {
    /// Returns whether the node has left and sends no more requests.
    pub(crate) fn is_out(&self) -> bool {
        *self.0.borrow() == Phase::Out
    }

    /// Returns whether the node is in the process of leaving.
    pub(crate) fn is_leaving(&self) -> bool {
        *self.0.borrow() == Phase::Leaving
    }

    async fn until(&self, is_so: impl Fn(Phase) -> bool) {
        // Cannot fail, because `self` owns the sender.
        let _ = self.0.subscribe().wait_for(|phase| is_so(*phase)).await;
    }

    /// Moves to `to` if the phase is still `from`.
    fn advance(&self, from: Phase, to: Phase) {
        self.0.send_if_modified(|phase| *phase == from && std::mem::replace(phase, to) != to);
    }
}

impl<T: Transport, S: LogStore> Client<T, S> {
    /// Participates in the group until `stop` is cancelled, pausing while the node is out of the mesh.
    pub(crate) async fn participate(self: Arc<Self>, stop: CancellationToken) {
        let presence = &self.agent.presence;
        while !stop.is_cancelled() {
            let end = stop.child_token();
            let taking = self.clone().run_session_and_member(end.clone());
            tokio::pin!(taking);
            tokio::select! {
                () = &mut taking => {}
                () = presence.until(|phase| phase != Phase::TakesPart) => {
                    end.cancel();
                    taking.await;
                }
            }
            if stop.is_cancelled() {
                return;
            }
            self.agent.forget(None);
            presence.advance(Phase::Leaving, Phase::Out);
            tokio::select! {
                () = stop.cancelled() => {}
                () = presence.until(|phase| phase == Phase::TakesPart) => {}
            }
        }
    }

    /// Runs the session and the membership until `stop` is cancelled. The session closes first, since that
    /// may need the local member.
    async fn run_session_and_member(self: Arc<Self>, stop: CancellationToken) {
        let mut tasks = JoinSet::new();
        let member_stop = CancellationToken::new();
        tasks.spawn(boxed(self.agent.clone().run(member_stop.clone())));
        tasks.spawn(boxed(async move {
            tokio::join!(self.clone().watch(stop.clone()), self.maintain_session(stop));
            member_stop.cancel();
        }));
        while let Some(ended) = tasks.join_next().await {
            if let Err(cause) = ended
                && cause.is_panic()
            {
                std::panic::resume_unwind(cause.into_panic());
            }
        }
    }
}

impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Leaves the group, unless this node is its only voter. Waits for the departure to finish.
    pub(crate) async fn leave_mesh(&self) {
        if !self.is_dispensable().await {
            tracing::warn!(
                realm = %self.realm,
                "this node is the only voter of the realm's group: elections, locks and logs are \
                 unavailable to other nodes until it returns"
            );
            return;
        }
        self.presence.advance(Phase::TakesPart, Phase::Leaving);
        let _ =
            tokio::time::timeout(LEAVE_TIMEOUT, self.presence.until(|phase| phase != Phase::Leaving)).await;
    }

    /// Resumes participation.
    pub(crate) fn return_to_mesh(&self) {
        self.presence.0.send_if_modified(|phase| std::mem::take(phase) != Phase::TakesPart);
    }

    /// Returns whether the group can continue without this node. A sole voter first tries to promote a
    /// learner.
    async fn is_dispensable(&self) -> bool {
        let is_only_voter = |status: &GroupStatus| status.voters == [status.me].into();
        let Some(member) = self.member().filter(|member| is_only_voter(&member.group.status())) else {
            return true;
        };
        let status = member.group.status();
        let is_gone = |learner: &&VoterId| self.env.peers.is_gone(&learner.node);
        let Some(successor) = status.learners.iter().find(|learner| !is_gone(learner)) else { return false };
        let add = RequestBody::Manage(Manage::Add(successor.node));
        let is_shared = |status: &GroupStatus| !status.is_changing && !is_only_voter(status);
        self.call(add, SUCCESSOR_TIMEOUT).await.is_ok()
            && member.group.wait_until(SUCCESSOR_TIMEOUT, is_shared).await.is_some()
    }

    /// Asks the group to remove this node. The engine must still be running, since the change may need its
    /// vote.
    pub(crate) async fn withdraw(&self) {
        let mut refused = String::new();
        let asking = async {
            loop {
                match self.call(RequestBody::Withdraw(self.me()), WITHDRAW_TIMEOUT).await {
                    // Another membership change may be in progress.
                    Err(CoordinationError::Unwilling(why)) => refused = why,
                    told => return told.map(drop),
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        let why = match tokio::time::timeout(WITHDRAW_TIMEOUT, asking).await {
            Ok(Ok(())) => return,
            Ok(Err(cause)) => cause.to_string(),
            Err(_) => refused,
        };
        tracing::warn!(realm = %self.realm, why, "left the group without a replacement voter");
    }
}
