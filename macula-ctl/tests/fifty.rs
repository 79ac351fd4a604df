//! Runs up to fifty node processes, kills and restarts a fifth of them, and checks that connections and handshakes
//! stay within the budget documented in `macula-membership`.

#![cfg(target_os = "linux")]
// Clippy allows `unwrap` in test functions, but not in the functions they call.
#![allow(clippy::unwrap_used)]

mod support;

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use macula_testkit::blocking::wait_until;
use macula_testkit::{TIMEOUT, scaled};

use support::{NodeProcess, ProcessMesh, alive};

const PERIOD: Duration = Duration::from_millis(500);
const IDLE: Duration = Duration::from_secs(3);
/// A small directory with rare refreshes, so that almost all connections come from membership.
const COMMON: [(&str, &str); 7] = [
    ("MACULA_ROUTING_REFRESH_INTERVAL", "24h"),
    ("MACULA_ROUTING_K", "5"),
    ("MACULA_ROUTING_ALPHA", "2"),
    ("MACULA_MEMBERSHIP_PROTOCOL_PERIOD", "500ms"),
    ("MACULA_MEMBERSHIP_SUSPECT_TIMEOUT", "2s"),
    ("MACULA_QUIC_IDLE_TIMEOUT", "3s"),
    ("MACULA_QUIC_KEEP_ALIVE", "1s"),
];

/// Length of a steady-state measurement.
const WATCHED: Duration = Duration::from_secs(6);

/// Maximum number of measurements until the mesh must be steady. After a change, replicas of shared state compare
/// their shards, which takes longer on a slow machine.
const MEASUREMENTS_MAX: usize = 5;

/// Expected dials per node and second: one random member every 16 periods, and one list exchange every 30 s.
const DIALS_PER_SECOND: f64 = 1.0 / (16.0 * 0.5) + 1.0 / 30.0;

/// Expected connections per node: both neighbours on three rings, plus recent dials that have not yet timed
/// out.
const LINKS: f64 = 6.0 + 2.0 * 3.0 * DIALS_PER_SECOND;

/// A snapshot of the nodes' metrics.
struct Sample {
    at: Instant,
    dials: f64,
    connections: Vec<f64>,
}

/// Returns the address of the oldest running node, which all new nodes join through.
fn seed(mesh: &ProcessMesh) -> Option<String> {
    mesh.nodes.first().map(NodeProcess::addr)
}

/// Waits until every node sees exactly the running nodes. Returns the times at which the first and last
/// did.
fn converge(mesh: &ProcessMesh, since: Instant) -> (Duration, Duration) {
    let expected = mesh.ids();
    let mut waiting: Vec<&NodeProcess> = mesh.nodes.iter().collect();
    let mut first = None;
    wait_until("the membership converges", || {
        waiting.retain(|node| {
            let members = serde_json::from_str(&get(node, "/v1/members")).unwrap();
            alive(&members).into_iter().collect::<BTreeSet<_>>() != expected
        });
        first = first.or((waiting.len() < mesh.nodes.len()).then(|| since.elapsed()));
        waiting.is_empty()
    });
    (first.unwrap_or_default(), since.elapsed())
}

fn sample(mesh: &ProcessMesh) -> Sample {
    let mut dials = 0.0;
    let mut connections = Vec::new();
    for node in &mesh.nodes {
        let text = get(node, "/metrics");
        dials += metric(&text, "macula_transport_handshakes_total{side=\"dialler\"");
        connections.push(metric(&text, "macula_transport_connections "));
    }
    Sample { at: Instant::now(), dials, connections }
}

/// Measures the steady state and checks it against the budget.
fn assert_within_budget(mesh: &ProcessMesh, when: &str, pool: f64) {
    // tidy: allow(sleep): connections opened while joining must reach their idle timeout
    std::thread::sleep(2 * IDLE);
    let count = mesh.nodes.len() as f64;
    let measure = || {
        let before = sample(mesh);
        // tidy: allow(sleep): a rate is measured over an interval
        std::thread::sleep(WATCHED);
        let after = sample(mesh);
        ((after.dials - before.dials) / count / (after.at - before.at).as_secs_f64(), after)
    };
    let is_steady = |rate: f64| rate <= 1.5 * DIALS_PER_SECOND;
    let (mut rate, mut after) = measure();
    for _ in 1..MEASUREMENTS_MAX {
        if is_steady(rate) {
            break;
        }
        println!("{when}: still settling, at {rate:.3} dials per node and second");
        (rate, after) = measure();
    }
    let mean = after.connections.iter().sum::<f64>() / count;
    let most = after.most();
    println!(
        "{when}: {rate:.3} dials per node and second (budget {DIALS_PER_SECOND:.3}), {mean:.1} \
             connections per node (budget {LINKS:.1}), at most {most}"
    );
    assert!(is_steady(rate), "{when}: {rate:.3} dials per node and second");
    assert!(mean <= 1.5 * LINKS, "{when}: {mean:.1} connections per node");
    assert!(most <= pool.min(3.0 * LINKS), "{when}: {most} connections on one node");
}

impl Sample {
    fn most(&self) -> f64 {
        self.connections.iter().copied().fold(0.0, f64::max)
    }
}

/// Sends a GET request to the admin socket. With HTTP/1.0, the node closes the connection after the response.
fn get(node: &NodeProcess, path: &str) -> String {
    let mut stream = UnixStream::connect(node.socket()).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: n\r\n\r\n").as_bytes()).unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    assert!(head.contains(" 200 "), "{path}: {head}");
    body.to_owned()
}

/// Sums all samples whose line starts with `begins`.
fn metric(text: &str, begins: &str) -> f64 {
    let lines = text.lines().filter(|line| line.starts_with(begins));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
}

fn in_periods(time: Duration) -> f64 {
    time.as_secs_f64() / PERIOD.as_secs_f64()
}

/// Joins the nodes, kills and restarts every fifth, and checks the steady state before and after. Convergence times
/// depend on the machine and are only printed; the simulator's `crash` and `restart` scenarios assert them.
fn join_kill_and_restart(pool: &'static str) {
    // Even the smaller mesh would exceed the budget and the smaller pool if every node were connected to all others.
    let nodes: usize = scaled(25, 50);
    let victims = nodes / 5;
    let mut mesh = ProcessMesh::new(&[&COMMON[..], &[("MACULA_QUIC_CONNECTIONS_MAX", pool)]].concat());
    let pool: f64 = pool.parse().unwrap();
    let begun = Instant::now();
    (0..nodes).for_each(|n| mesh.start(&format!("n{n}"), seed(&mesh)));
    let started = begun.elapsed();
    let (_, all) = converge(&mesh, begun);
    let joined = sample(&mesh);
    let dials = joined.dials / nodes as f64;
    let most = joined.most();
    println!(
        "{nodes} started after {started:.1?}, converged after {all:.1?}; {dials:.1} dials per node so \
         far, at most {most} connections"
    );

    assert_within_budget(&mesh, "steady", pool);

    // The victims include the seed node.
    let names: Vec<String> = (0..victims).map(|n| format!("n{}", n * nodes / victims)).collect();
    let (killed, left): (Vec<_>, Vec<_>) =
        std::mem::take(&mut mesh.nodes).into_iter().partition(|node| names.contains(&node.name));
    mesh.nodes = left;
    let again: Vec<(String, String)> = killed.iter().map(|node| (node.name.clone(), node.addr())).collect();
    let ids: BTreeSet<String> = killed.iter().map(NodeProcess::id).collect();
    let at = Instant::now();
    killed.into_iter().for_each(NodeProcess::kill);
    let (first, last) = converge(&mesh, at);
    println!(
        "{victims} killed: first detected after {first:.1?} ({:.0} periods), by all after {last:.1?} ({:.0})",
        in_periods(first),
        in_periods(last)
    );

    let at = Instant::now();
    again.iter().for_each(|(name, addr)| mesh.start_at(name, addr, seed(&mesh)));
    let started = Instant::now();
    let (_, all) = converge(&mesh, started);
    println!(
        "{victims} restarted in {:.1?}; converged {all:.1?} later ({:.1} periods)",
        started - at,
        in_periods(all)
    );
    assert!(ids.is_subset(&mesh.ids()), "restarted nodes keep their ids");
    assert_within_budget(&mesh, "after the restarts", pool);
}

#[test]
fn nodes_stay_within_budget_while_a_fifth_restart() {
    join_kill_and_restart("100");
}

#[test]
fn nodes_work_with_twenty_connections_each() {
    join_kill_and_restart("20");
}
