//! What a member does by the clock.
//!
//! A leader beats from here, and who misses it stands for election from here, as openraft's own ticks would double what a group costs while
//! nothing happens: 2.1 % of a core at the leader and 1.7 % at each follower, instead of 1.2 % and 0.8 % (`cargo xtask bench coordination --held 1`).

use std::time::Duration;

use futures_util::FutureExt as _;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use super::candidacy::{self, Heard};
use super::group::Timing;
use super::state::{LogEntries, State};
use super::types::Types;
use crate::consensus::LogStore;

/// A leader whose disk stalls keeps its place for so long after it can take nothing more.
const FULL_MAX: Duration = Duration::from_secs(2);

pub(super) type Raft<S> = openraft::Raft<Types, State<S>>;

/// What a member needs for it.
pub(super) struct Pulse<S: LogStore> {
    pub(super) raft: Raft<S>,
    pub(super) heard: Heard,
    pub(super) log_entries: LogEntries<S>,
    pub(super) timing: Timing,
}

impl<S: LogStore> Pulse<S> {
    /// Beats while this member leads others, and stands for election while it misses a leader, until it stops.
    pub(super) async fn keep(self) {
        let mut roles = self.raft.server_metrics();
        loop {
            let part = Part::of(&roles.borrow_watched());
            let acting = async {
                match part {
                    Part::Leader => self.beat().await,
                    Part::Follower => self.follow().await,
                    Part::OnlyVoter => drop(self.raft.trigger().elect(false).await),
                    Part::Idle => {}
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                changed = roles.changed() => if changed.is_err() { return },
                () = acting => {}
            }
        }
    }

    /// Says all the while that the leader is there; but not while it can take nothing, as another one might.
    async fn beat(&self) {
        let mut beats = interval(self.timing.heartbeat);
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut full_since = None;
        loop {
            let now = beats.tick().await;
            let has_room = self.log_entries.store.room().now_or_never().is_some();
            full_since = if has_room { None } else { full_since.or(Some(now)) };
            if full_since.is_some_and(|since| now - since >= FULL_MAX) {
                continue;
            }
            if self.raft.trigger().heartbeat().await.is_err() {
                return;
            }
        }
    }

    /// Stands for election whenever no leader is heard for as long as it is trusted, and a little longer.
    async fn follow(&self) {
        let timeout = self.timing.election_timeout;
        loop {
            let drawn = timeout + timeout.mul_f64(lot());
            loop {
                let due = self.heard.due(drawn);
                if due <= Instant::now() {
                    break;
                }
                sleep_until(due).await;
            }
            if candidacy::stand(&self.raft, &self.heard).await.is_err() {
                return;
            }
        }
    }
}

/// From 0 to 1.
#[allow(
    clippy::disallowed_methods,
    reason = "members of a group must not draw the same, and openraft draws so as well"
)]
fn lot() -> f64 {
    rand::random()
}

/// What a member has to do by the clock.
enum Part {
    /// It leads others.
    Leader,
    /// It has a vote, as others have.
    Follower,
    /// Nobody else has a vote, and it does not lead yet.
    OnlyVoter,
    /// It leads nobody, has no vote, or is about to lead.
    Idle,
}

impl Part {
    fn of(role: &RaftServerMetrics<Types>) -> Self {
        let members = role.membership_config.membership();
        // Who is about to lose its vote has it until that is committed.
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
