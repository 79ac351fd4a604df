use super::*;
use crate::{Direction, Faults, ObservationKind};

const SECOND: Duration = Duration::from_secs(1);

/// Returns a converged mesh of `count` nodes.
fn mesh(count: u32, options: Options, seed: u64) -> (Simulation, Vec<NodeIndex>) {
    let mut simulation = Simulation::new(options, seed);
    let nodes: Vec<_> = (0..count).map(|_| simulation.add(&[NodeIndex(0)])).collect();
    for node in &nodes {
        simulation.start(*node);
    }
    let settled = simulation.run_until(SECOND, 60 * SECOND, Simulation::is_settled);
    assert!(settled.is_some(), "the mesh converges");
    (simulation, nodes)
}

fn confirmed(simulation: &Simulation, subject: NodeIndex) -> usize {
    let is_one = |observation: &&Observation| {
        observation.subject == subject && observation.kind == ObservationKind::Confirmed
    };
    simulation.observations().iter().filter(is_one).count()
}

#[test]
fn paused_node_is_declared_dead_and_rejoins_on_resume() {
    let (mut simulation, nodes) = mesh(10, Options::default(), 5);
    simulation.record_observations();
    simulation.pause(nodes[4]);
    simulation.run_for(60 * SECOND);
    assert_eq!(confirmed(&simulation, nodes[4]), 9);
    assert!(simulation.inbox_max() > 0, "events are queued during the pause");
    simulation.resume(nodes[4]);
    let back = simulation.run_until(SECOND, 120 * SECOND, Simulation::is_settled);
    assert!(back.is_some(), "the node refutes its death");
    assert_eq!(simulation.finish(), []);
}

#[test]
fn short_pause_causes_no_false_deaths() {
    let (mut simulation, nodes) = mesh(10, Options::default(), 6);
    simulation.pause(nodes[4]);
    simulation.run_for(2 * SECOND);
    simulation.resume(nodes[4]);
    simulation.run_for(60 * SECOND);
    assert_eq!(simulation.figures().confirmed, 0);
    assert_eq!(simulation.finish(), []);
}

#[test]
fn node_rejoins_after_one_way_partition() {
    for stops in [Direction::Incoming, Direction::Outgoing] {
        let (mut simulation, nodes) = mesh(10, Options::default(), 7);
        simulation.record_observations();
        simulation.cut(nodes[9]..NodeIndex(10), stops, 90 * SECOND);
        simulation.run_for(90 * SECOND);
        assert!(confirmed(&simulation, nodes[9]) > 0, "the partitioned node is declared dead");
        let merged = simulation.run_until(SECOND, 120 * SECOND, Simulation::is_settled);
        assert!(merged.is_some(), "{stops:?}");
        assert_eq!(simulation.finish(), []);
    }
}

#[test]
fn membership_removes_dead_nodes_from_routing_tables() {
    let options = Options { layers: Layers::Both, ..Options::default() };
    let (mut simulation, nodes) = mesh(10, options, 8);
    simulation.run_for(10 * SECOND);
    let gone = simulation.nodes()[nodes[3].as_usize()].id();
    let knowing = |simulation: &Simulation| {
        let directories = simulation.nodes().iter().filter_map(SimNode::directory);
        directories.filter(|directory| directory.table().get(&gone).is_some()).count()
    };
    assert!(knowing(&simulation) > 0);
    simulation.crash(nodes[3]);
    simulation.run_for(60 * SECOND);
    assert_eq!(knowing(&simulation), 0);
    assert_eq!(simulation.finish(), []);
}

#[test]
fn link_eviction_causes_no_false_deaths() {
    let options = Options { links_max: 12, ..Options::default() };
    let (mut simulation, _) = mesh(40, options, 9);
    simulation.run_for(60 * SECOND);
    assert!(simulation.figures().links_evicted > 0);
    assert_eq!(simulation.links_max(), 12);
    assert_eq!(simulation.finish(), []);
}

#[test]
fn partitions_given_as_options_happen_at_their_time() {
    let at = |seconds| Timestamp::from_start(seconds * SECOND);
    let side = NodeIndex(0)..NodeIndex(5);
    let cut = crate::Partition { time: at(70)..at(130), side, stops: Direction::Both };
    let options =
        Options { faults: Faults { partitions: vec![cut], ..Faults::default() }, ..Options::default() };
    let (mut simulation, _) = mesh(10, options, 10);
    simulation.run_for(at(70) - simulation.now());
    assert_eq!(simulation.figures().confirmed, 0);
    simulation.run_for(60 * SECOND);
    assert_eq!(simulation.figures().confirmed, 50, "each half declares the other dead");
    assert!(simulation.run_until(SECOND, 120 * SECOND, Simulation::is_settled).is_some());
    assert_eq!(simulation.finish(), []);
}

#[test]
fn preconverged_mesh_detects_crashes() {
    let mut simulation = Simulation::new(Options::default(), 9);
    let nodes: Vec<_> = (0..40).map(|_| simulation.add(&[NodeIndex(0)])).collect();
    simulation.start_together(&nodes);
    assert!(simulation.is_settled(), "the mesh starts converged");
    simulation.record_observations();
    simulation.run_for(30 * SECOND);
    assert_eq!(simulation.observations(), [], "a converged mesh has no membership events");
    simulation.crash(nodes[7]);
    simulation.run_for(60 * SECOND);
    assert_eq!(confirmed(&simulation, nodes[7]), 39);
    assert_eq!(simulation.finish(), []);
}

#[test]
fn mesh_converges_with_few_links() {
    let (mut simulation, nodes) = mesh(100, Options::default(), 11);
    simulation.run_for(30 * SECOND);
    let links = nodes.iter().map(|node| simulation.network.degree(*node)).sum::<usize>() / 2;
    // Expect two links per ring, plus those to the seed and for occasional random probes. A full mesh has
    // 4,950.
    assert!(links < 900, "{links} links");
    assert_eq!(simulation.finish(), []);
}

#[test]
fn departed_node_can_rejoin() {
    let faults = Faults { loss: 0.05, ..Faults::default() };
    let (mut simulation, nodes) = mesh(50, Options { faults, ..Options::default() }, 12);
    simulation.record_observations();
    simulation.leave(nodes[9]);
    simulation.run_for(30 * SECOND);
    let seen = |kind| {
        move |observation: &&Observation| observation.subject == NodeIndex(9) && observation.kind == kind
    };
    let left = simulation.observations().iter().filter(seen(ObservationKind::Left)).count();
    assert_eq!(left, 49, "every other node observes the leave exactly once");
    assert_eq!(confirmed(&simulation, nodes[9]), 0, "a leave is not treated as a crash");
    simulation.restart(nodes[9], Duration::ZERO);
    assert!(simulation.run_until(SECOND, 60 * SECOND, Simulation::is_settled).is_some());
    assert_eq!(simulation.finish(), []);
}

#[test]
fn merging_raises_no_suspicions() {
    let (mut simulation, nodes) = mesh(60, Options::default(), 13);
    simulation.run_for(30 * SECOND);
    simulation.cut(nodes[0]..nodes[30], Direction::Both, 90 * SECOND);
    simulation.run_for(90 * SECOND);
    let before = simulation.figures().suspected;
    assert!(before > 0, "each half suspects the other");
    assert!(simulation.run_until(SECOND, 60 * SECOND, Simulation::is_settled).is_some());
    assert_eq!(simulation.figures().suspected, before);
    assert_eq!(simulation.finish(), []);
}
