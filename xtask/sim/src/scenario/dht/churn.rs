//! DHT lookups while 5 % of the nodes are replaced each minute.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt as _;

use super::{announce, contacts, converged, find, lookups, newcomer, options};
use crate::scenario::outcome::row;
use crate::scenario::{Outcome, Setting};
use crate::{NodeIndex, Simulation};

/// Minimum fraction of successful lookups.
const SUCCESS_MIN: f64 = 0.98;

const SPAN: Duration = Duration::from_mins(10);

/// Interval between rounds of lookups.
const ROUND: Duration = Duration::from_mins(1);

/// Time resolution of the crash schedule.
const STEP: Duration = Duration::from_millis(100);

/// Fraction of the mesh that crashes per minute.
const DEATHS_PER_MINUTE: f64 = 0.05;

pub(in crate::scenario) fn run(setting: Setting) -> Outcome {
    let mut simulation = converged(setting, options(setting));
    let (records, _) = announce(&mut simulation, |_| true);
    let spared = records.iter().map(|record| record.by).chain([NodeIndex(0)]).collect();
    let between = Duration::from_mins(1).div_f64(DEATHS_PER_MINUTE * f64::from(setting.nodes));
    let mut churn = Churn { spared, between, next: simulation.now().since_start(), deaths: 0 };
    let mut asked = 0;
    let mut found = 0;
    let before = simulation.figures();
    let start = simulation.now();
    let end = start + setting.span.unwrap_or(SPAN);
    let mut rows = Vec::new();
    while simulation.now() < end {
        // Lookups from nodes that crash first are skipped. New nodes take part from the next round on.
        let lookups = lookups(&mut simulation, &records, |_| true);
        let started = simulation.now();
        let finds = find(&mut simulation, lookups, 1, |simulation| churn.advance(simulation));
        finds.require_success(&mut simulation, SUCCESS_MIN);
        asked += finds.asked;
        found += finds.found;
        rows = finds.rows();
        // Pause between rounds, so that record availability cannot depend on lookup traffic.
        let next = started + ROUND;
        while simulation.now() < next {
            simulation.run_for(STEP);
            churn.advance(&mut simulation);
        }
    }
    let all = asked.max(1) as f64;
    let minutes = (simulation.now() - start).as_secs_f64() / 60.0;
    let spent = simulation.figures() - before;
    let per_minute = spent.requests as f64 / minutes / f64::from(setting.nodes);
    rows.insert(0, row("found over all rounds", format!("{:.2} % of {asked}", 100.0 * found as f64 / all)));
    rows.insert(0, row("nodes replaced", churn.deaths.to_string()));
    rows.push(row("requests per node and minute", format!("{:.1}", per_minute)));
    rows.push(contacts(&simulation));
    Outcome::of(setting, simulation, rows)
}

struct Churn {
    /// The seed and the announcers, which never crash.
    spared: BTreeSet<NodeIndex>,
    between: Duration,
    next: Duration,
    deaths: usize,
}

impl Churn {
    fn advance(&mut self, simulation: &mut Simulation) {
        while simulation.now().since_start() >= self.next {
            self.next += self.between;
            let mut living = simulation.living();
            living.retain(|node| !self.spared.contains(node));
            if living.is_empty() {
                return;
            }
            let victim = living[simulation.rng().random_range(0..living.len())];
            simulation.crash(victim);
            newcomer(simulation);
            self.deaths += 1;
        }
    }
}
