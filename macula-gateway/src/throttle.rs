//! How much each client may send: so many messages and bytes a second, and more at once after a pause.
//!
//! Past that, nothing is read from its connection for a moment, which TCP passes on to it. Single requests by HTTP are refused instead.

use std::collections::HashMap;
use std::future::pending;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula::config::GatewaySection;
use parking_lot::Mutex;
use tokio::time::{Sleep, sleep_until};

use crate::client::Client;

/// After a pause, a client may send at once what it may send in this time.
const BURST: Duration = Duration::from_secs(5);

/// Shortest time for which a connection is not read: timers are no finer than a millisecond, and each costs a wake-up.
const PAUSE_MIN: Duration = Duration::from_millis(50);

/// Beyond it, all clients by HTTP begin anew.
const REQUESTERS_MAX: usize = 65_536;

/// What a client may send in a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rate {
    messages: usize,
    bytes: usize,
}

impl Rate {
    pub(crate) const fn of(config: &GatewaySection) -> Self {
        Self { messages: config.rate_messages_max, bytes: config.rate_bytes_max }
    }
}

/// Until when a client would have been busy if it had sent all at the allowed rate.
#[derive(Clone, Copy, Debug, Default)]
struct Spent {
    messages: Option<Instant>,
    bytes: Option<Instant>,
}

impl Spent {
    fn add(&mut self, rate: Rate, bytes: usize, now: Instant) {
        let add = |until: &mut Option<Instant>, count: usize, a_second: usize| {
            let took = Duration::from_secs(1).mul_f64(count as f64 / a_second as f64);
            *until = Some(until.map_or(now, |until| until.max(now)) + took);
        };
        add(&mut self.messages, 1, rate.messages);
        add(&mut self.bytes, bytes, rate.bytes);
    }

    /// For how long the client may send nothing further; `None`: it may.
    fn wait(&self, now: Instant) -> Option<Duration> {
        let until = self.messages.max(self.bytes)?;
        until.checked_duration_since(now + BURST).filter(|wait| !wait.is_zero())
    }

    fn is_over(&self, now: Instant) -> bool {
        self.messages.max(self.bytes).is_none_or(|until| until <= now)
    }
}

/// Holds up one connection.
#[derive(Default)]
pub(crate) struct Throttle {
    spent: Spent,
    pause: Option<Pin<Box<Sleep>>>,
}

impl Throttle {
    /// Counts a message that the client has sent. If that was too much, it [is paused](Self::is_paused).
    pub(crate) fn count(&mut self, client: &Client, bytes: usize, now: Instant) {
        self.spent.add(client.rate(), bytes, now);
        if let Some(wait) = self.spent.wait(now) {
            let wait = wait.max(PAUSE_MIN);
            client.count_pause(wait);
            self.pause = Some(Box::pin(sleep_until((now + wait).into())));
        }
    }

    /// Whether nothing is to be taken from the client until [`over`](Self::over) returns.
    pub(crate) const fn is_paused(&self) -> bool {
        self.pause.is_some()
    }

    /// Returns when the pause is over; never if there is none. Cancel-safe.
    pub(crate) async fn over(&mut self) {
        match &mut self.pause {
            Some(pause) => pause.await,
            None => pending().await,
        }
        self.pause = None;
    }
}

/// Clients by HTTP. Each of their requests may be a connection of its own, so they are told apart by user and address.
#[derive(Default)]
pub(crate) struct Requesters(Mutex<HashMap<(Arc<str>, IpAddr), Spent>>);

impl Requesters {
    /// Says for how long a client has to wait if it has sent too much.
    pub(crate) fn check(&self, client: &Client, now: Instant) -> Result<(), Duration> {
        let requesters = self.0.lock();
        let wait = requesters.get(&who(client)).and_then(|spent| spent.wait(now));
        wait.map_or(Ok(()), Err)
    }

    /// Counts a request.
    pub(crate) fn count(&self, client: &Client, bytes: usize, now: Instant) {
        let mut requesters = self.0.lock();
        if requesters.len() >= REQUESTERS_MAX {
            requesters.clear();
        } else if requesters.len().is_power_of_two() {
            requesters.retain(|_, spent| !spent.is_over(now));
        }
        requesters.entry(who(client)).or_default().add(client.rate(), bytes, now);
    }
}

fn who(client: &Client) -> (Arc<str>, IpAddr) {
    (client.user().clone(), client.from)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: Rate = Rate { messages: 100, bytes: 10_000 };

    #[test]
    fn a_burst_passes_and_then_the_rate_counts() {
        let mut spent = Spent::default();
        let start = Instant::now();
        let mut sent = 0;
        while spent.wait(start).is_none() {
            spent.add(RATE, 1, start);
            sent += 1;
        }
        assert_eq!(sent, 501, "5 s worth, and the one that was too much");
        let mut now = start;
        for _ in 0..300 {
            now += spent.wait(now).unwrap_or_default();
            spent.add(RATE, 1, now);
        }
        let took = (now - start).as_secs_f64();
        assert!((2.9..3.1).contains(&took), "300 more take 3 s, and not {took}");
        assert!(spent.wait(now + BURST).is_none() && spent.is_over(now + 2 * BURST));
    }

    #[test]
    fn bytes_count_by_themselves() {
        let mut spent = Spent::default();
        let now = Instant::now();
        spent.add(RATE, 50_000, now);
        assert_eq!(spent.wait(now), None);
        spent.add(RATE, 20_000, now);
        let wait = spent.wait(now).unwrap().as_secs_f64();
        assert!((1.99..2.01).contains(&wait), "{wait}");
    }
}
