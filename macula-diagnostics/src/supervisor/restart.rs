//! Restart limits and backoff.

use std::collections::VecDeque;
use std::time::Duration;

use macula_proto::Timestamp;
use rand::{Rng, RngExt};

/// The restart limit and backoff of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestartPolicy {
    /// Maximum number of restarts within `window`, after which the task stays down. Defaults to 5.
    pub restarts_max: u32,
    /// The period over which restarts are counted. Defaults to 10 s.
    pub window: Duration,
    /// Backoff before the first restart in a window. It doubles with each restart, and jitter shortens it by
    /// up to half. Defaults to 10 ms, because a layer stalls while its task is down.
    pub backoff_min: Duration,
    /// Maximum backoff. Defaults to 1 s, so that five restarts fit in the window.
    pub backoff_max: Duration,
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self {
            restarts_max: 5,
            window: Duration::from_secs(10),
            backoff_min: Duration::from_millis(10),
            backoff_max: Duration::from_secs(1),
        }
    }
}

/// The response to a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Restart the task after this delay.
    Restart(Duration),
    /// Leave the task down.
    GiveUp,
}

/// The times of a task's recent restarts, at most `restarts_max` of them.
#[derive(Debug)]
pub(super) struct RestartHistory {
    policy: RestartPolicy,
    restarts: VecDeque<Timestamp>,
}

impl RestartHistory {
    pub(super) fn new(policy: RestartPolicy) -> Self {
        Self { policy, restarts: VecDeque::new() }
    }

    /// Records a failure at `now` and decides whether to restart.
    pub(super) fn on_failure(&mut self, now: Timestamp, rng: &mut impl Rng) -> Verdict {
        while self.restarts.front().is_some_and(|earlier| now.since(*earlier) > self.policy.window) {
            self.restarts.pop_front();
        }
        let recent = u32::try_from(self.restarts.len()).unwrap_or(u32::MAX);
        if recent >= self.policy.restarts_max {
            return Verdict::GiveUp;
        }
        self.restarts.push_back(now);
        let doubled = 1u32.checked_shl(recent).unwrap_or(u32::MAX);
        let pause = self.policy.backoff_min.saturating_mul(doubled).min(self.policy.backoff_max);
        Verdict::Restart(pause.mul_f64(rng.random_range(0.5..=1.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    fn at(millis: u64) -> Timestamp {
        Timestamp::from_start(Duration::from_millis(millis))
    }

    #[test]
    fn sixth_failure_in_window_gives_up() {
        let mut history = RestartHistory::new(RestartPolicy::default());
        let mut rng = StdRng::seed_from_u64(1);
        for n in 0..5 {
            assert!(matches!(history.on_failure(at(n * 1_000), &mut rng), Verdict::Restart(_)));
        }
        assert_eq!(history.on_failure(at(10_000), &mut rng), Verdict::GiveUp);
    }

    #[test]
    fn spaced_failures_always_restart() {
        let mut history = RestartHistory::new(RestartPolicy::default());
        let mut rng = StdRng::seed_from_u64(1);
        for n in 0..1_000 {
            assert!(matches!(history.on_failure(at(n * 2_001), &mut rng), Verdict::Restart(_)), "{n}");
        }
    }

    #[test]
    fn zero_restarts_gives_up_immediately() {
        let mut history = RestartHistory::new(RestartPolicy { restarts_max: 0, ..RestartPolicy::default() });
        assert_eq!(history.on_failure(at(0), &mut StdRng::seed_from_u64(1)), Verdict::GiveUp);
    }

    proptest! {
        #[test]
        fn backoff_and_restart_rate_stay_within_limits(
            gaps in prop::collection::vec(0u64..5_000, 1..200), seed: u64,
        ) {
            let policy = RestartPolicy::default();
            let mut history = RestartHistory::new(policy);
            let mut rng = StdRng::seed_from_u64(seed);
            let mut now = 0;
            let mut restarts = vec![];
            for gap in gaps {
                now += gap;
                if let Verdict::Restart(pause) = history.on_failure(at(now), &mut rng) {
                    prop_assert!(pause >= policy.backoff_min / 2 && pause <= policy.backoff_max);
                    restarts.push(now);
                }
            }
            for window in restarts.windows(policy.restarts_max as usize + 1) {
                prop_assert!(window[window.len() - 1] - window[0] > 10_000);
            }
        }
    }
}
