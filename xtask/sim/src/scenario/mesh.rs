//! Shared setup for scenarios that start from a converged mesh.

use std::time::Duration;

use super::Setting;
use crate::{Faults, NodeIndex, Options, SimNode, Simulation};

/// Interval between node starts.
const STAGGER: Duration = Duration::from_millis(10);

/// Number of seed nodes.
const SEEDS: u32 = 3;

/// Larger meshes start with complete member lists instead of joining.
const JOINING_MAX: u32 = 500;

/// Timeout for the initial convergence.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Convergence times, measured from the start of the last node.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConvergenceTimes {
    /// Time until the member lists were 99 % complete.
    pub(super) nearly: Duration,
    /// Time until all member lists were complete.
    pub(super) complete: Duration,
}

/// Returns options with 5 % message loss.
pub(super) fn lossy() -> Options {
    Options { faults: Faults { loss: 0.05, ..Faults::default() }, ..Options::default() }
}

/// Runs `measure` for each size up to the requested number of nodes. Also returns the last simulation.
pub(super) fn each_size<P>(
    sizes: &[u32],
    setting: Setting,
    measure: impl Fn(Setting) -> (P, Simulation),
) -> (Vec<P>, Simulation) {
    let at_most = setting.nodes.max(sizes[0]);
    let mut points = Vec::new();
    let mut last = None;
    for nodes in sizes.iter().copied().filter(|nodes| *nodes <= at_most) {
        // Free the previous mesh before building the next.
        drop(last.take());
        let (point, simulation) = measure(Setting { nodes, ..setting });
        points.push(point);
        last = Some(simulation);
    }
    (points, last.expect("the smallest size is always measured"))
}

/// Returns a converged mesh. Large meshes start converged, because joining takes ten times as long as most
/// scenarios. Small ones [join](joined) normally, so that seed sweeps cover joining too.
pub(super) fn converged(setting: Setting, options: Options) -> Simulation {
    if setting.nodes <= JOINING_MAX {
        return joined(setting, options).0;
    }
    let options = Options { through_codec: setting.through_codec, ..options };
    let mut simulation = Simulation::new(options, setting.seed);
    let seeds: Vec<_> = NodeIndex::each(0..SEEDS).collect();
    let nodes: Vec<_> = (0..setting.nodes).map(|_| simulation.add(&seeds)).collect();
    simulation.start_together(&nodes);
    settle(&mut simulation, TIMEOUT);
    simulation
}

/// Starts all nodes through a few seeds and waits until every member list is complete.
pub(super) fn joined(setting: Setting, options: Options) -> (Simulation, ConvergenceTimes) {
    let options = Options { through_codec: setting.through_codec, ..options };
    let mut simulation = Simulation::new(options, setting.seed);
    let seeds: Vec<_> = NodeIndex::each(0..SEEDS).collect();
    for _ in 0..setting.nodes {
        let node = simulation.add(&seeds);
        // Add all seeds before starting any, since they dial each other.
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
    let complete = simulation.run_until(Duration::from_millis(100), TIMEOUT, |simulation| {
        let machines = simulation.nodes().iter().filter_map(SimNode::membership);
        let known: u64 = machines.map(|machine| machine.members_len() as u64).sum();
        if nearly.is_none() && known * 100 >= entries * 99 {
            nearly = Some(simulation.now() - start);
        }
        simulation.is_settled()
    });
    if complete.is_none() {
        simulation.violate("gathering", format!("member lists are incomplete after {TIMEOUT:?}"));
    }
    let nearly = nearly.unwrap_or(TIMEOUT);
    let complete = complete.unwrap_or(TIMEOUT);
    (simulation, ConvergenceTimes { nearly, complete })
}

/// Runs until membership has converged and returns the time taken. Exceeding `timeout` is a violation.
pub(super) fn settle(simulation: &mut Simulation, timeout: Duration) -> Duration {
    let took = simulation.run_until(Duration::from_millis(100), timeout, Simulation::is_settled);
    if took.is_none() {
        simulation.violate("settling", format!("membership did not converge within {timeout:?}"));
    }
    took.unwrap_or(timeout)
}

/// Picks up to `count` random live nodes. Seeds are excluded, so that joining always remains possible.
pub(super) fn draw(simulation: &mut Simulation, count: usize) -> Vec<NodeIndex> {
    use rand::seq::SliceRandom as _;
    let mut nodes: Vec<_> = simulation.living().into_iter().filter(|node| node.0 >= SEEDS).collect();
    nodes.shuffle(simulation.rng());
    nodes.truncate(count);
    nodes
}
