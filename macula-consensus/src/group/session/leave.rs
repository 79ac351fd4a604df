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
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::group::error::CoordinationError;
use crate::group::leader::request::LeaderRequest;
use crate::group::member::agent::send_to_leader_task;
use crate::group::member::presence::Phase;
use crate::group::member::run::Participant;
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
        tasks.spawn(boxed(self.participant.clone().run(member_stop.clone())));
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

impl<T: Transport, S: LogStore> Participant<T, S> {
    /// Leaves the group, unless this node is its only voter. Waits for the departure to finish.
    pub(crate) async fn leave_mesh(&self) {
        if !self.is_dispensable().await {
            tracing::warn!(
                realm = %self.agent.realm,
                "this node is the only voter of the realm's group: elections, locks and logs are \
                 unavailable to other nodes until it returns"
            );
            return;
        }
        self.agent.presence.advance(Phase::TakesPart, Phase::Leaving);
        let _ =
            tokio::time::timeout(LEAVE_TIMEOUT, self.agent.presence.until(|phase| phase != Phase::Leaving))
                .await;
    }

    /// Resumes participation.
    pub(crate) fn return_to_mesh(&self) {
        self.agent.presence.resume();
    }

    /// Returns whether the group can continue without this node. A sole voter first tries to promote a
    /// learner.
    async fn is_dispensable(&self) -> bool {
        let is_only_voter = |status: &GroupStatus| status.voters == [status.me].into();
        let Some(member) = self.agent.member().filter(|member| is_only_voter(&member.group.status())) else {
            return true;
        };
        let status = member.group.status();
        let is_gone = |learner: &&VoterId| self.agent.env.peers.is_gone(&learner.node);
        let Some(successor) = status.learners.iter().find(|learner| !is_gone(learner)) else { return false };
        // Bypass the responder, because a departing voter needs no operator's right to hand over.
        let add = |answer| LeaderRequest::Manage(Manage::Add(successor.node), answer);
        let is_shared = |status: &GroupStatus| !status.is_changing && !is_only_voter(status);
        matches!(send_to_leader_task(&member, add).await, Some(Ok(())))
            && member.group.wait_until(SUCCESSOR_TIMEOUT, is_shared).await.is_some()
    }

    /// Asks the group to remove this node. The engine must still be running, since the change may need its
    /// vote.
    pub(crate) async fn withdraw(&self) {
        let mut refused = String::new();
        let asking = async {
            loop {
                match self.requester.call(RequestBody::Withdraw(self.agent.me()), WITHDRAW_TIMEOUT).await {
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
        tracing::warn!(realm = %self.agent.realm, why, "left the group without a replacement voter");
    }
}
