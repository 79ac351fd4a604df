//! Lookup cost at growing mesh sizes, which must grow logarithmically.

use super::{Setting, announce, converged, find, key, lookups, options, trace};
use crate::Simulation;
use crate::scenario::mesh::{draw, each_size};
use crate::scenario::outcome::row;
use crate::scenario::{Outcome, Row};

/// Mesh sizes to measure, limited by the requested number of nodes.
const SIZES: [u32; 7] = [100, 300, 1_000, 3_000, 10_000, 30_000, 100_000];

/// Maximum number of node lookups per size.
const TRACES_MAX: usize = 300;

/// Allowed increase in referrals per tenfold size. Each referral halves the distance several times.
const REFERRALS_PER_TENFOLD: f64 = 1.0;

/// Allowed increase in requests per tenfold size. Querying the closest nodes takes 20 requests at any size.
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
                "from {} to {} nodes, referrals grew by {:.2} and requests by {:.1}",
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
    let mut simulation = converged(setting, options(setting));
    let (records, _) = announce(&mut simulation, |_| true);
    let lookups = lookups(&mut simulation, &records, |_| true);
    let finds = find(&mut simulation, lookups, 1, |_| {});
    let count = TRACES_MAX.min(setting.nodes as usize);
    let finders = draw(&mut simulation, count);
    let traces = trace(&mut simulation, &finders, (0..count).map(|number| key(1_000 + number)));
    let referrals = traces.referrals().0;
    let requests = traces.requests_each();
    (Point { nodes: setting.nodes, referrals, requests, to_find: finds.requests_each() }, simulation)
}
