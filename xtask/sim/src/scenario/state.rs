//! Concurrent edits to shared state during an hours-long partition, while half of the nodes crash and
//! restart.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use macula_platform::{Edit, Kind, ObjectId, View};
use rand::RngExt as _;

use super::outcome::{row, seconds};
use super::{Outcome, Setting};
use crate::replicas::Replicas;
use crate::{NodeIndex, Violation};

/// Default duration of the partition.
const SPAN: Duration = Duration::from_secs(3 * 3_600);

/// Time for the replicas to converge after healing.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Duration of the idle traffic measurement.
const IDLE: Duration = Duration::from_secs(3_600);

/// Limit on an idle node's traffic, in bytes per second.
const IDLE_BYTES_MAX: u64 = 100;

const SECOND: Duration = Duration::from_secs(1);

/// Number of sets, and also of counters.
const OBJECTS: u32 = 20;

/// The expected state, built from the acknowledged edits.
#[derive(Default)]
struct History {
    changes: u64,
    counted: Vec<i64>,
    added: Vec<BTreeSet<Bytes>>,
}

fn object(kind: Kind, number: usize) -> ObjectId {
    let name = format!("object.{number}").parse().expect("valid name");
    ObjectId { kind, name }
}

impl History {
    fn new() -> Self {
        let objects = OBJECTS as usize;
        Self { changes: 0, counted: vec![0; objects], added: vec![BTreeSet::new(); objects] }
    }

    /// Makes a random edit on a random node.
    fn change(&mut self, replicas: &mut Replicas) {
        let node = one_of(replicas);
        let number = replicas.rng().random_range(0..OBJECTS) as usize;
        let by = replicas.rng().random_range(-3..10);
        let element = replicas.rng().random::<u64>();
        if replicas.rng().random_bool(0.5) {
            if replicas.edit(node, &object(Kind::Counter, number), Edit::Count(by)) {
                (self.counted[number], self.changes) = (self.counted[number] + by, self.changes + 1);
            }
            return;
        }
        let set = object(Kind::Set, number);
        let element = Bytes::from(format!("{element:x}"));
        if replicas.edit(node, &set, Edit::Insert(vec![element.clone()])) {
            self.added[number].insert(element);
            self.changes += 1;
        }
        // Cap the set's size. Only remove an element on a node that has seen it, or the removal would have no
        // effect.
        let old = self.added[number].first().cloned().filter(|_| self.added[number].len() > 50);
        if let Some(old) = old
            && has(replicas, node, &set, &old)
            && replicas.edit(node, &set, Edit::Remove(vec![old.clone()]))
        {
            self.added[number].remove(&old);
        }
    }

    /// Describes the first object that is missing or differs from the expected state on some replica.
    fn wrong(&self, replicas: &Replicas) -> Option<String> {
        let wrong = |object: ObjectId, right: View| {
            let views = replicas.views(&object);
            let wrong = views.iter().filter(|view| **view != right).count();
            (wrong > 0 || views.is_empty())
                .then(|| format!("{object} is wrong on {wrong} of {} replicas", views.len()))
        };
        let counters = self.counted.iter().enumerate().filter(|(_, value)| **value != 0);
        let counters = counters.map(|(at, value)| (object(Kind::Counter, at), View::Counter(*value)));
        let sets = self.added.iter().enumerate().filter(|(_, elements)| !elements.is_empty());
        let sets = sets.map(|(at, elements)| (object(Kind::Set, at), View::Set(elements.clone())));
        counters.chain(sets).find_map(|(object, right)| wrong(object, right))
    }
}

fn one_of(replicas: &mut Replicas) -> NodeIndex {
    let nodes = replicas.all().count() as u32;
    NodeIndex(replicas.rng().random_range(0..nodes))
}

fn has(replicas: &Replicas, node: NodeIndex, set: &ObjectId, element: &Bytes) -> bool {
    matches!(replicas.view(node, set), Some(View::Set(elements)) if elements.contains(element))
}

pub(super) fn run(setting: Setting) -> Outcome {
    let mut replicas = Replicas::new(setting.nodes, setting.seed);
    let mut history = History::new();
    replicas.run_for(Duration::from_secs(30));
    let span = setting.span.unwrap_or(SPAN);
    replicas.split(NodeIndex(setting.nodes / 2));
    for second in 0..span.as_secs() {
        churn(&mut replicas, second);
        history.change(&mut replicas);
        let reader = one_of(&mut replicas);
        let is_open = replicas.rng().random_bool(0.5);
        let number = replicas.rng().random_range(0..OBJECTS) as usize;
        replicas.use_object(reader, &object(Kind::Set, number), is_open);
        replicas.run_for(SECOND);
    }
    let apart = replicas.bytes();
    let healed = replicas.now();
    replicas.heal();
    replicas.all().for_each(|node| replicas.start(node));
    while history.wrong(&replicas).is_some() && replicas.now().since(healed) < TIMEOUT {
        replicas.run_for(SECOND);
    }
    let agreed = replicas.now().since(healed);
    let merging = replicas.bytes() - apart;
    let rest = IDLE.min(span);
    replicas.run_for(rest);
    let before = replicas.bytes();
    replicas.run_for(rest);
    let idle = (replicas.bytes() - before) / u64::from(setting.nodes) / rest.as_secs().max(1);
    if let Some(what) = history.wrong(&replicas) {
        replicas.violations.push(Violation { at: replicas.now(), rule: "nothing is lost", what });
    }
    if idle > IDLE_BYTES_MAX {
        let what = format!("an idle node sends {idle} bytes per second");
        replicas.violations.push(Violation { at: replicas.now(), rule: "idle", what });
    }
    let each = |bytes: u64| format!("{}", bytes / u64::from(setting.nodes));
    let rows = vec![
        row("changes acknowledged", history.changes.to_string()),
        row("convergence after healing", seconds(agreed)),
        row("bytes per node to converge", each(merging)),
        row("idle bytes per node and second", idle.to_string()),
    ];
    let simulated = replicas.now().since_start();
    let events = replicas.events();
    let trace = replicas.trace_hash();
    Outcome { scenario: "state", setting, simulated, events, rows, trace, violations: replicas.violations }
}

/// Number of objects created per node. Each node also has `OPEN` objects open.
const OBJECTS_PER_NODE: usize = 2_000;
const OPEN: usize = 10;

/// Time for nodes to drop the objects for which they are not a replica.
const HANDOFF_TIME: Duration = Duration::from_secs(1_800);

/// Measures the idle traffic of a mesh with many unchanged objects.
pub(super) fn idle(setting: Setting) -> Outcome {
    let mut replicas = Replicas::new(setting.nodes, setting.seed);
    replicas.run_for(Duration::from_secs(30));
    let nodes = setting.nodes as usize;
    for number in 0..nodes * OBJECTS_PER_NODE {
        let author = NodeIndex((number % nodes) as u32);
        let lamp = object(Kind::Lww, number);
        replicas.edit(author, &lamp, Edit::Write(Bytes::from_static(b"on")));
        replicas.run_for(Duration::from_micros(200));
    }
    for (at, node) in replicas.all().enumerate() {
        (0..OPEN).for_each(|number| replicas.use_object(node, &object(Kind::Lww, at + number * 7), true));
    }
    replicas.run_for(HANDOFF_TIME);
    let span = setting.span.unwrap_or(IDLE);
    let before = replicas.bytes();
    replicas.run_for(span);
    let bytes = (replicas.bytes() - before) as f64 / f64::from(setting.nodes) / span.as_secs_f64();
    if bytes > IDLE_BYTES_MAX as f64 {
        let what = format!("an idle node sends {bytes:.1} bytes per second");
        replicas.violations.push(Violation { at: replicas.now(), rule: "idle", what });
    }
    let rows = vec![
        row("objects", (nodes * OBJECTS_PER_NODE).to_string()),
        row("open objects per node", OPEN.to_string()),
        row("bytes per node and second", format!("{bytes:.1}")),
    ];
    let simulated = replicas.now().since_start();
    let events = replicas.events();
    let trace = replicas.trace_hash();
    Outcome {
        scenario: "state-idle",
        setting,
        simulated,
        events,
        rows,
        trace,
        violations: replicas.violations,
    }
}

/// Crashes each odd-numbered node with 10 % probability per minute, and restarts it after 100 s on average.
fn churn(replicas: &mut Replicas, second: u64) {
    let churning = replicas.all().filter(|node| node.0 % 2 == 1);
    for node in churning.collect::<Vec<_>>() {
        if !replicas.is_up(node) && replicas.rng().random_bool(0.01) {
            replicas.start(node);
        } else if second.is_multiple_of(60) && replicas.rng().random_bool(0.1) {
            replicas.kill(node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_edit_is_detected() {
        let mut replicas = Replicas::new(4, 1);
        let mut history = History::new();
        replicas.run_for(Duration::from_secs(30));
        (0..50).for_each(|_| history.change(&mut replicas));
        replicas.run_for(Duration::from_secs(5));
        assert_eq!(history.wrong(&replicas), None);
        history.counted[0] += 1;
        assert!(history.wrong(&replicas).is_some());
    }

    #[test]
    fn nothing_is_lost_and_the_same_seed_gives_the_same_run() {
        let span = Some(Duration::from_secs(100));
        let outcomes = [1, 1, 2].map(|seed| run(Setting { nodes: 10, seed, span, through_codec: false }));
        outcomes.iter().for_each(|outcome| assert!(outcome.violations.is_empty(), "{outcome}"));
        assert_eq!(outcomes[0], outcomes[1], "the same seed must give the same run");
        assert_ne!(outcomes[0].trace, outcomes[2].trace);
    }
}
