//! Compares this implementation with foca on 32 nodes with 5 % packet loss.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_membership::conformance::Harness;
use macula_membership::{Event, EventError, EventReceiver, Membership};
use macula_proto::NodeId;
use macula_transport::memory::Faults;
use macula_transport::{Target, TransportMetrics};
use prometheus_client::registry::Registry;
use tokio::time::Instant;

use super::cluster::FocaCluster;
use crate::cluster::{Cluster, Protocol, SwimCluster};

const NODES: u8 = 32;
const KILLED: u8 = 5;
const PERIOD: Duration = Duration::from_secs(1);
/// Number of protocol periods over which the steady state is measured.
const STEADY_PERIODS: u32 = 120;
/// Resolution of time measurements.
const STEP: Duration = Duration::from_millis(20);
/// Timeout for every wait.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Prints a comparison table. Only this crate's results are asserted.
#[tokio::test(start_paused = true)]
async fn compare_with_foca_on_same_network() {
    let ours = measure(&SwimCluster::new(7)).await;
    // Match our minimum suspicion timeout for 32 members, 4 s × log10(32).
    let mut foca = FocaCluster::new(7);
    foca.config.suspect_timeout = Duration::from_millis(6_020);
    let theirs = measure(&foca).await;
    println!("{}", table(&[("macula", &ours), ("foca", &theirs)]));
    assert_eq!(ours.wrongly_confirmed, 0);
    for [first, _, last] in &ours.confirmed_after {
        assert!(
            *first >= Duration::from_secs(4),
            "a member was declared dead before it could refute: {first:?}"
        );
        assert!(*last < Duration::from_secs(30), "{last:?}");
    }
    assert!(ours.joined_after < Duration::from_secs(20), "{:?}", ours.joined_after);
}

impl<P> Cluster<P> {
    /// Returns the transport metrics of all running nodes.
    fn metrics(&self) -> Vec<TransportMetrics> {
        self.running.lock().values().map(|running| running.node.metrics().clone()).collect()
    }
}

/// Results for one implementation.
#[derive(Debug)]
struct Figures {
    /// Time for all nodes to see each other after joining through one seed.
    joined_after: Duration,
    /// For each crash, the time until the first, median and last survivor detected it.
    confirmed_after: Vec<[Duration; 3]>,
    messages_per_node_and_period: f64,
    bytes_per_node_and_period: f64,
    dials_per_node_and_minute: f64,
    connections_per_node: f64,
    /// Number of times a live node was declared dead.
    wrongly_confirmed: usize,
}

/// Transport counters summed over all nodes.
#[derive(Clone, Copy, Default)]
struct Counted {
    frames: f64,
    bytes: f64,
    dials: f64,
}

async fn measure<P: Protocol>(mesh: &Cluster<P>) -> Figures {
    let faults =
        Faults { latency: Duration::from_millis(5), jitter: Duration::from_millis(5), ..Faults::default() };
    mesh.network.set_faults(Faults { loss: 0.05, ..faults });
    let mut nodes = Vec::new();
    for n in 1..=NODES {
        nodes.push(mesh.start(n).await);
    }
    let mut events: Vec<EventReceiver> = nodes.iter().map(Membership::subscribe).collect();
    let joined_after = join_all(&nodes).await;
    tokio::time::sleep(120 * PERIOD).await;

    let before = counted(mesh);
    tokio::time::sleep(STEADY_PERIODS * PERIOD).await;
    let after = counted(mesh);
    let connections: i64 = mesh.metrics().iter().map(TransportMetrics::connections).sum();

    let mut confirmed_after = Vec::new();
    let mut killed = BTreeSet::new();
    for n in 0..KILLED {
        let victim = nodes.remove(usize::from(n) + 1);
        killed.insert(victim.local().id());
        confirmed_after.push(kill(mesh, victim.local().id(), 2 * n + 2, &nodes).await);
        tokio::time::sleep(30 * PERIOD).await;
    }
    let share = |total: f64| total / f64::from(NODES) / f64::from(STEADY_PERIODS);
    Figures {
        joined_after,
        confirmed_after,
        messages_per_node_and_period: share(after.frames - before.frames),
        bytes_per_node_and_period: share(after.bytes - before.bytes),
        dials_per_node_and_minute: share(after.dials - before.dials) * 60.0,
        connections_per_node: connections as f64 / f64::from(NODES),
        wrongly_confirmed: events.iter_mut().map(|events| wrongly_confirmed(events, &killed)).sum(),
    }
}

async fn join_all<N: Membership>(nodes: &[N]) -> Duration {
    let begun = Instant::now();
    let seed = Target::Contact((*nodes[0].local().contact).clone());
    for node in &nodes[1..] {
        let node = node.clone();
        let seed = seed.clone();
        tokio::spawn(async move { node.join(vec![seed]).await.expect("the seed should be reachable") });
    }
    while nodes.iter().any(|node| node.members().len() < usize::from(NODES)) {
        assert!(begun.elapsed() < TIMEOUT, "the member lists did not converge");
        tokio::time::sleep(STEP).await;
    }
    begun.elapsed()
}

/// Crashes one node and waits until all `others` have detected it.
async fn kill<P: Protocol>(mesh: &Cluster<P>, id: NodeId, n: u8, others: &[P::Node]) -> [Duration; 3] {
    let begun = Instant::now();
    mesh.crash(n).await;
    let mut noticed = vec![None; others.len()];
    while noticed.contains(&None) {
        assert!(begun.elapsed() < TIMEOUT, "not all members detected the crash");
        tokio::time::sleep(STEP).await;
        for (other, at) in others.iter().zip(&mut noticed).filter(|(_, at)| at.is_none()) {
            if other.members().iter().all(|member| member.id() != id) {
                *at = Some(begun.elapsed());
            }
        }
    }
    let mut times: Vec<Duration> = noticed.into_iter().flatten().collect();
    times.sort_unstable();
    [times[0], times[times.len() / 2], times[times.len() - 1]]
}

fn wrongly_confirmed(events: &mut EventReceiver, killed: &BTreeSet<NodeId>) -> usize {
    let mut count = 0;
    loop {
        match events.try_recv() {
            Ok(Some(Event::Confirmed(member))) if !killed.contains(&member.id()) => count += 1,
            Ok(Some(_)) => {}
            // The queue of a crashed node is closed.
            Ok(None) | Err(EventError::Closed) => return count,
            Err(error) => panic!("the queue was too short: {error}"),
        }
    }
}

fn counted(mesh: &Cluster<impl Protocol>) -> Counted {
    let mut sum = Counted::default();
    for metrics in mesh.metrics() {
        let mut registry = Registry::default();
        metrics.register(&mut registry);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry)
            .expect("writing to a string cannot fail");
        for line in text.lines() {
            let Some(value) = line.rsplit(' ').next().and_then(|value| value.parse::<f64>().ok()) else {
                continue;
            };
            let name = line.split(['{', ' ']).next().unwrap_or_default();
            match name {
                "transport_frames_sent_total" => sum.frames += value,
                "transport_sent_bytes_total" => sum.bytes += value,
                "transport_handshakes_total" if line.contains("side=\"dialler\"") => sum.dials += value,
                _ => {}
            }
        }
    }
    sum
}

/// Formats one table cell.
type Row = Box<dyn Fn(&Figures) -> String>;

/// Formats the results as a table with one column per implementation.
fn table(columns: &[(&str, &Figures)]) -> String {
    let seconds = |time: Duration| format!("{:.2} s", time.as_secs_f64());
    let over_kills = |which: usize| {
        move |figures: &Figures| {
            let mut times: Vec<Duration> = figures.confirmed_after.iter().map(|times| times[which]).collect();
            times.sort_unstable();
            seconds(times[times.len() / 2])
        }
    };
    let rows: [(&str, Row); 9] = [
        ("all joined through one", Box::new(move |figures| seconds(figures.joined_after))),
        ("a kill confirmed by the first", Box::new(over_kills(0))),
        ("... by half of the others", Box::new(over_kills(1))),
        ("... by the last", Box::new(over_kills(2))),
        ("messages a node and period", Box::new(|f| format!("{:.1}", f.messages_per_node_and_period))),
        ("bytes a node and period", Box::new(|f| format!("{:.0}", f.bytes_per_node_and_period))),
        ("dials a node and minute", Box::new(|f| format!("{:.1}", f.dials_per_node_and_minute))),
        ("connections a node", Box::new(|f| format!("{:.1}", f.connections_per_node))),
        ("living nodes confirmed dead", Box::new(|f| f.wrongly_confirmed.to_string())),
    ];
    let line = |first: &str, cells: Vec<String>| {
        let cells: String = cells.iter().map(|cell| format!(" {cell:>10} |")).collect();
        format!("| {first:<30} |{cells}\n")
    };
    let header = format!("{NODES} nodes, 5 % loss, medians of {KILLED} kills");
    let mut text = line(&header, columns.iter().map(|(name, _)| (*name).to_owned()).collect());
    for (name, of) in &rows {
        text += &line(name, columns.iter().map(|(_, figures)| of(figures)).collect());
    }
    text
}
