//! Measures the marginal cost of adding a procedure, subscription, member, record or election to many
//! existing ones.
//!
//! ```text
//!   growth ──┬─► local    procedures and subscriptions of a node
//!            ├─► mesh     members, and records of the directory
//!            └─► group    sessions, elections, locks, logs
//! ```
//!
//! The state machines run in isolation, without a network or timers. With linear cost the last step takes a
//! thousand times as long as the first, and with logarithmic cost about twice as long.

mod group;
mod local;
mod mesh;

use std::time::{Duration, Instant};

use clap::Args;

/// Numbers of existing items at which the cost is measured.
const STEPS: [u32; 4] = [100, 1_000, 10_000, 100_000];

/// Additions per sample. Each step reports the median of [`SAMPLES`] samples, which filters out other load.
const SAMPLE: u32 = 20;
const SAMPLES: usize = 9;

/// Adds the item with the given number, and usually adds and removes a temporary one. Returns the time taken,
/// excluding setup.
type AddOne = Box<dyn FnMut(u32) -> Duration>;

type Kind = (&'static str, fn() -> AddOne);

const KINDS: [Kind; 14] = [
    ("procedure", local::procedures),
    ("subscription", local::subscriptions),
    ("member", mesh::members),
    ("record of this node", mesh::announced),
    ("record of another node", mesh::held),
    ("key that is watched", mesh::watched),
    ("key that others watch", mesh::watchers),
    ("session", group::sessions),
    ("election", group::elections),
    ("candidate in one election", group::candidates),
    ("lock", group::locks),
    ("waiter for one lock", group::waiters),
    ("log", group::logs),
    ("writer of one log", group::writers),
];

#[derive(Args)]
pub(crate) struct Options {
    /// Maximum number of existing items
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    most: u32,
    /// Measure only kinds whose name contains this
    #[arg(long, value_name = "TEXT", default_value = "")]
    only: String,
}

/// Prints one row of costs for each kind of item.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    // Nothing here awaits, but some components require a runtime context.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|cause| format!("cannot start the runtime: {cause}"))?;
    let _inside = runtime.enter();
    let steps: Vec<u32> = STEPS.into_iter().filter(|step| *step <= options.most).collect();
    let header: String = steps.iter().map(|step| format!("{step:>10}")).collect();
    println!("{:<28}{header}    last to first", "µs per addition");
    for (name, setup) in KINDS.into_iter().filter(|(name, _)| name.contains(&options.only)) {
        let costs = costs(&steps, setup());
        let ratio = costs.last().zip(costs.first()).map_or(0.0, |(last, first)| last / first);
        let costs: String = costs.iter().map(|cost| format!("{cost:>10.1}")).collect();
        println!("{name:<28}{costs}{ratio:>10.1} times");
    }
    Ok(())
}

/// Returns the cost of one addition at each step, in microseconds.
fn costs(steps: &[u32], mut add_one: AddOne) -> Vec<f64> {
    let mut numbers = 0..u32::MAX;
    let cost = |step: &u32| {
        let missing = step.saturating_sub(numbers.start) as usize;
        numbers.by_ref().take(missing).for_each(|number| _ = add_one(number));
        let sample = |_| numbers.by_ref().take(SAMPLE as usize).map(&mut add_one).sum::<Duration>() / SAMPLE;
        let mut samples: Vec<Duration> = (0..SAMPLES).map(sample).collect();
        samples.sort_unstable();
        samples[SAMPLES / 2].as_secs_f64() * 1e6
    };
    steps.iter().map(cost).collect()
}

fn timed(work: impl FnOnce()) -> Duration {
    let started = Instant::now();
    work();
    started.elapsed()
}

#[cfg(test)]
mod tests {
    use allocation_counter::measure;

    use super::*;

    /// Allocation counts do not depend on the machine, and reveal additions that copy or list all existing
    /// items.
    #[test]
    fn allocations_per_addition_stay_constant() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let _inside = runtime.enter();
        for (name, setup) in KINDS {
            let mut add_one = setup();
            let [_, early, _, late] = [0..50, 50..150, 150..1_500, 1_500..1_600].map(|numbers| {
                let count = u64::from(numbers.end - numbers.start);
                measure(|| numbers.for_each(|number| _ = add_one(number))).count_total / count
            });
            assert!(
                late <= early + early / 4 + 2,
                "{name}: {early} allocations at first, {late} with 1,500 items"
            );
        }
    }
}
