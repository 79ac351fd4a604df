//! A node that leaves the mesh gives up its place in a realm's group, and takes it again once it is back.
//!
//! ```text
//!   takes part ── leave ──▶ closes its session ─▶ has another one lead ─▶ gives up its vote ─▶ stops ──▶ out: asks nobody
//!       ▲                                                                                                 │
//!       └──────────────────────────── join: with what it has on its disk ─────────────────────────────────┘
//! ```
//!
//! The only voter of a group keeps it and goes on alone, for nobody else has what is in it.

use std::sync::Arc;
use std::time::Duration;

use macula_transport::Transport;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::consensus::group::error::CoordinationError;
use crate::consensus::group::member::agent::Agent;
use crate::consensus::group::session::client::Client;
use crate::consensus::group::wire::message::{Manage, Question};
use crate::consensus::raft::GroupStatus;
use crate::consensus::{LogStore, VoterId};

/// A learner that is to take over from the only voter gets its vote within this time, or the group stays where it is.
const HEIR_MAX: Duration = Duration::from_secs(2);

/// The group takes the vote of a node that leaves within this time, also if another node has to learn all logs first. Else it replaces that
/// node as any other that said goodbye.
const WITHDRAWN_MAX: Duration = Duration::from_secs(4);

/// Between two tries, while other changes of the members are under way.
const AGAIN: Duration = Duration::from_millis(50);

/// How long all of it may take.
const LEFT_MAX: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    TakesPart,
    Leaving,
    Out,
}

/// Whether a node takes part in a group, or has left the mesh.
#[derive(Debug, Default)]
pub(crate) struct Attendance(watch::Sender<Phase>);

impl Attendance {
    /// Whether the node has left, and asks nobody for anything.
    pub(crate) fn is_out(&self) -> bool {
        *self.0.borrow() == Phase::Out
    }

    /// Whether it is about to.
    pub(crate) fn is_leaving(&self) -> bool {
        *self.0.borrow() == Phase::Leaving
    }

    async fn until(&self, is_so: impl Fn(Phase) -> bool) {
        // The sender is a part of `self`, so it is there for as long.
        let _ = self.0.subscribe().wait_for(|phase| is_so(*phase)).await;
    }

    /// Goes on to the next phase, unless it is another one by now than it was.
    fn advance(&self, from: Phase, to: Phase) {
        self.0.send_if_modified(|phase| *phase == from && std::mem::replace(phase, to) != to);
    }
}

impl<T: Transport, S: LogStore> Client<T, S> {
    /// Takes part in the group until told to stop, but for the time in which the node has left the mesh.
    pub(crate) async fn take_part(self: Arc<Self>, stop: CancellationToken) {
        let attendance = &self.agent.attendance;
        while !stop.is_cancelled() {
            let end = stop.child_token();
            let taking = self.clone().hold_place(end.clone());
            tokio::pin!(taking);
            tokio::select! {
                () = &mut taking => {}
                () = attendance.until(|phase| phase != Phase::TakesPart) => {
                    end.cancel();
                    taking.await;
                }
            }
            if stop.is_cancelled() {
                return;
            }
            self.agent.forget(None);
            attendance.advance(Phase::Leaving, Phase::Out);
            tokio::select! {
                () = stop.cancelled() => {}
                () = attendance.until(|phase| phase == Phase::TakesPart) => {}
            }
        }
    }

    /// Keeps session and membership until told to stop. Sessions are closed before a member stops, or there would be nobody left to tell.
    async fn hold_place(self: Arc<Self>, stop: CancellationToken) {
        let mut tasks = JoinSet::new();
        let member_stop = CancellationToken::new();
        tasks.spawn(self.agent.clone().run(member_stop.clone()));
        tasks.spawn(async move {
            tokio::join!(self.clone().watch(stop.clone()), self.keep_session(stop));
            member_stop.cancel();
        });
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
    /// The node leaves the mesh. Returns when its place is given up, or is to be kept.
    pub(crate) async fn leave_mesh(&self) {
        if !self.is_dispensable().await {
            tracing::warn!(
                realm = %self.realm,
                "this node is the only voter of the realm's group: other nodes have no elections, locks and logs until it is back"
            );
            return;
        }
        self.attendance.advance(Phase::TakesPart, Phase::Leaving);
        let _ = tokio::time::timeout(LEFT_MAX, self.attendance.until(|phase| phase != Phase::Leaving)).await;
    }

    /// The node is in a mesh again.
    pub(crate) fn return_to_mesh(&self) {
        self.attendance.0.send_if_modified(|phase| std::mem::take(phase) != Phase::TakesPart);
    }

    /// Whether others have what is in the group. The only voter has a learner vote first, if there is one.
    async fn is_dispensable(&self) -> bool {
        let is_only_voter = |status: &GroupStatus| status.voters == [status.me].into();
        let Some(member) = self.member().filter(|member| is_only_voter(&member.group.status())) else {
            return true;
        };
        let status = member.group.status();
        let is_gone = |learner: &&VoterId| self.env.peers.is_gone(&learner.node);
        let Some(heir) = status.learners.iter().find(|learner| !is_gone(learner)) else { return false };
        let add = Question::Manage(Manage::Add(heir.node));
        let is_shared = |status: &GroupStatus| !status.is_changing && !is_only_voter(status);
        self.ask(add, HEIR_MAX).await.is_ok() && member.group.wait_until(HEIR_MAX, is_shared).await.is_some()
    }

    /// Has the group go on without the vote of this node, which still runs: it may take that vote to give it up.
    pub(crate) async fn withdraw(&self) {
        let mut refused = String::new();
        let asking = async {
            loop {
                match self.ask(Question::Withdraw(self.me()), WITHDRAWN_MAX).await {
                    // Perhaps another change of the members is under way.
                    Err(CoordinationError::Unwilling(why)) => refused = why,
                    told => return told.map(drop),
                }
                tokio::time::sleep(AGAIN).await;
            }
        };
        let why = match tokio::time::timeout(WITHDRAWN_MAX, asking).await {
            Ok(Ok(())) => return,
            Ok(Err(cause)) => cause.to_string(),
            Err(_) => refused,
        };
        tracing::warn!(realm = %self.realm, why, "this node left the group without a replacement for its vote");
    }
}
