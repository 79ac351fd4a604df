//! Packet loss scenario: every acknowledged message and every call must succeed with 20 % loss.

use std::thread;
use std::time::{Duration, Instant};

use macula_testkit::network::Conditions;

use super::application::{self, Received};
use super::mesh::wait;
use super::rig::Rig;
use crate::admin::Admin;
use crate::figure::Figure;
use crate::mesh::Mesh;
use crate::mesh::traffic::lock;

const LOSS: f64 = 0.2;
const SUBSCRIBERS: usize = 2;

/// Number of messages, and also of calls.
const NUMBERS: u64 = 400;

/// Number of concurrent client threads.
const CLIENTS: u64 = 8;

const DEADLINE: Duration = Duration::from_secs(10);

/// Outcome of one publish and one call.
struct Attempt {
    is_acknowledged: bool,
    is_answered: bool,
    /// Latency of the slower operation.
    took: Duration,
}

pub(super) fn run(rig: &Rig) -> Result<Vec<Figure>, String> {
    let (mesh, network) = Mesh::behind_relay(rig, 1 + SUBSCRIBERS, &[])?;
    let received = application::attach(&mesh)?;
    network.set(Conditions { loss: LOSS, ..Conditions::default() });
    let clients: Vec<_> = (1..=CLIENTS)
        .map(|first| {
            let node = mesh.nodes[0].admin();
            let numbers = (first..=NUMBERS).step_by(CLIENTS as usize);
            thread::spawn(move || numbers.map(|number| attempt(&node, number)).collect::<Vec<_>>())
        })
        .collect();
    let attempts: Vec<_> = clients.into_iter().flat_map(|client| client.join().unwrap_or_default()).collect();
    let packets = network.set(Conditions::default());
    let total = packets.dropped + packets.forwarded;
    let is_lossy = packets.dropped as f64 > total as f64 * LOSS * 0.75;
    let count = |is: fn(&Attempt) -> bool| attempts.iter().filter(|attempt| is(attempt)).count();
    let slowest = attempts.iter().map(|attempt| attempt.took).max().unwrap_or_default();
    // A node acknowledges a message after writing it to its client, which may not have read it yet.
    let is_read = || received.iter().all(|numbers| lock(numbers).len() >= count(|one| one.is_acknowledged));
    wait("the subscribers have read all acknowledged messages", is_read)?;
    let numbers = NUMBERS as usize;
    Ok(vec![
        Figure::new("fault: packets dropped", format!("{} of {total}", packets.dropped), "a fifth", is_lossy),
        Figure::all("messages acknowledged by both subscribers", count(|one| one.is_acknowledged), numbers),
        Figure::all("copies received exactly once", received.iter().map(once).sum(), numbers * SUBSCRIBERS),
        Figure::all("calls answered", count(|one| one.is_answered), numbers),
        Figure::within("slowest message or call", slowest, DEADLINE),
    ])
}

fn attempt(node: &Admin, number: u64) -> Attempt {
    let started = Instant::now();
    let is_acknowledged = application::publish(node, number, DEADLINE) == Ok(SUBSCRIBERS);
    let published = Instant::now();
    let is_answered = application::call(node, number, DEADLINE).is_ok();
    Attempt { is_acknowledged, is_answered, took: published.elapsed().max(published - started) }
}

/// Counts the numbers that were received exactly once.
fn once(received: &Received) -> usize {
    let received = lock(received);
    (1..=NUMBERS).filter(|number| received.iter().filter(|actual| *actual == number).count() == 1).count()
}
