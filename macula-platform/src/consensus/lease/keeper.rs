//! At the group's leader: which sessions live, and which are over.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::{Timers, Timestamp};

use super::message::{KeepAlive, Kept, KeptAlive};
use crate::consensus::objects::limits::EXPIRE_MAX;
use crate::consensus::objects::{SessionId, Times};

/// Most keep-alives that wait for a round; beyond, they are answered with [`Kept::Busy`] at once.
pub const KEEP_ALIVES_MAX: usize = 65_536;

/// How soon the end of a session is proposed again, if it was not committed.
const PROPOSE_AGAIN: Duration = Duration::from_secs(1);

/// What is left of a silent session's time to live when the keeper begins to look at it closely: this part.
const CLOSE_OF_TTL: u32 = 4;

/// Then it looks so many times in a time to live.
const LOOKS_OF_TTL: u32 = 25;

/// If a look comes too late, this part of a time to live counts of the delay, at most.
const LATE_OF_TTL: u32 = 20;

/// A round with a quorum: the leader asks the voters whether it is still their leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RoundId(pub u64);

/// Where an answer goes: whoever brings a keep-alive chooses it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Ticket(pub u64);

/// What the keeper wants done.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeeperEffect {
    /// Begin a round with a quorum *now*, and say what came of it with [`Keeper::on_round`]. A read index will do, if it
    /// contacts the voters after this moment; a leader's own lease will not.
    Round(RoundId),
    /// Answer a keep-alive.
    Answer {
        /// Which one.
        ticket: Ticket,
        /// The answer.
        answer: KeptAlive,
    },
    /// Propose [`Command::Expire`](crate::consensus::Command::Expire) for these sessions, at most
    /// [`EXPIRE_MAX`].
    Expire(Vec<SessionId>),
}

/// Keeps the sessions of a group alive at its leader, and says when they are over.
///
/// ```text
///          serve (the first commit of the own term)
///  idle ─────────────────────────────────────────────▶ serving ──▶ keep-alives, rounds, expiry
///    ▲                                                    │
///    └──────────────── stop (no longer the leader) ───────┘   everything is forgotten
/// ```
///
/// Call [`on_timeout`](Self::on_timeout) at [`deadline`](Self::deadline). Ten thousand sessions cost a map and an ordered
/// set; a keep-alive costs one look-up, and a timer is moved only when it fires too early.
///
/// Silence is counted only while the keeper could have heard somebody. If its process was paused, it finds that it looks at the clock too
/// late, and counts next to nothing of the delay. So whoever was alive has a fifth of its time to live, at least, to be heard again.
#[derive(Debug, Default)]
pub struct Keeper {
    serving: Option<Serving>,
    /// Rounds are never numbered anew, so that a late result of an earlier term is known as such.
    rounds: u64,
    pace: Pace,
}

/// A clock that goes on while somebody looks at it in time.
#[derive(Debug, Default)]
struct Pace {
    /// What the real clock showed at the last look.
    looked: Timestamp,
    /// What this one shows since.
    shows: Timestamp,
}

impl Pace {
    /// `due`: what the last look was to be followed by another one for.
    fn look(&mut self, now: Timestamp, due: Option<Timestamp>, shortest: Duration) -> Timestamp {
        let meant = due.map(|due| self.pause(due, shortest)).unwrap_or_default();
        self.shows = self.shows + now.since(self.looked).min(meant + shortest / LATE_OF_TTL);
        self.looked = now;
        self.shows
    }

    /// How long after the last look the next one is wanted, for something that is due on this clock.
    fn pause(&self, due: Timestamp, shortest: Duration) -> Duration {
        let left = due.since(self.shows);
        let look = shortest / LOOKS_OF_TTL;
        left.saturating_sub(shortest / CLOSE_OF_TTL).max(look).min(left)
    }
}

#[derive(Debug, Default)]
struct Serving {
    sessions: BTreeMap<SessionId, KeptSession>,
    /// How many of them have each time to live.
    times: Times,
    timers: Timers<SessionId>,
    /// Came after the present round began.
    arrived: Vec<(Ticket, KeepAlive)>,
    /// The present round, and what waits for it.
    round: Option<(RoundId, Vec<(Ticket, KeepAlive)>)>,
}

#[derive(Debug)]
struct KeptSession {
    ttl: Duration,
    /// When its end is to be proposed.
    deadline: Timestamp,
    /// It has been; there is no way back.
    expiring: bool,
}

impl Keeper {
    /// The node leads, and the first command of its own term is committed and applied: every session gets its full time to
    /// live. Not before: only then are all sessions known, and is it certain that no later leader is at work.
    pub fn serve(&mut self, now: Timestamp, sessions: impl IntoIterator<Item = (SessionId, Duration)>) {
        let mut serving = Serving::default();
        let now = self.look(now);
        for (session, ttl) in sessions {
            serving.keep(now, session, ttl);
        }
        self.serving = Some(serving);
    }

    /// The node leads no longer, or does not know. All who wait are told so, and all is forgotten.
    pub fn stop(&mut self, out: &mut Vec<KeeperEffect>) {
        let Some(serving) = self.serving.take() else { return };
        let in_round = serving.round.into_iter().flat_map(|(_, waiting)| waiting);
        for (ticket, to) in in_round.chain(serving.arrived) {
            out.push(KeeperEffect::Answer { ticket, answer: KeptAlive { to, outcome: Kept::NotLeader } });
        }
    }

    /// Whether it serves.
    pub const fn is_serving(&self) -> bool {
        self.serving.is_some()
    }

    /// A command that opened the session was applied, or one that would have, had it not been open.
    pub fn on_opened(&mut self, now: Timestamp, session: SessionId, ttl: Duration) {
        let now = self.look(now);
        if let Some(serving) = &mut self.serving {
            serving.keep(now, session, ttl);
        }
    }

    /// A command that ended the session was applied.
    pub fn on_ended(&mut self, session: SessionId) {
        if let Some(serving) = &mut self.serving {
            serving.end(session);
        }
    }

    /// A keep-alive arrived, just now.
    pub fn on_keep_alive(
        &mut self,
        now: Timestamp,
        ticket: Ticket,
        to: KeepAlive,
        out: &mut Vec<KeeperEffect>,
    ) {
        let mut refuse =
            |outcome| out.push(KeeperEffect::Answer { ticket, answer: KeptAlive { to, outcome } });
        let now = self.look(now);
        let Some(serving) = &mut self.serving else { return refuse(Kept::NotLeader) };
        if serving.arrived.len() >= KEEP_ALIVES_MAX {
            return refuse(Kept::Busy);
        }
        // Even if it never gets an answer, its node was heard: the session was not silent.
        if let Some(session) = serving.sessions.get_mut(&to.session).filter(|session| !session.expiring) {
            session.deadline = session.deadline.max(now + session.ttl);
        }
        serving.arrived.push((ticket, to));
        self.begin_round(out);
    }

    /// What came of a round: `confirmed` if a quorum said, after the round began, that this node is still its leader.
    pub fn on_round(&mut self, id: RoundId, confirmed: bool, out: &mut Vec<KeeperEffect>) {
        let Some(serving) = &mut self.serving else { return };
        let Some((_, waiting)) = serving.round.take_if(|(present, _)| *present == id) else { return };
        for (ticket, to) in waiting {
            let alive = || serving.sessions.get(&to.session).is_some_and(|session| !session.expiring);
            let outcome = match confirmed {
                true if alive() => Kept::Alive,
                true => Kept::Ended,
                false => Kept::NotLeader,
            };
            out.push(KeeperEffect::Answer { ticket, answer: KeptAlive { to, outcome } });
        }
        self.begin_round(out);
    }

    /// It is `now`: looks at the clock, and ends sessions that were silent for too long.
    pub fn on_timeout(&mut self, now: Timestamp, out: &mut Vec<KeeperEffect>) {
        let now = self.look(now);
        let Some(serving) = &mut self.serving else { return };
        let mut over = Vec::new();
        // Those that were heard meanwhile are put off before they are looked at closely.
        let soon = now + serving.shortest() / CLOSE_OF_TTL;
        let near: Vec<_> = std::iter::from_fn(|| serving.timers.pop(soon)).collect();
        for id in near {
            let Some(session) = serving.sessions.get_mut(&id) else { continue };
            if session.deadline <= now {
                session.expiring = true;
                session.deadline = now + PROPOSE_AGAIN;
                over.push(id);
            }
            serving.timers.set(id, session.deadline);
        }
        out.extend(over.chunks(EXPIRE_MAX).map(|sessions| KeeperEffect::Expire(sessions.to_vec())));
    }

    /// When to call [`on_timeout`](Self::on_timeout).
    pub fn deadline(&self) -> Option<Timestamp> {
        let serving = self.serving.as_ref()?;
        serving.timers.next().map(|due| self.pace.looked + self.pace.pause(due, serving.shortest()))
    }

    /// The shortest time to live of its sessions; nothing without any.
    pub fn shortest(&self) -> Duration {
        self.serving.as_ref().map(Serving::shortest).unwrap_or_default()
    }

    fn look(&mut self, now: Timestamp) -> Timestamp {
        let due = self.serving.as_ref().and_then(|serving| serving.timers.next());
        self.pace.look(now, due, self.shortest())
    }

    fn begin_round(&mut self, out: &mut Vec<KeeperEffect>) {
        let Some(serving) = &mut self.serving else { return };
        if serving.round.is_some() || serving.arrived.is_empty() {
            return;
        }
        self.rounds += 1;
        let id = RoundId(self.rounds);
        serving.round = Some((id, std::mem::take(&mut serving.arrived)));
        out.push(KeeperEffect::Round(id));
    }
}

impl Serving {
    fn keep(&mut self, now: Timestamp, id: SessionId, ttl: Duration) {
        let deadline = now + ttl;
        let session = self.sessions.entry(id).or_insert_with(|| {
            self.times.add(ttl);
            KeptSession { ttl, deadline, expiring: false }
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
#[path = "keeper_test.rs"]
mod tests;
