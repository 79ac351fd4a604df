//! A stream of acknowledged messages between two private nodes.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use macula_testkit::blocking::retry;

use super::testbed::{Client, TIMEOUT, Testbed};
use crate::figure::Figure;
use crate::internet::{Kind, Site};
use crate::mesh::traffic::{self, lock};

/// Pause between an acknowledgement and the next message.
const INTERVAL: Duration = Duration::from_millis(20);

/// A sender and a receiver at different sites.
pub(super) struct Pair {
    /// The expected kind of path, which is also the pair's topic.
    pub(super) path: &'static str,
    pub(super) sender: Client,
    pub(super) receiver: Client,
    /// The sender's site and the receiver's.
    pub(super) sites: [Site; 2],
}

impl Pair {
    /// Starts a direct pair behind home routers and a relayed pair behind symmetric NATs, and waits until
    /// they have these paths. `prepare` configures each site before its node starts.
    pub(super) fn start_both(
        testbed: &mut Testbed,
        prepare: impl Fn(&Site) -> Result<(), String>,
    ) -> Result<[Self; 2], String> {
        let mut start_node = |name: String, kind| {
            let site = testbed.internet.add_site(&name, kind)?;
            prepare(&site)?;
            testbed.start_node(&name).map(|client| (site, client))
        };
        let mut start_pair = |path, kind| -> Result<Self, String> {
            let (first, sender) = start_node(format!("{path}-sender"), kind)?;
            let (second, receiver) = start_node(format!("{path}-receiver"), kind)?;
            retry(TIMEOUT, || sender.call(&receiver, 1))?;
            sender.wait_for_path(&receiver, path, TIMEOUT)?;
            Ok(Self { path, sender, receiver, sites: [first, second] })
        };
        let pairs = [start_pair("direct", Kind::Home)?, start_pair("relayed", Kind::Symmetric)?];
        testbed.converge()?;
        Ok(pairs)
    }

    pub(super) fn subscription_path(&self) -> String {
        format!("/v1/subscribe?pattern={}", self.path)
    }

    /// Publishes a JSON value, and fails unless the receiver acknowledges it.
    pub(super) fn publish(&self, payload: &str) -> Result<(), String> {
        let (topic, timeout_ms) = (self.path, TIMEOUT.as_millis());
        let body = format!(
            r#"{{"topic":"{topic}","encoding":"json","payload":{payload},"within_ms":{timeout_ms}}}"#
        );
        let answer = self.sender.admin.request("POST", "/v1/publish-acknowledged", &body, TIMEOUT * 2)?;
        if answer["taken"][0].is_null() { Err(format!("not acknowledged: {answer}")) } else { Ok(()) }
    }
}

/// The numbered messages of one pair. Number 0 only tests whether the subscription is known.
pub(super) struct Stream<'a> {
    pair: &'a Pair,
    received: Arc<Mutex<Vec<u64>>>,
}

impl<'a> Stream<'a> {
    pub(super) fn open(pair: &'a Pair) -> Result<Self, String> {
        let messages = pair.receiver.admin.lines(&pair.subscription_path(), TIMEOUT)?;
        let received = Arc::<Mutex<Vec<u64>>>::default();
        let numbers = received.clone();
        thread::spawn(move || {
            traffic::each(messages, |event| {
                lock(&numbers).extend(event["payload"].as_u64().filter(|number| *number > 0));
            });
        });
        retry(TIMEOUT, || pair.publish("0"))?;
        Ok(Self { pair, received })
    }

    /// Publishes until `stop` is set. Checks the longest gap between acknowledgements against `gap_max`.
    pub(super) fn measure(&self, stop: &AtomicBool, gap_max: Duration) -> [Figure; 2] {
        lock(&self.received).clear();
        let mut sent = 0;
        let mut acknowledged_at = Instant::now();
        let mut gap = Duration::ZERO;
        while !stop.load(Relaxed) {
            sent += 1;
            let outcome = self.pair.publish(&sent.to_string());
            gap = gap.max(acknowledged_at.elapsed());
            if outcome.is_ok() {
                acknowledged_at = Instant::now();
            }
            thread::sleep(INTERVAL);
        }
        // A node acknowledges a message after writing it to its client, which may not have read it yet.
        let _ =
            retry(Duration::from_secs(1), || lock(&self.received).contains(&sent).then_some(()).ok_or(()));
        let received = lock(&self.received);
        let is_complete = received.iter().copied().eq(1..=sent);
        let path = self.pair.path;
        [
            Figure::within(format!("{path} pair: longest gap between acknowledgements"), gap, gap_max),
            Figure::new(
                format!("{path} pair: messages received"),
                format!("{} of {sent}", received.len()),
                "all, once and in order",
                is_complete,
            ),
        ]
    }
}
