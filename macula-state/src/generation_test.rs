//! Simulates two years of a small mesh with restarts and partitions of up to four weeks.

use std::collections::BTreeSet;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::actor::Actor;
use crate::content::{Content, Kind};
use crate::edit::{Edit, View, view};
use crate::object::Object;

const KINDS: [Kind; 3] = [Kind::Counter, Kind::Set, Kind::Map];
const DAY: u64 = 86_400_000;

struct Node {
    run: Actor,
    runs: u64,
    objects: [Object; 3],
    back_on: u64,
    /// Clock skew, in days.
    ahead: u64,
}

struct Replicas {
    nodes: Vec<Node>,
    day: u64,
    random: StdRng,
    counted: i64,
    elements: BTreeSet<Bytes>,
    names: BTreeSet<Actor>,
}

impl Replicas {
    fn new(seed: u64) -> Self {
        let node = |number: u64| Node {
            run: Actor { node: number + 1, run: 1 << 16 },
            runs: 1,
            objects: KINDS.map(Object::new),
            back_on: 0,
            ahead: if number == 0 { 400 } else { 0 },
        };
        let random = StdRng::seed_from_u64(seed);
        let elements = BTreeSet::new();
        let names = BTreeSet::new();
        Self { nodes: (0..5).map(node).collect(), day: 20_000, random, counted: 0, elements, names }
    }

    fn edit(&mut self, node: usize, object: usize, edit: Edit) {
        let node = &mut self.nodes[node];
        let now = UnixMillis((self.day + node.ahead) * DAY);
        self.names.insert(node.run.within(Generation::at(now)));
        node.objects[object].edit(KINDS[object], now, node.run, edit).unwrap();
    }

    /// Makes one day's updates on a node, whether or not it is partitioned.
    fn live(&mut self, node: usize) {
        let by = self.random.random_range(-3..10);
        self.counted += by;
        self.edit(node, 0, Edit::Count(by));
        self.edit(node, 2, Edit::Field("visits".into(), Kind::Counter, Box::new(Edit::Count(by))));
        let element = Bytes::from(self.random.random::<u32>().to_string());
        self.elements.insert(element.clone());
        self.edit(node, 1, Edit::Insert(vec![element]));
        let View::Set(seen) = view(self.nodes[node].objects[1].content(), Kind::Set, &[], UnixMillis(0))
        else {
            panic!("expected a set")
        };
        let removed: Vec<_> = seen.into_iter().sample(&mut self.random, 2);
        self.elements.retain(|element| !removed.contains(element));
        self.edit(node, 1, Edit::Remove(removed));
        if self.nodes[node].runs < 12 && self.random.random_bool(0.05) {
            let node = &mut self.nodes[node];
            node.runs += 1;
            node.run.run = node.runs << 16;
        }
    }

    /// Exchanges the full state between all nodes that are not partitioned.
    fn update_placement(&mut self) {
        let there: Vec<_> =
            (0..self.nodes.len()).filter(|node| self.nodes[*node].back_on <= self.day).collect();
        for (object, kind) in KINDS.into_iter().enumerate() {
            for pair in there.windows(2).chain(there.windows(2).rev()) {
                for (from, to) in [(pair[0], pair[1]), (pair[1], pair[0])] {
                    let delta = self.nodes[from].objects[object].whole();
                    self.nodes[to].objects[object].join(kind, &delta).unwrap();
                }
            }
        }
        if there.len() > 2 && self.random.random_bool(0.4) {
            let away = *there.iter().choose(&mut self.random).unwrap();
            self.nodes[away].back_on = self.day + self.random.random_range(3..28);
        }
    }
}

#[test]
fn pruning_old_actors_preserves_values() {
    for seed in 0..2 {
        let mut replicas = Replicas::new(seed);
        for _ in 0..180 {
            replicas.day += 4;
            (0..5).for_each(|node| replicas.live(node));
            replicas.update_placement();
        }
        replicas.nodes.iter_mut().for_each(|node| node.back_on = 0);
        replicas.update_placement();
        replicas.update_placement();
        assert!(replicas.names.len() > 120, "only {} actors were used", replicas.names.len());
        for node in &replicas.nodes {
            assert_eq!(
                node.objects.each_ref().map(Object::digest),
                replicas.nodes[0].objects.each_ref().map(Object::digest)
            );
            let [counter, set, map] = node.objects.each_ref().map(Object::content);
            let now = UnixMillis(replicas.day * DAY);
            assert_eq!(
                view(counter, Kind::Counter, &[], now),
                View::Counter(replicas.counted),
                "seed {seed}"
            );
            let visits = [("visits".to_owned(), Kind::Counter)];
            assert_eq!(view(map, Kind::Map, &visits, now), View::Counter(replicas.counted), "seed {seed}");
            assert_eq!(view(set, Kind::Set, &[], now), View::Set(replicas.elements.clone()), "seed {seed}");
            let (Content::Counter(counter), Content::Rows(map), Content::Rows(set)) = (counter, map, set)
            else {
                panic!("unexpected content types")
            };
            let left = [counter.actors() / 2, map.context().actors(), set.context().actors()];
            assert!(left.iter().all(|left| *left < 70), "{left:?} actors remain, seed {seed}");
        }
    }
}

#[test]
fn long_partition_converges_on_the_larger_sum() {
    let mut sides = [Object::new(Kind::Counter), Object::new(Kind::Counter)];
    for day in (20_000..20_180).step_by(10) {
        for (number, side) in sides.iter_mut().enumerate() {
            for node in 1..4 {
                let run = Actor { node: number as u64 * 10 + node, run: 1 << 16 };
                side.edit(Kind::Counter, UnixMillis(day * DAY), run, Edit::Count(1 + number as i64)).unwrap();
            }
        }
    }
    let wholes = sides.each_ref().map(Object::whole);
    sides[0].join(Kind::Counter, &wholes[1]).unwrap();
    sides[1].join(Kind::Counter, &wholes[0]).unwrap();
    assert_eq!(sides[0].whole(), sides[1].whole());
    let View::Counter(value) = view(sides[0].content(), Kind::Counter, &[], UnixMillis(0)) else {
        panic!("expected a counter")
    };
    assert!((108..162).contains(&value), "{value}");
}

#[test]
fn one_wrong_clock_does_not_advance_stability() {
    let of = |node: u64, generation: u16| Actor { node, run: node << 16 }.within(Generation(generation));
    let settled = |actors: &[Actor]| Generation::settled(actors.iter().copied());
    assert_eq!(settled(&[of(1, 90), of(1, 91), of(2, 50), of(3, 50), of(4, 49)]), Generation(48));
    assert_eq!(settled(&[of(1, 90), of(2, 50)]), Generation(0));
    let runs: Vec<_> = (1..65).map(|run| Actor { node: 1, run: run << 16 }.within(Generation(60))).collect();
    assert_eq!((settled(&runs), settled(&runs[1..])), (Generation(58), Generation(0)));
}
