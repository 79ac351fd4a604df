//! Suspends the heartbeats and election timers of an idle group.
//!
//! ```text
//! awake ── the leader marks its heartbeats `quiet`, and all live members confirm ──▶ quiet
//!   ▲                                                                                 │
//!   └──────────── a request, a vote request, or a change in liveness ─────────────────┘
//! ```
//!
//! A quiet member assumes that it is in contact with the others, and a member that wakes behaves as if the
//! last heartbeat had just been exchanged. This assumption only delays elections. Commits, reads and lease
//! renewals never use it: each waits for a quorum to answer a message that was sent after it began.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_proto::wire;
use tokio::time::Instant;

use super::types::VoterId;

/// Interval between the heartbeats of a quiet group. They reveal members that have stopped on a live node.
const QUIET_HEARTBEAT: Duration = Duration::from_secs(300);

/// Time for which a quiet heartbeat suspends a follower's election timer.
const SUSPENSION: Duration = Duration::from_secs(360);

/// One member's part in the quiet state of its group.
#[derive(Debug, Default)]
pub(crate) struct Quiet {
    /// On a follower, the end of the assumed contact with the leader.
    suspended_until: Option<Instant>,
    /// On a leader that wants the group to be quiet, the members that must confirm it.
    expected: Option<BTreeSet<VoterId>>,
    /// The members whose latest answer showed support for quiet groups.
    supporting: BTreeSet<VoterId>,
    assumed: BTreeMap<VoterId, AssumedContact>,
}

/// A leader's assumed contact with a member that confirmed a quiet heartbeat.
#[derive(Clone, Copy, Debug)]
struct AssumedContact {
    until: Instant,
    /// Whether the member has answered an ordinary heartbeat since.
    is_verified: bool,
}

impl Quiet {
    pub(crate) fn is_quiet(&self) -> bool {
        self.is_announced() || self.suspended_until.is_some_and(|until| Instant::now() < until)
    }

    /// Ends the quiet state. Has no effect on a member that is awake.
    pub(crate) fn wake(&mut self) {
        let now = Instant::now();
        self.suspended_until = self.suspended_until.map(|until| until.min(now));
        if self.expected.take().is_some() {
            self.assumed.values_mut().for_each(|contact| contact.until = contact.until.min(now));
        }
    }
}

/// The follower's side.
impl Quiet {
    /// Records a message from the current leader.
    pub(super) fn on_leader(&mut self, is_quiet: bool) {
        self.wake();
        self.suspended_until = is_quiet.then(|| Instant::now() + SUSPENSION);
    }

    pub(super) const fn suspended_until(&self) -> Option<Instant> {
        self.suspended_until
    }
}

/// The leader's side.
impl Quiet {
    /// Starts sending quiet heartbeats, if all of `members` support them.
    pub(crate) fn announce(&mut self, members: &BTreeSet<VoterId>) {
        if self.expected.is_none() && members.is_subset(&self.supporting) {
            self.assumed.clear();
            self.supporting.clone_from(members);
            self.expected = Some(members.clone());
        }
    }

    pub(super) const fn is_announced(&self) -> bool {
        self.expected.is_some()
    }

    /// Records a member's answer to an append.
    pub(super) fn on_answer(&mut self, member: VoterId, answer: &wire::RaftAppended) {
        let now = Instant::now();
        if answer.supports_quiet {
            self.supporting.insert(member);
        } else {
            self.supporting.remove(&member);
        }
        if answer.quiet && self.is_announced() {
            self.assumed.insert(member, AssumedContact { until: now + QUIET_HEARTBEAT, is_verified: false });
        } else if let Some(contact) = self.assumed.get_mut(&member).filter(|contact| !contact.is_verified) {
            // Keep the entry, since the engine's metrics do not show this answer yet.
            *contact = AssumedContact { until: now, is_verified: true };
        }
    }

    pub(super) fn needs_heartbeat(&self) -> bool {
        let now = Instant::now();
        let is_due = |member| self.assumed.get(member).is_none_or(|contact| contact.until <= now);
        self.expected.as_ref().is_none_or(|members| members.iter().any(is_due))
    }

    /// Shortens the `age` of a member's last answer to the time since contact with it was last assumed.
    pub(super) fn member_age(&self, member: &VoterId, age: Duration) -> Duration {
        self.assumed.get(member).map_or(age, |contact| age.min(contact.until.elapsed()))
    }

    /// Like [`member_age`](Self::member_age), for the last answer of a quorum.
    pub(super) fn quorum_age(&self, age: Duration) -> Duration {
        self.assumed.values().map(|contact| contact.until.elapsed()).fold(age, Duration::min)
    }

    /// Returns whether any member's age is at most `age_max` only by assumption.
    pub(crate) fn assumes_contact(&self, age_max: Duration) -> bool {
        self.assumed.values().any(|contact| !contact.is_verified && contact.until.elapsed() <= age_max)
    }
}

#[cfg(test)]
#[path = "quiet_test.rs"]
mod tests;
