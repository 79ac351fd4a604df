//! The scenarios, each in its own module.

mod attack;
mod churn;
mod cost;
mod crash;
mod dht;
mod drift;
mod fanout;
mod join;
mod leave;
mod lookup;
mod loss;
mod mesh;
mod one_way;
mod outcome;
mod partition;
mod pause;
mod relays;
mod restart;
mod sessions;
mod sites;
mod state;
mod tags;

pub use outcome::{Outcome, Row};

use std::time::Duration;

/// Parameters of a scenario run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Setting {
    /// Number of nodes, at least 4.
    pub nodes: u32,
    /// Seed of all random choices.
    pub seed: u64,
    /// Duration of the main phase, or `None` for the scenario's default.
    pub span: Option<Duration>,
    /// See [`Options::through_codec`](crate::Options::through_codec).
    pub through_codec: bool,
}

/// A named scenario.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// Name used on the command line.
    pub name: &'static str,
    /// One-line description.
    pub about: &'static str,
    act: fn(Setting) -> Outcome,
}

impl Scenario {
    /// Runs the scenario. The outcome depends only on `setting`.
    pub fn run(&self, setting: Setting) -> Outcome {
        let setting = Setting { nodes: setting.nodes.max(4), ..setting };
        Outcome { scenario: self.name, ..(self.act)(setting) }
    }
}

const fn scenario(name: &'static str, about: &'static str, act: fn(Setting) -> Outcome) -> Scenario {
    Scenario { name, about, act }
}

/// All scenarios.
pub const ALL: [Scenario; 34] = [
    scenario("join", "all nodes join through three seeds", join::run),
    scenario("crash", "5 % of the nodes crash, and all others detect it", crash::run),
    scenario("crash-loss", "like `crash`, with 5 % message loss", crash::with_loss),
    scenario("kill-100", "1 % of the nodes crash, with 5 % loss; meant for 10,000 nodes", crash::hundredth),
    scenario("loss", "5 % message loss causes no false deaths", loss::run),
    scenario("partition", "the mesh is split in half for a minute, then merges", partition::run),
    scenario("hour-partition", "the mesh is split in half for an hour, then merges", partition::hour),
    scenario(
        "two-hour-partition",
        "the mesh is split in half for longer than dead members are retained, then merges",
        partition::two_hours,
    ),
    scenario(
        "one-way",
        "one-way partitions for a minute cause no false deaths among the other nodes",
        one_way::run,
    ),
    scenario(
        "pause",
        "some nodes are repeatedly starved of CPU; compared with SWIM without Lifeguard",
        pause::run,
    ),
    scenario("drift", "clock drift of up to 5 % causes no false deaths", drift::run),
    scenario("churn", "each minute 5 % of the nodes crash, 5 % leave and 10 % join", churn::run),
    scenario("tags", "some nodes change their tags repeatedly, and all converge on the latest", tags::run),
    scenario("restart", "nodes crash and restart with the same id, some with slow clocks", restart::run),
    scenario("leave", "10 % of the nodes leave without being suspected", leave::run),
    scenario("attack", "2 % of the nodes are malicious; no healthy node is declared dead", attack::run),
    scenario(
        "slander",
        "one node accuses all others under several identities; no healthy node is declared dead",
        attack::slander,
    ),
    scenario(
        "swim-cost",
        "membership traffic per node at growing mesh sizes, with and without loss",
        cost::run,
    ),
    scenario(
        "relays",
        "private nodes on three relays, of which one is killed; meant for 1,000 nodes",
        relays::failover,
    ),
    scenario("relay-outage", "the only relay of a mesh of private nodes is down for minutes", relays::outage),
    scenario(
        "sites",
        "idle traffic of private sites, and their failures with 5 % loss; meant for 1,000 nodes",
        sites::run,
    ),
    scenario("lookup", "DHT nodes join through one seed, then announce and look up records", lookup::run),
    scenario("dht-massacre", "30 % of the DHT nodes crash at once, and lookups recover", dht::massacre::run),
    scenario("dht-churn", "each minute 5 % of the DHT nodes are replaced", dht::churn::run),
    scenario(
        "dht-slow",
        "10 % of the DHT nodes are slow and 10 % dead; compared with plain Kademlia",
        dht::slow::run,
    ),
    scenario("dht-liars", "20 % of the DHT nodes are malicious", dht::liars::run),
    scenario("dht-cost", "lookup cost at growing mesh sizes", dht::cost::run),
    scenario(
        "fanout",
        "one publisher broadcasts over a tree with 5 % loss; meant for 1,000 nodes",
        fanout::steady,
    ),
    scenario("fanout-bare", "like `fanout`, without retransmission on the links", fanout::bare),
    scenario("fanout-random", "like `fanout`, with a random publisher for each message", fanout::random),
    scenario("fanout-dying", "like `fanout`, while 10 % of the subscribers crash", fanout::dying),
    scenario(
        "state",
        "shared state during an hours-long partition, while half of the nodes crash and restart",
        state::run,
    ),
    scenario(
        "state-idle",
        "idle traffic with 2,000 unchanged objects per node; meant for 50 nodes",
        state::idle,
    ),
    scenario(
        "sessions",
        "an MQTT client moves between gateways that are killed and partitioned",
        sessions::run,
    ),
];

/// Looks up a scenario by name.
pub fn named(name: &str) -> Option<Scenario> {
    ALL.into_iter().find(|scenario| scenario.name == name)
}

#[cfg(test)]
#[path = "scenario_test.rs"]
mod tests;
