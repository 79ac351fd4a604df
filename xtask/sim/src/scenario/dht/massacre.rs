//! 30 % of the DHT nodes crash at once. Lookups must recover within one bucket refresh interval.

use super::{announce, contacts, converged, find, lookups, options};
use crate::scenario::mesh::draw;
use crate::scenario::outcome::row;
use crate::scenario::{Outcome, Setting};

/// Minimum fraction of successful lookups.
const SUCCESS_MIN: f64 = 0.99;

pub(in crate::scenario) fn run(setting: Setting) -> Outcome {
    let mut simulation = converged(setting, options(setting));
    let (records, _) = announce(&mut simulation, |_| true);
    let announcers: Vec<_> = records.iter().map(|record| record.by).collect();
    let mut victims = draw(&mut simulation, usize::MAX);
    // Spare the announcers, whose records would otherwise disappear.
    victims.retain(|node| !announcers.contains(node));
    victims.truncate(setting.nodes as usize * 3 / 10);
    for victim in &victims {
        simulation.crash(*victim);
    }
    let at_once = lookups(&mut simulation, &records, |_| true);
    let at_once = find(&mut simulation, at_once, 1, |_| {});
    let pause = simulation.options().kademlia.refresh_interval;
    simulation.run_for(setting.span.unwrap_or(pause));
    let mut rows = vec![
        row("died", victims.len().to_string()),
        row("found right after the crash", format!("{:.2} %", 100.0 * at_once.share())),
        row("requests per lookup at that time", format!("{:.1}", at_once.requests_each())),
        contacts(&simulation),
    ];
    let later = lookups(&mut simulation, &records, |_| true);
    let later = find(&mut simulation, later, 1, |_| {});
    later.require_success(&mut simulation, SUCCESS_MIN);
    rows.extend(later.rows());
    Outcome::of(setting, simulation, rows)
}
