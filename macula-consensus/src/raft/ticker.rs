//! Drives heartbeats and election timeouts.
//!
//! This replaces openraft's ticks, which would double the idle cost of a group: 2.1% of a core on the leader
//! and 1.7% on each follower, instead of 1.2% and 0.8% (`cargo xtask bench coordination --held 1`).

use std::time::Duration;

use futures_util::FutureExt as _;
use openraft::ServerState;
use openraft::metrics::RaftServerMetrics;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use super::candidacy::{self, ElectionState};
use super::roles::Roles;
use super::state::{LogEntries, Raft};
use super::types::{Types, VoterId};
use crate::LogStore;

/// Time for which a leader keeps sending heartbeats while its stalled disk accepts no writes.
const DISK_STALL_MAX: Duration = Duration::from_secs(2);

/// The timer task of one member.
pub(super) struct Ticker<S: LogStore> {
    pub(super) raft: Raft<S>,
    pub(super) election_state: ElectionState,
    pub(super) log_entries: LogEntries<S>,
    pub(super) delays: Mutex<StdRng>,
}

impl<S: LogStore> Ticker<S> {
    /// Runs the timer for the member's current role until the engine stops.
    pub(super) async fn run(self) {
        let mut roles = Roles::new(self.raft.server_metrics());
        loop {
            let part = Role::of(roles.current());
            let acting = async {
                match part {
                    Role::Leader => self.send_heartbeats().await,
                    Role::Follower => self.follow().await,
                    Role::OnlyVoter => drop(self.raft.trigger().elect(false).await),
                    Role::Idle => {}
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                changed = roles.changed() => if !changed { return },
                () = acting => {}
            }
        }
    }

    /// Sends heartbeats. Pauses them while the group is quiet, and while the disk is stalled so that another voter
    /// can take over.
    async fn send_heartbeats(&self) {
        let mut beats = interval(self.election_state.timing().heartbeat);
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut full_since = None;
        loop {
            let now = tokio::select! {
                biased;
                now = beats.tick() => now,
                // The engine refuses writes until a quorum has answered again.
                () = self.election_state.resumed.notified() => Instant::now(),
            };
            let has_room = self.log_entries.store.room().now_or_never().is_some();
            full_since = if has_room { None } else { full_since.or(Some(now)) };
            if full_since.is_some_and(|since| now - since >= DISK_STALL_MAX) {
                continue;
            }
            let is_needed = self.election_state.with_quiet(|quiet| quiet.needs_heartbeat());
            if is_needed && self.raft.trigger().heartbeat().await.is_err() {
                return;
            }
        }
    }

    /// Campaigns whenever the leader's lease and a random delay pass without a heartbeat.
    async fn follow(&self) {
        loop {
            let factor = 1.0 + self.delays.lock().random::<f64>();
            loop {
                let timing = self.election_state.timing();
                let delay = timing.election_timeout.mul_f64(factor);
                let due = self.election_state.due(delay);
                let now = Instant::now();
                if due <= now {
                    break;
                }
                // A quiet member may wake at any time, and is then due after a lease and the delay.
                sleep_until(due.min(now + timing.lease() + delay)).await;
            }
            if candidacy::campaign(&self.raft, &self.election_state).await.is_err() {
                return;
            }
        }
    }
}

/// Returns the source of a member's election delays. Its id is random, so the members' delays differ.
pub(super) fn delays_of(member: VoterId) -> Mutex<StdRng> {
    let mut seed = *member.node.as_bytes();
    for (byte, other) in seed.iter_mut().zip(member.storage.to_le_bytes()) {
        *byte ^= other;
    }
    Mutex::new(StdRng::from_seed(seed))
}

/// The role that determines a member's timers.
enum Role {
    /// Leads at least one other member.
    Leader,
    /// One of several voters.
    Follower,
    /// The only voter, not yet elected.
    OnlyVoter,
    /// A leader without followers, a non-voter, or a sole candidate.
    Idle,
}

impl Role {
    fn of(role: &RaftServerMetrics<Types>) -> Self {
        let members = role.membership_config.membership();
        // A demoted voter keeps its vote until the change commits.
        let all = [members, role.committed_membership_config.membership()];
        let votes = all.iter().any(|members| members.voter_ids().any(|voter| voter == role.id));
        let is_alone = members.voter_ids().eq([role.id]);
        match role.state {
            ServerState::Leader if members.nodes().any(|(member, _)| *member != role.id) => Self::Leader,
            ServerState::Leader => Self::Idle,
            ServerState::Candidate if is_alone => Self::Idle,
            _ if is_alone => Self::OnlyVoter,
            _ if votes => Self::Follower,
            _ => Self::Idle,
        }
    }
}
