//! Limits the rate of outgoing messages to the one that the broker accepts. A sans-IO state machine.
//!
//! Brokers do not announce their limit. When one discards or rejects a message, the number that it accepted in the
//! second before is taken as the limit. The trouble may have had another cause, so the rate soon doubles again, unless
//! that leads to the same trouble.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

const SECOND: Duration = Duration::from_secs(1);

/// Share of a limit that is used, which leaves room for jitter in the network.
const HEADROOM: f64 = 0.95;

/// Lowest rate, in messages a second.
const RATE_MIN: f64 = 0.1;

/// Time by which sending may catch up after a late timer.
const CATCH_UP: Duration = Duration::from_millis(20);

/// Time between doublings of the rate, and the time before the first one if the limit was found twice.
const STEP: Duration = Duration::from_secs(10);
const CONFIRMED_HOLD: Duration = Duration::from_secs(300);

/// Time between doublings if the broker had accepted few messages, which a single hiccup explains better than a limit.
const SHORT_STEP: Duration = Duration::from_secs(2);

/// Number of doublings after which the rate is unlimited again.
const STEPS_MAX: u32 = 4;

/// Number of recent acknowledgements to remember. A broker that accepts more in a second needs no pacing.
const ACCEPTED_MAX: usize = 4_096;

pub(super) struct Pace {
    /// The configured limit, in messages a second.
    configured: Option<f64>,
    learned: Option<Learned>,
    next: Option<Instant>,
    /// Times of the acknowledgements within a second of the latest one.
    accepted: VecDeque<Instant>,
}

struct Learned {
    rate: f64,
    first_step: Instant,
    step: Duration,
}

impl Pace {
    pub(super) fn new(messages_per_second_max: Option<u32>) -> Self {
        let configured = messages_per_second_max.map(|limit| f64::from(limit) * HEADROOM);
        Self { configured, learned: None, next: None, accepted: VecDeque::new() }
    }

    /// Returns the time at which the next message may be sent, unless that is possible now.
    pub(super) fn blocked_until(&self, now: Instant) -> Option<Instant> {
        self.next.filter(|next| *next > now)
    }

    pub(super) fn sent(&mut self, now: Instant) {
        let rate = self.learned_rate(now).into_iter().chain(self.configured).reduce(f64::min);
        let start = self.next.filter(|next| now <= *next + CATCH_UP).unwrap_or(now);
        self.next = rate.map(|rate| start + SECOND.div_f64(rate));
    }

    pub(super) fn accepted(&mut self, now: Instant) {
        while self.accepted.front().is_some_and(|first| *first + SECOND <= now)
            || self.accepted.len() >= ACCEPTED_MAX
        {
            self.accepted.pop_front();
        }
        self.accepted.push_back(now);
    }

    pub(super) fn pause_until(&mut self, until: Instant) {
        self.next = self.next.max(Some(until));
    }

    /// Records that the broker did not take a message that was sent at `sent`. Returns the new rate if this is the
    /// second sign of a limit. `is_distinct` is `false` for a sign that an unreliable network gives too.
    pub(super) fn slow_down(&mut self, sent: Instant, is_distinct: bool, now: Instant) -> Option<f64> {
        let accepted = std::mem::take(&mut self.accepted);
        if accepted.back().is_none_or(|last| *last + SECOND < sent) || accepted.len() >= ACCEPTED_MAX {
            return None;
        }
        let previous = self.learned_rate(sent);
        let measured = accepted.len() as f64 * HEADROOM;
        // A few messages before a closed connection say nothing, and neither does trouble far below the allowed rate.
        if !is_distinct && measured < 10.0 {
            return None;
        }
        let is_confirmed = is_distinct && previous.is_some_and(|previous| previous < measured * 4.0);
        let rate = previous.map_or(measured, |previous| measured.min(previous * 0.8)).max(RATE_MIN);
        let step = if measured < 10.0 && !is_confirmed { SHORT_STEP } else { STEP };
        let first_step = now + if is_confirmed { CONFIRMED_HOLD } else { step };
        self.learned = Some(Learned { rate, first_step, step });
        is_confirmed.then_some(rate)
    }

    fn learned_rate(&self, now: Instant) -> Option<f64> {
        let Learned { rate, first_step, step } = self.learned.as_ref()?;
        let steps =
            now.checked_duration_since(*first_step).map_or(0, |since| 1 + since.as_secs() / step.as_secs());
        u32::try_from(steps)
            .ok()
            .filter(|steps| *steps <= STEPS_MAX)
            .map(|steps| rate * f64::from(1 << steps))
    }
}
