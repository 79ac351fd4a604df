//! The client side of a session lease.

use std::collections::VecDeque;
use std::time::Duration;

use macula_proto::Timestamp;

use super::message::{KeepAlive, KeepAliveOutcome, KeptAlive};
use crate::objects::SessionId;

/// Maximum number of outstanding keep-alives. Replies to older ones would be too late to help.
const SENT_MAX: usize = 16;

/// Number of keep-alives sent per TTL. With three, the session survives the loss of two.
const SENDS_PER_TTL: u32 = 3;

/// Retries per TTL while keep-alives go unanswered.
const RETRIES_PER_TTL: u32 = 9;

/// Safety margins of a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HolderConfig {
    /// How much faster the leader's clock may run than the holder's, in thousandths of the TTL. Defaults to
    /// 100.
    ///
    /// Crystal oscillators differ by 0.01% and the kernel slews the clock by up to 0.05%, but chrony slews by
    /// up to 8.3% to correct a large offset without stepping. The default of 10% covers such slewing on one
    /// node, or half that rate on both.
    pub drift_permille: u32,
    /// Additional margin for the delay between reading the clock and acting on it. Defaults to 10 ms, a
    /// typical scheduling delay.
    pub margin: Duration,
}

impl Default for HolderConfig {
    fn default() -> Self {
        Self { drift_permille: 100, margin: Duration::from_millis(10) }
    }
}

impl HolderConfig {
    /// Returns how long a lease lasts, counted from the send time of an acknowledged keep-alive.
    pub fn span(&self, ttl: Duration) -> Duration {
        let drift = ttl.saturating_mul(self.drift_permille) / 1000;
        ttl.saturating_sub(drift).saturating_sub(self.margin)
    }
}

/// The interval during which a session may be relied on. Cheap to copy and check. Updates arrive as
/// [`HolderEffect::Lease`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Lease {
    from: Timestamp,
    until: Timestamp,
}

impl Lease {
    /// Returns whether the lease is valid at `now`. It is invalid if the clock has gone backwards.
    pub fn valid(&self, now: Timestamp) -> bool {
        self.from <= now && now < self.until
    }

    /// Returns the time at which the lease ends unless it is renewed.
    pub const fn until(&self) -> Timestamp {
        self.until
    }

    /// Returns this lease with a different end.
    pub(crate) const fn ending_at(self, until: Timestamp) -> Self {
        Self { until, ..self }
    }
}

/// The reason why a session was lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
    /// The leader reported that the session has ended.
    Ended,
    /// No reply arrived for a TTL after the lease lapsed. Keep-alives stop, so that the session expires even
    /// if only the replies were lost.
    Unanswered,
}

/// An output of a [`Holder`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HolderEffect {
    /// Send this keep-alive to the leader.
    Send(KeepAlive),
    /// The lease's end changed.
    Lease(Lease),
    /// The lease has lapsed, but a reply may still renew it.
    Lapsed,
    /// The session is lost. No further effects follow.
    Lost(Loss),
}

/// Keeps one session alive on behalf of the node that owns it.
///
/// ```text
/// valid ── lease ends ──▶ lapsed ── no reply for another TTL ──▶ lost
///   ▲                      │  │                                   ▲
///   └──── reply: alive ────┘  └── reply: ended (also if valid) ───┘
/// ```
///
/// Call [`on_timeout`](Self::on_timeout) at [`deadline`](Self::deadline).
///
/// A forward clock jump simply ends the lease. A backward jump invalidates the lease as soon as any call,
/// including [`valid`](Holder::valid), observes the jump. The lease then stays invalid until a later
/// keep-alive is acknowledged. A clock that goes back and catches up between two calls cannot be detected, so
/// use a monotonic one such as `CLOCK_BOOTTIME`.
#[derive(Debug)]
pub struct Holder {
    config: HolderConfig,
    session: SessionId,
    ttl: Duration,
    lease: Lease,
    lapsed: bool,
    lost: bool,
    /// Sequence number of the last keep-alive.
    number: u64,
    sent: VecDeque<(u64, Timestamp)>,
    next_send: Timestamp,
    give_up: Timestamp,
}

impl Holder {
    /// Creates a holder for a newly opened session.
    ///
    /// `sent` is when the opening request was first sent, on the holder's clock. `session` must come from the
    /// reply to that request, not from a late reply to an earlier one.
    pub fn new(
        config: HolderConfig,
        session: SessionId,
        ttl: Duration,
        sent: Timestamp,
        now: Timestamp,
    ) -> Self {
        // If the clock has gone backwards, `sent` is meaningless.
        let went_back = now < sent;
        let until = if went_back { Timestamp::ZERO } else { sent + config.span(ttl) };
        Self {
            config,
            session,
            ttl,
            lease: Lease { from: now, until },
            lapsed: false,
            lost: false,
            number: 0,
            sent: VecDeque::new(),
            next_send: if went_back { now } else { sent + ttl / SENDS_PER_TTL },
            give_up: until.max(now) + ttl,
        }
    }

    /// Returns the session's id.
    pub const fn session(&self) -> SessionId {
        self.session
    }

    /// Returns the time to live that the leader granted.
    pub const fn ttl(&self) -> Duration {
        self.ttl
    }

    /// Returns the current lease.
    pub const fn lease(&self) -> Lease {
        self.lease
    }

    /// Returns whether the session may be relied on at `now`.
    pub fn valid(&self, now: Timestamp) -> bool {
        !self.lost && self.lease.valid(now)
    }

    /// Returns whether the session is permanently lost.
    pub const fn is_lost(&self) -> bool {
        self.lost
    }

    /// Returns the time at which to call [`on_timeout`](Self::on_timeout).
    pub fn deadline(&self) -> Option<Timestamp> {
        let next = self.next_send.min(self.give_up);
        let lapse = if self.lapsed { next } else { self.lease.until };
        (!self.lost).then(|| next.min(lapse))
    }

    /// Sends a keep-alive or gives up the session if either is due.
    pub fn on_timeout(&mut self, now: Timestamp, out: &mut Vec<HolderEffect>) {
        self.observe_clock(now, out);
        if self.lost {
            return;
        }
        if now >= self.give_up {
            return self.lose(Loss::Unanswered, out);
        }
        if now >= self.next_send {
            self.send(now, out);
        }
    }

    /// Handles a reply. Late, duplicate and unrelated replies are safe to pass in.
    pub fn on_answer(&mut self, now: Timestamp, answer: KeptAlive, out: &mut Vec<HolderEffect>) {
        self.observe_clock(now, out);
        if self.lost || answer.to.session != self.session {
            return;
        }
        let Some(at) = self.sent.iter().position(|(number, _)| *number == answer.to.number) else { return };
        let Some((_, sent)) = self.sent.remove(at) else { return };
        match answer.outcome {
            KeepAliveOutcome::Alive => self.renew(now, sent, out),
            KeepAliveOutcome::Ended => self.lose(Loss::Ended, out),
            KeepAliveOutcome::NotLeader | KeepAliveOutcome::Busy => {
                self.next_send = self.next_send.min(now + self.retry());
            }
        }
    }

    fn retry(&self) -> Duration {
        self.ttl / RETRIES_PER_TTL
    }

    fn send(&mut self, now: Timestamp, out: &mut Vec<HolderEffect>) {
        self.number += 1;
        self.sent.push_back((self.number, now));
        if self.sent.len() > SENT_MAX {
            self.sent.pop_front();
        }
        self.next_send = now + self.retry();
        out.push(HolderEffect::Send(KeepAlive { session: self.session, number: self.number }));
    }

    fn renew(&mut self, now: Timestamp, sent: Timestamp, out: &mut Vec<HolderEffect>) {
        let until = sent + self.config.span(self.ttl);
        if until <= self.lease.until {
            return;
        }
        self.lease.until = until;
        self.give_up = until + self.ttl;
        self.next_send = (sent + self.ttl / SENDS_PER_TTL).max(now);
        self.lapsed = now >= until;
        out.push(HolderEffect::Lease(self.lease));
    }

    fn lose(&mut self, loss: Loss, out: &mut Vec<HolderEffect>) {
        self.lost = true;
        self.invalidate(out);
        out.push(HolderEffect::Lost(loss));
    }

    /// Invalidates the lease and all outstanding keep-alives.
    fn invalidate(&mut self, out: &mut Vec<HolderEffect>) {
        self.lease.until = Timestamp::ZERO;
        self.sent.clear();
        out.push(HolderEffect::Lease(self.lease));
    }

    fn observe_clock(&mut self, now: Timestamp, out: &mut Vec<HolderEffect>) {
        if now < self.lease.from && !self.lost {
            self.invalidate(out);
            self.next_send = now;
            self.give_up = now + self.ttl;
        }
        self.lease.from = now;
        if now >= self.lease.until && !self.lapsed && !self.lost {
            self.lapsed = true;
            out.push(HolderEffect::Lapsed);
        }
    }
}

#[cfg(test)]
#[path = "holder_test.rs"]
mod tests;
