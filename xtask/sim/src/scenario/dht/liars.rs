//! Lookups over disjoint paths while 20 % of the DHT nodes collude maliciously.

use macula_dht::KademliaConfig;

use super::{Finds, announce, converged, find, lookups, options};
use crate::scenario::outcome::row;
use crate::scenario::{Outcome, Row, Setting};
use crate::{DirectoryFaults, NodeIndex, Options, Simulation};

/// Fraction of malicious nodes.
const SHARE: f64 = 0.2;

/// Number of disjoint lookup paths.
pub(super) const PATHS: usize = 4;

/// Minimum fraction of successful lookups.
const SUCCESS_MIN: f64 = 0.99;

/// The attack variants and their labels.
const KINDS: [(Kind, &str); 4] = [
    (Kind { join_order: JoinOrder::Evenly, discreet: false }, "attackers interleaved"),
    (Kind { join_order: JoinOrder::Evenly, discreet: true }, "  with referrals to attackers only"),
    (Kind { join_order: JoinOrder::First, discreet: false }, "attackers join first"),
    (Kind { join_order: JoinOrder::First, discreet: true }, "  with referrals to attackers only"),
];

/// An attack variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Kind {
    /// Position of the attackers in the join order.
    pub(super) join_order: JoinOrder,
    /// See [`DirectoryFaults::discreet`].
    pub(super) discreet: bool,
}

/// Position of the attackers in the join order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JoinOrder {
    /// Interleaved with the honest nodes.
    Evenly,
    /// Right after the seed, so that they fill its routing table.
    First,
}

pub(super) struct Measured {
    pub(super) simulation: Simulation,
    /// Lookups over a single path.
    pub(super) one: Finds,
    /// Lookups over disjoint paths.
    pub(super) disjoint: Finds,
    /// Smallest number of nodes that claimed to store a record.
    holders: usize,
}

pub(in crate::scenario) fn run(setting: Setting) -> Outcome {
    let mut rows = vec![row("liars", format!("{:.0} %", 100.0 * SHARE))];
    let mut last = None;
    let mut broken = Vec::new();
    for (kind, label) in KINDS {
        let measured = among_liars(setting, SHARE, kind);
        if measured.disjoint.share() < SUCCESS_MIN {
            broken.push(format!("{label}: {}", measured.disjoint.summary()));
        }
        rows.push(measured.row(label));
        last = Some(measured.simulation);
    }
    let mut simulation = last.expect("`KINDS` is not empty");
    broken.into_iter().for_each(|what| simulation.violate("finding", what));
    Outcome::of(setting, simulation, rows)
}

impl Measured {
    fn row(&self, label: &'static str) -> Row {
        let part =
            |finds: &Finds| format!("{:.2} % ({:.1} requests)", 100.0 * finds.share(), finds.requests_each());
        let one = part(&self.one);
        let disjoint = part(&self.disjoint);
        row(label, format!("{one}; over {PATHS} paths {disjoint}; holders at least {}", self.holders))
    }
}

/// Measures single-path and disjoint-path lookups when the fraction `share` of the nodes is malicious.
pub(super) fn among_liars(setting: Setting, share: f64, kind: Kind) -> Measured {
    // Attackers have random ids like all other nodes. The seed is always honest.
    let count = move |number: u32| (f64::from(number) * share) as u32;
    let is_liar = move |NodeIndex(number): NodeIndex| match kind.join_order {
        JoinOrder::Evenly => number > 0 && count(number) != count(number - 1),
        JoinOrder::First => (1..=count(setting.nodes)).contains(&number),
    };
    let liars = NodeIndex::each(0..setting.nodes).filter(|node| is_liar(*node)).collect();
    let directory_faults = DirectoryFaults { liars, discreet: kind.discreet, ..DirectoryFaults::default() };
    let options = options(setting);
    let kademlia = KademliaConfig { paths: PATHS, ..options.kademlia.clone() };
    let mut simulation = converged(setting, Options { directory_faults, kademlia, ..options });
    let honest = |node: NodeIndex| !is_liar(node);
    let (records, holders) = announce(&mut simulation, honest);
    let [one, disjoint] = [1, PATHS].map(|paths| {
        let lookups = lookups(&mut simulation, &records, honest);
        find(&mut simulation, lookups, paths, |_| {})
    });
    Measured { simulation, one, disjoint, holders }
}
