//! Broadcast of one topic over a tree, with packet loss and only some subscribers listed in the directory.

use std::time::Duration;

use macula_pubsub::tree::TreeConfig;
use rand::seq::IndexedRandom as _;

use super::outcome::{row, spread};
use super::{Outcome, Row, Setting};
use crate::NodeIndex;
use crate::forest::{Forest, ForestOptions, Measured};

/// Probability that a control or data message is lost.
const LOSS: f64 = 0.05;

/// Maximum number of subscribers in the directory. At most half are listed, so that small runs have unlisted
/// ones too.
const NAMED_MAX: u32 = 1_000;

/// Time for the subscribers to connect before the first message.
const GATHERING: Duration = Duration::from_secs(30);

/// Interval between messages.
const INTERVAL: Duration = Duration::from_millis(200);

/// Time after the last message for missing ones to be recovered.
const ENDING: Duration = Duration::from_secs(10);

/// Warm-up during which the tree forms. Only hop counts and latencies exclude this period.
const SHAPING: Duration = Duration::from_secs(20);

/// Default duration of publishing after the warm-up.
const SPAN: Duration = Duration::from_secs(60);

/// Hop limit for a single publisher and 1,000 subscribers. Each doubling of the subscribers allows one more
/// hop.
const HOPS_MAX: u32 = 12;

/// Limit on duplicates per delivery with a single publisher.
const REDUNDANT_MAX: f64 = 0.2;

/// Limit on a node's sends relative to its maximum number of links. The extra 25 % covers repair requests.
const UPLINK_FACTOR: f64 = 1.25;

/// Interval between crashes.
const DEATHS_EVERY: Duration = Duration::from_secs(2);

/// Runs with a single publisher.
pub(super) fn steady(setting: Setting) -> Outcome {
    let mut forest = converged(setting, true);
    during(&mut forest, setting, |forest| forest.publish(NodeIndex(0)));
    let doublings = (setting.nodes / 1_000).checked_ilog2().unwrap_or(0);
    outcome("fanout", setting, forest, Some(HOPS_MAX + doublings))
}

/// Runs without retransmission, so the tree must repair all loss itself.
pub(super) fn bare(setting: Setting) -> Outcome {
    let mut forest = converged(setting, false);
    during(&mut forest, setting, |forest| forest.publish(NodeIndex(0)));
    outcome("fanout-bare", setting, forest, None)
}

/// Runs with a random publisher for each message.
pub(super) fn random(setting: Setting) -> Outcome {
    let mut forest = converged(setting, true);
    during(&mut forest, setting, |forest| {
        let publisher = one_of(forest);
        forest.publish(publisher);
    });
    outcome("fanout-random", setting, forest, None)
}

/// Runs with a single publisher while 10 % of the subscribers gradually crash.
pub(super) fn dying(setting: Setting) -> Outcome {
    let mut forest = converged(setting, true);
    let deaths = setting.nodes.div_ceil(10);
    let steps = setting.span.unwrap_or(SPAN).as_millis() / DEATHS_EVERY.as_millis();
    let at_once = deaths.div_ceil((steps as u32).max(1));
    let mut left = deaths;
    let mut next = forest.now();
    during(&mut forest, setting, |forest| {
        if left > 0 && forest.now() >= next {
            next = forest.now() + DEATHS_EVERY;
            for _ in 0..at_once.min(left) {
                let victim = one_of(forest);
                if victim != NodeIndex(0) {
                    forest.kill(victim);
                    left -= 1;
                }
            }
        }
        forest.publish(NodeIndex(0));
    });
    outcome("fanout-dying", setting, forest, None)
}

fn converged(setting: Setting, retransmits: bool) -> Forest {
    let options = ForestOptions {
        nodes: setting.nodes,
        named: NAMED_MAX.min(setting.nodes / 2),
        seed: setting.seed,
        loss: LOSS,
        retransmits,
        tree: TreeConfig::default(),
    };
    let mut forest = Forest::new(options);
    forest.run_for(GATHERING);
    forest
}

fn during(forest: &mut Forest, setting: Setting, mut publish: impl FnMut(&mut Forest)) {
    let span = setting.span.unwrap_or(SPAN);
    let shaped = forest.now() + SHAPING.min(span);
    while forest.now() < shaped {
        publish(forest);
        forest.run_for(INTERVAL);
    }
    forest.reset_path_stats();
    let end = forest.now() + span;
    while forest.now() < end {
        publish(forest);
        forest.run_for(INTERVAL);
    }
    forest.run_for(ENDING);
}

fn one_of(forest: &mut Forest) -> NodeIndex {
    let living = forest.living();
    living.choose(forest.rng()).copied().unwrap_or(NodeIndex(0))
}

fn outcome(name: &'static str, setting: Setting, mut forest: Forest, hops_max: Option<u32>) -> Outcome {
    let living = forest.living();
    let lacking: Vec<(NodeIndex, u64)> =
        living.iter().map(|node| (*node, forest.lacks(*node))).filter(|(_, lacks)| *lacks > 0).collect();
    if let Some((node, lacks)) = lacking.first() {
        let what = format!("{} nodes missed messages; {node} missed {lacks}", lacking.len());
        forest.violate("delivery", what);
    }
    let now = forest.now();
    let events = forest.events();
    let trace = forest.trace_hash();
    let (measured, mut violations) = forest.finish();
    let mut broken = |rule, what| violations.push(crate::Violation { at: now, rule, what });
    let redundant = measured.redundant as f64 / measured.delivered.max(1) as f64;
    let hops = measured.hops.iter().copied().max().unwrap_or(0);
    if let Some(hops_max) = hops_max {
        if hops > hops_max {
            broken("hops", format!("a message took {hops} hops"));
        }
        if redundant >= REDUNDANT_MAX {
            broken("redundant", format!("{redundant:.3} redundant copies per delivery"));
        }
    }
    let share = share(&measured);
    let allowed = TreeConfig::default().links_max as f64 * UPLINK_FACTOR;
    if share > allowed {
        broken("uplink", format!("a node sent {share:.2} copies of each message"));
    }
    let rows = rows(measured, living.len(), now.since_start());
    Outcome { scenario: name, setting, simulated: now.since_start(), events, rows, trace, violations }
}

/// Returns the number of copies per message sent by the busiest node.
fn share(measured: &Measured) -> f64 {
    let most = measured.uplinks.iter().copied().max().unwrap_or(0);
    most as f64 / measured.published.max(1) as f64
}

fn rows(measured: Measured, living: usize, span: Duration) -> Vec<Row> {
    let published = measured.published.max(1) as f64;
    let each = |count: u64| count as f64 / measured.delivered.max(1) as f64;
    let share = share(&measured);
    let per_second = measured.control_messages as f64 / living.max(1) as f64 / span.as_secs_f64().max(1.0);
    vec![
        row("messages published", measured.published.to_string()),
        row("deliveries", format!("{} of {}", measured.delivered, measured.expected)),
        row("hops", hops(&measured.hops)),
        row("latency", spread(measured.latencies)),
        row("redundant copies per delivery", format!("{:.3}", each(measured.redundant))),
        row("repair requests per delivery", format!("{:.3}", each(measured.wanted))),
        row("grafts", format!("{:.2} a message", measured.grafts as f64 / published)),
        row("copies sent, busiest node", format!("{share:.2} of each message")),
        row("control messages per node, second", format!("{per_second:.1}")),
        row("maximum links per node", measured.links_max.to_string()),
    ]
}

fn hops(hops: &[u32]) -> String {
    let mut hops = hops.to_vec();
    hops.sort_unstable();
    let Some(max) = hops.last() else { return "none".into() };
    let mean = hops.iter().map(|hops| f64::from(*hops)).sum::<f64>() / hops.len() as f64;
    let p99 = hops[(hops.len() * 99).div_ceil(100) - 1];
    format!("mean {mean:.2}, p99 {p99}, max {max}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a small scenario and asserts that it has no violations.
    fn reaches_all(scenario: fn(Setting) -> Outcome) -> Outcome {
        let span = Some(Duration::from_secs(2));
        let outcome = scenario(Setting { nodes: 40, seed: 1, span, through_codec: false });
        assert!(outcome.violations.is_empty(), "{outcome}");
        outcome
    }

    #[test]
    fn single_publisher_run_is_complete_and_deterministic() {
        assert_eq!(reaches_all(steady).trace, reaches_all(steady).trace);
    }

    #[test]
    fn tree_repairs_loss_without_retransmission() {
        reaches_all(bare);
    }

    #[test]
    fn any_subscriber_reaches_all_others() {
        reaches_all(random);
    }

    #[test]
    fn survivors_receive_all_messages() {
        reaches_all(dying);
    }
}
