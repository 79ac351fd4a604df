//! Private sites that are monitored by two relays: their idle traffic, and the detection of their failures.

use std::time::Duration;

use super::mesh::{draw, settle};
use super::outcome::{row, seconds};
use super::{Outcome, Setting};
use crate::{Faults, NodeIndex, Options, Simulation};

const RELAYS: u32 = 2;

/// Number of sites in the mesh that the requested one is compared with.
const FEW_SITES: u32 = 6;

/// Time for the syncs of new members to end.
const QUIET_AFTER: Duration = Duration::from_secs(90);

/// Period in which traffic is measured, and in which loss must not cause false deaths.
const SPAN: Duration = Duration::from_secs(600);

/// Bytes of IP, UDP and QUIC headers per message, and of a QUIC acknowledgement. This overestimates the cost,
/// because QUIC puts several of them into one packet.
const OVERHEAD_BYTES: u64 = 120;

/// Maximum idle traffic of a site, and its maximum ratio to that in the small mesh.
const MEGABYTES_PER_DAY_MAX: f64 = 4.0;
const GROWTH_MAX: f64 = 1.1;

/// Maximum time until all members know that an idle site has died.
const DETECTION_MAX: Duration = Duration::from_secs(60);

const TIMEOUT: Duration = Duration::from_secs(300);

pub(super) fn run(setting: Setting) -> Outcome {
    let span = setting.span.unwrap_or(SPAN);
    let few = idle_traffic(&mut star(Setting { nodes: FEW_SITES, ..setting }, 0.0), span);
    let mut simulation = star(setting, 0.0);
    let many = idle_traffic(&mut simulation, span);
    let detected = crash_some(&mut simulation);
    let mut violations = simulation.finish();

    let mut simulation = star(setting, 0.05);
    let lossy = idle_traffic(&mut simulation, span);
    let figures = simulation.figures();
    let detected_with_loss = crash_some(&mut simulation);
    violations.drain(..).for_each(|it| simulation.violate(it.rule, it.what));
    if many > MEGABYTES_PER_DAY_MAX || many > few * GROWTH_MAX {
        simulation
            .violate("cost", format!("{many:.2} MB per site and day, and {few:.2} with {FEW_SITES} sites"));
    }
    if detected > DETECTION_MAX {
        simulation.violate("detection", format!("took {}", seconds(detected)));
    }
    let rows = vec![
        row(format!("MB per day, each of {FEW_SITES} sites"), format!("{few:.2}")),
        row("MB per day, each site", format!("{many:.2}; with 5 % loss {lossy:.2}")),
        row("false suspicions, false deaths", format!("{}, {}", figures.suspected, figures.confirmed)),
        row(
            "all know of dead sites",
            format!("{}; with 5 % loss {}", seconds(detected), seconds(detected_with_loss)),
        ),
    ];
    Outcome::of(setting, simulation, rows)
}

fn star(setting: Setting, loss: f64) -> Simulation {
    let faults = Faults {
        loss,
        latency_min: Duration::from_millis(10),
        latency_mean: Duration::from_millis(50),
        ..Faults::default()
    };
    let options =
        Options { relays: RELAYS, faults, through_codec: setting.through_codec, ..Options::default() };
    let mut simulation = Simulation::new(options, setting.seed);
    let nodes: Vec<_> = (0..RELAYS + setting.nodes).map(|_| simulation.add(&[])).collect();
    simulation.start_together(&nodes);
    simulation.link_to_relays();
    simulation.run_for(QUIET_AFTER);
    simulation
}

/// Returns the mean traffic of a site in MB per day, in both directions.
fn idle_traffic(simulation: &mut Simulation, span: Duration) -> f64 {
    simulation.take_site_traffic();
    simulation.run_for(span);
    let traffic = simulation.take_site_traffic();
    let sites = simulation.nodes().len() - RELAYS as usize;
    let bytes = traffic.bytes + traffic.messages * OVERHEAD_BYTES;
    bytes as f64 / sites as f64 / span.as_secs_f64() * 86_400.0 / 1e6
}

/// Crashes 1 % of the sites, at least one, and returns the time until all members know.
fn crash_some(simulation: &mut Simulation) -> Duration {
    let count = simulation.nodes().len().div_ceil(100);
    let victims: Vec<NodeIndex> = draw(simulation, count);
    victims.into_iter().for_each(|victim| simulation.crash(victim));
    let detected = settle(simulation, TIMEOUT);
    simulation.run_for(QUIET_AFTER);
    detected
}
