//! Schedules certificate renewals. Performs no I/O.
//!
//! A node renews after two thirds of its certificate's validity period, and keeps trying after expiry. It
//! also renews when the authority is replaced, with jitter so that not all nodes send their requests at once.
//! A postdated certificate (one whose start date is in the future) is renewed immediately.

use std::time::Duration;

use macula_proto::UnixMillis;

use crate::clock_skew::is_postdated;

/// Maximum time between checks. Timers stop while a machine is suspended, but certificates keep ageing.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum delay before the first retry. Only certificates with a lifetime of about a month or more wait this
/// long. The delay doubles with each failure.
const RETRY_MIN: Duration = Duration::from_secs(5 * 60);

/// Maximum retry delay.
const RETRY_MAX: Duration = Duration::from_secs(3_600);

/// Width of the jitter window for renewals after a rotation, in milliseconds per member of the mesh.
const JITTER_PER_MEMBER_MS: u64 = 20;

/// The validity period of the node's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Validity {
    pub(super) from: UnixMillis,
    pub(super) until: UnixMillis,
    /// Whether the certificate must be renewed early, because the authority or the realm keys were replaced.
    pub(super) is_outdated: bool,
}

/// Schedule of certificate renewals and retries.
#[derive(Debug)]
pub(super) struct RenewalPlan {
    /// This node's position in the jitter window, from 0 to 1.
    jitter: f64,
    /// When the certificate was first seen to be outdated.
    outdated_since: Option<UnixMillis>,
    failures: u32,
    last_failure: UnixMillis,
}

impl RenewalPlan {
    pub(super) const fn new(jitter: f64) -> Self {
        Self { jitter, outdated_since: None, failures: 0, last_failure: UnixMillis(0) }
    }

    /// Returns the time until the next check, or `None` if renewal is due now.
    pub(super) fn next(&mut self, now: UnixMillis, validity: Validity, members: usize) -> Option<Duration> {
        let lifetime = validity.until.0.saturating_sub(validity.from.0);
        // The machine's clock may have been set back.
        self.last_failure = self.last_failure.min(now);
        self.outdated_since =
            validity.is_outdated.then(|| self.outdated_since.map_or(now, |since| since.min(now)));
        let due = match self.outdated_since {
            _ if is_postdated(validity.from, now) => 0,
            Some(since) => since.0 + self.share(JITTER_PER_MEMBER_MS.saturating_mul(members as u64)),
            None => (validity.until.0 - lifetime / 3).saturating_add(self.share(lifetime / 30)),
        };
        let retry = if self.failures > 0 {
            self.last_failure.0 + self.pause(lifetime, validity.is_outdated)
        } else {
            0
        };
        let wait = due.max(retry).saturating_sub(now.0);
        (wait > 0).then(|| Duration::from_millis(wait).min(CHECK_INTERVAL))
    }

    pub(super) const fn failed(&mut self, now: UnixMillis) {
        self.failures = self.failures.saturating_add(1);
        self.last_failure = now;
    }

    pub(super) const fn succeeded(&mut self) {
        (self.failures, self.outdated_since) = (0, None);
    }

    /// Returns whether the last attempt failed.
    pub(super) const fn has_failed(&self) -> bool {
        self.failures > 0
    }

    /// Returns the retry delay in milliseconds. It scales with the lifetime, so short-lived certificates are
    /// retried within seconds.
    fn pause(&self, lifetime: u64, is_outdated: bool) -> u64 {
        let millis = |time: Duration| time.as_secs() * 1_000;
        // Retry quickly after a rotation, because issuers usually receive the new key within seconds.
        let first = if is_outdated { 1_000 } else { (lifetime / 10_000).clamp(1_000, millis(RETRY_MIN)) };
        let longest = (lifetime / 50).clamp(1_000, millis(RETRY_MAX));
        first.saturating_mul(1 << (self.failures - 1).min(16)).min(longest)
    }

    fn share(&self, millis: u64) -> u64 {
        (millis as f64 * self.jitter) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 24 * 3_600 * 1_000;

    /// A 30-day certificate, backdated by one day.
    const MONTH: Validity = Validity { from: UnixMillis(0), until: UnixMillis(31 * DAY), is_outdated: false };

    fn is_due(plan: &mut RenewalPlan, at: u64, validity: Validity) -> bool {
        plan.next(UnixMillis(at), validity, 1_000).is_none()
    }

    #[test]
    fn renewal_is_due_after_two_thirds() {
        for jitter in [0.0, 0.5, 1.0] {
            let mut plan = RenewalPlan::new(jitter);
            assert!(!is_due(&mut plan, 20 * DAY, MONTH) && is_due(&mut plan, 22 * DAY, MONTH), "{jitter}");
            assert!(is_due(&mut plan, 60 * DAY, MONTH));
        }
        let mut plan = RenewalPlan::new(0.0);
        assert_eq!(plan.next(UnixMillis(0), MONTH, 1), Some(CHECK_INTERVAL), "the machine may be suspended");
    }

    #[test]
    fn failures_are_retried_with_backoff() {
        let mut plan = RenewalPlan::new(0.0);
        let mut now = 25 * DAY;
        for minutes in [4, 8, 17, 35, 60, 60] {
            plan.failed(UnixMillis(now));
            let minute = 60_000;
            assert!(!is_due(&mut plan, now + minutes * minute - 1, MONTH), "{minutes}");
            now += (minutes + 1) * minute;
            assert!(is_due(&mut plan, now, MONTH), "{minutes}");
        }
        plan.succeeded();
        assert!(!is_due(
            &mut plan,
            now,
            Validity { until: UnixMillis(now + 30 * DAY), from: UnixMillis(now), ..MONTH }
        ));
        let short = Validity { from: UnixMillis(0), until: UnixMillis(20_000), is_outdated: false };
        plan.failed(UnixMillis(15_000));
        assert!(is_due(&mut plan, 16_000, short));
    }

    #[test]
    fn renewal_survives_clock_reset() {
        let mut plan = RenewalPlan::new(0.0);
        plan.failed(UnixMillis(4_000 * DAY));
        assert!(!is_due(&mut plan, 25 * DAY, MONTH) && is_due(&mut plan, 26 * DAY, MONTH));
    }

    #[test]
    fn a_certificate_from_the_future_is_renewed_at_once() {
        let postdated = Validity { from: UnixMillis(365 * DAY), until: UnixMillis(396 * DAY), ..MONTH };
        assert!(is_due(&mut RenewalPlan::new(1.0), DAY, postdated));
    }

    #[test]
    fn renewals_after_rotation_are_jittered() {
        let outdated = Validity { is_outdated: true, ..MONTH };
        let mut first = RenewalPlan::new(0.0);
        let mut last = RenewalPlan::new(1.0);
        assert!(is_due(&mut first, DAY, outdated) && !is_due(&mut last, DAY, outdated));
        assert!(is_due(&mut last, DAY + 20_000, outdated), "1,000 members take 20 s");
        first.failed(UnixMillis(DAY));
        assert!(is_due(&mut first, DAY + 1_000, outdated), "the first retry comes soon");
    }
}
