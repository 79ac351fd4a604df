//! Steady-state membership traffic per node and protocol period, at growing mesh sizes, with and without
//! loss. It should stay constant, because member lists are compared by digest.

use std::time::Duration;

use super::mesh::{converged, each_size, lossy};
use super::outcome::row;
use super::{Outcome, Row, Setting};
use crate::{Options, Simulation};

/// Mesh sizes to measure, limited by the requested number of nodes.
const SIZES: [u32; 5] = [100, 300, 1_000, 3_000, 10_000];

/// Maximum ratio of a node's idle traffic to that in the smallest mesh.
const GROWTH_MAX: f64 = 1.5;

/// Time for the join updates to stop spreading and for new nodes to reach their normal sync interval.
const QUIET_AFTER: Duration = Duration::from_secs(120);

/// Measurement period, which covers several list exchanges per node.
const SPAN: Duration = Duration::from_secs(300);

/// Traffic per node and protocol period.
struct Cost {
    bytes: f64,
    datagrams: f64,
}

struct Point {
    nodes: u32,
    quiet: Cost,
    lossy: Cost,
}

pub(super) fn run(setting: Setting) -> Outcome {
    let (points, mut simulation) = each_size(&SIZES, setting, |setting| {
        let (lossy, _) = cost(setting, lossy());
        let (quiet, simulation) = cost(setting, Options::default());
        (Point { nodes: setting.nodes, quiet, lossy }, simulation)
    });
    let least = points.first().map_or(f64::MAX, |point| point.quiet.bytes);
    for Point { nodes, quiet: Cost { bytes, .. }, .. } in &points {
        if *bytes > GROWTH_MAX * least {
            let what = format!(
                "{bytes:.0} bytes per node and period at {nodes} nodes, but {least:.0} in the smallest mesh"
            );
            simulation.violate("cost", what);
        }
    }
    Outcome::of(setting, simulation, points.iter().map(Point::row).collect())
}

impl Point {
    fn row(&self) -> Row {
        let cost = |cost: &Cost| format!("{:.0}, {:.2}", cost.bytes, cost.datagrams);
        let label = format!("at {}: bytes, datagrams", self.nodes);
        row(label, format!("{}; with 5 % loss {}", cost(&self.quiet), cost(&self.lossy)))
    }
}

fn cost(setting: Setting, options: Options) -> (Cost, Simulation) {
    let mut simulation = converged(setting, options);
    simulation.run_for(QUIET_AFTER);
    let before = simulation.figures();
    simulation.run_for(setting.span.unwrap_or(SPAN));
    let part = simulation.figures() - before;
    let periods = part.time.as_secs_f64() / simulation.options().swim.protocol_period.as_secs_f64();
    let each = |count: u64| count as f64 / (f64::from(setting.nodes) * periods);
    let cost =
        Cost { bytes: each(part.datagram_bytes + part.exchange_bytes), datagrams: each(part.datagrams) };
    (cost, simulation)
}
