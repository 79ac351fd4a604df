//! Background publish and call traffic that runs while faults are injected.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use crate::admin::{Admin, Lines};

/// The echo procedure registered by [`offer`].
pub(crate) const PROCEDURE: &str = "chaos.echo";

/// Timeout for a single publish or call.
const TIMEOUT: Duration = Duration::from_secs(8);

/// Interval between rounds of one publish and one call.
const INTERVAL: Duration = Duration::from_millis(100);

/// Totals over the whole run.
#[derive(Default)]
pub(crate) struct Counts {
    pub(crate) published: AtomicU64,
    /// Copies sent to remote nodes.
    pub(crate) sent: AtomicU64,
    pub(crate) delivered: AtomicU64,
    pub(crate) called: AtomicU64,
    pub(crate) answered: AtomicU64,
    /// Number of failures and the last error message, by kind of failure.
    pub(crate) failures: Mutex<BTreeMap<String, (u64, String)>>,
    /// Latency of the slowest successful publish and the slowest successful call.
    pub(crate) slowest: Mutex<[Duration; 2]>,
}

impl Counts {
    fn took(&self, which: usize, started: Instant) {
        let slowest = &mut lock(&self.slowest)[which];
        *slowest = started.elapsed().max(*slowest);
    }

    fn failed(&self, what: &str, error: &str) {
        let kind = error.split(':').next().unwrap_or_default();
        let mut failures = lock(&self.failures);
        let (count, last) = failures.entry(format!("{what}: {kind}")).or_default();
        *count += 1;
        error.clone_into(last);
    }
}

/// A traffic generator that subscribes and serves on every node, and publishes and calls from each in turn.
pub(crate) struct Traffic {
    pub(crate) counts: Arc<Counts>,
    /// Nodes from which traffic is sent.
    nodes: Arc<Mutex<Vec<Admin>>>,
    stop: Arc<AtomicBool>,
    sender: Option<thread::JoinHandle<()>>,
}

impl Traffic {
    pub(crate) fn start() -> Self {
        let counts = Arc::<Counts>::default();
        let nodes = Arc::<Mutex<Vec<Admin>>>::default();
        let stop = Arc::default();
        let sender = thread::spawn({
            let counts = counts.clone();
            let nodes = nodes.clone();
            let stop = Arc::clone(&stop);
            move || send_traffic(&counts, &nodes, &stop)
        });
        Self { counts, nodes, stop, sender: Some(sender) }
    }

    /// Sets the nodes from which traffic is sent.
    pub(crate) fn set_nodes(&self, nodes: Vec<Admin>) {
        *lock(&self.nodes) = nodes;
    }

    /// Subscribes and registers the echo procedure on a newly started node, until that node exits.
    ///
    /// Returns the highest [`probe`] number that the node has received, which is updated in the background.
    pub(crate) fn attach(&self, node: &Admin) -> Result<Arc<AtomicU64>, String> {
        let messages = node.lines("/v1/subscribe?pattern=chaos.*", Duration::from_secs(30))?;
        let counts = self.counts.clone();
        let last_probe = Arc::<AtomicU64>::default();
        let latest = last_probe.clone();
        thread::spawn(move || {
            each(messages, |event| match event["topic"].as_str() {
                Some("chaos.traffic") => _ = counts.delivered.fetch_add(1, Ordering::Relaxed),
                Some(_) => _ = latest.fetch_max(event["payload"].as_u64().unwrap_or(0), Ordering::Relaxed),
                None => {}
            });
        });
        offer(node)?;
        Ok(last_probe)
    }

    /// Stops publishing and calling. Subscriptions and procedures stay registered.
    pub(crate) fn stop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(sender) = self.sender.take() {
            // The counts remain valid even if the thread panicked.
            let _ = sender.join();
        }
    }
}

/// Serves [`PROCEDURE`] in the background until the node exits.
pub(crate) fn offer(node: &Admin) -> Result<(), String> {
    let calls =
        node.lines(&format!("/v1/serve?procedure={PROCEDURE}&concurrency=8"), Duration::from_secs(30))?;
    let node = node.clone();
    thread::spawn(move || serve(&node, calls));
    Ok(())
}

/// Publishes a probe number, which the subscriber on each node records.
pub(crate) fn probe(node: &Admin, number: u64) -> Result<u64, String> {
    publish(node, "chaos.probe", number)
}

/// Publishes `number` and returns the number of remote nodes it was sent to.
fn publish(node: &Admin, topic: &str, number: u64) -> Result<u64, String> {
    let body = format!(r#"{{"topic":"{topic}","encoding":"json","payload":{number}}}"#);
    let published = node.request("POST", "/v1/publish", &body, TIMEOUT)?;
    Ok(published["peers"].as_u64().unwrap_or(0))
}

/// Calls [`PROCEDURE`] and checks the reply.
pub(crate) fn call(node: &Admin) -> Result<(), String> {
    let body = format!(r#"{{"procedure":"{PROCEDURE}","encoding":"json","payload":2,"timeout_ms":3000}}"#);
    let answer = node.request("POST", "/v1/call", &body, TIMEOUT)?;
    if answer["payload"] == 2 { Ok(()) } else { Err(format!("wrong reply: {answer}")) }
}

fn send_traffic(counts: &Counts, nodes: &Mutex<Vec<Admin>>, stop: &AtomicBool) {
    let mut turn = 0;
    while !stop.load(Ordering::Relaxed) {
        thread::sleep(INTERVAL);
        let now = lock(nodes).clone();
        let Some(node) = now.get(turn % now.len().max(1)) else { continue };
        turn += 1;
        counts.published.fetch_add(1, Ordering::Relaxed);
        let started = Instant::now();
        match publish(node, "chaos.traffic", 1) {
            Ok(peers) => {
                counts.sent.fetch_add(peers, Ordering::Relaxed);
                counts.took(0, started);
            }
            Err(error) => counts.failed("publish", &error),
        }
        counts.called.fetch_add(1, Ordering::Relaxed);
        let started = Instant::now();
        match call(node) {
            Ok(()) => {
                counts.answered.fetch_add(1, Ordering::Relaxed);
                counts.took(1, started);
            }
            Err(error) => counts.failed("call", &error),
        }
    }
}

fn serve(node: &Admin, calls: Lines) {
    let mut number = None;
    each(calls, |event| match event["event"].as_str() {
        Some("registered") => number = event["id"].as_u64(),
        Some("call") => {
            let (Some(id), Some(call), Some(arguments)) =
                (number, event["call"].as_u64(), event["arguments"].as_str())
            else {
                return;
            };
            let reply = format!(r#"{{"call":{call},"result":"{arguments}","error":null}}"#);
            // Failures are counted on the calling side.
            let _ = node.request("POST", &format!("/v1/serve/{id}"), &reply, TIMEOUT);
        }
        _ => {}
    });
}

/// Passes each document to `on` until the stream ends.
pub(crate) fn each(mut lines: Lines, mut on: impl FnMut(&serde_json::Value)) {
    let mut line = String::new();
    loop {
        match lines.next(&mut line) {
            Ok(Some(event)) => on(&event),
            Ok(None) => {}
            Err(_) => return,
        }
    }
}

/// Locks a mutex, ignoring poisoning.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
