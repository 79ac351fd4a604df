//! Tests of counter convergence, overflow and compaction.

use allocation_counter::measure;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

fn actor(node: u64, generation: u16) -> Actor {
    Actor { node, run: 7 << 16 }.within(Generation(generation))
}

#[test]
fn local_overflow_is_rejected_and_concurrent_overflow_saturates() {
    let mut one = Counter::default();
    let mut other = Counter::default();
    one.add(actor(1, 1), i64::MAX).unwrap();
    assert_eq!(one.add(actor(1, 1), 1), Err(OutOfRange));
    assert_eq!(one.value(), i64::MAX);
    other.add(actor(2, 1), 5).unwrap();
    one.join(&other);
    assert_eq!(one.value(), i64::MAX);
    one.add(actor(1, 1), -6).unwrap();
    assert_eq!(one.value(), i64::MAX - 1, "saturation must not lose increments");
    assert_eq!(Counter::default().add(actor(1, 1), i64::MIN).map(|change| change.value()), Ok(i64::MIN));
}

#[test]
fn duplicated_and_reordered_deltas_converge() {
    for seed in 0..50 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut authors = vec![Counter::default(); 3];
        let mut changes = Vec::new();
        let mut sum = 0;
        for _ in 0..60 {
            let author = random.random_range(0..3);
            let by = random.random_range(-9..10);
            changes.push(authors[author].add(actor(author as u64 + 1, 1), by).unwrap());
            sum += by;
        }
        let mut reader = Counter::default();
        for _ in 0..400 {
            reader.join(&changes[random.random_range(0..changes.len())]);
        }
        for change in &changes {
            reader.join(change);
        }
        assert_eq!(reader.value(), sum);
        assert!(authors.iter().all(|author| !reader.join(author)), "the reader already has every update");
        assert_eq!(Counter::from_bytes(reader.to_bytes()), Ok(reader));
    }
}

#[test]
fn compacted_totals_count_once() {
    let mut counter = Counter::default();
    (1..6).for_each(|node| drop(counter.add(actor(node, 1), 10).unwrap()));
    let before = counter.clone();
    (1..4).for_each(|node| drop(counter.add(actor(node, 4), 1).unwrap()));
    assert_eq!((counter.value(), counter.actors(), counter.settled()), (53, 4, Generation(2)));
    for mut other in [before, counter.clone()] {
        other.join(&counter);
        assert_eq!(other, counter);
    }
    let mut late = Counter::default();
    late.add(actor(5, 1), 10).unwrap();
    assert!(!counter.join(&late), "the late delta is already part of the compacted total");
    assert_eq!(counter.value(), 53);
}

#[test]
fn size_per_actor_matches_documentation() {
    let mut counter = Counter::default();
    let count = |node| drop(counter.add(actor(node, 600), 100_000).unwrap());
    let grown = measure(|| (1..=1_000).for_each(count)).bytes_current as usize;
    assert!(
        (counter.bytes() / 2..counter.bytes()).contains(&grown),
        "allocated {grown} bytes, estimated {}",
        counter.bytes()
    );
    assert!(counter.to_bytes().len() < 20_000, "{} bytes on the wire", counter.to_bytes().len());
    let change = counter.add(actor(1, 600), 1).unwrap().to_bytes().len();
    assert!(change <= 25, "delta takes {change} bytes");
}
