//! A mesh that has come together: what most scenarios begin with.

use std::time::Duration;

use super::Setting;
use crate::{Faults, NodeIndex, Options, SimNode, Simulation};

/// Between one node's start and the next.
const STAGGER: Duration = Duration::from_millis(10);

/// How many nodes the others join through.
const SEEDS: u32 = 3;

/// With more nodes than this a mesh begins complete.
const JOINING_MAX: u32 = 500;

/// No mesh takes longer to come together.
const PATIENCE: Duration = Duration::from_secs(300);

/// How long a mesh took to come together, after the last start.
#[derive(Clone, Copy, Debug)]
pub(super) struct Gathering {
    /// Until the lists held 99 of 100 entries.
    pub(super) nearly: Duration,
    /// Until every list was complete.
    pub(super) complete: Duration,
}

/// A network that loses one message in twenty.
pub(super) fn lossy() -> Options {
    Options { faults: Faults { loss: 0.05, ..Faults::default() }, ..Options::default() }
}

/// Measures one mesh after the other, up to the size asked for; the last is given back.
pub(super) fn each_size<P>(
    sizes: &[u32],
    setting: Setting,
    measure: impl Fn(Setting) -> (P, Simulation),
) -> (Vec<P>, Simulation) {
    let at_most = setting.nodes.max(sizes[0]);
    let mut points = Vec::new();
    let mut last = None;
    for nodes in sizes.iter().copied().filter(|nodes| *nodes <= at_most) {
        // Not two meshes in memory at a time.
        drop(last.take());
        let (point, simulation) = measure(Setting { nodes, ..setting });
        points.push(point);
        last = Some(simulation);
    }
    (points, last.expect("the least size is always measured"))
}

/// A mesh in which all nodes know each other. A large one starts like that, since joining takes ten times as long as
/// the rest of most scenarios. In smaller ones the nodes [join](joined), so that sweeps test that too.
pub(super) fn gathered(setting: Setting, options: Options) -> Simulation {
    if setting.nodes <= JOINING_MAX {
        return joined(setting, options).0;
    }
    let options = Options { through_codec: setting.through_codec, ..options };
    let mut simulation = Simulation::new(options, setting.seed);
    let seeds: Vec<_> = NodeIndex::each(0..SEEDS).collect();
    let nodes: Vec<_> = (0..setting.nodes).map(|_| simulation.add(&seeds)).collect();
    simulation.start_together(&nodes);
    settle(&mut simulation, PATIENCE);
    simulation
}

/// Starts all nodes through a few seeds and waits until every list is complete.
pub(super) fn joined(setting: Setting, options: Options) -> (Simulation, Gathering) {
    let options = Options { through_codec: setting.through_codec, ..options };
    let mut simulation = Simulation::new(options, setting.seed);
    let seeds: Vec<_> = NodeIndex::each(0..SEEDS).collect();
    for _ in 0..setting.nodes {
        let node = simulation.add(&seeds);
        // The others must exist before they are dialled.
        if node.0 >= SEEDS {
            simulation.start(node);
            simulation.run_for(STAGGER);
        } else if node.0 == SEEDS - 1 {
            for seed in &seeds {
                simulation.start(*seed);
            }
        }
    }
    let start = simulation.now();
    let entries = u64::from(setting.nodes).pow(2);
    let mut nearly = None;
    let complete = simulation.run_until(Duration::from_millis(100), PATIENCE, |simulation| {
        let machines = simulation.nodes().iter().filter_map(SimNode::membership);
        let known: u64 = machines.map(|machine| machine.members_len() as u64).sum();
        if nearly.is_none() && known * 100 >= entries * 99 {
            nearly = Some(simulation.now() - start);
        }
        simulation.is_settled()
    });
    if complete.is_none() {
        simulation.violate("gathering", format!("the lists are not complete after {PATIENCE:?}"));
    }
    let nearly = nearly.unwrap_or(PATIENCE);
    let complete = complete.unwrap_or(PATIENCE);
    (simulation, Gathering { nearly, complete })
}

/// Waits until every list is right again; a violation if that takes longer than `patience`.
pub(super) fn settle(simulation: &mut Simulation, patience: Duration) -> Duration {
    let took = simulation.run_until(Duration::from_millis(100), patience, Simulation::is_settled);
    if took.is_none() {
        simulation.violate("settling", format!("the lists are not right again after {patience:?}"));
    }
    took.unwrap_or(patience)
}

/// Some of the living, drawn at random; never a seed, so that others can always join.
pub(super) fn draw(simulation: &mut Simulation, count: usize) -> Vec<NodeIndex> {
    use rand::seq::SliceRandom as _;
    let mut nodes: Vec<_> = simulation.living().into_iter().filter(|node| node.0 >= SEEDS).collect();
    nodes.shuffle(simulation.rng());
    nodes.truncate(count);
    nodes
}
