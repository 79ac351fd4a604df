//! Simultaneous crashes, each of which every surviving node must confirm.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_proto::Timestamp;

use super::mesh::{converged, draw, lossy};
use super::outcome::{percentiles, row, traffic};
use super::{Outcome, Setting};
use crate::{NodeIndex, ObservationKind, Options, Simulation};

/// Time for the survivors to detect the crashes.
const SPAN: Duration = Duration::from_secs(90);

/// Limit on the median time to the first suspicion, in protocol periods.
const DETECTION_PERIODS: u32 = 2;

/// With fewer crashes the median is too noisy. Late detections are then only a violation if their probability
/// under pure chance is below [`CHANCE`].
const DEATHS_MIN: usize = 30;

const CHANCE: f64 = 0.001;

pub(super) fn run(setting: Setting) -> Outcome {
    deaths(setting, Options::default(), 20)
}

pub(super) fn with_loss(setting: Setting) -> Outcome {
    deaths(setting, lossy(), 20)
}

/// Crashes 1 % of the nodes, which is 100 in a mesh of 10,000.
pub(super) fn hundredth(setting: Setting) -> Outcome {
    deaths(setting, lossy(), 100)
}

/// Crashes one in every `one_in` nodes.
fn deaths(setting: Setting, options: Options, one_in: usize) -> Outcome {
    let mut simulation = converged(setting, options);
    simulation.run_for(Duration::from_secs(10));
    simulation.record_observations();
    let count = (setting.nodes as usize / one_in).max(1);
    let dead: BTreeSet<_> = draw(&mut simulation, count).into_iter().collect();
    let start = simulation.now();
    let before = simulation.figures();
    dead.iter().for_each(|node| simulation.crash(*node));
    simulation.run_for(setting.span.unwrap_or(SPAN));
    let mut rows = vec![row("killed", dead.len().to_string())];
    rows.extend(detection(&mut simulation, &dead, start));
    rows.extend(traffic(simulation.figures() - before, &simulation));
    Outcome::of(setting, simulation, rows)
}

/// Returns the number of late detections to tolerate, assuming each is late with probability one half.
fn late_max(deaths: usize) -> usize {
    if deaths >= DEATHS_MIN {
        return deaths.div_ceil(2) - 1;
    }
    // Sum the upper tail of the binomial distribution.
    let mut likely = 0.0;
    let mut ways = 1.0;
    for late in (1..=deaths).rev() {
        likely += ways / 2f64.powi(deaths as i32);
        if likely >= CHANCE {
            return late;
        }
        ways *= late as f64 / (deaths - late + 1) as f64;
    }
    deaths
}

/// Checks and reports the times until the first node and until all nodes detected each crash.
fn detection(simulation: &mut Simulation, dead: &BTreeSet<NodeIndex>, start: Timestamp) -> Vec<super::Row> {
    let mut suspected: BTreeMap<NodeIndex, Duration> = BTreeMap::new();
    let mut confirmed: BTreeMap<(NodeIndex, NodeIndex), Duration> = BTreeMap::new();
    let mut suspicions_of_living = 0usize;
    for observation in simulation.observations() {
        let after = observation.at - start;
        match observation.kind {
            ObservationKind::Suspected if !dead.contains(&observation.subject) => suspicions_of_living += 1,
            ObservationKind::Suspected => drop(suspected.entry(observation.subject).or_insert(after)),
            ObservationKind::Confirmed if dead.contains(&observation.subject) => {
                confirmed.insert((observation.subject, observation.observer), after);
            }
            ObservationKind::Confirmed
            | ObservationKind::Joined
            | ObservationKind::Refuted
            | ObservationKind::Left
            | ObservationKind::Updated => {}
        }
    }
    let wanted = dead.len() * simulation.living().len();
    let known = confirmed.len();
    if known < wanted {
        simulation.violate("detection", format!("{known} of {wanted} deaths were confirmed"));
    }
    let mut spread: BTreeMap<NodeIndex, (Duration, Duration)> = BTreeMap::new();
    for ((subject, _), after) in &confirmed {
        let (first, last) = spread.entry(*subject).or_insert((*after, *after));
        (*first, *last) = ((*first).min(*after), (*last).max(*after));
    }
    let first = spread.values().map(|(first, _)| *first).collect();
    let dissemination = spread.values().map(|(first, last)| *last - *first).collect();
    let mut suspected: Vec<_> = suspected.into_values().collect();
    suspected.sort_unstable();
    let limit = simulation.options().swim.protocol_period * DETECTION_PERIODS;
    let late = suspected.iter().filter(|after| **after > limit).count();
    if late > late_max(suspected.len()) {
        let what = format!("{late} of {} crashes took more than {limit:?} to be suspected", suspected.len());
        simulation.violate("detection", what);
    }
    vec![
        row("first suspicion of each death", percentiles(suspected)),
        row("first confirmation of each", percentiles(first)),
        row("from first to last confirmation", percentiles(dissemination)),
        row("confirmation, by everybody", percentiles(confirmed.into_values().collect())),
        row("false suspicions", suspicions_of_living.to_string()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The binomial probabilities are 1/1024 for ten late out of ten, and 11/1024 for at least nine.
    #[test]
    fn tolerance_for_late_detection_depends_on_sample_size() {
        assert_eq!([1, 5, 9].map(late_max), [1, 5, 9], "all nine are late by chance once in 512 runs");
        assert_eq!([10, 20].map(late_max), [9, 17]);
        assert_eq!([30, 50, 100].map(late_max), [14, 24, 49]);
    }
}
