//! Tests of the join laws and of update costs, and a comparison with `crdts::Orswot`.

use std::collections::HashSet;

use allocation_counter::measure;
use crdts::{CmRDT as _, CvRDT as _, Orswot};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::codec::{Decode as _, Encode as _};

fn actor(node: u64) -> Actor {
    Actor { node, run: 7 << 16 }.within(Generation(600))
}

fn key(number: u32) -> Key {
    number.to_string().into()
}

fn change(rows: &mut Rows, key: &Key, change: RowChange) -> RowsDelta {
    rows.change(key, &change, &mut Vec::new());
    RowsDelta::Changed([(key.clone(), change)].into())
}

fn add(rows: &mut Rows, node: u64, key: &Key) -> RowsDelta {
    let new = rows.put_change(actor(node), key, Leaf::Present);
    change(rows, key, new)
}

fn remove(rows: &mut Rows, node: u64, key: &Key) -> Option<RowsDelta> {
    let removal = rows.remove_change(actor(node), key)?;
    Some(change(rows, key, removal))
}

/// Returns three replicas after random updates, of which only some were delivered.
fn replicas(random: &mut StdRng) -> Vec<Rows> {
    let mut replicas = vec![Rows::default(); 3];
    for _ in 0..random.random_range(0..40) {
        let at = random.random_range(0..3);
        let other = random.random_range(0..3);
        let key = key(random.random_range(0..5));
        let delta = match random.random_range(0..5) {
            0 | 1 => Some(add(&mut replicas[at], at as u64, &key)),
            2 => remove(&mut replicas[at], at as u64, &key),
            3 => {
                let count =
                    replicas[at].count_change(actor(at as u64), &key, random.random_range(-5..9)).unwrap();
                Some(change(&mut replicas[at], &key, count))
            }
            _ => Some(replicas[at].whole()),
        };
        if let Some(delta) = delta.filter(|_| random.random_bool(0.5)) {
            replicas[other].join(&delta);
        }
    }
    replicas
}

fn joined(one: &Rows, other: &Rows) -> Rows {
    let mut joined = one.clone();
    joined.join(&other.whole());
    joined
}

/// Asserts that two replicas are identical, including their encodings, digests and sizes.
fn assert_same(one: &Rows, other: &Rows, law: &str, seed: u64) {
    assert_eq!(one.whole(), other.whole(), "{law}, seed {seed}");
    assert_eq!(one.whole().to_bytes(), other.whole().to_bytes(), "{law}, seed {seed}");
    assert_eq!((one.digest(), one.bytes), (other.digest(), other.bytes), "{law}, seed {seed}");
}

#[test]
fn joining_is_commutative_associative_idempotent_and_monotonic() {
    for seed in 0..400 {
        let replicas = replicas(&mut StdRng::seed_from_u64(seed));
        let a = &replicas[0];
        let b = &replicas[1];
        let c = &replicas[2];
        let both = joined(a, b);
        assert_same(&both, &joined(b, a), "commutative", seed);
        assert_same(&joined(&both, c), &joined(a, &joined(b, c)), "associative", seed);
        assert_same(&joined(&both, &both), &both, "idempotent", seed);
        assert_same(&joined(&both, a), &both, "monotonic", seed);
        let whole = RowsDelta::from_bytes(both.whole().to_bytes());
        assert_eq!(whole, Ok(both.whole()));
        let RowsDelta::Range { rows, context, .. } = both.whole() else { panic!("expected a range") };
        assert_same(&Rows::restore(context, rows), &both, "restored", seed);
    }
}

#[test]
fn set_matches_crdts_orswot() {
    for seed in 0..100 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut replicas = vec![(Rows::default(), Orswot::<u32, u64>::new()); 3];
        for _ in 0..60 {
            let at = random.random_range(0..3);
            let other = random.random_range(0..3);
            let element = random.random_range(0..6);
            let (rows, set) = &mut replicas[at];
            match random.random_range(0..4) {
                0 | 1 => {
                    add(rows, at as u64, &key(element));
                    let context = set.read_ctx().derive_add_ctx(at as u64);
                    set.apply(set.add(element, context));
                }
                2 => {
                    remove(rows, at as u64, &key(element));
                    let context = set.contains(&element).derive_rm_ctx();
                    set.apply(set.rm(element, context));
                }
                _ => {
                    let (delta, other_set) = replicas[other].clone();
                    replicas[at].0.join(&delta.whole());
                    replicas[at].1.merge(other_set);
                }
            }
            let (rows, set) = &replicas[at];
            let theirs: HashSet<_> = set.read().val.into_iter().map(key).collect();
            assert_eq!(rows.rows.keys().cloned().collect::<HashSet<_>>(), theirs, "seed {seed}");
        }
    }
}

/// Copies `from` to `to` in chunks. If `is_busy` is set, the source keeps changing during the transfer and
/// some of its deltas are lost.
fn pull(random: &mut StdRng, to: &mut Rows, from: &mut Rows, is_busy: bool) {
    let seen = from.context().clone();
    let buckets = Buckets::that_differ(to.digests(), from.digests());
    let mut after = None;
    loop {
        let part = from.part(buckets.clone(), after, 2_000);
        for _ in 0..if is_busy { 3 } else { 0 } {
            let key = key(random.random_range(0..200));
            let delta = if random.random() { remove(from, 1, &key) } else { Some(add(from, 1, &key)) };
            if let Some(delta) = delta.filter(|_| random.random()) {
                to.join(&delta);
            }
        }
        to.join(&RowsDelta::from_bytes(part.to_bytes()).unwrap());
        let RowsDelta::Range { range: Range { until, .. }, .. } = part else { panic!("expected a range") };
        after = until;
        if after.is_none() {
            break;
        }
    }
    to.join(&RowsDelta::Seen(seen));
}

#[test]
fn chunked_pull_neither_loses_nor_resurrects_rows() {
    for seed in 0..40 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut one = Rows::default();
        let mut other = Rows::default();
        for _ in 0..150 {
            add(&mut one, 1, &key(random.random_range(0..200)));
            add(&mut other, 2, &key(random.random_range(150..300)));
        }
        let own: Vec<_> = other.rows.keys().filter(|key| !one.rows.contains_key(*key)).cloned().collect();
        (0..3).for_each(|_| pull(random, &mut other, &mut one, true));
        assert!(own.iter().all(|key| other.rows.contains_key(key)), "seed {seed}");
        pull(random, &mut other, &mut one, false);
        let missing = one.rows.keys().filter(|key| !other.rows.contains_key(*key)).count();
        assert_eq!(missing, 0, "seed {seed}");
        pull(random, &mut one, &mut other, false);
        assert_same(&one, &other, "after both have pulled", seed);
    }
}

#[test]
fn update_and_element_costs_match_documentation() {
    let mut rows = Rows::default();
    let grown = measure(|| (0..20_000).for_each(|number| drop(add(&mut rows, 1, &key(number)))));
    let element = grown.bytes_current as usize / 20_000;
    let counted = rows.bytes() / 20_000;
    assert!((120..260).contains(&element), "{element} bytes per element");
    assert!(
        (element * 3 / 4..element * 3 / 2).contains(&counted),
        "estimated {counted}, allocated {element}"
    );
    let one = measure(|| {
        remove(&mut rows, 2, &key(77));
        add(&mut rows, 2, &key(99_999));
        rows.digest();
    });
    assert!(one.bytes_total < 8_000, "{} bytes were allocated", one.bytes_total);
    let added = add(&mut rows, 2, &key(99_998)).to_bytes().len();
    let removed = remove(&mut rows, 2, &key(99_998)).unwrap().to_bytes().len();
    assert!(added <= 30 + 5 && removed <= 30 + 5, "{added} and {removed} bytes on the wire");
}
