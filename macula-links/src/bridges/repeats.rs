//! Recognizes messages that the broker sends needlessly: the bridge's own, and one copy for each matching subscription.
//!
//! Some brokers do this and others do not, and such a message looks like an equal one from another client. Each kind
//! therefore has a score, which rises when an expected message arrives and falls when it does not. Messages are only
//! discarded while the score is positive.

use std::collections::VecDeque;
use std::time::Duration;

use macula_mqtt::QoS;
use tokio::time::Instant;

/// Scores at which the broker's behaviour counts as known.
pub(super) const CERTAIN: i8 = 3;
const NEVER: i8 = -2;

/// How long a message is expected from a broker that is known to send it.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of expected messages. One that is forgotten is delivered locally, but not forwarded again.
const EXPECTED_MAX: usize = 4_096;

/// The messages of one kind that the broker may be about to send.
pub(super) struct Repeats {
    expected: VecDeque<Expected>,
    score: i8,
    /// Time to wait for a message once the broker has answered a later ping. For a broker that is known to send such
    /// messages, [`TIMEOUT`] applies instead.
    grace: Duration,
}

struct Expected {
    digest: u64,
    qos_max: QoS,
    /// Whether its arrival or absence says something about the broker.
    is_evidence: bool,
    until: Instant,
    ping: Ping,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Ping {
    Needed,
    Sent,
    Unneeded,
}

impl Repeats {
    pub(super) const fn new(score: i8, grace: Duration) -> Self {
        Self { expected: VecDeque::new(), score, grace }
    }

    /// Starts a connection. A broker that has kept the session still owes its messages.
    pub(super) fn begin(&mut self, has_session: bool, score_min: i8, now: Instant) {
        self.expected.retain(|_| has_session && self.score >= CERTAIN);
        for expected in &mut self.expected {
            *expected =
                Expected { until: now + TIMEOUT, is_evidence: false, ping: Ping::Unneeded, ..*expected };
        }
        self.score = self.score.max(score_min).max(NEVER + 1);
    }

    /// Returns whether expected messages are discarded.
    pub(super) const fn is_discarding(&self) -> bool {
        self.score > 0
    }

    pub(super) fn expect(&mut self, digest: u64, qos_max: QoS, is_evidence: bool, now: Instant) {
        self.expire(now);
        if self.score <= NEVER {
            return;
        }
        if self.expected.len() == EXPECTED_MAX {
            self.expected.pop_front();
        }
        let ping = if self.score < CERTAIN { Ping::Needed } else { Ping::Unneeded };
        self.expected.push_back(Expected { digest, qos_max, is_evidence, until: now + TIMEOUT, ping });
    }

    /// Returns whether a message was expected and is to be discarded.
    pub(super) fn take(&mut self, digest: u64, qos: QoS, is_evidence: bool, now: Instant) -> bool {
        self.expire(now);
        let fitting =
            self.expected.iter().enumerate().filter(|(_, it)| it.digest == digest && it.qos_max >= qos);
        let index = fitting.min_by_key(|(_, expected)| expected.qos_max).map(|(index, _)| index);
        let Some(expected) = index.and_then(|index| self.expected.remove(index)) else { return false };
        let is_discarded = self.is_discarding();
        self.score = CERTAIN.min(self.score + i8::from(is_evidence && expected.is_evidence));
        is_discarded
    }

    pub(super) fn needs_ping(&self) -> bool {
        self.expected.back().is_some_and(|expected| expected.ping == Ping::Needed)
    }

    pub(super) fn pinged(&mut self) {
        let needing = self.expected.iter_mut().filter(|expected| expected.ping == Ping::Needed);
        needing.for_each(|expected| expected.ping = Ping::Sent);
    }

    pub(super) fn ponged(&mut self, now: Instant) {
        for expected in self.expected.iter_mut().filter(|expected| expected.ping == Ping::Sent) {
            expected.ping = Ping::Unneeded;
            if self.score < CERTAIN {
                expected.until = now + self.grace;
            }
        }
    }

    fn expire(&mut self, now: Instant) {
        let mut misses = 0_usize;
        self.expected.retain(|expected| {
            misses += usize::from(expected.until <= now && expected.is_evidence);
            expected.until > now
        });
        self.score = NEVER.max(self.score.saturating_sub(i8::try_from(misses).unwrap_or(i8::MAX)));
    }
}
