//! Logging and rate limiting of failed sign-in attempts.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use macula_proto::{Clock as _, RateLimit, RateLimiter, SystemClock};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

const MINUTE: Duration = Duration::from_secs(60);

/// Number of failed attempts per source address and minute that get a detailed error. Later attempts get a
/// generic error.
const DETAILED_FAILURES_MAX: u32 = 10;

/// Limit on each of the two warnings about a source address.
const WARNING_RATE: RateLimit = RateLimit::per(1, MINUTE);

/// Maximum number of sources tracked separately. Further sources share one limit.
const SOURCES_MAX: usize = 1_024;

/// Counts failed sign-in attempts per source address.
///
/// Valid credentials are never limited, because all clients behind a proxy share one address.
pub struct SignInLimiter {
    /// Name of the listener, for log messages.
    listener_name: &'static str,
    clock: SystemClock,
    sources: Mutex<HashMap<IpAddr, SourceLimits>>,
    refused: Counter,
}

macula_proto::opaque_debug!(SignInLimiter);

/// The error returned when a source address has too many failed attempts. The caller must not reveal why the
/// attempt failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooManyFailures;

/// The rate limit state of one source address.
#[derive(Default)]
struct SourceLimits {
    failures: RateLimiter,
    failure_warnings: RateLimiter,
    limit_warnings: RateLimiter,
}

impl SignInLimiter {
    /// Creates a limiter. `listener_name` appears in log messages, for example `the web console`.
    pub fn new(listener_name: &'static str) -> Self {
        Self {
            listener_name,
            clock: SystemClock::default(),
            sources: Mutex::default(),
            refused: Counter::default(),
        }
    }

    /// Registers the counter of failed attempts.
    pub fn register(&self, registry: &mut Registry) {
        let about = "Sign-in attempts rejected for invalid credentials";
        registry.register("sign_ins_refused", about, self.refused.clone());
    }

    #[deprecated(since = "0.2.0", note = "renamed to `record_failure`")]
    #[doc(hidden)]
    pub fn note(&self, from: IpAddr, what: &str) -> Result<(), TooManyFailures> {
        self.record_failure(from, what)
    }

    /// Records a failed attempt.
    ///
    /// # Errors
    /// [`TooManyFailures`] if the source exceeds ten failures per minute.
    pub fn record_failure(&self, from: IpAddr, what: &str) -> Result<(), TooManyFailures> {
        self.refused.inc();
        let listener_name = self.listener_name;
        let now = self.clock.now();
        let mut sources = self.sources.lock();
        let mut source = source(from);
        if sources.len() >= SOURCES_MAX && !sources.contains_key(&source) {
            sources
                .retain(|_, limits| !limits.failures.is_idle(now) || !limits.failure_warnings.is_idle(now));
            if sources.len() >= SOURCES_MAX {
                source = Ipv6Addr::UNSPECIFIED.into();
            }
        }
        let limits = sources.entry(source).or_default();
        if limits.failure_warnings.try_acquire(WARNING_RATE, now) {
            tracing::warn!(%from, "rejected a sign-in at {listener_name}: {what}");
        }
        if limits.failures.try_acquire(RateLimit::per(DETAILED_FAILURES_MAX, MINUTE), now) {
            return Ok(());
        }
        if limits.limit_warnings.try_acquire(WARNING_RATE, now) {
            tracing::warn!(%from, "rejected {DETAILED_FAILURES_MAX} sign-ins at {listener_name} within a minute");
        }
        Err(TooManyFailures)
    }
}

/// Returns the key that identifies a client for per-address limits: its IPv4 address, or the /64 prefix of
/// its IPv6 address.
pub fn source(from: IpAddr) -> IpAddr {
    match from.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from(u128::from(address) >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_limited_per_source() {
        let limiter = SignInLimiter::new("this test");
        let record_failure = |from: &str| limiter.record_failure(from.parse().unwrap(), "no");
        let accepted: Vec<bool> = (0..12).map(|_| record_failure("192.0.2.1").is_ok()).collect();
        assert_eq!((accepted[0], accepted[9], accepted[10], accepted[11]), (true, true, false, false));
        assert_eq!(
            record_failure("::ffff:192.0.2.1"),
            Err(TooManyFailures),
            "an IPv4-mapped address is the same source"
        );
        assert_eq!(record_failure("192.0.2.2"), Ok(()));
        assert_eq!(source("2001:db8::1".parse().unwrap()), source("2001:db8::2".parse().unwrap()));
    }
}
