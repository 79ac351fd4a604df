//! Decides whether a broker refuses a message by closing the connection. A sans-IO state machine.
//!
//! MQTT 3.1.1 has no other way to refuse one, and an unreliable network or an overloaded broker looks the same.
//! After a few failures, every second connection is therefore a trial that rules them out:
//!
//! ```text
//!   stay quiet ──► send a later message, the probe ──► send the suspect ──► closed at once
//!   (the network holds)   (the broker accepts messages)
//! ```
//!
//! The other connections begin with the suspect, which rules out a limit on messages per connection.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::sender::Sender;

/// Number of failed connections before the first trial.
const FAILURES_BEFORE_TRIALS: u32 = 3;

/// Number of consecutive trials that prove a refusal.
const TRIALS: u32 = 3;

/// Bounds of the time for which a trial stays quiet.
const QUIET_MIN: Duration = Duration::from_secs(1);
const QUIET_MAX: Duration = Duration::from_secs(300);

/// Maximum time that a trial waits for a message to use as its probe.
const PROBE_WAIT_MAX: Duration = Duration::from_secs(30);

/// The oldest message that was unacknowledged when a connection ended.
pub(super) struct Suspect {
    pub(super) number: u64,
    first_failure: Instant,
    failures: u32,
    /// Number of consecutive trials that indicated a refusal.
    trials: u32,
    /// Time from sending the message to the end of the connection, when it was last sent.
    time_to_failure: Duration,
    /// Number of failed probes by topic, since the broker may refuse a probe too.
    failed_probes: BTreeMap<String, u32>,
    phase: Phase,
}

/// The progress of the current connection.
enum Phase {
    Quiet { until: Instant, probe_deadline: Instant },
    Probing { number: u64, topic: String },
    Sent { at: Instant, is_after_probe: bool },
}

/// The conclusion from the connections so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Unknown,
    /// The last connection was a trial that indicated a refusal.
    Likely,
    Refused,
}

impl Suspect {
    /// Records the first failure of the message with this number.
    pub(super) const fn new(number: u64, now: Instant) -> Self {
        Self {
            number,
            first_failure: now,
            failures: 1,
            trials: 0,
            time_to_failure: Duration::ZERO,
            failed_probes: BTreeMap::new(),
            phase: Phase::Sent { at: now, is_after_probe: false },
        }
    }

    /// Returns whether the message has failed more than once.
    pub(super) const fn is_blocking(&self) -> bool {
        self.failures > 1
    }

    /// Starts a connection.
    pub(super) fn begin(&mut self, now: Instant) {
        let is_trial = self.failures >= FAILURES_BEFORE_TRIALS && !self.failures.is_multiple_of(2);
        self.phase = if is_trial {
            let until = now + self.quiet_time();
            let probe_wait = now.duration_since(self.first_failure).min(PROBE_WAIT_MAX);
            Phase::Quiet { until, probe_deadline: until + probe_wait }
        } else {
            Phase::Sent { at: now, is_after_probe: false }
        };
    }

    /// Advances a trial. If `sender` must not write yet, returns when to call this again at the latest.
    pub(super) fn advance(&mut self, sender: &mut Sender, now: Instant) -> Option<Instant> {
        match self.phase {
            Phase::Quiet { until, .. } if now < until => return Some(until),
            Phase::Quiet { probe_deadline, .. } => match self.choose_probe(sender) {
                Some((number, topic)) => {
                    sender.send_first(number);
                    self.phase = Phase::Probing { number, topic };
                }
                None if now < probe_deadline => return Some(probe_deadline),
                None => self.phase = Phase::Sent { at: now, is_after_probe: false },
            },
            Phase::Probing { number, .. } if !sender.holds(number) => {
                self.phase = Phase::Sent { at: now, is_after_probe: sender.last_accepted() == number };
            }
            Phase::Probing { .. } | Phase::Sent { .. } => {}
        }
        None
    }

    /// Records another failure. `is_closed` means that the broker ended the connection, and gave no temporary
    /// reason.
    pub(super) fn failed(&mut self, is_closed: bool, now: Instant) -> Verdict {
        self.failures += 1;
        match &self.phase {
            Phase::Quiet { .. } => self.trials = 0,
            Phase::Probing { topic, .. } => {
                *self.failed_probes.entry(topic.clone()).or_default() += 1;
                self.trials = 0;
            }
            Phase::Sent { at, is_after_probe } => {
                let time_to_failure = now.duration_since(*at);
                let is_prompt = time_to_failure <= self.quiet_time() / 4;
                self.time_to_failure = time_to_failure;
                if !is_closed || !is_prompt {
                    self.trials = 0;
                } else if *is_after_probe {
                    self.trials += 1;
                    return if self.trials < TRIALS { Verdict::Likely } else { Verdict::Refused };
                }
            }
        }
        Verdict::Unknown
    }

    /// Returns how long a connection must last without the message, to show that the message ends it.
    fn quiet_time(&self) -> Duration {
        (self.time_to_failure * 8).clamp(QUIET_MIN, QUIET_MAX)
    }

    /// Returns the number and topic of the later message that the broker is most likely to accept.
    ///
    /// Prefers the oldest message of a topic, so that a short `ON` does not overtake the `OFF` before it. Once a
    /// topic has failed, its smallest message is the better guess.
    fn choose_probe(&self, sender: &Sender) -> Option<(u64, String)> {
        let suspect = sender.unaccepted(self.number)?;
        let later = sender.waiting().filter(|other| other.number > self.number);
        let mut topics = BTreeSet::new();
        let later = later
            .filter(|&other| topics.insert(&other.topic) || self.failed_probes.contains_key(&other.topic));
        let probe = later.min_by_key(|other| {
            let failures = self.failed_probes.get(&other.topic).copied().unwrap_or(0);
            (failures, other.topic == suspect.topic, other.retain, other.payload.len())
        })?;
        Some((probe.number, probe.topic.clone()))
    }
}
