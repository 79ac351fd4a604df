//! Shared setup for the DHT scenarios, in which nodes join through one seed with empty routing tables.

pub(super) mod churn;
pub(super) mod cost;
pub(super) mod liars;
pub(super) mod massacre;
mod measure;
pub(super) mod slow;

use std::time::Duration;

use bytes::Bytes;
use macula_dht::kademlia::{Done, Op};
use macula_proto::{Key, Realm};
use rand::RngExt as _;

pub(super) use measure::{Finds, find, trace};

use super::mesh::draw;
use super::outcome::row;
use super::{Row, Setting};
use crate::{Layers, NodeIndex, Options, Simulation};

/// Interval between node starts.
const STAGGER: Duration = Duration::from_millis(50);

/// Upper bound on the time to start all nodes.
const GATHERING_MAX: Duration = Duration::from_secs(200);

/// Timeout for any DHT operation.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of announced keys.
const KEYS_MAX: usize = 200;

const FINDS_PER_KEY: usize = 5;

/// Returns options for nodes that only run the DHT.
pub(super) fn options(setting: Setting) -> Options {
    Options { layers: Layers::Directory, through_codec: setting.through_codec, ..Options::default() }
}

/// Starts all nodes with the first as their seed, and waits for the last to finish bootstrapping.
pub(super) fn converged(setting: Setting, options: Options) -> Simulation {
    let pause = STAGGER.min(GATHERING_MAX / setting.nodes.max(1));
    let mut simulation = Simulation::new(options, setting.seed);
    for _ in 0..setting.nodes {
        newcomer(&mut simulation);
        simulation.run_for(pause);
    }
    simulation.run_for(TIMEOUT);
    simulation
}

/// Adds a node that joins through the first.
pub(super) fn newcomer(simulation: &mut Simulation) {
    let node = simulation.add(&[NodeIndex(0)]);
    simulation.start(node);
}

/// An announced record and its announcer.
#[derive(Clone, Debug)]
pub(super) struct Announced {
    pub(super) by: NodeIndex,
    pub(super) key: Key,
    pub(super) value: Bytes,
}

/// Derives a key from `number`.
pub(super) fn key(number: usize) -> Key {
    Key::derive("simulation", &Realm::default(), &number.to_string())
}

/// Announces one record from each of a sample of `honest` nodes. Returns the records and the smallest replica
/// count among them. A failed announcement is a violation.
pub(super) fn announce(
    simulation: &mut Simulation,
    honest: impl Fn(NodeIndex) -> bool,
) -> (Vec<Announced>, usize) {
    let mut announcers = draw(simulation, usize::MAX);
    announcers.retain(|node| honest(*node));
    announcers.truncate(KEYS_MAX.min(simulation.nodes().len() / 2));
    let records: Vec<_> = announcers
        .into_iter()
        .enumerate()
        .map(|(number, by)| Announced { by, key: key(number), value: number.to_string().into() })
        .collect();
    let started: Vec<Op> = records
        .iter()
        .map(|Announced { by, key, value }| simulation.announce(*by, *key, value.clone()))
        .collect();
    simulation.run_for(TIMEOUT);
    let mut fewest = usize::MAX;
    for (Announced { by, .. }, op) in records.iter().zip(started) {
        match simulation.take_done(*by, op) {
            Some(Done::Announced(Ok(announced))) => fewest = fewest.min(announced.holders),
            other => simulation.violate("announcing", format!("{by}'s announcement ended in {other:?}")),
        }
    }
    (records, fewest)
}

/// Pairs each record with several random live, `honest` nodes that should look it up.
pub(super) fn lookups(
    simulation: &mut Simulation,
    records: &[Announced],
    honest: impl Fn(NodeIndex) -> bool,
) -> Vec<(NodeIndex, Announced)> {
    let finders: Vec<_> = simulation.living().into_iter().filter(|node| honest(*node)).collect();
    let mut lookups = Vec::new();
    for record in std::iter::repeat_n(records, FINDS_PER_KEY).flatten() {
        let others = finders.len() - usize::from(finders.contains(&record.by));
        if others > 0 {
            let drawn = simulation.rng().random_range(0..others);
            let finder = finders.iter().filter(|node| **node != record.by).nth(drawn);
            lookups.extend(finder.map(|finder| (*finder, record.clone())));
        }
    }
    lookups
}

/// Reports the routing table sizes.
pub(super) fn contacts(simulation: &Simulation) -> Row {
    let mut sizes: Vec<usize> =
        simulation.nodes().iter().filter_map(|node| Some(node.directory()?.table().len())).collect();
    sizes.sort_unstable();
    let middle = sizes.get(sizes.len() / 2).copied().unwrap_or(0);
    row("routing table size", format!("least {}, median {middle}", sizes.first().copied().unwrap_or(0)))
}

#[cfg(test)]
#[path = "dht/dht_test.rs"]
mod tests;
