//! Private nodes that reach each other only through relays, while a relay fails.

use std::time::Duration;

use bytes::Bytes;
use macula_dht::kademlia::Done;
use macula_proto::{Key, Realm};

use super::mesh::settle;
use super::outcome::{row, seconds};
use super::{Outcome, Row, Setting};
use crate::{Direction, Faults, Layers, NodeIndex, ObservationKind, Options, Simulation};

/// Time for the initial dials and syncs to end.
const QUIET_AFTER: Duration = Duration::from_secs(40);

/// Period in which idle traffic is measured.
const SPAN: Duration = Duration::from_secs(60);

/// Duration of the outage of the only relay.
const OUTAGE: Duration = Duration::from_secs(300);

/// Maximum time to recover from that outage in a mesh of up to 100 nodes.
const RECOVERY_MAX: Duration = Duration::from_secs(20);

const TIMEOUT: Duration = Duration::from_secs(300);

/// Time for an announcement or a lookup to complete.
const OPERATION: Duration = Duration::from_secs(5);

/// Kills one of three relays. No other node may be declared dead, and every record must still be found.
pub(super) fn failover(setting: Setting) -> Outcome {
    let (mut simulation, private) = star(setting, 3);
    announce(&mut simulation, &private);
    simulation.run_for(QUIET_AFTER);
    simulation.take_relay_traffic();
    let span = setting.span.unwrap_or(SPAN);
    simulation.run_for(span);
    let mut rows = traffic(&mut simulation, span, private.len());

    let before = simulation.figures();
    let victim = NodeIndex(0);
    simulation.record_observations();
    simulation.crash(victim);
    let detected = settle(&mut simulation, TIMEOUT);
    simulation.run_for(QUIET_AFTER);
    let others = simulation.observations().iter().filter(|it| it.subject != victim);
    let suspected = others.filter(|it| it.kind == ObservationKind::Suspected).count();
    let false_deaths = (simulation.figures() - before).confirmed.saturating_sub(private.len() as u64 + 2);
    if false_deaths > 0 {
        simulation.violate("false deaths", format!("{false_deaths} after a relay was killed"));
    }
    rows.extend([
        row("all know of the relay's death", seconds(detected)),
        row("false suspicions, false deaths", format!("{suspected}, {false_deaths}")),
        find_all(&mut simulation, &private),
    ]);
    let links = private.iter().map(|node| simulation.links_of(*node)).max().unwrap_or(0);
    rows.push(row("maximum links of a private node", links.to_string()));
    Outcome::of(setting, simulation, rows)
}

/// Stops the only relay for minutes, and restarts it without any state.
pub(super) fn outage(setting: Setting) -> Outcome {
    let (mut simulation, private) = star(setting, 1);
    announce(&mut simulation, &private);
    let span = setting.span.unwrap_or(OUTAGE);
    simulation.crash(NodeIndex(0));
    // The invariants only excuse deaths across declared partitions.
    for node in &private {
        simulation.cut(*node..NodeIndex(node.0 + 1), Direction::Both, span);
    }
    simulation.run_for(span);
    simulation.restart(NodeIndex(0), Duration::ZERO);
    let recovered = settle(&mut simulation, TIMEOUT);
    if setting.nodes <= 100 && recovered > RECOVERY_MAX {
        simulation.violate("recovery", format!("took {}", seconds(recovered)));
    }
    simulation.run_for(OPERATION);
    let rows =
        vec![row("all member lists complete", seconds(recovered)), find_all(&mut simulation, &private)];
    simulation.run_for(QUIET_AFTER);
    Outcome::of(setting, simulation, rows)
}

/// Starts `setting.nodes` private nodes and their relays. A relayed round trip takes up to 200 ms.
fn star(setting: Setting, relays: u32) -> (Simulation, Vec<NodeIndex>) {
    let faults = Faults {
        latency_min: Duration::from_millis(10),
        latency_mean: Duration::from_millis(30),
        ..Faults::default()
    };
    let through_codec = setting.through_codec;
    let options = Options { relays, faults, layers: Layers::Both, through_codec, ..Options::default() };
    let mut simulation = Simulation::new(options, setting.seed);
    let mut nodes: Vec<_> = (0..relays + setting.nodes).map(|_| simulation.add(&[])).collect();
    simulation.start_together(&nodes);
    simulation.link_to_relays();
    simulation.run_for(OPERATION);
    (simulation, nodes.split_off(relays as usize))
}

fn key(node: NodeIndex) -> Key {
    Key::derive("relays", &Realm::default(), &node.to_string())
}

fn announce(simulation: &mut Simulation, private: &[NodeIndex]) {
    for node in private {
        simulation.announce(*node, key(*node), Bytes::from_static(b"sensor"));
    }
    simulation.run_for(OPERATION);
}

/// Has every private node look up the record of another one.
fn find_all(simulation: &mut Simulation, private: &[NodeIndex]) -> Row {
    let pairs = private.iter().zip(private.iter().cycle().skip(1));
    let ops: Vec<_> =
        pairs.map(|(node, other)| (*node, simulation.find_disjoint(*node, key(*other), 1))).collect();
    simulation.run_for(OPERATION);
    let results = ops.into_iter().filter_map(|(node, op)| simulation.take_done(node, op));
    let found = results.filter(|done| matches!(done, Done::Found(Ok(it)) if it.records.len() == 1)).count();
    let text = format!("{found} of {}", private.len());
    if found < private.len() {
        simulation.violate("records", format!("found {text}"));
    }
    row("records found", text)
}

/// Reports the traffic at the busiest relay, per private node and second.
fn traffic(simulation: &mut Simulation, span: Duration, private: usize) -> Vec<Row> {
    let relays = simulation.take_relay_traffic();
    let busiest = relays.into_iter().max_by_key(|it| it.forwarded_bytes + it.own_bytes).unwrap_or_default();
    let each = |bytes: u64, messages: u64| {
        let shares = private as f64 * span.as_secs_f64();
        format!("{:.1} bytes, {:.2} messages per second", bytes as f64 / shares, messages as f64 / shares)
    };
    vec![
        row("forwarded by a relay, per node", each(busiest.forwarded_bytes, busiest.forwarded_messages)),
        row("relay's own traffic, per node", each(busiest.own_bytes, busiest.own_messages)),
    ]
}
