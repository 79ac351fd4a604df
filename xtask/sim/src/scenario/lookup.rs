//! Success rate and cost of DHT lookups after all nodes have joined through one seed.

use super::dht::{announce, contacts, converged, find, key, lookups, options, trace};
use super::mesh::draw;
use super::outcome::row;
use super::{Outcome, Setting};

/// Maximum number of node lookups, which target keys without records.
const TRACES_MAX: usize = 500;

/// Limits on the referrals to the closest node: exclusive for the mean, inclusive for the 99th percentile.
const REFERRALS_MEAN: f64 = 2.0;
const REFERRALS_P99: u32 = 3;

/// Minimum fraction of successful lookups.
const SUCCESS_MIN: f64 = 0.995;

pub(super) fn run(setting: Setting) -> Outcome {
    let mut simulation = converged(setting, options(setting));
    simulation.run_for(setting.span.unwrap_or_default());
    let joining = simulation.figures();
    let mut rows = vec![
        row(
            "to join: requests per node",
            format!("{:.1}", joining.requests as f64 / f64::from(setting.nodes)),
        ),
        contacts(&simulation),
    ];
    let (records, holders) = announce(&mut simulation, |_| true);
    rows.push(row("minimum replicas of a record", holders.to_string()));
    let lookups = lookups(&mut simulation, &records, |_| true);
    let finds = find(&mut simulation, lookups, 1, |_| {});
    finds.require_success(&mut simulation, SUCCESS_MIN);
    rows.extend(finds.rows());
    let count = TRACES_MAX.min(setting.nodes as usize);
    let finders = draw(&mut simulation, count);
    let traces = trace(&mut simulation, &finders, (0..count).map(|number| key(1_000 + number)));
    let (mean, p99) = traces.referrals();
    if mean >= REFERRALS_MEAN || p99 > REFERRALS_P99 {
        simulation.violate("referrals", format!("mean {mean:.2}, p99 {p99}"));
    }
    if traces.recall() < 0.9 {
        let what = format!("lookups find {:.0} % of the closest nodes", 100.0 * traces.recall());
        simulation.violate("recall", what);
    }
    rows.extend(traces.rows());
    rows.push(row("maximum links per node", simulation.links_max().to_string()));
    Outcome::of(setting, simulation, rows)
}
