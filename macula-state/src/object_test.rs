//! Tests of convergence with delayed, duplicated, reordered and lost deltas, and of decoding corrupt input.

use std::collections::{BTreeMap, BTreeSet};

use allocation_counter::measure;
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::actor::Dot;
use crate::buckets::Buckets;
use crate::edit::{View, view};
use crate::row::Leaf;
use crate::rows::Rows;
use crate::rows_delta::{Range, RowChange};

const NOW: UnixMillis = UnixMillis(1_800_000_000_000);

fn actor(node: usize) -> Actor {
    Actor { node: node as u64 + 1, run: 7 << 16 }
}

struct Replicas {
    kind: Kind,
    random: StdRng,
    objects: Vec<Object>,
    in_flight: Vec<(usize, Delta)>,
    counted: i64,
    elements: BTreeSet<Bytes>,
}

impl Replicas {
    fn new(kind: Kind, seed: u64) -> Self {
        let random = StdRng::seed_from_u64(seed);
        let objects = vec![Object::new(kind); 4];
        Self { kind, random, objects, in_flight: Vec::new(), counted: 0, elements: BTreeSet::new() }
    }

    fn view(&self, at: usize) -> View {
        view(self.objects[at].content(), self.kind, &[], NOW)
    }

    /// Generates a random edit for a value of `kind` whose current content is `view`.
    fn random_edit(&mut self, kind: Kind, view: Option<&View>) -> Edit {
        let number: u32 = self.random.random();
        match (kind, view) {
            (Kind::Counter, _) => {
                let by = self.random.random_range(-5..9);
                self.counted += by;
                Edit::Count(by)
            }
            (Kind::Set, Some(View::Set(all))) if all.len() > 5 => {
                let removed: Vec<_> = all.iter().cloned().choose(&mut self.random).into_iter().collect();
                self.elements.retain(|element| !removed.contains(element));
                Edit::Remove(removed)
            }
            (Kind::Set, _) => {
                let element = Bytes::from(number.to_string());
                self.elements.insert(element.clone());
                Edit::Insert(vec![element])
            }
            (Kind::Map, Some(View::Map(fields))) => {
                let kinds = [Kind::Lww, Kind::Mv, Kind::Counter, Kind::Set];
                let kind = kinds.into_iter().choose(&mut self.random).expect("the array is not empty");
                let edit = self.random_edit(kind, fields.get(&("field".to_owned(), kind)));
                Edit::Field("field".into(), kind, Box::new(edit))
            }
            _ if number.is_multiple_of(5) => Edit::Clear,
            _ => Edit::Write(number.to_string().into()),
        }
    }

    fn edit(&mut self, at: usize) {
        let view = self.view(at);
        let edit = self.random_edit(self.kind, Some(&view));
        let (change, _) = self.objects[at].edit(self.kind, NOW, actor(at), edit).unwrap();
        self.in_flight.extend((0..4).filter(|to| *to != at).map(|to| (to, change.clone())));
    }

    fn deliver(&mut self, to: usize, change: &Delta) {
        let change = Delta::from_bytes(change.to_bytes()).unwrap();
        self.objects[to].join(self.kind, &change).unwrap();
    }

    /// Transfers the state of `from` to `to`, in chunks if it has rows. If `is_busy`, `from` keeps editing
    /// meanwhile.
    fn take_over(&mut self, to: usize, from: usize, is_busy: bool) {
        let epoch = *self.objects[from].epoch();
        let (Content::Rows(own), Content::Rows(theirs)) =
            (self.objects[to].content(), self.objects[from].content())
        else {
            return self.deliver(to, &self.objects[from].whole());
        };
        let seen = theirs.context().clone();
        let buckets = Buckets::that_differ(own.digests(), theirs.digests());
        let mut after = None;
        loop {
            let Content::Rows(theirs) = self.objects[from].content() else { unreachable!("expected rows") };
            let part = theirs.part(buckets.clone(), after, 500);
            let RowsDelta::Range { range: Range { until, .. }, .. } = &part else {
                unreachable!("expected a range")
            };
            after = until.clone();
            if is_busy {
                self.edit(from);
            }
            self.deliver(to, &Delta { epoch, part: DeltaPayload::Rows(part) });
            if after.is_none() {
                break;
            }
        }
        self.deliver(to, &Delta { epoch, part: DeltaPayload::Rows(RowsDelta::Seen(seen)) });
    }

    fn step(&mut self) {
        let one = self.random.random_range(0..4);
        let other = self.random.random_range(0..4);
        let at = (0..self.in_flight.len()).choose(&mut self.random);
        match (self.random.random_range(0..12), at) {
            (0..4, _) => self.edit(one),
            (4..8, Some(at)) => {
                let (to, change) = self.in_flight.swap_remove(at);
                self.deliver(to, &change);
                if self.random.random_bool(0.3) {
                    self.in_flight.push((to, change));
                }
            }
            (8, Some(at)) => drop(self.in_flight.swap_remove(at)),
            (9, Some(at)) => {
                let (to, change) = self.in_flight.swap_remove(at);
                if let Some((_, waiting)) = self.in_flight.iter_mut().find(|(other, _)| *other == to) {
                    assert!(waiting.add(&change), "deltas must be coalescible");
                }
            }
            _ if one != other => self.take_over(one, other, true),
            _ => {}
        }
    }
}

#[test]
fn replicas_converge_under_unreliable_delivery() {
    for kind in Kind::ALL {
        for seed in 0..12 {
            let mut replicas = Replicas::new(kind, seed);
            (0..150).for_each(|_| replicas.step());
            // The deltas still in flight are lost.
            for (to, from) in [(0, 1), (0, 2), (0, 3), (1, 0), (2, 0), (3, 0)] {
                replicas.take_over(to, from, false);
            }
            let counted = View::Counter(replicas.counted);
            let elements = View::Set(replicas.elements.clone());
            for at in 0..4 {
                assert_eq!(replicas.objects[at].whole(), replicas.objects[0].whole(), "{kind}, seed {seed}");
                assert_eq!(
                    replicas.objects[at].digest(),
                    replicas.objects[0].digest(),
                    "{kind}, seed {seed}"
                );
                match replicas.view(at) {
                    View::Counter(count) => assert_eq!(count, replicas.counted, "seed {seed}"),
                    View::Set(all) => assert_eq!(all, replicas.elements, "seed {seed}"),
                    View::Map(fields) => {
                        let get = |kind| fields.get(&("field".to_owned(), kind));
                        assert_eq!(
                            get(Kind::Counter).cloned().unwrap_or(View::Counter(0)),
                            counted,
                            "seed {seed}"
                        );
                        assert_eq!(
                            get(Kind::Set).cloned().unwrap_or(View::Set([].into())),
                            elements,
                            "seed {seed}"
                        );
                    }
                    View::Lww(_) | View::Mv(_) => {}
                }
            }
        }
    }
}

#[test]
fn coalesced_deltas_equal_individual_deltas() {
    for kind in Kind::ALL {
        for seed in 0..20 {
            let mut replicas = Replicas::new(kind, seed);
            (0..40).for_each(|_| replicas.step());
            replicas.in_flight.clear();
            (0..12).for_each(|_| replicas.edit(1));
            let changes: Vec<_> = replicas.in_flight.drain(..).filter(|(to, _)| *to == 0).collect();
            let mut one_by_one = replicas.objects[0].clone();
            changes.iter().for_each(|(_, change)| drop(one_by_one.join(kind, change).unwrap()));
            for is_reversed in [false, true] {
                let mut changes: Vec<_> = changes.iter().map(|(_, change)| change).collect();
                if is_reversed {
                    changes.reverse();
                }
                let mut sum = changes[0].clone();
                assert!(changes[1..].iter().all(|change| sum.add(change)));
                assert!(sum.to_bytes().len() <= sum.bytes());
                let mut at_once = replicas.objects[0].clone();
                at_once.join(kind, &sum).unwrap();
                assert_eq!(at_once.whole(), one_by_one.whole(), "{kind}, seed {seed}");
            }
        }
    }
}

#[test]
fn deletion_wins_over_concurrent_updates() {
    for kind in Kind::ALL {
        let mut replicas = Replicas::new(kind, 1);
        (0..9).for_each(|_| replicas.edit(0));
        let before = replicas.objects[0].whole();
        replicas.deliver(1, &before);
        let deleted = replicas.objects[1].delete(kind, NOW, actor(1));
        replicas.edit(0);
        let ignored = replicas.objects[0].whole();
        let joined = replicas.objects[1].join(kind, &ignored).unwrap();
        assert!(!joined.is_changed && replicas.objects[1].is_untouched());
        assert!(replicas.objects[0].join(kind, &deleted).unwrap().is_new);
        assert_eq!(replicas.objects[0].whole(), deleted);
        assert_ne!(
            replicas.objects[0].digest(),
            Object::new(kind).digest(),
            "a tombstone must change the digest"
        );
        let other = if kind == Kind::Counter { Kind::Set } else { Kind::Counter };
        let wrong = Object::new(other).delete(other, UnixMillis(NOW.0 + 5), actor(2));
        assert!(replicas.objects[0].join(kind, &wrong).is_err());
        assert_eq!(replicas.objects[0].whole(), deleted, "a rejected delta must have no effect");
    }
}

#[test]
fn emptied_set_expires_after_its_generation() {
    let mut set = Object::new(Kind::Set);
    let day = 86_400_000;
    let hall = || vec![Bytes::from("hall")];
    set.edit(Kind::Set, NOW, actor(0), Edit::Insert(hall())).unwrap();
    assert_eq!(set.expired_for(UnixMillis(NOW.0 + 99 * day)), None);
    set.edit(Kind::Set, NOW, actor(0), Edit::Remove(hall())).unwrap();
    assert_eq!(set.expired_for(NOW), None);
    let later = set.expired_for(UnixMillis(NOW.0 + 60 * day)).expect("it was removed in another generation");
    assert!((30..60).contains(&(later.as_secs() / 86_400)), "{later:?}");
}

#[test]
fn encoding_is_canonical_and_corrupt_input_is_safe() {
    for kind in Kind::ALL {
        for seed in 0..3 {
            let mut replicas = Replicas::new(kind, seed);
            (0..40).for_each(|_| replicas.step());
            let change = replicas
                .in_flight
                .last()
                .map_or_else(|| replicas.objects[0].whole(), |(_, change)| change.clone());
            for change in [change, replicas.objects[1].whole()] {
                let bytes = change.to_bytes();
                assert!(
                    bytes.len() <= change.bytes(),
                    "encoded {} bytes, estimated {}",
                    bytes.len(),
                    change.bytes()
                );
                assert_eq!(Delta::from_bytes(bytes.clone()), Ok(change));
                let mut lengths = (0..bytes.len()).step_by(bytes.len() / 50 + 1);
                assert!(lengths.all(|length| Delta::from_bytes(bytes.slice(..length)).is_err()));
                for _ in 0..100 {
                    let mut garbage = bytes.to_vec();
                    for _ in 0..replicas.random.random_range(1..4) {
                        let at = replicas.random.random_range(0..garbage.len());
                        garbage[at] =
                            [0, 1, 127, 255, replicas.random.random()][replicas.random.random_range(0..5)];
                    }
                    let garbage = Bytes::from(garbage);
                    if let Ok(read) = Delta::from_bytes(garbage.clone()) {
                        assert_eq!(read.to_bytes(), garbage, "{read:?}");
                        // Any delta that decodes must be safe to join, view and edit.
                        let mut object = replicas.objects[2].clone();
                        if object.join(kind, &read).is_ok() {
                            let edit =
                                replicas.random_edit(kind, Some(&view(object.content(), kind, &[], NOW)));
                            let _ = object.edit(kind, NOW, actor(2), edit);
                        }
                    }
                }
            }
        }
    }
}

/// Builds a densely encoded delta of one of five shapes, to maximize the memory used per encoded byte.
fn most_of(sort: usize) -> Delta {
    let dot = |number: u64| Dot { actor: actor(number as usize), number: 1 };
    let key = |number: u64| Bytes::copy_from_slice(&number.to_be_bytes()[5..]);
    let mut rows = Rows::default();
    let mut changed = BTreeMap::new();
    let mut counter = Counter::default();
    for number in 0..4_000 {
        let actor = actor(number as usize % 90);
        let key = key(number);
        let change = match sort {
            0 => rows.put_change(actor, &key, Leaf::Present),
            1 => rows.count_change(actor, &key, 1).unwrap(),
            2 => RowChange { gone: [dot(number)].into_iter().collect(), ..Default::default() },
            _ => {
                counter.merge(&Counter::default().add(self::actor(number as usize), 1).unwrap());
                continue;
            }
        };
        rows.change(&key, &change, &mut Vec::new());
        changed.insert(key, change);
    }
    let part = match sort {
        0..3 => DeltaPayload::Rows(RowsDelta::Changed(changed)),
        3 => DeltaPayload::Counter(counter),
        _ => DeltaPayload::Rows(RowsDelta::Seen((0..4_000).map(dot).collect())),
    };
    Delta { epoch: Stamp::default(), part }
}

#[test]
fn decoding_stays_within_documented_memory_bound() {
    let mut worst = 0;
    for sort in 0..5 {
        let bytes = most_of(sort).to_bytes();
        let length = bytes.len() as u64;
        let read = measure(|| drop(Delta::from_bytes(bytes).unwrap()));
        assert!(read.bytes_max <= 20 * length, "{sort}: {} bytes for {length}", read.bytes_max);
        worst = worst.max(read.bytes_max / length);
    }
    assert!(worst > 5, "the documented factor of 20 is too pessimistic: the worst case is {worst}");
    let claim = Bytes::from(vec![0, 2, 0, 0xff, 0xff, 0xff, 0x7f]);
    let read = measure(|| assert!(Delta::from_bytes(claim).is_err()));
    assert!(read.bytes_max < 256, "a forged length allocated {} bytes", read.bytes_max);
}

#[test]
fn register_recovers_from_a_future_timestamp() {
    let mut own = Object::new(Kind::Lww);
    let mut other = Object::new(Kind::Lww);
    let write = |object: &mut Object, node, now, value: &'static str| {
        object.edit(Kind::Lww, now, actor(node), Edit::Write(value.into())).unwrap().0
    };
    let tomorrow = UnixMillis(NOW.0 + 86_400_000);
    write(&mut own, 0, tomorrow, "from tomorrow");
    let today = write(&mut other, 1, NOW, "today");
    own.discard_future_value(UnixMillis(5), &today);
    assert!(!own.join(Kind::Lww, &today).unwrap().is_changed, "the local clock could be behind instead");
    own.discard_future_value(NOW, &today);
    assert!(own.join(Kind::Lww, &today).unwrap().is_changed);
    let answer = write(&mut own, 0, NOW, "answer");
    assert!(other.join(Kind::Lww, &answer).unwrap().is_changed);
    assert_eq!(view(other.content(), Kind::Lww, &[], NOW), View::Lww(Some("answer".into())));
}
