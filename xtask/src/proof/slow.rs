//! Latency scenario: operations with a short deadline time out punctually, and those with a long one succeed.

use std::time::{Duration, Instant};

use macula_testkit::network::Conditions;

use super::application::{self, call, publish};
use super::rig::Rig;
use crate::figure::{Figure, seconds};
use crate::mesh::Mesh;

/// The delay in each direction.
const DELAY: Duration = Duration::from_millis(300);

/// A deadline shorter than the round trip, and one with ample margin.
const SHORT: Duration = Duration::from_millis(200);
const LONG: Duration = Duration::from_secs(5);

/// Tolerance for reporting a timeout. A node that waited for the reply instead would be 400 ms late.
const LATENESS_MAX: Duration = Duration::from_millis(200);

const SUBSCRIBERS: usize = 2;
const ROUNDS: usize = 10;

/// For each attempt, whether it had the expected outcome and how long it took.
#[derive(Default)]
struct Attempts(Vec<(bool, Duration)>);

pub(super) fn run(rig: &Rig) -> Result<Vec<Figure>, String> {
    let (mesh, network) = Mesh::behind_relay(rig, 1 + SUBSCRIBERS, &[])?;
    application::attach(&mesh)?;
    network.set(Conditions { delay: DELAY, ..Conditions::default() });
    let node = mesh.nodes[0].admin();
    let mut short = Attempts::default();
    let mut long = Attempts::default();
    let mut splits = 0;
    for _ in 0..ROUNDS {
        short.time(|| call(&node, 1, SHORT).is_err_and(|error| error.starts_with("timeout")));
        short.time(|| publish(&node, 1, SHORT) == Ok(0));
        long.time(|| call(&node, 2, LONG).is_ok());
        long.time(|| publish(&node, 2, LONG) == Ok(SUBSCRIBERS));
        splits += usize::from(!mesh.is_converged());
    }
    let fastest = long.times().min().unwrap_or_default();
    let lateness = short.times().map(|took| took.abs_diff(SHORT)).max().unwrap_or_default();
    Ok(vec![
        Figure::new(
            "fault: fastest round trip",
            seconds(fastest),
            format!("at least {:?}", DELAY * 2),
            fastest >= DELAY * 2,
        ),
        short.figure(format!("calls and messages that time out, given {SHORT:?}")),
        Figure::within("largest distance of a timeout from its deadline", lateness, LATENESS_MAX),
        long.figure(format!("calls and messages that succeed, given {LONG:?}")),
        Figure::none("checks at which a live node counted as dead", splits, ROUNDS),
    ])
}

impl Attempts {
    fn time(&mut self, attempt: impl FnOnce() -> bool) {
        let started = Instant::now();
        let is_right = attempt();
        self.0.push((is_right, started.elapsed()));
    }

    fn times(&self) -> impl Iterator<Item = Duration> {
        self.0.iter().map(|(_, took)| *took)
    }

    fn figure(&self, what: String) -> Figure {
        Figure::all(what, self.0.iter().filter(|(is_right, _)| *is_right).count(), self.0.len())
    }
}
