//! Simulated voters and clients.

use std::time::Duration;

use macula_consensus::lease::{Holder, HolderConfig, HolderEffect, KeptAlive, LeaseTable, SteadyClock};
use macula_consensus::{FencingToken, Nonce, RequestId, SessionId};
use macula_proto::Timestamp;

use crate::clock::DriftingClock;
use crate::findings::InjectedBug;
use crate::world::TTL;

/// A voter, which may believe that it is the leader.
pub(crate) struct Voter {
    pub(crate) lease_table: LeaseTable,
    /// The lease clock, which may jump.
    pub(crate) clock: DriftingClock,
    /// The timer clock, which never jumps.
    timers: DriftingClock,
    steady: SteadyClock,
    /// The term in which this voter last served as leader.
    pub(crate) term: u64,
    /// True time at which this voter's timer fires.
    pub(crate) timer: Option<u64>,
}

impl Voter {
    pub(crate) fn new(clock: DriftingClock) -> Self {
        let lease_table = LeaseTable::default();
        let steady = SteadyClock::default();
        Self { lease_table, clock, timers: clock, steady, term: 0, timer: None }
    }

    /// Returns the lease table's time at true time `now`.
    pub(crate) fn advance(&mut self, now: u64) -> Timestamp {
        self.steady.advance([self.clock.at(now), self.timers.at(now)])
    }

    /// Returns the lease table's next deadline in true time, rounded up.
    pub(crate) fn deadline(&mut self, now: u64) -> Option<u64> {
        let shown = self.advance(now);
        self.lease_table.deadline().map(|deadline| now + self.timers.takes(deadline.since(shown)))
    }
}

/// A node that holds a session and campaigns.
pub(crate) struct Client {
    pub(crate) clock: DriftingClock,
    pub(crate) phase: Phase,
    pub(crate) nonce: Nonce,
    /// The voter to which this client sends requests.
    pub(crate) target: usize,
    pub(crate) paused_until: u64,
    pub(crate) timer: Option<u64>,
    /// The fencing token of the current session, if it won the election.
    pub(crate) granted: Option<FencingToken>,
    /// The lease's end under the `CountedFromReply` bug.
    from_reply: Timestamp,
}

pub(crate) enum Phase {
    /// Opening a session. The request was first sent at `sent` and is retried at `again`.
    Opening { sent: Timestamp, again: Timestamp },
    /// The session is open. `campaign` is the time of the next campaign attempt, or `None` once one was
    /// answered.
    Open { holder: Box<Holder>, campaign: Option<Timestamp> },
}

pub(crate) const CAMPAIGN: RequestId = RequestId(1);

fn config(bug: InjectedBug) -> HolderConfig {
    match bug {
        InjectedBug::NoMargin => HolderConfig { drift_permille: 0, margin: Duration::ZERO },
        InjectedBug::Nothing
        | InjectedBug::CountedFromReply
        | InjectedBug::NoRound
        | InjectedBug::NoFreshStart => HolderConfig::default(),
    }
}

impl Client {
    pub(crate) fn new(clock: DriftingClock) -> Self {
        let start = clock.at(0);
        let phase = Phase::Opening { sent: start, again: start };
        Self {
            clock,
            phase,
            nonce: Nonce(0),
            target: 0,
            paused_until: 0,
            timer: None,
            granted: None,
            from_reply: Timestamp::ZERO,
        }
    }

    pub(crate) fn session(&self) -> Option<SessionId> {
        match &self.phase {
            Phase::Open { holder, .. } => Some(holder.session()),
            Phase::Opening { .. } => None,
        }
    }

    /// Starts opening a new session.
    pub(crate) fn reopen(&mut self, now: Timestamp) {
        self.nonce.0 += 1;
        self.granted = None;
        self.phase = Phase::Opening { sent: now, again: now };
    }

    pub(crate) fn opened(&mut self, now: Timestamp, session: SessionId, bug: InjectedBug) {
        if let Phase::Opening { sent, .. } = self.phase {
            let holder = Box::new(Holder::new(config(bug), session, TTL, sent, now));
            self.from_reply = now + config(bug).span(TTL);
            self.phase = Phase::Open { holder, campaign: Some(now) };
        }
    }

    pub(crate) fn answered(
        &mut self,
        now: Timestamp,
        answer: KeptAlive,
        bug: InjectedBug,
    ) -> Vec<HolderEffect> {
        let Phase::Open { holder, .. } = &mut self.phase else { return Vec::new() };
        let mut out = Vec::new();
        holder.on_answer(now, answer, &mut out);
        if out.iter().any(|effect| matches!(effect, HolderEffect::Lease(_))) && !holder.is_lost() {
            self.from_reply = now + config(bug).span(TTL);
        }
        out
    }

    /// Returns whether the client considers its lease valid at true time `now`.
    pub(crate) fn relies(&self, now: u64, bug: InjectedBug) -> bool {
        let Phase::Open { holder, .. } = &self.phase else { return false };
        let local = self.clock.at(now);
        match bug {
            InjectedBug::CountedFromReply => !holder.is_lost() && local < self.from_reply,
            InjectedBug::Nothing
            | InjectedBug::NoRound
            | InjectedBug::NoFreshStart
            | InjectedBug::NoMargin => holder.valid(local),
        }
    }

    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        match &self.phase {
            Phase::Opening { again, .. } => Some(*again),
            Phase::Open { holder, campaign } => holder.deadline().into_iter().chain(*campaign).min(),
        }
    }
}
