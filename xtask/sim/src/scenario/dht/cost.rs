//! Cost: what a look-up costs in meshes of growing size; it grows as the logarithm of the size does.

use super::{Setting, announce, find, gathered, key, options, questions, trace};
use crate::Simulation;
use crate::scenario::mesh::{draw, each_size};
use crate::scenario::outcome::row;
use crate::scenario::{Outcome, Row};

/// The sizes measured: those up to the number of nodes asked for.
const SIZES: [u32; 7] = [100, 300, 1_000, 3_000, 10_000, 30_000, 100_000];

/// Look-ups of the closest nodes at each size, at most.
const TRACES_MAX: usize = 300;

/// Most additional referrals of a lookup in a mesh ten times as large; each halves the distance several times.
const REFERRALS_PER_TENFOLD: f64 = 1.0;

/// Most additional requests; whatever the size, 20 of them ask all of the closest nodes.
const REQUESTS_PER_TENFOLD: f64 = 8.0;

struct Point {
    nodes: u32,
    referrals: f64,
    requests: f64,
    to_find: f64,
}

pub(in crate::scenario) fn run(setting: Setting) -> Outcome {
    let (points, mut simulation) = each_size(&SIZES, setting, measure);
    for pair in points.windows(2) {
        let tenfolds = (f64::from(pair[1].nodes) / f64::from(pair[0].nodes)).log10();
        let more = (pair[1].referrals - pair[0].referrals, pair[1].requests - pair[0].requests);
        if more.0 > REFERRALS_PER_TENFOLD * tenfolds || more.1 > REQUESTS_PER_TENFOLD * tenfolds {
            let sizes = (pair[0].nodes, pair[1].nodes);
            let what = format!(
                "from {} to {} nodes: {:.2} referrals more, {:.1} requests",
                sizes.0, sizes.1, more.0, more.1
            );
            simulation.violate("cost", what);
        }
    }
    Outcome::of(setting, simulation, points.iter().map(Point::row).collect())
}

impl Point {
    fn row(&self) -> Row {
        let Self { nodes, referrals, requests, to_find } = self;
        let label = format!("at {nodes}: referrals, requests");
        row(label, format!("{referrals:.2}, {requests:.1}; {to_find:.1} to find a record"))
    }
}

fn measure(setting: Setting) -> (Point, Simulation) {
    let mut simulation = gathered(setting, options(setting));
    let (records, _) = announce(&mut simulation, |_| true);
    let questions = questions(&mut simulation, &records, |_| true);
    let finds = find(&mut simulation, questions, 1, |_| {});
    let count = TRACES_MAX.min(setting.nodes as usize);
    let finders = draw(&mut simulation, count);
    let traces = trace(&mut simulation, &finders, (0..count).map(|number| key(1_000 + number)));
    let referrals = traces.referrals().0;
    let requests = traces.requests_each();
    (Point { nodes: setting.nodes, referrals, requests, to_find: finds.requests_each() }, simulation)
}
