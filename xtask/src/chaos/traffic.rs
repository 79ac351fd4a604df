//! The application at each node: it publishes, receives and calls during the faults.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use crate::admin::{Admin, Lines};

/// What [`offer`] offers: it returns its arguments.
pub(crate) const PROCEDURE: &str = "chaos.echo";

/// How long a publication or a call may take before it counts as failed.
const PATIENCE: Duration = Duration::from_secs(8);

/// The pause between two messages, each with a call.
const PACE: Duration = Duration::from_millis(100);

/// The counts of the whole run.
#[derive(Default)]
pub(crate) struct Counts {
    pub(crate) published: AtomicU64,
    /// Copies sent to remote nodes.
    pub(crate) sent: AtomicU64,
    pub(crate) delivered: AtomicU64,
    pub(crate) called: AtomicU64,
    pub(crate) answered: AtomicU64,
    /// The number of failures of each kind, with the text of the last one.
    pub(crate) failures: Mutex<BTreeMap<String, (u64, String)>>,
    /// The longest time of a successful publication, and of a successful call.
    pub(crate) slowest: Mutex<[Duration; 2]>,
}

impl Counts {
    fn took(&self, which: usize, begun: Instant) {
        let slowest = &mut lock(&self.slowest)[which];
        *slowest = begun.elapsed().max(*slowest);
    }

    fn failed(&self, what: &str, error: &str) {
        let kind = error.split(':').next().unwrap_or_default();
        let mut failures = lock(&self.failures);
        let (count, last) = failures.entry(format!("{what}: {kind}")).or_default();
        *count += 1;
        error.clone_into(last);
    }
}

/// The application: it subscribes and serves at each running node, and publishes and calls from those that can answer.
pub(crate) struct Traffic {
    pub(crate) counts: Arc<Counts>,
    /// Nodes that run and are not paused.
    nodes: Arc<Mutex<Vec<Admin>>>,
    stop: Arc<AtomicBool>,
    talker: Option<thread::JoinHandle<()>>,
}

impl Traffic {
    pub(crate) fn start() -> Self {
        let counts = Arc::<Counts>::default();
        let nodes = Arc::<Mutex<Vec<Admin>>>::default();
        let stop = Arc::default();
        let talker = thread::spawn({
            let counts = counts.clone();
            let nodes = nodes.clone();
            let stop = Arc::clone(&stop);
            move || talk(&counts, &nodes, &stop)
        });
        Self { counts, nodes, stop, talker: Some(talker) }
    }

    /// Sets the nodes that can answer.
    pub(crate) fn among(&self, nodes: Vec<Admin>) {
        *lock(&self.nodes) = nodes;
    }

    /// The application of a node that was just started: it ends with the node. The number of the latest
    /// [`probe`] that reached it can be read from what this returns.
    pub(crate) fn attach(&self, node: &Admin) -> Result<Arc<AtomicU64>, String> {
        let messages = node.lines("/v1/subscribe?pattern=chaos.*", Duration::from_secs(30))?;
        let counts = self.counts.clone();
        let heard = Arc::<AtomicU64>::default();
        let latest = heard.clone();
        thread::spawn(move || {
            each(messages, |event| match event["topic"].as_str() {
                Some("chaos.traffic") => _ = counts.delivered.fetch_add(1, Ordering::Relaxed),
                Some(_) => _ = latest.fetch_max(event["payload"].as_u64().unwrap_or(0), Ordering::Relaxed),
                None => {}
            });
        });
        offer(node)?;
        Ok(heard)
    }

    /// Stops publishing and calling; the nodes' subscriptions and services stay.
    pub(crate) fn hush(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(talker) = self.talker.take() {
            // It panics nowhere; and what it counted so far counts.
            let _ = talker.join();
        }
    }
}

/// Answers calls of [`PROCEDURE`] until the node ends.
pub(crate) fn offer(node: &Admin) -> Result<(), String> {
    let calls =
        node.lines(&format!("/v1/serve?procedure={PROCEDURE}&concurrency=8"), Duration::from_secs(30))?;
    let node = node.clone();
    thread::spawn(move || serve(&node, calls));
    Ok(())
}

/// Publishes a number that the application at each node records.
pub(crate) fn probe(node: &Admin, number: u64) -> Result<u64, String> {
    publish(node, "chaos.probe", number)
}

/// Publishes once; returns how many remote nodes took a copy.
fn publish(node: &Admin, topic: &str, number: u64) -> Result<u64, String> {
    let body = format!(r#"{{"topic":"{topic}","encoding":"json","payload":{number}}}"#);
    let published = node.ask("POST", "/v1/publish", &body, PATIENCE)?;
    Ok(published["peers"].as_u64().unwrap_or(0))
}

/// Calls once.
pub(crate) fn call(node: &Admin) -> Result<(), String> {
    let body = format!(r#"{{"procedure":"{PROCEDURE}","encoding":"json","payload":2,"timeout_ms":3000}}"#);
    let answer = node.ask("POST", "/v1/call", &body, PATIENCE)?;
    if answer["payload"] == 2 { Ok(()) } else { Err(format!("a wrong answer: {answer}")) }
}

fn talk(counts: &Counts, nodes: &Mutex<Vec<Admin>>, stop: &AtomicBool) {
    let mut turn = 0;
    while !stop.load(Ordering::Relaxed) {
        thread::sleep(PACE);
        let now = lock(nodes).clone();
        let Some(node) = now.get(turn % now.len().max(1)) else { continue };
        turn += 1;
        counts.published.fetch_add(1, Ordering::Relaxed);
        let begun = Instant::now();
        match publish(node, "chaos.traffic", 1) {
            Ok(peers) => {
                counts.sent.fetch_add(peers, Ordering::Relaxed);
                counts.took(0, begun);
            }
            Err(error) => counts.failed("publish", &error),
        }
        counts.called.fetch_add(1, Ordering::Relaxed);
        let begun = Instant::now();
        match call(node) {
            Ok(()) => {
                counts.answered.fetch_add(1, Ordering::Relaxed);
                counts.took(1, begun);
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
            // The caller may have given up, the node may be dead: both are counted where the call was made.
            let _ = node.ask("POST", &format!("/v1/serve/{id}"), &reply, PATIENCE);
        }
        _ => {}
    });
}

/// Reads until the node ends the stream.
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

/// Locks a mutex, even if its last holder panicked.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
