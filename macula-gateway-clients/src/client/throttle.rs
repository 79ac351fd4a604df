//! Per-client rate limits on messages and bytes, with an allowance for bursts.
//!
//! The gateway stops reading from a connection that exceeds its limit, which applies TCP backpressure. Plain
//! HTTP requests are refused instead.

use std::collections::HashMap;
use std::future::pending;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use macula::config::GatewaySection;
use macula_proto::{RateLimit, RateLimiter, Timestamp};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::client::Client;

/// Burst allowance, expressed as time at the full rate.
const BURST: Duration = Duration::from_secs(5);

/// Minimum pause. Timers have millisecond resolution and each one costs a wake-up.
const PAUSE_MIN: Duration = Duration::from_millis(50);

/// Maximum number of tracked HTTP clients. The table is cleared when it is full.
const REQUESTERS_MAX: usize = 65_536;

/// Limits on a client's messages and bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    messages: RateLimit,
    bytes: RateLimit,
}

impl Rate {
    pub const fn of(config: &GatewaySection) -> Self {
        Self::per_second(config.rate_messages_max, config.rate_bytes_max)
    }

    const fn per_second(messages: usize, bytes: usize) -> Self {
        Self { messages: RateLimit::new(messages as u64, BURST), bytes: RateLimit::new(bytes as u64, BURST) }
    }
}

/// The part of its [`Rate`] that a client has used.
#[derive(Clone, Copy, Debug, Default)]
struct RateBudget {
    /// Time of the first message. The limiters' timestamps are relative to it.
    start: Option<Instant>,
    messages: RateLimiter,
    bytes: RateLimiter,
}

impl RateBudget {
    fn add(&mut self, rate: Rate, bytes: usize, now: Instant) {
        self.start.get_or_insert(now);
        let now = self.timestamp(now);
        self.messages.charge(rate.messages, 1, now);
        self.bytes.charge(rate.bytes, bytes as u64, now);
    }

    /// Returns how long the client must pause, if at all.
    fn wait(&self, rate: Rate, now: Instant) -> Option<Duration> {
        let now = self.timestamp(now);
        self.messages.delay(rate.messages, now).max(self.bytes.delay(rate.bytes, now))
    }

    fn is_idle(&self, now: Instant) -> bool {
        let now = self.timestamp(now);
        self.messages.is_idle(now) && self.bytes.is_idle(now)
    }

    fn timestamp(&self, now: Instant) -> Timestamp {
        Timestamp::from_start(self.start.map_or(Duration::ZERO, |start| now - start))
    }
}

/// The rate limiter of one connection.
#[derive(Default)]
pub struct Throttle {
    spent: RateBudget,
    pause: Option<Pin<Box<Sleep>>>,
}

impl Throttle {
    /// Counts an incoming message, and [pauses](Self::is_paused) the connection if it exceeds the limit.
    pub fn count(&mut self, client: &Client, bytes: usize, now: Instant) {
        let rate = client.rate();
        self.spent.add(rate, bytes, now);
        if let Some(wait) = self.spent.wait(rate, now) {
            let wait = wait.max(PAUSE_MIN);
            client.count_pause(wait);
            self.pause = Some(Box::pin(sleep_until(now + wait)));
        }
    }

    /// Returns whether reading must wait until [`over`](Self::over) completes.
    pub const fn is_paused(&self) -> bool {
        self.pause.is_some()
    }

    /// Waits for the pause to end. Never completes if there is no pause. Cancel-safe.
    pub async fn over(&mut self) {
        match &mut self.pause {
            Some(pause) => pause.await,
            None => pending().await,
        }
        self.pause = None;
    }
}

/// Rate limiters of HTTP clients, keyed by user and address because each request may use a new connection.
#[derive(Default)]
pub struct Requesters(Mutex<HashMap<(Arc<str>, IpAddr), RateBudget>>);

impl Requesters {
    /// Fails with the time to wait if the client has exceeded its limit.
    pub fn check(&self, client: &Client, now: Instant) -> Result<(), Duration> {
        let requesters = self.0.lock();
        let wait = requesters.get(&requester_key(client)).and_then(|spent| spent.wait(client.rate(), now));
        wait.map_or(Ok(()), Err)
    }

    /// Charges a request with a body of `bytes` to the client's limit.
    pub fn count(&self, client: &Client, bytes: usize, now: Instant) {
        let mut requesters = self.0.lock();
        if requesters.len() >= REQUESTERS_MAX {
            requesters.clear();
        } else if requesters.len().is_power_of_two() {
            requesters.retain(|_, spent| !spent.is_idle(now));
        }
        requesters.entry(requester_key(client)).or_default().add(client.rate(), bytes, now);
    }
}

fn requester_key(client: &Client) -> (Arc<str>, IpAddr) {
    (client.user().clone(), client.from)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: Rate = Rate::per_second(100, 10_000);

    #[test]
    fn rate_applies_after_burst() {
        let mut spent = RateBudget::default();
        let start = Instant::now();
        let mut sent = 0;
        while spent.wait(RATE, start).is_none() {
            spent.add(RATE, 1, start);
            sent += 1;
        }
        assert_eq!(sent, 501, "a 5 s burst, plus the message that exceeds it");
        let mut now = start;
        for _ in 0..300 {
            now += spent.wait(RATE, now).unwrap_or_default();
            spent.add(RATE, 1, now);
        }
        let took = (now - start).as_secs_f64();
        assert!((2.9..3.1).contains(&took), "300 more messages should take 3 s, but took {took}");
        assert!(spent.wait(RATE, now + BURST).is_none() && spent.is_idle(now + 2 * BURST));
    }

    #[test]
    fn byte_limit_applies_independently() {
        let mut spent = RateBudget::default();
        let now = Instant::now();
        spent.add(RATE, 50_000, now);
        assert_eq!(spent.wait(RATE, now), None);
        spent.add(RATE, 20_000, now);
        let wait = spent.wait(RATE, now).unwrap().as_secs_f64();
        assert!((1.99..2.01).contains(&wait), "{wait}");
    }
}
