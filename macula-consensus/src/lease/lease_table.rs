//! The leader's side of session leases.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::{Timers, Timestamp};

use super::message::{KeepAlive, KeepAliveOutcome, KeptAlive};
use crate::objects::limits::EXPIRE_MAX;
use crate::objects::{DurationCounts, SessionId};

/// Maximum number of keep-alives waiting for a quorum round. Further ones get [`KeepAliveOutcome::Busy`].
pub const KEEP_ALIVES_MAX: usize = 65_536;

/// Delay before an uncommitted expiry is proposed again.
const EXPIRE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The table starts checking the clock frequently when `1 / NEAR_EXPIRY_DIVISOR` of a silent session's TTL
/// remains.
const NEAR_EXPIRY_DIVISOR: u32 = 4;

/// Number of clock checks per TTL while a session is close to expiry.
const CHECKS_PER_TTL: u32 = 25;

/// If a clock check runs late, at most `1 / LATE_CHECK_DIVISOR` of the TTL is counted for the delay.
const LATE_CHECK_DIVISOR: u32 = 20;

/// Identifies a quorum round, in which the leader confirms its leadership.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RoundId(pub u64);

/// A caller-chosen id that matches a reply to its keep-alive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Ticket(pub u64);

/// An action requested by a [`LeaseTable`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaseTableEffect {
    /// Start a quorum round *now* and report the result with [`LeaseTable::on_round`]. A Raft read-index
    /// check is sufficient if it contacts the voters after this point. A leader lease is not sufficient.
    Round(RoundId),
    /// Reply to a keep-alive.
    Answer {
        /// The ticket of the keep-alive.
        ticket: Ticket,
        /// The reply.
        answer: KeptAlive,
    },
    /// Propose [`Command::Expire`](crate::Command::Expire) for these sessions, of which there are
    /// at most [`EXPIRE_MAX`].
    Expire(Vec<SessionId>),
}

/// Tracks session deadlines on the leader and decides when sessions expire.
///
/// ```text
///          serve (the first commit of the own term)
///  idle ─────────────────────────────────────────────▶ serving ──▶ keep-alives, rounds, expiry
///    ▲                                                    │
///    └──────────────── stop (no longer the leader) ───────┘   sessions are forgotten
/// ```
///
/// Call [`on_timeout`](Self::on_timeout) at [`deadline`](Self::deadline). A keep-alive costs one map lookup.
/// A session's timer is moved only when it fires early.
///
/// A session's TTL elapses only while the table can receive keep-alives. If the process was paused, the table
/// notices the late timer and ignores almost all of the delay, so a live session has at least a fifth of its
/// TTL left to renew.
#[derive(Debug, Default)]
pub struct LeaseTable {
    serving: Option<Serving>,
    /// Never reset, so that a late result from an earlier term cannot match a current round.
    rounds: u64,
    clock: PauseTolerantClock,
}

/// A clock that advances only while it is polled on time.
#[derive(Debug, Default)]
struct PauseTolerantClock {
    /// Real time of the last poll.
    polled_at: Timestamp,
    /// This clock's time at the last poll.
    time: Timestamp,
}

impl PauseTolerantClock {
    /// Advances the clock and returns its time. `due` is the deadline of the next timer, and `shortest` is
    /// the shortest session TTL.
    fn advance(&mut self, now: Timestamp, due: Option<Timestamp>, shortest: Duration) -> Timestamp {
        let planned = due.map(|due| self.pause(due, shortest)).unwrap_or_default();
        self.time = self.time + now.since(self.polled_at).min(planned + shortest / LATE_CHECK_DIVISOR);
        self.polled_at = now;
        self.time
    }

    /// Returns the delay from the last poll to the next, for a timer due at `due`.
    fn pause(&self, due: Timestamp, shortest: Duration) -> Duration {
        let left = due.since(self.time);
        let interval = shortest / CHECKS_PER_TTL;
        left.saturating_sub(shortest / NEAR_EXPIRY_DIVISOR).max(interval).min(left)
    }
}

#[derive(Debug, Default)]
struct Serving {
    sessions: BTreeMap<SessionId, SessionLease>,
    /// The sessions' TTLs, for finding the shortest.
    times: DurationCounts,
    timers: Timers<SessionId>,
    /// Keep-alives that arrived after the current round started.
    arrived: Vec<(Ticket, KeepAlive)>,
    /// The current round and the keep-alives waiting for it.
    round: Option<(RoundId, Vec<(Ticket, KeepAlive)>)>,
}

#[derive(Debug)]
struct SessionLease {
    ttl: Duration,
    /// Time at which to propose expiry.
    deadline: Timestamp,
    /// Whether expiry has been proposed. This cannot be undone.
    expiring: bool,
}

impl LeaseTable {
    /// Starts serving and gives every session a full TTL.
    ///
    /// Call this only after the first command of the leader's term has been applied. Only then does the
    /// leader know all sessions, and that no later leader exists.
    pub fn serve(&mut self, now: Timestamp, sessions: impl IntoIterator<Item = (SessionId, Duration)>) {
        let mut serving = Serving::default();
        let now = self.advance(now);
        for (session, ttl) in sessions {
            serving.renew(now, session, ttl);
        }
        self.serving = Some(serving);
    }

    /// Stops serving because leadership is lost or uncertain. Answers pending keep-alives and forgets all
    /// sessions.
    pub fn stop(&mut self, out: &mut Vec<LeaseTableEffect>) {
        let Some(serving) = self.serving.take() else { return };
        let in_round = serving.round.into_iter().flat_map(|(_, waiting)| waiting);
        for (ticket, to) in in_round.chain(serving.arrived) {
            out.push(LeaseTableEffect::Answer {
                ticket,
                answer: KeptAlive { to, outcome: KeepAliveOutcome::NotLeader },
            });
        }
    }

    /// Returns whether the table is serving.
    pub const fn is_serving(&self) -> bool {
        self.serving.is_some()
    }

    /// Adds or renews a session after its opening command, or a duplicate of it, was applied.
    pub fn on_opened(&mut self, now: Timestamp, session: SessionId, ttl: Duration) {
        let now = self.advance(now);
        if let Some(serving) = &mut self.serving {
            serving.renew(now, session, ttl);
        }
    }

    /// Removes a session after the command that ended it was applied.
    pub fn on_ended(&mut self, session: SessionId) {
        if let Some(serving) = &mut self.serving {
            serving.end(session);
        }
    }

    /// Handles a keep-alive that arrived at `now`.
    pub fn on_keep_alive(
        &mut self,
        now: Timestamp,
        ticket: Ticket,
        to: KeepAlive,
        out: &mut Vec<LeaseTableEffect>,
    ) {
        let mut refuse =
            |outcome| out.push(LeaseTableEffect::Answer { ticket, answer: KeptAlive { to, outcome } });
        let now = self.advance(now);
        let Some(serving) = &mut self.serving else { return refuse(KeepAliveOutcome::NotLeader) };
        if serving.arrived.len() >= KEEP_ALIVES_MAX {
            return refuse(KeepAliveOutcome::Busy);
        }
        // Extend the deadline now. The session is alive even if the round later fails.
        if let Some(session) = serving.sessions.get_mut(&to.session).filter(|session| !session.expiring) {
            session.deadline = session.deadline.max(now + session.ttl);
        }
        serving.arrived.push((ticket, to));
        self.begin_round(out);
    }

    /// Handles the result of a round. `confirmed` means that a quorum acknowledged this leader after the
    /// round started.
    pub fn on_round(&mut self, id: RoundId, confirmed: bool, out: &mut Vec<LeaseTableEffect>) {
        let Some(serving) = &mut self.serving else { return };
        let Some((_, waiting)) = serving.round.take_if(|(present, _)| *present == id) else { return };
        for (ticket, to) in waiting {
            let alive = || serving.sessions.get(&to.session).is_some_and(|session| !session.expiring);
            let outcome = match confirmed {
                true if alive() => KeepAliveOutcome::Alive,
                true => KeepAliveOutcome::Ended,
                false => KeepAliveOutcome::NotLeader,
            };
            out.push(LeaseTableEffect::Answer { ticket, answer: KeptAlive { to, outcome } });
        }
        self.begin_round(out);
    }

    /// Expires the sessions whose deadline has passed.
    pub fn on_timeout(&mut self, now: Timestamp, out: &mut Vec<LeaseTableEffect>) {
        let now = self.advance(now);
        let Some(serving) = &mut self.serving else { return };
        let mut over = Vec::new();
        // Postpone the timers of renewed sessions before they enter the phase of frequent checks.
        let soon = now + serving.shortest() / NEAR_EXPIRY_DIVISOR;
        let near: Vec<_> = std::iter::from_fn(|| serving.timers.pop(soon)).collect();
        for id in near {
            let Some(session) = serving.sessions.get_mut(&id) else { continue };
            if session.deadline <= now {
                session.expiring = true;
                session.deadline = now + EXPIRE_RETRY_DELAY;
                over.push(id);
            }
            serving.timers.set(id, session.deadline);
        }
        out.extend(over.chunks(EXPIRE_MAX).map(|sessions| LeaseTableEffect::Expire(sessions.to_vec())));
    }

    /// Returns the time at which to call [`on_timeout`](Self::on_timeout).
    pub fn deadline(&self) -> Option<Timestamp> {
        let serving = self.serving.as_ref()?;
        serving.timers.next().map(|due| self.clock.polled_at + self.clock.pause(due, serving.shortest()))
    }

    /// Returns the shortest TTL, or zero if there are no sessions.
    pub fn shortest(&self) -> Duration {
        self.serving.as_ref().map(Serving::shortest).unwrap_or_default()
    }

    fn advance(&mut self, now: Timestamp) -> Timestamp {
        let due = self.serving.as_ref().and_then(|serving| serving.timers.next());
        self.clock.advance(now, due, self.shortest())
    }

    fn begin_round(&mut self, out: &mut Vec<LeaseTableEffect>) {
        let Some(serving) = &mut self.serving else { return };
        if serving.round.is_some() || serving.arrived.is_empty() {
            return;
        }
        self.rounds += 1;
        let id = RoundId(self.rounds);
        serving.round = Some((id, std::mem::take(&mut serving.arrived)));
        out.push(LeaseTableEffect::Round(id));
    }
}

impl Serving {
    fn renew(&mut self, now: Timestamp, id: SessionId, ttl: Duration) {
        let deadline = now + ttl;
        let session = self.sessions.entry(id).or_insert_with(|| {
            self.times.add(ttl);
            SessionLease { ttl, deadline, expiring: false }
        });
        if !session.expiring {
            session.deadline = session.deadline.max(deadline);
            self.timers.set(id, session.deadline);
        }
    }

    fn end(&mut self, id: SessionId) {
        let Some(session) = self.sessions.remove(&id) else { return };
        self.timers.cancel(id);
        self.times.remove(session.ttl);
    }

    fn shortest(&self) -> Duration {
        self.times.shortest().unwrap_or_default()
    }
}

#[cfg(test)]
#[path = "lease_table_test.rs"]
mod tests;
