//! Failed attempts to sign in: logged, and answered shorter from the tenth one of a minute on.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

const MINUTE: Duration = Duration::from_secs(60);

/// Further ones of a minute are refused without a word about them.
const ANSWERED_MAX: u32 = 10;

/// Beyond it, all share one count.
const SOURCES_MAX: usize = 1_024;

/// Whoever shows something good is let in however often others at the same address have failed: behind a proxy, all have one.
pub struct Guesses {
    /// Where somebody tried to get in, for the log.
    place: &'static str,
    minute: Mutex<Option<Minute>>,
    refused: Counter,
}

/// Somebody failed too often lately to be told what was wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooMany;

/// Failed attempts since a moment, by source.
type Minute = (Instant, HashMap<IpAddr, u32>);

impl Guesses {
    /// None so far. `place` is for the log: `the web console`.
    pub fn new(place: &'static str) -> Self {
        Self { place, minute: Mutex::default(), refused: Counter::default() }
    }

    /// Adds what is counted to the metrics of a node.
    pub fn register(&self, registry: &mut Registry) {
        let about = "Tokens, passwords and the like that were no good";
        registry.register("sign_ins_refused", about, self.refused.clone());
    }

    /// Counts a failed attempt.
    ///
    /// # Errors
    /// [`TooMany`] if it is not to be answered like the first ones.
    pub fn note(&self, from: IpAddr, what: &str) -> Result<(), TooMany> {
        self.refused.inc();
        let place = self.place;
        let mut counted = self.minute.lock();
        if counted.as_ref().is_some_and(|(since, _)| since.elapsed() >= MINUTE) {
            *counted = None;
        }
        let (_, counts) = counted.get_or_insert_with(|| (Instant::now(), HashMap::new()));
        let source = source(from);
        let is_new = !counts.contains_key(&source);
        let source =
            if is_new && counts.len() >= SOURCES_MAX { Ipv6Addr::UNSPECIFIED.into() } else { source };
        let count = counts.entry(source).or_default();
        *count += 1;
        match *count {
            1 => tracing::warn!(%from, "refused somebody at {place}: {what}"),
            ANSWERED_MAX => {
                tracing::warn!(%from, "refused somebody at {place} {ANSWERED_MAX} times within a minute");
            }
            _ => {}
        }
        if *count > ANSWERED_MAX { Err(TooMany) } else { Ok(()) }
    }
}

/// Whom an address stands for: an IPv4 address, or the /64 that a host has to itself.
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
    fn one_address_runs_out_of_answers_and_others_do_not() {
        let guesses = Guesses::new("this test");
        let note = |from: &str| guesses.note(from.parse().unwrap(), "no");
        let told: Vec<bool> = (0..12).map(|_| note("192.0.2.1").is_ok()).collect();
        assert_eq!((told[0], told[9], told[10], told[11]), (true, true, false, false));
        assert_eq!(note("::ffff:192.0.2.1"), Err(TooMany), "it is the same one");
        assert_eq!(note("192.0.2.2"), Ok(()));
        assert_eq!(source("2001:db8::1".parse().unwrap()), source("2001:db8::2".parse().unwrap()));
    }
}
