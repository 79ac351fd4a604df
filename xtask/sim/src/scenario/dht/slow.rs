//! Lookup latency when 10 % of the DHT nodes are slow and another 10 % have crashed undetected. The baseline
//! is plain Kademlia, which queries all of the closest nodes, three at a time, and waits for each.

use std::time::Duration;

use macula_dht::KademliaConfig;

use super::{Finds, announce, converged, find, lookups, options};
use crate::scenario::mesh::draw;
use crate::scenario::outcome::{row, seconds, spread};
use crate::scenario::{Outcome, Setting};
use crate::{DirectoryFaults, Options, Simulation};

/// Response delay of the slow nodes.
const SLOWNESS: Duration = Duration::from_secs(2);

/// Minimum fraction of successful lookups.
const SUCCESS_MIN: f64 = 0.995;

pub(in crate::scenario) fn run(setting: Setting) -> Outcome {
    let (mut simulation, finds) = in_a_slow_mesh(setting, KademliaConfig::default());
    let (_, plain) = in_a_slow_mesh(setting, plain());
    finds.require_success(&mut simulation, SUCCESS_MIN);
    if finds.p99() * 2 > plain.p99() {
        let what = format!("p99 {}, plain Kademlia {}", seconds(finds.p99()), seconds(plain.p99()));
        simulation.violate("tail", what);
    }
    let mut rows = finds.rows();
    rows.push(row("plain: requests to find a record", format!("{:.1}", plain.requests_each())));
    rows.push(row("plain: time to find a record", spread(plain.took.clone())));
    Outcome::of(setting, simulation, rows)
}

/// Returns a configuration without early exit, adaptive concurrency or hedged requests.
fn plain() -> KademliaConfig {
    let config = KademliaConfig::default();
    KademliaConfig { agree: usize::MAX, alpha_max: config.alpha, hedge_max: config.request_timeout, ..config }
}

fn in_a_slow_mesh(setting: Setting, kademlia: KademliaConfig) -> (Simulation, Finds) {
    let mut simulation = converged(setting, Options { kademlia, ..options(setting) });
    let (records, _) = announce(&mut simulation, |_| true);
    let announcers: Vec<_> = records.iter().map(|record| record.by).collect();
    let mut hit = draw(&mut simulation, usize::MAX);
    hit.retain(|node| !announcers.contains(node));
    let tenth = setting.nodes as usize / 10;
    hit.iter().take(tenth).for_each(|node| simulation.crash(*node));
    let slow = hit.into_iter().skip(tenth).take(tenth).collect();
    simulation.set_directory_faults(DirectoryFaults {
        slow,
        slowness: SLOWNESS,
        ..DirectoryFaults::default()
    });
    let lookups = lookups(&mut simulation, &records, |_| true);
    let finds = find(&mut simulation, lookups, 1, |_| {});
    (simulation, finds)
}
